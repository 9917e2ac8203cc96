//! When compaction runs: `min.compaction.lag.ms`, `max.compaction.lag.ms` and `delete.retention.ms`.

use std::time::Duration;

use headwater::{Record, Timestamp};

use super::{HOUR, START, clocked, eager, eager_topic, housekeep, offsets, read, roll, send_in_turn};
use crate::support::{builder_on, close, simulated_fs};

const MS: Duration = Duration::from_millis(1);
const NO_TIMESTAMP: Timestamp = Timestamp(-1);
const FUTURE: Timestamp = Timestamp(START.0 + 1_000_000_000);

#[test]
fn max_lag_overrides_the_dirty_ratio() {
    for timestamp in [START, NO_TIMESTAMP, FUTURE] {
        let (clock, builder) = clocked(&simulated_fs());
        let broker = builder.open().expect("opens");
        let mut config = eager();
        (config.min_dirty_percent, config.max_compaction_lag) = (100, Some(HOUR));
        let topic = broker.topic("t").config(config).create().expect("created");
        roll(&topic);
        assert_eq!(housekeep(&broker).segments_compacted, 1, "from now on a part of the log is clean");

        let mut producer = topic.producer().expect("a producer");
        producer.produce(Record::new("private").key("ann").timestamp(timestamp)).expect("sent");
        producer.produce(Record::tombstone("ann").timestamp(timestamp)).expect("sent");
        roll(&topic);
        let has_value = || read(&topic).iter().any(|record| record.2.as_deref() == Some(b"private"));
        clock.advance(HOUR - MS);
        housekeep(&broker);
        assert!(has_value(), "{timestamp:?}: neither the ratio nor the lag is reached");
        clock.advance(MS);
        housekeep(&broker);
        assert!(!has_value(), "{timestamp:?}");
    }
}

#[test]
fn max_lag_holds_for_segments_without_a_usable_timestamp() {
    for timestamp in [NO_TIMESTAMP, FUTURE] {
        let (clock, builder) = clocked(&simulated_fs());
        let broker = builder.open().expect("opens");
        let mut config = eager();
        (config.min_dirty_percent, config.max_compaction_lag) = (100, Some(HOUR));
        let topic = broker.topic("t").config(config).create().expect("created");
        let mut producer = topic.producer().expect("a producer");
        for round in 0..3 {
            // Four records fill a segment.
            for _ in 0..5 {
                producer.produce(Record::new(&[0; 15_000]).key("k").timestamp(timestamp)).expect("sent");
            }
            clock.advance(HOUR);
            assert!(housekeep(&broker).records_compacted >= 3, "{timestamp:?}, round {round}");
        }
    }
}

#[test]
fn min_lag_counts_from_the_append_for_records_without_a_usable_timestamp() {
    for timestamp in [NO_TIMESTAMP, FUTURE] {
        let fs = simulated_fs();
        let (clock, builder) = clocked(&fs);
        let mut config = eager();
        config.min_compaction_lag = HOUR;
        let broker = builder.open().expect("opens");
        let topic = broker.topic("t").config(config).create().expect("created");
        let mut producer = topic.producer().expect("a producer");
        for _ in 0..5 {
            producer.produce(Record::new(&[0; 15_000]).key("k").timestamp(timestamp)).expect("sent");
        }
        clock.advance(HOUR - MS);
        assert_eq!(housekeep(&broker).records_compacted, 0, "{timestamp:?}");
        drop((producer, topic));
        close(broker);

        clock.advance(MS);
        let broker = builder_on(&fs).clock(clock).open().expect("opens");
        let _topic = broker.topic("t").open().expect("opens");
        assert_eq!(housekeep(&broker).records_compacted, 3, "{timestamp:?}");
    }
}

#[test]
fn tombstone_expires_after_crash_without_new_writes() {
    let fs = simulated_fs();
    let (clock, builder) = clocked(&fs);
    let broker = builder.open().expect("opens");
    let topic = eager_topic(&broker);
    topic.producer().expect("a producer").produce(Record::tombstone("k")).expect("sent");
    roll(&topic);
    housekeep(&broker);
    assert_eq!(offsets(&read(&topic))[0], 0);
    clock.advance(HOUR);
    for fs in [fs.kill(), fs.crash(0)] {
        let broker = builder_on(&fs).clock(clock.clone()).open().expect("opens");
        let topic = eager_topic(&broker);
        housekeep(&broker);
        assert_eq!(offsets(&read(&topic))[0], 1);
    }
}

#[test]
fn expired_tombstone_does_not_trigger_compaction_of_dirty_records() {
    let (clock, builder) = clocked(&simulated_fs());
    let broker = builder.open().expect("opens");
    let mut config = eager();
    config.min_dirty_percent = 100;
    let topic = broker.topic("t").config(config).create().expect("created");
    topic.producer().expect("a producer").produce(Record::tombstone("k")).expect("sent");
    roll(&topic);
    housekeep(&broker);
    send_in_turn(&topic, &["a"], 100);
    clock.advance(HOUR);
    assert_eq!(housekeep(&broker).records_compacted, 1);
}
