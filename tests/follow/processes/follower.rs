//! The follower processes. They check the content of each record, and leave order and gaps to the parent.
//!
//! A follower reports `read RUN,RUN,..|BOOKMARK` for a batch and `gone RUN|BOOKMARK` for an offset that is out of range.
//! A run is `LABEL PARTITION START END`. One line holds both the progress and the bookmark, so a kill cannot part them.

use std::ops::Range;
use std::thread;
use std::time::Duration;

use headwater::{Error, Follower, FollowerBatch, FollowerConsumer, IsolationLevel, Result, Start, WaitStrategy};

use super::child::{Role, Task, report};
use super::model::{LogId, TEMPORARY};
use crate::random::Random;
use crate::support::FOREVER;

pub(super) fn run(task: &Task) -> Result<()> {
    let mut random = Random::new(task.seed);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let mut consumer = open(task, task.bookmark.as_deref(), &mut random)?;
    loop {
        if task.role == Role::Reopening && random.one_in(30) {
            consumer = open(task, Some(&consumer.bookmark()?.to_string()), &mut random)?;
            report("event follower reopened");
        }
        let polled = match task.role {
            Role::Async => {
                let timeout = random.pick(&[Duration::from_millis(1), FOREVER]);
                let polled = runtime.block_on(async { tokio::time::timeout(timeout, consumer.poll_async()).await });
                polled.ok().transpose()
            }
            Role::Spinning => consumer.poll(Duration::from_millis(2)),
            Role::Reopening => consumer.poll(random.pick(&[Duration::ZERO, FOREVER])),
            _ => consumer.poll(FOREVER),
        };
        match polled.map(|batch| batch.map(|batch| read(batch, task.role, &mut random))) {
            Ok(Some(outcome)) => outcome?,
            Ok(None) => {
                report("event follower waited at the end");
                if task.role == Role::Spinning {
                    // Leaves the core to the other processes.
                    thread::sleep(Duration::from_millis(4));
                }
            }
            Err(Error::OffsetOutOfRange { partition, offset, first, .. }) if offset < first => {
                match consumer.seek(&partition, first) {
                    // The log start has moved again, which the next poll reports.
                    Err(Error::OffsetOutOfRange { first: now, .. }) if now > first => continue,
                    outcome => outcome?,
                }
                report(&format!(
                    "gone {} {} {offset} {first}|{}",
                    partition.topic,
                    partition.partition,
                    consumer.bookmark()?
                ));
            }
            Err(Error::TopicDeleted { topic }) if TEMPORARY.contains(&&*topic) => report("event deletion reported"),
            Err(error) => return Err(error),
        }
    }
}

fn open(task: &Task, bookmark: Option<&str>, random: &mut Random) -> Result<FollowerConsumer> {
    let builder = Follower::open(&task.dir)?.consumer(Start::Earliest).topics_where(|_| true);
    let builder = match task.role {
        Role::Spinning => builder.wait_strategy(WaitStrategy::BusySpin),
        Role::Slow => builder.max_poll_records(200),
        Role::Reopening => {
            builder.isolation_level(IsolationLevel::ReadCommitted).max_poll_records(random.pick(&[3, 17, 500]))
        }
        _ => builder,
    };
    match bookmark {
        Some(bookmark) => builder.resume_from(bookmark.parse()?).build(),
        None => builder.build(),
    }
}

/// Checks the records of a batch, and reports their offsets.
fn read(batch: FollowerBatch<'_>, role: Role, random: &mut Random) -> Result<()> {
    if role == Role::Slow && random.one_in(8) {
        thread::sleep(Duration::from_millis(random.below(60)));
    }
    let mut runs: Vec<(LogId, Range<u64>)> = Vec::new();
    for record in &batch {
        let (log, offset) = (LogId::of_checked(&record), record.offset());
        match runs.last_mut() {
            Some((last, run)) if *last == log && run.end == offset => run.end += 1,
            _ => runs.push((log, offset..offset + 1)),
        }
    }
    assert!(!runs.is_empty(), "a poll returned an empty batch");
    if role == Role::Reopening && random.one_in(10) {
        batch.rewind();
        return Ok(());
    }
    let runs: Vec<String> = runs.iter().map(|(log, run)| format!("{log} {} {}", run.start, run.end)).collect();
    report(&format!("read {}|{}", runs.join(","), batch.bookmark()?));
    Ok(())
}
