//! A group at work: its coordinator behind a lock, and the members' handles on it.
//!
//! Nothing here waits for a member and no thread is needed: whoever polls, commits, joins or leaves moves the group on,
//! and one that waits for records looks up when the next timeout is due. Only members that wait as tasks need a timer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::group::member::{JoinSpec, MemberId};
use crate::broker::group::membership_record::{Owner, Ownership};
use crate::broker::group::offsets::{Commit, Note, Offsets};
use crate::broker::group::state_machine::{Coordinator, Evicted, GroupDescription, Heartbeat};
use crate::broker::group::store::MembershipStore;
use crate::broker::group::topic_metadata::{TopicIdPartition, TopicShape, Topics};
use crate::broker::partition::atomic_batch::{Parcel, check_parcels};
use crate::broker::topic::metadata::Entry;
use crate::broker::topic::registry::Registry;
use crate::common::config::Assignor;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicId, TopicName};
use crate::log::alert::Alert;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::platform::worker::Worker;
use crate::ring::Notify;

/// A group as it stands, for those who look and change nothing.
pub(crate) struct Look {
    pub(crate) group: GroupDescription,
    /// Where partitions were begun that it may have committed nothing for.
    pub(crate) begun: BTreeMap<TopicIdPartition, Offset>,
}

/// The thread that looks after groups whose members wait as tasks.
pub(crate) type Timer = Worker<Weak<LiveGroup>>;

/// A timer thread to be.
pub(crate) fn timer() -> Timer {
    Worker::new("headwater-group", |group: Weak<LiveGroup>| group.upgrade().iter().for_each(|group| group.look_after()))
}

/// A group that somebody reads for.
#[derive(Debug)]
pub(crate) struct LiveGroup {
    name: String,
    offsets: Arc<Offsets>,
    store: Arc<MembershipStore>,
    registry: Arc<Registry>,
    timer: Arc<Timer>,
    /// Rises with whatever may concern another member. Stored under `state` only.
    version: AtomicU64,
    news: Notify,
    /// Guards the group, and the order of commits and handovers: a commit is noted under it, so that none comes after
    /// its partition has gone to another. The offsets' table and the pen of their log are taken while it is held.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    coordinator: Coordinator,
    /// Members that wait for records: alive, though they do not poll. By how many waits.
    waiting: BTreeMap<MemberId, usize>,
    /// Where partitions were begun that have no committed offset: whoever has them next begins there too, and not at
    /// an end that has moved on meanwhile.
    begun: BTreeMap<TopicIdPartition, Offset>,
    topics: Topics,
    topics_version: Option<u64>,
    /// When the timer comes by, in the clock's uptime.
    timer_due: Option<Duration>,
    /// Those of whom nobody was told yet.
    evicted: Vec<Evicted>,
    /// The seat numbers of a cluster's in-process members.
    seats: BTreeMap<MemberId, u64>,
    /// The coordinator's revision when the group was last stored.
    saved: Option<u64>,
}

impl LiveGroup {
    /// `generation` is the last that it may have had elsewhere.
    pub(crate) fn new(
        name: &str,
        generation: u32,
        offsets: Arc<Offsets>,
        store: Arc<MembershipStore>,
        registry: Arc<Registry>,
        timer: Arc<Timer>,
    ) -> Self {
        let mut coordinator = Coordinator::new(name);
        coordinator.begin_at(generation);
        let state = State {
            coordinator,
            waiting: BTreeMap::new(),
            begun: BTreeMap::new(),
            topics: Topics::default(),
            topics_version: None,
            timer_due: None,
            evicted: Vec::new(),
            seats: BTreeMap::new(),
            saved: None,
        };
        Self {
            name: name.into(),
            offsets,
            store,
            registry,
            timer,
            version: AtomicU64::new(0),
            news: Notify::new(),
            state: Mutex::new(state),
        }
    }

    /// Joins as `spec` says.
    ///
    /// # Errors
    /// [`Error::InconsistentGroup`].
    pub(crate) fn join(self: &Arc<Self>, spec: JoinSpec) -> Result<Arc<Membership>> {
        self.join_by(|coordinator, now, topics| coordinator.join(now, spec, topics))
    }

    /// The same for one that was evicted: see [`Coordinator::rejoin`].
    ///
    /// # Errors
    /// As [`Coordinator::rejoin`].
    pub(crate) fn rejoin(self: &Arc<Self>, spec: JoinSpec) -> Result<Arc<Membership>> {
        self.join_by(|coordinator, now, topics| coordinator.rejoin(now, spec, topics))
    }

    fn join_by(
        self: &Arc<Self>,
        join: impl FnOnce(&mut Coordinator, Duration, &Topics) -> Result<MemberId>,
    ) -> Result<Arc<Membership>> {
        let id = self.with(|state, now| {
            // Whoever is late has no say in it.
            state.tick(now);
            self.topics(state, now);
            join(&mut state.coordinator, now, &state.topics)
        })?;
        Ok(Arc::new(Membership { group: Arc::clone(self), id }))
    }

    /// Restores the stored members to which `lease` gives one. Returns the seat number, if any, and the handle of each
    /// member that is not away.
    pub(crate) fn restore(
        self: &Arc<Self>,
        stored: Ownership,
        mut lease: impl FnMut(MemberId, &Owner) -> Option<Duration>,
    ) -> Vec<(Option<u64>, Arc<Membership>)> {
        let (mut members, mut handles) = (Vec::new(), Vec::new());
        self.with(|state, now| {
            for (id, owner) in stored.members {
                let Some(lease) = lease(id, &owner) else { continue };
                state.seats.extend(owner.seat.map(|seat| (id, seat)));
                if !owner.member.is_away {
                    handles.push((owner.seat, Arc::new(Membership { group: Arc::clone(self), id })));
                }
                members.push((id, owner.member, lease));
            }
            // In-process members that continue here do not say again where they began.
            if !state.seats.is_empty() {
                state.begun.extend(self.offsets.starts_of(&self.name));
            }
            self.topics(state, now);
            state.coordinator.restore(now, stored.generation, members, &state.topics);
        });
        handles
    }

    /// Returns the store of the term in which the group was created.
    pub(crate) fn store(&self) -> &MembershipStore {
        &self.store
    }

    /// Saves the group and waits until its state is durable.
    ///
    /// # Errors
    /// As [`save`](Self::save) and [`MembershipStore::until_durable`].
    pub(crate) async fn persist(&self) -> Result<()> {
        self.save()?;
        self.store.until_durable(self.store.end_of(&self.name)).await
    }

    /// Stores the members that can outlive this coordinator, if anything has changed. Does not wait for the disk.
    ///
    /// Dropping a [`Membership`] stores nothing, because all of them are dropped when the broker closes.
    ///
    /// # Errors
    /// As [`MembershipStore::update`].
    pub(crate) fn save(&self) -> Result<()> {
        let State { coordinator, seats, saved, .. } = &mut *self.state.lock();
        if *saved == Some(coordinator.revision()) {
            return self.store.check_open();
        }
        seats.retain(|id, _| coordinator.is_here(*id));
        let members = coordinator.all_members().filter(|(id, member)| member.spec.is_guest || seats.contains_key(id));
        let members =
            members.map(|(id, member)| (id, Owner { seat: seats.get(&id).copied(), member: member.snapshot() }));
        let ownership = Ownership { generation: coordinator.generation(), members: members.collect() };
        self.store.put_ownership(&self.name, ownership)?;
        *saved = Some(coordinator.revision());
        Ok(())
    }

    /// Has all members know that the group goes on elsewhere.
    pub(crate) fn end(&self) {
        self.with(|state, _| state.coordinator.end());
    }

    /// Who the members are and what they own.
    pub(crate) fn describe(&self) -> GroupDescription {
        self.with(|state, now| {
            state.tick(now);
            state.touch_waiting(now);
            state.coordinator.describe()
        })
    }

    /// Where the group has begun in each partition of its members' topics: at 0, where that is not known here. Clients
    /// that come by the network begin where they like.
    pub(crate) fn begun(&self) -> BTreeMap<TopicIdPartition, Offset> {
        self.with(|state, now| {
            self.topics(state, now);
            let members = state.coordinator.describe().members;
            let topics: BTreeSet<TopicId> = members.into_iter().flat_map(|member| member.topics).collect();
            let theirs = state.topics.iter().filter(|(topic, _)| topics.contains(topic));
            let places =
                theirs.flat_map(|(topic, shape)| (0..shape.partitions).map(move |partition| (topic, partition)));
            places.map(|place| (place, state.begun.get(&place).copied().unwrap_or(0))).collect()
        })
    }

    /// How it stands. Nobody is evicted for it, nor told anything.
    pub(crate) fn look(&self) -> Look {
        let mut state = self.state.lock();
        state.touch_waiting(self.now());
        Look { group: state.coordinator.describe(), begun: state.begun.clone() }
    }

    /// Does something while the group has no member: nobody becomes one meanwhile.
    ///
    /// # Errors
    /// [`Error::GroupNotEmpty`], and those of `act`.
    pub(crate) fn while_empty<R>(&self, act: impl FnOnce() -> Result<R>) -> Result<R> {
        let mut state = self.state.lock();
        let members = state.coordinator.members();
        if members > 0 {
            return Err(Error::GroupNotEmpty { group: self.name.clone(), members });
        }
        let done = act()?;
        // What was begun without a committed offset is begun anew: there may be one now, or none any more.
        state.begun.clear();
        Ok(done)
    }

    /// Does something with the group, evicts who is late, and tells the others if it concerns them. In this order:
    /// whoever comes late, and before anybody has noticed, is not.
    fn with<R>(&self, act: impl FnOnce(&mut State, Duration) -> R) -> R {
        let (result, has_evicted) = self.with_unsaved(act);
        if has_evicted {
            // If this fails, a restart restores the evicted members and their timeouts evict them again.
            let _ = self.save();
        }
        result
    }

    /// As [`with`](Self::with), but never stores anything. Also returns whether a member was evicted.
    fn with_unsaved<R>(&self, act: impl FnOnce(&mut State, Duration) -> R) -> (R, bool) {
        let now = self.now();
        let (result, is_news, evicted) = {
            let mut state = self.state.lock();
            let before = state.coordinator.generation();
            let result = act(&mut state, now);
            state.tick(now);
            let generation = state.coordinator.generation();
            if generation != before {
                event!(target: "headwater::group::live", INFO, "a group shares out anew", group = self.name, generation = generation);
            }
            let version = state.coordinator.version();
            // Relaxed, twice: written under the lock; who reads it without has armed `news`, whose fences order it.
            let is_news = version != self.version.load(Ordering::Relaxed);
            self.version.store(version, Ordering::Relaxed);
            (result, is_news, std::mem::take(&mut state.evicted))
        };
        if is_news {
            self.news.notify_all();
        }
        let has_evicted = !evicted.is_empty();
        for Evicted { member, reason } in evicted {
            let (group, member) = (self.name.clone(), member.to_string());
            self.registry.home().alerts.tell(Alert::MemberEvicted { group, member, reason });
        }
        (result, has_evicted)
    }

    /// Has the group know which topics there are.
    fn topics(&self, state: &mut State, now: Duration) {
        let version = self.registry.version();
        if state.topics_version == Some(version) {
            return;
        }
        let shape =
            |(name, entry): (TopicName, Entry)| (entry.id, TopicShape { name, partitions: entry.config.partitions });
        state.topics = self.registry.home().meta.topics().into_iter().map(shape).collect();
        state.topics_version = Some(version);
        state.coordinator.topics_changed(now, &state.topics);
    }

    /// Whether somebody may be late.
    pub(crate) fn is_due(&self) -> bool {
        self.state.lock().coordinator.is_due(self.now())
    }

    /// Evicts who is late, though nobody polls.
    pub(crate) fn evict_late(&self) {
        self.with(|_, _| ());
    }

    /// Evicts who is to be evicted, for members that wait as tasks, and sees to the next time.
    fn look_after(self: &Arc<Self>) {
        self.with(|state, _| state.timer_due = None);
        self.set_timer();
    }

    /// Has somebody look up when the next timeout is due, if a member waits.
    fn set_timer(self: &Arc<Self>) {
        if !self.registry.home().fs.allows_threads() {
            return;
        }
        let mut state = self.state.lock();
        let Some(due) = state.coordinator.next_deadline().filter(|_| !state.waiting.is_empty()) else { return };
        if state.timer_due.is_some_and(|set| set <= due) {
            return;
        }
        let left = due.saturating_sub(self.now()).max(TICK);
        if self.timer.submit_at(Deadline::after(left), Arc::downgrade(self)).is_ok() {
            state.timer_due = Some(due);
        }
    }

    fn now(&self) -> Duration {
        self.registry.home().clock.uptime()
    }
}

impl State {
    /// Evicts who is late. Whoever waits for records is alive.
    fn tick(&mut self, now: Duration) {
        if !self.coordinator.is_due(now) {
            return;
        }
        self.touch_waiting(now);
        self.evicted.extend(self.coordinator.tick(now));
    }

    fn touch_waiting(&mut self, now: Duration) {
        for member in self.waiting.keys() {
            self.coordinator.touch(now, *member);
        }
    }
}

/// Timeouts are looked after no more often than this.
const TICK: Duration = Duration::from_millis(1);

/// A consumer's place in a group: left when it is dropped.
#[derive(Debug)]
pub(crate) struct Membership {
    group: Arc<LiveGroup>,
    id: MemberId,
}

impl Membership {
    /// The group's name.
    pub(crate) fn group(&self) -> &str {
        &self.group.name
    }

    /// How it is called in the group.
    pub(crate) fn id(&self) -> MemberId {
        self.id
    }

    /// The group's news, for whoever waits.
    pub(crate) fn news(&self) -> &Notify {
        &self.group.news
    }

    /// Rises with the group's news.
    pub(crate) fn version(&self) -> u64 {
        // Relaxed: asked after `news` was armed, whose fences order it.
        self.group.version.load(Ordering::Relaxed)
    }

    /// A sign of life; says what there is to do.
    ///
    /// # Errors
    /// [`Error::Evicted`].
    pub(crate) fn sync(&self) -> Result<Heartbeat> {
        self.group.with(|state, now| {
            self.group.topics(state, now);
            state.coordinator.poll(now, self.id)
        })
    }

    /// Takes up a restored member; see [`Coordinator::resume`].
    ///
    /// # Errors
    /// [`Error::Evicted`].
    pub(crate) fn resume(&self) -> Result<Heartbeat> {
        self.group.with(|state, now| {
            state.tick(now);
            state.coordinator.resume(now, self.id)
        })
    }

    /// Marks the member as an in-process consumer of a cluster, which is stored under its seat number.
    pub(crate) fn set_seat(&self, seat: u64) {
        let mut state = self.group.state.lock();
        state.seats.insert(self.id, seat);
        state.saved = None;
    }

    /// Returns the group that it is a member of.
    pub(crate) fn live_group(&self) -> &Arc<LiveGroup> {
        &self.group
    }

    /// Wants other topics.
    ///
    /// # Errors
    /// [`Error::Evicted`].
    pub(crate) fn subscribe(&self, topics: BTreeSet<TopicId>) -> Result<()> {
        self.group.with(|state, now| {
            self.group.topics(state, now);
            state.coordinator.subscribe(now, self.id, topics)
        })
    }

    /// The same for a guest, with the assignor that it would have.
    ///
    /// # Errors
    /// [`Error::Evicted`].
    pub(crate) fn wish(&self, topics: BTreeSet<TopicId>, assignor: Assignor) -> Result<()> {
        self.group.with(|state, now| {
            self.group.topics(state, now);
            state.coordinator.wish(now, self.id, topics, assignor)
        })
    }

    /// Gives partitions up: another may have them now.
    pub(crate) fn release(&self, partitions: &[TopicIdPartition]) {
        if !partitions.is_empty() {
            // Who was evicted has nothing left to give.
            let _ = self.group.with(|state, _| state.coordinator.release(self.id, partitions));
        }
    }

    /// Where the group goes on in a partition, if it has committed there.
    pub(crate) fn committed(&self, (topic, partition): TopicIdPartition) -> Option<Offset> {
        self.group.offsets.committed(&self.group.name, topic, partition)
    }

    /// Where the group goes on: at what it has committed; else where it began while it is alive; else at `start`, and
    /// that is where it has begun.
    ///
    /// # Errors
    /// Those of `start`.
    pub(crate) fn begin(&self, place: TopicIdPartition, start: impl FnOnce() -> Result<Offset>) -> Result<Offset> {
        if let Some(committed) = self.committed(place) {
            return Ok(committed);
        }
        if let Some(begun) = self.begun(place) {
            return Ok(begun);
        }
        // It may read files: not under the lock. The partition is this member's, so nobody else begins it.
        let offset = start()?;
        self.group.state.lock().begun.insert(place, offset);
        Ok(offset)
    }

    /// Where the group has begun in a partition while it is alive, if it has.
    pub(crate) fn begun(&self, place: TopicIdPartition) -> Option<Offset> {
        self.group.state.lock().begun.get(&place).copied()
    }

    /// Notes in the page cache how far the group has come, in those partitions that are this member's. What is to be
    /// synced, and why the others were refused, if any were.
    ///
    /// # Errors
    /// [`Error::Evicted`], or as an append: nothing was noted then.
    pub(crate) fn commit(&self, commits: &[Commit]) -> Result<(Offset, Option<Error>)> {
        self.group.with(|state, _| {
            let (allowed, refusal) = state.allow(self.id, commits)?;
            Ok((self.group.offsets.commit(&self.group.name, &allowed)?, refusal))
        })
    }

    /// Commits in one decision with parcels, if all partitions are this member's. What is to be waited for.
    ///
    /// # Errors
    /// [`Error::Evicted`], whatever was wrong: nothing was noted or sent.
    pub(crate) fn commit_with(&self, commits: &[Commit], parcels: &[Parcel]) -> Result<Offset> {
        let checked = check_parcels(parcels);
        self.group.with(|state, now| {
            let may_commit = |commit: &Commit| state.coordinator.may_commit(self.id, (commit.topic, commit.partition));
            let allowed = checked.and_then(|()| commits.iter().try_for_each(may_commit));
            let noted = allowed.and_then(|()| self.group.offsets.commit_with(&self.group.name, commits, parcels));
            noted.map_err(|_| state.coordinator.refuse(now, self.id))
        })
    }

    /// Notes what a guest commits, but not for partitions that a consumer of this process has. Which were noted, and
    /// what is to be synced.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub(crate) fn note(&self, notes: &[Note<'_>]) -> Result<(Offset, Vec<bool>)> {
        self.group.with(|state, _| {
            let is_free = |note: &Note<'_>| {
                state.coordinator.is_free_for_guests(self.id, (note.commit.topic, note.commit.partition))
            };
            let free: Vec<bool> = notes.iter().map(is_free).collect::<Result<_>>()?;
            let allowed: Vec<Note<'_>> =
                notes.iter().zip(&free).filter(|(_, is_free)| **is_free).map(|(note, _)| *note).collect();
            Ok((self.group.offsets.note(&self.group.name, &allowed)?, free))
        })
    }

    /// Leaves, as dropping does. A static member's assignment is kept for its session timeout.
    pub(crate) fn leave(&self) {
        self.group.with_unsaved(|state, now| state.coordinator.leave(now, self.id));
    }

    /// Leaves for good, also under a static name.
    pub(crate) fn dismiss(&self) {
        self.group.with(|state, now| state.coordinator.dismiss(now, self.id));
    }

    /// Whether it is a member still.
    pub(crate) fn is_here(&self) -> bool {
        self.group.state.lock().coordinator.is_here(self.id)
    }

    /// Evicts who is late, though nobody polls.
    pub(crate) fn tick(&self) {
        self.group.evict_late();
    }

    /// Whether it has yet to get something that a consumer of this process is about to give up.
    pub(crate) fn waits_for_hosts(&self) -> bool {
        self.group.with(|state, _| state.coordinator.waits_for_hosts(self.id))
    }

    /// The offsets' own log, to be waited for.
    pub(crate) fn offsets(&self) -> &Offsets {
        &self.group.offsets
    }

    /// Waits from now on, until the guard is dropped: it counts as alive meanwhile.
    pub(crate) fn wait(self: &Arc<Self>) -> Waits {
        *self.group.state.lock().waiting.entry(self.id).or_default() += 1;
        Waits { member: Arc::clone(self) }
    }

    /// When the group is to be looked after next.
    pub(crate) fn deadline(&self) -> Deadline {
        let due = self.group.state.lock().coordinator.next_deadline();
        due.map_or_else(Deadline::never, |due| Deadline::after(due.saturating_sub(self.group.now()).max(TICK)))
    }

    /// Has a thread look after the group, for a member that waits as a task.
    pub(crate) fn set_timer(&self) {
        self.group.set_timer();
    }
}

impl State {
    /// Those commits that are the member's to make, and why another is not.
    fn allow(&self, member: MemberId, commits: &[Commit]) -> Result<(Vec<Commit>, Option<Error>)> {
        let mut refusal = None;
        let mut allowed = Vec::with_capacity(commits.len());
        for commit in commits {
            match self.coordinator.may_commit(member, (commit.topic, commit.partition)) {
                Ok(()) => allowed.push(*commit),
                Err(_) if seeded_bug!("commit_of_anybody_taken") => allowed.push(*commit),
                Err(error @ Error::Evicted { .. }) => return Err(error),
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        Ok((allowed, refusal))
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.leave();
    }
}

/// A member that waits for records.
#[derive(Debug)]
pub(crate) struct Waits {
    member: Arc<Membership>,
}

impl Drop for Waits {
    fn drop(&mut self) {
        let group = &self.member.group;
        let now = group.now();
        let mut state = group.state.lock();
        // It was alive up to now.
        state.coordinator.touch(now, self.member.id);
        if let Some(waits) = state.waiting.get_mut(&self.member.id) {
            *waits -= 1;
            if *waits == 0 {
                state.waiting.remove(&self.member.id);
            }
        }
    }
}
