//! The JSON form of a record in API responses.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId, Timestamp};

/// The limits on how much of each record the web UI shows in a list of records.
pub(super) const PREVIEW: Truncation = Truncation { bytes: 1 << 10, headers: 10 };
/// The limits on how much of a record the web UI shows when it displays that record alone. The full value is available
/// as a download.
pub(super) const WHOLE: Truncation = Truncation { bytes: 1 << 20, headers: 1000 };

/// Limits on how much of a record is included in a response.
#[derive(Clone, Copy)]
pub(super) struct Truncation {
    /// The maximum number of bytes of the key, the value, and each header name and value.
    pub(super) bytes: usize,
    headers: usize,
}

#[derive(Serialize)]
pub(super) struct Record {
    partition: PartitionId,
    pub(super) offset: Offset,
    pub(super) timestamp: Timestamp,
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
pub(super) struct Bytes {
    len: usize,
    base64: String,
}

impl Bytes {
    pub(super) fn new(bytes: &[u8], max: usize) -> Self {
        Self { len: bytes.len(), base64: STANDARD.encode(&bytes[..bytes.len().min(max)]) }
    }
}

impl Record {
    pub(super) fn new(partition: PartitionId, record: &RecordView<'_>, cut: Truncation) -> Self {
        let header = |header: crate::common::record::Header<'_>| Header {
            name: Bytes::new(header.name.as_bytes(), cut.bytes),
            value: header.value.map(|value| Bytes::new(value, cut.bytes)),
        };
        Self {
            partition,
            offset: record.offset(),
            timestamp: record.timestamp(),
            key: record.key().map(|key| Bytes::new(key, cut.bytes)),
            value: (!record.is_tombstone()).then(|| Bytes::new(record.value(), cut.bytes)),
            headers: record.headers().take(cut.headers).map(header).collect(),
            header_count: record.headers().len(),
        }
    }
}
