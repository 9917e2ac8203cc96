//! Appends records that an earlier attempt, or another node, may have appended already.
//!
//! In a cluster, an append can take effect long after it has timed out, and a paused node can append after another has taken
//! over its queue. Searching first is therefore not enough. The append also requires that the log ends where the search has ended.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::BatchBuilder;
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::common::config::{Acks, Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::Offset;
use crate::queue::partition::reader::{Read, Reader};
use crate::queue::store::job_record::JobRecord;

/// The number of attempts after which the condition is dropped, so that other producers cannot hold the records up for ever.
/// Each of them is ordered after the appends that were still on their way.
const CONDITIONAL_ATTEMPTS: usize = 8;
/// The number of records that a search reads at once.
const SEARCH_RECORDS: usize = 1024;

/// Appends those of `records` that have no copy at or after `from`, as one batch, and blocks until all are durable. Returns the
/// offset of that batch, or else of the last copy. The caller has checked the batch's size.
///
/// # Errors
/// Any error from reading or writing the partition, except for corruption.
pub(crate) fn append_once(
    topic: &Topic,
    partition: &Arc<Partition>,
    mut from: Offset,
    mut records: Vec<Record<'_>>,
    is_copy: impl Fn(&JobRecord, &Record<'_>) -> bool,
) -> Result<Offset> {
    topic.context().check_open()?;
    let mut conditions_left = if partition.is_replicated() { CONDITIONAL_ATTEMPTS } else { 0 };
    loop {
        let end = partition.log().offset_of(Start::Latest, Visibility::APPENDED)?;
        let mut last_copy = from;
        search(topic, partition, from..end, |stored| {
            if records.extract_if(.., |record| is_copy(stored, record)).count() > 0 {
                last_copy = stored.offset();
            }
        })?;
        if records.is_empty() {
            return Ok(last_copy);
        }
        match append(topic, partition, &records, (conditions_left > 0).then_some(end)) {
            Err(Error::UnexpectedOffset { end, .. }) => partition.wait_until_applied(end)?,
            appended => return appended,
        }
        from = end;
        conditions_left -= 1;
    }
}

/// Makes the records in `offsets` durable, and visits them.
fn search(
    topic: &Topic,
    partition: &Arc<Partition>,
    offsets: Range<Offset>,
    mut visit: impl FnMut(&JobRecord),
) -> Result<()> {
    if offsets.is_empty() {
        return Ok(());
    }
    partition.log().sync_to(offsets.end)?;
    let mut reader = Reader::new(topic.context(), Arc::clone(partition), offsets.start).uncounted();
    reader.set_read_committed(topic.context(), false);
    while reader.position() < offsets.end {
        let before = reader.position();
        let Read { records, position } = match reader.read(SEARCH_RECORDS) {
            Err(Error::Damaged(_)) => break,
            read => read?,
        };
        records.iter().for_each(&mut visit);
        if position == before && !reader.wait_for_remote(offsets.end)? {
            break;
        }
    }
    Ok(())
}

fn append(topic: &Topic, partition: &Partition, records: &[Record<'_>], expected: Option<Offset>) -> Result<Offset> {
    partition.check_in_sync(Acks::Synced)?;
    let now = topic.context().clock.now();
    let mut batch = BatchBuilder::new();
    for record in records {
        topic.check_record(record)?;
        batch.push(record, now).map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
    }
    let base = partition.start_append(&mut batch, expected, Acks::Synced)?.wait_for_ack(partition)?;
    partition.wait_for(Acks::Synced, base + records.len() as u64)?;
    Ok(base)
}
