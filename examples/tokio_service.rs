//! A tokio service with graceful shutdown: one task stores incoming orders, and another bills them.
//!
//! ```text
//! cargo run --release --example tokio_service            # takes 200 orders in a temporary directory
//! cargo run --release --example tokio_service -- ./data  # runs until Ctrl-C or SIGTERM
//! ```
//! Shutdown follows the flow of the data: stop taking orders, store those already taken, let the consumer finish and commit
//! its batch, and close the broker. Orders that are stored but not billed yet are billed by the next run.
#![allow(clippy::print_stdout, reason = "examples print their results")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use headwater::{Broker, Consumer, Producer, Record, Start};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

#[tokio::main]
async fn main() -> Result<()> {
    match std::env::args_os().nth(1).map(PathBuf::from) {
        Some(dir) => serve(&dir, u64::MAX).await,
        None => serve(tempfile::tempdir()?.path(), 200).await,
    }
}

/// Runs the service until it gets a signal, has taken `limit` orders, or one of its tasks fails.
async fn serve(dir: &Path, limit: u64) -> Result<()> {
    let signal = shutdown_signal()?;
    let broker = Broker::open_async(dir).await?;
    let orders = broker.topic("orders").partitions(4).open_or_create_async().await?;
    let billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).max_poll_records(50);

    let (stop, stopping) = watch::channel(false);
    let (inbox, incoming) = mpsc::channel(1024);
    let mut tasks = JoinSet::new();
    tasks.spawn(bill(billing.build_async().await?, stopping.clone()));
    tasks.spawn(store(orders.producer()?, incoming));
    tasks.spawn(take_orders(inbox, limit, stopping));
    println!("serving from {}", dir.display());

    let mut outcomes = Vec::new();
    tokio::select! {
        () = signal => println!("shutting down"),
        ended = tasks.join_next() => outcomes.extend(ended),
    }
    stop.send_replace(true);
    while let Some(ended) = tasks.join_next().await {
        outcomes.push(ended);
    }
    // Close the broker even if a task has failed, so that the next start needs no recovery.
    broker.close_async().await?;
    for outcome in outcomes {
        println!("{}", outcome??);
    }
    Ok(())
}

/// Stands in for a request handler. Returning drops `inbox`, which tells `store` that no more orders will come.
async fn take_orders(
    inbox: mpsc::Sender<(String, String)>,
    limit: u64,
    stopping: watch::Receiver<bool>,
) -> Result<String> {
    let (mut arrivals, mut taken) = (tokio::time::interval(Duration::from_millis(1)), 0);
    while taken < limit && !*stopping.borrow() {
        arrivals.tick().await;
        inbox.send((format!("customer-{}", taken % 10), format!("paid {}.90", taken % 50))).await?;
        taken += 1;
    }
    Ok(format!("took {taken} orders"))
}

/// Stores orders until the channel is closed and empty. Orders that arrive during one fsync share the next.
async fn store(mut producer: Producer, mut incoming: mpsc::Receiver<(String, String)>) -> Result<String> {
    let (mut orders, mut stored) = (Vec::new(), 0);
    while incoming.recv_many(&mut orders, 500).await > 0 {
        let records: Vec<_> = orders.iter().map(|(customer, order)| Record::new(order).key(customer)).collect();
        stored += producer.send_batch_async(&records).await?.len();
        orders.clear();
    }
    Ok(format!("stored {stored} orders"))
}

/// Bills orders until the service stops. Only the poll is cancelled, so a batch is always finished and committed.
async fn bill(mut consumer: Consumer, mut stopping: watch::Receiver<bool>) -> Result<String> {
    let mut billed = 0;
    loop {
        let batch = tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => return Ok(format!("billed {billed} orders")),
            batch = consumer.poll_async() => batch?,
        };
        // Stands in for a call to a payment service.
        tokio::time::sleep(Duration::from_millis(2)).await;
        billed += batch.len();
        batch.commit_async().await?;
    }
}

/// Installs the signal handlers at once, and returns a future that ends at the first Ctrl-C or SIGTERM.
#[cfg(unix)]
fn shutdown_signal() -> Result<impl Future<Output = ()>> {
    use tokio::signal::unix::{SignalKind, signal};
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Installs the handler at once, and returns a future that ends at the first Ctrl-C.
#[cfg(windows)]
fn shutdown_signal() -> Result<impl Future<Output = ()>> {
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move { _ = interrupt.recv().await })
}
