//! A channel without fsyncs: `appended_channel DIR RUN`.
//!
//! The sender sends `RUN 0`, `RUN 1` and so on, for ever. The receiver prints and acks each value.

use std::io::Write;

use anyhow::{Context, Result};
use headwater::{Acks, Broker, codec::Utf8};

fn main() -> Result<()> {
    let [dir, run] = <[String; 2]>::try_from(Vec::from_iter(std::env::args().skip(1))).ok().context("two arguments")?;
    let (sender, receiver) = Broker::open(dir)?.channel("lines", Utf8).acks(Acks::Appended).open()?;
    let mut out = std::io::stdout().lock();
    for number in 0_u64.. {
        sender.send(format!("{run} {number}"))?;
        while let Some(value) = receiver.try_recv()? {
            writeln!(out, "{}", *value)?;
            value.ack()?;
        }
    }
    Ok(())
}
