//! A position in a partition, together with what is needed to notice that the records before it have changed.

use std::fmt;
use std::str::FromStr;

use crate::batch::BatchView;
use crate::batch::growing::{GROWN_LEN_MAX, earlier_checksums};
use crate::batch::header::BatchHeader;
use crate::common::types::{LeaderEpoch, Offset, PartitionId, TopicId};
use crate::storage::compaction::DELETE_HORIZON_BIT;
use crate::storage::control_file::Owner;

/// The identity of a batch, independent of the file that holds it. It is the same in a backup and on every replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Fingerprint {
    pub(super) base_offset: Offset,
    pub(super) crc: u32,
    pub(super) epoch: LeaderEpoch,
}

impl Fingerprint {
    /// Returns the fingerprint of `batch` as it was when it ended at `end_offset`, unless compaction has changed it. A power loss
    /// can take just the later records of a batch that has grown.
    pub(super) fn up_to(batch: &BatchView<'_>, end_offset: Offset) -> Option<Self> {
        let header = batch.header();
        let earlier = || earlier_checksums(batch.bytes(), end_offset - header.base_offset).next();
        let crc = may_have_grown(header).then(earlier).flatten().unwrap_or(header.crc);
        is_original(header).then_some(Self { base_offset: header.base_offset, crc, epoch: header.leader_epoch })
    }

    /// Returns whether `batch`, which now has an offset of the remembered batch, is that batch, what it has grown to, or what
    /// compaction has left of it. The remembered batch has reached at least `end_offset`.
    pub(super) fn matches(self, batch: &BatchView<'_>, end_offset: Offset) -> bool {
        let found = batch.header();
        // One empty batch can stand for many that compaction has removed.
        if found.records_count == 0 {
            return true;
        }
        // F-41: the epochs -1 and 0 are unknown.
        let is_same_epoch = self.epoch == found.leader_epoch || self.epoch.min(found.leader_epoch) <= 0;
        let has_grown = || earlier_checksums(batch.bytes(), end_offset - self.base_offset).any(|crc| crc == self.crc);
        self.base_offset == found.base_offset
            && is_same_epoch
            && (self.crc == found.crc || !is_original(found) || has_grown())
    }
}

/// Returns whether a batch has the bytes with which it was appended, so that its checksum identifies it.
#[inline]
pub(super) fn is_original(header: &BatchHeader) -> bool {
    let is_whole = u64::from(header.records_count) == header.end_offset() - header.base_offset;
    is_whole && header.attributes & DELETE_HORIZON_BIT == 0
}

/// Returns whether a batch can be that of an open frame (F-89).
#[inline]
pub(super) fn may_have_grown(header: &BatchHeader) -> bool {
    header.batch_len <= GROWN_LEN_MAX && header.attributes == 0 && header.producer_id == -1
}

/// The position of a follower in one partition, from which another process can resume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Mark {
    pub(super) owner: Owner,
    pub(super) offset: Offset,
    /// The batch that has the record before `offset`, or `None` if retention or compaction had removed or changed it.
    pub(super) before: Option<Fingerprint>,
}

impl Mark {
    /// Returns the offset of the next record to read.
    pub(crate) fn offset(&self) -> Offset {
        self.offset
    }

    pub(crate) fn topic_id(&self) -> TopicId {
        self.owner.topic
    }

    pub(crate) fn partition(&self) -> PartitionId {
        self.owner.partition
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.owner.topic, self.owner.partition, self.offset)?;
        let Some(Fingerprint { base_offset, crc, epoch }) = self.before else { return Ok(()) };
        write!(f, ".{base_offset}.{crc:08x}.{:x}", epoch.cast_unsigned())
    }
}

impl FromStr for Mark {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let fields: Vec<_> = text.splitn(7, '.').collect();
        let [topic, partition, offset, before @ ..] = fields.as_slice() else { return Err(()) };
        let topic = TopicId(u128::from_str_radix(topic, 16).map_err(drop)?);
        let (partition, offset) = (partition.parse().map_err(drop)?, offset.parse().map_err(drop)?);
        let before = match before {
            [] => None,
            [base_offset, crc, epoch] => Some(Fingerprint {
                base_offset: base_offset.parse().ok().filter(|base| *base < offset).ok_or(())?,
                crc: u32::from_str_radix(crc, 16).map_err(drop)?,
                epoch: u32::from_str_radix(epoch, 16).map_err(drop)?.cast_signed(),
            }),
            _ => return Err(()),
        };
        Ok(Self { owner: Owner { topic, partition }, offset, before })
    }
}
