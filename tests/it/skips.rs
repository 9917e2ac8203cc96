//! After a period of inactivity, a group or queue gets every record, an error, or a report of the records that it
//! skips.

use std::ops::Range;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{Acks, Alert, Broker, Consumer, Error, ForEachKeyError, Record, Start, Timestamp, Topic, memory};

use crate::support::{builder_on, close, drain, simulated_fs};

const WEEK: Duration = Duration::from_secs(7 * 86_400);

struct Fixture {
    fs: Simulated,
    clock: Clock,
    broker: Broker,
}

impl Fixture {
    fn new(partitions: u32) -> Self {
        let (fs, clock) = (simulated_fs(), Clock::manual(Timestamp(1_000_000)));
        let broker = builder_on(&fs).clock(clock.clone()).offsets_retention(WEEK).open().expect("a broker");
        broker.topic("t").partitions(partitions).create().expect("a topic");
        Self { fs, clock, broker }
    }

    fn restart(self) -> Self {
        close(self.broker);
        Self {
            broker: builder_on(&self.fs).clock(self.clock.clone()).offsets_retention(WEEK).open().expect("a broker"),
            ..self
        }
    }

    fn topic(&self) -> Topic {
        self.broker.topic("t").open().expect("opened")
    }

    fn send(&self, partition: u32, count: usize) {
        let records = vec![Record::new("v").partition(partition); count];
        self.topic().producer().expect("a producer").send_batch(&records).expect("sent");
    }

    fn join(&self, start: Start) -> Consumer {
        self.broker.consumer("g", start).topics(["t"]).max_poll_records(1).build().expect("a consumer")
    }

    fn read(&self, start: Start) -> Vec<(u32, u64)> {
        let mut read: Vec<_> = drain(&mut self.join(start)).iter().map(|it| (it.partition, it.offset)).collect();
        read.sort_unstable();
        read
    }

    fn expire_offsets(&self) {
        let mut alerts = self.broker.alerts().expect("open");
        self.clock.advance(2 * WEEK);
        assert_eq!(self.broker.housekeep().expect("a pass").offsets_expired, 1);
        assert_eq!(alerts.try_recv(), Ok(Some(Alert::OffsetsExpired { group: "g".into(), partitions: 1 })));
    }
}

fn commit_one(consumer: &mut Consumer) {
    consumer.poll(Duration::ZERO).expect("a poll").expect("a record").commit().expect("committed");
}

fn skips(alerts: &mut memory::Consumer<Alert>) -> Vec<(Range<u64>, u64)> {
    let skip =
        |alert| if let Alert::RecordsSkipped { offsets, count, .. } = alert { Some((offsets, count)) } else { None };
    std::iter::from_fn(|| alerts.try_recv().expect("none was missed")).filter_map(skip).collect()
}

#[test]
fn deleted_committed_offset_fails_poll_and_keyed_run() {
    let world = Fixture::new(1);
    world.send(0, 5);
    commit_one(&mut world.join(Start::Earliest));
    world.topic().delete_records_before(0, 3).expect("deleted");
    for start in [Start::Earliest, Start::Latest] {
        let mut consumer = world.join(start);
        assert!(matches!(consumer.poll(Duration::ZERO), Err(Error::OffsetOutOfRange { offset: 1, first: 3, .. })));
        let keyed = consumer.for_each_key(1).idle_timeout(Duration::ZERO).run(|_| Ok::<(), Error>(()));
        assert!(matches!(keyed, Err(ForEachKeyError::Consumer(Error::OffsetOutOfRange { .. }))), "{keyed:?}");
    }
}

#[test]
fn group_resumes_at_expired_offset_and_reports_deleted_records() {
    let world = Fixture::new(1);
    world.send(0, 3);
    commit_one(&mut world.join(Start::Earliest));
    world.expire_offsets();
    let world = world.restart();
    assert_eq!(world.broker.groups().expect("listed"), []);
    assert_eq!(world.read(Start::Latest), [(0, 1), (0, 2)]);

    world.topic().delete_records_before(0, 2).expect("deleted");
    let mut alerts = world.broker.alerts().expect("open");
    for start in [Start::Latest, Start::Earliest] {
        assert_eq!(world.read(start), [(0, 2)]);
        assert_eq!(skips(&mut alerts), [(Range { start: 1, end: 2 }, 1)], "{start:?}");
    }
    assert_eq!(world.broker.snapshot().expect("open").records_skipped, 2);
}

#[test]
fn latest_is_not_applied_again_to_partitions_without_a_commit() {
    let world = Fixture::new(2);
    world.send(1, 1);
    assert_eq!(world.read(Start::Latest), []);
    let mut member = world.join(Start::Latest);
    assert_eq!(drain(&mut member), []);
    world.send(0, 1);
    commit_one(&mut member);
    drop(member);

    world.topic().alter(|config| config.partitions = 3).expect("altered");
    world.send(1, 1);
    world.send(2, 1);
    let world = world.restart();
    assert_eq!(world.read(Start::Latest), [(1, 1), (2, 0)]);
    world.broker.group("g").delete().expect("deleted");
    assert_eq!(world.read(Start::Latest), []);
}

#[test]
fn group_without_a_commit_continues_where_it_first_started() {
    let world = Fixture::new(2);
    world.send(1, 1);
    assert_eq!(world.read(Start::Latest), []);
    world.topic().alter(|config| config.partitions = 3).expect("altered");
    world.send(1, 1);
    world.send(2, 1);
    world.broker.housekeep().expect("a pass");
    let world = world.restart();
    assert_eq!(world.read(Start::Latest), [(1, 1), (2, 0)]);
    world.broker.group("g").delete().expect("deleted");
    assert_eq!(world.read(Start::Latest), []);
}

#[test]
fn queue_counts_and_reports_deleted_jobs() {
    let world = Fixture::new(1);
    let open = |world: &Fixture| world.broker.queue("g").topic("t").build().expect("a queue");
    let mut alerts = world.broker.alerts().expect("open");
    world.send(0, 2);
    world.topic().delete_records_before(0, 2).expect("deleted");
    let queue = open(&world);
    assert_eq!(
        (queue.metrics().expect("known").skipped, skips(&mut alerts)),
        (0, vec![]),
        "a new queue has missed nothing"
    );

    // Deletes records while the queue is open. The queue then takes two jobs and acks the second.
    world.send(0, 8);
    world.topic().delete_records_before(0, 4).expect("deleted");
    let mut jobs = queue.take_batch(2, Duration::ZERO).expect("jobs");
    assert_eq!(
        (jobs[0].record().offset(), queue.metrics().expect("known").skipped, skips(&mut alerts)),
        (4, 2, vec![(2..4, 2)])
    );
    jobs.remove(1).ack().expect("acked");
    drop((jobs, queue));

    // Deletes records while the queue is closed, after its offset has expired.
    world.expire_offsets();
    world.topic().delete_records_before(0, 8).expect("deleted");
    let world = world.restart();
    let mut alerts = world.broker.alerts().expect("open");
    assert_eq!((open(&world).metrics().expect("known").skipped, skips(&mut alerts)), (3, vec![(4..8, 3)]));
    assert_eq!(open(&world).metrics().expect("known").skipped, 0, "it is reported once");
}

#[test]
fn monthly_group_and_queue_keep_their_place_by_default() {
    let (fs, clock) = (simulated_fs(), Clock::manual(Timestamp(1_000_000)));
    let (mut billed, mut done) = (0, 0);
    for _month in 0..3 {
        let broker = builder_on(&fs).clock(clock.clone()).open().expect("a broker");
        assert_eq!(broker.housekeep().expect("a pass").offsets_expired, 0);
        let topic = broker.topic("t").open_or_create().expect("a topic");
        topic.producer().expect("a producer").produce(Record::new("v")).expect("sent");
        let mut billing = broker.consumer("billing", Start::Earliest).topics(["t"]).build().expect("a consumer");
        let batch = billing.poll(Duration::ZERO).expect("a poll").expect("a record");
        billed += batch.len();
        batch.commit().expect("committed");
        let queue = broker.queue("mail").topic("t").build().expect("a queue");
        while let Some(job) = queue.take(Duration::ZERO).expect("open") {
            job.ack().expect("acked");
            done += 1;
        }
        drop((billing, queue, topic));
        close(broker);
        clock.advance(5 * WEEK);
    }
    assert_eq!((billed, done), (3, 3));
}

#[test]
fn latest_reads_a_partition_that_was_added_after_a_reset() {
    let world = Fixture::new(1);
    world.broker.group("g").reset(Start::Latest, ["t"]).expect("reset");
    world.topic().alter(|config| config.partitions = 2).expect("altered");
    world.send(1, 1);
    assert_eq!(world.read(Start::Latest), [(1, 0)]);
}

#[test]
fn offsets_in_a_recreated_topic_are_not_lost_silently() {
    let world = Fixture::new(1);
    world.broker.group("g").reset(Start::Latest, ["t"]).expect("reset");
    let mut alerts = world.broker.alerts().expect("open");
    world.broker.delete_topic("t").expect("deleted");
    world.broker.topic("t").create().expect("created");
    world.broker.housekeep().expect("a pass");
    assert_eq!(alerts.try_recv(), Ok(Some(Alert::OffsetsDeleted { group: "g".into() })));
}

#[test]
fn stored_positions_skip_nothing_after_a_power_loss() {
    let (mut fs, mut rows, mut positions) = (simulated_fs(), Vec::new(), Vec::new());
    for sends in [[("a", Acks::Synced), ("b", Acks::Appended)], [("c", Acks::Synced), ("d", Acks::Synced)]] {
        let broker = builder_on(&fs).open().expect("a broker");
        let topic = broker.topic("t").open_or_create().expect("a topic");
        for (value, acks) in sends {
            topic.producer_builder().acks(acks).build().expect("a producer").produce(Record::new(value)).expect("sent");
        }
        let mut reader = topic.consumer(Start::Earliest).build().expect("a consumer");
        positions.iter().for_each(|(partition, at)| reader.seek(partition, *at).expect("in range"));
        while let Some(batch) = reader.poll(Duration::ZERO).expect("a poll") {
            rows.extend(batch.iter().flat_map(|record| record.value().to_vec()));
        }
        positions = reader.positions();
        fs = fs.crash(0);
    }
    assert_eq!(rows, b"abcd");
}
