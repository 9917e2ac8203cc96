//! The state of queues: version 2 as release 0.1.2 wrote it, and version 3 (F-74).
//!
//! Both golden directories have the jobs that [`write`] leaves. The queue of version 2 is not paused.

use std::path::Path;
use std::time::Duration;

use headwater::time::Clock;
use headwater::{Backoff, Broker, JobAction, JobOptions, JobState, Queue, Record, Timestamp, Topic};

use crate::golden::{Directory, NOW};

const HOUR: Duration = Duration::from_secs(3600);
pub(crate) const IDS: [&str; 7] = ["acked", "dead", "retried", "running", "ready", "urgent", "tomorrow"];

fn open(dir: &Path, clock: &Clock) -> headwater::Result<(Broker, Topic, Queue)> {
    let broker = Broker::builder().data_dir(dir).clock(clock.clone()).open()?;
    let topic = broker.topic("jobs").segment_bytes(64 << 10).open_or_create()?;
    let queue = broker.queue("workers").topic("jobs").dead_letter("jobs.dead").backoff(Backoff::fixed(HOUR)).build()?;
    Ok((broker, topic, queue))
}

fn send(topic: &Topic, id: &str, options: JobOptions) -> headwater::Result<()> {
    topic.producer()?.produce(Record::new(id).job(&options.id(id).unique_for(100 * HOUR))).map(drop)
}

fn write(dir: &Path) -> headwater::Result<()> {
    let clock = Clock::manual(NOW);
    let (broker, topic, queue) = open(dir, &clock)?;
    IDS[..5].iter().try_for_each(|id| send(&topic, id, JobOptions::new()))?;
    let take = || queue.take(Duration::ZERO).map(|job| job.expect("a job"));
    take()?.ack()?;
    take()?.with_error("invalid").reject()?;
    take()?.with_error("refused").retry()?;
    let _running = take()?;
    send(&topic, "urgent", JobOptions::new().priority(5))?;
    send(&topic, "tomorrow", JobOptions::new().delay(24 * HOUR))?;
    // This copies the jobs that wait long.
    clock.advance(Duration::from_secs(2));
    queue.take_batch(0, Duration::ZERO)?;
    queue.set_paused(true)?;
    broker.close(HOUR)
}

#[test]
#[ignore = "writes a golden directory"]
fn write_golden_directory() {
    let directory = Directory::empty();
    write(&directory.path()).expect("written");
    std::fs::remove_file(directory.path().join("activity")).expect("it is large, and no queue needs it");
    directory.save("queue-v3");
}

#[test]
fn queue_opens_with_its_waiting_jobs_ids_and_dead_letters() -> headwater::Result<()> {
    let fresh = Directory::empty();
    write(&fresh.path())?;
    let all = [(Directory::restore("queue-v2"), false), (Directory::restore("queue-v3"), true), (fresh, true)];
    for (directory, is_v3) in all {
        let clock = Clock::manual(Timestamp(NOW.0 + 2000));
        let (_broker, topic, queue) = open(&directory.path(), &clock)?;
        assert_eq!(
            (queue.metrics().expect("known").unfinished(), queue.metrics().expect("known").is_paused),
            (5, is_v3)
        );
        queue.set_paused(false)?;
        let expected = [
            (JobState::Dead, Some("invalid")),
            (JobState::Waiting, is_v3.then_some("refused")),
            (JobState::Ready, None),
            (JobState::Ready, None),
            (JobState::Ready, None),
            (JobState::Waiting, None),
        ];
        for ((offset, id), (state, error)) in (1..).zip(&IDS[1..]).zip(expected) {
            let job = queue.job(*id, JobAction::LookUp)?.expect(id);
            assert_eq!((job.offset, job.state, job.error.as_deref()), (offset, state, error), "{id}, {is_v3}");
        }
        // All of these are duplicates. Only death has freed an ID.
        IDS.iter().filter(|id| **id != "dead").try_for_each(|id| send(&topic, id, JobOptions::new()))?;
        assert_eq!(queue.redrive(9)?, 1);
        let run = |wait| -> headwater::Result<_> {
            clock.advance(wait);
            let jobs = queue.take_batch(99, Duration::ZERO)?;
            let mut ran = Vec::from_iter(jobs.iter().map(|job| (IDS[job.offset() as usize], job.delivery_count())));
            ran[1..].sort_unstable();
            queue.ack_all(jobs).map(|()| ran)
        };
        assert_eq!(run(Duration::ZERO)?, [("urgent", 1), ("dead", 1), ("ready", 1), ("running", 1)], "{is_v3}");
        assert_eq!([run(HOUR)?, run(23 * HOUR)?], [[("retried", 2)], [("tomorrow", 1)]]);
    }
    Ok(())
}

/// The command line of release 0.1.3 has cancelled "retried" and "ready" in a copy of `queue-v3`.
#[test]
fn jobs_that_an_earlier_release_has_cancelled_stay_finished_without_an_outcome() -> headwater::Result<()> {
    let directory = Directory::restore("queue-v3-cancelled");
    let (_broker, _, queue) = open(&directory.path(), &Clock::manual(Timestamp(NOW.0 + 100_000_000)))?;
    queue.set_paused(false)?;
    // The old letter has no entry yet.
    assert_eq!([queue.redrive(9)?, queue.redrive(9)?], [1, 0]);
    for offset in [2, 4] {
        let job = queue.job(headwater::JobKey::Position { topic: None, partition: 0, offset }, JobAction::LookUp)?;
        assert_eq!(job.map(|job| (job.state, job.outcome)), Some((JobState::Finished, None)));
    }
    let mut ran = Vec::from_iter(queue.take_batch(99, Duration::ZERO)?.iter().map(|job| IDS[job.offset() as usize]));
    ran.sort_unstable();
    assert_eq!(ran, ["dead", "running", "tomorrow", "urgent"]);
    Ok(())
}

/// Release 0.1.5 has sent the numbers 0 to 19 to a channel with a backoff of an hour. Of the first twelve, it has acked the multiples of
/// three, dropped the next ones, and held the others. The dropped ones were copied to the job store. The process then exited.
#[test]
fn channel_of_an_earlier_release_delivers_exactly_its_unacked_values_in_order() -> anyhow::Result<()> {
    let directory = Directory::restore("channel-v4");
    let broker = Broker::builder().data_dir(directory.path()).clock(Clock::manual(NOW)).open()?;
    let receiver = broker.channel("numbers", headwater::codec::Utf8).open_receiver()?;
    let mut values = Vec::new();
    while let Some(value) = receiver.try_recv()? {
        values.push(value.ack()?.parse::<u32>()?);
    }
    assert_eq!(values, Vec::from_iter((0..20).filter(|number| number % 3 != 0 || *number >= 12)));
    assert_eq!(receiver.lag()?, 0);
    Ok(())
}
