//! Tests of the wakes that pass through a real `activity` file (F-46).

use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::common::types::{Timestamp, TopicName, TopicPartition};
use crate::platform::fs::{Disk, Fs};
use crate::platform::time::Clock;
use crate::storage::activity::layout::Channels;
use crate::storage::activity::reader::ActivityReader;
use crate::storage::activity::words::SleepEnd;
use crate::storage::activity::writer::{ActivityWriter, AppendSignal};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a new directory, both sides of its `activity` file, and the channel of the topic "orders".
fn open() -> (TempDir, Arc<ActivityWriter>, Arc<ActivityReader>, Channels) {
    // A tmpfs has slots, whatever the disk's file system is.
    let dir = tempfile::tempdir_in("/dev/shm").expect("a directory");
    let writer = ActivityWriter::open(&(Arc::new(Disk) as Arc<dyn Fs>), dir.path(), 0, None).expect("a writer");
    let reader = ActivityReader::open(&Disk, dir.path(), None).expect("a reader");
    let mut channels = Channels::default();
    channels.add("orders");
    (dir, writer, reader, channels)
}

/// Repeats `signal` until a thread that sleeps on the channel of the topic "orders" has been woken.
fn assert_wakes(mut signal: impl FnMut(&Arc<ActivityWriter>)) {
    let (_dir, writer, reader, channels) = open();
    // This finds no sleeper, which mutes the channel.
    signal(&writer);
    let sleep = move || while reader.sleep(channels, TIMEOUT, || false) != Some(SleepEnd::Woken) {};
    let sleeper = std::thread::spawn(sleep);
    let started = Instant::now();
    while !sleeper.is_finished() {
        assert!(started.elapsed() < TIMEOUT, "the sleeper was not woken");
        signal(&writer);
        std::thread::yield_now();
    }
    sleeper.join().expect("the sleeper has not panicked");
}

#[test]
fn appends_wake_a_sleeper_even_if_the_clock_of_the_broker_stands_still() {
    let partition = TopicPartition { topic: TopicName::new("orders").unwrap(), partition: 3 };
    for clock in [Clock::system(), Clock::manual(Timestamp(0))] {
        assert_wakes(|writer| {
            let signal = AppendSignal::new(writer, &partition, &clock);
            signal.appended(1, clock.now());
            signal.wake_if_due();
        });
    }
}

#[test]
fn sleeper_that_the_last_append_has_woken_is_woken_before_the_next() {
    let partition = TopicPartition { topic: TopicName::new("orders").unwrap(), partition: 0 };
    let (_dir, writer, reader, channels) = open();
    let signal = AppendSignal::new(&writer, &partition, &Clock::system());
    assert!(reader.header().has_slots(), "the broker wakes early only on file systems with slots");
    let started = Instant::now();
    // An early wake that comes before the sleeper has fallen asleep is not repeated, so the test may need another try.
    loop {
        assert!(started.elapsed() < TIMEOUT, "no sleeper was woken before an append");
        let sleep = || reader.sleep(channels, Duration::from_millis(200), || false) == Some(SleepEnd::Woken);
        let wakes = |signal: &dyn Fn()| {
            std::thread::scope(|scope| {
                let sleeper = scope.spawn(sleep);
                // The channel must be quiet for a while.
                std::thread::sleep(Duration::from_millis(10));
                signal();
                sleeper.join().expect("the sleeper has not panicked")
            })
        };
        let append = || {
            signal.appended(1, Clock::system().now());
            signal.wake_if_due();
        };
        if wakes(&append) && wakes(&|| signal.before_append()) {
            return;
        }
    }
}

#[test]
fn event_wakes_a_sleeper() {
    assert_wakes(|writer| writer.announce());
}
