//! Finds where a leader epoch ends, so that Kafka clients can detect truncation (KIP-320, format rule F-41).
//!
//! Every batch has its leader epoch, and epochs do not decrease along the log. A binary search over the batches
//! therefore replaces Kafka's `leader-epoch-checkpoint` file, and a partition that nobody asks about costs nothing.

#![allow(dead_code, reason = "only the Kafka listener looks up epochs")]

use std::ops::Range;
use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::types::{LeaderEpoch, Offset};
use crate::log::Log;
use crate::log::cursor::Cursor;

impl Log {
    /// Returns the leader epoch of the first batch in the range `offsets`, or `None` if there is none.
    ///
    /// # Errors
    /// [`Error::Io`] if a segment cannot be opened.
    pub(crate) fn first_epoch(self: &Arc<Self>, offsets: Range<Offset>) -> Result<Option<LeaderEpoch>> {
        Ok(self.first_batch(offsets)?.map(|(_, epoch)| epoch))
    }

    /// Returns the highest epoch of a batch that is at most `epoch`, or else `epoch` itself, and the offset at which it
    /// ends: that of the first batch with a higher epoch, or `end` if there is none before `end`.
    ///
    /// If compaction has removed the first batches of the next epoch, the offset is too high by offsets that hold no
    /// records. It is never too low, which would make a client read records again.
    ///
    /// # Errors
    /// [`Error::Io`] if a segment cannot be opened.
    pub(crate) fn epoch_end(self: &Arc<Self>, epoch: LeaderEpoch, end: Offset) -> Result<(LeaderEpoch, Offset)> {
        let mut low = self.start();
        let mut high = end;
        let mut found = (epoch, end);
        // Start with the last batch, which decides the question if nothing was appended in a later epoch.
        let mut probe = end.saturating_sub(1);
        while low < high {
            match self.first_batch(probe..high)? {
                Some((offsets, its_epoch)) if its_epoch <= epoch => (found.0, low) = (its_epoch, offsets.end),
                Some((offsets, _)) => (found.1, high) = (offsets.start, probe.min(offsets.start)),
                None => high = probe,
            }
            probe = low.midpoint(high);
        }
        Ok((found.0, found.1.max(self.start())))
    }

    /// Returns the offsets and the epoch of the first readable batch that overlaps `offsets`. Corrupt batches are passed
    /// over, because they must not stop a client that does not want to read them.
    fn first_batch(self: &Arc<Self>, mut offsets: Range<Offset>) -> Result<Option<(Range<Offset>, LeaderEpoch)>> {
        while !offsets.is_empty() {
            offsets.start = match Cursor::new(Arc::clone(self), offsets.start).next(offsets.end) {
                Ok(Some(found)) => {
                    return Ok(Some((found.base_offset()..found.end_offset(), found.batch()?.header().leader_epoch)));
                }
                Ok(None) => break,
                Err(Error::Damaged(damage)) if damage.to > offsets.start => damage.to,
                Err(Error::OffsetOutOfRange { first, .. }) if first > offsets.start => first,
                Err(error) => return Err(error),
            };
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::batch::{BatchBuilder, patch};
    use crate::common::config::TopicConfig;
    use crate::common::record::Record;
    use crate::common::types::Timestamp;
    use crate::log::LogSpec;
    use crate::log::writer::EncodedBatch;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn epoch_ends_at_first_batch_of_higher_epoch(
            batches in prop::collection::vec((0..3_i32, 1..4_u32), 0..20),
            deleted in 0..8_u64,
        ) {
            let config = TopicConfig { segment_bytes: 8192, ..TopicConfig::default() };
            let (log, mut writer) = Log::open(LogSpec { is_replica: true, ..LogSpec::in_memory(config) }).unwrap();
            // The epoch of each offset.
            let mut epochs: Vec<LeaderEpoch> = Vec::new();
            for (step, count) in batches {
                let epoch = epochs.last().unwrap_or(&1) + step;
                let mut batch = BatchBuilder::new();
                for _ in 0..count {
                    batch.push(&Record::new(&[7; 300]), Timestamp(0)).unwrap();
                    epochs.push(epoch);
                }
                let bytes = batch.seal();
                patch(bytes, 0, epoch);
                writer.append(EncodedBatch { bytes, count, max_timestamp: Timestamp(0) }).unwrap();
            }
            let start = log.delete_before(deleted.min(log.end())).unwrap();
            let kept = &epochs[start as usize..];
            prop_assert_eq!(log.first_epoch(0..log.end()).unwrap(), kept.first().copied());
            for epoch in 0..epochs.last().unwrap_or(&0) + 2 {
                let older = &kept[..kept.partition_point(|its| *its <= epoch)];
                let expected = (older.last().copied().unwrap_or(epoch), start + older.len() as u64);
                prop_assert_eq!(log.epoch_end(epoch, log.end()).unwrap(), expected);
            }
        }
    }
}
