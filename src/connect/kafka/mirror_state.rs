//! The checkpoint of the Kafka source: how far it has read each remote partition.
//!
//! It is a version byte, followed by [`MirrorState`] in the encoding of `postcard`. Version 1 lacks its last field.

use serde::{Deserialize, Serialize};

use crate::common::record::RecordView;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicPartition};
use crate::connect::kafka::settings::Settings;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;

const VERSION: u8 = 2;

/// The progress in all remote topics, also in those that the source no longer reads.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct MirrorState {
    /// The number of streams that have been given out.
    pub(super) streams: u64,
    pub(super) topics: SortedMap<String, TopicState>,
    /// The settings that were last copied from each remote topic whose local topic the source has created.
    pub(super) settings: SortedMap<String, Settings>,
}

/// The progress in one remote topic. A topic that has never existed has no partitions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct TopicState {
    /// The remote topic's ID, or zero if the broker has not told one.
    pub(super) id: u128,
    pub(super) partitions: Vec<PartitionState>,
}

/// The progress in one remote partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct PartitionState {
    /// The stream of the records' positions. It changes if the remote offsets start again.
    pub(super) stream: u64,
    /// The offset to fetch next.
    pub(super) next: Offset,
    /// Whether `next` is only the start of the log when the source first saw it, so that retention may pass it.
    pub(super) is_tentative: bool,
    /// The offset and the [`fingerprint`] of the last mirrored record.
    pub(super) last: Option<(Offset, u32)>,
}

impl PartitionState {
    /// Starts a new stream at the offset `next`, and counts it in `streams`.
    pub(super) fn new(streams: &mut u64, next: Offset, is_tentative: bool) -> Self {
        *streams += 1;
        Self { stream: *streams, next, is_tentative, last: None }
    }
}

impl MirrorState {
    /// Returns the state of a partition that has a reader, and the count of streams.
    pub(super) fn of(&mut self, place: &TopicPartition) -> (&mut PartitionState, &mut u64) {
        let topic = self.topics.get_mut(place.topic.as_str()).expect("a reader's topic has a state");
        (&mut topic.partitions[place.partition as usize], &mut self.streams)
    }
    pub(super) fn encode(&self) -> Checkpoint {
        Checkpoint(postcard::to_extend(self, vec![VERSION]).expect("the state has only numbers and strings"))
    }

    pub(super) fn decode(checkpoint: &Checkpoint) -> Result<Self, ConnectorError> {
        let state = match checkpoint.0.split_first() {
            Some((1, bytes)) => {
                postcard::from_bytes(bytes).ok().map(|(streams, topics)| Self { streams, topics, ..Self::default() })
            }
            Some((&VERSION, bytes)) => postcard::from_bytes(bytes).ok(),
            _ => None,
        };
        state.ok_or_else(|| {
            ConnectorError::fatal("the checkpoint has an unknown format; upgrade Headwater, or drop the pipeline")
        })
    }
}

/// Returns a checksum by which the source recognises a record when it reads its offset again. It leaves out the batch's
/// header, which compaction changes.
pub(super) fn fingerprint(record: &RecordView<'_>) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for part in [&record.timestamp.0.to_be_bytes(), record.key.unwrap_or_default(), record.value()] {
        hasher.update(part);
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored checkpoints must stay readable. The bytes follow postcard's specification.
    #[test]
    fn checkpoint_format_is_stable() {
        let partition = PartitionState { stream: 1, next: 300, is_tentative: false, last: Some((299, 7)) };
        let topics = SortedMap::from([("ab".into(), TopicState { id: 5, partitions: vec![partition] })]);
        let stored = Checkpoint(vec![1, 1, 1, 2, b'a', b'b', 5, 1, 1, 0xac, 2, 0, 1, 0xab, 2, 7]);
        let mut state = MirrorState { streams: 1, topics, ..MirrorState::default() };
        assert_eq!(MirrorState::decode(&stored).as_ref(), Ok(&state));
        state.settings.insert("ab".into(), [("k".into(), "v".into())].into());
        let stored = Checkpoint([&[2], &stored.0[1..], &[1, 2, b'a', b'b', 1, 1, b'k', 1, b'v']].concat());
        assert_eq!((MirrorState::decode(&stored), state.encode()), (Ok(state), stored));
        assert!(MirrorState::decode(&Checkpoint(vec![3, 0, 0, 0])).is_err());
    }
}
