//! The API endpoint that browses and searches several partitions at once, merged by timestamp.
//!
//! A cursor holds one position for each partition, and a page is everything between two cursors. Paging in either
//! direction therefore neither skips nor repeats a record, even if timestamps are equal or out of order. The server keeps
//! no state between requests. Each request does bounded work, so a page can be short or empty although more follows.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Serialize;

use crate::broker::Broker;
use crate::broker::auth::resource::Operation;
use crate::broker::topic::handle::Topic;
use crate::common::config::{Start, Visibility};
use crate::common::error::Result;
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::dashboard::query::{Query, invalid_parameter};
use crate::dashboard::record_json::Record;
use crate::dashboard::scan::{Direction, Obstacle, REMOTE_FETCH_TIMEOUT, Scan, StepLimits};
use crate::dashboard::search::Search;
use crate::dashboard::topics::open_known_topic;
use crate::platform::time::Deadline;

/// The maximum number of partitions in one view. Their cursor must fit in the 16 KiB of an HTTP request head.
const PARTITIONS_MAX: PartitionId = 1024;
/// The size of the batches after which a request makes no further step. The first step in each partition is not counted,
/// because the merge needs all of them before it can return a record.
const READ_MAX: usize = 12 << 20;
/// The size after which a step reads no further batch. The first steps of all partitions share this size.
const STEP_BYTES: usize = 1 << 20;
/// The least that a step counts towards [`READ_MAX`].
const STEP_BYTES_MIN: usize = 4 << 10;
/// The time after which a search returns what it has found so far.
const SEARCH_TIME: Duration = Duration::from_secs(1);
/// The time after which a request no longer waits for other cluster nodes.
const REQUEST_TIME: Duration = Duration::from_secs(8);
/// The maximum number of messages about corrupt ranges, and about unavailable partitions, in one response.
const MESSAGES_MAX: usize = 20;

#[derive(Serialize)]
pub(super) struct Browsed {
    /// The first and the last partition of this view.
    partitions: [PartitionId; 2],
    partition_count: PartitionId,
    /// The cursor before this page. Pass it as `older_than` to get the previous page.
    from: String,
    /// The cursor after this page. Pass it as `newer_than` to get the next page.
    to: String,
    /// The numbers of offsets before, in and after this page. They include offsets that hold no record.
    older: u64,
    covered: u64,
    newer: u64,
    bytes_read: usize,
    /// The matching records, oldest first.
    records: Vec<Record>,
    damage: Vec<String>,
    /// A message for each partition that could not be read. The cursors do not pass its records.
    unavailable: Vec<String>,
}

/// The records of a page, oldest first, and the scan of each partition.
pub(super) struct Page {
    pub(super) scans: Vec<Scan>,
    pub(super) records: Vec<Record>,
}

/// Returns a page of the records in `partition`, which is a number or a range such as `0-9`. The default is all
/// partitions, up to [`PARTITIONS_MAX`].
pub(super) fn browse(broker: &Broker, query: &Query<'_>) -> Result<Browsed> {
    let topic = open_topic(broker, query)?;
    let partition_count = topic.known_config().partitions;
    let partitions = match query.text("partition") {
        Some(text) => parse_partitions(text)?,
        None => 0..=partition_count.min(PARTITIONS_MAX) - 1,
    };
    let Page { scans, records } = read_page(&topic, partitions.clone(), query)?;
    let cursor = |position: fn(&Scan) -> Offset| encode_cursor(*partitions.start(), scans.iter().map(position));
    let total = |count: fn(&Scan) -> u64| scans.iter().map(count).fold(0, u64::saturating_add);
    Ok(Browsed {
        partitions: [*partitions.start(), *partitions.end()],
        partition_count,
        from: cursor(|scan| scan.covered().start),
        to: cursor(|scan| scan.covered().end),
        older: total(|scan| scan.covered().start - scan.visible().start),
        covered: total(|scan| scan.covered().end - scan.covered().start),
        newer: total(|scan| scan.visible().end - scan.covered().end),
        bytes_read: scans.iter().map(|scan| scan.bytes).sum(),
        records,
        damage: scans.iter().flat_map(Scan::damage).take(MESSAGES_MAX).collect(),
        unavailable: scans.iter().filter_map(Scan::unavailable).take(MESSAGES_MAX).collect(),
    })
}

/// Opens the `topic` of the URL query, and checks that the logged-in user may read it.
pub(super) fn open_topic(broker: &Broker, query: &Query<'_>) -> Result<Topic> {
    let topic = open_known_topic(broker, query.required("topic")?)?;
    topic.caller().check(Operation::Read, &topic.resource())?;
    Ok(topic)
}

/// Reads the page of `partitions` that the URL query selects.
///
/// # Errors
/// The error of a partition, if no other partition made progress either.
pub(super) fn read_page(topic: &Topic, partitions: RangeInclusive<PartitionId>, query: &Query<'_>) -> Result<Page> {
    let (_, limit) = query.rows()?;
    let mut search = Search::from_query(query)?;
    let (direction, origin) = Origin::parse(query, &partitions)?;
    let deadline = Deadline::after(REQUEST_TIME);
    let mut scans = Vec::new();
    for (index, number) in partitions.enumerate() {
        let partition = topic.partition(number)?;
        let log = partition.log();
        if log.remote().is_some() && !deadline.has_passed() {
            // This refreshes the cached offsets. If it fails, the old ones serve, and the read reports the cause.
            let _ = log.offset_of(Start::Latest, Visibility::APPENDED);
        }
        let position = match &origin {
            // A partition that was added after the cursor was made lies entirely after it.
            Origin::Cursor(positions) => positions.get(index).copied().unwrap_or(0),
            Origin::Offset(offset) => *offset,
            Origin::Time(time) => log.offset_of(Start::Timestamp(*time), Visibility::APPENDED)?,
        };
        let start = log.start();
        let visible = start..log.visible_end(Visibility::APPENDED).max(start);
        scans.push(Scan::new(Arc::clone(partition), visible, position, direction));
    }
    let mut records = merge(topic, &mut scans, &mut search, direction, limit, deadline);
    if direction == Direction::Backward {
        records.reverse();
    }
    if !has_progress(&scans) {
        for scan in &mut scans {
            match scan.obstacle.take() {
                Some(Obstacle::Failed(error)) => return Err(error),
                other => scan.obstacle = other,
            }
        }
    }
    Ok(Page { scans, records })
}

/// Takes up to `limit` records from `scans`, always from the one that is furthest behind in time.
fn merge(
    topic: &Topic,
    scans: &mut [Scan],
    search: &mut Search,
    direction: Direction,
    limit: usize,
    deadline: Deadline,
) -> Vec<Record> {
    let limits = |records, bytes| {
        let wait = if deadline.has_passed() { Duration::ZERO } else { REMOTE_FETCH_TIMEOUT };
        StepLimits { records, bytes, deadline: Deadline::after(wait) }
    };
    let (records_each, bytes_each) = (limit.min(2 * limit / scans.len() + 2), STEP_BYTES / scans.len());
    for scan in scans.iter_mut().filter(|scan| scan.has_more()) {
        scan.obstacle = scan.step(topic, search, limits(records_each, bytes_each)).err();
    }

    let stop_at = if search.matches_all() { deadline } else { Deadline::after(SEARCH_TIME) };
    let (mut records, mut bytes) = (Vec::new(), 0);
    while records.len() < limit {
        let sign = if direction == Direction::Forward { 1 } else { -1 };
        let order = |&index: &usize| (scans[index].next_time().map(|it| sign * i128::from(it.0)), sign * index as i128);
        let Some(next) = (0..scans.len()).filter(|index| scans[*index].has_more()).min_by_key(order) else { break };
        if let Some(record) = scans[next].take() {
            records.push(record);
            continue;
        }
        if (bytes >= READ_MAX || stop_at.has_passed()) && has_progress(scans) {
            break;
        }
        let before = scans[next].bytes;
        match scans[next].step(topic, search, limits(limit - records.len(), STEP_BYTES)) {
            Ok(()) => bytes += (scans[next].bytes - before).max(STEP_BYTES_MIN),
            // End the page here, so that it stays in order. The next request reports the obstacle if it persists.
            Err(_) if has_progress(scans) => break,
            Err(obstacle) => scans[next].obstacle = Some(obstacle),
        }
    }
    records
}

fn has_progress(scans: &[Scan]) -> bool {
    scans.iter().any(|scan| !scan.covered().is_empty())
}

/// The place in each partition at which a page begins or ends.
enum Origin {
    Cursor(Vec<Offset>),
    Offset(Offset),
    Time(Timestamp),
}

impl Origin {
    /// Reads the first of `newer_than`, `older_than`, `from`, `time` and `before` that is given. The default is the
    /// newest records.
    fn parse(query: &Query<'_>, partitions: &RangeInclusive<PartitionId>) -> Result<(Direction, Self)> {
        for (name, direction) in [("newer_than", Direction::Forward), ("older_than", Direction::Backward)] {
            if let Some(text) = query.text(name) {
                let invalid =
                    || invalid_parameter(name, text, "a cursor from a page of the same partitions is expected");
                return Ok((direction, Self::Cursor(decode_cursor(text, partitions).ok_or_else(invalid)?)));
            }
        }
        Ok(match (query.number("from")?, query.number("time")?) {
            (Some(from), _) => (Direction::Forward, Self::Offset(from)),
            (None, Some(time)) => (Direction::Forward, Self::Time(Timestamp(time))),
            (None, None) => (Direction::Backward, Self::Offset(query.number("before")?.unwrap_or(Offset::MAX))),
        })
    }
}

fn parse_partitions(text: &str) -> Result<RangeInclusive<PartitionId>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.trim().parse::<PartitionId>(), last.trim().parse::<PartitionId>()) {
        (Ok(first), Ok(last)) if first <= last && last - first < PARTITIONS_MAX => Ok(first..=last),
        _ => Err(invalid_parameter(
            "partition",
            text,
            &format!("a whole number is expected, or a range such as 0-9 of at most {PARTITIONS_MAX} partitions"),
        )),
    }
}

/// Encodes the number of the first partition and each partition's position as varints in base64.
fn encode_cursor(first: PartitionId, positions: impl Iterator<Item = Offset>) -> String {
    let bytes = postcard::to_stdvec(&(first, positions.collect::<Vec<_>>()));
    URL_SAFE_NO_PAD.encode(bytes.expect("integers always serialize"))
}

fn decode_cursor(text: &str, partitions: &RangeInclusive<PartitionId>) -> Option<Vec<Offset>> {
    let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let ((first, positions), rest) = postcard::take_from_bytes::<(PartitionId, Vec<Offset>)>(&bytes).ok()?;
    let fits = first == *partitions.start() && (1..=partitions.clone().count()).contains(&positions.len());
    (fits && rest.is_empty()).then_some(positions)
}
