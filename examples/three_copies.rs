//! One service, of which three copies are a cluster. It sends each line of its input to a log, a queue and a channel, and the
//! copies share the work on all three. It stops at the end of its input.
//!
//! Run this in three terminals, with 0, 1 and 2:
//! `cargo run --features network --example three_copies -- 0 data 127.0.0.1:7401 127.0.0.1:7402 127.0.0.1:7403`
#![allow(clippy::print_stdout, reason = "an example prints its results")]

use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use headwater::{Broker, ClusterConfig, Job, JobResult, Record, Retention, Start, StopHandle, codec::Utf8};

/// Opens this copy's node. The rest of the program works just as well with `Broker::open`.
fn open() -> Result<Broker> {
    let args = Vec::from_iter(std::env::args().skip(1));
    let [copy, dir, seeds @ ..] = &args[..] else { bail!("usage: three_copies NUMBER DIRECTORY ADDRESS...") };
    let address = seeds.get(copy.parse::<usize>()?).context("the copy has no address")?;
    let cluster = ClusterConfig::new(format!("copy-{copy}"), address).seeds(seeds).insecure();
    Ok(Broker::builder().data_dir(format!("{dir}/{copy}")).cluster(cluster).open()?)
}

fn main() -> Result<()> {
    let broker = open()?;
    broker.topic("orders").partitions(4).open_or_create()?;
    broker.topic("mails").retention(Retention::UNTIL_CONSUMED).open_or_create()?;

    let (stop, (ended, results)) = (StopHandle::new(), mpsc::channel());
    for part in [send, bill, mail, ship] {
        let (broker, stop, ended) = (broker.clone(), stop.clone(), ended.clone());
        std::thread::spawn(move || ended.send(part(&broker, &stop)));
    }
    drop(ended);
    results.into_iter().collect::<Result<()>>()?; // the first error ends the program
    Ok(broker.close(Duration::from_secs(30))?)
}

fn send(broker: &Broker, stop: &StopHandle) -> Result<()> {
    let mut orders = broker.topic("orders").open()?.producer()?;
    let mut mails = broker.topic("mails").open()?.producer()?;
    let parcels = broker.channel("parcels", Utf8).open_sender()?;
    for line in std::io::stdin().lines() {
        let order = line?;
        orders.produce(Record::new(&order).key(&order))?;
        mails.produce(Record::new(&order))?;
        parcels.send(order.clone())?;
        println!(
            "sent {order}{}",
            if broker.readiness_problems()?.is_empty() { "" } else { " (this node is not ready)" }
        );
    }
    stop.stop();
    Ok(())
}

fn bill(broker: &Broker, stop: &StopHandle) -> Result<()> {
    let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    while !stop.is_stopped() {
        if let Some(batch) = billing.poll(Duration::from_millis(100))? {
            batch.iter().for_each(|record| println!("billed {}", record.value().escape_ascii()));
            batch.commit()?;
        }
    }
    Ok(())
}

fn mail(broker: &Broker, stop: &StopHandle) -> Result<()> {
    let queue = broker.queue("mailers").topic("mails").dead_letter("mails.dead").build()?;
    queue.worker(Utf8).concurrency(4).until(stop).run(|order: Job<String>| {
        println!("mailed {}", *order);
        JobResult::Ok(())
    })?;
    Ok(())
}

fn ship(broker: &Broker, stop: &StopHandle) -> Result<()> {
    let parcels = broker.channel("parcels", Utf8).open_receiver()?;
    while !stop.is_stopped() {
        if let Some(parcel) = parcels.recv_timeout(Duration::from_millis(100))? {
            println!("shipped {} with {} left", *parcel, parcels.lag()?);
            parcel.ack()?;
        }
    }
    Ok(())
}
