//! The stored settings of a queue's workers for one topic. They take one row of the state store (F-21):
//!
//! ```text
//! key    partition  0xffffffff
//!        queue      the queue's name, `/`, and the name of its dead-letter topic if it has one
//! base   bits 0-30  max_in_flight     bit 31  set for a channel     bits 32-63  max_deliveries, or 0
//!        A base of 0 withdraws the row.
//! ```

use crate::common::error::Result;
use crate::common::types::{Offset, TopicId, TopicName};
use crate::queue::store::state_record::{Key, SETTINGS_PARTITION, StateUpdate};
use crate::queue::store::state_store::Table;
use crate::queue::store::stored_state::{Row, StoredState};

const IS_CHANNEL: u64 = 1 << 31; // F-21

/// The settings of in-process workers that also apply to share consumers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct WorkerSettings {
    pub(crate) max_in_flight: usize,
    /// The delivery limit, and the topic for the jobs that reach it.
    pub(crate) dead_letter: Option<(u32, TopicName)>,
    pub(crate) is_channel: bool,
}

/// Returns the stored settings of the workers of `queue`, each with its topic.
pub(crate) fn worker_settings<'a>(
    state: &'a StoredState,
    queue: &'a str,
) -> impl Iterator<Item = (TopicId, WorkerSettings)> {
    state.settings_rows(queue).filter_map(|(_, row)| Some((row.key.topic, decode(row)?)))
}

/// Returns the names of the queues that have settings, once for each topic.
#[cfg(feature = "listener")]
pub(crate) fn queues_with_settings(state: &StoredState) -> impl Iterator<Item = String> {
    let rows = state.rows_from("").filter(|(_, row)| row.key.is_of_settings() && row.saved.base() > 0);
    rows.map(|(_, row)| row.key.queue_name().to_owned())
}

fn decode(row: &Row) -> Option<WorkerSettings> {
    let (_, dead_letter) = row.key.queue.rsplit_once('/')?;
    let base = row.saved.base();
    Some(WorkerSettings {
        max_in_flight: usize::try_from(base & (IS_CHANNEL - 1)).ok()?,
        is_channel: base & IS_CHANNEL != 0,
        dead_letter: u32::try_from(base >> 32).ok().zip(TopicName::new(dead_letter).ok()),
    })
}

impl Table {
    /// Returns the settings with which workers of `queue` last opened `topic`.
    pub(crate) fn worker_settings(&self, queue: &str, topic: TopicId) -> Option<WorkerSettings> {
        self.read(|state| worker_settings(state, queue).find(|(id, _)| *id == topic).map(|(_, settings)| settings))
    }

    pub(crate) fn has_worker_settings(&self, queue: &str) -> bool {
        self.read(|state| state.settings_rows(queue).next().is_some())
    }

    /// Stores the settings with which workers of `queue` open `topic`, without an fsync, unless they are unchanged.
    /// Returns whether it has appended anything.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(crate) fn store_worker_settings(&self, queue: &str, topic: TopicId, settings: &WorkerSettings) -> Result<bool> {
        let (deliveries, dead) = settings.dead_letter.as_ref().map_or((0, ""), |(max, name)| (*max, name.as_str()));
        let row = self.row(&Key { queue: format!("{queue}/{dead}"), topic, partition: SETTINGS_PARTITION });
        let flags = if settings.is_channel { IS_CHANNEL } else { 0 };
        let base = (u64::from(deliveries) << 32) | flags | settings.max_in_flight as u64;
        // The new row comes first, so that a crash cannot leave the topic without settings.
        let mut changes = if self.saved(row).base() == base { Vec::new() } else { vec![(row, base)] };
        self.read(|state| {
            let replaced = state.settings_rows(queue).filter(|(id, other)| other.key.topic == topic && *id != row);
            changes.extend(replaced.map(|(id, _)| (id, 0)));
        });
        for &(row, base) in &changes {
            self.append(row, &[StateUpdate::Begin(base)])?;
        }
        Ok(!changes.is_empty())
    }

    /// Discards the stored settings of the workers of `queue`, and its pause. Returns the offset up to which the caller must fsync the
    /// [changelog](Self::changelog) to make that durable.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(crate) fn forget_worker_settings(&self, queue: &str) -> Result<Offset> {
        let _pin = self.pin(queue);
        let rows = self.read(|state| Vec::from_iter(state.settings_rows(queue).map(|(id, _)| id)));
        rows.into_iter().try_fold(self.set_paused(queue, false)?, |_, row| self.append(row, &[StateUpdate::Begin(0)]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;

    #[test]
    fn worker_settings_match_documented_format() {
        // F-21
        let broker = Broker::in_memory().unwrap();
        let table = Table::open(broker.registry(), "q").unwrap();
        let topic = TopicId(7);
        let base =
            |queue: &str| table.saved(table.row(&Key { queue: queue.into(), topic, partition: u32::MAX })).base();
        let limited = WorkerSettings {
            max_in_flight: 3,
            dead_letter: Some((5, TopicName::new("dead").unwrap())),
            is_channel: false,
        };
        assert!(table.store_worker_settings("q", topic, &limited).unwrap());
        assert!(!table.store_worker_settings("q", topic, &limited).unwrap());
        assert_eq!((base("q/dead"), table.worker_settings("q", topic)), (0x5_0000_0003, Some(limited)));
        let unlimited = WorkerSettings { max_in_flight: 4, dead_letter: None, is_channel: true };
        assert!(table.store_worker_settings("q", topic, &unlimited).unwrap());
        assert_eq!((base("q/dead"), base("q/"), table.worker_settings("q", topic)), (0, 0x8000_0004, Some(unlimited)));
        table.forget_worker_settings("q").unwrap();
        assert_eq!(table.worker_settings("q", topic), None);
    }

    #[test]
    fn queue_whose_name_starts_with_anothers_keeps_its_own_settings() {
        let broker = Broker::in_memory().unwrap();
        let table = Table::open(broker.registry(), "mail").unwrap();
        let topic = TopicId(7);
        let settings = |max_in_flight| WorkerSettings { max_in_flight, dead_letter: None, is_channel: false };
        table.store_worker_settings("mail/eu", topic, &settings(1)).unwrap();
        assert_eq!(table.worker_settings("mail", topic), None);
        table.store_worker_settings("mail", topic, &settings(2)).unwrap();
        table.forget_worker_settings("mail").unwrap();
        assert_eq!(table.worker_settings("mail/eu", topic), Some(settings(1)));
    }
}
