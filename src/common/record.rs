//! Record types: [`Record`] for producers and [`RecordView`] for consumers. A `DeliveryError` returns a record whose send
//! has failed after it was accepted.

use std::fmt;

use crate::common::error::Error;
use crate::common::types::{Offset, PartitionId, Timestamp};

/// The header with a job's ID.
pub(crate) const JOB_ID_HEADER: &str = "headwater.job.id"; // F-53
/// The header that names the dead letter from which a redrive has made a record. The redrive adds it last.
pub(crate) const JOB_LETTER_HEADER: &str = "headwater.job.letter"; // F-53
/// The first of the headers that a dead letter adds to its job. It names the queue.
pub(crate) const DEAD_QUEUE_HEADER: &str = "headwater.dead.queue"; // F-53

/// A record header: a name and an optional value. Headers keep their order, and names may repeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header<'a> {
    /// The header's name. Several headers of one record may have the same name.
    pub name: &'a str,
    /// The header's value. `None` is null, which is not the same as empty.
    pub value: Option<&'a [u8]>,
}

/// A record to send. It borrows its bytes, which `send` encodes before it returns.
///
/// ```
/// use headwater::Record;
/// let record = Record::new(b"paid 19.90").key(b"customer-9").header("trace", b"4bf9");
/// assert_eq!(record.key_bytes(), Some(&b"customer-9"[..]));
/// assert_eq!(Record::tombstone(b"customer-9").value_bytes(), None);
/// ```
#[derive(Clone, PartialEq, Eq)]
#[must_use = "a record does nothing until it is sent"]
pub struct Record<'a> {
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) value: Option<&'a [u8]>,
    pub(crate) headers: Vec<Header<'a>>,
    pub(crate) timestamp: Option<Timestamp>,
    pub(crate) partition: Option<PartitionId>,
}

impl<'a> Record<'a> {
    /// The reason for refusing a record that [has an empty job ID](Self::has_empty_job_id).
    pub(crate) const EMPTY_JOB_ID: &'static str =
        "a job's ID must not be empty; give it at least one byte, or send the job without an ID";

    /// Returns whether the sender has given the record an empty job ID. A dead letter, or a redrive's copy of it, only keeps the ID
    /// of its job.
    #[inline]
    pub(crate) fn has_empty_job_id(&self) -> bool {
        let own =
            self.headers.iter().rev().take_while(|it| it.name != DEAD_QUEUE_HEADER && it.name != JOB_LETTER_HEADER);
        own.filter(|it| it.name == JOB_ID_HEADER).any(|it| it.value.is_none_or(<[u8]>::is_empty))
    }

    /// Creates a record with this value and no key. Its timestamp defaults to the time of sending.
    pub fn new<V: AsRef<[u8]> + ?Sized>(value: &'a V) -> Self {
        Self { key: None, value: Some(value.as_ref()), headers: Vec::new(), timestamp: None, partition: None }
    }

    /// Creates a tombstone: a record with a null value, which deletes `key` in a compacted topic.
    pub fn tombstone<K: AsRef<[u8]> + ?Sized>(key: &'a K) -> Self {
        Self { key: Some(key.as_ref()), value: None, headers: Vec::new(), timestamp: None, partition: None }
    }

    /// Sets the key. Records with the same key go to the same partition and stay in order.
    pub fn key<K: AsRef<[u8]> + ?Sized>(mut self, key: &'a K) -> Self {
        self.key = Some(key.as_ref());
        self
    }

    /// Appends a header to the record's headers.
    pub fn header<V: AsRef<[u8]> + ?Sized>(mut self, name: &'a str, value: &'a V) -> Self {
        self.headers.push(Header { name, value: Some(value.as_ref()) });
        self
    }

    /// Sets the timestamp, for example to the time of the event, instead of the time of sending.
    pub fn timestamp(mut self, timestamp: impl Into<Timestamp>) -> Self {
        self.timestamp = Some(timestamp.into());
        self
    }

    /// Sends the record to this partition, bypassing the partitioner.
    pub fn partition(mut self, partition: PartitionId) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Returns the record's key, if it has one.
    pub fn key_bytes(&self) -> Option<&'a [u8]> {
        self.key
    }

    /// Returns the record's value, or `None` for a tombstone.
    pub fn value_bytes(&self) -> Option<&'a [u8]> {
        self.value
    }

    /// Returns the record's headers in order.
    pub fn headers(&self) -> &[Header<'a>] {
        &self.headers
    }
}

/// A record that owns its bytes. If a send is accepted and fails later, the error gives the record back as an
/// `OwnedRecord`.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct OwnedRecord {
    /// The record's key, if it has one.
    pub key: Option<Vec<u8>>,
    /// The value; `None` for a tombstone.
    pub value: Option<Vec<u8>>,
    /// The record's headers in order, as name-value pairs.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// The record's timestamp.
    pub timestamp: Timestamp,
}

impl OwnedRecord {
    /// Borrows this record as a [`Record`], so that it can be sent again.
    pub fn as_record(&self) -> Record<'_> {
        Record {
            key: self.key.as_deref(),
            value: self.value.as_deref(),
            headers: self.headers.iter().map(|(name, value)| Header { name, value: value.as_deref() }).collect(),
            timestamp: Some(self.timestamp),
            partition: None,
        }
    }
}

impl fmt::Debug for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("key", &self.key.map(BytesPreview))
            .field("value", &self.value.map(BytesPreview))
            .field("headers", &self.headers.len())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for OwnedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.as_record(), f)
    }
}

/// A `Debug` wrapper that prints the first 64 bytes of a slice as an escaped byte string.
struct BytesPreview<'a>(&'a [u8]);

impl fmt::Debug for BytesPreview<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const FIRST: usize = 64;
        let first = &self.0[..self.0.len().min(FIRST)];
        write!(f, "b\"{}\"", first.escape_ascii())?;
        if self.0.len() > FIRST { write!(f, "… ({} bytes)", self.0.len()) } else { Ok(()) }
    }
}

/// A zero-copy view of a consumed record. Its key, value and headers borrow from the log.
///
/// The view lives as long as the polled batch. Use [`to_owned_record`](Self::to_owned_record) to keep the record
/// longer.
#[derive(Clone, Copy, Debug)]
pub struct RecordView<'a> {
    pub(crate) offset: Offset,
    pub(crate) timestamp: Timestamp,
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) value: Option<&'a [u8]>,
    /// The encoded headers, starting with their count. They were validated together with
    /// the batch, and are decoded on demand.
    pub(crate) headers: &'a [u8],
}

impl<'a> RecordView<'a> {
    /// Returns the record's offset in its partition.
    #[inline]
    pub fn offset(&self) -> Offset {
        self.offset
    }

    /// Returns the creation time that the producer gave the record.
    #[inline]
    pub fn timestamp(&self) -> Timestamp {
        self.timestamp
    }

    /// Returns the record's key, if it has one.
    #[inline]
    pub fn key(&self) -> Option<&'a [u8]> {
        self.key
    }

    /// Returns the record's value. A tombstone has an empty value; use [`is_tombstone`](Self::is_tombstone) to
    /// distinguish the two.
    #[inline]
    pub fn value(&self) -> &'a [u8] {
        self.value.unwrap_or_default()
    }

    /// Returns whether the record's value is null.
    #[inline]
    pub fn is_tombstone(&self) -> bool {
        self.value.is_none()
    }
}

/// A send that `produce_nowait` accepted and that failed later, with the record and the reason.
///
/// `?` converts this into an [`Error`] and drops the record.
#[derive(Clone, Debug)]
pub struct DeliveryError {
    /// The record, decoded from the rejected batch. `None` if the record may be in the log despite the error, because
    /// the append succeeded and only the fsync failed.
    pub record: Option<Box<OwnedRecord>>,
    /// The reason why the send failed.
    pub error: Box<Error>,
}

impl fmt::Display for DeliveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.error, f)
    }
}

impl std::error::Error for DeliveryError {
    /// Returns the source of the inner error, because `Display` already prints the inner error itself.
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.error.source()
    }
}

impl From<DeliveryError> for Error {
    fn from(refused: DeliveryError) -> Self {
        *refused.error
    }
}
