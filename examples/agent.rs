//! An agent that ships readings over a link that keeps failing. They stay in memory while the link is up, and wait on disk during an
//! outage. If that lasts too long, the oldest are dropped.
//!
//! `cargo run --release --example agent -- DIRECTORY SECONDS`
#![allow(clippy::print_stdout, reason = "an example prints its results")]

use std::thread;
use std::time::{Duration, Instant};

use headwater::channel::{Receiver, RecvError, SendError, Sender};
use headwater::{Backoff, Broker, OnFull, StopHandle, codec::Utf8};

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let broker = Broker::open(arguments.next().unwrap_or("agent".into()))?;
    let seconds: u64 = arguments.next().map_or(Ok(20), |seconds| seconds.parse())?;
    let stop = StopHandle::new();
    let (sender, receiver) = broker
        .channel("readings", Utf8)
        .memory_first(4 << 20, Duration::from_secs(5))
        .max_bytes(64 << 20)
        .on_full(OnFull::DropOldest)
        .queue(|queue| queue.backoff(Backoff::fixed(Duration::from_millis(500))))
        .until(&stop)
        .open()?;

    thread::scope(|scope| {
        let measuring = scope.spawn(|| measure(&sender, &stop));
        let shipping = scope.spawn(|| ship_all(&receiver));
        for _ in 0..seconds {
            thread::sleep(Duration::from_secs(1));
            match sender.backlog() {
                Ok(backlog) => {
                    let (in_memory, on_disk) = (backlog.in_memory.values, backlog.on_disk.values);
                    println!("{in_memory} in memory, {on_disk} on disk, {} dropped", backlog.dropped);
                }
                Err(error) => println!("the backlog is unknown: {error}"),
            }
        }
        stop.stop(); // a service would do this on Ctrl-C
        measuring.join().expect("the sender has panicked")?;
        shipping.join().expect("the receiver has panicked")
    })?;
    Ok(broker.close(Duration::from_secs(5))?)
}

/// Sends about 20 MB of readings a second.
fn measure(sender: &Sender<String>, stop: &StopHandle) -> Result<(), SendError<()>> {
    while !stop.is_stopped() {
        sender.send_batch(&mut vec![format!("{:<1000}", "21.5 °C"); 200])?;
        thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

fn ship_all(receiver: &Receiver<String>) -> anyhow::Result<()> {
    let start = Instant::now();
    // The link is up for three seconds, and then down for seven.
    let ship = |_readings: &[String]| start.elapsed().as_secs() % 10 < 3;
    loop {
        let batch = match receiver.recv_batch(1000) {
            Err(RecvError::Closed) => return Ok(()),
            batch => batch?,
        };
        // A batch without an ack comes again after the backoff, unless the channel has dropped it by then.
        if ship(&batch) {
            batch.ack()?;
        }
    }
}
