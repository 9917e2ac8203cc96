//! Shares a topic across hosts: one process owns the data and listens, and another sends jobs and works them off.
//!
//! `cargo run --features network --example remote_worker` plays both parts on one machine.
#![allow(clippy::print_stdout, reason = "examples print their results")]

use headwater::{Broker, Job, Record, StopHandle, codec::Utf8};
use std::process::Command;
use std::time::Duration;

fn main() -> anyhow::Result<()> {
    if let Some(address) = std::env::args().nth(1) {
        return on_another_host(address);
    }
    let dir = tempfile::tempdir()?;
    let broker = Broker::open(dir.path())?;
    // Any other address than loopback needs TLS and users; see `examples/secure_broker.rs`.
    let listener = broker.listen("127.0.0.1:0")?;
    let status = Command::new(std::env::current_exe()?).arg(listener.addr().to_string()).status()?;
    anyhow::ensure!(status.success(), "the other process has failed");
    println!("the owner has stored {} jobs", broker.topic("mails").open()?.offsets(0)?.end);
    Ok(broker.close(Duration::from_secs(5))?)
}

/// Only the first line differs from a program with an embedded broker.
fn on_another_host(address: String) -> anyhow::Result<()> {
    let broker = Broker::connect([address]).insecure().open()?;
    broker.topic("mails").open_or_create()?.producer()?.produce(Record::new("ann@example.com"))?;
    let queue = broker.queue("mailers").topic("mails").dead_letter("mails.dead").build()?;
    let stop = StopHandle::new();
    queue.worker(Utf8).until(&stop).run(|to: Job<String>| {
        println!("mailing {}", *to);
        stop.stop();
        anyhow::Ok(())
    })?;
    Ok(broker.close(Duration::from_secs(5))?)
}
