//! Collects copies of the first jobs in one state, within a limit on their number and size.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::admin::queues::backlog::JobFacts;
use crate::admin::queues::messages::{JobStatus, PEEK_JOBS_MAX, PeekedJob};
use crate::common::record::{Header, RecordView};
use crate::common::types::{Offset, Timestamp, TopicPartition};
use crate::queue::job_info::JobFilter;

/// How much of one record a peek copies.
const JOB_BYTES_MAX: usize = 1 << 20;
const HEADER_BYTES_MIN: usize = 8 << 10;
/// The maximum size of the jobs that a peek returns, so that they fit into an RPC frame.
pub(super) const PEEK_BYTES_MAX: usize = 4 << 20;
/// The size that a peek is charged for a job or a header, besides its contents.
const ENTRY_BYTES: usize = 64;

/// The first jobs in one state: the waiting ones by due time, the ready ones by priority and age, and the others by age.
pub(super) struct Sample<'a> {
    pub(super) filter: &'a JobFilter,
    pub(super) status: JobStatus,
    pub(super) max: usize,
    /// The jobs in their order, each with its size.
    jobs: BTreeMap<Rank, (PeekedJob, usize)>,
    bytes: usize,
    pub(super) is_full_by_size: bool,
}

/// A job's place in a [`Sample`].
type Rank = (Reverse<i8>, Timestamp, TopicPartition, Offset);

/// Why a job has failed: the reason if it is dead, and its last error.
pub(super) type Cause<'a> = (Option<&'a str>, Option<&'a str>);

impl<'a> Sample<'a> {
    pub(super) fn new(status: JobStatus, filter: &'a JobFilter) -> Self {
        let max = (filter.limit as usize).min(PEEK_JOBS_MAX);
        Self { filter, status, max, jobs: BTreeMap::new(), bytes: 0, is_full_by_size: false }
    }

    /// Returns the part of a job's rank that its priority gives.
    pub(super) fn urgency(&self, priority: i8) -> Reverse<i8> {
        Reverse(if self.status == JobStatus::Ready { priority } else { 0 })
    }

    pub(super) fn into_jobs(self) -> Vec<PeekedJob> {
        self.jobs.into_values().map(|(job, _)| job).collect()
    }

    /// Adds a copy of a job if it is among the first. `status` is `None` for a job that may be running. Returns whether the
    /// job passes the filter.
    pub(super) fn offer(
        &mut self,
        name: &TopicPartition,
        record: &RecordView<'_>,
        facts: JobFacts,
        status: Option<JobStatus>,
        cause: Cause<'_>,
    ) -> bool {
        if !self.filter.accepts_error(cause.1) || !self.filter.accepts_record(record) {
            return false;
        }
        let due = facts.due.filter(|_| self.status == JobStatus::Waiting);
        let rank = (self.urgency(facts.priority), due.unwrap_or(record.timestamp()), name.clone(), record.offset());
        let is_full = self.jobs.len() >= self.max || self.is_full_by_size;
        if is_full && self.jobs.last_key_value().is_none_or(|(last, _)| rank > *last) {
            return true;
        }
        let (job, bytes) = copy(name, record, JobFacts { due, ..facts }, status, cause);
        self.bytes += bytes;
        self.bytes -= self.jobs.insert(rank, (job, bytes)).map_or(0, |(_, bytes)| bytes);
        while self.jobs.len() > self.max || self.bytes > PEEK_BYTES_MAX {
            self.is_full_by_size |= self.jobs.len() <= self.max;
            self.bytes -= self.jobs.pop_last().map_or(0, |(_, (_, bytes))| bytes);
        }
        true
    }
}

/// Copies up to [`JOB_BYTES_MAX`] of a record, and returns the copy with its size.
fn copy(
    name: &TopicPartition,
    record: &RecordView<'_>,
    facts: JobFacts,
    status: Option<JobStatus>,
    (reason, error): Cause<'_>,
) -> (PeekedJob, usize) {
    let (mut room, mut is_truncated) = (JOB_BYTES_MAX, false);
    let mut cut = |bytes: &[u8]| {
        let kept = bytes.len().min(room);
        (room, is_truncated) = (room - kept, is_truncated || kept < bytes.len());
        bytes[..kept].to_vec()
    };
    let [reason, error] =
        [reason, error].map(|text| Some(String::from_utf8_lossy(&cut(text?.as_bytes())).into_owned()));
    let (key, value) = (record.key().map(&mut cut), record.value.map(&mut cut));
    // The headers have the job's ID and origin, so a large value leaves some room for them.
    let used = JOB_BYTES_MAX - room;
    room = room.max(HEADER_BYTES_MIN);
    let allowed = used + room;
    let mut headers = Vec::new();
    let size = |header: &Header<'_>| ENTRY_BYTES + header.name.len() + header.value.map_or(0, <[u8]>::len);
    let is_own = |header: &Header<'_>| header.name.starts_with("headwater.");
    // Those come last, so the other headers leave room for them.
    let mut reserved = record.headers().filter(is_own).map(|header| size(&header)).sum::<usize>();
    for header in record.headers() {
        let is_own = is_own(&header);
        reserved -= if is_own { size(&header) } else { 0 };
        let Some(rest) = room.checked_sub(size(&header)).filter(|rest| is_own || *rest >= reserved) else {
            is_truncated = true;
            continue;
        };
        room = rest;
        headers.push((header.name.into(), header.value.map(<[u8]>::to_vec)));
    }
    let job = PeekedJob {
        status,
        topic: name.topic.to_string(),
        partition: name.partition,
        offset: record.offset(),
        timestamp: record.timestamp().0,
        deliveries: facts.deliveries,
        priority: facts.priority,
        due: facts.due.map(|due| due.0),
        reason,
        error,
        key,
        value,
        headers,
        is_truncated,
    };
    (job, allowed - room + ENTRY_BYTES + name.topic.as_str().len())
}
