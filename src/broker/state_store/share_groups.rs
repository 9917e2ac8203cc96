//! The names of the share groups, which are the keys of the changelog `__headwater_share_groups` (F-42).
//!
//! They keep a group without members a share group. Its positions are those of the queue with its name.
//!
//! ```text
//! key    0  2  version = 1              value  0  2  version = 1
//!        2     group, UTF-8, to the end        A tombstone deletes the group.
//! ```

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::broker::state_store::changelog::{Change, RecordDecodeError, after_version};
use crate::broker::state_store::table::{ReplicatedStore, StateStore, Table};
use crate::broker::topic::registry::Registry;
use crate::common::error::Result;
use crate::common::sorted::SortedSet;
use crate::platform::sync::plain::Mutex;

const VERSION: u16 = 1; // F-42
const MALFORMED: RecordDecodeError = RecordDecodeError::Malformed("it is not a valid share group record");

/// The members of the share groups, which the Kafka layer keeps in memory.
pub(crate) trait ShareMembers: Send + Sync {
    /// Counts the members of `group` that joined the coordinator of the Raft term `term` and are alive at uptime `now`.
    fn count(&self, group: &str, term: u64, now: Duration) -> usize;
}

/// The stored names of a broker's share groups, which are loaded on first use.
#[derive(Debug)]
pub(crate) struct ShareGroupNames {
    registry: Arc<Registry>,
    store: Mutex<Option<Arc<StateStore<Names>>>>,
    /// Set before the first member joins.
    pub(crate) members: OnceLock<Weak<dyn ShareMembers>>,
}

impl ShareGroupNames {
    pub(crate) fn new(registry: Arc<Registry>) -> Self {
        Self { registry, store: Mutex::default(), members: OnceLock::new() }
    }

    /// Counts the members of a share group, as [`ShareMembers::count`] does.
    pub(crate) fn count_members(&self, group: &str, term: u64) -> usize {
        let now = self.registry.context().clock.uptime();
        self.members.get().and_then(Weak::upgrade).map_or(0, |members| members.count(group, term, now))
    }

    /// Returns the stored names, with the changes that this node has received.
    ///
    /// # Errors
    /// Any error from reading the changelog.
    pub(crate) fn store(&self) -> Result<Arc<StateStore<Names>>> {
        let store = match &mut *self.store.lock() {
            Some(store) => Arc::clone(store),
            none => Arc::clone(none.insert(Arc::new(StateStore::open(Arc::clone(&self.registry), Names::default())?))),
        };
        store.catch_up().map(|()| store)
    }

    /// Returns whether `name` is a share group. A node that is not the coordinator may not know of a new one yet.
    ///
    /// # Errors
    /// As [`store`](Self::store).
    pub(crate) fn contains(&self, name: &str) -> Result<bool> {
        Ok(self.store()?.table().0.lock().contains(name))
    }

    /// Returns whether `name` is a share group, or `false` if the names cannot be read, so that consumer groups keep
    /// working.
    pub(crate) fn is_known(&self, name: &str) -> bool {
        self.contains(name).unwrap_or(false)
    }

    /// Forgets that `name` is a share group, and blocks until that is durable.
    ///
    /// # Errors
    /// A storage error.
    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        self.store()?.change(|names| Ok(Vec::from_iter(names.0.lock().contains(name).then(|| (name.into(), false)))))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Names(Mutex<SortedSet<String>>);

impl Table for Names {
    /// A name, and whether the group exists.
    type Entry = (String, bool);
    const TOPIC: &str = "__headwater_share_groups";

    fn encode((name, exists): &Self::Entry) -> Change {
        let version = VERSION.to_le_bytes();
        Change { key: [&version, name.as_bytes()].concat(), value: exists.then(|| version.to_vec()) }
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self::Entry, RecordDecodeError> {
        let name = after_version(key, VERSION, MALFORMED)?.rest_text().ok_or(MALFORMED)?.to_owned();
        let value = value.map(|value| after_version(value, VERSION, MALFORMED)).transpose()?;
        Ok((name, value.is_some()))
    }

    fn apply(&self, entries: Vec<Self::Entry>) {
        let mut names = self.0.lock();
        for (name, exists) in entries {
            _ = if exists { names.insert(name) } else { names.remove(&name) };
        }
    }

    fn entries(&self) -> Vec<Self::Entry> {
        self.0.lock().iter().map(|name| (name.clone(), true)).collect()
    }

    fn len(&self) -> usize {
        self.0.lock().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_documented_format() {
        // F-42
        let key = b"\x01\0mailers";
        let stored = Names::encode(&("mailers".into(), true));
        assert_eq!(stored, Change { key: key.to_vec(), value: Some(vec![1, 0]) });
        assert_eq!(Names::decode(key, Some(&[1, 0])), Ok(("mailers".into(), true)));
        assert_eq!(Names::decode(key, None), Ok(("mailers".into(), false)));
        assert_eq!(Names::decode(key, Some(&[2, 0])), Err(RecordDecodeError::Version { found: 2, supported: 1 }));
        assert_eq!(Names::decode(b"\x01\0\xff", None), Err(MALFORMED));
    }
}
