//! Tests of the wakes that pass through a real `activity` file (F-46).

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::common::types::{Timestamp, TopicName, TopicPartition};
use crate::platform::fs::{Disk, Fs};
use crate::platform::time::Clock;
use crate::storage::activity::layout::Channels;
use crate::storage::activity::reader::ActivityReader;
use crate::storage::activity::words::SleepEnd;
use crate::storage::activity::writer::{ActivityWriter, AppendSignal};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Repeats `signal` until a thread that sleeps on the channel of the topic "orders" has been woken.
fn assert_wakes(mut signal: impl FnMut(&Arc<ActivityWriter>)) {
    let dir = tempfile::tempdir().expect("a directory");
    let writer = ActivityWriter::open(&(Arc::new(Disk) as Arc<dyn Fs>), dir.path(), 0).expect("a writer");
    let reader = ActivityReader::open(&Disk, dir.path(), None).expect("a reader");
    let mut channels = Channels::default();
    channels.add("orders");
    // This finds no sleeper, which mutes the channel.
    signal(&writer);
    let sleep = move || while reader.sleep(channels, TIMEOUT, || false) != Some(SleepEnd::Woken) {};
    let (sleeper, started) = (std::thread::spawn(sleep), Instant::now());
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
fn event_wakes_a_sleeper() {
    assert_wakes(|writer| writer.announce());
}
