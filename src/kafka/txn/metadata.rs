//! The metadata of one transactional ID, and its changelog encoding (F-23).

use std::sync::Arc;
use std::time::Duration;

use crate::broker::group::offset_record::{Key, TransactionKey};
use crate::broker::state_store::changelog::RecordDecodeError;
use crate::common::byte_reader::ByteReader;
use crate::common::sorted::SortedMap;
use crate::common::types::{LeaderEpoch, Offset, Timestamp, TopicId, TopicIdPartition};
use crate::platform::sync::plain::Mutex;

/// Maximum transaction timeout. Kafka's `transaction.max.timeout.ms`.
pub(crate) const TRANSACTION_TIMEOUT_MAX: Duration = Duration::from_secs(15 * 60);

/// The transactional ID, producer ID and epoch that a request presents.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerIdAndEpoch<'a> {
    pub(crate) name: &'a str,
    pub(crate) id: i64,
    pub(crate) epoch: i16,
}

/// The state of a producer's latest transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TransactionState {
    /// The producer has not started a transaction since it was initialized.
    Fresh = 0,
    Open = 1,
    /// The commit is decided and will be completed, even after a crash. Kafka's `PrepareCommit`.
    Committing = 2,
    Aborting = 3,
    Committed = 4,
    Aborted = 5,
}

impl TransactionState {
    /// Kafka's names of the states, in the order of the variants. The last two states are never stored.
    pub(crate) const NAMES: [&str; 8] = [
        "Empty",
        "Ongoing",
        "PrepareCommit",
        "PrepareAbort",
        "CompleteCommit",
        "CompleteAbort",
        "Dead",
        "PrepareEpochFence",
    ];

    pub(crate) fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// A consumer group offset that was sent as part of a transaction. It takes effect only if the transaction commits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PendingCommit {
    /// The offset as the client sent it, which may be negative (F-43).
    pub(crate) offset: i64,
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    pub(crate) metadata: String,
}

/// The coordinator's state for one transactional ID.
#[derive(Clone, Debug)]
pub(crate) struct TransactionMetadata {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
    pub(crate) timeout: Duration,
    pub(crate) stage: TransactionState,
    pub(crate) began: Timestamp,
    /// The transaction's partitions, each with a lower bound on the offsets that the transaction has written there.
    pub(crate) partitions: SortedMap<TopicIdPartition, Offset>,
    /// Pending offset commits, by group and partition.
    pub(crate) commits: SortedMap<(String, TopicIdPartition), PendingCommit>,
    /// The producer ID and epoch from before the last epoch bump, kept until the next transaction starts. They identify
    /// a retried request whose first response was lost, and a producer that may continue after a timeout.
    pub(crate) before: Option<(i64, i16)>,
    /// Lock held by the thread that is completing the transaction.
    pub(crate) ending: Arc<Mutex<()>>,
}

const VERSION: u16 = 2; // F-23
/// Format version of a persisted `TransactionMetadata` that does not have the producer ID and epoch from before the
/// last epoch bump.
const PLAIN_VERSION: u16 = 1; // F-23
const NO_EPOCH: LeaderEpoch = -1;

impl TransactionMetadata {
    pub(crate) fn new(id: i64, epoch: i16, timeout: Duration) -> Self {
        Self {
            id,
            epoch,
            timeout,
            stage: TransactionState::Fresh,
            began: Timestamp(0),
            partitions: SortedMap::new(),
            commits: SortedMap::new(),
            before: None,
            ending: Arc::default(),
        }
    }

    /// Returns whether a transaction is open, or is in the middle of committing or aborting.
    pub(crate) fn is_in_progress(&self) -> bool {
        matches!(self.stage, TransactionState::Open | TransactionState::Committing | TransactionState::Aborting)
    }

    /// Returns the identity under which the offsets table ranks the transaction's pending offsets.
    pub(crate) fn key(&self) -> TransactionKey {
        TransactionKey { producer_id: self.id, began: self.began }
    }

    /// Returns the keys of the transaction's pending offsets.
    pub(crate) fn commit_keys(&self) -> Vec<Key> {
        self.commits.keys().map(|(group, (topic, partition))| Key::new(*topic, *partition, group)).collect()
    }

    /// Returns the time at which the transaction times out.
    pub(crate) fn deadline(&self) -> Timestamp {
        let timeout = i64::try_from(self.timeout.as_millis()).unwrap_or(i64::MAX);
        Timestamp(self.began.0.saturating_add(timeout))
    }

    /// Encodes the metadata as the value of a transaction changelog record (format rule F-23).
    pub(crate) fn encode(&self) -> Vec<u8> {
        let version = if self.before.is_some() { VERSION } else { PLAIN_VERSION };
        let mut bytes = version.to_le_bytes().to_vec();
        bytes.extend(self.id.to_le_bytes());
        bytes.extend(self.epoch.to_le_bytes());
        bytes.extend((self.timeout.as_millis() as u64).to_le_bytes()); // the timeout came from an i32 of milliseconds
        bytes.push(self.stage as u8);
        bytes.extend(self.began.0.to_le_bytes());
        bytes.extend((self.partitions.len() as u32).to_le_bytes());
        for (place, from) in &self.partitions {
            put_place(&mut bytes, *place);
            bytes.extend(from.to_le_bytes());
        }
        bytes.extend((self.commits.len() as u32).to_le_bytes());
        for ((group, place), commit) in &self.commits {
            put_text(&mut bytes, group);
            put_place(&mut bytes, *place);
            bytes.extend(commit.offset.to_le_bytes());
            bytes.extend(commit.leader_epoch.unwrap_or(NO_EPOCH).to_le_bytes());
            put_text(&mut bytes, &commit.metadata);
        }
        if let Some((id, epoch)) = self.before {
            bytes.extend(id.to_le_bytes());
            bytes.extend(epoch.to_le_bytes());
        }
        bytes
    }

    /// Decodes the metadata from the value of a transaction changelog record (format rule F-23).
    ///
    /// # Errors
    /// [`RecordDecodeError`] if the value is malformed or has an unsupported version.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, RecordDecodeError> {
        let mut reader = ByteReader::new(bytes);
        let malformed = RecordDecodeError::Malformed("the value is not valid transaction metadata");
        match reader.u16().ok_or(malformed)? {
            version @ PLAIN_VERSION..=VERSION => decode_producer(reader, version).ok_or(malformed),
            found => Err(RecordDecodeError::Version { found, supported: VERSION }),
        }
    }
}

pub(crate) fn put_place(bytes: &mut Vec<u8>, (topic, partition): TopicIdPartition) {
    bytes.extend(topic.0.to_le_bytes());
    bytes.extend(partition.to_le_bytes());
}

fn put_text(bytes: &mut Vec<u8>, text: &str) {
    bytes.extend((text.len() as u32).to_le_bytes());
    bytes.extend(text.as_bytes());
}

pub(super) fn decode_place(reader: &mut ByteReader<'_>) -> Option<TopicIdPartition> {
    Some((TopicId(reader.u128()?), reader.u32()?))
}

fn decode_producer(mut reader: ByteReader<'_>, version: u16) -> Option<TransactionMetadata> {
    let (id, epoch) = (reader.i64()?, reader.i16()?);
    let timeout = Duration::from_millis(reader.u64()?);
    let stage = reader.u8()?;
    let stages = [
        TransactionState::Fresh,
        TransactionState::Open,
        TransactionState::Committing,
        TransactionState::Aborting,
        TransactionState::Committed,
        TransactionState::Aborted,
    ];
    let stage = *stages.get(usize::from(stage))?;
    let began = Timestamp(reader.i64()?);
    let mut producer = TransactionMetadata { stage, began, ..TransactionMetadata::new(id, epoch, timeout) };
    for _ in 0..reader.u32()? {
        producer.partitions.insert(decode_place(&mut reader)?, reader.u64()?);
    }
    for _ in 0..reader.u32()? {
        let key = (reader.prefixed_text()?.into(), decode_place(&mut reader)?);
        let offset = reader.i64()?;
        let leader_epoch = Some(reader.i32()?).filter(|epoch| *epoch != NO_EPOCH);
        producer.commits.insert(key, PendingCommit { offset, leader_epoch, metadata: reader.prefixed_text()?.into() });
    }
    if version > PLAIN_VERSION {
        producer.before = Some((reader.i64()?, reader.i16()?));
    }
    reader.is_empty().then_some(producer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_round_trips_and_rejects_truncation() {
        let mut producer = TransactionMetadata::new(7, 3, Duration::from_secs(60));
        (producer.stage, producer.began) = (TransactionState::Committing, Timestamp(-5));
        producer.partitions.insert((TopicId(9), 2), 77);
        let commit = PendingCommit { offset: 5, leader_epoch: Some(0), metadata: "m".into() };
        producer.commits.insert(("g".into(), (TopicId(8), 1)), commit);
        let bytes = producer.encode(); // F-23
        let read = TransactionMetadata::decode(&bytes).expect("valid encoding");
        assert_eq!(format!("{read:?}"), format!("{producer:?}"));
        assert_eq!(bytes[..12], [1, 0, 7, 0, 0, 0, 0, 0, 0, 0, 3, 0], "version, id, epoch");
        let renewed = TransactionMetadata { before: Some((6, i16::MAX)), ..producer };
        let more = renewed.encode();
        assert_eq!(TransactionMetadata::decode(&more).expect("valid encoding").before, renewed.before);
        assert_eq!((more[0], more.len()), (2, bytes.len() + 10), "F-23");
        for whole in [bytes, more] {
            (0..whole.len()).for_each(|len| _ = TransactionMetadata::decode(&whole[..len]).expect_err("truncated"));
        }
        let later = TransactionMetadata::decode(&[3, 0]).expect_err("a later version");
        assert_eq!(later, RecordDecodeError::Version { found: 3, supported: 2 });
    }
}
