//! Deletes the topics in which a cluster has stored the state of a deleted queue (F-88).
//!
//! A deletion can be delayed, and its queue used again meanwhile. So the changelog first gets a last record, which retires it.
//! Whoever finds that deletes the topics by their IDs, and only then creates new ones.

use crate::broker::state_store::changelog::look_up_offsets;
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::types::{JOB_STORE_TOPIC, QUEUE_TOPIC, TopicName};
use crate::queue::store::ack_log::ACK_LOG_TOPIC;
use crate::queue::store::state_record::{Key, StateUpdate};
use crate::queue::store::state_store::{Table, topic_of};
use crate::queue::store::stored_state::{Row, RowId, StoredState};

impl StoredState {
    /// Returns whether a queue with this state behaves like a new one. The rows of deleted topics must have been discarded.
    pub(in crate::queue) fn is_vacant(&self, registry: &Registry) -> bool {
        let has_no_letters = |key: &Key| {
            let letters = registry.partition((key.topic, key.partition));
            letters
                .is_ok_and(|letters| look_up_offsets(&letters).is_ok() && letters.log().start() == letters.log().end())
        };
        let is_vacant = |(id, row): (RowId, &Row)| match row.key.is_of_queue() {
            // Its other content only numbers the records of the ack log.
            true => !row.is_paused,
            false => self.has_no_jobs(id) && (!row.dead.is_tracking() || has_no_letters(&row.key)),
        };
        self.rows_from("").all(is_vacant)
    }
}

impl Table {
    /// Opens the internal topic (changelog) that stores the state of `queue`, and replays it into memory.
    ///
    /// # Errors
    /// As [`Changelog::open`](crate::broker::state_store::changelog::Changelog::open).
    pub(crate) fn open(registry: &Registry, queue: &str) -> Result<Self> {
        let first = match Self::open_unless_retired(registry, queue) {
            // Another node has been faster to delete the retired topics.
            Err(Error::TopicDeleted { .. }) => None,
            opened => opened?,
        };
        let table = if first.is_some() { first } else { Self::open_unless_retired(registry, queue)? };
        table.ok_or_else(|| Error::GroupInUse { group: queue.into() })
    }

    /// Deletes the topics of `queue` if its state [is vacant](StoredState::is_vacant). This ends any other use of the queue, so the
    /// caller should have reserved its group.
    ///
    /// # Errors
    /// Any error from opening, writing or deleting the topics.
    pub(in crate::queue) fn retire(registry: &Registry, queue: &str) -> Result<()> {
        let Some(table) = Self::open_unless_retired(registry, queue)? else { return Ok(()) };
        if !table.read(|state| state.is_vacant(registry)) {
            return Ok(());
        }
        let end = table.append(table.row(&Key::of_queue(queue)), &[StateUpdate::Retired])?;
        table.changelog().sync_to(end)?;
        drop(table);
        Self::open_unless_retired(registry, queue).map(drop)
    }

    /// Opens the state of `queue`, or deletes its topics if they are retired.
    fn open_unless_retired(registry: &Registry, queue: &str) -> Result<Option<Self>> {
        // After the replay, the names may already belong to new topics. The changelog comes last, so that its mark outlasts the others.
        let names = [ACK_LOG_TOPIC, JOB_STORE_TOPIC, QUEUE_TOPIC].map(|base| topic_of(registry, base, queue));
        let find = |name: &String| registry.context().meta.find(&TopicName::new(name).ok()?).map(|entry| entry.id);
        let ids = names.each_ref().map(find);
        let table = Self::load(registry, queue)?;
        if !table.read(|state| state.is_retired) {
            return Ok(Some(table));
        }
        drop(table);
        for (name, id) in names.iter().zip(ids) {
            let Some(id) = id else { continue };
            match registry.delete_replicated(&TopicName::new(name)?, id) {
                Err(Error::UnknownTopic { .. }) => {}
                deleted => deleted?,
            }
        }
        Ok(None)
    }
}
