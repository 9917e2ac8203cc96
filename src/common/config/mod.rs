//! Every setting in one place: Kafka's name where Kafka has one, its default, its limits, and how it is said in text.

mod topic;
mod memory;
mod client;

pub use client::{Acks, Assignor, OnThrottle, Start, Visibility};
pub use memory::{Keep, Layout, OnFull, WaitStrategy};
pub(crate) use topic::PAGE;
pub use topic::{
    CleanupPolicy, MAX_MESSAGE_BYTES_DEFAULT, PARTITIONS_MAX, Retention, SEGMENT_BYTES_DEFAULT, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN, TopicConfig,
};

/// What to do about a topic that is there, or is not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Want {
    /// Only a new one.
    Create,
    /// Only one that is there.
    Open,
    /// Either.
    OpenOrCreate,
}
/// Memory for the keys that one compaction looks at together unless a broker says otherwise, in bytes.
#[doc(alias = "log.cleaner.dedupe.buffer.size")]
pub const COMPACTION_MEMORY_DEFAULT: usize = 128 << 20;

/// What to do when stored bytes are not what was written. The node of a cluster does not ask: it passes over nothing, and
/// repairs from the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum OnDamage {
    /// Stop there with [`Error::Damaged`], which names file, position and offsets.
    #[default]
    Refuse,
    /// Go on at the next batch that is whole; what was passed over is counted and reported.
    Skip,
    /// As `Skip`, after a copy of the file was put aside in `quarantine/` for a person to look at.
    Quarantine,
}
