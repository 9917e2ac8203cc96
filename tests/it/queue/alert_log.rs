//! Alerts reach the application's logger without a subscription.

use std::sync::Mutex;

use anyhow::{Context, Result};
use headwater::fs::simulated::{Fault, FaultKind};
use headwater::{Broker, Record};
use log::{Level, LevelFilter, Log, Metadata};

use crate::support::{open_on, simulated_fs};

const QUEUE: &str = "queue-of-the-logger";

/// The lines about [`QUEUE`] and lost records that this test has caused. Other tests log too.
struct Lines(Mutex<Vec<(Level, String)>>);

impl Log for Lines {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if [QUEUE, "had accepted were not stored"].iter().any(|text| record.args().to_string().contains(text))
            && std::thread::current().name().is_some_and(|name| name == "main" || name.contains("alert_log"))
        {
            self.0.lock().expect("not poisoned").push((record.level(), record.target().into()));
        }
    }

    fn flush(&self) {}
}

#[test]
fn alert_and_unseen_error_are_logged_once_without_a_subscriber() -> Result<()> {
    static LINES: Lines = Lines(Mutex::new(Vec::new()));
    log::set_logger(&LINES).expect("the only logger");
    log::set_max_level(LevelFilter::Warn);
    // Another test installs a global subscriber.
    #[cfg(feature = "tracing")]
    let _no_subscriber = tracing::dispatcher::set_default(&tracing::Dispatch::none());

    let broker = Broker::in_memory()?;
    broker.topic("mails").create()?.producer()?.produce(Record::new("ann"))?;
    let queue = broker.queue(QUEUE).topic("mails").dead_letter("dead").build()?;
    queue.take(std::time::Duration::ZERO)?.context("a job")?.reject()?;
    assert_eq!(*LINES.0.lock().expect("not poisoned"), [(Level::Warn, "headwater".into())]);

    // An accepted record is lost, and the program ends without a flush or a close.
    let disk = simulated_fs();
    let mut producer = open_on(&disk).topic(QUEUE).create()?.producer()?;
    drop(producer.produce_nowait(Record::new("ann"))?);
    disk.fail(Fault::forever(FaultKind::Enospc));
    drop(producer);
    assert_eq!(LINES.0.lock().expect("not poisoned")[1..], [(Level::Error, "headwater".into())]);
    Ok(())
}
