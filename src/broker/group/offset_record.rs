//! Encoding and decoding of the records in the committed-offsets changelog (format rules F-16, F-43, F-67 and F-82).

use std::sync::Arc;

use crate::broker::state_store::changelog::{Change, RecordDecodeError, after_version};
use crate::common::byte_reader::ByteReader;
use crate::common::types::{LeaderEpoch, Offset, PartitionId, Timestamp, TopicId};

const COMMIT_KEY: u16 = 1; // F-16
const ALIVE_KEY: u16 = 2; // F-16
const KAFKA_GROUP_KEY: u16 = 3; // F-67
const KAFKA_GROUP_VALUE: u16 = 1; // F-67
const PARTITION_COUNT_KEY: u16 = 4; // F-82
const PARTITION_COUNT_VALUE: u16 = 1; // F-82
const COMMIT_VALUE_BARE: u16 = 1; // F-16: written by format version 1, and still readable
const COMMIT_VALUE: u16 = 2; // F-16
const ALIVE_VALUE: u16 = 1; // F-16
const NO_EPOCH: LeaderEpoch = -1; // F-16
/// The first characters of the group names under which other records are stored as group records. Older releases
/// preserve such records without interpreting them.
const RESUME_TAG: char = '\0'; // F-16
const NEGATIVE_TAG: char = '\u{1}'; // F-43
const PENDING_TAG: char = '\u{2}'; // F-43

/// Stands for the partition in the resume point of a whole topic. Its offset is the topic's partition count when the group started.
pub(crate) const WHOLE_TOPIC: PartitionId = PartitionId::MAX;

/// Key of a committed offset. It sorts by partition first, so all groups' commits for one partition are adjacent.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Key {
    pub(crate) topic: TopicId,
    pub(crate) partition: PartitionId,
    pub(crate) group: Arc<str>,
}

impl Key {
    pub(crate) fn new(topic: TopicId, partition: PartitionId, group: &str) -> Self {
        Self { topic, partition, group: group.into() }
    }
}

/// A committed offset with its leader epoch, metadata and timestamp.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Committed {
    /// The next offset that the group will process, or 0 if the commit is negative.
    pub(crate) offset: Offset,
    /// The negative offset that a Kafka client committed. Only Kafka clients can read it back.
    pub(crate) negative: Option<i64>,
    pub(crate) leader_epoch: Option<LeaderEpoch>,
    pub(crate) metadata: String,
    pub(crate) committed_at: Timestamp,
}

/// The identity of one transaction of a Kafka producer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct TransactionKey {
    pub(crate) producer_id: i64,
    pub(crate) began: Timestamp,
}

/// A resume point: the offset at which a group continues in a partition for which it has no committed offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Resume {
    /// The offset at which the group continues. It is at most `i64::MAX`, like every offset.
    pub(crate) offset: Offset,
    /// Whether the offset comes from an expired commit. Otherwise it is the offset at which the group first started
    /// consuming the partition.
    pub(crate) is_expired: bool,
}

/// One record of the committed-offsets changelog. It replaces any earlier record with the same key.
///
/// `Resume`, `Negative` and `Pending` share the key type of `Alive`, and are told apart by a prefix of the name (F-16).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Entry {
    /// A group's committed offset in a partition. `None` deletes it.
    Commit { key: Key, committed: Option<Committed> },
    /// The time until which a group counts as active, which delays the expiry of its offsets. `None` deletes the
    /// record.
    Alive { group: Arc<str>, until: Option<Timestamp> },
    /// The offset at which a group continues in a partition without a commit. `None` deletes the record.
    Resume { key: Key, resume: Option<Resume> },
    /// A negative commit, which applies only if the key has no `Commit`. `None` deletes it.
    Negative { key: Key, committed: Option<Committed> },
    /// The rank of an offset that a transaction has sent but not committed yet. A later offset has a higher rank, and 0
    /// means that it has been superseded. `None` deletes the record.
    Pending { key: Key, transaction: TransactionKey, rank: Option<u64> },
    /// A client record, for which a coordinator of the previous release would expire the group's offsets. It is only read and
    /// deleted, which is what `false` does.
    KafkaGroup { group: Arc<str>, is_set: bool },
}

impl Entry {
    /// Encodes the entry as a changelog key and value.
    pub(crate) fn encode(&self) -> Change {
        match self {
            Self::Commit { key, committed } => {
                Change { key: commit_key(key), value: committed.as_ref().map(commit_value) }
            }
            Self::Alive { group, until } => Change { key: alive_key(group), value: until.map(alive_value) },
            Self::Resume { key: Key { topic, partition: WHOLE_TOPIC, group }, resume } => Change {
                key: [&PARTITION_COUNT_KEY.to_le_bytes()[..], &topic.0.to_le_bytes(), group.as_bytes()].concat(),
                value: resume.map(|it| [&PARTITION_COUNT_VALUE.to_le_bytes()[..], &it.offset.to_le_bytes()].concat()),
            },
            Self::Resume { key, resume } => {
                let name = format!("{RESUME_TAG}{}", key_text(key));
                let number =
                    |it: Resume| if it.is_expired { it.offset.cast_signed() } else { !it.offset.cast_signed() };
                Change { key: alive_key(&name), value: resume.map(number).map(Timestamp).map(alive_value) }
            }
            Self::Negative { key, committed } => Change {
                key: alive_key(&format!("{NEGATIVE_TAG}{}", key_text(key))),
                value: committed.as_ref().map(negative_value),
            },
            Self::Pending { key, transaction: TransactionKey { producer_id, began }, rank } => Change {
                key: alive_key(&format!("{PENDING_TAG}{producer_id:016x}{:016x}{}", began.0, key_text(key))),
                value: rank.map(|rank| alive_value(Timestamp(rank.cast_signed()))),
            },
            Self::KafkaGroup { group, is_set } => Change {
                key: [&KAFKA_GROUP_KEY.to_le_bytes()[..], group.as_bytes()].concat(),
                value: is_set.then(|| KAFKA_GROUP_VALUE.to_le_bytes().into()),
            },
        }
    }

    /// Decodes a record of the committed-offsets changelog. A commit in format version 1 has no timestamp, and gets
    /// `now`.
    ///
    /// # Errors
    /// [`RecordDecodeError`] if the record is malformed or has an unknown version.
    pub(crate) fn decode(key: &[u8], value: Option<&[u8]>, now: Timestamp) -> Result<Self, RecordDecodeError> {
        let mut key = ByteReader::new(key);
        match key.u16().ok_or(RecordDecodeError::Malformed("the key is too short to hold a version"))? {
            COMMIT_KEY => {
                let key = decode_commit_key(key)
                    .ok_or(RecordDecodeError::Malformed("the key is not a committed offset key"))?;
                let committed = value.map(|value| decode_commit_value(value, now)).transpose()?;
                Ok(Self::Commit { key, committed })
            }
            ALIVE_KEY => {
                let group = key.rest_text().ok_or(RecordDecodeError::Malformed("the group name is not valid UTF-8"))?;
                let until = value.map(decode_alive_value).transpose()?;
                Ok(if let Some(key) = group.strip_prefix(RESUME_TAG).and_then(decode_key_text) {
                    let resume = until.map(|Timestamp(number)| Resume {
                        offset: number.max(!number).cast_unsigned(),
                        is_expired: number >= 0,
                    });
                    Self::Resume { key, resume }
                } else if let Some(key) = group.strip_prefix(NEGATIVE_TAG).and_then(decode_key_text) {
                    Self::Negative { key, committed: value.map(|value| decode_negative_value(value, now)).transpose()? }
                } else if let Some((transaction, key)) = group.strip_prefix(PENDING_TAG).and_then(decode_pending_key) {
                    Self::Pending { key, transaction, rank: until.map(|Timestamp(rank)| rank.cast_unsigned()) }
                } else {
                    Self::Alive { group: group.into(), until }
                })
            }
            KAFKA_GROUP_KEY => {
                let group = key.rest_text().ok_or(RecordDecodeError::Malformed("the group name is not valid UTF-8"))?;
                let short = || RecordDecodeError::Malformed("the value is too short to hold a version");
                let value = value.map(|value| after_version(value, KAFKA_GROUP_VALUE, short())).transpose()?;
                Ok(Self::KafkaGroup { group: group.into(), is_set: value.is_some() })
            }
            PARTITION_COUNT_KEY => {
                let malformed = || RecordDecodeError::Malformed("the record is not a group's partition count");
                let topic = TopicId(key.u128().ok_or_else(malformed)?);
                let key = Key::new(topic, WHOLE_TOPIC, key.rest_text().ok_or_else(malformed)?);
                let count =
                    |value| after_version(value, PARTITION_COUNT_VALUE, malformed())?.u64().ok_or_else(malformed);
                let resume = value.map(count).transpose()?.map(|offset| Resume { offset, is_expired: false });
                Ok(Self::Resume { key, resume })
            }
            found => Err(RecordDecodeError::Version { found, supported: PARTITION_COUNT_KEY }),
        }
    }
}

/// Returns whether the group record of a group with this name could be mistaken for another kind of record.
pub(crate) fn is_reserved_name(group: &str) -> bool {
    group.starts_with([RESUME_TAG, NEGATIVE_TAG, PENDING_TAG])
}

/// Encodes the record key of a committed offset (format rule F-16): version, topic ID and partition, with the group
/// name in the remaining bytes.
fn commit_key(key: &Key) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(22 + key.group.len());
    bytes.extend_from_slice(&COMMIT_KEY.to_le_bytes());
    bytes.extend_from_slice(&key.topic.0.to_le_bytes());
    bytes.extend_from_slice(&key.partition.to_le_bytes());
    bytes.extend_from_slice(key.group.as_bytes());
    bytes
}

/// Encodes the record value of a committed offset (format rule F-16): version, offset, leader epoch and timestamp, with
/// the metadata in the remaining bytes.
fn commit_value(committed: &Committed) -> Vec<u8> {
    commit_fields(COMMIT_VALUE, committed.offset, committed)
}

/// Encodes the record value of a negative commit (format rule F-43). It starts like the value of a group record.
fn negative_value(committed: &Committed) -> Vec<u8> {
    commit_fields(ALIVE_VALUE, committed.negative.unwrap_or(-1).cast_unsigned(), committed)
}

fn commit_fields(version: u16, offset: u64, committed: &Committed) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(22 + committed.metadata.len());
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&offset.to_le_bytes());
    bytes.extend_from_slice(&committed.leader_epoch.unwrap_or(NO_EPOCH).to_le_bytes());
    bytes.extend_from_slice(&committed.committed_at.0.to_le_bytes());
    bytes.extend_from_slice(committed.metadata.as_bytes());
    bytes
}

/// Encodes the key of the record that marks a group as active and so delays the expiry of its offsets (format rule
/// F-16). The key is a version followed by the group name.
fn alive_key(group: &str) -> Vec<u8> {
    [&ALIVE_KEY.to_le_bytes()[..], group.as_bytes()].concat()
}

/// Encodes the value of the record that marks a group as active (format rule F-16): a version, then the time until
/// which the group counts as active for offset expiry.
fn alive_value(until: Timestamp) -> Vec<u8> {
    [&ALIVE_VALUE.to_le_bytes()[..], &until.0.to_le_bytes()].concat()
}

fn decode_commit_key(mut reader: ByteReader<'_>) -> Option<Key> {
    Some(Key::new(TopicId(reader.u128()?), reader.u32()?, reader.rest_text()?))
}

/// Encodes a key as part of a group name (format rule F-16): the topic ID and partition in hex, then the group name.
fn key_text(key: &Key) -> String {
    format!("{:032x}{:08x}{}", key.topic.0, key.partition, key.group)
}

fn decode_key_text(text: &str) -> Option<Key> {
    let (topic, rest) = text.split_at_checked(32)?;
    let (partition, group) = rest.split_at_checked(8)?;
    Some(Key::new(TopicId(u128::from_str_radix(topic, 16).ok()?), u32::from_str_radix(partition, 16).ok()?, group))
}

fn decode_pending_key(text: &str) -> Option<(TransactionKey, Key)> {
    let number = |digits| u64::from_str_radix(digits, 16).ok().map(u64::cast_signed);
    let (producer_id, rest) = text.split_at_checked(16)?;
    let (began, rest) = rest.split_at_checked(16)?;
    Some((
        TransactionKey { producer_id: number(producer_id)?, began: Timestamp(number(began)?) },
        decode_key_text(rest)?,
    ))
}

/// Decodes a negative commit. If an older release has rewritten the changelog, the value ends after the offset, and the
/// commit counts as made `now`.
fn decode_negative_value(value: &[u8], now: Timestamp) -> Result<Committed, RecordDecodeError> {
    let negative = Some(decode_alive_value(value)?.0.min(-1));
    let bare = Committed { offset: 0, negative, leader_epoch: None, metadata: String::new(), committed_at: now };
    let whole = value.get(2..).map(ByteReader::new).and_then(decode_commit_fields);
    Ok(whole.map_or(bare, |whole| Committed { offset: 0, negative, ..whole }))
}

fn decode_commit_value(value: &[u8], now: Timestamp) -> Result<Committed, RecordDecodeError> {
    let malformed = RecordDecodeError::Malformed("the value is not a committed offset");
    let mut reader = ByteReader::new(value);
    let committed = match reader.u16().ok_or(malformed)? {
        COMMIT_VALUE_BARE => reader.u64().map(|offset| Committed {
            offset,
            negative: None,
            leader_epoch: None,
            metadata: String::new(),
            committed_at: now,
        }),
        COMMIT_VALUE => decode_commit_fields(reader),
        found => return Err(RecordDecodeError::Version { found, supported: COMMIT_VALUE }),
    };
    committed.ok_or(malformed)
}

fn decode_commit_fields(mut reader: ByteReader<'_>) -> Option<Committed> {
    Some(Committed {
        offset: reader.u64()?,
        negative: None,
        leader_epoch: Some(reader.i32()?).filter(|epoch| *epoch != NO_EPOCH),
        committed_at: Timestamp(reader.i64()?),
        metadata: reader.rest_text()?.into(),
    })
}

fn decode_alive_value(value: &[u8]) -> Result<Timestamp, RecordDecodeError> {
    let malformed = RecordDecodeError::Malformed("the group activity record has no timestamp");
    after_version(value, ALIVE_VALUE, malformed)?.i64().map(Timestamp).ok_or(malformed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entries() -> impl Strategy<Value = Entry> {
        let key = (any::<u128>(), any::<u32>(), ".{0,9}");
        let key = key.prop_map(|(topic, partition, group)| Key::new(TopicId(topic), partition, &group));
        let committed = (any::<u64>(), proptest::option::of(0..i32::MAX), ".{0,9}", any::<i64>()).prop_map(
            |(offset, leader_epoch, metadata, ms)| Committed {
                offset,
                negative: None,
                leader_epoch,
                metadata,
                committed_at: Timestamp(ms),
            },
        );
        let commit =
            (key, proptest::option::of(committed)).prop_map(|(key, committed)| Entry::Commit { key, committed });
        let kafka_group =
            (".{0,9}", any::<bool>()).prop_map(|(group, is_set)| Entry::KafkaGroup { group: group.into(), is_set });
        let alive = ("[^\0-\x02]{0,9}", proptest::option::of(any::<i64>()))
            .prop_map(|(group, ms)| Entry::Alive { group: group.into(), until: ms.map(Timestamp) });
        prop_oneof![commit, alive, kafka_group]
    }

    proptest! {
        #[test]
        fn entry_round_trips_through_encoding(entry in entries()) {
            let Change { key, value } = entry.encode();
            prop_assert_eq!(Entry::decode(&key, value.as_deref(), Timestamp(7)), Ok(entry));
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(
            key in proptest::collection::vec(any::<u8>(), 0..40),
            value in proptest::option::of(proptest::collection::vec(any::<u8>(), 0..40)),
            versions in (0_u8..4, 0_u8..4),
        ) {
            let with_version = |version: u8, rest: &[u8]| [&[version, 0], rest].concat();
            let value = value.map(|value| with_version(versions.1, &value));
            let _ = Entry::decode(&key, value.as_deref(), Timestamp(7));
            let _ = Entry::decode(&with_version(versions.0, &key), value.as_deref(), Timestamp(7));
        }
    }

    #[test]
    fn entry_encoding_matches_the_format_spec() {
        // The expected bytes follow the text of F-16, not the encoder's output.
        let key = Key::new(TopicId(0x0102), 3, "g");
        let committed = Committed {
            offset: 4,
            negative: None,
            leader_epoch: Some(5),
            metadata: "m".into(),
            committed_at: Timestamp(-2),
        };
        let mut expected = vec![1, 0, 2, 1];
        expected.extend([0; 14]);
        expected.extend([3, 0, 0, 0, b'g']);
        let value = [&[2, 0, 4, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0xfe][..], &[0xff; 7], b"m"].concat();
        let commit = Entry::Commit { key, committed: Some(committed) };
        assert_eq!(commit.encode(), Change { key: expected, value: Some(value) });
        let alive = Entry::Alive { group: "g".into(), until: Some(Timestamp(258)) };
        let value = vec![1, 0, 2, 1, 0, 0, 0, 0, 0, 0];
        assert_eq!(alive.encode(), Change { key: vec![2, 0, b'g'], value: Some(value) });
        // F-67.
        let client = Entry::KafkaGroup { group: "g".into(), is_set: true };
        assert_eq!(client.encode(), Change { key: vec![3, 0, b'g'], value: Some(vec![1, 0]) });
    }

    #[test]
    fn resume_point_has_the_form_of_an_alive_entry() {
        // The expected bytes follow the text of F-16, not the encoder's output.
        let name = b"\x02\x00\x000000000000000000000000000000010200000003g";
        for (is_expired, number) in [(true, 5_i64), (false, -6)] {
            let entry = Entry::Resume {
                key: Key::new(TopicId(0x0102), 3, "g"),
                resume: Some(Resume { offset: 5, is_expired }),
            };
            let value = [&[1, 0][..], &number.to_le_bytes()].concat();
            assert_eq!(Entry::decode(name, Some(&value), Timestamp(0)), Ok(entry.clone()));
            assert_eq!(entry.encode(), Change { key: name.to_vec(), value: Some(value) });
        }
    }

    #[test]
    fn negative_and_pending_commits_have_the_form_of_alive_entries() {
        // The expected bytes follow the text of F-43, not the encoder's output.
        let (key, place) = (Key::new(TopicId(0x0102), 3, "g"), &b"0000000000000000000000000000010200000003g"[..]);
        let (metadata, committed_at) = ("m".into(), Timestamp(9));
        let whole = Committed { offset: 0, negative: Some(-2), leader_epoch: Some(5), metadata, committed_at };
        let bare = Committed { leader_epoch: None, metadata: String::new(), committed_at: Timestamp(7), ..whole };
        let negative = |committed| Entry::Negative { key: key.clone(), committed: Some(committed) };
        let name = [b"\x02\x00\x01", place].concat();
        let value = [&[1, 0, 0xfe][..], &[0xff; 7], &[5, 0, 0, 0, 9], &[0; 7], b"m"].concat();
        assert_eq!(Entry::decode(&name, Some(&value[..10]), Timestamp(7)), Ok(negative(bare)));
        assert_eq!(Entry::decode(&name, Some(&value), Timestamp(7)), Ok(negative(whole.clone())));
        assert_eq!(negative(whole).encode(), Change { key: name, value: Some(value) });

        let transaction = TransactionKey { producer_id: 10, began: Timestamp(-1) };
        let pending = Entry::Pending { key, transaction, rank: Some(2) };
        let name = [b"\x02\x00\x02000000000000000affffffffffffffff", place].concat();
        let value = vec![1, 0, 2, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(Entry::decode(&name, Some(&value), Timestamp(7)), Ok(pending.clone()));
        assert_eq!(pending.encode(), Change { key: name, value: Some(value) });
    }

    #[test]
    fn version_1_commit_gets_the_current_time() {
        let entry = Entry::Commit { key: Key::new(TopicId(5), 6, "g"), committed: None };
        let value = [&[1, 0][..], &77_u64.to_le_bytes()].concat();
        let read = Entry::decode(&entry.encode().key, Some(&value), Timestamp(9));
        let Ok(Entry::Commit { committed: Some(committed), .. }) = read else { panic!("{read:?}") };
        assert_eq!((committed.offset, committed.committed_at), (77, Timestamp(9)));
        assert_eq!((committed.leader_epoch, &*committed.metadata), (None, ""));
    }

    /// F-82
    #[test]
    fn partition_count_has_the_documented_bytes() {
        let (key, value) = ([&[4, 0, 5][..], &[0; 15], b"g"].concat(), [1, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        let resume = Some(Resume { offset: 3, is_expired: false });
        let entry = Entry::Resume { key: Key::new(TopicId(5), WHOLE_TOPIC, "g"), resume };
        assert_eq!(Entry::decode(&key, Some(&value), Timestamp(0)), Ok(entry.clone()));
        assert_eq!(entry.encode(), Change { key, value: Some(value.into()) });
    }

    #[test]
    fn newer_version_is_distinguished_from_corruption() {
        let key = Entry::Commit { key: Key::new(TopicId(5), 6, "g"), committed: None }.encode().key;
        let alive = Entry::Alive { group: "g".into(), until: None }.encode().key;
        for (key, value, found, supported) in
            [(&key, &[3_u8, 0][..], 3, 2), (&alive, &[2, 0], 2, 1), (&vec![5, 0, 1], &[1, 0], 5, 4)]
        {
            assert_eq!(
                Entry::decode(key, Some(value), Timestamp(0)),
                Err(RecordDecodeError::Version { found, supported }),
                "{key:?}"
            );
        }
        for (key, value) in [(&key[..21], &[2_u8, 0][..]), (&key, &[2, 0, 1]), (&[1], &[]), (&alive, &[1, 0, 1])] {
            let read = Entry::decode(key, Some(value), Timestamp(0));
            assert!(matches!(read, Err(RecordDecodeError::Malformed(_))), "{read:?}");
        }
    }
}
