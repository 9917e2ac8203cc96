//! The share groups of a broker: their names, which are stored, and their members, which are not.
//!
//! The names are the keys of the changelog `__headwater_share_groups` (F-42). They keep a group without members a share
//! group. Its positions are those of the queue with its name.
//!
//! ```text
//! key    0  2  version = 1              value  0  2  version = 1
//!        2     group, UTF-8, to the end        A tombstone deletes the group.
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::group::PIPELINE_GROUP_PREFIX;
use crate::broker::group::membership_record::Clients;
use crate::broker::state_store::changelog::{Change, RecordDecodeError, after_version};
use crate::broker::state_store::table::{ReplicatedStore, StateStore, Table};
use crate::broker::topic::registry::Registry;
use crate::clients::queue::partition::BY_QUEUE;
use crate::common::error::Result;
use crate::kafka::context::RequestContext;
use crate::kafka::group::registry::ClientGroups;
use crate::kafka::protocol::error_code;
use crate::kafka::share::members::Members;
use crate::kafka::share::messages::Refusal;
use crate::platform::sync::plain::Mutex;

const VERSION: u16 = 1; // F-42
const MALFORMED: RecordDecodeError = RecordDecodeError::Malformed("it is not a valid share group record");

/// The maximum number of share groups.
const GROUPS_MAX: usize = 10_000;
/// The maximum length of a share group's name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 1024;

pub(crate) struct ShareGroups {
    registry: Arc<Registry>,
    /// The stored names, which are loaded on first use.
    store: Mutex<Option<Arc<StateStore<Names>>>>,
    /// The members, and the Raft term of the coordinator that they joined.
    members: Mutex<(u64, Members)>,
}

/// What a group's name is used for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NameUse {
    Unused,
    ShareGroup,
    /// A queue that only in-process workers have used. It becomes a share group when a member joins.
    Queue,
    /// A consumer group or a pipeline.
    Other,
}

impl ShareGroups {
    pub(crate) fn of(broker: &Broker) -> Arc<Self> {
        let registry = broker.registry();
        broker.extension(|| Self { registry: Arc::clone(registry), store: Mutex::default(), members: Mutex::default() })
    }

    /// Returns the stored names, with the changes that this node has received.
    fn store(&self) -> Result<Arc<StateStore<Names>>> {
        let store = match &mut *self.store.lock() {
            Some(store) => Arc::clone(store),
            none => Arc::clone(none.insert(Arc::new(StateStore::open(Arc::clone(&self.registry), Names::default())?))),
        };
        store.catch_up().map(|()| store)
    }

    /// Returns whether `name` is a share group. A node that is not the coordinator may not know of a new one yet.
    ///
    /// # Errors
    /// Any error from reading the changelog.
    pub(crate) fn contains(&self, name: &str) -> Result<bool> {
        Ok(self.store()?.table().0.lock().contains(name))
    }

    /// Returns the names of all share groups, sorted.
    ///
    /// # Errors
    /// As [`contains`](Self::contains).
    pub(crate) fn names(&self) -> Result<Vec<String>> {
        Ok(self.store()?.table().0.lock().iter().cloned().collect())
    }

    /// Returns what `name` is used for. May block.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`, or the error from loading the groups.
    pub(crate) fn use_of(&self, session: &RequestContext, name: &str) -> Result<NameUse, Refusal> {
        let groups = session.groups();
        groups.check_coordinates()?;
        if self.contains(name)? {
            return Ok(NameUse::ShareGroup);
        }
        let commits = groups.offsets_if_any()?.map(|offsets| offsets.of_group(name)).unwrap_or_default();
        let has_clients = ClientGroups::of(session).find(name).is_some_and(|it| it.with(|state, _| !state.is_empty()));
        let has_members = groups.live(name).is_some_and(|live| !live.describe().members.is_empty());
        let had_clients =
            groups.store_if_loaded().and_then(|store| store.read(name, |it| it.clients != Clients::default()));
        Ok(if has_clients || has_members || name.starts_with(PIPELINE_GROUP_PREFIX) {
            NameUse::Other
        } else if commits.iter().any(|(_, _, committed)| committed.metadata == BY_QUEUE) {
            NameUse::Queue
        } else if commits.is_empty() && had_clients != Some(true) {
            NameUse::Unused
        } else {
            NameUse::Other
        })
    }

    /// Checks that `name` is a share group or a queue. May block.
    ///
    /// # Errors
    /// `GROUP_ID_NOT_FOUND`, and the errors of [`use_of`](Self::use_of).
    pub(crate) fn check_exists(&self, session: &RequestContext, name: &str) -> Result<(), Refusal> {
        match self.use_of(session, name)? {
            NameUse::ShareGroup | NameUse::Queue => Ok(()),
            NameUse::Unused => Err(Refusal::new(error_code::GROUP_ID_NOT_FOUND, format!("Group {name} not found."))),
            NameUse::Other => Err(not_a_share_group(name)),
        }
    }

    /// Makes `name` a share group unless it is one, and blocks until that is durable.
    ///
    /// # Errors
    /// `GROUP_ID_NOT_FOUND` for a consumer group, `INVALID_GROUP_ID` for a name that is too long,
    /// `GROUP_MAX_SIZE_REACHED` if there are too many share groups, or a storage error.
    pub(crate) fn create(&self, session: &RequestContext, name: &str) -> Result<(), Refusal> {
        match self.use_of(session, name)? {
            NameUse::ShareGroup => return Ok(()),
            NameUse::Other => return Err(not_a_share_group(name)),
            NameUse::Unused | NameUse::Queue => {}
        }
        if name.len() > NAME_BYTES_MAX {
            let message = format!("the name of a share group must be at most {NAME_BYTES_MAX} bytes long");
            return Err(Refusal::new(error_code::INVALID_GROUP_ID, message));
        }
        let store = self.store()?;
        if store.table().len() >= GROUPS_MAX {
            let message = format!("there can be at most {GROUPS_MAX} share groups; delete some");
            return Err(Refusal::new(error_code::GROUP_MAX_SIZE_REACHED, message));
        }
        Ok(store.change(|_| Ok(vec![(name.into(), true)]))?)
    }

    /// Forgets that `name` is a share group, and blocks until that is durable.
    ///
    /// # Errors
    /// A storage error.
    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        self.store()?.change(|_| Ok(vec![(name.into(), false)]))?;
        self.members.lock().1.remove(name);
        Ok(())
    }

    /// Calls `act` with the members that have joined since this node became the coordinator.
    ///
    /// # Errors
    /// `NOT_COORDINATOR`.
    pub(crate) fn with_members<R>(&self, broker: &Broker, act: impl FnOnce(&mut Members) -> R) -> Result<R> {
        let term = broker.all_groups().check_coordinates()?;
        let mut members = self.members.lock();
        if members.0 != term {
            *members = (term, Members::default());
        }
        Ok(act(&mut members.1))
    }
}

fn not_a_share_group(name: &str) -> Refusal {
    Refusal::new(error_code::GROUP_ID_NOT_FOUND, format!("Group {name} is not a share group."))
}

#[derive(Debug, Default)]
struct Names(Mutex<BTreeSet<String>>);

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
