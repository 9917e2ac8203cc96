//! Partitioning: by key hash, compatible with Kafka's Java client, or by a custom partitioner.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::broker::topic::handle::Topic;
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::{PartitionId, TopicName};

/// Chooses the partition for a record that does not specify one.
///
/// The producer calls it once per record, on the sending thread, before encoding. It must be fast and must not send
/// records. If it panics, the send fails with `Error::Panicked` and has no effect.
///
/// ```
/// use headwater::{KeyPartitioner, PartitionId, Partitioner, Record, TopicName};
///
/// /// Partition 0 is reserved for urgent records; keys share the rest.
/// #[derive(Debug)]
/// struct UrgentFirst;
///
/// impl Partitioner for UrgentFirst {
///     fn partition(&self, topic: &TopicName, record: &Record<'_>, partitions: u32) -> Option<PartitionId> {
///         if partitions == 1 || record.headers().iter().any(|header| header.name == "urgent") {
///             return Some(0);
///         }
///         KeyPartitioner.partition(topic, record, partitions - 1).map(|partition| partition + 1)
///     }
/// }
///
/// let topic = TopicName::new("orders")?;
/// let urgent = Record::new(b"fire").header("urgent", b"");
/// assert_eq!(UrgentFirst.partition(&topic, &urgent, 8), Some(0));
/// let keyed = Record::new(b"paid").key(b"customer-9");
/// assert_ne!(UrgentFirst.partition(&topic, &keyed, 8), Some(0));
/// // For a record without a key, the producer chooses the partition.
/// assert_eq!(UrgentFirst.partition(&topic, &Record::new(b"paid"), 8), None);
/// # Ok::<(), headwater::Error>(())
/// ```
#[doc(alias = "partitioner.class")]
pub trait Partitioner: Send + Sync + fmt::Debug + 'static {
    /// Returns the partition for `record`, in `0..partitions`. `partitions` is at least 1.
    ///
    /// Return `None` to use sticky partitioning: each producer and clone starts at a random partition, and moves to the
    /// next after each batch. That spreads records evenly and keeps batches large. An out-of-range result fails the send
    /// with `Error::UnknownPartition`.
    fn partition(&self, topic: &TopicName, record: &Record<'_>, partitions: u32) -> Option<PartitionId>;
}

impl Topic {
    /// Returns the partition to which [`KeyPartitioner`] and Kafka's Java client send records with this key.
    ///
    /// Adding partitions changes the result for most keys, and their earlier records stay where they are. With a custom
    /// partitioner, use [`Producer::partition_for`](crate::Producer::partition_for).
    ///
    /// ```
    /// use headwater::{Broker, Record};
    /// let orders = Broker::in_memory()?.topic("orders").partitions(10).create()?;
    /// let sent = orders.producer()?.produce(Record::new("paid").key("customer-9"))?;
    /// assert_eq!(orders.partition_for_key("customer-9"), sent.partition);
    /// # Ok::<(), headwater::Error>(())
    /// ```
    #[doc(alias = "murmur2")]
    pub fn partition_for_key(&self, key: impl AsRef<[u8]>) -> PartitionId {
        key_partition(key.as_ref(), self.partition_count())
    }
}

/// Returns the record's explicit partition, or else the partitioner's choice. That partition may not exist.
///
/// # Errors
/// Returns [`Error::Panicked`] if the partitioner panics.
#[inline(always)]
pub(super) fn partition_for(
    partitioner: Option<&dyn Partitioner>,
    topic: &Topic,
    record: &Record<'_>,
) -> Result<Option<PartitionId>> {
    match record.partition {
        // Counting the partitions would be most of the default partitioner's work for such a record.
        None if partitioner.is_none() && record.key.is_none() => Ok(None),
        None => call_partitioner(partitioner, topic.name(), record, topic.partition_count()),
        explicit => Ok(explicit),
    }
}

/// Calls a custom partitioner, or [`KeyPartitioner`] if there is none, and catches its panics. This is unwind-safe: the
/// partitioner owns its state, and the producer has not changed anything yet.
///
/// # Errors
/// Returns [`Error::Panicked`] if the partitioner panics.
#[inline]
fn call_partitioner(
    partitioner: Option<&dyn Partitioner>,
    topic: &TopicName,
    record: &Record<'_>,
    partitions: u32,
) -> Result<Option<PartitionId>> {
    debug_assert!(partitions > 0, "topic {topic} with {partitions} partitions");
    let Some(partitioner) = partitioner else { return Ok(KeyPartitioner.partition(topic, record, partitions)) };
    let ask = || partitioner.partition(topic, record, partitions);
    catch_unwind(AssertUnwindSafe(ask)).map_err(|_| Error::Panicked { what: "the partitioner" })
}

/// The default partitioner. Records with the same key go to the same partition, and records without a key use sticky
/// partitioning.
///
/// It computes the same partition as Kafka's Java client (murmur2 of the key with the sign bit cleared, modulo the
/// partition count), so native and Java producers agree. An empty key is hashed like any other key. Adding partitions
/// changes the partition of most keys.
///
/// ```
/// use headwater::{KeyPartitioner, Partitioner, Record, TopicName};
/// let topic = TopicName::new("orders")?;
/// assert_eq!(KeyPartitioner.partition(&topic, &Record::new(b"paid").key(b"foobar"), 10), Some(6));
/// assert_eq!(KeyPartitioner.partition(&topic, &Record::new(b"paid"), 10), None);
/// # Ok::<(), headwater::Error>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyPartitioner;

impl Partitioner for KeyPartitioner {
    #[inline]
    fn partition(&self, _topic: &TopicName, record: &Record<'_>, partitions: u32) -> Option<PartitionId> {
        debug_assert!(partitions > 0, "a topic with {partitions} partitions");
        record.key_bytes().map(|key| key_partition(key, partitions))
    }
}

#[inline]
fn key_partition(key: &[u8], partitions: u32) -> PartitionId {
    if partitions == 1 {
        return 0;
    }
    // Kafka's `toPositive`: the absolute value would fail for i32::MIN.
    (murmur2(key).cast_unsigned() & 0x7fff_ffff) % partitions
}

/// MurmurHash2 (Austin Appleby, 32 bits, little-endian) with the seed of Kafka's Java client.
pub(crate) fn murmur2(bytes: &[u8]) -> i32 {
    const SEED: u32 = 0x9747_b28c;
    const M: u32 = 0x5bd1_e995;

    let (words, tail) = bytes.as_chunks::<4>();
    // Java's lengths are 32 bits wide. A longer key cannot be sent, so the cast is lossless.
    let mut hash = SEED ^ bytes.len() as u32;
    for &word in words {
        let mut word = u32::from_le_bytes(word).wrapping_mul(M);
        word ^= word >> 24;
        hash = hash.wrapping_mul(M) ^ word.wrapping_mul(M);
    }
    if !tail.is_empty() {
        let mut last = [0; 4];
        last[..tail.len()].copy_from_slice(tail);
        hash = (hash ^ u32::from_le_bytes(last)).wrapping_mul(M);
    }
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(M);
    (hash ^ hash >> 15).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_hash_as_in_the_java_client() {
        // Kafka's org.apache.kafka.common.utils.UtilsTest, and the empty key as the Java client hashes it.
        let cases: [(&[u8], i32); 8] = [
            (b"21", -973_932_308),
            (b"foobar", -790_332_482),
            (b"a-little-bit-long-string", -985_981_536),
            (b"a-little-bit-longer-string", -1_486_304_829),
            (b"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            (b"abc", 479_470_107),
            (&[12, 42, 56, 24, 109, 111], 274_204_207),
            (b"", 275_646_681),
        ];
        for (key, hash) in cases {
            assert_eq!(murmur2(key), hash, "murmur2 of {:?}", String::from_utf8_lossy(key));
        }
    }

    #[test]
    fn key_partition_matches_java_client_including_negative_hashes() {
        let topic = TopicName::new("orders").expect("a good name");
        let partition_of = |key: &[u8], n| KeyPartitioner.partition(&topic, &Record::new(b"").key(key), n);
        // UtilsTest and kafkautil: the hashes above without their sign bit.
        assert_eq!(partition_of(b"21", 1000), Some(1_173_551_340 % 1000));
        assert_eq!(partition_of(b"foobar", 10), Some(1_357_151_166 % 10));
        assert_eq!(partition_of(b"abc", 7), Some(479_470_107 % 7));
        assert_eq!(partition_of(b"foobar", 1), Some(0));
        assert_eq!(KeyPartitioner.partition(&topic, &Record::new(b"x"), 10), None, "a record without a key");
    }
}
