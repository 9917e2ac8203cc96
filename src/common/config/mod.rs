//! Configuration types, with each setting's default, limits, text form and Kafka name, if it has one.

#[cfg(feature = "broker")]
pub(crate) mod syntax;
#[cfg(feature = "broker")]
pub(crate) mod topic;
#[cfg(feature = "broker")]
pub(crate) mod topic_settings;
#[cfg(feature = "broker")]
mod topic_text;
#[cfg(feature = "broker")]
mod topic_inherited;
#[cfg(feature = "broker")]
pub(crate) mod resource;
#[cfg(feature = "broker")]
pub(crate) mod group;
mod memory;
#[cfg(feature = "broker")]
mod client;

#[cfg(feature = "broker")]
pub use client::{Acks, Assignor, OnThrottle, Start, Visibility};
pub use memory::{MemoryRetention, OnFull, SlotLayout, WaitStrategy};
#[cfg(feature = "broker")]
pub(crate) use topic::PAGE;
#[cfg(feature = "broker")]
pub use topic::{
    CleanupPolicy, MAX_MESSAGE_BYTES_DEFAULT, PARTITIONS_MAX, Retention, SEGMENT_BYTES_DEFAULT, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN, TimestampType, TopicCompression, TopicConfig,
};

/// Whether a call creates a topic, opens an existing topic, or does either.
#[cfg(feature = "broker")]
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
#[cfg(feature = "broker")]
#[doc(alias = "log.cleaner.dedupe.buffer.size")]
pub const COMPACTION_MEMORY_DEFAULT: usize = 128 << 20;

/// The behaviour of a standalone broker that finds corrupt data. A cluster node ignores this setting: it never skips
/// records, and repairs its log from other replicas.
///
/// # Corruption or torn write
///
/// A partition's recovery point advances with every fsync of a segment, and is persisted about a second later. It
/// decides how recovery treats invalid data:
///
/// - Before the recovery point, invalid data is corruption. It is reported and never truncated.
/// - After the recovery point, it is restored from the shared write-ahead log if that has the frames, and is corruption
///   if that log has later ones. Otherwise it is a torn write, and the log is truncated there.
///
/// Valid batches are truncated only with a copy in `quarantine/`. Without space for the copy, they stay in the
/// partition's directory. The broker raises [`Alert::LogTruncated`](crate::Alert::LogTruncated) unless a power loss
/// explains the tail: the first invalid batch has a 512-byte sector of zeros or a blank head, or the padding that ends
/// a segment is torn between two sectors, and that segment is not known to be fsynced.
///
/// `headwater verify`, followers and backups use the same rules, and find the same intact records. A loss that recovery
/// has skipped is reported to every reader that reaches it, also after restarts. The exception is a Kafka consumer that
/// skips a loss in the middle of a log.
///
/// # What can go undetected
///
/// A corrupt last batch, or a zeroed page, is mistaken for a torn write if it was fsynced within a second of a power
/// loss. So is any corrupt batch of that second whose own data fills a sector with zeros. Later batches are then
/// quarantined without an alert. The last commits of the shared log can be mistaken too.
///
/// If a file of the shared log is otherwise corrupt, shortened or deleted after a power loss, each partition that may
/// have lost records follows this policy, and none of its acknowledged offsets is used again. That relies on a new boot
/// ID: after a volume was detached without a reboot, such a loss can go unnoticed.
///
/// A directory does not open if its `meta` file is missing, or omits a partition that has records. Checksums do not
/// detect deliberate changes by an attacker with write access to the files.
#[cfg(feature = "broker")]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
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
