//! One process writes orders, and two others follow its data directory, without a socket.
//!
//! ```text
//! cargo run --release --example followers
//! ```
//! The program starts itself twice more, as `followers DIR billing` and `followers DIR shipping`. Billing reads the orders
//! as they are written. Shipping starts halfway through, and first replays what it has missed. The writer knows nothing of
//! either, and never waits for them.
#![allow(clippy::print_stdout, reason = "examples print their results")]

use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use headwater::{Acks, Broker, Follower, Record, Start};

const ORDERS: u64 = 10;

fn main() -> Result<()> {
    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [] => write(tempfile::tempdir()?.path()),
        [dir, name] => follow(Path::new(dir), name),
        _ => anyhow::bail!("run this example without arguments"),
    }
}

/// Runs in the first process, which holds the directory's lock.
fn write(dir: &Path) -> Result<()> {
    let broker = Broker::open(dir)?;
    let orders = broker.topic("orders").create()?;
    let mut producer = orders.producer_builder().acks(Acks::Appended).build()?;

    let mut followers = vec![start_follower(dir, "billing")?];
    for number in 0..ORDERS {
        if number == ORDERS / 2 {
            followers.push(start_follower(dir, "shipping")?);
        }
        let order = format!("order {number}");
        println!("writer    sends {order}");
        producer.produce(Record::new(&order))?;
        std::thread::sleep(Duration::from_millis(100));
    }
    // Followers need no running broker, so one that is behind still reads to the end.
    broker.close(Duration::from_secs(60))?;

    for mut follower in followers {
        ensure!(follower.wait()?.success(), "a follower failed");
    }
    Ok(())
}

fn start_follower(dir: &Path, name: &str) -> Result<Child> {
    Ok(Command::new(std::env::current_exe()?).arg(dir).arg(name).spawn()?)
}

/// Runs in each of the other processes. It takes no lock, and needs only permission to read.
fn follow(dir: &Path, name: &str) -> Result<()> {
    let mut consumer = Follower::open(dir)?.consumer(Start::Earliest).topics(["orders"]).build()?;
    let mut seen = 0;
    while seen < ORDERS {
        let batch = consumer.poll(Duration::from_secs(60))?.context("no order arrived for a minute")?;
        for record in &batch {
            println!("{name:<9} reads {} at offset {}", String::from_utf8_lossy(record.value()), record.offset());
            seen += 1;
        }
        // To continue here after a restart, store `batch.bookmark()` with your results, and pass it to `resume_from`.
    }
    Ok(())
}
