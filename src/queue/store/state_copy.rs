//! Copies the state of queues part by part, as the updates that rebuild it.
//!
//! The parts are in the order of their keys, so a cursor stays valid when rows come and go, and after a restart.

use std::ops::Bound;

use crate::common::byte_reader::ByteReader;
use crate::common::sorted::SortedMap;
use crate::common::types::TopicId;
use crate::queue::store::job_ids::Claim;
use crate::queue::store::state_record::{Key, StateUpdate, decode_key, encode_key};
use crate::queue::store::stored_state::{Row, RowId, StoredState, TopicState};

/// The number of parked jobs or job IDs in one part.
const ENTRIES_AT_ONCE: usize = 4096;

/// The updates that rebuild one part, by row.
type Updates = SortedMap<RowId, Vec<StateUpdate>>;

/// A place within one kind of entries: an offset and 0, or the hash of a job ID.
type Place = (u64, u32);

/// The kinds of entries. All rows are copied before the IDs of any topic, because former IDs need the outcomes of their jobs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Acks, // F-85
    Parked,
    Endings,
    Dead,
    Ids,
    FormerIds,
}

impl Kind {
    const ALL: [Self; 6] = [Self::Acks, Self::Parked, Self::Endings, Self::Dead, Self::Ids, Self::FormerIds];
}

/// The part of the state that is copied next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CopyCursor {
    /// The row, or with partition 0 the topic. If that no longer exists, the next one is copied from its start.
    key: Key,
    kind: Kind,
    from: Place,
}

impl Default for CopyCursor {
    fn default() -> Self {
        Self::start_of(Key::of_queue(""), Kind::Acks)
    }
}

impl CopyCursor {
    fn start_of(key: Key, kind: Kind) -> Self {
        Self { key, kind, from: (0, 0) }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let (high, low) = self.from;
        [&[self.kind as u8][..], &high.to_le_bytes(), &low.to_le_bytes(), &encode_key(&self.key)].concat() // F-85
    }

    pub(super) fn decode(mut bytes: ByteReader<'_>) -> Option<Self> {
        let kind = *Kind::ALL.get(usize::from(bytes.u8()?))?;
        let from = (bytes.u64()?, bytes.u32()?);
        Some(Self { key: decode_key(bytes.rest()).ok()?, kind, from })
    }
}

fn key_of_topic((queue, topic): &(String, TopicId)) -> Key {
    Key { queue: queue.clone(), topic: *topic, partition: 0 }
}

impl StoredState {
    /// Returns the updates that rebuild the part of the state at `cursor`, and the cursor of the next part.
    pub(crate) fn copy(&self, cursor: CopyCursor) -> (Updates, Option<CopyCursor>) {
        let mut updates = Updates::new();
        let next = match cursor.kind {
            Kind::Ids | Kind::FormerIds => self.copy_of_topics(cursor, &mut updates),
            _ => self.copy_of_rows(cursor, &mut updates).or(Some(CopyCursor::start_of(Key::of_queue(""), Kind::Ids))),
        };
        (updates, next)
    }

    fn copy_of_rows(&self, cursor: CopyCursor, updates: &mut Updates) -> Option<CopyCursor> {
        let mut keys = self.by_key.range((Bound::Included(&cursor.key), Bound::Unbounded));
        let (key, id) = keys.next()?;
        if *key != cursor.key {
            return Some(CopyCursor::start_of(key.clone(), Kind::Acks));
        }
        match self.at(*id).copy(cursor.kind, cursor.from.0, updates.entry(*id).or_default()) {
            Some((kind, from)) => Some(CopyCursor { kind, from: (from, 0), ..cursor }),
            None => Some(CopyCursor::start_of(keys.next()?.0.clone(), Kind::Acks)),
        }
    }

    fn copy_of_topics(&self, cursor: CopyCursor, updates: &mut Updates) -> Option<CopyCursor> {
        let wanted = (cursor.key.queue.clone(), cursor.key.topic);
        let mut keys = self.by_topic.range((Bound::Included(&wanted), Bound::Unbounded));
        let (key, at) = keys.next()?;
        if *key != wanted {
            return Some(CopyCursor::start_of(key_of_topic(key), Kind::Ids));
        }
        let topic = &self.topics[*at];
        if cursor.kind == Kind::Ids {
            return Some(match copy_ids(topic, cursor.from, updates) {
                Some(from) => CopyCursor { from, ..cursor },
                None => CopyCursor::start_of(cursor.key, Kind::FormerIds),
            });
        }
        match self.copy_former_ids(topic, cursor.from, updates) {
            Some(from) => Some(CopyCursor { from, ..cursor }),
            None => Some(CopyCursor::start_of(key_of_topic(keys.next()?.0), Kind::Ids)),
        }
    }

    /// Copies former IDs from the hash `from` on, and returns the hash of the next one.
    fn copy_former_ids(&self, topic: &TopicState, from: Place, updates: &mut Updates) -> Option<Place> {
        let mut former = topic.ids.former.iter_from(from);
        for (partition, claim) in former.by_ref().take(ENTRIES_AT_ONCE) {
            let row = topic.rows[&partition];
            // An outcome also shows that every node can read this update.
            if self.at(row).has_outcome(&claim) {
                updates.entry(row).or_default().push(StateUpdate::FormerId(claim));
            }
        }
        former.next().map(|(_, claim)| claim.id.hash)
    }
}

/// Copies IDs from the hash `from` on, and returns the next hash. All claims to one ID are in the same part.
fn copy_ids(topic: &TopicState, from: Place, updates: &mut Updates) -> Option<Place> {
    let mut last = from;
    for (count, (partition, claim @ Claim { id, .. })) in topic.ids.iter_from(from).enumerate() {
        if count >= ENTRIES_AT_ONCE && id.hash != last {
            return Some(id.hash);
        }
        last = id.hash;
        updates.entry(topic.rows[&partition]).or_default().push(StateUpdate::claim(claim));
    }
    None
}

impl Row {
    /// Copies entries of one `kind` from the offset `from` on, and returns the row's next part.
    fn copy(&self, kind: Kind, from: u64, updates: &mut Vec<StateUpdate>) -> Option<(Kind, u64)> {
        match kind {
            Kind::Acks => {
                let saved = if seeded_bug!("queue_copies_unsynced_acks") { &self.saved } else { self.appended() };
                updates.extend(saved.to_updates());
                updates.extend((self.scanned > saved.base()).then_some(StateUpdate::Scanned(self.scanned)));
                updates.extend(self.is_paused.then_some(StateUpdate::Paused(true)));
                Some((Kind::Parked, 0))
            }
            Kind::Parked => {
                let mut jobs = self.parked.iter_from(from);
                let copied = jobs.by_ref().take(ENTRIES_AT_ONCE);
                for job in copied.filter(|_| !seeded_bug!("queue_rewrite_forgets_parked_jobs")) {
                    updates.push(StateUpdate::Parked(job));
                    updates.extend(self.failures.get(job.offset).map(|it| StateUpdate::Failed(job.offset, it.clone())));
                }
                let next = jobs.next().map(|job| (kind, job.offset));
                if next.is_none() {
                    updates.extend(StateUpdate::offered(self.offers.iter()));
                }
                next.or(Some((Kind::Endings, 0)))
            }
            Kind::Endings => {
                let mut runs = self.endings.iter_from(from);
                let copied = runs.by_ref().take(ENTRIES_AT_ONCE);
                for (jobs, ending) in copied.filter(|_| !seeded_bug!("queue_forgets_sparse_acks")) {
                    updates.push(StateUpdate::Ended(jobs, ending));
                }
                Some(runs.next().map_or((Kind::Dead, 0), |(jobs, _)| (kind, jobs.start)))
            }
            Kind::Dead => {
                let mut jobs = self.dead.iter_from(from);
                updates.extend(jobs.by_ref().take(ENTRIES_AT_ONCE).map(StateUpdate::Dead));
                updates.extend(self.dead.is_tracking().then(|| StateUpdate::Untracked(self.dead.untracked.clone())));
                jobs.next().map(|job| (kind, job.letter))
            }
            Kind::Ids | Kind::FormerIds => None,
        }
    }
}
