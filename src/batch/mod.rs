//! Encoding and decoding of record batches, byte for byte in Kafka's RecordBatch v2 format.
//!
//! A batch is the unit of encoding, checksumming and appending. The same bytes are used in memory, on disk, in the
//! Kafka protocol and on replicas. Only the base offset and leader epoch are patched later, and the CRC excludes both.
//! A topic can also ask for its own timestamps or codec; see [`rewrite`].
//! All fixed-width integers are big-endian.
//!
//! ```text
//!   0 i64 base offset          12 i32 leader epoch    21 i16 attributes           43 i64 producer id
//!   8 i32 batch length (from   16 i8  magic = 2       23 i32 last offset delta    51 i16 producer epoch
//!         byte 12 to the end)  17 u32 CRC-32C of all  27 i64 base timestamp       53 i32 base sequence
//!                                     from byte 21    35 i64 max timestamp        57 i32 count of records
//!  61 records, back to back:
//!     length (of what follows) · attributes i8 = 0 · timestamp delta · offset delta · key · value ·
//!     count of headers · per header: name · value
//!     key, value, name: length, bytes; length -1 is null. All lengths, counts and deltas are zigzag varints.
//! ```
//!
//! This module does not depend on topics or files. It treats all input as untrusted: any bytes decode to either a batch
//! or a [`BatchError`].

pub(crate) mod varint;
pub(crate) mod header;
pub(crate) mod single;
pub(crate) mod encode;
pub(crate) mod growing;
pub(crate) mod decode;
pub(crate) mod locate;
pub(crate) mod compression;
pub(crate) mod validate;
pub(crate) mod rewrite;
pub(crate) mod txn_marker;
pub(crate) mod outcomes;
pub(crate) mod numbering;

pub(crate) use decode::BatchView;
pub use decode::Headers;
#[cfg(feature = "files")]
pub(crate) use encode::encode_headers;
pub(crate) use encode::{BatchBuilder, ProducerStamp, encoded_len};
pub(crate) use header::{Compression, HEADER_LEN, filler, has_producer, patch};

/// An error from encoding or decoding a batch. Higher layers convert it and add the partition or file position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum BatchError {
    /// Adding the record would exceed the format's limit on the batch size.
    #[error("a batch of {size} bytes exceeds the format's limit of 2 GiB; send smaller records or batches")]
    TooLarge {
        /// The size in bytes that the batch would have had.
        size: usize,
    },
    /// The input ends before the end of the batch.
    #[error("the batch is truncated: only {have} of {need} bytes are present")]
    Truncated {
        /// The length of the input in bytes.
        have: usize,
        /// The number of bytes needed to continue parsing.
        need: usize,
    },
    /// The magic byte is that of an unsupported format version.
    #[error(
        "the batch has magic {0}, but only magic 2 is supported; produce with a client that speaks Produce version 3 or newer"
    )]
    UnknownMagic(i8),
    /// A field contradicts the format or another field.
    #[error("the batch is malformed: {0}")]
    Malformed(&'static str),
    /// The stored CRC does not match the batch's content.
    #[error("the batch is corrupt: its stored CRC-32C is {stored:#010x}, but the computed one is {computed:#010x}")]
    CrcMismatch {
        /// The CRC in the batch header.
        stored: u32,
        /// The CRC computed from the batch's bytes.
        computed: u32,
    },
    /// The records are compressed, and the operation needs uncompressed records.
    #[error("the records are compressed with {0}; to read them, build headwater with the feature `compression`")]
    Compressed(Compression),
    /// The decompressed records exceed the size limit, as in a decompression bomb.
    #[cfg(feature = "compression")]
    #[error("the records take more than {limit} bytes when decompressed; send smaller batches")]
    Bomb {
        /// The maximum decompressed size in bytes.
        limit: usize,
    },
}

impl BatchError {
    /// Returns a static description of the error without its values, such as for the `reason` of a `Corruption`.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::TooLarge { .. } => "the batch exceeds the format's size limit",
            Self::Truncated { .. } => "the batch is truncated",
            Self::UnknownMagic(_) => "the magic byte is not 2",
            Self::Malformed(reason) => reason,
            Self::CrcMismatch { .. } => "the CRC-32C does not match the bytes",
            Self::Compressed(_) => "the records are compressed",
            #[cfg(feature = "compression")]
            Self::Bomb { .. } => {
                "the records are too large when decompressed; the limit is 64 MiB, or four times the batch's size up to 512 MiB"
            }
        }
    }
}
