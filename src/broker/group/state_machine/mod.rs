//! One group: its members, and who owns which partition in which generation.
//!
//! A state machine that waits for nobody: whoever calls moves it on, and time is an argument. Whenever members,
//! subscriptions or topics change, the partitions are shared out anew. If that gives anybody another share, the
//! group's generation rises by one; the shares of one generation have no partition in common. From there on each
//! member goes its own way to its share, by polling:
//!
//! 1. It hears what it has to give up. It owns that until it has released it, and may commit for it.
//! 2. Once it has nothing left to give up, the generation becomes its own.
//! 3. It is granted what is in its share and owned by nobody, now and at later polls. Where the assignor is eager,
//!    not before every member has given up all that it had to.
//!
//! P10 follows. Nobody is granted what has an owner; so no two own a partition at one time. A member holds nothing
//! outside the share of the generation it has made its own; so no two own a partition in one generation.
//!
//! Who does not poll, or does not release in time, is evicted: what it owned is free from that moment, and what it
//! still does with it, a commit above all, is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::broker::group::assignor::{Claim, assign};
use crate::broker::group::member::{JoinSpec, Lateness, Member, MemberId, MemberSnapshot, Presence};
use crate::broker::group::topic_metadata::{TopicIdPartition, Topics};
use crate::common::config::Assignor;
use crate::common::error::{Error, Result};
use crate::common::types::TopicId;

/// The coordinator of one group. Kept for as long as somebody may remember an id that it gave.
#[derive(Debug)]
pub(crate) struct Coordinator {
    group: String,
    topics: Topics,
    /// Rises with every new target. 0 until anybody had a share.
    generation: u32,
    /// Rises whenever somebody may have something new to hear.
    version: u64,
    /// The next generation is higher than this one, which an earlier coordinator may have reached.
    generation_floor: u32,
    /// Counts the polls that changed a member.
    member_changes: u64,
    /// Those who are here, and static ones whose places are kept.
    members: BTreeMap<MemberId, Member>,
    /// Static names.
    names: BTreeMap<String, MemberId>,
    owners: BTreeMap<TopicIdPartition, MemberId>,
    next_id: u64,
    /// Why the last [`GONE_MAX`] of them are no members any more.
    gone: BTreeMap<MemberId, &'static str>,
    /// Nobody is late before.
    tick_at: Duration,
}

/// The answer to a poll.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Heartbeat {
    /// The last generation whose share the member has made its own.
    pub(crate) generation: u32,
    /// Partitions that are the member's from now on. Each is named once.
    pub(crate) assigned: Vec<TopicIdPartition>,
    /// Partitions to be given up: the member's until it [releases](Coordinator::release) them. Each is named once.
    pub(crate) revoke: Vec<TopicIdPartition>,
}

/// How far a group is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(any(feature = "json", feature = "network"), derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum GroupState {
    /// It has no members.
    Empty,
    /// Somebody has yet to give up or to take on partitions.
    Rebalancing,
    /// Everybody has the share that was meant for it, and knows.
    Stable,
}

/// A group as it is listed.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct GroupDescription {
    pub(crate) state: GroupState,
    pub(crate) generation: u32,
    /// None while it has no members.
    pub(crate) assignor: Option<Assignor>,
    pub(crate) members: Vec<MemberDescription>,
}

/// A member as it is listed.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct MemberDescription {
    pub(crate) id: MemberId,
    pub(crate) instance: Option<String>,
    pub(crate) topics: BTreeSet<TopicId>,
    pub(crate) owned: Vec<TopicIdPartition>,
    /// What is to be its share.
    pub(crate) target: Vec<TopicIdPartition>,
    pub(crate) generation: u32,
    /// In the clock's uptime; `None` while a static member is away.
    pub(crate) last_poll: Option<Duration>,
    pub(crate) is_guest: bool,
}

/// A member that was evicted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Evicted {
    pub(crate) member: MemberId,
    pub(crate) reason: &'static str,
}

/// How many that are no members any more can be told why.
const GONE_MAX: usize = 1024;

const STALLED: &str = "it had not polled for longer than max.poll.interval.ms";
const HELD_ON: &str = "it had not given up its revoked partitions within the rebalance timeout";
const REPLACED: &str = "another consumer took its static name";
const REFUSED: &str = "its atomic batch was refused, as for a partition that it has lost; its next poll joins anew";
const NOT_RESUMED: &str = "it did not return in time after a restart or a change of coordinator";
const LEFT: &str = "it left";
const UNKNOWN: &str = "it is not known here";
/// Why a member is none any more whose group another host coordinates by now.
pub(crate) const MOVED: &str = "another node of the cluster coordinates the group now";

/// The same words as this coordinator has, for those that another host's has used.
pub(crate) fn reason(words: &str) -> &'static str {
    let known = [STALLED, HELD_ON, REPLACED, REFUSED, LEFT, MOVED];
    known.into_iter().find(|known| *known == words).unwrap_or(UNKNOWN)
}

impl Coordinator {
    /// A group without members.
    pub(crate) fn new(group: &str) -> Self {
        Self {
            group: group.into(),
            topics: Topics::default(),
            generation: 0,
            version: 0,
            generation_floor: 0,
            member_changes: 0,
            members: BTreeMap::new(),
            names: BTreeMap::new(),
            owners: BTreeMap::new(),
            next_id: 1,
            gone: BTreeMap::new(),
            tick_at: Duration::MAX,
        }
    }

    /// Has the generations count on from here: the group had others elsewhere, perhaps.
    pub(crate) fn begin_at(&mut self, generation: u32) {
        self.generation = generation;
    }

    /// Restores stored members, each with its lease, into a group that has none. The generation stays as it was stored,
    /// unless the assignment has to change because members or topics are gone.
    pub(crate) fn restore(
        &mut self,
        now: Duration,
        generation: u32,
        members: Vec<(MemberId, MemberSnapshot, Duration)>,
        topics: &Topics,
    ) {
        self.generation_floor = std::mem::replace(&mut self.generation, generation);
        let mut targeted = BTreeSet::new();
        for (id, mut snapshot, lease) in members {
            // Conflicts arise only if corrupt records of the store were skipped.
            snapshot.owned.retain(|partition| *self.owners.entry(*partition).or_insert(id) == id);
            snapshot.target.retain(|partition| targeted.insert(*partition));
            self.names.extend(snapshot.spec.instance.clone().map(|name| (name, id)));
            self.members.insert(id, Member::restore(now, snapshot, lease));
            self.next_id = self.next_id.max(id.0.saturating_add(1));
        }
        self.topics.clone_from(topics);
        self.share_out(now);
    }

    /// Ends the lease of a restored member. Returns everything that it owns and that it was told to release.
    ///
    /// # Errors
    /// [`Error::Evicted`] if the lease has run out.
    pub(crate) fn resume(&mut self, now: Duration, id: MemberId) -> Result<Heartbeat> {
        let member = self.here(id)?;
        (member.lease_ends, member.presence) = (None, Presence::Here { last_poll: now });
        let (deadline, MemberSnapshot { generation, owned, revoking, .. }) = (member.deadline().0, member.snapshot());
        self.tick_at = self.tick_at.min(deadline);
        Ok(Heartbeat { generation, assigned: Vec::from_iter(owned), revoke: Vec::from_iter(revoking) })
    }

    /// Returns the members, present or away.
    pub(crate) fn all_members(&self) -> impl Iterator<Item = (MemberId, &Member)> {
        self.members.iter().map(|(id, member)| (*id, member))
    }

    /// Returns a number that rises whenever the state to be stored may have changed. A plain heartbeat leaves it alone.
    pub(crate) fn revision(&self) -> u64 {
        self.version + self.member_changes
    }

    /// Evicts everybody: the group goes on elsewhere.
    pub(crate) fn end(&mut self) {
        while let Some(id) = self.members.keys().next().copied() {
            self.remove(id, MOVED);
        }
    }

    /// Makes the caller a member, from its first [`poll`](Self::poll) on with partitions. Under a static name that a
    /// member has, it takes that one's place and share; the other is evicted, whether it is still there or not.
    /// `topics` are those of this moment: older ones than were told before would take partitions away again.
    ///
    /// # Errors
    /// [`Error::InconsistentGroup`] if the members have another assignor, [`Error::InvalidName`] for the static name,
    /// [`Error::InvalidConfig`] for a timeout of nothing. Nothing has changed then.
    pub(crate) fn join(&mut self, now: Duration, spec: JoinSpec, topics: &Topics) -> Result<MemberId> {
        spec.check()?;
        let predecessor = spec.instance.as_deref().and_then(|name| self.names.get(name)).copied();
        if !spec.is_guest {
            self.check_assignor(spec.assignor, predecessor)?;
        }
        let target = match predecessor {
            Some(id) => {
                // Its partitions are another's now: that is a new generation, though nobody else's share changes.
                self.next_generation();
                self.remove(id, REPLACED).target
            }
            None => Vec::new(),
        };
        let id = MemberId(self.next_id);
        self.next_id += 1;
        if let Some(name) = &spec.instance {
            self.names.insert(name.clone(), id);
        }
        self.members.insert(id, Member::new(now, spec, target));
        self.topics.clone_from(topics);
        self.share_out(now);
        Ok(id)
    }

    /// As [`join`](Self::join), for a member that was evicted: it does not take its static name from whoever has that
    /// by now, or the two would evict each other for ever.
    ///
    /// # Errors
    /// [`Error::Evicted`] if somebody is there under its name, and as [`join`](Self::join).
    pub(crate) fn rejoin(&mut self, now: Duration, spec: JoinSpec, topics: &Topics) -> Result<MemberId> {
        let holder = spec.instance.as_ref().and_then(|name| self.names.get(name));
        if holder.is_some_and(|holder| self.is_here(*holder)) {
            return Err(Error::Evicted { group: self.group.clone(), reason: REPLACED, may_rejoin: false });
        }
        self.join(now, spec, topics)
    }

    /// A sign of life; tells what has changed for the member, and counts what it grants as the member's from now on.
    /// Cheap where nothing has changed. Not looked at is who else is late: that is [`tick`](Self::tick)'s.
    ///
    /// # Errors
    /// [`Error::Evicted`] if it is no member any more.
    pub(crate) fn poll(&mut self, now: Duration, id: MemberId) -> Result<Heartbeat> {
        let version = self.version;
        let member = self.here(id)?;
        member.presence = Presence::Here { last_poll: now };
        if member.heard == Some(version) {
            return Ok(Heartbeat { generation: member.generation, ..Heartbeat::default() });
        }
        member.heard = Some(version);
        let (revoke, before) = (member.tell(), member.generation);
        let assigned = self.grant(id);
        let generation = self.members[&id].generation;
        self.member_changes += u64::from(generation != before || !assigned.is_empty() || !revoke.is_empty());
        Ok(Heartbeat { generation, assigned, revoke })
    }

    /// A sign of life and nothing else, of a member that waits.
    pub(crate) fn touch(&mut self, now: Duration, id: MemberId) {
        if let Ok(member) = self.here(id) {
            member.presence = Presence::Here { last_poll: now };
        }
    }

    /// Whether [`tick`](Self::tick) may have something to do.
    pub(crate) fn is_due(&self, now: Duration) -> bool {
        now >= self.tick_at
    }

    /// The member has given up what was revoked: others may have it. What was not revoked, or is not the member's,
    /// is passed over.
    ///
    /// # Errors
    /// [`Error::Evicted`] if it is no member any more: what it had was free from then on.
    pub(crate) fn release(&mut self, id: MemberId, partitions: &[TopicIdPartition]) -> Result<()> {
        let member = self.here(id)?;
        let released: Vec<_> = partitions.iter().copied().filter(|partition| member.release(*partition)).collect();
        self.free(released);
        Ok(())
    }

    /// Changes what the member subscribes to.
    ///
    /// # Errors
    /// [`Error::Evicted`] if it is no member any more.
    pub(crate) fn subscribe(&mut self, now: Duration, id: MemberId, topics: BTreeSet<TopicId>) -> Result<()> {
        let member = self.here(id)?;
        if member.spec.topics != topics {
            member.spec.topics = topics;
            self.share_out(now);
        }
        Ok(())
    }

    /// The same for a guest, which may also have changed its mind about the assignor.
    ///
    /// # Errors
    /// [`Error::Evicted`] if it is no member any more.
    pub(crate) fn wish(
        &mut self,
        now: Duration,
        id: MemberId,
        topics: BTreeSet<TopicId>,
        assignor: Assignor,
    ) -> Result<()> {
        let member = self.here(id)?;
        debug_assert!(member.spec.is_guest, "{id} has agreed with others on an assignor");
        let is_other = member.spec.assignor != assignor;
        member.spec.assignor = assignor;
        self.subscribe(now, id, topics)?;
        if is_other {
            self.share_out(now);
        }
        Ok(())
    }

    /// Topics or partitions came or went. What has gone is revoked like anything else.
    pub(crate) fn topics_changed(&mut self, now: Duration, topics: &Topics) {
        if self.topics != *topics {
            self.topics.clone_from(topics);
            self.share_out(now);
        }
    }

    /// The member leaves, and owns nothing from now on. A static one's share is kept for its session timeout, so that
    /// it finds it again when it comes back; anybody else's goes to the others. Who is no member leaves nothing.
    pub(crate) fn leave(&mut self, now: Duration, id: MemberId) {
        let Ok(member) = self.here(id) else { return };
        if member.spec.instance.is_none() {
            self.dismiss(now, id);
            return;
        }
        let until = now.saturating_add(member.spec.session_timeout);
        let owned = member.go_away(until);
        self.free(owned);
        self.tick_at = self.tick_at.min(until);
    }

    /// The member leaves for good, static or not, here or away.
    pub(crate) fn dismiss(&mut self, now: Duration, id: MemberId) {
        if self.members.contains_key(&id) {
            self.remove(id, LEFT);
            self.share_out(now);
        }
    }

    /// Evicts a member whose atomic batch was refused, unless it is gone already. What it is to be told.
    pub(crate) fn refuse(&mut self, now: Duration, id: MemberId) -> Error {
        if self.is_here(id) {
            self.remove(id, REFUSED);
            self.share_out(now);
        }
        self.evicted(id)
    }

    /// Evicts who has not polled or not released for too long, and ends the keeping of places; returns the evicted.
    /// Who polls late, but before this, stays. Cheap while nobody is late.
    pub(crate) fn tick(&mut self, now: Duration) -> Vec<Evicted> {
        if now < self.tick_at {
            return Vec::new();
        }
        let late = self.members.iter().filter_map(|(id, member)| {
            let (deadline, lateness) = member.deadline();
            (deadline <= now).then_some((*id, lateness))
        });
        let mut evicted = Vec::new();
        let late: Vec<_> = late.collect();
        for &(member, lateness) in &late {
            let reason = match lateness {
                Lateness::Poll => STALLED,
                Lateness::Release => HELD_ON,
                Lateness::Lease => NOT_RESUMED,
                Lateness::Away => LEFT,
            };
            self.remove(member, reason);
            if lateness != Lateness::Away {
                evicted.push(Evicted { member, reason });
            }
        }
        if late.is_empty() {
            self.tick_at = self.next_deadline().unwrap_or(Duration::MAX);
        } else {
            self.share_out(now);
        }
        evicted
    }

    /// When [`tick`](Self::tick) has something to do, if nobody does anything before. O(members).
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.members.values().map(|member| member.deadline().0).min()
    }

    /// Whether that is a member, and not away.
    pub(crate) fn is_here(&self, id: MemberId) -> bool {
        self.members.get(&id).is_some_and(Member::is_here)
    }

    /// Whether the member has yet to get something that a consumer which is no guest is about to give up.
    pub(crate) fn waits_for_hosts(&self, id: MemberId) -> bool {
        let lacks_some = |member: &Member| member.target.iter().any(|partition| !member.owned.contains(partition));
        self.members.get(&id).is_some_and(lacks_some)
            && self.members.values().any(|member| !member.spec.is_guest && member.is_revoking())
    }

    /// Whether a guest may commit for a partition, which it may have chosen by itself: as long as no consumer of this
    /// process has it. What guests may do to each other is settled before, by their generations.
    ///
    /// # Errors
    /// [`Error::Evicted`] if it is no member any more.
    pub(crate) fn is_free_for_guests(&self, id: MemberId, partition: TopicIdPartition) -> Result<bool> {
        self.members.get(&id).filter(|member| member.is_here()).ok_or_else(|| self.evicted(id))?;
        Ok(self.owners.get(&partition).is_none_or(|owner| self.members[owner].spec.is_guest))
    }

    /// Whose a partition is, and in which generation.
    #[cfg(test)]
    pub(crate) fn owner_of(&self, partition: TopicIdPartition) -> Option<(MemberId, u32)> {
        let owner = self.owners.get(&partition)?;
        Some((*owner, self.members[owner].generation))
    }

    /// Whether the member may commit for a partition: as long as it owns it, revoked or not.
    ///
    /// # Errors
    /// [`Error::Evicted`] if it is no member any more, [`Error::Revoked`] if the partition is not its own.
    pub(crate) fn may_commit(&self, id: MemberId, partition: TopicIdPartition) -> Result<()> {
        self.members.get(&id).filter(|member| member.is_here()).ok_or_else(|| self.evicted(id))?;
        if self.owners.get(&partition) == Some(&id) {
            return Ok(());
        }
        Err(Error::Revoked { group: self.group.clone(), partition: self.topics.name_of(partition) })
    }

    /// Rises whenever somebody may have something new to hear: who waits can be woken then.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Rises whenever the partitions were shared out anew.
    pub(crate) fn generation(&self) -> u32 {
        self.generation
    }

    /// How many members are here.
    pub(crate) fn members(&self) -> usize {
        self.members.values().filter(|member| member.is_here()).count()
    }

    /// How far the group is. O(members).
    pub(crate) fn state(&self) -> GroupState {
        if self.members.is_empty() {
            GroupState::Empty
        } else if self.members.values().all(|member| member.is_settled(self.generation)) {
            GroupState::Stable
        } else {
            GroupState::Rebalancing
        }
    }

    /// The group as it is listed.
    pub(crate) fn describe(&self) -> GroupDescription {
        let describe = |(id, member): (&MemberId, &Member)| MemberDescription {
            id: *id,
            instance: member.spec.instance.clone(),
            topics: member.spec.topics.clone(),
            owned: member.owned.iter().copied().collect(),
            target: member.target.clone(),
            generation: member.generation,
            last_poll: match member.presence {
                Presence::Here { last_poll } => Some(last_poll),
                Presence::Away { .. } => None,
            },
            is_guest: member.spec.is_guest,
        };
        GroupDescription {
            state: self.state(),
            generation: self.generation,
            assignor: self.assignor(),
            members: self.members.iter().map(describe).collect(),
        }
    }

    /// That of its members, who agree, but for guests.
    fn assignor(&self) -> Option<Assignor> {
        let decides = self.members.values().find(|member| !member.spec.is_guest);
        decides.or_else(|| self.members.values().next()).map(|member| member.spec.assignor)
    }

    fn check_assignor(&self, asked: Assignor, predecessor: Option<MemberId>) -> Result<()> {
        let mut others = self.members.iter().filter(|(id, member)| Some(**id) != predecessor && !member.spec.is_guest);
        let theirs = others.next().map(|(_, member)| member.spec.assignor);
        match theirs.filter(|theirs| *theirs != asked) {
            None => Ok(()),
            Some(theirs) => Err(Error::InconsistentGroup {
                group: self.group.clone(),
                reason: format!(
                    "its members share out partitions by `{theirs}`, the consumer asks for `{asked}`; \
                     join with `{theirs}`, or close the members first"
                ),
            }),
        }
    }

    fn here(&mut self, id: MemberId) -> Result<&mut Member> {
        // Looked up twice, since a borrow that is returned cannot end before the error is made.
        if !self.members.get(&id).is_some_and(Member::is_here) {
            return Err(self.evicted(id));
        }
        Ok(self.members.get_mut(&id).expect("it was just seen"))
    }

    fn evicted(&self, id: MemberId) -> Error {
        let otherwise = if self.members.contains_key(&id) { LEFT } else { UNKNOWN };
        let reason = self.gone.get(&id).copied().unwrap_or(otherwise);
        // Who came back under a name that was taken from it would take it back, and so on.
        Error::Evicted { group: self.group.clone(), reason, may_rejoin: reason != REPLACED }
    }

    /// Makes the generation the member's own, if nothing holds it back, and what is free of its share its property.
    fn grant(&mut self, id: MemberId) -> Vec<TopicIdPartition> {
        let is_barred =
            self.assignor().is_some_and(Assignor::is_eager) && self.members.values().any(Member::is_revoking);
        let member = self.members.get_mut(&id).expect("the caller has seen it");
        if seeded_bug!("group_generation_too_early") {
            member.generation = self.generation;
        }
        if member.is_revoking() {
            return Vec::new();
        }
        member.generation = self.generation;
        if is_barred {
            return Vec::new();
        }
        let is_free = |partition: &TopicIdPartition| {
            !self.owners.contains_key(partition) || seeded_bug!("group_grant_before_release")
        };
        let missing = member.target.iter().filter(|partition| !member.owned.contains(partition));
        let granted: Vec<_> = missing.copied().filter(is_free).collect();
        member.owned.extend(&granted);
        self.owners.extend(granted.iter().map(|partition| (*partition, id)));
        granted
    }

    /// Has nobody own partitions.
    fn free(&mut self, partitions: impl IntoIterator<Item = TopicIdPartition>) {
        for partition in partitions {
            let owner = self.owners.remove(&partition);
            debug_assert!(owner.is_some(), "{partition:?} of group {} is given up, and had no owner", self.group);
        }
        self.version += 1;
    }

    /// Takes a member out, with all it owned. Its share is still to be given to somebody.
    fn remove(&mut self, id: MemberId, reason: &'static str) -> Member {
        let mut member = self.members.remove(&id).expect("the caller has seen it");
        self.free(std::mem::take(&mut member.owned));
        if let Some(name) = &member.spec.instance {
            self.names.remove(name);
        }
        self.gone.insert(id, reason);
        if self.gone.len() > GONE_MAX {
            self.gone.pop_first();
        }
        member
    }

    fn next_generation(&mut self) {
        self.generation = self.generation.max(self.generation_floor) + 1;
        self.version += 1;
    }

    /// Shares the partitions out anew. If anybody's share is another than before, that is a new generation.
    fn share_out(&mut self, now: Duration) {
        self.version += 1;
        if let Some(assignor) = self.assignor() {
            let shares = assign(assignor, &self.claims(), &self.topics);
            if !self.members.values().map(|member| &member.target).eq(&shares) {
                self.next_generation();
                for (member, share) in self.members.values_mut().zip(shares) {
                    member.target = share;
                    if assignor.is_eager() { member.revoke_all(now) } else { member.revoke_moved(now) }
                }
            }
        }
        self.tick_at = self.next_deadline().unwrap_or(Duration::MAX);
    }

    /// What each member has, as long as it does not know that it has to give it up; and what else is meant for it.
    fn claims(&self) -> Vec<Claim<'_>> {
        let stays = |partition| {
            let owner = self.owners.get(partition)?;
            (!self.members[owner].is_told(*partition)).then_some(*owner)
        };
        let claims = self.members.iter().map(|(id, member)| Claim {
            id: *id,
            instance: member.spec.instance.as_deref(),
            topics: &member.spec.topics,
            held: member.owned.iter().filter(|partition| stays(partition).is_some()).copied().collect(),
            meant: member.target.iter().filter(|partition| stays(partition).is_none()).copied().collect(),
        });
        claims.collect()
    }
}

// By its path: a bench takes this file into a crate of its own.
#[cfg(test)]
mod tests;
