//! The API endpoints for browsing a partition: a page of records, a single record, and a value download.
//!
//! Each request reads a bounded number of bytes, even though compaction can leave long gaps and one record can be as
//! large as a segment. The browser fetches the rest with further requests.

use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use crate::broker::Broker;
use crate::broker::auth::quota::QuotaType;
use crate::broker::auth::resource::Operation;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::fetcher::{Fetcher, Limits};
use crate::common::config::{OnThrottle, Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::dashboard::query::{Query, invalid_parameter};
use crate::net::http::Response;
use crate::platform::time::Deadline;

/// The maximum total size of the record batches that one request reads. The first batch is always read, even if it is
/// larger.
const READ_MAX: usize = 16 << 20;
/// The maximum number of log reads that one request makes while it searches backwards for the records before an offset.
const TRIES_MAX: usize = 32;
/// The limits on how much of each record the web UI shows in a list of records.
const PREVIEW: Truncation = Truncation { bytes: 1 << 10, headers: 10 };
/// The limits on how much of a record the web UI shows when it displays that record alone. The full value is available
/// as a download.
const WHOLE: Truncation = Truncation { bytes: 1 << 20, headers: 1000 };

/// Limits on how much of a record is included in a response.
#[derive(Clone, Copy)]
struct Truncation {
    /// The maximum number of bytes of the key, the value, and each header name and value.
    bytes: usize,
    headers: usize,
}

#[derive(Serialize)]
pub(super) struct Records {
    /// The partition's log start offset.
    start: Offset,
    end: Offset,
    /// The first offset that this page of records covers. The field `to` is the exclusive end of the page.
    from: Offset,
    to: Offset,
    /// The records, in offset order.
    records: Vec<Record>,
    /// An error message for each corrupt offset range within this page of records.
    damage: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct Record {
    offset: Offset,
    timestamp: Timestamp,
    key: Option<Bytes>,
    value: Option<Bytes>,
    headers: Vec<Header>,
    header_count: usize,
}

#[derive(Serialize)]
struct Header {
    name: Bytes,
    value: Option<Bytes>,
}

/// A byte string in base64, possibly truncated. `len` is its full length.
#[derive(Serialize)]
struct Bytes {
    len: usize,
    base64: String,
}

impl Bytes {
    fn new(bytes: &[u8], max: usize) -> Self {
        Self { len: bytes.len(), base64: STANDARD.encode(&bytes[..bytes.len().min(max)]) }
    }
}

impl Record {
    fn new(record: &RecordView<'_>, cut: Truncation) -> Self {
        let header = |header: crate::common::record::Header<'_>| Header {
            name: Bytes::new(header.name.as_bytes(), cut.bytes),
            value: header.value.map(|value| Bytes::new(value, cut.bytes)),
        };
        Self {
            offset: record.offset(),
            timestamp: record.timestamp(),
            key: record.key().map(|key| Bytes::new(key, cut.bytes)),
            value: (!record.is_tombstone()).then(|| Bytes::new(record.value(), cut.bytes)),
            headers: record.headers().take(cut.headers).map(header).collect(),
            header_count: record.headers().len(),
        }
    }
}

/// A reader of one partition for the web UI. Creating it checks that the logged-in user may read the topic.
struct Reader {
    topic: Topic,
    partition: PartitionId,
    visible: Range<Offset>,
}

/// Which records of an offset range to return: the first `n` or the last `n`.
#[derive(Clone, Copy)]
enum Wanted {
    First(usize),
    Last(usize),
}

/// The result of reading an offset range.
#[derive(Default)]
struct RangeRead {
    records: Vec<Record>,
    damage: Vec<String>,
    /// The offset at which reading stopped, which is at most the end of the requested offset range.
    to: Offset,
    /// The total size of the batches that were read, in bytes.
    bytes: usize,
}

/// Returns a page of a partition's records. The URL query selects the page: `from` an offset, from a `time`, or
/// `before` an offset. The default is the newest records.
pub(super) fn list(broker: &Broker, question: &Query<'_>) -> Result<Records> {
    let reader = Reader::new(broker, question)?;
    let (_, limit) = question.rows()?;
    let Range { start, end } = reader.visible;
    let within = |offset: Offset| offset.clamp(start, end);
    let from = match (question.number("from")?, question.number("time")?) {
        (Some(from), _) => Some(within(from)),
        (None, Some(time)) => Some(within(reader.at_time(Timestamp(time))?)),
        (None, None) => None,
    };
    let (from, RangeRead { records, damage, to, .. }) = match from {
        Some(from) => (from, reader.read(from..end, Wanted::First(limit), READ_MAX)?),
        None => reader.read_before(question.number("before")?.map_or(end, within), limit)?,
    };
    Ok(Records { start, end, from, to, records, damage })
}

/// Returns the record at the `topic`, `partition` and `offset` in the URL query, truncated to the size limits in
/// [`WHOLE`].
pub(super) fn one(broker: &Broker, question: &Query<'_>) -> Result<Record> {
    Reader::new(broker, question)?.one(question, |record| Record::new(record, WHOLE))
}

/// Returns the complete value of one record as a file download.
pub(super) fn value(broker: &Broker, question: &Query<'_>) -> Result<Response> {
    let value = Reader::new(broker, question)?.one(question, |record| record.value().to_vec())?;
    Ok(Response::bytes("application/octet-stream", value).with_headers("Content-Disposition: attachment\r\n"))
}

impl Reader {
    fn new(broker: &Broker, question: &Query<'_>) -> Result<Self> {
        let topic = broker.topic(question.required("topic")?).open()?;
        topic.caller().check(Operation::Read, &topic.resource())?;
        let partition = question.number("partition")?.unwrap_or(0);
        let log = topic.partition(partition)?.log();
        let visible = log.start()..log.visible_end(Visibility::APPENDED);
        Ok(Self { topic, partition, visible })
    }

    fn at_time(&self, time: Timestamp) -> Result<Offset> {
        let log = self.topic.partition(self.partition)?.log();
        log.offset_of(Start::Timestamp(time), Visibility::APPENDED)
    }

    /// Makes `fetcher` read its next records. If the partition is stored only on other cluster nodes, waits up to two
    /// seconds for the records to arrive.
    fn fetch(&self, fetcher: &mut Fetcher) -> Result<()> {
        const REMOTE_FETCH_TIMEOUT: Duration = Duration::from_secs(2);
        let partition = self.topic.partition(self.partition)?;
        if !fetcher.fetch()? && partition.log().remote().is_some() {
            partition
                .visibility_notify(Visibility::APPENDED)
                .wait(Deadline::after(REMOTE_FETCH_TIMEOUT), || fetcher.is_ready().then_some(()));
            fetcher.fetch()?;
        }
        Ok(())
    }

    /// Reads the record at the `offset` given in the URL query, and returns the result of calling `see` on it.
    fn one<T>(&self, question: &Query<'_>, see: impl Fn(&RecordView<'_>) -> T) -> Result<T> {
        let offset: Offset = question
            .number("offset")?
            .ok_or_else(|| invalid_parameter("offset", "(missing)", "this query parameter is required"))?;
        let mut fetcher = Fetcher::new(Visibility::APPENDED, Limits { records: 1, bytes: READ_MAX });
        fetcher.assign(&self.topic, self.partition, offset)?;
        self.fetch(&mut fetcher)?;
        let found = fetcher.record(0).map(|(record, ..)| record).filter(|record| record.offset() == offset);
        found.map(|record| see(&record)).ok_or_else(|| Error::OffsetOutOfRange {
            partition: crate::common::types::TopicPartition {
                topic: self.topic.name().clone(),
                partition: self.partition,
            },
            offset,
            first: self.visible.start,
            end: self.visible.end,
        })
    }

    /// Reads the records in `range`, stopping after about `bytes` bytes of batches.
    fn read(&self, range: Range<Offset>, wanted: Wanted, bytes: usize) -> Result<RangeRead> {
        let mut read = RangeRead { to: range.start, ..RangeRead::default() };
        let records = if let Wanted::First(limit) = wanted { limit } else { usize::MAX };
        let mut fetcher = Fetcher::new(Visibility::APPENDED, Limits { records, bytes });
        fetcher.assign(&self.topic, self.partition, range.start)?;
        if range.is_empty() {
            return Ok(read);
        }
        match self.fetch(&mut fetcher) {
            Ok(()) => {}
            // Report the corrupt range and advance past it, so that the next page continues after it.
            Err(Error::Damaged(damage)) if damage.to > range.start => {
                return Ok(RangeRead { damage: vec![damage.to_string()], to: damage.to.min(range.end), ..read });
            }
            Err(error) => return Err(error),
        }
        read.bytes = fetcher.fetched_bytes();
        read.damage.extend(fetcher.skipped().iter().map(ToString::to_string));
        read.to = fetcher.positions().first().map_or(range.start, |(_, position)| *position).min(range.end);
        if read.to == range.start {
            // An exhausted fetch quota makes the fetch return nothing. Report that as an error instead of an empty
            // page.
            self.topic.meter(QuotaType::Fetch).pass(|| 0, OnThrottle::Refuse, || Ok(()))?;
        }
        let offset = |index: &usize| fetcher.record(*index).map(|(record, ..)| record.offset());
        let within = (0..fetcher.len()).take_while(|index| offset(index).is_some_and(|offset| offset < range.end));
        let count = within.count();
        let first = if let Wanted::Last(limit) = wanted { count.saturating_sub(limit) } else { 0 };
        let shown = (first..count).filter_map(|index| fetcher.record(index));
        read.records.extend(shown.map(|(record, ..)| Record::new(&record, PREVIEW)));
        Ok(read)
    }

    /// Returns the last `limit` records before `end`, and the offset at which the returned page starts.
    ///
    /// The start is not known in advance, because compaction leaves gaps and records may be large. The search steps
    /// backwards, doubling the step after a complete read and shrinking it when a read hits its byte limit. Each read
    /// may use half of the request's remaining byte budget. Even if the budget runs out, the search moves back by at
    /// least one offset.
    fn read_before(&self, end: Offset, limit: usize) -> Result<(Offset, RangeRead)> {
        let mut found = RangeRead { to: end, ..RangeRead::default() };
        let (mut from, mut step, mut left) = (end, limit as Offset, READ_MAX);
        for _ in 0..TRIES_MAX {
            if from == self.visible.start || found.records.len() >= limit || left == 0 && from < end {
                break;
            }
            if left == 0 {
                step = 1;
            }
            let begin = from.saturating_sub(step).max(self.visible.start);
            let mut read = match self.read(begin..from, Wanted::Last(limit), (left / 2).max(1)) {
                // Return the records found so far; the request for the next page reports the error.
                Err(_) if !found.records.is_empty() => break,
                read => read?,
            };
            left = left.saturating_sub(read.bytes);
            if read.to < from && from - begin > 1 {
                step = ((read.to - begin) / 2).max(1);
                continue;
            }
            read.records.append(&mut found.records);
            read.damage.append(&mut found.damage);
            (found.records, found.damage, from) = (read.records, read.damage, begin);
            step = step.saturating_mul(2);
        }
        if let Some(surplus) = found.records.len().checked_sub(limit) {
            found.records.drain(..surplus);
            // Start the page at the first record returned, because earlier records may have been read and dropped.
            from = found.records.first().map_or(from, |first| first.offset);
        }
        Ok((from, found))
    }
}
