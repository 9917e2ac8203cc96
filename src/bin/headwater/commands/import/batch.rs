//! Hands records from the thread that reads the input to the thread that sends them.
//!
//! Parsing then overlaps with the wait for the broker, and records from a slow pipe are sent while the reader is blocked.

use std::ops::Range;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use headwater::{OwnedRecord, PartitionId, Record, Timestamp};

/// The number of records at which a batch is full.
const BATCH_RECORDS: usize = 2000;
/// The total size of the keys, values and headers at which a batch is full.
const BATCH_BYTES: usize = 512 << 10;
/// The longest time that the sender waits for a full batch.
const LINGER: Duration = Duration::from_millis(100);

type Headers = [(String, Option<Vec<u8>>)];

/// A record of the input.
pub(super) struct Entry<'a> {
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) headers: &'a Headers,
    pub(super) timestamp: Timestamp,
    /// The partition that the record was exported from.
    pub(super) partition: Option<PartitionId>,
}

impl<'a> Entry<'a> {
    pub(super) fn new(key: Option<&'a str>, value: &'a [u8], timestamp: Timestamp) -> Self {
        Self { key: key.map(str::as_bytes), value: Some(value), headers: &[], timestamp, partition: None }
    }

    pub(super) fn restored(partition: PartitionId, record: &'a OwnedRecord, new_time: Option<Timestamp>) -> Self {
        let OwnedRecord { key, value, headers, timestamp } = record;
        let (key, value) = (key.as_deref(), value.as_deref());
        Self { key, value, headers, timestamp: new_time.unwrap_or(*timestamp), partition: Some(partition) }
    }
}

/// Records that are sent together.
#[derive(Default)]
pub(super) struct Batch {
    buffer: Vec<u8>,
    records: Vec<(Content, Timestamp, Option<PartitionId>)>,
    bytes: usize,
}

enum Content {
    /// A key and a value in the batch's buffer. Most records are like this, and need no allocation.
    Plain(Option<Range<usize>>, Range<usize>),
    Owned(OwnedRecord),
}

impl Batch {
    fn push(&mut self, entry: &Entry<'_>) {
        let Entry { key, value, headers, timestamp, partition } = *entry;
        let length = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
        let header_bytes: usize = headers.iter().map(|(name, value)| name.len() + length(value.as_deref())).sum();
        self.bytes += length(key) + length(value) + header_bytes;
        let mut append = |bytes: &[u8]| {
            self.buffer.extend_from_slice(bytes);
            self.buffer.len() - bytes.len()..self.buffer.len()
        };
        let content = match value {
            Some(value) if headers.is_empty() => Content::Plain(key.map(&mut append), append(value)),
            _ => {
                let (key, value) = (key.map(<[u8]>::to_vec), value.map(<[u8]>::to_vec));
                Content::Owned(OwnedRecord { key, value, headers: headers.to_vec(), timestamp })
            }
        };
        self.records.push((content, timestamp, partition));
    }

    fn is_full(&self) -> bool {
        self.records.len() >= BATCH_RECORDS || self.bytes >= BATCH_BYTES
    }

    pub(super) fn timestamps(&self) -> impl Iterator<Item = Timestamp> {
        self.records.iter().map(|(_, timestamp, _)| *timestamp)
    }

    /// Returns the records. With `keeps_partitions`, exported records go to the partition that they came from.
    pub(super) fn records(&self, keeps_partitions: bool) -> Vec<Record<'_>> {
        let records = self.records.iter().map(|(content, timestamp, partition)| {
            let record = match content {
                Content::Plain(None, value) => Record::new(&self.buffer[value.clone()]),
                Content::Plain(Some(key), value) => {
                    Record::new(&self.buffer[value.clone()]).key(&self.buffer[key.clone()])
                }
                Content::Owned(record) => record.as_record(),
            };
            match partition.filter(|_| keeps_partitions) {
                Some(partition) => record.timestamp(*timestamp).partition(partition),
                None => record.timestamp(*timestamp),
            }
        });
        records.collect()
    }
}

/// The batch that the reader is filling.
#[derive(Default)]
pub(super) struct BatchQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Default)]
struct QueueState {
    batch: Batch,
    is_closed: bool,
}

impl BatchQueue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a record. Blocks while the batch is full.
    pub(super) fn push(&self, entry: &Entry<'_>) {
        let state = self.changed.wait_while(self.lock(), |state| state.batch.is_full());
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        state.batch.push(entry);
        if state.batch.is_full() {
            self.changed.notify_all();
        }
    }

    /// Tells the sender that no more records follow.
    pub(super) fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Replaces `batch` with the records that are waiting, once they fill a batch or [`LINGER`] has passed. Returns
    /// whether they are the last.
    pub(super) fn take(&self, batch: &mut Batch) -> bool {
        batch.buffer.clear();
        batch.records.clear();
        batch.bytes = 0;
        let is_waiting = |state: &mut QueueState| !state.is_closed && !state.batch.is_full();
        let state = self.changed.wait_timeout_while(self.lock(), LINGER, is_waiting);
        let (mut state, _) = state.unwrap_or_else(PoisonError::into_inner);
        std::mem::swap(&mut state.batch, batch);
        self.changed.notify_all();
        state.is_closed
    }
}
