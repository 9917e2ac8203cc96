//! The offsets of an exactly-once sink, which its transactions store in the remote cluster.
//!
//! Kafka commits offsets only for partitions that it has, and the local partitions need not match any. The sink's
//! offsets are therefore the *metadata* of one group offset, in partition 0 of a topic that stays empty. That offset
//! shows no lag, holds no retention, and outlives the deletion of a topic with data.
//!
//! The metadata is `COUNT;` and then `TOPIC_ID:PARTITION:OFFSET;` for each partition. It is limited to 4096 bytes, so it
//! can continue in the groups `ID.1`, `ID.2` and so on. `COUNT` is the number of groups.
//!
//! A partition's fingerprint follows it as `CHECKSUM:4294967295:OFFSET;`. Earlier releases skip that as an unknown partition.

use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicId, TopicIdPartition, TopicName, TopicPartition};
use crate::connect::kafka::remote::Remote;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::fingerprint::Fingerprint;
use crate::connect::runtime::position::SinkOffset;
use crate::remote::client::transaction::Transactions;

/// The most partitions in one group's metadata. An entry has at most 106 bytes with its fingerprint.
const ENTRIES_MAX: usize = 38;
/// The partition of an entry that is a fingerprint.
const FINGERPRINT: u32 = u32::MAX; // F-84

/// The offsets of all partitions of a sink.
pub(super) struct RemoteOffsets {
    /// The transactional ID, which is also the name of the first group.
    name: String,
    anchor: TopicPartition,
    pub(super) offsets: SortedMap<TopicIdPartition, Offset>,
    /// The remote offsets that are lower than the local ones, although they are committed first.
    pub(super) behind: SortedMap<TopicIdPartition, Offset>,
    pub(super) fingerprints: SortedMap<TopicIdPartition, Fingerprint>,
    /// Whether the remote cluster had the offsets of all groups.
    pub(super) is_found: bool,
}

impl RemoteOffsets {
    /// Reads the offsets of the partitions in `local`, which is the broker's own copy. The earlier instances must have
    /// been fenced.
    ///
    /// The higher offset counts. The local copy lags after a crash, and Kafka deletes the remote one after seven days
    /// without a commit. A reset lowers both, because the runtime repeats it until both are stored.
    pub(super) fn read(
        remote: &mut Remote,
        name: &str,
        topic: TopicName,
        local: SortedMap<TopicIdPartition, Offset>,
    ) -> Result<Self, ConnectorError> {
        let mut this = Self {
            name: name.into(),
            anchor: TopicPartition { topic, partition: 0 },
            offsets: local,
            behind: SortedMap::new(),
            fingerprints: SortedMap::new(),
            is_found: false,
        };
        let (mut index, mut count) = (0, 1);
        while index < count {
            let group = this.group(index);
            let committed = remote.retry(|client| client.committed_with_metadata(&group, Some(&this.anchor)))?;
            let Some((.., metadata)) = committed.first() else { break };
            count = this.merge(metadata).ok_or_else(|| {
                ConnectorError::fatal(format!(
                    "the remote group {group} has offsets of another program; delete that group"
                ))
            })?;
            index += 1;
        }
        this.is_found = index >= count;
        Ok(this)
    }

    /// Applies the metadata of one group, and returns the number of groups.
    fn merge(&mut self, metadata: &str) -> Option<usize> {
        let (count, entries) = metadata.split_once(';')?;
        let mut previous = None;
        for entry in entries.split_terminator(';') {
            let (topic, rest) = entry.split_once(':')?;
            let (partition, offset) = rest.split_once(':')?;
            let place = (TopicId(u128::from_str_radix(topic, 16).ok()?), partition.parse().ok()?);
            let offset = offset.parse().ok()?;
            if let Some(previous) = previous.replace(place).filter(|_| place.1 == FINGERPRINT) {
                self.fingerprints.insert(previous, Fingerprint { offset, checksum: place.0.0.try_into().ok()? });
            }
            match self.offsets.get_mut(&place) {
                Some(local) if offset < *local => _ = self.behind.insert(place, offset),
                Some(local) => *local = offset,
                None => {}
            }
        }
        count.parse().ok()
    }

    /// Adds the offsets, changed by `next`, to the open transaction, and commits it.
    pub(super) fn commit(
        &mut self,
        remote: &mut Remote,
        transactions: &mut Transactions,
        next: &[SinkOffset],
        context: &Context,
    ) -> Result<(), ConnectorError> {
        for next in next {
            let place = (next.topic_id, next.partition);
            self.offsets.insert(place, next.offset);
            self.fingerprints.remove(&place);
            self.fingerprints.extend(context.fingerprint(next).map(|last| (place, last)));
        }
        let entry = |(place @ (topic, partition), offset): (&TopicIdPartition, &Offset)| {
            let last = self.fingerprints.get(place).map(|it| format!("{:x}:{FINGERPRINT}:{};", it.checksum, it.offset));
            format!("{topic}:{partition}:{offset};{}", last.unwrap_or_default())
        };
        let entries: Vec<String> = self.offsets.iter().map(entry).collect();
        for (index, chunk) in entries.chunks(ENTRIES_MAX).enumerate() {
            let (group, metadata) =
                (self.group(index), format!("{};{}", entries.len().div_ceil(ENTRIES_MAX), chunk.concat()));
            remote.retry(|client| transactions.commit_offset(client, &group, (&self.anchor, 0), &metadata))?;
        }
        Ok(remote.retry(|client| transactions.end(client, true))?)
    }

    fn group(&self, index: usize) -> String {
        if index == 0 { self.name.clone() } else { format!("{}.{index}", self.name) }
    }
}
