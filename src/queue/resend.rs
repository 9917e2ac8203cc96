//! Sends dead jobs to their topics as new records, each [once](crate::queue::partition::letter_mark).

use std::collections::BTreeMap;

use crate::batch::encoded_len;
use crate::common::config::{SEGMENT_BYTES_MAX, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::record::{Header, Record};
use crate::queue::access::Access;
use crate::queue::catch_up::CaughtUp;
use crate::queue::control::Redrive;
use crate::queue::job_options::{self, JobHeaders, LETTER};
use crate::queue::partition::append_once::append_once;
use crate::queue::partition::dead_letter::{copy_of, entry_of, header, job_of, origin};
use crate::queue::partition::letter_mark::LetterMark;
use crate::queue::partition::state::QueuePartition;
use crate::queue::store::dead_jobs::LetterPlace;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::stored_state::RowId;

impl CaughtUp<'_> {
    /// Sends the jobs of `letters`, which belong to `row`, as new records. The caller holds the `redriving` lock.
    pub(super) fn resend(&self, row: RowId, letters: &[JobRecord], how: Redrive) -> Result<()> {
        // A mark ends only an entry, which must thus be durable first. The migration may just have added it.
        if !letters.is_empty() {
            self.sync()?;
        }
        let mut by_partition = BTreeMap::<RowId, (&QueuePartition, Vec<&JobRecord>)>::new();
        for letter in letters {
            let partition = self.destination(letter);
            by_partition.entry(partition.row).or_insert((partition, Vec::new())).1.push(letter);
        }
        by_partition.into_values().try_for_each(|(partition, letters)| self.resend_to(partition, row, &letters, how))
    }

    /// Returns the partition of the job of `letter`, or one of the first topic if the job's topic is not the queue's any more.
    fn destination(&self, letter: &JobRecord) -> &QueuePartition {
        let (topic, partition, _) = origin(&letter.view()).unwrap_or_default();
        let first = self.find_partition(topic, 0).unwrap_or(&self.partitions[0]);
        self.find_partition(first.topic().name().as_str(), partition % first.topic().partition_count()).unwrap_or(first)
    }

    fn resend_to(&self, partition: &QueuePartition, row: RowId, letters: &[&JobRecord], how: Redrive) -> Result<()> {
        // A record before this offset has ended its dead job, so the offset is read before the check below.
        let from = partition.jobs.lock().scanned;
        let key = self.queue.table.read(|state| state.at(row).key.clone());
        let mut jobs = Vec::new();
        for letter in letters.iter().filter(|it| self.queue.table.read(|state| state.at(row).dead.has(it.offset()))) {
            let place = LetterPlace { topic: key.topic, partition: key.partition, offset: letter.offset() };
            let mark = LetterMark { place, position_hash: entry_of(&letter.view()).hashes[0] };
            jobs.push((job_of(letter)?.0, mark.to_string()));
        }
        let topic = partition.topic();
        let limit = topic.known_config().max_message_bytes as usize;
        let only_queue = (how == Redrive::InPlace).then(|| self.queue.membership.group());
        let mut batches: Vec<(Vec<Record<'_>>, usize)> = Vec::new();
        for (job, mark) in &jobs {
            let mut record = as_new_record(job, only_queue);
            // The mark does not count, because a job of the largest size must be able to return.
            let is_too_large = encoded_len(&record) > limit;
            record.headers.push(Header { name: LETTER, value: Some(mark.as_bytes()) });
            let size = encoded_len(&record);
            if is_too_large || size > TopicConfig::batch_bytes_limit(SEGMENT_BYTES_MAX) as usize {
                return Err(Error::RecordTooLarge { topic: topic.name().to_string(), size, limit });
            }
            match batches.last_mut().filter(|(_, bytes)| bytes + size <= limit) {
                Some((records, bytes)) => {
                    records.push(record);
                    *bytes += size;
                }
                None => batches.push((vec![record], size)),
            }
        }
        let is_copy = |stored: &JobRecord, record: &Record<'_>| {
            header(&stored.view(), LETTER).map(str::as_bytes) == record.headers.last().and_then(|mark| mark.value)
        };
        for (records, _) in batches {
            append_once(topic, partition.source(), from, records, is_copy)?;
        }
        let bytes = jobs.iter().map(|(job, _)| job.size()).sum();
        Access::Redrive.charge(&self.queue.context, self.caller, topic.name(), bytes);
        Ok(())
    }
}

/// Returns the record that brings `job` back. If that is for `only_queue`, the job keeps its ID.
fn as_new_record<'a>(job: &'a JobRecord, only_queue: Option<&'a str>) -> Record<'a> {
    let mut record = copy_of(&job.view());
    // With its delay, the job would wait again. Invalid
    // options all stay: the job has never waited, and would run too early without them.
    let is_valid = JobHeaders::parse(&job.view()).is_ok();
    let is_kept = |name: &str| {
        !is_valid
            || !name.starts_with(job_options::PREFIX)
            || name == job_options::PRIORITY
            || (only_queue.is_some() && job_options::is_about_id(name))
    };
    record.headers.retain(|header| header.name != LETTER && is_kept(header.name));
    record.headers.extend(only_queue.map(|queue| Header { name: job_options::QUEUE, value: Some(queue.as_bytes()) }));
    record
}
