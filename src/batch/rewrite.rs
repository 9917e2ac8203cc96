//! The changes that the broker makes to a valid batch before it is stored: the log append time, the topic's codec, and
//! consecutive offset deltas. The only later change here is the removal of deleted records.

use crate::batch::compression::{Levels, deflate_at, inflate, with_inflated};
use crate::batch::decode::{BAD_LENGTH, BatchView, CUT_SHORT};
use crate::batch::header::{
    ATTRIBUTES_AT, BatchHeader, Compression, HEADER_LEN, LOG_APPEND_TIME_BIT, MAX_TIMESTAMP_AT, RECORDS_COUNT_AT,
    put_field, reseal,
};
use crate::batch::varint::Reader;
use crate::batch::{BatchError, varint};
use crate::common::config::{TopicCompression, TopicConfig};
use crate::common::types::{Offset, Timestamp};

/// Returns the header of `batch` if it holds a producer's records. Transaction markers and the batches that only skip
/// offsets are stored unchanged.
fn data_header(batch: &[u8]) -> Option<BatchHeader> {
    BatchHeader::parse(batch).ok().filter(|header| !header.is_control() && header.records_count > 0)
}

/// Makes `now` the timestamp of all records of `batch`. As in Kafka, only the header changes: it gets the attribute
/// `LogAppendTime`, and `now` as its max timestamp. Returns `false` if the batch has no records to stamp.
pub(crate) fn stamp_append_time(batch: &mut [u8], now: Timestamp) -> bool {
    let Some(header) = data_header(batch) else { return false };
    put_field(batch, ATTRIBUTES_AT, (header.attributes | LOG_APPEND_TIME_BIT).to_be_bytes());
    put_field(batch, MAX_TIMESTAMP_AT, now.0.to_be_bytes());
    reseal(batch);
    true
}

/// Returns a copy of `batch` without its records before the offset `start`, or `None` if it has no such record. The copy
/// keeps the offset range, the timestamps and the producer (F-70).
///
/// # Errors
/// [`BatchError`] if the records cannot be decompressed or delimited.
pub(crate) fn without_records_before(batch: &BatchView<'_>, start: Offset) -> Result<Option<Vec<u8>>, BatchError> {
    let header = batch.header();
    if header.base_offset >= start || header.records_count == 0 {
        return Ok(None);
    }
    match header.compression() {
        Compression::None => records_from(batch.bytes(), start, Compression::None),
        codec => with_inflated(batch, usize::MAX, |plain| records_from(&plain, start, codec))?,
    }
}

/// Does the work of [`without_records_before`] on the uncompressed batch `plain`, and compresses the copy with `codec`.
fn records_from(plain: &[u8], start: Offset, codec: Compression) -> Result<Option<Vec<u8>>, BatchError> {
    let view = BatchView::parse(plain)?;
    let header = view.header();
    let mut records = view.records();
    let (mut kept, mut count) = (records.rest(), header.records_count);
    while records.next().transpose()?.is_some_and(|record| record.offset < start) {
        (kept, count) = (records.rest(), count.saturating_sub(1));
    }
    if count == header.records_count {
        return Ok(None);
    }
    let mut out = [&plain[..HEADER_LEN], kept].concat();
    put_field(&mut out, RECORDS_COUNT_AT, count.to_be_bytes());
    reseal(&mut out);
    if codec == Compression::None || count == 0 {
        Ok(Some(out))
    } else {
        deflate_at(&out, codec, Levels::DEFAULT).map(Some)
    }
}

/// Returns an uncompressed copy of `batch` whose records have the offset deltas 0, 1, 2 and so on.
///
/// # Errors
/// [`BatchError`] if the records cannot be decompressed or delimited.
#[cfg_attr(not(feature = "listener"), allow(dead_code))]
pub(crate) fn renumber(batch: &[u8]) -> Result<Vec<u8>, BatchError> {
    with_inflated(&BatchView::parse(batch)?, usize::MAX, |plain| renumber_plain(&plain))?
}

fn renumber_plain(plain: &[u8]) -> Result<Vec<u8>, BatchError> {
    let (header, records) = plain.split_at(HEADER_LEN);
    let (mut out, mut records, mut delta) = (header.to_vec(), Reader::new(records), 0);
    let put = |out: &mut Vec<u8>, value| {
        let mut bytes = [0; varint::I64_LEN_MAX];
        let len = varint::put(&mut bytes, 0, value);
        out.extend_from_slice(&bytes[..len]);
    };
    while !records.rest().is_empty() {
        let record = records.i32().and_then(|length| records.take(length)).ok_or(BAD_LENGTH)?;
        let mut fields = Reader::new(record);
        // The attributes and the timestamp delta precede the offset delta.
        fields.byte().and_then(|_| fields.i64()).ok_or(CUT_SHORT)?;
        let before = &record[..record.len() - fields.rest().len()];
        fields.i32().ok_or(CUT_SHORT)?;
        put(&mut out, (before.len() + varint::len(delta) + fields.rest().len()) as i64);
        out.extend_from_slice(before);
        put(&mut out, delta);
        out.extend_from_slice(fields.rest());
        delta += 1;
    }
    reseal(&mut out);
    Ok(out)
}

/// The codec with which batches are stored, and its level. The lz4 encoder has only one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Compressor {
    pub(crate) codec: Compression,
    levels: Levels,
}

impl Compressor {
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn new(codec: Compression) -> Self {
        Self { codec, levels: Levels::DEFAULT }
    }

    /// Returns the compressor for a topic's `compression.type`, or `None` if the topic keeps the producer's codec.
    pub(crate) fn of(config: &TopicConfig) -> Option<Self> {
        let codec = match config.compression {
            TopicCompression::Producer => return None,
            TopicCompression::Uncompressed => Compression::None,
            TopicCompression::Gzip => Compression::Gzip,
            TopicCompression::Snappy => Compression::Snappy,
            TopicCompression::Lz4 => Compression::Lz4,
            TopicCompression::Zstd => Compression::Zstd,
        };
        let gzip = config.gzip_level.try_into().unwrap_or(Levels::DEFAULT.gzip);
        Some(Self { codec, levels: Levels { gzip, zstd: config.zstd_level } })
    }

    /// Returns a copy of `batch` with this codec.
    ///
    /// # Errors
    /// The errors of [`inflate`] and [`deflate_at`].
    pub(crate) fn recompress(self, batch: &[u8]) -> Result<Vec<u8>, BatchError> {
        let view = BatchView::parse(batch)?;
        match (view.header().compression(), self.codec) {
            (_, Compression::None) => inflate(&view),
            (Compression::None, codec) => deflate_at(batch, codec, self.levels),
            (_, codec) => with_inflated(&view, usize::MAX, |plain| deflate_at(&plain, codec, self.levels))?,
        }
    }

    /// Compresses the batch of an in-process producer. Returns `None` if the batch is to be stored as it is: it is
    /// already compressed, it would then exceed `len_max`, or this build has no codecs.
    ///
    /// Such a producer fills its batches up to `max.message.bytes` and cannot split them later, so incompressible
    /// records must not make the send fail.
    pub(crate) fn compress_within(self, batch: &[u8], len_max: usize) -> Option<Vec<u8>> {
        data_header(batch).filter(|header| header.compression() == Compression::None)?;
        let compressed = (self.codec != Compression::None).then(|| self.recompress(batch))?;
        compressed.ok().filter(|compressed| compressed.len() <= len_max)
    }
}
