//! A consumed record that owns its bytes.

use std::ops::Deref;

use crate::clients::consumer::batch::ConsumerRecord;
use crate::common::record::OwnedRecord;
use crate::common::types::{Offset, PartitionId, TopicName, TopicPartition};

/// A copy of a consumed record, with its topic, partition and offset. It can outlive its batch and move to another task.
/// Dereferences to [`OwnedRecord`] for the headers and the timestamp.
///
/// ```
/// use headwater::{Broker, OwnedConsumerRecord, Record, Start};
/// # fn main() -> headwater::Result<()> {
/// let orders = Broker::in_memory()?.topic("orders").create()?;
/// orders.producer()?.produce(Record::new("paid"))?;
/// let mut consumer = orders.consumer(Start::Earliest).build()?;
/// let batch = consumer.poll(std::time::Duration::ZERO)?.expect("one record");
/// let kept: Vec<OwnedConsumerRecord> = batch.iter().map(Into::into).collect();
/// drop(consumer);
/// assert_eq!((kept[0].topic().as_str(), kept[0].offset(), kept[0].value()), ("orders", 0, &b"paid"[..]));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnedConsumerRecord {
    partition: TopicPartition,
    offset: Offset,
    record: OwnedRecord,
}

impl OwnedConsumerRecord {
    /// Returns the name of the record's topic.
    pub fn topic(&self) -> &TopicName {
        &self.partition.topic
    }

    /// Returns the record's partition.
    pub fn partition(&self) -> PartitionId {
        self.partition.partition
    }

    /// Returns the record's topic and partition, in the form that seeks and commits take.
    pub fn topic_partition(&self) -> &TopicPartition {
        &self.partition
    }

    /// Returns the record's offset in its partition.
    pub fn offset(&self) -> Offset {
        self.offset
    }

    /// Returns the record's key, if it has one.
    pub fn key(&self) -> Option<&[u8]> {
        self.record.key.as_deref()
    }

    /// Returns the record's value. A tombstone has an empty value; use [`is_tombstone`](Self::is_tombstone) to
    /// distinguish the two.
    pub fn value(&self) -> &[u8] {
        self.record.value.as_deref().unwrap_or_default()
    }

    /// Returns whether the record's value is null.
    pub fn is_tombstone(&self) -> bool {
        self.record.value.is_none()
    }

    /// Returns the key, value, headers and timestamp without copying them.
    pub fn into_record(self) -> OwnedRecord {
        self.record
    }
}

impl Deref for OwnedConsumerRecord {
    type Target = OwnedRecord;

    fn deref(&self) -> &OwnedRecord {
        &self.record
    }
}

impl ConsumerRecord<'_> {
    /// Copies the record together with its topic, partition and offset, so that it can outlive its batch.
    pub fn detach(&self) -> OwnedConsumerRecord {
        let partition = TopicPartition { topic: self.topic().clone(), partition: self.partition() };
        OwnedConsumerRecord { partition, offset: self.offset(), record: self.to_owned_record() }
    }
}

impl From<ConsumerRecord<'_>> for OwnedConsumerRecord {
    fn from(record: ConsumerRecord<'_>) -> Self {
        record.detach()
    }
}
