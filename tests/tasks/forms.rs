//! Tests of the async forms of blocking calls: their results, their cancellation, and that they never block.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;
use headwater::time::Clock;
use headwater::{
    Acks, Backoff, Broker, Error, Job, JobAction, JobError, JobKey, OnFull, OnThrottle, Quota, QuotaEntity, Record,
    Start, Timestamp, TypedRecord, codec::Utf8,
};

use crate::support::{backlog, run, values};

#[test]
fn no_async_call_runs_an_fsync_on_the_executor() {
    run(async {
        let (fs, executor, synced) =
            (Simulated::memory(), std::thread::current().id(), Arc::new(Mutex::new(Vec::new())));
        let theirs = Arc::clone(&synced);
        fs.on_operation(move |_, operation| {
            if matches!(operation.kind, OpKind::SyncData | OpKind::SyncDir) && std::thread::current().id() == executor {
                theirs.lock().expect("not poisoned").push(operation.path.to_path_buf());
            }
        });
        // The second round finds cleanly closed logs, which must be marked as open before their first append.
        for round in 0..2 {
            let broker = Broker::builder().fs(fs.clone()).data_dir("/data").open_async().await?;
            let mut late = broker.consumer("late", Start::Latest).topics_matching("t*").build_async().await?;
            let topic = broker.topic("t").partitions(2).segment_bytes(64 << 10).open_or_create_async().await?;
            let (mut producer, large) = (topic.producer()?, [b'x'; 20_000]);
            for _ in 0..12 {
                producer.send_async(Record::new(&large)).await?;
            }
            producer.send_batch_async(&[Record::new("a").partition(0), Record::new("b").partition(1)]).await?;
            producer.close_async().await?;
            late.poll_async().await?.commit_async().await?;

            let mut loader = topic.producer_builder().build_idempotent_async("loader").await?;
            assert!(loader.send_async(round, Record::new("c").partition(0)).await?.is_new());
            assert_eq!(loader.last_sequence_async(0).await?, Some(round));

            let queue = broker.queue("q").topic("t").dead_letter("dead").max_deliveries(1).build_async().await?;
            queue.take_async().await?.reject_async().await?;
            queue.take_async().await?.retry_async().await?;
            drop(queue.take_async().await?);
            queue.ack_all_async(queue.take_batch_async(2).await?).await?;
            assert_eq!(queue.redrive_async(2).await?, 2);
            let job = queue.take_async().await?;
            let key = JobKey::Position { topic: None, partition: job.partition(), offset: job.offset() };
            assert!(queue.job_async(key, JobAction::Cancel).await?.is_some_and(|job| job.was_changed));
            queue.set_paused_async(true).await?;
            queue.set_paused_async(false).await?;
            let worker = queue.worker(Utf8).spawn(|_: Job<String>| Err::<(), _>(JobError::defer(Duration::ZERO)))?;
            worker.stop_async().await?;

            topic.alter_async(move |config| config.disk_priority = round as u8 + 1).await?;
            topic.delete_records_before_async(0, 1).await?;
            broker.topic("other").create_async().await?;
            broker.delete_topic_async("other").await?;
            broker.housekeep_async().await?;
            broker.close_async().await?;
        }
        assert_eq!(*synced.lock().expect("not poisoned"), [] as [std::path::PathBuf; 0]);
        Ok(())
    });
}

#[test]
fn errors_of_sends_that_borrow_a_local_convert_with_the_question_mark() -> Result<(), Box<dyn std::error::Error>> {
    let topic = Broker::in_memory()?.topic("t").create()?;
    let (mut producer, line) = (topic.producer()?, String::from("a"));
    producer.produce(Record::new(&line))?;
    producer.produce_nowait(Record::new(&line))?.wait()?;
    producer.send_batch(&[Record::new(&line)])?;
    topic.producer_builder().build_idempotent("loader")?.produce(1, Record::new(&line))?;
    assert_eq!(values(&topic)?, ["a"; 4]);
    assert_eq!(producer.produce(Record::new(&line).partition(9)).expect_err("unknown").kind(), "unknown_partition");

    fn converts<E: Into<anyhow::Error> + Into<Box<dyn std::error::Error + Send + Sync>>>() {}
    converts::<headwater::memory::SendError<String>>();
    converts::<headwater::ForEachKeyError<anyhow::Error>>();
    #[cfg(feature = "network")]
    converts::<headwater::AtomicBatchError>();
    Ok(())
}

#[test]
fn async_sends_follow_buffered_records_and_report_what_was_stored() {
    run(async {
        let topic = Broker::in_memory()?.topic("t").max_message_bytes(2048).create_async().await?;
        let mut producer = topic.producer_builder().linger(Duration::from_secs(3600)).build()?;
        drop(producer.produce_nowait(Record::new("a"))?);
        let line = String::from("b");
        assert_eq!(producer.send_async(Record::new(&line)).await?.offset, 1);
        assert_eq!(topic.metrics()[0].durable_end, 2);

        let refused = producer.send_async(Record::new(&[0; 4096])).await.expect_err("too large");
        assert_eq!(refused.kind(), "record_too_large");
        let records = [Record::new("c"), Record::new("d").partition(1)];
        let refused = producer.send_batch_async(&records).await.expect_err("no such partition");
        assert_eq!((refused.sent, refused.error.kind()), (vec![None, None], "unknown_partition"));
        let refused = producer.send_if_next_offset_async(0, 1, Record::new("late")).await;
        assert!(matches!(refused, Err(Error::UnexpectedOffset { expected: 1, end: 2, .. })));
        producer.flush_async().await?;

        let (mut typed, lines) = (producer.typed::<String, _>(Utf8), ["c".to_owned(), "d".to_owned()]);
        let sent = typed.send_batch_async(lines.iter().map(|line| TypedRecord::new(line).key("k"))).await?;
        assert_eq!((sent[1].offset, typed.send_async(&line).await?.offset), (3, 4));
        assert_eq!(typed.send_keyed_async("k", &line).await?.offset, 5);
        typed.close_async().await?;
        assert_eq!(topic.producer()?.send_if_next_offset_async(0, 6, Record::new("e")).await?.offset, 6);
        assert_eq!(values(&topic)?, ["a", "b", "c", "d", "b", "b", "e"]);
        Ok(())
    });
}

#[test]
fn throttled_send_waits_without_blocking_and_sends_nothing_if_cancelled() {
    run(async {
        let clock = Clock::manual(Timestamp(0));
        let broker = Broker::builder().in_memory().clock(clock.clone()).open_async().await?;
        let topic = broker.topic("t").create_async().await?;
        let quota = Quota { produce_bytes: Some(10_000), ..Quota::default() };
        broker.quotas().set(QuotaEntity::Topic(Some(topic.name().clone())), quota)?;
        let mut producer = topic.producer_builder().acks(Acks::Appended).build()?;
        producer.send_async(Record::new(&[0; 100_000])).await?;

        let mut refusing = topic.producer_builder().on_throttle(OnThrottle::Refuse).build()?;
        assert!(matches!(refusing.send_async(Record::new("v")).await, Err(Error::Throttled { .. })));
        assert!(producer.send_async(Record::new("cancelled")).now_or_never().is_none());
        let (sent, ()) = tokio::join!(producer.send_async(Record::new("v")), async {
            tokio::task::yield_now().await;
            clock.advance(Duration::from_secs(60));
        });
        assert_eq!(sent?.offset, 1);

        producer.send_async(Record::new(&[0; 100_000])).await?;
        let (sent, closed) = tokio::join!(producer.send_async(Record::new("v")), broker.close_async());
        assert!(closed.is_ok() && sent.expect_err("closed").is_closed());
        Ok(())
    });
}

#[test]
fn throttled_send_continues_when_its_time_has_passed() {
    run(async {
        let (broker, topic) = backlog(1, 1).await?;
        let quota = Quota { produce_bytes: Some(500_000), ..Quota::default() };
        broker.quotas().set(QuotaEntity::Topic(Some(topic.name().clone())), quota)?;
        let mut producer = topic.producer()?;
        producer.send_async(Record::new(&vec![0; 600_000])).await?;
        assert_eq!(producer.send_async(Record::new("v")).await?.offset, 2);
        Ok(())
    });
}

#[test]
fn cancelled_idempotent_send_is_stored_once_when_it_is_repeated() {
    run(async {
        let topic = Broker::in_memory()?.topic("t").create_async().await?;
        let mut loader = topic.producer_builder().build_idempotent_async("loader").await?;
        let expected = Vec::from_iter((0..20).map(|number| number.to_string()));
        for (number, value) in (0..).zip(&expected) {
            drop(loader.send_async(number, Record::new(value)).now_or_never());
            let again = match number % 2 {
                0 => loader.send_batch_async(&[(number, Record::new(value))]).await?[0],
                _ => loader.produce(number, Record::new(value))?,
            };
            assert!(!again.is_new(), "the repeated send overtook the cancelled one");
        }
        assert_eq!((values(&topic)?, loader.stored_up_to_async().await?), (expected, Some(19)));
        Ok(())
    });
}

#[test]
fn polls_that_are_always_cancelled_still_take_up_new_topics() {
    run(async {
        let (broker, _topic) = backlog(1, 0).await?;
        let mut consumer = broker.consumer("g", Start::Earliest).topics_matching("*").build_async().await?;
        broker.topic("new").create_async().await?.producer()?.send_async(Record::new("v")).await?;
        let record = loop {
            tokio::select! {
                biased;
                batch = consumer.poll_async() => break batch?.iter().next().expect("a record").detach(),
                () = std::future::ready(()) => tokio::task::yield_now().await,
            }
        };
        assert_eq!((record.topic().as_str(), record.offset(), record.value()), ("new", 0, &b"v"[..]));
        Ok(())
    });
}

#[test]
fn async_retry_redelivers_and_then_dead_letters() {
    run(async {
        let (broker, _topic) = backlog(1, 1).await?;
        let queue = broker.queue("q").topic("t").dead_letter("dead").max_deliveries(3);
        let queue = queue.backoff(Backoff::fixed(Duration::ZERO)).build_async().await?;
        queue.take_async().await?.retry_async().await?;
        queue.take_async().await?.retry_after_async(Duration::from_millis(1)).await?;
        let job = queue.take_async().await?;
        assert_eq!((job.delivery_count(), job.detach_record().value()), (3, &b"0"[..]));
        job.retry_async().await?;
        assert_eq!(values(&broker.topic("dead").open_async().await?)?, ["0"]);
        assert!(queue.take_batch_async(0).await?.is_empty());
        Ok(())
    });
}

#[test]
fn strict_open_of_a_memory_topic_names_the_setting_that_differs() -> anyhow::Result<()> {
    let broker = Broker::in_memory()?;
    let ticks = || broker.memory_topic::<u8>("ticks");
    ticks().capacity(64).on_full(OnFull::Reject).open_or_create_strict()?;
    assert_eq!(ticks().on_full(OnFull::Reject).open_or_create_strict()?.capacity(), 64);
    let refused = ticks().capacity(60).on_full(OnFull::Block).open_or_create_strict().expect_err("it differs");
    assert!(
        matches!(&refused, Error::InvalidConfig { setting: "on_full", value, .. } if value == "Block"),
        "{refused}"
    );
    assert!(refused.to_string().contains("on_full = Reject"), "{refused}");
    Ok(())
}
