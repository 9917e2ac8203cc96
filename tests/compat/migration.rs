//! Power cuts while this release first opens a golden directory, which is when it migrates what is old.

use std::fmt::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{Broker, JobAction, JobFilter, JobState, Start, Timestamp};

use crate::golden::{Directory, NOW};
use crate::queues::IDS;

/// Opens the directory, and returns a line for each record, committed offset and job. Looking the jobs up completes the migration.
fn open_and_list(disk: &Simulated, has_queue: bool) -> anyhow::Result<String> {
    let clock = Clock::manual(Timestamp(NOW.0 + 2000));
    let broker = Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0).clock(clock).open()?;
    let mut list = String::new();
    if has_queue {
        let queue = broker.queue("workers").topic("jobs").dead_letter("jobs.dead").build()?;
        for id in IDS {
            let job = queue.job(id, JobAction::LookUp)?.map(|job| (job.offset, job.state, job.error));
            writeln!(list, "job {id}: {job:?}")?;
        }
        for job in queue.peek(JobFilter::new(JobState::Dead))? {
            writeln!(list, "dead job {}", job.offset)?;
        }
        writeln!(list, "{} unfinished", queue.metrics()?.unfinished())?;
    } else {
        for group in broker.groups()? {
            for at in broker.group(&group.group).offsets()? {
                writeln!(list, "group {}: {} at {}", group.group, at.partition, at.offset)?;
            }
        }
    }
    for name in broker.topics()?.iter().filter(|name| !name.is_internal()) {
        let mut reader = broker.topic(name.as_str()).open()?.consumer(Start::Earliest).build()?;
        let mut records = Vec::new();
        while let Some(batch) = reader.poll(Duration::ZERO)? {
            records.extend(batch.iter().map(|record| (record.partition(), record.offset(), record.value().to_vec())));
        }
        records.sort();
        for (partition, offset, value) in records {
            writeln!(list, "record {name}-{partition} {offset}: {:08x}", crate::bytes::crc32(&value))?;
        }
    }
    broker.close(Duration::from_secs(60))?;
    Ok(list)
}

#[test]
fn golden_directories_open_whole_after_a_power_cut_at_each_step() -> anyhow::Result<()> {
    let plain = ["v1", "compacted-v2", "compacted-v2-stubs", "wal-v1", "wal-list-v1"];
    for golden in plain.into_iter().chain(["queue-v2", "queue-v3", "queue-v3-cancelled"]) {
        let has_queue = golden.starts_with("queue");
        let disk = Directory::restore(golden).to_simulated("/data".as_ref());
        let images = Arc::new(Mutex::new(Vec::new()));
        let cuts = Arc::clone(&images);
        disk.on_operation(move |disk, operation| {
            if operation.kind.is_mutating() {
                cuts.lock().expect("not poisoned").push(disk.crash(disk.operations()));
            }
        });
        let whole = open_and_list(&disk, has_queue)?;
        assert!(whole.contains("record ") && whole.contains("dead job 1") == has_queue, "{golden}: {whole}");
        let images = std::mem::take(&mut *images.lock().expect("not poisoned"));
        assert!(!images.is_empty(), "{golden}");
        for (step, image) in images.iter().enumerate() {
            assert_eq!(open_and_list(image, has_queue)?, whole, "{golden}, cut at step {step}");
        }
    }
    Ok(())
}
