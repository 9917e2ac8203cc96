//! Gateways that forward a backlog over a slow link.
//!
//! ```text
//! cargo bench --features kafka --bench slow_link -- [one] [once] [ten] [--seconds 120] [--rounds 7]
//! ```
//! # Method
//! Each gateway runs a Kafka sink with the default settings. All connections share one proxy, which passes on 64 kbit/s for `one`
//! gateway and 1 Mbit/s for `ten`, and has receive buffers of 16 KiB. Responses are not limited. The values have 1,000 B, and alone
//! would fill the link for `--seconds`. The figure is that time divided by the time until the hub has them all. `once` is `one`
//! with `exactly_once`.
#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use headwater::connect::kafka::{KafkaConfig, KafkaSink};
use headwater::{Broker, IsolationLevel, Record, Start};
use parking_lot::Mutex;

#[path = "common/rounds.rs"]
#[allow(dead_code, reason = "each benchmark uses a part of it")]
mod rounds;

use rounds::{Options, print_figure};

const VALUE: [u8; 1000] = [b'x'; 1000];

fn main() -> Result<()> {
    let options = Options::parse(&["one", "once", "ten"], &["--seconds"]);
    for (row, gateways, rate) in [("one", 1, 8000.0), ("once", 1, 8000.0), ("ten", 10, 125_000.0)] {
        if options.wants(row) {
            let shares = (0..options.rounds())
                .map(|_| forward(gateways, row == "once", rate, options.number("--seconds", 120.0, 1.0)));
            print_figure(&format!("{row}: share of the link with new records"), 2, shares.collect::<Result<Vec<_>>>()?);
        }
    }
    Ok(())
}

fn forward(gateways: usize, is_exactly_once: bool, rate: f64, seconds: f64) -> Result<f64> {
    let hub = Broker::in_memory()?;
    let (copy, listener) = (hub.topic("readings").create()?, hub.listen("127.0.0.1:0")?);
    let address = start_proxy(listener.addr(), rate)?;
    let each = (rate * seconds) as usize / VALUE.len() / gateways;
    let (since, mut running) = (Instant::now(), Vec::new());
    for _ in 0..gateways {
        let gateway = Broker::in_memory()?;
        gateway.topic("readings").create()?.producer()?.send_batch(&vec![Record::new(&VALUE); each])?;
        let sink = KafkaSink::new(KafkaConfig::new([address]));
        let sink = if is_exactly_once { sink.exactly_once() } else { sink };
        running.push((gateway.sink("hub", Start::Earliest, sink).topics(["readings"]).start()?, gateway));
    }
    for (pipeline, _) in &running {
        pipeline.wait_until_caught_up(Duration::from_secs_f64(60.0 + 10.0 * seconds))?;
    }
    let mut reader = copy.consumer(Start::Earliest).isolation_level(IsolationLevel::ReadCommitted).build()?;
    let mut arrived = 0;
    while let Some(batch) = reader.poll(Duration::ZERO)? {
        arrived += batch.len();
    }
    assert_eq!(arrived, gateways * each);
    Ok((gateways * each * VALUE.len()) as f64 / rate / since.elapsed().as_secs_f64())
}

/// Starts a proxy whose connections together pass `rate` bytes per second to `target`.
fn start_proxy(target: SocketAddr, rate: f64) -> Result<SocketAddr> {
    let door = TcpListener::bind("127.0.0.1:0")?;
    socket2::SockRef::from(&door).set_recv_buffer_size(16 << 10)?;
    let (address, free_at) = (door.local_addr()?, Arc::new(Mutex::new(Instant::now())));
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (mut near, mut far) = (door.accept()?.0, TcpStream::connect(target)?);
            let (mut from, mut to, free_at) = (far.try_clone()?, near.try_clone()?, Arc::clone(&free_at));
            thread::spawn(move || io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Both)));
            thread::spawn(move || {
                let mut packet = [0; 1400];
                while let Ok(len @ 1..) = near.read(&mut packet) {
                    thread::sleep(reserve(&free_at, Duration::from_secs_f64(len as f64 / rate)));
                    far.write_all(&packet[..len])?;
                }
                far.shutdown(Shutdown::Both)
            });
        }
    });
    Ok(address)
}

/// Takes the link for `time`, once it is free, and returns how long it is until the end of that.
fn reserve(free_at: &Mutex<Instant>, time: Duration) -> Duration {
    let (mut free_at, now) = (free_at.lock(), Instant::now());
    *free_at = now.max(*free_at) + time;
    *free_at - now
}
