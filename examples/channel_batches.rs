//! A disk buffer that keeps up: it stores the lines of its input in batches, and acks them in the background once they are shipped.
//!
//! `seq 100000 | cargo run --release --example channel_batches -- DIRECTORY`
#![allow(clippy::print_stdout, reason = "an example prints its results")]

use std::io::{BufRead, BufReader, Read};
use std::time::Duration;

use headwater::{Broker, codec::Utf8};

const BATCH_LINES: usize = 100;
/// After a crash, this many shipped lines can come again, besides the batch that was being shipped.
const MAX_REPEATS: usize = 1000;

fn main() -> anyhow::Result<()> {
    let broker = Broker::open(std::env::args().nth(1).unwrap_or("buffer".into()))?;
    let (sender, receiver) = broker.channel("lines", Utf8).max_bytes(64 << 20).background_acks(MAX_REPEATS).open()?;

    let sending = std::thread::spawn(move || {
        let mut input = BufReader::new(std::io::stdin());
        let mut batch = Vec::new();
        while let Some(line) = input.by_ref().lines().next() {
            batch.push(line?);
            // A line must not wait for later ones that have yet to arrive.
            if batch.len() == BATCH_LINES || !input.buffer().contains(&b'\n') {
                let last = batch[batch.len() - 1].clone();
                sender.send_batch(&mut batch)?;
                println!("stored up to {last}");
            }
        }
        anyhow::Ok(())
    });
    while !sending.is_finished() || !receiver.is_empty()? {
        if let Some(lines) = receiver.recv_batch_timeout(BATCH_LINES, Duration::from_millis(100))? {
            lines.iter().for_each(|line| println!("shipped {line}"));
            lines.ack()?;
        }
    }
    sending.join().expect("the sender has panicked")?;
    Ok(broker.close(Duration::from_secs(10))?)
}
