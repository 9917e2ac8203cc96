//! The API endpoints for one partition: a page of records by offset, a single record, and a value download.

use std::ops::Range;

use serde::Serialize;

use crate::broker::Broker;
use crate::clients::consumer::fetcher::Fetcher;
use crate::clients::reader::Limits;
use crate::common::config::Visibility;
use crate::common::error::{Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId, TopicPartition};
use crate::dashboard::browse::{Page, open_topic, read_page};
use crate::dashboard::query::{Query, invalid_parameter};
use crate::dashboard::record_json::{Record, WHOLE};
use crate::dashboard::scan::{REMOTE_FETCH_TIMEOUT, fetch_waiting};
use crate::net::http::Response;
use crate::platform::time::Deadline;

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

/// Returns a page of a partition's records. The URL query selects the page: `from` an offset, from a `time`, or
/// `before` an offset. The default is the newest records.
pub(super) fn list(broker: &Broker, query: &Query<'_>) -> Result<Records> {
    let topic = open_topic(broker, query)?;
    let partition = query.number("partition")?.unwrap_or(0);
    let Page { scans, records } = read_page(&topic, partition..=partition, query)?;
    let scan = &scans[0];
    let (Range { start, end }, Range { start: from, end: to }) = (scan.visible(), scan.covered());
    Ok(Records { start, end, from, to, records, damage: scan.damage().collect() })
}

/// Returns the record at the `topic`, `partition` and `offset` in the URL query, truncated to the size limits in
/// [`WHOLE`].
pub(super) fn one(broker: &Broker, query: &Query<'_>) -> Result<Record> {
    read_one(broker, query, |partition, record| Record::new(partition, record, WHOLE))
}

/// Returns the complete value of one record as a file download.
pub(super) fn value(broker: &Broker, query: &Query<'_>) -> Result<Response> {
    let value = read_one(broker, query, |_, record| record.value().to_vec())?;
    Ok(Response::bytes("application/octet-stream", value).with_headers("Content-Disposition: attachment\r\n"))
}

/// Reads the record that the URL query names, and returns the result of calling `convert` on it.
fn read_one<T>(broker: &Broker, query: &Query<'_>, convert: impl Fn(PartitionId, &RecordView<'_>) -> T) -> Result<T> {
    let topic = open_topic(broker, query)?;
    let number = query.number("partition")?.unwrap_or(0);
    let partition = topic.partition(number)?;
    let offset: Offset = query
        .number("offset")?
        .ok_or_else(|| invalid_parameter("offset", "(missing)", "this query parameter is required"))?;
    let mut fetcher = Fetcher::new(Visibility::APPENDED, Limits { records: 1, bytes: 1 });
    fetcher.assign(&topic, number, offset)?;
    fetch_waiting(&mut fetcher, partition, Deadline::after(REMOTE_FETCH_TIMEOUT))?;
    let found = fetcher.record(0).map(|(record, ..)| record).filter(|record| record.offset() == offset);
    found.map(|record| convert(number, &record)).ok_or_else(|| Error::OffsetOutOfRange {
        partition: TopicPartition { topic: topic.name().clone(), partition: number },
        offset,
        first: partition.log().start(),
        end: partition.log().visible_end(Visibility::APPENDED),
    })
}
