//! Reads single records of a partition by offset, for the parked jobs that have no copy.

use std::sync::Arc;

use crate::broker::partition::Partition;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::Result;
use crate::common::types::Offset;
use crate::queue::partition::reader::{Read, Reader};
use crate::queue::store::job_record::JobRecord;

/// The result of reading the record of a parked job.
pub(crate) enum Loaded {
    Record(JobRecord),
    /// The record is being fetched from another node, or repaired.
    Pending,
    /// The record no longer exists. The text is the reason for an alert; there is none if compaction has replaced it.
    Gone(Option<&'static str>),
}

/// A reader that seeks to each record. It keeps the rest of the last batch, which often holds the next job too.
pub(crate) struct Loader {
    reader: Reader,
    batch: Vec<JobRecord>,
}

impl Loader {
    pub(crate) fn new(context: &BrokerContext, partition: &Arc<Partition>) -> Self {
        let mut reader = Reader::new(context, Arc::clone(partition), 0).uncounted();
        // A job is parked only after it has passed the filter.
        reader.set_read_committed(context, false);
        Self { reader, batch: Vec::new() }
    }

    /// Reads the record at `offset`.
    ///
    /// # Errors
    /// As [`Reader::read`].
    pub(crate) fn read(&mut self, offset: Offset) -> Result<Loaded> {
        let find =
            |batch: &[JobRecord]| Some(batch[batch.binary_search_by_key(&offset, JobRecord::offset).ok()?].clone());
        if let Some(record) = find(&self.batch) {
            return Ok(Loaded::Record(record));
        }
        self.reader.seek(offset);
        let read = self.reader.read(usize::MAX);
        let skipped = self.reader.take_skipped().into_iter().next();
        let Read { records, position } = read?;
        self.batch = records;
        Ok(match find(&self.batch) {
            Some(record) => Loaded::Record(record),
            None if position > offset => Loaded::Gone(skipped.map(|(_, reason)| reason)),
            None => Loaded::Pending,
        })
    }

    /// Blocks until the [pending](Loaded::Pending) record at `offset` may have arrived from another node. Returns `false`
    /// at once if the log is on this node.
    ///
    /// # Errors
    /// As [`Reader::wait_for_remote`].
    pub(crate) fn wait_for_remote(&self, offset: Offset) -> Result<bool> {
        self.reader.wait_for_remote(offset + 1)
    }

    /// Returns whether a [pending](Loaded::Pending) record has yet to arrive.
    pub(crate) fn is_waiting(&self) -> bool {
        self.reader.is_waiting()
    }

    /// Lets go of the last batch, which would keep its segment on disk after retention has deleted it.
    pub(crate) fn clear(&mut self) {
        self.batch = Vec::new();
        self.reader.seek(0);
    }
}
