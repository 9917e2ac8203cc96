//! The life cycle of persisted group members: restoring them, handing them to the Kafka listener or their sessions,
//! saving them and expiring them.

use std::sync::{Arc, Weak};
use std::time::Duration;

#[cfg(feature = "network")]
use crate::broker::group::active::LocalMember;
#[cfg(feature = "listener")]
use crate::broker::group::exclusive::GroupReservation;
use crate::broker::group::membership_record::{Clients, Ownership};
use crate::broker::group::restored::{Restored, RestoredClients, is_predecessor};
use crate::broker::group::store::MembershipStore;
use crate::broker::group::{GroupCoordinator, OffsetExpiry};
use crate::common::error::Result;
use crate::common::sorted::SortedSet;
use crate::common::types::TopicId;

/// How long the stored state of a group is kept once the group has neither members nor committed offsets. The value is
/// Kafka's default `offsets.retention.check.interval.ms`, the interval at which Kafka deletes such groups.
const EMPTY_GROUP_RETENTION: Duration = Duration::from_secs(600);

impl GroupCoordinator {
    /// Puts the persisted members in `caretaker` back into their groups, after a restart or a change of coordinator.
    /// Called before any member can join.
    pub(super) fn restore(&self, caretaker: &OffsetExpiry) {
        let (mut restored, now) = (Restored::default(), self.registry.context().clock.uptime());
        let own_seat = self.state.lock().own_session_id;
        let is_gone =
            |session: Option<u64>| session.zip(own_seat).is_some_and(|(session, own)| is_predecessor(session, own));
        for (name, mut stored) in caretaker.store.groups_with_members() {
            stored.ownership.members.retain(|_, owner| !is_gone(owner.session_id));
            restored.add(now, &name, stored, || self.activate_group(caretaker, &mut self.state.lock(), &name));
        }
        let client_led = restored.clients.iter().filter(|(_, clients)| clients.is_client_led);
        self.state.lock().reserved.extend(client_led.map(|(name, _)| (name.clone(), caretaker.term)));
        *caretaker.restored.lock() = restored;
    }

    /// Deletes the persisted membership of a group that is being deleted, and blocks until the deletion is durable.
    ///
    /// # Errors
    /// The errors of [`while_empty`](Self::while_empty), or an append or fsync error.
    pub(crate) fn delete_stored(&self, group: &str) -> Result<()> {
        let Some(caretaker) = self.loaded() else { return Ok(()) };
        self.while_empty(group, || caretaker.store.delete(group))?;
        caretaker.store.sync()
    }

    /// Evicts the Kafka clients that were restored into a group from the membership store, if they are its only members
    /// and no Kafka listener is open for them to reconnect to.
    ///
    /// Restored members get a new reconnect deadline each time the broker opens. Without this eviction, a tool that
    /// opens the directory of a stopped broker would always find members, and could never reset or delete the group.
    pub(crate) fn evict_unreachable_clients(&self, group: &str) -> Result<()> {
        let Some(caretaker) = self.loaded_state.lock().clone() else { return Ok(()) };
        if !self.registry.context().role().is_standalone() || self.state.lock().has_kafka_listener {
            caretaker.expire_restored();
            return Ok(());
        }
        if self.live(group).is_some_and(|live| live.describe().members.iter().any(|member| !member.is_kafka_client)) {
            return Ok(());
        }
        self.evict_restored(group)
    }

    /// Evicts the members of a group that were restored after a restart or a change of coordinator and have not
    /// reconnected. Blocks until the eviction is durable.
    ///
    /// # Errors
    /// An append or fsync error.
    pub(crate) fn evict_restored(&self, group: &str) -> Result<()> {
        let Some(caretaker) = self.loaded() else { return Ok(()) };
        let (clients, sessions): (_, Vec<_>) = {
            let Restored { clients, sessions } = &mut *caretaker.restored.lock();
            (clients.remove(group), sessions.extract_if(.., |_, member| member.group() == group).collect())
        };
        sessions.iter().for_each(|(_, member)| member.dismiss());
        match clients {
            Some(clients) => caretaker.evict_clients(group, clients)?,
            None if sessions.is_empty() => return Ok(()),
            None => caretaker.save(group)?,
        }
        // Fsync, so that the members cannot return after a power failure and overwrite the offsets that the caller is
        // about to set.
        caretaker.store.sync()
    }

    /// Returns the committed offsets and persisted members of all groups, if they are loaded for the coordinator's
    /// current Raft term. Never waits for the disk or for other nodes.
    fn loaded(&self) -> Option<Arc<OffsetExpiry>> {
        self.unload_if_term_changed();
        self.loaded_state.lock().clone()
    }
}

impl GroupCoordinator {
    /// Records that a Kafka listener is open, so Kafka clients that were group members before a restart can reconnect.
    #[cfg(feature = "listener")]
    pub(crate) fn expect_kafka_clients(&self) {
        self.state.lock().has_kafka_listener = true;
    }

    /// Records a member session ID that this process issued. The coordinator compares stored session IDs with it, and
    /// does not restore consumers that belonged to an earlier process of this node.
    #[cfg(feature = "network")]
    pub(crate) fn set_own_session_id(&self, session: u64) {
        self.state.lock().own_session_id = Some(session);
    }

    /// Returns the membership store for the coordinator's current Raft term, if it is loaded.
    pub(crate) fn store_if_loaded(&self) -> Option<Arc<MembershipStore>> {
        self.loaded().map(|caretaker| Arc::clone(&caretaker.store))
    }

    /// Loads the committed offsets and stored members, and opens the membership store's topic so that members can be
    /// persisted. May block.
    ///
    /// # Errors
    /// The errors of [`offsets`](Self::offsets).
    #[cfg(feature = "listener")]
    pub(crate) fn prepare_store(&self) -> Result<()> {
        self.load()?.store.open_topic()
    }

    /// Hands the Kafka clients that were restored from `store` over to the caller, by group. Returns nothing if `store`
    /// belongs to an earlier Raft term.
    ///
    /// If a group's leader client computes the assignments, the group is reserved for those clients, and the
    /// reservation is returned with them.
    #[cfg(feature = "listener")]
    pub(crate) fn adopt_clients(
        self: &Arc<Self>,
        store: &Arc<MembershipStore>,
    ) -> Vec<(String, RestoredClients, Option<GroupReservation>)> {
        let Some(caretaker) = self.loaded().filter(|now| Arc::ptr_eq(&now.store, store)) else { return Vec::new() };
        caretaker.expire_restored();
        let restored = std::mem::take(&mut caretaker.restored.lock().clients);
        let adopt = |(name, clients): (String, RestoredClients)| {
            let reserve = || {
                GroupReservation::new(Arc::clone(self), Arc::clone(&caretaker.offsets), name.clone(), caretaker.term)
            };
            let reserved = clients.is_client_led.then(reserve);
            (name, clients, reserved)
        };
        restored.into_iter().map(adopt).collect()
    }

    /// Returns the session IDs of the members that [`take_restored_sessions`](Self::take_restored_sessions) can return.
    #[cfg(feature = "network")]
    pub(crate) fn restored_session_ids(&self) -> Vec<u64> {
        self.loaded().map(|loaded| loaded.restored.lock().sessions.keys().copied().collect()).unwrap_or_default()
    }

    /// Removes and returns the Headwater consumers that were restored after a change of coordinator, have not
    /// reconnected yet, and have a session ID that satisfies `matches`.
    #[cfg(feature = "network")]
    pub(crate) fn take_restored_sessions(&self, matches: impl Fn(u64) -> bool) -> Vec<Arc<LocalMember>> {
        let Some(caretaker) = self.loaded() else { return Vec::new() };
        let sessions = &mut caretaker.restored.lock().sessions;
        sessions.extract_if(.., |session, _| matches(*session)).map(|(_, member)| member).collect()
    }

    /// Persists a group's partition ownership, even if its last member has just left. Does not wait for the disk.
    ///
    /// # Errors
    /// The errors of [`MembershipStore::update`].
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn save(&self, store: &Arc<MembershipStore>, group: &str) -> Result<()> {
        store.check_open()?;
        self.loaded().map_or_else(|| store.check_open(), |caretaker| caretaker.save(group))
    }
}

impl OffsetExpiry {
    /// Drops the members that did not reconnect in time after a restart or a change of coordinator, so that they no
    /// longer keep their groups in use.
    pub(super) fn expire_restored(&self) {
        let now = self.registry.context().clock.uptime();
        let (clients, sessions): (Vec<_>, Vec<_>) = {
            let Restored { clients, sessions } = &mut *self.restored.lock();
            let clients = clients.extract_if(.., |_, clients| clients.expires_at <= now).collect();
            (clients, sessions.extract_if(.., |_, member| !member.is_active()).collect())
        };
        drop(sessions);
        for (group, clients) in clients {
            // If this fails, the next start restores them and expires them again.
            let _ = self.evict_clients(&group, clients);
        }
    }

    /// Deletes the stored state of idle groups that have no members and no committed offset in any of `topics`. Then
    /// rewrites the membership changelog if most of it is obsolete.
    pub(super) fn expire_stored(&self, topics: &SortedSet<TopicId>) -> Result<()> {
        let mut keep = self.offsets.groups(topics);
        let live = self.state.lock().all_live();
        keep.extend(live.keys().map(|group| group.as_str().into()));
        self.store.expire(EMPTY_GROUP_RETENTION.min(self.retention.unwrap_or(Duration::MAX)), &keep)?;
        self.store.rewrite_if_due()
    }

    fn evict_clients(&self, group: &str, clients: RestoredClients) -> Result<()> {
        let RestoredClients { members, is_client_led, .. } = clients;
        for member in members.into_values() {
            // Check the timeouts first, so that an expired lease raises an eviction alert.
            member.tick();
            member.dismiss();
        }
        let forgotten = self.store.update(group, |stored| {
            stored.clients.update_to(&Clients { classic: stored.clients.classic.clone(), ..Clients::default() })
        });
        if is_client_led {
            let mut state = self.state.lock();
            if state.reserved.get(group) == Some(&self.term) {
                state.reserved.remove(group);
            }
        }
        forgotten.and_then(|()| self.save(group))
    }

    fn save(&self, group: &str) -> Result<()> {
        let state = self.state.lock();
        if let Some(live) = state.live.get(group).and_then(Weak::upgrade) {
            drop(state);
            return live.save();
        }
        // Under the lock, so that this does not overwrite what a new first member stores.
        self.store.update(group, |stored| {
            stored.ownership.update_to(&Ownership { generation: stored.ownership.generation, ..Ownership::default() })
        })
    }
}
