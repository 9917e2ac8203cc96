//! The public API of followers: start positions, subscriptions, limits, errors, bookmarks and the async forms.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use headwater::{
    Bookmark, Broker, Error, Follower, FollowerConsumer, FollowerConsumerBuilder, Record, Start, Timestamp, Topic,
};
use tempfile::TempDir;

use crate::support::{
    CountingWaker, SMALL, TEST_TIMEOUT, block_on, close, directory, join_thread, open_dir, partition_of,
    unsynced_producer, wait_until,
};

/// A broker and a follower of its directory.
struct Pair {
    broker: Broker,
    follower: Follower,
    dir: TempDir,
}

impl Pair {
    fn new() -> Self {
        let dir = directory();
        Self { broker: open_dir(dir.path()), follower: Follower::open(dir.path()).expect("a follower"), dir }
    }

    fn topic(&self, name: &str, partitions: u32) -> Topic {
        self.broker.topic(name).partitions(partitions).segment_bytes(SMALL).create().expect("a topic")
    }

    fn named(&self, start: Start, topics: &[&str]) -> FollowerConsumerBuilder {
        self.follower.consumer(start).topics(topics.iter().copied())
    }
}

/// Sends one batch with a record for each number, which is the record's value and its timestamp.
fn send(topic: &Topic, partition: u32, numbers: Range<i64>) {
    let values: Vec<_> = numbers.map(|number| (number, number.to_string())).collect();
    let records =
        values.iter().map(|(time, value)| Record::new(value).partition(partition).timestamp(Timestamp(*time)));
    unsynced_producer(topic).send_batch(&records.collect::<Vec<_>>()).expect("sent");
}

/// Polls once without waiting, and returns each record as `topic-partition:value`.
fn poll(consumer: &mut FollowerConsumer) -> headwater::Result<Vec<String>> {
    let batch = consumer.poll(Duration::ZERO)?;
    let records = batch.iter().flatten();
    Ok(records.map(|it| format!("{}-{}:{}", it.topic(), it.partition(), String::from_utf8_lossy(it.value()))).collect())
}

/// Returns the records that the consumer can read without waiting, sorted.
fn drain(consumer: &mut FollowerConsumer) -> Vec<String> {
    let polls = std::iter::repeat_with(|| poll(consumer).expect("a poll")).take_while(|records| !records.is_empty());
    let mut records: Vec<_> = polls.flatten().collect();
    records.sort();
    records
}

#[track_caller]
fn kind<T: std::fmt::Debug>(result: headwater::Result<T>) -> &'static str {
    result.expect_err("an error").kind()
}

#[test]
fn follower_describes_the_current_topics() {
    let pair = Pair::new();
    assert_eq!(pair.follower.topics().unwrap(), []);
    let orders = pair.topic("orders", 2);
    send(&orders, 1, 10..15);
    orders.delete_records_before(1, 2).unwrap();
    let mut group = pair.broker.consumer("g", Start::Earliest).topics(["orders"]).build().unwrap();
    group.poll(TEST_TIMEOUT).unwrap().unwrap().commit().unwrap();

    let follower = &pair.follower;
    assert_eq!(follower.topics().unwrap(), [orders.name().clone()]);
    assert_eq!(
        (follower.topic_config("orders").unwrap(), follower.topic_id("orders").unwrap()),
        (orders.config().expect("known"), orders.id())
    );
    assert_eq!((follower.offsets("orders", 0).unwrap(), follower.offsets("orders", 1).unwrap()), (0..0, 2..5));
    assert_eq!(follower.offset_at("orders", 1, Start::Timestamp(Timestamp(13))).unwrap(), 3);
    assert_eq!(kind(follower.offset_at("orders", 1, Start::Offset(1))), "offset_out_of_range");
    assert_eq!(kind(follower.offsets("orders", 2)), "unknown_partition");
    assert_eq!(kind(follower.topic_config("ordres")), "unknown_topic");

    assert_eq!(kind(follower.offsets("__consumer_offsets", 0)), "invalid_name");
    assert_eq!(kind(pair.named(Start::Earliest, &["__consumer_offsets"]).build()), "invalid_name");
    let all = follower.consumer(Start::Earliest).topics_matching("*").build().unwrap();
    assert_eq!(all.positions(), [(partition_of("orders", 0), 0), (partition_of("orders", 1), 2)]);
}

#[test]
fn build_rejects_bad_settings() {
    let pair = Pair::new();
    pair.topic("t", 1);
    let named = || pair.named(Start::Earliest, &["t"]);
    assert_eq!(kind(pair.named(Start::Earliest, &[]).build()), "invalid_config");
    assert_eq!(kind(named().max_poll_records(0).build()), "invalid_config");
    assert_eq!(kind(named().max_poll_bytes(0).build()), "invalid_config");
    assert_eq!(kind(named().topics(["u"]).build()), "unknown_topic");
    assert_eq!(kind(named().assign("t", [1]).build()), "unknown_partition");
    assert_eq!(kind(pair.named(Start::Offset(1), &["t"]).build()), "offset_out_of_range");
}

#[test]
fn start_positions_match_those_of_a_consumer() {
    let pair = Pair::new();
    let topic = pair.topic("t", 1);
    send(&topic, 0, 10..14);
    topic.delete_records_before(0, 1).unwrap();
    let times = [0, 12, 99].map(|time| Start::Timestamp(Timestamp(time)));
    for start in [Start::Earliest, Start::Latest, Start::Offset(2), Start::Offset(4)].into_iter().chain(times) {
        let mut consumer = topic.consumer(start).build().unwrap();
        let mut follower = pair.named(start, &["t"]).build().unwrap();
        assert_eq!(
            (follower.positions(), follower.lag().unwrap()),
            (consumer.positions(), consumer.lag()),
            "{start:?}"
        );
        let expected = consumer.poll(Duration::ZERO).unwrap().map(|it| Vec::from_iter(it.iter().map(|it| it.detach())));
        let found = follower.poll(Duration::ZERO).unwrap().map(|it| Vec::from_iter(it.iter().map(|it| it.detach())));
        assert_eq!(found, expected, "{start:?}");
    }
}

#[test]
fn latest_reads_later_topics_and_partitions_from_their_beginning() {
    let pair = Pair::new();
    let (named, single) = (pair.topic("named", 1), pair.topic("single", 2));
    send(&named, 0, 0..1);
    let builder = pair.named(Start::Latest, &["named"]).assign("single", [1]).topics_matching("n*");
    let mut consumer = builder.build().unwrap();
    send(&named, 0, 1..2);
    assert_eq!(drain(&mut consumer), ["named-0:1"]);

    for topic in [&named, &single] {
        topic.alter(|config| config.partitions = 3).unwrap();
        (0..3).for_each(|partition| send(topic, partition, 2..3));
    }
    send(&pair.topic("new", 1), 0, 3..4);
    send(&pair.topic("other", 1), 0, 4..5);
    assert_eq!(drain(&mut consumer), ["named-0:2", "named-1:2", "named-2:2", "new-0:3", "single-1:2"]);
}

#[test]
fn records_deleted_before_a_new_topic_is_found_are_reported() {
    let pair = Pair::new();
    let mut consumer = pair.follower.consumer(Start::Earliest).topics_matching("*").build().unwrap();
    let topic = pair.topic("t", 1);
    send(&topic, 0, 0..2);
    topic.delete_records_before(0, 1).unwrap();
    assert!(matches!(poll(&mut consumer), Err(Error::OffsetOutOfRange { offset: 0, first: 1, .. })));
}

#[test]
fn poll_without_waiting_sees_each_acknowledged_record_across_rolls() {
    let pair = Pair::new();
    let mut producer = unsynced_producer(&pair.topic("t", 1));
    let mut consumer = pair.named(Start::Latest, &["t"]).build().unwrap();
    for offset in 0..200 {
        producer.produce(Record::new(&vec![7; 1 + offset as usize * 37])).unwrap();
        let batch = consumer.poll(Duration::ZERO).unwrap().unwrap_or_else(|| panic!("offset {offset} is missing"));
        assert_eq!(Vec::from_iter(batch.iter().map(|record| record.offset())), [offset]);
        assert!(consumer.poll(Duration::ZERO).unwrap().is_none());
    }
}

#[test]
fn polls_keep_to_their_limits_and_take_partitions_in_turn() {
    let pair = Pair::new();
    let topic = pair.topic("t", 2);
    for partition in 0..2 {
        send(&topic, partition, 0..3);
        send(&topic, partition, 3..4);
    }
    let mut consumer = pair.named(Start::Earliest, &["t"]).max_poll_records(2).build().unwrap();
    let polls = [(); 5].map(|()| poll(&mut consumer).unwrap().join(" "));
    assert_eq!(polls, ["t-0:0 t-0:1", "t-1:0 t-1:1", "t-0:2 t-0:3", "t-1:2 t-1:3", ""]);

    let mut consumer = pair.named(Start::Earliest, &["t"]).max_poll_bytes(1).build().unwrap();
    assert_eq!([(); 5].map(|()| poll(&mut consumer).unwrap().len()), [3, 3, 1, 1, 0]);
}

#[cfg(feature = "compression")]
#[test]
fn compressed_batches_are_read_across_polls() {
    let pair = Pair::new();
    let topic = pair.topic("t", 1);
    topic.alter(|config| config.compression = headwater::TopicCompression::Gzip).unwrap();
    send(&topic, 0, 0..300);
    topic.alter(|config| config.compression = headwater::TopicCompression::Producer).unwrap();
    send(&topic, 0, 300..302);
    let mut consumer = pair.named(Start::Offset(1), &["t"]).max_poll_records(200).build().unwrap();
    let polls = [(); 2].map(|()| poll(&mut consumer).unwrap());
    assert_eq!((polls[0].len(), polls.concat()), (200, Vec::from_iter((1..302).map(|number| format!("t-0:{number}")))));
}

#[test]
fn rewind_seek_and_pause_move_only_what_they_should() {
    let pair = Pair::new();
    let topic = pair.topic("t", 2);
    let [first, second] = [0, 1].map(|partition| partition_of("t", partition));
    let mut consumer = pair.named(Start::Earliest, &["t"]).max_poll_records(4).build().unwrap();
    send(&topic, 0, 0..1);
    send(&topic, 0, 1..2);
    send(&topic, 1, 0..3);
    consumer.poll(Duration::ZERO).unwrap().unwrap().rewind();
    assert_eq!((consumer.position(&first), consumer.position(&second)), (Some(0), Some(0)));

    consumer.pause(&second).unwrap();
    assert_eq!(drain(&mut consumer), ["t-0:0", "t-0:1"]);
    assert_eq!((consumer.paused(), consumer.partition_lag(&second).unwrap()), (vec![second.clone()], 3));
    consumer.resume(&second).unwrap();
    assert_eq!(drain(&mut consumer), ["t-1:0", "t-1:1", "t-1:2"]);

    consumer.seek(&first, 1).unwrap();
    assert_eq!(consumer.seek_to_time(&second, Timestamp(2)).unwrap(), 2);
    assert_eq!(kind(consumer.seek(&first, 3)), "offset_out_of_range");
    assert_eq!(kind(consumer.seek(&partition_of("t", 2), 0)), "not_assigned");
    assert_eq!(drain(&mut consumer), ["t-0:1", "t-1:2"]);
}

#[test]
fn error_in_one_partition_repeats_and_does_not_starve_the_others() {
    let pair = Pair::new();
    let topic = pair.topic("t", 3);
    let mut consumer = pair.named(Start::Earliest, &["t"]).build().unwrap();
    (0..3).for_each(|partition| send(&topic, partition, 0..2));
    topic.delete_records_before(1, 1).unwrap();
    assert_eq!(poll(&mut consumer).unwrap(), ["t-0:0", "t-0:1"]);
    assert!(matches!(poll(&mut consumer), Err(Error::OffsetOutOfRange { offset: 0, first: 1, .. })));
    assert_eq!(poll(&mut consumer).unwrap(), ["t-2:0", "t-2:1"]);
    assert_eq!(kind(poll(&mut consumer)), "offset_out_of_range");
    assert_eq!(consumer.position(&partition_of("t", 1)), Some(0));
    consumer.seek_to(&partition_of("t", 1), Start::Earliest).unwrap();
    assert_eq!(drain(&mut consumer), ["t-1:1"]);
}

#[test]
fn deletion_is_reported_and_only_a_pattern_follows_the_new_topic() {
    let pair = Pair::new();
    let (old, kept) = (pair.topic("a", 2), pair.topic("b", 1));
    send(&old, 0, 0..1);
    let mut named = pair.named(Start::Latest, &["a", "b"]).build().unwrap();
    let mut matching = pair.follower.consumer(Start::Latest).topics_matching("*").build().unwrap();
    pair.broker.delete_topic("a").unwrap();
    assert_eq!(named.bookmark().unwrap().positions().count(), 3);
    send(&pair.topic("a", 1), 0, 5..7);
    send(&kept, 0, 1..2);
    for consumer in [&mut named, &mut matching] {
        assert!(matches!(poll(consumer), Err(Error::TopicDeleted { topic }) if topic == "a"));
    }
    assert_eq!(drain(&mut named), ["b-0:1"]);
    assert_eq!(drain(&mut matching), ["a-0:5", "a-0:6", "b-0:1"]);

    pair.broker.delete_topic("b").unwrap();
    assert_eq!([(); 3].map(|()| kind(poll(&mut named))), ["topic_deleted"; 3]);
}

#[test]
fn bookmark_resumes_inside_a_batch_and_in_partitions_that_it_lacks() {
    let pair = Pair::new();
    let topic = pair.topic("t", 2);
    send(&topic, 1, 0..2);
    let builder = pair.named(Start::Latest, &["t"]).max_poll_records(2);
    let mut consumer = builder.clone().build().unwrap();
    send(&topic, 0, 0..3);
    let bookmark = consumer.poll(Duration::ZERO).unwrap().unwrap().bookmark().unwrap();
    assert_eq!(Vec::from_iter(bookmark.positions().map(|(_, offset)| offset)), [2, 2]);
    let parsed: Bookmark = format!("\u{feff}{bookmark}\r\n").parse().unwrap();
    assert_eq!(parsed, bookmark);

    topic.alter(|config| config.partitions = 3).unwrap();
    (1..3).for_each(|partition| send(&topic, partition, 7..8));
    let mut resumed = builder.resume_from(parsed).build().unwrap();
    assert_eq!(drain(&mut resumed), ["t-0:2", "t-1:7", "t-2:7"]);
}

#[test]
fn records_deleted_from_partitions_that_a_bookmark_lacks_are_reported() {
    let pair = Pair::new();
    let old = pair.topic("old", 1);
    let bookmark = pair.named(Start::Earliest, &["old"]).build().unwrap().bookmark().unwrap();
    old.alter(|config| config.partitions = 2).unwrap();
    for (topic, partition) in [(&old, 1), (&pair.topic("new", 1), 0)] {
        send(topic, partition, 0..2);
        topic.delete_records_before(partition, 1).unwrap();
    }
    for start in [Start::Earliest, Start::Latest] {
        let builder = pair.named(start, &["old"]).topics_matching("new");
        // A second restart before the first poll does not hide the loss.
        let again = builder.clone().resume_from(bookmark.clone()).build().unwrap().bookmark().unwrap();
        let mut resumed = builder.resume_from(again).build().unwrap();
        assert_eq!(resumed.lag().unwrap(), 4);
        for lost in [partition_of("old", 1), partition_of("new", 0)] {
            let error = poll(&mut resumed).unwrap_err();
            assert!(matches!(error, Error::OffsetOutOfRange { partition, offset: 0, .. } if partition == lost));
            resumed.seek_to(&lost, Start::Earliest).unwrap();
        }
        assert_eq!(drain(&mut resumed), ["new-0:1", "old-1:1"]);
    }
}

#[test]
fn bookmark_of_lost_records_is_reported() {
    let pair = Pair::new();
    let topic = pair.topic("t", 1);
    send(&topic, 0, 0..3);
    let bookmark = pair.named(Start::Offset(1), &["t"]).build().unwrap().bookmark().unwrap();
    let builder = pair.named(Start::Latest, &["t"]).resume_from(bookmark.clone());

    topic.delete_records_before(0, 2).unwrap();
    let mut resumed = builder.clone().build().unwrap();
    assert_eq!([(); 2].map(|()| kind(poll(&mut resumed))), ["offset_out_of_range"; 2]);
    assert_eq!(Vec::from_iter(resumed.bookmark().unwrap().positions()), Vec::from_iter(bookmark.positions()));

    pair.broker.delete_topic("t").unwrap();
    send(&pair.topic("t", 1), 0, 5..7);
    let mut resumed = builder.build().unwrap();
    assert_eq!(kind(poll(&mut resumed)), "topic_deleted");
    assert_eq!(drain(&mut resumed), ["t-0:5", "t-0:6"]);
}

#[test]
fn truncated_or_changed_bookmark_does_not_parse() {
    let pair = Pair::new();
    pair.topic("t", 2);
    let text = pair.named(Start::Earliest, &["t"]).build().unwrap().bookmark().unwrap().to_string();
    for at in 0..text.len() {
        assert_eq!(kind(text[..at].parse::<Bookmark>()), "invalid_config", "{at} bytes");
        assert_eq!(kind(format!("{}é{}", &text[..at], &text[at + 1..]).parse::<Bookmark>()), "invalid_config");
    }
}

#[test]
fn follower_may_start_before_the_broker_and_outlives_it() {
    let parent = directory();
    let dir = parent.path().join("data");
    assert_eq!(kind(Follower::open(&dir)), "io");
    assert_eq!(kind(Follower::open_timeout(&dir, Duration::from_millis(1))), "io");
    let early = thread::spawn({
        let dir = dir.clone();
        move || Follower::open_timeout(dir, TEST_TIMEOUT)?.consumer(Start::Earliest).topics_matching("t").build()
    });
    let mut broker = Some(open_dir(&dir));
    let mut consumer = join_thread("the follower", early).unwrap();
    for number in 0..2 {
        let broker = broker.take().unwrap_or_else(|| open_dir(&dir));
        send(&broker.topic("t").open_or_create().unwrap(), 0, number..number + 1);
        close(broker);
        assert_eq!(drain(&mut consumer), [format!("t-0:{number}")]);
    }
}

#[cfg(unix)]
#[test]
fn missing_permission_names_the_remedy() {
    use std::os::unix::fs::PermissionsExt;
    let pair = Pair::new();
    let set_mode = |mode| std::fs::set_permissions(pair.dir.path(), PermissionsExt::from_mode(mode)).unwrap();
    set_mode(0o000);
    let (is_privileged, opened) = (std::fs::read_dir(pair.dir.path()).is_ok(), Follower::open(pair.dir.path()));
    set_mode(0o700);
    assert_eq!(opened.is_ok(), is_privileged);
    if let Err(error) = opened {
        assert!(error.to_string().contains("as the broker's user"), "{error}");
    }
}

#[test]
fn async_poll_is_send_and_cancel_safe() {
    fn assert_send<T: Send>(value: T) -> T {
        value
    }
    fn assert_sync<T: Sync>(_: &T) {}
    let pair = Pair::new();
    let topic = pair.topic("t", 1);
    let mut consumer = block_on(assert_send(pair.named(Start::Latest, &["t"]).build_async())).unwrap();
    assert_sync(&consumer);
    let woken = Arc::new(CountingWaker::default());
    {
        let (cancelled, waker) = (pin!(assert_send(consumer.poll_async())), Waker::from(Arc::clone(&woken)));
        assert!(cancelled.poll(&mut Context::from_waker(&waker)).is_pending());
        send(&topic, 0, 0..2);
        wait_until("the wake", || woken.times() > 0);
    }
    assert_eq!(block_on(consumer.poll_async()).unwrap().len(), 2);
}

#[tokio::test]
async fn async_poll_lets_other_tasks_run_during_a_backlog() {
    let pair = Pair::new();
    send(&pair.topic("t", 1), 0, 0..1);
    let mut consumer = pair.named(Start::Earliest, &["t"]).build().unwrap();
    let (other, since) = (tokio::spawn(async {}), std::time::Instant::now());
    while !other.is_finished() {
        assert!(since.elapsed() < TEST_TIMEOUT, "the poll never yielded");
        consumer.poll_async().await.unwrap().rewind();
    }
}

#[cfg(feature = "stream")]
#[test]
fn stream_gives_back_its_buffer_and_ends_with_its_topic() {
    use futures_util::StreamExt;
    let pair = Pair::new();
    let topic = pair.topic("t", 2);
    (0..2).for_each(|partition| send(&topic, partition, 0..2));
    let mut stream = pair.named(Start::Earliest, &["t"]).build().unwrap().into_stream();
    let mut read = Vec::new();
    for count in 1..=4 {
        let record = block_on(stream.next()).unwrap().unwrap();
        read.push((record.partition(), record.offset()));
        assert_eq!(stream.consumer_mut().positions().iter().map(|(_, offset)| offset).sum::<u64>(), count);
    }
    read.sort_unstable();
    assert_eq!(read, [(0, 0), (0, 1), (1, 0), (1, 1)]);
    pair.broker.delete_topic("t").unwrap();
    assert_eq!(kind(block_on(stream.next()).unwrap()), "topic_deleted");
    assert!(block_on(stream.next()).is_none());
}

#[test]
fn build_fails_if_the_end_of_a_matching_topic_cannot_be_looked_up() {
    let pair = Pair::new();
    let topic = pair.topic("t", 1);
    send(&topic, 0, 0..3);
    let files = pair.dir.path().join("topics").join(format!("{}-0", topic.id()));
    // Reading a directory fails with an I/O error, also for root.
    std::fs::remove_file(files.join("control")).expect("removed");
    std::fs::create_dir(files.join("control")).expect("created");
    let built = pair.follower.consumer(Start::Latest).topics_matching("*").build();
    assert!(built.is_err(), "a later lookup of the end would skip records");
}
