//! The in-memory table of all transactions, and the encoding of its changelog records (F-23).

use std::ops::{ControlFlow, Range};
use std::time::Duration;

use crate::broker::state_store::changelog::{Change, RecordDecodeError};
use crate::broker::state_store::owned::OwnedTable;
use crate::broker::topic::registry::Registry;
use crate::common::byte_reader::ByteReader;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp, TopicIdPartition};

use super::metadata::{ProducerIdAndEpoch, TransactionMetadata, TransactionState, decode_place, put_place};
use crate::wire::protocol::error_code;

const PRODUCER_KEY: u16 = 1; // F-23
const ABORTED_KEY: u16 = 2; // F-23

/// Time after which an unused transactional ID expires. Kafka's `transactional.id.expiration.ms`.
const EXPIRATION: Duration = Duration::from_secs(7 * 86_400);

/// The metadata of every transactional ID, and the index of aborted transactions.
#[derive(Debug, Default)]
pub(crate) struct Table {
    pub(crate) producers: SortedMap<String, TransactionMetadata>,
    /// First offset of each unfinished transaction, by partition and producer ID.
    open: SortedMap<TopicIdPartition, SortedMap<i64, Offset>>,
    /// Producer ID and first offset of each aborted transaction, by partition and marker offset.
    aborted: SortedMap<TopicIdPartition, SortedMap<Offset, (i64, Offset)>>,
    /// The deadline of each unfinished transaction, by transactional ID. At the deadline, an open transaction is
    /// aborted, and an unfinished commit or abort is retried.
    pub(crate) deadlines: SortedMap<String, Timestamp>,
}

/// A decoded record of the transaction changelog. A `None` value is a tombstone.
#[derive(Debug)]
pub(crate) enum TxnRecord {
    Producer(String, Option<TransactionMetadata>),
    Aborted(Aborted, Option<(i64, Offset)>),
}

/// Key of an aborted transaction: the partition and the offset of the abort marker.
type Aborted = (TopicIdPartition, Offset);

impl TxnRecord {
    /// Decodes a changelog record.
    ///
    /// # Errors
    /// [`RecordDecodeError`] if the record is malformed or has an unsupported version.
    pub(crate) fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self, RecordDecodeError> {
        let malformed = RecordDecodeError::Malformed("the record is not a valid transaction changelog entry");
        let mut rest = ByteReader::new(key);
        match rest.u16().ok_or(malformed)? {
            PRODUCER_KEY => {
                let name = rest.rest_text().ok_or(malformed)?;
                Ok(Self::Producer(name.into(), value.map(TransactionMetadata::decode).transpose()?))
            }
            ABORTED_KEY => {
                let place = decode_place(&mut rest).ok_or(malformed)?;
                let last = rest.u64().ok_or(malformed)?;
                let whose = |value| {
                    let mut value = ByteReader::new(value);
                    Some((value.i64()?, value.u64()?))
                };
                Ok(Self::Aborted((place, last), value.map(|value| whose(value).ok_or(malformed)).transpose()?))
            }
            found => Err(RecordDecodeError::Version { found, supported: ABORTED_KEY }),
        }
    }
}

impl Table {
    /// Applies a record of the transaction changelog to the in-memory transaction state. If the record ends a
    /// transaction, returns that transaction's partitions.
    pub(crate) fn apply(&mut self, line: TxnRecord) -> Vec<TopicIdPartition> {
        match line {
            TxnRecord::Producer(name, producer) => {
                let is_over = producer.as_ref().is_none_or(|producer| !producer.is_in_progress());
                let known = self.producers.get(&name).filter(|known| is_over && known.is_in_progress());
                let ended = known.map(|known| known.partitions.keys().copied().collect()).unwrap_or_default();
                self.put(&name, producer);
                ended
            }
            TxnRecord::Aborted((place, last), whose) => {
                match whose {
                    Some(whose) => _ = self.aborted.entry(place).or_default().insert(last, whose),
                    None => _ = self.aborted.get_mut(&place).and_then(|aborted| aborted.remove(&last)),
                }
                Vec::new()
            }
        }
    }

    /// Replaces the metadata of the transactional ID `name`, or removes it if `producer` is `None`. Also updates the
    /// first offsets and deadlines that are tracked for unfinished transactions.
    pub(crate) fn put(&mut self, name: &str, producer: Option<TransactionMetadata>) {
        if let Some(old) = self.producers.remove(name) {
            for place in old.partitions.keys() {
                if let Some(open) = self.open.get_mut(place) {
                    open.remove(&old.id);
                    if open.is_empty() {
                        self.open.remove(place);
                    }
                }
            }
        }
        self.deadlines.remove(name);
        let Some(producer) = producer else { return };
        if producer.is_in_progress() {
            for (place, from) in &producer.partitions {
                self.open.entry(*place).or_default().insert(producer.id, *from);
            }
            self.deadlines.insert(name.into(), producer.deadline());
        }
        self.producers.insert(name.into(), producer);
    }

    /// Returns the metadata of the transactional ID in `claim`, after checking the producer ID and epoch.
    ///
    /// # Errors
    /// `INVALID_PRODUCER_ID_MAPPING` or `PRODUCER_FENCED`.
    pub(crate) fn find(&self, claim: ProducerIdAndEpoch<'_>) -> Result<&TransactionMetadata, i16> {
        match self.producers.get(claim.name) {
            Some(producer) if producer.id != claim.id => Err(error_code::INVALID_PRODUCER_ID_MAPPING),
            Some(producer) if producer.epoch != claim.epoch => Err(error_code::PRODUCER_FENCED),
            Some(producer) => Ok(producer),
            None => Err(error_code::INVALID_PRODUCER_ID_MAPPING),
        }
    }

    /// Returns the partition's last stable offset: the first offset of its earliest unfinished transaction, capped at
    /// the high watermark `visible`.
    pub(crate) fn stable_end(&self, place: TopicIdPartition, visible: Offset) -> Offset {
        let first = self.open.get(&place).and_then(|open| open.values().min());
        first.map_or(visible, |first| visible.min(*first))
    }

    /// Returns the aborted transactions that overlap `offsets`. Each entry has the range from the transaction's first
    /// offset to its abort marker, and the producer ID.
    pub(crate) fn aborted(&self, place: TopicIdPartition, offsets: Range<Offset>) -> Vec<(Range<Offset>, i64)> {
        let Some(aborted) = self.aborted.get(&place) else { return Vec::new() };
        let among = aborted.range(offsets.start..).map(|(marker, (id, first))| (*first..*marker, *id));
        among.filter(|(its, _)| its.start < offsets.end).collect()
    }

    /// Returns the offset of the partition's first abort marker at or after offset `from`.
    pub(crate) fn next_abort_marker(&self, place: TopicIdPartition, from: Offset) -> Option<Offset> {
        self.aborted.get(&place)?.range(from..).next().map(|(marker, _)| *marker)
    }

    /// Records an aborted transaction of the partition `place`. `last` is the offset of its abort marker, and `whose`
    /// its producer ID and first offset. Also forgets the aborted transactions before the log start offset `start`,
    /// because retention has deleted their records. Returns the records to append to the transaction changelog.
    pub(crate) fn abort(
        &mut self,
        place: TopicIdPartition,
        last: Offset,
        whose: (i64, Offset),
        start: Offset,
    ) -> Vec<Change> {
        let mut changes = self.prune_aborted(place, start);
        self.aborted.entry(place).or_default().insert(last, whose);
        changes.push(aborted_record(place, last, Some(whose)));
        changes
    }

    /// Forgets the aborted transactions of the partition `place` whose abort markers are before `offset`. Returns the
    /// tombstones to append to the transaction changelog.
    pub(crate) fn prune_aborted(&mut self, place: TopicIdPartition, offset: Offset) -> Vec<Change> {
        let Some(aborted) = self.aborted.get_mut(&place) else { return Vec::new() };
        aborted.extract_if(..offset, |_, _| true).map(|(last, _)| aborted_record(place, last, None)).collect()
    }

    /// Returns the transactional IDs that have not started a transaction within the last [`EXPIRATION`].
    pub(crate) fn expired_ids(&self, now: Timestamp) -> impl Iterator<Item = &String> {
        let limit = now.0.saturating_sub(EXPIRATION.as_millis() as i64);
        let expired = self.producers.iter().filter(move |(_, it)| !it.is_in_progress() && it.began.0 < limit);
        expired.map(|(name, _)| name)
    }

    /// Removes the expired transactional IDs, and returns the tombstones to append to the transaction changelog.
    pub(crate) fn remove_expired_ids(&mut self, now: Timestamp) -> Vec<Change> {
        let expired: Vec<String> = self.expired_ids(now).cloned().collect();
        expired.iter().for_each(|name| self.put(name, None));
        expired.iter().map(|name| Change { key: producer_key(name), value: None }).collect()
    }

    /// Removes expired transactional IDs and the aborted transactions of deleted topics from memory only. The
    /// transaction changelog keeps these entries until it is rewritten.
    pub(crate) fn forget(&mut self, registry: &Registry) {
        self.remove_expired_ids(registry.context().deletion_time().unwrap_or(Timestamp(0)));
        let topics = registry.ids();
        self.aborted.retain(|(topic, _), _| topics.contains(topic));
    }

    /// Returns whether a commit or abort has been decided for the transactional ID `name`, but no thread is carrying it
    /// out.
    pub(crate) fn awaits_completion(&self, name: &str) -> bool {
        let is_decided = |producer: &&TransactionMetadata| {
            matches!(producer.stage, TransactionState::Committing | TransactionState::Aborting)
        };
        let decided = self.producers.get(name).filter(is_decided);
        decided.is_some_and(|producer| producer.ending.try_lock().is_some())
    }

    /// Returns the partitions that have unfinished transactions.
    pub(crate) fn open_places(&self) -> Vec<TopicIdPartition> {
        self.open.keys().copied().collect()
    }

    /// Returns the number of transactional IDs plus the number of aborted transactions that are recorded.
    pub(crate) fn len(&self) -> usize {
        self.producers.len() + self.aborted.values().map(SortedMap::len).sum::<usize>()
    }
}

impl OwnedTable for Table {
    type Cursor = ();

    fn apply_record(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordDecodeError> {
        TxnRecord::decode(key, value).map(|record| _ = self.apply(record))
    }

    fn next_chunk(&mut self, (): &mut ()) -> (Vec<Change>, ControlFlow<()>) {
        let producers = self.producers.iter().map(|(name, producer)| metadata_record(name, producer));
        let aborted = self.aborted.iter().flat_map(|(place, aborted)| {
            aborted.iter().map(|(last, whose)| aborted_record(*place, *last, Some(*whose)))
        });
        (producers.chain(aborted).collect(), ControlFlow::Break(()))
    }
}

/// Encodes a transactional ID's metadata as a changelog record.
pub(crate) fn metadata_record(name: &str, producer: &TransactionMetadata) -> Change {
    Change { key: producer_key(name), value: Some(producer.encode()) }
}

fn producer_key(name: &str) -> Vec<u8> {
    [&PRODUCER_KEY.to_le_bytes()[..], name.as_bytes()].concat()
}

fn aborted_record(place: TopicIdPartition, last: Offset, whose: Option<(i64, Offset)>) -> Change {
    let mut key = ABORTED_KEY.to_le_bytes().to_vec();
    put_place(&mut key, place);
    key.extend(last.to_le_bytes());
    Change { key, value: whose.map(|(id, first)| [id.to_le_bytes(), first.to_le_bytes()].concat()) }
}
