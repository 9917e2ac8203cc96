//! Records of one partition: some from a place on, or before it, and one in full.
//!
//! What a request may read is bounded, whatever it finds: compaction has left long gaps, a record may be as large as a
//! segment. What did not fit is asked for next.

use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use crate::broker::Broker;
use crate::broker::auth::quota::Measure;
use crate::broker::auth::resource::Operation;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::fetcher::{Fetcher, Limits};
use crate::common::config::{OnThrottle, Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::dashboard::query::{Question, refused};
use crate::net::http::Page;
use crate::platform::time::Deadline;

/// Bytes of batches that one request reads, but for a first batch that is larger.
const READ_MAX: usize = 16 << 20;
/// Times that a request looks for records before a place.
const TRIES_MAX: usize = 32;
/// What is shown of keys, values and headers in a list.
const PREVIEW: Cut = Cut { bytes: 1 << 10, headers: 10 };
/// What is shown of a record alone. The rest can be downloaded.
const WHOLE: Cut = Cut { bytes: 1 << 20, headers: 1000 };

/// How much of a record is shown.
#[derive(Clone, Copy)]
struct Cut {
    /// Of each part.
    bytes: usize,
    headers: usize,
}

#[derive(Serialize)]
pub(super) struct Records {
    /// What the log holds.
    start: Offset,
    end: Offset,
    /// What is shown of that: what is older lies before, what is newer behind.
    from: Offset,
    to: Offset,
    /// In their order.
    records: Vec<Record>,
    /// What cannot be read, in sentences.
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

/// Bytes as they are, or the first of them.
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
    fn new(record: &RecordView<'_>, cut: Cut) -> Self {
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

/// A partition, in the hands of somebody who may read it.
struct Reader {
    topic: Topic,
    partition: PartitionId,
    visible: Range<Offset>,
}

/// Which records of a range are shown: so many at most.
#[derive(Clone, Copy)]
enum Wanted {
    First(usize),
    Last(usize),
}

/// What was read of a range.
#[derive(Default)]
struct Read {
    records: Vec<Record>,
    damage: Vec<String>,
    /// Up to where. Behind the range only where nothing lies between.
    to: Offset,
    /// Bytes of the batches that were read for it.
    bytes: usize,
}

/// Some records: from an offset or a time on, or before an offset; the newest if nothing is said.
pub(super) fn list(broker: &Broker, question: &Question<'_>) -> Result<Records> {
    let reader = Reader::new(broker, question)?;
    let (_, limit) = question.rows()?;
    let Range { start, end } = reader.visible;
    let within = |offset: Offset| offset.clamp(start, end);
    let from = match (question.number("from")?, question.number("time")?) {
        (Some(from), _) => Some(within(from)),
        (None, Some(time)) => Some(within(reader.at_time(Timestamp(time))?)),
        (None, None) => None,
    };
    let (from, Read { records, damage, to, .. }) = match from {
        Some(from) => (from, reader.read(from..end, Wanted::First(limit), READ_MAX)?),
        None => reader.read_before(question.number("before")?.map_or(end, within), limit)?,
    };
    Ok(Records { start, end, from, to, records, damage })
}

/// One record, as far as a page can show it.
pub(super) fn one(broker: &Broker, question: &Question<'_>) -> Result<Record> {
    Reader::new(broker, question)?.one(question, |record| Record::new(record, WHOLE))
}

/// The value of one record as it is, for a file.
pub(super) fn value(broker: &Broker, question: &Question<'_>) -> Result<Page> {
    let value = Reader::new(broker, question)?.one(question, |record| record.value().to_vec())?;
    Ok(Page::bytes("application/octet-stream", value).with_headers("Content-Disposition: attachment\r\n"))
}

impl Reader {
    fn new(broker: &Broker, question: &Question<'_>) -> Result<Self> {
        let topic = broker.topic(question.required("topic")?).open()?;
        topic.caller().check(Operation::Read, &topic.resource())?;
        let partition = question.number("partition")?.unwrap_or(0);
        let log = topic.partition(partition)?.log();
        let visible = log.start()..log.visible_end(Visibility::Committed);
        Ok(Self { topic, partition, visible })
    }

    fn at_time(&self, time: Timestamp) -> Result<Offset> {
        let log = self.topic.partition(self.partition)?.log();
        log.offset_of(Start::Timestamp(time), Visibility::Committed)
    }

    /// Fetches once. Records that only other nodes have are waited for.
    fn fetch(&self, fetcher: &mut Fetcher) -> Result<()> {
        const PATIENCE: Duration = Duration::from_secs(2);
        let partition = self.topic.partition(self.partition)?;
        if !fetcher.fetch()? && partition.log().remote().is_some() {
            partition.news(Visibility::Committed).wait(Deadline::after(PATIENCE), || fetcher.has_news().then_some(()));
            fetcher.fetch()?;
        }
        Ok(())
    }

    /// The record with the offset that was asked for.
    fn one<T>(&self, question: &Question<'_>, see: impl Fn(&RecordView<'_>) -> T) -> Result<T> {
        let offset: Offset = question.number("offset")?.ok_or_else(|| refused("offset", "nothing", "say which"))?;
        let mut fetcher = Fetcher::new(Visibility::Committed, Limits { records: 1, bytes: READ_MAX });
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

    /// Reads a range, or as much of it as so many bytes have.
    fn read(&self, range: Range<Offset>, wanted: Wanted, bytes: usize) -> Result<Read> {
        let mut read = Read { to: range.start, ..Read::default() };
        let records = if let Wanted::First(limit) = wanted { limit } else { usize::MAX };
        let mut fetcher = Fetcher::new(Visibility::Committed, Limits { records, bytes });
        fetcher.assign(&self.topic, self.partition, range.start)?;
        if range.is_empty() {
            return Ok(read);
        }
        match self.fetch(&mut fetcher) {
            Ok(()) => {}
            // Said, and passed over by whoever reads on.
            Err(Error::Damaged(damage)) if damage.to > range.start => {
                return Ok(Read { damage: vec![damage.to_string()], to: damage.to.min(range.end), ..read });
            }
            Err(error) => return Err(error),
        }
        read.bytes = fetcher.lent_bytes();
        read.damage.extend(fetcher.skipped().iter().map(ToString::to_string));
        read.to = fetcher.positions().first().map_or(range.start, |(_, position)| *position).min(range.end);
        if read.to == range.start {
            // A quota that is used up lets nothing pass for a while.
            self.topic.meter(Measure::Fetch).pass(|| 0, OnThrottle::Refuse, || Ok(()))?;
        }
        let offset = |index: &usize| fetcher.record(*index).map(|(record, ..)| record.offset());
        let within = (0..fetcher.len()).take_while(|index| offset(index).is_some_and(|offset| offset < range.end));
        let count = within.count();
        let first = if let Wanted::Last(limit) = wanted { count.saturating_sub(limit) } else { 0 };
        let shown = (first..count).filter_map(|index| fetcher.record(index));
        read.records.extend(shown.map(|(record, ..)| Record::new(&record, PREVIEW)));
        Ok(read)
    }

    /// The last records before an offset, and where they begin.
    ///
    /// Nobody knows where they are: compaction has left gaps, and records may be large. So it goes back in steps, longer
    /// ones where little is found, shorter ones where one has more than may be read. Each may read half of what is left to
    /// the request. Once nothing is, it has come back by one offset at least.
    fn read_before(&self, end: Offset, limit: usize) -> Result<(Offset, Read)> {
        let mut found = Read { to: end, ..Read::default() };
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
                // What was found is shown first; whoever goes on from there hears it.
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
            // There may be more before it that was read and is not shown.
            from = found.records.first().map_or(from, |first| first.offset);
        }
        Ok((from, found))
    }
}
