//! Consumer groups: who reads for which group, and how far each group has come.
//!
//! A group lives in this process for as long as somebody reads for it; what it has committed stays. Members that can
//! outlive the coordinator are kept in the [`store`], and are [`restored`] when the committed offsets are loaded.
//!
//! In a cluster one node coordinates all groups, the one that leads the first shard. It loads offsets and members when it
//! begins to, and when it ceases to its groups end: their members continue at the next coordinator, with the same
//! partitions. Consumers are members [from afar](post) there, those of the coordinator's own node too.

pub(crate) mod topic_metadata;
pub(crate) mod member;
pub(crate) mod assignor;
pub(crate) mod state_machine;
pub(crate) mod offset_record;
pub(crate) mod resume;
pub(crate) mod offsets;
pub(crate) mod membership_record;
pub(crate) mod store;
pub(crate) mod active;
pub(crate) mod restored;
pub(crate) mod remote;
pub(crate) mod exclusive;
pub(crate) mod member_session;
pub(crate) mod membership;
mod persistence;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::broker::group::active::{LiveGroup, Look, Membership, Timer};
use crate::broker::group::exclusive::{Reserved, Sole};
use crate::broker::group::member::JoinSpec;
use crate::broker::group::membership::Part;
use crate::broker::group::offsets::{OFFSETS_TOPIC, Offsets};
use crate::broker::group::remote::admin_messages::{Findings, Inquiry};
use crate::broker::group::remote::client::{Away, Carrier};
use crate::broker::group::remote::member_messages::Arrival;
use crate::broker::group::restored::Restored;
use crate::broker::group::store::{MembershipStore, not_coordinator};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::state_store::changelog::Journal;
use crate::broker::topic::maintenance::{Chore, Housekept};
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, check_name};
use crate::platform::sync::plain::Mutex;

/// The groups of one broker.
#[derive(Debug)]
pub(crate) struct Groups {
    registry: Arc<Registry>,
    timer: Arc<Timer>,
    /// How long offsets outlive the last sign of their group.
    retention: Duration,
    /// Read when the first group is joined, and anew whenever this host begins to coordinate. The list is locked under
    /// it.
    caretaker: Mutex<Option<Arc<Caretaker>>>,
    /// Held while the offsets are read, which waits for other hosts.
    opening: Mutex<()>,
    /// Who speaks for the members of a cluster's groups.
    pub(in crate::broker) carrier: OnceLock<Weak<dyn Carrier>>,
    /// Guards the list.
    state: Arc<Mutex<State>>,
}

/// Sees to the offsets from time to time, in the housekeeper's thread. It is no `Groups`, which know by their drop that
/// nobody uses them any more.
#[derive(Debug)]
struct Caretaker {
    registry: Arc<Registry>,
    offsets: Arc<Offsets>,
    store: Arc<MembershipStore>,
    /// Guards only itself.
    restored: Mutex<Restored>,
    /// As the groups'.
    retention: Duration,
    /// The groups'.
    state: Arc<Mutex<State>>,
    /// Since which election this host coordinates; 0 where it is alone.
    term: u64,
}

/// So many generations a group has in each term, before they may be those of the next.
const GENERATIONS_PER_TERM: u32 = 1 << 12;

#[derive(Debug, Default)]
struct State {
    /// Those that somebody reads for. A group is kept by its members.
    live: BTreeMap<String, Weak<LiveGroup>>,
    /// Those that have a sole reader, and since which term.
    taken: BTreeMap<String, u64>,
    /// Whether a Kafka port has been opened, through which restored clients can return.
    has_kafka_port: bool,
    /// A seat number of this process, if it is a node of a cluster.
    own_seat: Option<u64>,
}

impl Groups {
    pub(crate) fn new(registry: Arc<Registry>, retention: Duration) -> Self {
        let timer = Arc::new(active::timer());
        let (caretaker, opening, carrier, state) = Default::default();
        Self { registry, timer, retention, caretaker, opening, carrier, state }
    }

    /// The committed offsets of all groups.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`]; why they cannot be read.
    pub(crate) fn offsets(&self) -> Result<Arc<Offsets>> {
        self.caretaker().map(|caretaker| Arc::clone(&caretaker.offsets))
    }

    fn caretaker(&self) -> Result<Arc<Caretaker>> {
        self.heed_term();
        let opening = self.opening.lock();
        if let Some(caretaker) = self.caretaker.lock().clone() {
            return Ok(caretaker);
        }
        let term = self.check_coordinates()?;
        let (registry, state) = (Arc::clone(&self.registry), Arc::clone(&self.state));
        let offsets = Arc::new(Offsets::open(&registry)?);
        let (store, restored) = (Arc::new(MembershipStore::open(&registry)?), Mutex::default());
        let retention = self.retention;
        let caretaker = Arc::new(Caretaker { registry, offsets, store, restored, retention, state, term });
        self.restore(&caretaker);
        *self.caretaker.lock() = Some(Arc::clone(&caretaker));
        drop(opening);
        // From now on there may be some that expire.
        let chore: Weak<Caretaker> = Arc::downgrade(&caretaker);
        self.registry.home().housekeeper.take_on(chore);
        Ok(caretaker)
    }

    /// The same for who must not wait for other hosts, and has asked for the [offsets](Self::offsets) before.
    fn caretaker_at_hand(&self) -> Result<Arc<Caretaker>> {
        if self.registry.home().replication.get().is_none() {
            return self.caretaker();
        }
        self.heed_term();
        self.caretaker.lock().clone().ok_or_else(not_coordinator)
    }

    /// As [`offsets`](Self::offsets), which was called before: it does not wait for other hosts.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] also if there has been an election since.
    pub(crate) fn offsets_at_hand(&self) -> Result<Arc<Offsets>> {
        self.caretaker_at_hand().map(|caretaker| Arc::clone(&caretaker.offsets))
    }

    /// Since which election this host coordinates; 0 where it is alone, `None` where another does.
    fn term(&self) -> Option<u64> {
        self.registry.home().replication.get().map_or(Some(0), |replication| replication.term())
    }

    /// Ends the groups if another host coordinates them by now, or this one was elected anew.
    pub(crate) fn heed_term(&self) {
        if self.registry.home().replication.get().is_none() {
            return;
        }
        let (_caretaker, ended) = {
            let mut caretaker = self.caretaker.lock();
            let is_lost = |now: &Caretaker| now.offsets.journal().is_lost() || now.store.is_lost();
            let Some(old) = caretaker.take_if(|now| Some(now.term) != self.term() || is_lost(now)) else { return };
            // First, so that the end of the groups is not stored.
            old.store.close();
            let mut state = self.state.lock();
            state.taken.clear();
            (old, std::mem::take(&mut state.live))
        };
        // Their members are woken: not under a lock.
        ended.into_values().filter_map(|group| group.upgrade()).for_each(|group| group.end());
    }

    /// The same, where anything was ever committed: their topic is not made for the asking.
    ///
    /// # Errors
    /// Why they cannot be read.
    pub(crate) fn offsets_if_any(&self) -> Result<Option<Arc<Offsets>>> {
        if Journal::exists(&self.registry, OFFSETS_TOPIC) { self.offsets().map(Some) } else { Ok(None) }
    }

    /// The same, as far as somebody has asked for them: nothing is opened.
    pub(crate) fn offsets_if_open(&self) -> Option<Arc<Offsets>> {
        self.caretaker.lock().as_ref().map(|caretaker| Arc::clone(&caretaker.offsets))
    }

    /// The same for those who only look, also where another host coordinates: then as far as is known here.
    ///
    /// # Errors
    /// Why they cannot be read.
    pub(crate) fn offsets_to_look_at(&self) -> Result<Option<Arc<Offsets>>> {
        match self.offsets_if_any() {
            Err(Error::NotCoordinator { .. }) => Offsets::follow(&self.registry).map(|offsets| Some(Arc::new(offsets))),
            known => known,
        }
    }

    /// Since which election this host coordinates. Refuses where another does, and knows who the members are.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`].
    pub(crate) fn check_coordinates(&self) -> Result<u64> {
        self.term().ok_or_else(not_coordinator)
    }

    /// Makes the caller a member of a group, until the membership is dropped.
    ///
    /// # Errors
    /// [`Error::InconsistentGroup`] if its members run it otherwise,
    /// [`Error::InvalidName`], or why the committed offsets cannot be read.
    pub(crate) fn join(&self, group: &str, spec: JoinSpec) -> Result<Arc<Part>> {
        check_name("group name", group)?;
        let Some(carrier) = self.carrier.get() else {
            return self.admit(group, spec, Arrival::First).map(|member| Arc::new(Part::Here(member)));
        };
        spec.check()?;
        let away = self.send_away(carrier, group, spec, Arrival::First)?;
        away.wait_joined()?;
        Ok(Arc::new(Part::Away(away)))
    }

    /// Has the host that coordinates look into something.
    ///
    /// # Errors
    /// As [`Carrier::ask`]; [`Error::NotCoordinator`] where nobody carries it there.
    pub(crate) fn ask(&self, inquiry: Inquiry) -> Result<Findings> {
        match self.carrier.get().map(Weak::upgrade) {
            Some(Some(carrier)) => carrier.ask(inquiry),
            Some(None) => Err(Error::Closed { what: "the broker" }),
            None => Err(not_coordinator()),
        }
    }

    /// Has a member join anew after an eviction. It does not wait for other hosts.
    ///
    /// # Errors
    /// As [`Coordinator::rejoin`](state_machine::Coordinator::rejoin).
    pub(crate) fn rejoin(&self, part: &Part, spec: JoinSpec) -> Result<Arc<Part>> {
        Ok(Arc::new(match self.carrier.get() {
            None => Part::Here(self.admit(part.group(), spec, Arrival::Again)?),
            Some(carrier) => Part::Away(self.send_away(carrier, part.group(), spec, Arrival::Again)?),
        }))
    }

    fn send_away(&self, carrier: &Weak<dyn Carrier>, group: &str, spec: JoinSpec, arrival: Arrival) -> Result<Away> {
        let carrier = carrier.upgrade().ok_or(Error::Closed { what: "the broker" })?;
        Ok(Away::new(group, spec, arrival, &*carrier))
    }

    /// The same for members that come by the network: their groups are called as they like. In a cluster the
    /// [offsets](Self::offsets) are to be asked for first: this waits for no other host.
    ///
    /// # Errors
    /// As [`join`](Self::join).
    pub(crate) fn admit(&self, group: &str, spec: JoinSpec, arrival: Arrival) -> Result<Arc<Membership>> {
        let caretaker = self.caretaker_at_hand()?;
        caretaker.expire_restored();
        let group = {
            let mut state = self.state.lock();
            caretaker.store.check_open()?;
            if state.taken.contains_key(group) {
                return Err(Error::GroupInUse { group: group.into() });
            }
            state.live.retain(|_, group| group.strong_count() > 0);
            let live = state.live.get(group).and_then(Weak::upgrade);
            live.unwrap_or_else(|| self.make_live(&caretaker, &mut state, group))
        };
        match arrival {
            Arrival::Again => group.rejoin(spec),
            Arrival::First | Arrival::Alone => group.join(spec),
        }
    }

    /// Creates a group without members. Its generations continue from the stored one.
    fn make_live(&self, caretaker: &Caretaker, state: &mut State, group: &str) -> Arc<LiveGroup> {
        let (registry, timer) = (Arc::clone(&self.registry), Arc::clone(&self.timer));
        let (offsets, store) = (Arc::clone(&caretaker.offsets), Arc::clone(&caretaker.store));
        let stored = store.read(group, |stored| stored.ownership.generation).unwrap_or(0);
        // The lower bits do: what is compared lies close together.
        let generation = (caretaker.term as u32).wrapping_mul(GENERATIONS_PER_TERM).max(stored);
        let made = Arc::new(LiveGroup::new(group, generation, offsets, store, registry, timer));
        state.live.insert(group.into(), Arc::downgrade(&made));
        made
    }

    /// Has the caller read for a group alone, until that is dropped.
    ///
    /// # Errors
    /// [`Error::GroupInUse`] if anybody reads for it; [`Error::InvalidName`], or why the committed offsets cannot be
    /// read.
    pub(crate) fn take(self: &Arc<Self>, group: &str) -> Result<Sole> {
        check_name("group name", group)?;
        let Some(carrier) = self.carrier.get() else { return self.reserve(group).map(Sole::Here) };
        let away = self.send_away(carrier, group, JoinSpec::alone(), Arrival::Alone)?;
        away.wait_joined()?;
        Ok(Sole::Away(away))
    }

    /// The same for groups of the network's clients that share out by themselves, on the terms of [`admit`](Self::admit).
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub(crate) fn reserve(self: &Arc<Self>, group: &str) -> Result<Reserved> {
        let caretaker = self.caretaker_at_hand()?;
        caretaker.expire_restored();
        let mut state = self.state.lock();
        caretaker.store.check_open()?;
        let is_live = state.live.get(group).is_some_and(|live| live.strong_count() > 0);
        if is_live || state.taken.contains_key(group) {
            return Err(Error::GroupInUse { group: group.into() });
        }
        state.taken.insert(group.into(), caretaker.term);
        Ok(Reserved::new(Arc::clone(self), Arc::clone(&caretaker.offsets), group.into(), caretaker.term))
    }

    /// Whether a sole reader of this term has the group still.
    fn is_reserved(&self, group: &str, term: u64) -> bool {
        self.state.lock().taken.get(group) == Some(&term)
    }

    /// A sole reader has ended.
    fn give_back(&self, group: &str, term: u64) {
        let mut state = self.state.lock();
        if state.taken.get(group) == Some(&term) {
            state.taken.remove(group);
        }
    }

    /// A group that somebody reads for, or has just ceased to.
    pub(crate) fn live(&self, group: &str) -> Option<Arc<LiveGroup>> {
        self.state.lock().live.get(group).and_then(Weak::upgrade)
    }

    /// All groups that somebody reads for, or has just ceased to, by name.
    pub(crate) fn all_live(&self) -> BTreeMap<String, Arc<LiveGroup>> {
        self.state.lock().all_live()
    }

    /// How all groups stand that somebody reads for, by name. Under the lock: or else one that ends meanwhile would
    /// still be there for whoever comes next.
    pub(crate) fn look(&self) -> BTreeMap<String, Look> {
        let state = self.state.lock();
        let live = state.live.iter().filter_map(|(name, group)| Some((name.clone(), group.upgrade()?.look())));
        live.filter(|(_, look)| !look.group.members.is_empty()).collect()
    }

    /// Groups that have a sole reader, by name.
    pub(crate) fn taken(&self) -> BTreeSet<String> {
        self.state.lock().taken.keys().cloned().collect()
    }

    /// Does something while a group has no member, and nobody can become one. It must not wait for the disk.
    ///
    /// # Errors
    /// [`Error::GroupNotEmpty`], and those of `act`.
    pub(crate) fn while_empty<R>(&self, group: &str, act: impl FnOnce() -> Result<R>) -> Result<R> {
        self.evict_unreachable_clients(group)?;
        // Whoever is to be evicted is: nobody else may be there to see to it. Wakers are called: not under the lock.
        if let Some(live) = self.live(group) {
            live.describe();
        }
        let state = self.state.lock();
        if state.taken.contains_key(group) {
            return Err(Error::GroupNotEmpty { group: group.into(), members: 1 });
        }
        match state.live.get(group).and_then(Weak::upgrade) {
            Some(live) => live.while_empty(act),
            None => act(),
        }
    }
}

impl State {
    fn all_live(&self) -> BTreeMap<String, Arc<LiveGroup>> {
        self.live.iter().filter_map(|(name, group)| Some((name.clone(), group.upgrade()?))).collect()
    }
}

impl Drop for Groups {
    fn drop(&mut self) {
        // The housekeeper would keep the broker, and its directory, for as long as it is at the offsets.
        if let Some(caretaker) = &*self.caretaker.lock() {
            self.registry.home().housekeeper.let_off(&**caretaker);
        }
    }
}

impl Caretaker {
    fn evict_late(&self) {
        let is_due = |group: &Arc<LiveGroup>| group.is_due();
        let due: Vec<_> = self.state.lock().live.values().filter_map(Weak::upgrade).filter(is_due).collect();
        // Wakers are called: not under the lock.
        due.iter().for_each(|group| group.evict_late());
    }
}

impl Chore for Caretaker {
    /// A group with members that has not committed in a partition needs it from where it began.
    fn passed(&self) -> BTreeMap<TopicIdPartition, Offset> {
        // In this order: who makes its first commit meanwhile is among the ones or the others.
        let (live, mut uncommitted) = (self.state.lock().all_live(), Vec::new());
        for (name, group) in live {
            let begun = group.begun().into_iter();
            uncommitted.extend(begun.filter(|((topic, at), _)| self.offsets.committed(&name, *topic, *at).is_none()));
        }
        let mut passed = self.offsets.passed();
        for (place, begun) in uncommitted {
            passed.entry(place).and_modify(|least| *least = begun.min(*least));
        }
        // The table is ahead of what is decided: the input of an atomic batch must not go before its output is there.
        let journal = self.offsets.journal();
        if journal.log().is_replica() && journal.sync_to(journal.end()).is_err() {
            return BTreeMap::new();
        }
        passed
    }

    /// Evicts who is late where nobody else has noticed. Takes out the offsets of groups that have had no member, and
    /// have committed nothing, for as long as the broker says, and those of topics that were deleted.
    /// [`Offsets::expire`] says what holds.
    fn see_to(&self, kept: &mut Housekept) -> Result<()> {
        self.evict_late();
        self.expire_restored();
        let offsets = &self.offsets;
        // In this order: a topic that is made in between is not among the first.
        let committed = offsets.topics();
        let known = self.registry.ids();
        for topic in committed.difference(&known) {
            kept.offsets_expired += offsets.remove_topic(*topic)?.offsets as u64;
        }
        {
            // Held all the while: nobody is to join a group that is being taken out.
            let state = self.state.lock();
            let now = self.registry.home().clock.now();
            let has_members = |group: &str| state.live.get(group).is_some_and(|live| live.strong_count() > 0);
            let is_live = |group: &str| has_members(group) || state.taken.contains_key(group);
            kept.offsets_expired += offsets.expire(now, self.retention, is_live)? as u64;
        }
        offsets.keep_short();
        self.expire_stored(&known)
    }
}
