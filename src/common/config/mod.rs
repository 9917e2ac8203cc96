//! Configuration types, with each setting's default, limits, text form and Kafka name, if it has one.

pub(crate) mod syntax;
pub(crate) mod topic;
pub(crate) mod topic_settings;
mod topic_text;
pub(crate) mod resource;
pub(crate) mod group;
mod memory;
mod client;

pub use client::{Acks, Assignor, OnThrottle, Start, Visibility};
pub use memory::{MemoryRetention, OnFull, SlotLayout, WaitStrategy};
pub(crate) use topic::PAGE;
pub use topic::{
    CleanupPolicy, MAX_MESSAGE_BYTES_DEFAULT, PARTITIONS_MAX, Retention, SEGMENT_BYTES_DEFAULT, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN, TimestampType, TopicCompression, TopicConfig,
};

// Former names, which keep working.
#[doc(hidden)]
pub use self::{MemoryRetention as Keep, OnCorruption as OnDamage, SlotLayout as Layout};

/// Whether a call creates a topic, opens an existing topic, or does either.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpenMode {
    /// Create the topic, and fail if it exists.
    Create,
    /// Open the topic, and fail if it does not exist.
    Open,
    /// Open the topic, creating it first if necessary.
    OpenOrCreate,
}
/// The default memory limit in bytes for the map from each key to its latest offset, which log compaction builds.
#[doc(alias = "log.cleaner.dedupe.buffer.size")]
pub const COMPACTION_MEMORY_DEFAULT: usize = 128 << 20;

/// The behaviour of a standalone broker that finds corrupt data. A cluster node ignores this setting: it never skips
/// records, and repairs its log from other replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
#[doc(alias = "OnDamage")]
pub enum OnCorruption {
    /// Fail with [`Error::Damaged`](crate::Error::Damaged), which gives the file, the byte position and the affected
    /// offsets.
    #[doc(alias = "Reject")]
    #[default]
    Refuse,
    /// Continue at the next intact batch. The skipped offsets are counted and reported.
    Skip,
    /// Copy the corrupt file to `quarantine/` for later inspection, and then continue at the next intact batch.
    Quarantine,
}
