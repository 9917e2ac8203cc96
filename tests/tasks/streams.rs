//! Tests of the streams of durable consumers and queues.

use futures_util::{FutureExt, StreamExt, TryStreamExt};
use headwater::{Broker, ConsumerStream, Error, Record, Start, Timestamp, codec::Utf8};

use crate::support::{backlog, run};

async fn join(broker: &Broker) -> anyhow::Result<ConsumerStream> {
    Ok(broker.consumer("g", Start::Earliest).topics(["t"]).build_async().await?.into_stream())
}

fn committed(broker: &Broker) -> anyhow::Result<Vec<u64>> {
    Ok(broker.group("g").offsets()?.iter().map(|committed| committed.offset).collect())
}

#[test]
fn owned_record_keeps_its_location_and_content() {
    run(async {
        let (_broker, topic) = backlog(2, 0).await?;
        let record = Record::tombstone("k").header("trace", "4bf9").timestamp(Timestamp(7)).partition(1);
        topic.producer()?.send_batch_async(&[Record::new("v").partition(1), record]).await?;
        let mut records = topic.consumer(Start::Earliest).build_async().await?.into_stream();
        records.next().await.expect("a record")?;
        let record = records.next().await.expect("a record")?;
        assert_eq!((record.topic().as_str(), record.partition(), record.offset()), ("t", 1, 1));
        assert_eq!((record.key(), record.is_tombstone(), record.timestamp), (Some(&b"k"[..]), true, Timestamp(7)));
        assert_eq!(record.headers, [("trace".to_owned(), Some(b"4bf9".to_vec()))]);
        assert!(matches!(records.commit_async(&record).await, Err(Error::NoGroup)));
        Ok(())
    });
}

#[test]
fn commit_covers_returned_records_and_not_buffered_ones() {
    run(async {
        let (broker, _topic) = backlog(2, 10).await?;
        let mut records = join(&broker).await?;
        records.commit_processed_async().await?;
        for _ in 0..3 {
            let record = records.next().await.expect("a record")?;
            records.mark_processed(&record);
        }
        records.commit_processed_async().await?;
        assert_eq!(committed(&broker)?, [3]);
        drop(records);
        let rest: Vec<_> = join(&broker).await?.take(17).try_collect().await?;
        assert_eq!((rest[0].offset(), rest[16].partition(), rest[16].offset()), (3, 1, 9));
        Ok(())
    });
}

#[test]
fn commit_fails_and_the_stream_returns_to_a_dropped_record() {
    // The stream has buffered records after the fourth, and none after the ninth.
    for (uses_committer, dropped) in [(false, 3), (true, 3), (false, 8), (true, 8)] {
        run(async move {
            let (broker, _topic) = backlog(1, 10).await?;
            let mut stream = join(&broker).await?;
            let (mut seen, mut errors) = (Vec::new(), Vec::new());
            while seen.len() < 12 {
                let record = stream.next().await.expect("a record")?;
                seen.push(record.offset());
                if seen.len() as u64 == dropped + 1 {
                    continue;
                }
                if record.offset() == 9 {
                    assert!(stream.next().now_or_never().is_none(), "the stream now waits for records");
                }
                let outcome = match uses_committer {
                    true => stream.committer().commit_async(&record).await,
                    false => stream.commit_async(&record).await,
                };
                errors.extend(outcome.err().map(|error| error.kind()));
            }
            assert_eq!(seen, Vec::from_iter((0..dropped + 2).chain(dropped..10)));
            assert_eq!((errors, committed(&broker)?), (vec!["batch_dropped"], vec![10]));
            Ok(())
        });
    }
}

#[test]
fn commit_at_a_stop_covers_only_the_marked_records() {
    for marked in [0, 3] {
        run(async move {
            let (broker, _topic) = backlog(1, 10).await?;
            let mut stream = join(&broker).await?;
            let records: Vec<_> = stream.by_ref().take(marked + 1).try_collect().await?;
            records[..marked].iter().for_each(|record| stream.mark_processed(record));
            let outcome = stream.commit_processed_async().await;
            assert!(
                matches!(outcome, Err(Error::BatchDropped { offset, .. }) if offset == marked as u64),
                "{outcome:?}"
            );
            drop(stream);
            assert_eq!(join(&broker).await?.next().await.expect("a record")?.offset(), marked as u64);
            Ok(())
        });
    }
}

#[test]
fn committer_commits_single_records_and_never_moves_back() {
    run(async {
        let (broker, _topic) = backlog(1, 10).await?;
        let mut stream = join(&broker).await?;
        let (committer, records) = (stream.committer(), stream.by_ref().take(5).try_collect::<Vec<_>>().await?);
        [1, 0].into_iter().for_each(|at| committer.mark_processed(&records[at]));
        committer.commit_async(&records[2]).await?;
        committer.commit_async(&records[0]).await?;
        assert_eq!(committed(&broker)?, [3]);
        drop(stream);
        assert!(matches!(committer.commit_async(&records[4]).await, Err(Error::NotAssigned { .. })));
        assert!(broker.group("g").describe()?.members.is_empty(), "the committer kept the member in its group");

        let mut stream = join(&broker).await?;
        stream.next().await.expect("a record")?;
        assert!(matches!(stream.committer().commit_async(&records[4]).await, Err(Error::CommitAhead { .. })));
        Ok(())
    });
}

#[test]
fn next_owner_receives_the_uncommitted_records_of_a_revoked_partition() {
    run(async {
        let (broker, _topic) = backlog(2, 2).await?;
        let mut first = join(&broker).await?;
        let records: Vec<_> = first.by_ref().take(4).try_collect().await?;
        records.iter().for_each(|record| first.mark_processed(record));
        let mut second = join(&broker).await?;
        assert!(first.next().now_or_never().is_none());
        let again = second.next().await.expect("a record")?;
        assert!(again.offset() == 0 && records.contains(&again));

        assert!(matches!(first.committer().commit_async(&again).await, Err(Error::NotAssigned { .. })));
        first.commit_processed_async().await?;
        assert_eq!(committed(&broker)?, [2], "only the partition that was kept is committed");
        Ok(())
    });
}

#[test]
fn streams_end_when_the_broker_closes() {
    run(async {
        let (broker, _topic) = backlog(1, 0).await?;
        let (mut records, mut jobs) =
            (join(&broker).await?, broker.queue("q").topic("t").build_async().await?.stream());
        let (record, job, closed) = tokio::join!(records.next(), jobs.next(), broker.close_async());
        assert!(record.is_none() && job.is_none() && closed.is_ok());
        assert!(records.next().await.is_none() && jobs.next().await.is_none());
        Ok(())
    });
}

#[test]
fn streams_report_a_deleted_topic_once_and_end() {
    run(async {
        let (broker, _topic) = backlog(1, 0).await?;
        let (records, jobs) = (join(&broker).await?, broker.queue("q").topic("t").build_async().await?.stream());
        broker.delete_topic_async("t").await?;
        assert!(matches!(records.collect::<Vec<_>>().await[..], [Err(Error::TopicDeleted { .. })]));
        assert!(matches!(jobs.collect::<Vec<_>>().await[..], [Err(Error::TopicDeleted { .. })]));
        Ok(())
    });
}

#[test]
fn stream_repeats_an_error_instead_of_skipping_records() {
    run(async {
        let (_broker, topic) = backlog(1, 3).await?;
        let mut records = topic.consumer(Start::Earliest).build_async().await?.into_stream();
        topic.delete_records_before_async(0, 2).await?;
        for _ in 0..2 {
            assert!(matches!(records.next().await, Some(Err(Error::OffsetOutOfRange { .. }))));
        }
        Ok(())
    });
}

#[test]
fn typed_stream_returns_an_undecodable_record_and_continues() {
    run(async {
        let (_broker, topic) = backlog(1, 0).await?;
        topic.producer()?.send_batch_async(&[Record::new(b"\xff"), Record::tombstone("k"), Record::new("v")]).await?;
        let mut records = topic.typed::<String, _>(Utf8).consumer_async(Start::Earliest).await?.into_stream();
        let refused = records.next().await.expect("an item").expect_err("not UTF-8");
        assert!(refused.to_string().contains("offset 0 of t-0"), "{refused}");
        assert_eq!(refused.record.expect("the raw record").value(), b"\xff");
        assert_eq!(records.next().await.expect("a tombstone")?.value(), None);
        assert_eq!(records.next().await.expect("a record")?.into_value().as_deref(), Some("v"));
        Ok(())
    });
}

#[test]
fn queue_stream_takes_only_the_jobs_that_it_returns() {
    run(async {
        let (broker, _topic) = backlog(1, 10).await?;
        let queue = broker.queue("q").topic("t").build_async().await?;
        queue.stream().take(4).try_for_each_concurrent(2, |job| job.ack_async()).await?;
        let job = queue.stream().next().await.expect("a job")?;
        assert_eq!((job.topic().as_str(), job.offset(), job.delivery_count()), ("t", 4, 1));
        assert_eq!((queue.metrics().expect("known").delivered, queue.metrics().expect("known").acked), (5, 4));
        Ok(())
    });
}
