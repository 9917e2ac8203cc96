//! Reading a backlog. These tests guard against polls that grow for an application that cannot handle them, and against
//! checksums that the read-ahead thread is wrongly trusted to have verified.

use std::os::unix::fs::FileExt;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{
    AtomicBatch, Broker, Consumer, ConsumerBuilder, Error, IsolationLevel, Quota, QuotaEntity, Record, Start, Timestamp,
};

use crate::support::{builder_on, close, directory, open_dir, unsynced_producer};

/// Returns a broker with a manual clock, whose topic `t` has `records` records of `bytes` bytes in batches of 100.
fn backlog(records: usize, bytes: usize) -> (Broker, Clock) {
    let clock = Clock::manual(Timestamp(1_700_000_000_000));
    let broker = builder_on(&Simulated::memory()).clock(clock.clone()).open().expect("a broker");
    let (mut producer, value) = (unsynced_producer(&broker.topic("t").create().expect("a topic")), vec![7; bytes]);
    (0..records / 100).for_each(|_| _ = producer.send_batch(&vec![Record::new(&value); 100]).expect("sent"));
    (broker, clock)
}

fn member(broker: &Broker, group: &str) -> ConsumerBuilder {
    broker.consumer(group, Start::Earliest).topics(["t"])
}

/// Polls and commits `polls` times, with `handle` in between. Returns the sizes of the batches.
fn sizes(consumer: &mut Consumer, polls: usize, handle: impl Fn(usize)) -> Vec<usize> {
    let poll = |_| {
        let batch = consumer.poll(Duration::ZERO).expect("polled").expect("a backlog");
        let offsets = Vec::from_iter(batch.iter().map(|record| record.offset()));
        assert!(offsets.len() == batch.len() && offsets.is_sorted_by(|one, next| one + 1 == *next));
        handle(offsets.len());
        batch.commit().expect("committed");
        offsets.len()
    };
    (0..polls).map(poll).collect()
}

#[test]
fn polls_grow_for_a_quick_handler_and_start_small_after_the_backlog() {
    let (broker, _) = backlog(180_000, 1);
    let mut consumer = member(&broker, "g").build().expect("a consumer");
    assert_eq!(sizes(&mut consumer, 7, drop), [500, 2_000, 8_000, 32_000, 64_000, 64_000, 9_500]);
    assert!(consumer.poll(Duration::ZERO).expect("polled").is_none());
    let mut producer = unsynced_producer(&broker.topic("t").open().expect("the topic"));
    producer.send_batch(&vec![Record::new("v"); 600]).expect("sent");
    assert_eq!(sizes(&mut consumer, 2, drop), [500, 100]);
}

#[test]
fn polls_follow_the_speed_of_the_handler() {
    let (broker, clock) = backlog(40_000, 1);
    let mut consumer = member(&broker, "g").build().expect("a consumer");
    let taking = |micros: u64| {
        let clock = clock.clone();
        move |records: usize| clock.advance(Duration::from_micros(micros * records as u64))
    };
    assert_eq!(sizes(&mut consumer, 3, taking(1000)), [500; 3]);
    assert_eq!(sizes(&mut consumer, 4, taking(25)), [500, 2_000, 4_000, 4_000], "4,000 records take 100 ms");
    assert_eq!(sizes(&mut consumer, 2, taking(1000)), [4_000, 500]);
}

#[test]
fn grown_polls_stop_at_eight_mebibytes() {
    let (broker, _) = backlog(3_000, 10_000);
    assert_eq!(sizes(&mut member(&broker, "g").build().expect("a consumer"), 4, drop), [200, 800, 900, 900]);
}

#[test]
fn polls_keep_their_size_with_a_limit_or_without_commits() {
    let (broker, _) = backlog(5_000, 1);
    for builder in [member(&broker, "a").max_poll_records(500), member(&broker, "b").max_poll_bytes(1 << 20)] {
        assert_eq!(sizes(&mut builder.build().expect("a consumer"), 3, drop), [500; 3]);
    }
    let mut consumer = member(&broker, "c").build().expect("a consumer");
    for _ in 0..3 {
        assert_eq!(consumer.poll(Duration::ZERO).expect("polled").expect("a backlog").len(), 500);
    }
}

#[test]
fn handler_that_slows_down_in_a_grown_batch_stays_in_its_group() {
    let (broker, clock) = backlog(11_000, 1);
    broker.topic("idle").partitions(3).create().expect("a topic");
    let join = || member(&broker, "g").topics(["t", "idle"]).build().expect("a consumer");
    let mut consumer = join();
    sizes(&mut consumer, 2, drop);
    let batch = consumer.poll(Duration::ZERO).expect("polled").expect("a backlog");
    // This revokes some of the first member's partitions.
    let mut rival = join();
    // 500 records take 250 s, which is within both timeouts. All 8,000 take over an hour.
    assert_eq!(batch.len(), 8_000);
    for _ in &batch {
        clock.advance(Duration::from_millis(500));
        assert!(rival.poll(Duration::ZERO).expect("polled").is_none(), "the partition was reassigned");
    }
    batch.commit().expect("still a member");
}

#[test]
fn handler_that_slows_down_in_a_batch_of_large_records_stays_in_its_group() {
    let (broker, clock) = backlog(0, 0);
    let mut producer = unsynced_producer(&broker.topic("t").open().expect("the topic"));
    (0..600).for_each(|_| _ = producer.produce(Record::new(&[7; 8_000])).expect("sent"));
    broker.topic("idle").partitions(3).create().expect("a topic");
    let join = || member(&broker, "g").topics(["t", "idle"]).build().expect("a consumer");
    let mut consumer = join();
    assert_eq!(sizes(&mut consumer, 1, |_| clock.advance(Duration::from_millis(30))), [130]);
    let batch = consumer.poll(Duration::ZERO).expect("polled").expect("a backlog");
    let mut rival = join();
    // The batch has grown only in bytes. 130 records take 260 s, which is within both timeouts.
    assert!((400..500).contains(&batch.len()), "{}", batch.len());
    for _ in &batch {
        clock.advance(Duration::from_secs(2));
        assert!(rival.poll(Duration::ZERO).expect("polled").is_none(), "the partition was reassigned");
    }
    batch.commit().expect("still a member");
}

#[test]
fn polls_do_not_grow_under_a_fetch_quota() {
    let (broker, _) = backlog(5_000, 1);
    let other = broker.topic("u").create().expect("a topic");
    unsynced_producer(&other).send_batch(&vec![Record::new("v"); 5_000]).expect("sent");
    let quota = Quota { fetch_bytes: Some(1 << 20), ..Quota::default() };
    broker.quotas().set(QuotaEntity::Topic(None), quota).expect("set");
    assert_eq!(sizes(&mut member(&broker, "g").topics(["t", "u"]).build().expect("a consumer"), 4, drop), [500; 4]);
}

#[test]
fn grown_polls_pass_transaction_markers_and_return_every_record_once() {
    let (broker, _) = backlog(0, 0);
    let mut producer = broker.topic("a").atomic_batches().create().and_then(|it| it.producer()).expect("a producer");
    let sent = Vec::from_iter((0..10_500).map(|number| number.to_string().into_bytes()));
    for values in sent.chunks(700) {
        let mut batch = AtomicBatch::new();
        values.iter().for_each(|value| _ = batch.produce(&mut producer, Record::new(value)).expect("added"));
        batch.send().expect("sent");
    }
    let builder = broker.consumer("g", Start::Earliest).topics(["a"]).isolation_level(IsolationLevel::ReadCommitted);
    let (mut consumer, mut polls) = (builder.build().expect("a consumer"), Vec::new());
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("polled") {
        polls.push(Vec::from_iter(batch.iter().map(|record| record.value().to_vec())));
        batch.commit().expect("committed");
    }
    assert_eq!(Vec::from_iter(polls.iter().map(Vec::len)), [500, 2_000, 8_000]);
    assert!(polls.concat() == sent);
}

#[test]
fn rewound_grown_batch_is_delivered_again() {
    let (broker, _) = backlog(5_000, 1);
    let mut consumer = member(&broker, "g").build().expect("a consumer");
    sizes(&mut consumer, 1, drop);
    consumer.poll(Duration::ZERO).expect("polled").expect("a backlog").rewind();
    let batch = consumer.poll(Duration::ZERO).expect("polled").expect("a backlog");
    assert_eq!((batch.len(), batch.iter().next().map(|record| record.offset())), (500, Some(500)));
}

#[test]
fn flipped_bit_deep_in_a_backlog_is_reported_at_its_offset() {
    const RECORDS: u64 = 12_000;
    const CORRUPT: u64 = 9_000;
    let value = |offset: u64| format!("{:>1000}", format!("<{offset}>"));
    for batch in [1, 10] {
        let dir = directory();
        let broker = open_dir(dir.path());
        let topic = broker.topic("t").create().expect("a topic");
        let mut producer = unsynced_producer(&topic);
        for values in Vec::from_iter((0..RECORDS).map(value)).chunks(batch) {
            producer.send_batch(&Vec::from_iter(values.iter().map(Record::new))).expect("sent");
        }
        let path = dir.path().join(format!("topics/{}-0/{:020}.log", topic.id(), 0));
        drop((producer, topic));
        close(broker);
        let (bytes, mark) = (std::fs::read(&path).expect("the segment"), format!("<{CORRUPT}>"));
        let at = bytes.windows(mark.len()).position(|window| window == mark.as_bytes()).expect("the value");
        std::fs::File::options()
            .write(true)
            .open(&path)
            .and_then(|it| it.write_all_at(b"=", at as u64))
            .expect("written");

        let broker = open_dir(dir.path());
        let (mut consumer, mut next) = (member(&broker, "g").max_poll_records(100).build().expect("a consumer"), 0);
        let error = loop {
            let batch = match consumer.poll(Duration::ZERO) {
                Ok(batch) => batch.expect("the corruption was not reported"),
                Err(error) => break error,
            };
            for record in &batch {
                assert_eq!(record.value(), value(next).as_bytes());
                next += 1;
            }
        };
        // Eight single sends share a batch.
        let lost = next..next + if batch == 1 { 8 } else { 10 };
        assert!(
            matches!(&error, Error::Damaged(damage) if (damage.from..damage.to) == lost) && lost.contains(&CORRUPT),
            "{next}: {error}"
        );
    }
}
