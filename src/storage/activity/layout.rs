//! The layout of the `activity` file, and the place of each partition in it (format rule F-46).

use std::num::NonZeroU32;

use crate::common::types::PartitionId;

/// The name of the file in the data directory.
pub(crate) const ACTIVITY: &str = "activity";

pub(super) const MAGIC: [u8; 8] = *b"HWACTIV\0";
pub(super) const VERSION: u32 = 1;

pub(super) const VERSION_AT: usize = 8;
pub(super) const FLAGS_AT: usize = 12;
pub(super) const EVENT_AT: usize = 16;
pub(super) const FUTEX_AT: usize = 20;
pub(super) const HEADER_LEN: usize = 24;

/// The flag that says that a broker has the directory open, or had when it crashed.
pub(super) const IS_OPEN: u32 = 1;
/// The flag that says that the broker stores the slots.
pub(super) const HAS_SLOTS: u32 = 2;

const FIRST_SLOT_AT: usize = 4096;
const SLOTS: u32 = 4096;
/// The size of a slot: one cache line, so that appends to different slots do not slow each other down.
const SLOT_LEN: usize = 64;
/// The distance between the slots of consecutive partitions. It is odd, so that a topic uses every slot before it uses one
/// twice, and more than 1, because processors fetch cache lines in pairs.
const SLOT_STEP: u32 = 3;

pub(super) const FILE_LEN: usize = FIRST_SLOT_AT + SLOTS as usize * SLOT_LEN;

/// The number of wake channels: one for each bit of a futex's bitset.
pub(super) const CHANNELS: usize = 32;

/// The word that changes when a partition is appended to, as its position in the file. Several partitions may share it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Slot(pub(super) usize);

impl Slot {
    pub(crate) fn of(topic: &str, partition: PartitionId) -> Self {
        let number = hash(topic).wrapping_add(partition.wrapping_mul(SLOT_STEP)) % SLOTS;
        Self(FIRST_SLOT_AT + number as usize * SLOT_LEN)
    }
}

/// Returns the wake channel of a topic. Several topics may share it.
pub(super) fn channel_of(topic: &str) -> usize {
    (hash(topic) >> 27) as usize
}

/// A set of wake channels.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Channels(u32);

impl Channels {
    pub(super) fn only(channel: usize) -> Self {
        Self(1 << channel)
    }

    /// Adds the channel of `topic`.
    #[cfg(feature = "queues")]
    pub(crate) fn add(&mut self, topic: &str) {
        self.0 |= 1 << channel_of(topic);
    }

    /// Returns the futex bitset, which cannot be empty. A follower without topics takes the first channel, so that it
    /// learns of new ones.
    pub(super) fn bits(self) -> NonZeroU32 {
        NonZeroU32::new(self.0).unwrap_or(NonZeroU32::MIN)
    }
}

fn hash(topic: &str) -> u32 {
    crc32fast::hash(topic.as_bytes())
}
