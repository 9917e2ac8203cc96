//! The atomic acks of a queue whose state is outside the metadata shard (F-77).
//!
//! An atomic batch is one Raft entry of the metadata shard, so such a queue's own changelog cannot commit it. The ack is
//! committed with its outputs in a second changelog there, the *ack log*, under a sequence number.
//!
//! - ACKS-1: the queue's changelog gets the same ack only after the ack log has committed it, so no job is finished without
//!   its outputs. All later changes wait behind it.
//! - ACKS-2: with the ack, the queue's changelog gets its sequence number, as the base of the queue's own row. A node that
//!   opens the queue applies the acks with higher numbers, so no job runs again after its outputs were stored. It skips
//!   the others, because a reset or a redrive may have followed them.
//! - ACKS-3: a node writes the ack log only if it was still the writer of the queue's changelog after it had fenced both.

use std::time::Duration;

use crate::broker::state_store::changelog::{Change, Changelog, RecordDecodeError};
use crate::broker::topic::registry::Registry;
use crate::common::byte_reader::ByteReader;
use crate::common::error::Result;
use crate::common::types::Offset;
use crate::queue::store::endings::{Ending, JobOutcome};
use crate::queue::store::state_record::{Key, StateUpdate, decode_key, encode_key};
use crate::queue::store::stored_state::{RowId, StoredState};

/// The name of the ack logs. A dot and the queue's name follow. It is as long as `__queue_state`, so that the same names fit.
pub(crate) const ACK_LOG_TOPIC: &str = "__headwater_a"; // F-77

/// Returns the name of the ack log that belongs to a queue's changelog.
pub(in crate::queue) fn name_for(changelog: &str) -> String {
    format!("{ACK_LOG_TOPIC}{}", changelog.find('.').map_or("", |dot| &changelog[dot..]))
}

/// A record of an ack log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::queue) struct AtomicAck {
    pub(in crate::queue) sequence: u64,
    pub(in crate::queue) key: Key,
    pub(in crate::queue) job: Offset,
}

impl AtomicAck {
    /// Creates the next ack of the queue that has `row`.
    pub(super) fn next(state: &StoredState, row: RowId, job: Offset) -> Self {
        let key = state.at(row).key.clone();
        Self { sequence: last_applied(state, &key.queue) + 1, key, job }
    }

    pub(super) fn encode(&self) -> Change {
        let value = [self.sequence.to_le_bytes(), self.job.to_le_bytes()].concat();
        Change { key: encode_key(&self.key), value: Some(value) }
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self, RecordDecodeError> {
        let mut value = ByteReader::new(value.unwrap_or_default());
        let malformed = RecordDecodeError::Malformed("it is not a valid record of an ack log");
        let (sequence, job) = value.u64().zip(value.u64()).ok_or(malformed)?;
        Ok(Self { sequence, key: decode_key(key)?, job })
    }

    /// Returns the row and the update that record that the queue's changelog has this ack.
    pub(super) fn mark(&self, state: &mut StoredState) -> (RowId, StateUpdate) {
        (state.row_id(&Key::of_queue(&self.key.queue)), StateUpdate::Base(self.sequence))
    }

    /// Returns the updates that apply this ack to `state`, unless that has it (ACKS-2).
    pub(in crate::queue) fn missing_updates(&self, state: &mut StoredState) -> Vec<(RowId, StateUpdate)> {
        if self.sequence <= last_applied(state, &self.key.queue) {
            return Vec::new();
        }
        let ending = state.last_ending.map(|last| Ending { outcome: JobOutcome::Succeeded, ..last });
        let ack = ending.map_or(StateUpdate::Unparked(self.job), |it| StateUpdate::Ended(self.job..self.job + 1, it));
        vec![(state.row_id(&self.key), ack), self.mark(state)]
    }
}

fn last_applied(state: &StoredState, queue: &str) -> u64 {
    state.row(&Key::of_queue(queue)).map_or(0, |row| row.saved.base())
}

/// Opens or creates the ack log `name` as its writer, and returns it with its acks. `state` is the queue's changelog.
///
/// # Errors
/// As [`Changelog::open`] and [`Changelog::confirm`].
pub(super) fn open(registry: &Registry, name: &str, state: &Changelog) -> Result<(Changelog, Vec<AtomicAck>)> {
    let mut acks = Vec::new();
    let log = Changelog::open(registry, name, |key, value| AtomicAck::decode(key, value).map(|ack| acks.push(ack)))?;
    state.confirm()?; // ACKS-3
    Ok((log, acks))
}

/// Returns the acks in the ack log `name`, which need not exist.
///
/// # Errors
/// As [`Changelog::follow`].
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(in crate::queue) fn read(registry: &Registry, name: &str) -> Result<Vec<AtomicAck>> {
    let mut acks = Vec::new();
    if Changelog::exists(registry, name) {
        let each = |key: &[u8], value: Option<&[u8]>| AtomicAck::decode(key, value).map(|ack| acks.push(ack));
        Changelog::follow(registry, name, Duration::ZERO, each)?;
    }
    Ok(acks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::types::TopicId;

    fn ack(sequence: u64, job: Offset) -> AtomicAck {
        AtomicAck { sequence, key: Key { queue: "q".into(), topic: TopicId(7), partition: 2 }, job }
    }

    #[test]
    fn record_matches_documented_format() {
        // F-77
        let Change { key, value } = ack(3, 0x0102).encode();
        assert_eq!(value.as_deref(), Some(&[3, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0][..]));
        assert_eq!(AtomicAck::decode(&key, value.as_deref()), Ok(ack(3, 0x0102)));
    }

    #[test]
    fn ack_is_not_applied_again_after_a_reset() {
        let mut state = StoredState::default();
        let replay = |state: &mut StoredState, ack: AtomicAck| {
            ack.missing_updates(state).iter().for_each(|(row, update)| state.update(*row, update));
        };
        replay(&mut state, ack(1, 0));
        let row = state.row_id(&ack(1, 0).key);
        assert!(!state.at(row).is_unfinished(0));
        state.update(row, &StateUpdate::Begin(0));
        replay(&mut state, ack(1, 0));
        replay(&mut state, ack(2, 1));
        assert_eq!([0, 1].map(|job| state.at(row).is_unfinished(job)), [true, false]);
    }
}
