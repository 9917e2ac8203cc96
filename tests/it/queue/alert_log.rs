//! Alerts reach the application's logger without a subscription.

use std::sync::Mutex;

use anyhow::{Context, Result};
use headwater::{Broker, Record};
use log::{Level, LevelFilter, Log, Metadata};

const QUEUE: &str = "queue-of-the-logger";

/// The lines about [`QUEUE`]. Other tests raise alerts too.
struct Lines(Mutex<Vec<(Level, String)>>);

impl Log for Lines {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if record.args().to_string().contains(QUEUE) {
            self.0.lock().expect("not poisoned").push((record.level(), record.target().into()));
        }
    }

    fn flush(&self) {}
}

#[test]
fn alert_is_logged_once_without_a_subscriber() -> Result<()> {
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
    Ok(())
}
