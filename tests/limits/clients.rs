//! The settings of producers, consumers, queues and followers, on each kind of broker.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use headwater::codec::Utf8;
use headwater::{
    Backoff, ConsumerBuilder, Delivery, Follower, FollowerConsumerBuilder, ForEachKey, Job, JobAction, JobError,
    JobFilter, JobKey, JobOptions, JobState, ProducerBuilder, Queue, QueueBuilder, Record, Retention, Start,
    StopHandle, Timestamp, TopicPartition, Worker,
};

use crate::process::{PATIENCE, until_idle};
use crate::table::Expect::{Fails, MayFail, Works};
use crate::table::{Level, Row, Value, check, row};
use crate::workload::{Mode, RECORDS, Site, block_on, drain, fill, member};

fn producer(mode: Mode, set: impl FnOnce(ProducerBuilder) -> ProducerBuilder) -> Result<()> {
    Site::run(mode, |site, topic| {
        fill(set(topic.producer_builder()))?;
        drain(member(&site.broker), 2 * RECORDS)
    })
}

/// Reads as a static member, which then returns, and hands its partition to another member.
fn consumer(mode: Mode, set: impl Fn(ConsumerBuilder) -> ConsumerBuilder) -> Result<()> {
    Site::run(mode, |site, topic| {
        drain(set(member(&site.broker)), RECORDS)?;
        fill(topic.producer_builder())?;
        drain(set(member(&site.broker).group_instance_id("i")), RECORDS)?;
        let mut members =
            [set(member(&site.broker).group_instance_id("i")).build()?, set(member(&site.broker)).build()?];
        members.iter_mut().try_for_each(|member| member.poll(Duration::from_millis(1)).map(drop))?;
        until_idle();
        Ok(())
    })
}

fn keyed(threads: usize, set: impl FnOnce(ForEachKey<'_>) -> ForEachKey<'_>) -> Result<()> {
    Site::run(Mode::Embedded, |site, _| {
        let (mut consumer, stop, seen) = (member(&site.broker).build()?, StopHandle::new(), AtomicU64::new(0));
        let report = set(consumer.for_each_key(threads).until(&stop)).run(|_| {
            if seen.fetch_add(1, Ordering::Relaxed) + 1 == RECORDS {
                stop.stop();
            }
            Ok::<(), Infallible>(())
        });
        ensure!(report?.records == seen.into_inner());
        Ok(())
    })
}

fn follower(set: impl FnOnce(FollowerConsumerBuilder) -> FollowerConsumerBuilder, timeout: Duration) -> Result<()> {
    Site::run(Mode::Embedded, |site, _| {
        let follower = Follower::open_timeout(site.dir.path(), timeout)?;
        let (mut consumer, mut seen) = (set(follower.consumer(Start::Earliest).topics(["t"])).build()?, 0);
        while seen < RECORDS {
            seen += consumer.poll(timeout)?.map_or(0, |batch| batch.len() as u64);
        }
        Ok(())
    })
}

fn queue_builder(site: &Site) -> Result<QueueBuilder> {
    site.broker.topic("dead").open_or_create()?;
    Ok(site.broker.queue("q").topic("t").dead_letter("dead"))
}

fn take(queue: &Queue) -> Result<Delivery> {
    queue.take(PATIENCE)?.context("no job has arrived")
}

/// Answers the first job with `answer` and acks the next. Then the queue is opened again, and must have a job left.
fn queue(
    mode: Mode,
    set: impl Fn(QueueBuilder) -> QueueBuilder,
    answer: impl FnOnce(Delivery) -> headwater::Result<()>,
) -> Result<()> {
    Site::run(mode, |site, _| {
        let queue = set(queue_builder(site)?).build()?;
        answer(take(&queue)?)?;
        take(&queue)?.ack()?;
        until_idle();
        queue.metrics().expect("known");
        drop(queue);
        Ok(take(&set(queue_builder(site)?).build()?)?.ack()?)
    })
}

/// Sends a job with `options` twice, and then a plain one. Checks that `expected` of the first two are delivered.
fn deliveries(mode: Mode, options: &JobOptions, expected: usize) -> Result<()> {
    Site::run(mode, |site, topic| {
        let (queue, mut producer) = (queue_builder(site)?.build()?, topic.producer()?);
        producer.send_batch(&[
            Record::new("job").job(options),
            Record::new("job").job(options),
            Record::new("last"),
        ])?;
        let (mut found, mut is_past) = (0, false);
        while !is_past || found < expected {
            let job = take(&queue)?;
            (found, is_past) =
                (found + usize::from(job.record().value() == b"job"), is_past || job.record().value() == b"last");
            job.ack()?;
        }
        ensure!(found == expected && queue.take(Duration::ZERO)?.is_none(), "{found} jobs were delivered");
        Ok(())
    })
}

/// Runs a worker whose first job fails with `error`, until it has had a second job.
fn worker(concurrency: usize, error: impl Fn() -> JobError + Sync) -> Result<()> {
    Site::run(Mode::Embedded, |site, _| {
        let (queue, stop, seen) = (queue_builder(site)?.build()?, StopHandle::new(), AtomicU64::new(0));
        Ok(queue.worker(Utf8).concurrency(concurrency).until(&stop).run(|_: Job<String>| {
            if seen.fetch_add(1, Ordering::Relaxed) == 0 {
                return Err(error());
            }
            stop.stop();
            Ok(())
        })?)
    })
}

/// Runs an async worker until the queue is empty, and then starts and stops one on threads.
fn supervised(set: impl Fn(Worker<String, Utf8>) -> Worker<String, Utf8>) -> Result<()> {
    Site::run(Mode::Embedded, |site, topic| {
        let queue = queue_builder(site)?.build()?;
        block_on(set(queue.worker(Utf8)).until_empty().run_async(async |_| anyhow::Ok(())))?;
        ensure!(queue.metrics().expect("known").acked == RECORDS);
        let worker = set(queue.worker(Utf8)).spawn(|_| anyhow::Ok(()))?;
        fill(topic.producer_builder())?;
        Ok(worker.stop()?)
    })
}

/// Returns the rows whose values reach a remote broker or the Raft log.
#[rustfmt::skip]
fn shared_rows(mode: Mode) -> Vec<Row> {
    vec![
        row("every duration and limit of a topic", Fails("flush."), Works, move |level| Site::run(mode, |site, topic| {
            let (time, count): (Duration, u64) = (Value::at(level), Value::at(level));
            topic.alter(|it| {
                (it.flush_messages, it.flush_interval, it.segment_age, it.delete_retention) = (Some(count), Some(time), time, time);
                (it.min_compaction_lag, it.max_compaction_lag) = (time, Some(time));
                (it.timestamp_before_max, it.timestamp_after_max) = (Some(time), Some(time));
                it.retention = Retention::bytes(count).max_records(count).max_age(time);
            })?;
            let mut config = (*topic.config().expect("known")).clone();
            (config.retention.age, config.segment_age) = (Some(time), time);
            fill(site.broker.topic("copy").config(config).create()?.producer_builder())?;
            fill(topic.producer_builder())?;
            drain(member(&site.broker), 2 * RECORDS)
        })),
        row("ProducerBuilder::linger", Works, Works, move |v| producer(mode, |p| p.linger(v))),
        row("ProducerBuilder::batch_bytes", Fails("batch.size"), Works, move |v| producer(mode, |p| p.batch_bytes(v))),
        row("Producer::flush_timeout, Producer::close, TypedProducer::close, SendFuture::wait_timeout", MayFail("cannot complete now"), Works, move |v| {
            Site::run(mode, |_, topic| {
                let mut producer = topic.producer()?;
                drop(producer.produce_nowait(Record::new("v"))?.wait_timeout(v));
                producer.flush_timeout(v)?;
                Ok(producer.typed::<String, _>(Utf8).close(v)?)
            })
        }),
        row("IdempotentProducer::send, IdempotentProducer::produce, IdempotentProducer::send_batch, IdempotentProducer::partition_for, \
             IdempotentProducer::send_async, IdempotentProducer::send_batch_async", Works, Works, move |v| Site::run(mode, |_, topic| {
            let mut producer = topic.producer_builder().build_idempotent("p")?;
            producer.partition_for(v, &Record::new("v"))?;
            ensure!(producer.produce(v, Record::new("v"))?.is_new() && !producer.send_batch(&[(v, Record::new("v"))])?[0].is_new());
            let mut producer = topic.producer_builder().build_idempotent("p")?;
            ensure!(!block_on(producer.send_batch_async(&[(v, Record::new("v"))]))?[0].is_new() && producer.stored_up_to()? == Some(v));
            Ok(())
        })),
        row("ConsumerBuilder::max_poll_records", Fails("max.poll.records"), Works, move |v| consumer(mode, |c| c.max_poll_records(v))),
        row("ConsumerBuilder::max_poll_bytes", Fails("fetch.max.bytes"), Works, move |v| consumer(mode, |c| c.max_poll_bytes(v))),
        row("ConsumerBuilder::max_poll_interval, ConsumerBuilder::poll_timeout", Fails("max.poll.interval.ms"), Works, move |v| {
            consumer(mode, |c| c.max_poll_interval(v))
        }),
        row("ConsumerBuilder::session_timeout", Fails("session.timeout.ms"), Works, move |v| consumer(mode, |c| c.session_timeout(v))),
        row("ConsumerBuilder::rebalance_timeout", Fails("rebalance.timeout.ms"), Works, move |v| consumer(mode, |c| c.rebalance_timeout(v))),
        row("Consumer::poll, Consumer::poll_event, TypedConsumer::poll, TypedConsumer::poll_event", Works, Works, move |v| {
            Site::run(mode, |site, _| {
                let mut consumer = member(&site.broker).max_poll_records(1).build()?.typed::<String, _>(Utf8);
                while consumer.poll_event(v)?.is_none() {}
                while consumer.poll(v)?.is_none() {}
                Ok(())
            })
        }),
        row("offsets as arguments", Works, Fails("offset"), move |v| Site::run(mode, |site, topic| {
            let partition = TopicPartition { topic: topic.name().clone(), partition: 0 };
            ensure!(topic.producer()?.send_if_next_offset(0, v, Record::new("v")).is_err());
            let outcomes = [
                topic.consumer(Start::Offset(v)).build().and_then(|mut it| it.poll(PATIENCE).map(drop)),
                site.broker.group("g").set_offsets(&[(partition, v)], ""),
                topic.delete_records_before(0, v).map(drop),
            ];
            Ok(outcomes.into_iter().collect::<headwater::Result<()>>()?)
        })),
        row("QueueBuilder::max_deliveries", Fails("max_deliveries"), Works, move |v| queue(mode, |q| q.max_deliveries(v), Delivery::retry)),
        row("QueueBuilder::visibility_timeout", Fails("visibility_timeout"), Works, move |v| {
            queue(mode, |q| q.visibility_timeout(v), Delivery::retry)
        }),
        row("QueueBuilder::max_in_flight", Fails("max_in_flight"), Fails("max_in_flight"), move |v| {
            queue(mode, |q| q.max_in_flight(v), Delivery::retry)
        }),
        row("Backoff::exponential, Backoff::fixed, Backoff::jitter", Works, Works, move |level| {
            let backoff = Backoff::exponential(Value::at(level), Value::at(level)).jitter(Value::at(level));
            queue(mode, |q| q.backoff(backoff), Delivery::retry)
        }),
        row("Delivery::retry_after, Delivery::retry_after_async", Works, Works, move |v| queue(mode, |q| q, |job| job.retry_after(v))),
        row("Delivery::release, Delivery::release_async", Works, Works, move |v| queue(mode, |q| q, |job| job.release(v))),
        row("Delivery::extend, Delivery::extend_async", MayFail("expired"), Works, move |v| queue(mode, |q| q, |mut job| job.extend(v).and_then(|()| job.ack()))),
        row("JobOptions::delay", Works, Works, move |level| {
            deliveries(mode, &JobOptions::new().delay(Value::at(level)), if level == Level::Zero { 2 } else { 0 })
        }),
        row("JobOptions::unique_for", Works, Works, move |level| {
            deliveries(mode, &JobOptions::new().id("j").unique_for(Value::at(level)), if level == Level::Zero { 2 } else { 1 })
        }),
        row("JobFilter::limit", Works, Works, move |v: u32| Site::run(mode, |site, _| {
            let jobs = queue_builder(site)?.build()?.peek(JobFilter::new(JobState::Ready).limit(v))?;
            ensure!(jobs.len() as u64 == RECORDS.min(v.into()), "{} jobs", jobs.len());
            Ok(())
        })),
        row("the position and the due time of a job", Works, Works, move |level| Site::run(mode, |site, _| {
            let (queue, at) = (queue_builder(site)?.build()?, |partition, offset| JobKey::Position { topic: None, partition, offset });
            for key in [at(Value::at(level), 0), at(0, Value::at(level))] {
                ensure!(queue.job(key, JobAction::LookUp)?.is_some() == (level == Level::Zero));
            }
            let due = Timestamp([i64::MIN, i64::MAX / 2, i64::MAX][level as usize]);
            let job = queue.job(at(0, 0), JobAction::RunAt(due))?.context("the job is unknown")?;
            ensure!(job.state == if level == Level::Zero { JobState::Ready } else { JobState::Waiting }, "{job:?}");
            Ok(take(&queue)?.ack()?)
        })),
        row("Queue::redrive_as_new, Queue::redrive_as_new_async", Works, Works, move |level| {
            Site::run(mode, |site, _| {
                let queue = queue_builder(site)?.build()?;
                take(&queue)?.reject()?;
                ensure!(queue.redrive_as_new(Value::at(level))? == u64::from(level != Level::Zero));
                ensure!(block_on(queue.redrive_as_new_async(Value::at(level)))? == 0);
                Ok(())
            })
        }),
        row("Queue::take, Queue::take_batch, Queue::take_batch_async, Queue::redrive, Queue::redrive_async", Works, Works, move |level| {
            Site::run(mode, |site, topic| {
                let queue = queue_builder(site)?.build()?;
                take(&queue)?.reject()?;
                ensure!(queue.redrive(Value::at(level))? == u64::from(level != Level::Zero));
                queue.ack_all(queue.take(Value::at(level))?)?;
                queue.ack_all(queue.take_batch(Value::at(level), Value::at(level))?)?;
                fill(topic.producer_builder())?;
                Ok(queue.ack_all(block_on(queue.take_batch_async(Value::at(level)))?)?)
            })
        }),
    ]
}

#[test]
fn embedded_client_settings() {
    check(&shared_rows(Mode::Embedded));
}

#[test]
fn remote_client_settings() {
    check(&shared_rows(Mode::Remote));
}

#[test]
fn node_client_settings() {
    check(&shared_rows(Mode::Node));
}

#[test]
#[rustfmt::skip]
fn worker_and_follower_settings() {
    check(&[
        row("Consumer::for_each_key", Fails("threads"), Fails("threads"), |v| keyed(v, |run| run)),
        row("ForEachKey::max_in_flight", Fails("max_in_flight"), Works, |v| keyed(2, |run| run.max_in_flight(v))),
        row("ForEachKey::commit_every", Works, Works, |v| keyed(2, |run| run.commit_every(v))),
        row("ForEachKey::idle_timeout", Works, Works, |v| keyed(2, |run| run.idle_timeout(v))),
        row("Worker::concurrency", Fails("concurrency"), Fails("concurrency"), |v| worker(v, || JobError::reject("no"))),
        row("Worker::timeout", Fails("timeout"), Works, |v| supervised(|w| w.timeout(v))),
        row("Worker::stop_timeout", MayFail("stopping a worker"), Works, |v| supervised(|w| w.stop_timeout(v))),
        row("Job::with_delivery_count", Works, Works, |v| {
            ensure!(Job::new(()).with_delivery_count(v).delivery_count() == v);
            Ok(())
        }),
        row("JobError::defer", Works, Works, |v| worker(1, || JobError::defer(v))),
        row("JobOptions::priority", Works, Works, |v| deliveries(Mode::Embedded, &JobOptions::new().priority(v), 2)),
        row("FollowerConsumerBuilder::max_poll_records", Fails("max.poll.records"), Works, |v| follower(|f| f.max_poll_records(v), PATIENCE)),
        row("FollowerConsumerBuilder::max_poll_bytes", Fails("fetch.max.bytes"), Works, |v| follower(|f| f.max_poll_bytes(v), PATIENCE)),
        row("Follower::open_timeout, FollowerConsumer::poll", Works, Works, |v| follower(|f| f, v)),
    ]);
}
