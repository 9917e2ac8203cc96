//! The share groups of a broker: their names, which are stored, and their members, which are not.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::group::membership_record::Clients;
use crate::broker::state_store::share_groups::{ShareGroupNames, ShareMembers};
use crate::broker::state_store::table::Table;
use crate::common::error::Result;
use crate::common::types::PIPELINE_GROUP_PREFIX;
use crate::kafka::context::RequestContext;
use crate::kafka::group::registry::ClientGroups;
use crate::kafka::share::members::Members;
use crate::kafka::share::messages::Refusal;
use crate::platform::sync::plain::Mutex;
use crate::queue::partition::commit::BY_QUEUE;
use crate::wire::protocol::error_code;

/// The maximum number of share groups.
const GROUPS_MAX: usize = 10_000;
/// The maximum length of a share group's name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 1024;

pub(crate) struct ShareGroups {
    names: Arc<ShareGroupNames>,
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
        let names = &broker.all_groups().share_groups;
        let groups = broker.extension(|| Self { names: Arc::clone(names), members: Mutex::default() });
        names.members.get_or_init(|| Arc::<Self>::downgrade(&groups) as _);
        groups
    }

    /// Returns whether `name` is a share group. A node that is not the coordinator may not know of a new one yet.
    ///
    /// # Errors
    /// Any error from reading the changelog.
    pub(crate) fn contains(&self, name: &str) -> Result<bool> {
        self.names.contains(name)
    }

    /// Returns the names of all share groups, sorted.
    ///
    /// # Errors
    /// As [`contains`](Self::contains).
    pub(crate) fn names(&self) -> Result<Vec<String>> {
        Ok(self.names.store()?.table().entries().into_iter().map(|(name, _)| name).collect())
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
        let store = self.names.store()?;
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
        self.names.remove(name)?;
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

impl ShareMembers for ShareGroups {
    fn count(&self, group: &str, term: u64, now: Duration) -> usize {
        let mut members = self.members.lock();
        if members.0 == term { members.1.group(group, now).map_or(0, |group| group.members.len()) } else { 0 }
    }
}

fn not_a_share_group(name: &str) -> Refusal {
    Refusal::new(error_code::GROUP_ID_NOT_FOUND, format!("Group {name} is not a share group."))
}
