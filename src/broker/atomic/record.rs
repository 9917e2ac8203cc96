//! The records of the redo log of atomic batches, and the tag on the record batches that belong to one (format rule
//! F-50).

use crate::batch::BatchView;
use crate::batch::header::{BASE_SEQUENCE_AT, BatchHeader, PRODUCER_EPOCH_AT, put_field, reseal};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::common::byte_reader::ByteReader;
use crate::common::types::{Offset, TopicId, TopicIdPartition};

pub(super) const VERSION: u16 = 1;
const PREPARED: u8 = 0;
const APPLYING: u8 = 1;
const FINISHED: u8 = 2;
/// The producer epoch of a tagged batch. Kafka ignores the epoch and the sequence of a batch without a producer ID.
const TAG_EPOCH: i16 = 0x4857;

/// A partition that an atomic batch writes to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Target {
    pub(super) partition: TopicIdPartition,
    /// The partition's durable offset when the batch was prepared. The tagged batches lie at or after it.
    pub(super) from: Offset,
}

/// Everything that is needed to finish an atomic batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    /// The changelog whose tagged batch commits the atomic batch. Without one, the plan itself commits it.
    pub(super) changelog: Option<Target>,
    /// The record batches of each partition, in order.
    pub(super) outputs: Vec<(Target, Vec<PartitionBatch>)>,
}

impl Plan {
    pub(super) fn targets(&self) -> impl Iterator<Item = Target> {
        self.changelog.into_iter().chain(self.outputs.iter().map(|(target, _)| *target))
    }
}

/// A record of the redo log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum RedoRecord {
    /// A new atomic batch. The record's offset is its ID.
    Prepared(Plan),
    /// Outputs are about to be appended. Recovery ignores this; a backup sees the log grow.
    Applying,
    /// The atomic batches with these IDs, in ascending order, are durable in all their partitions or were never committed.
    Finished(Vec<Offset>),
}

impl RedoRecord {
    /// Returns the record's key and value.
    pub(super) fn encode(&self) -> (Vec<u8>, Vec<u8>) {
        let mut value = Vec::new();
        let kind = match self {
            Self::Prepared(Plan { changelog, outputs }) => {
                value.push(u8::from(changelog.is_some()));
                changelog.iter().for_each(|target| target.encode(&mut value));
                for (target, batches) in outputs {
                    target.encode(&mut value);
                    value.extend((batches.len() as u32).to_le_bytes());
                    for PartitionBatch { batch, .. } in batches {
                        value.extend((batch.len() as u32).to_le_bytes());
                        value.extend_from_slice(batch);
                    }
                }
                PREPARED
            }
            Self::Applying => APPLYING,
            Self::Finished(ids) => {
                value.extend(ids.iter().flat_map(|id| id.to_le_bytes()));
                FINISHED
            }
        };
        ([&VERSION.to_le_bytes()[..], &[kind]].concat(), value)
    }

    /// Decodes a record from its value and the part of its key after the version. Returns `None` if it is malformed.
    pub(super) fn decode(kind: &[u8], value: &[u8]) -> Option<Self> {
        let value = &mut ByteReader::new(value);
        match kind {
            [PREPARED] => {
                let changelog = match value.array()? {
                    [0] => None,
                    [1] => Some(Target::decode(value)?),
                    _ => return None,
                };
                Some(Self::Prepared(Plan { changelog, outputs: until_end(value, decode_output)? }))
            }
            [APPLYING] => Some(Self::Applying),
            [FINISHED] => until_end(value, ByteReader::u64).filter(|ids| ids.is_sorted()).map(Self::Finished),
            _ => None,
        }
    }
}

fn until_end<'a, T>(reader: &mut ByteReader<'a>, one: impl Fn(&mut ByteReader<'a>) -> Option<T>) -> Option<Vec<T>> {
    std::iter::from_fn(|| (!reader.is_empty()).then(|| one(reader))).collect()
}

fn decode_output(reader: &mut ByteReader<'_>) -> Option<(Target, Vec<PartitionBatch>)> {
    let (target, count) = (Target::decode(reader)?, reader.u32()?);
    let decode_batch = |_| {
        let len = reader.u32()? as usize;
        let batch = BatchView::parse(reader.bytes(len)?).ok().filter(|batch| batch.bytes().len() == len)?;
        let (count, max_timestamp) = (batch.header().records_count, batch.header().max_timestamp.0);
        let batch =
            PartitionBatch { place: target.partition, count, max_timestamp, batch: batch.bytes().to_vec().into() };
        batch.is_plain().then_some(batch)
    };
    Some((target, (0..count).map(decode_batch).collect::<Option<_>>()?))
}

impl Target {
    fn encode(&self, out: &mut Vec<u8>) {
        let (topic, partition) = self.partition;
        out.extend(topic.0.to_le_bytes());
        out.extend(partition.to_le_bytes());
        out.extend(self.from.to_le_bytes());
    }

    fn decode(reader: &mut ByteReader<'_>) -> Option<Self> {
        let topic = TopicId(u128::from_le_bytes(reader.array()?));
        Some(Self { partition: (topic, reader.u32()?), from: reader.u64()? })
    }
}

fn tag_sequence(id: Offset) -> i32 {
    (id % (1 << 31)) as i32
}

/// Marks `batch` as a part of the atomic batch `id`.
pub(super) fn tag(batch: &mut [u8], id: Offset) {
    put_field(batch, PRODUCER_EPOCH_AT, TAG_EPOCH.to_be_bytes());
    put_field(batch, BASE_SEQUENCE_AT, tag_sequence(id).to_be_bytes());
    reseal(batch);
}

/// Returns whether a record batch is a part of the atomic batch `id`.
pub(super) fn has_tag(header: &BatchHeader, id: Offset) -> bool {
    header.producer_id < 0 && (header.producer_epoch, header.base_sequence) == (TAG_EPOCH, tag_sequence(id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::BatchBuilder;
    use crate::common::record::Record;
    use crate::common::types::Timestamp;

    #[test]
    fn records_have_the_documented_layout_and_cut_ones_do_not_panic() {
        let mut builder = BatchBuilder::new();
        builder.push(&Record::new("v"), Timestamp(7)).expect("taken");
        let target = |topic, from| Target { partition: (TopicId(topic), 3), from };
        let batch = PartitionBatch::new(target(2, 9).partition, &mut builder);
        let stored = |topic, from| [&[topic][..], &[0; 15], &[3, 0, 0, 0, from], &[0; 7]].concat();
        let counts = [1, 0, 0, 0, batch.batch.len() as u8, 0, 0, 0];
        let layout = [&[1][..], &stored(1, 8), &stored(2, 9), &counts, &batch.batch].concat();
        let plan = Plan { changelog: Some(target(1, 8)), outputs: vec![(target(2, 9), vec![batch])] };
        for (record, kind, value) in [
            (RedoRecord::Prepared(plan), 0, layout),
            (RedoRecord::Applying, 1, Vec::new()),
            (RedoRecord::Finished(vec![5]), 2, vec![5, 0, 0, 0, 0, 0, 0, 0]),
        ] {
            assert_eq!(record.encode(), (vec![1, 0, kind], value.clone()));
            assert_eq!(RedoRecord::decode(&[kind], &value).as_ref(), Some(&record));
            (0..value.len())
                .for_each(|len| assert_ne!(RedoRecord::decode(&[kind], &value[..len]).as_ref(), Some(&record)));
        }
    }
}
