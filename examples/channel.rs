//! One program for a channel in memory, on disk or on another host. It sends the lines of its input, and bills each of them.
//!
//! `cargo run --features client --example channel -- memory|DIRECTORY|IP:PORT`
#![allow(clippy::print_stdout, reason = "an example prints its results")]

use std::net::SocketAddr;
use std::time::Duration;

use headwater::{Broker, channel, codec::Utf8};

fn main() -> anyhow::Result<()> {
    let place = std::env::args().nth(1).unwrap_or("memory".into());
    let (sender, receiver) = match place.parse::<SocketAddr>() {
        _ if place == "memory" => channel::bounded(1024),
        Ok(_) => Broker::connect([place]).insecure().open()?.channel("orders", Utf8).open()?,
        Err(_) => Broker::open(place)?.channel("orders", Utf8).open()?,
    };

    // The original sender keeps a memory channel open, like a durable one.
    let orders = sender.clone();
    let sending = std::thread::spawn(move || {
        for line in std::io::stdin().lines() {
            let order = line?;
            orders.send(order.clone())?;
            println!("sent {order}");
        }
        anyhow::Ok(())
    });
    while !sending.is_finished() || receiver.lag()? > 0 {
        if let Some(order) = receiver.recv_timeout(Duration::from_millis(100))? {
            println!("billed {}", *order);
            order.ack()?; // after a crash before this, a durable channel delivers the order again
        }
    }
    sending.join().expect("the sender has panicked")
}
