//! One group of Kafka's classic protocol: JoinGroup, SyncGroup, Heartbeat, LeaveGroup.
//!
//! A state machine that waits for nobody: whoever calls moves it on, and time is an argument. It does what Kafka's own
//! coordinator does, since that is what every client was tested with. A generation is made in two steps that all
//! members take together:
//!
//! 1. Somebody joins, leaves or is late: the others hear of it with their heartbeats, give up what they must and join
//!    anew. Nobody is answered before all have joined, or the slowest one's rebalance timeout is over.
//! 2. The leader shares out, and everybody hears its own share. The leader is a member that the server has chosen
//!    ([`Leader::Member`]): the server does not read what it says. Or it is the server itself ([`Leader::Server`]): then
//!    no member is told that it leads.

mod initial_delay;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::initial_delay::InitialDelay;

/// Who shares out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Leader {
    Member,
    Server,
}

/// How far a group is, in Kafka's words.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Empty,
    /// Members join, or join anew.
    PreparingRebalance,
    /// All have joined; the leader shares out.
    CompletingRebalance,
    Stable,
}

/// Why a member is refused. Clients know what to do about each.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Refusal {
    /// Join anew, as somebody new.
    UnknownMember,
    /// Another has taken its static name: end.
    FencedInstance,
    /// Join anew.
    IllegalGeneration,
    /// Give up what you must, and join anew.
    RebalanceInProgress,
    /// The group speaks of other things, or shares out in other ways.
    InconsistentProtocol,
    /// Join again under this name: so that one whose answer was lost does not stay as a ghost.
    MemberIdRequired(String),
    /// There are [`MEMBERS_MAX`] others.
    Full,
    /// All groups together have said too much: try again later.
    NoRoom,
}

/// What a member says when it joins.
#[derive(Clone, Debug)]
pub(crate) struct Joining {
    /// As it was called before; empty if it is new.
    pub(crate) member: String,
    /// What it is called if it is new.
    pub(crate) fresh: String,
    /// Its static name.
    pub(crate) instance: Option<String>,
    /// A new one is given its name first, and joins under that.
    pub(crate) asks_twice: bool,
    pub(crate) client: Client,
    pub(crate) session_timeout: Duration,
    pub(crate) rebalance_timeout: Duration,
    /// How long the group waits for more members if this is its first.
    pub(crate) initial_delay: Duration,
    pub(crate) protocol_type: String,
    /// The ways of sharing out that it knows, dearest first, each with what it says to the leader.
    pub(crate) protocols: Vec<(String, Vec<u8>)>,
    /// What it subscribes to, where the server leads and understands it.
    pub(crate) topics: BTreeSet<String>,
}

/// Who a member is, for people.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Client {
    pub(crate) id: String,
    pub(crate) host: String,
}

/// A request that is answered once the others have come as far.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Ticket {
    pub(crate) member: String,
    instance: Option<String>,
    number: u64,
    generation: i32,
}

/// The answer to a join.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Joined {
    pub(crate) generation: i32,
    pub(crate) member: String,
    /// Empty where the server leads.
    pub(crate) leader: String,
    pub(crate) protocol_type: String,
    pub(crate) protocol: String,
    /// For the leader: all members, with what they say to it.
    pub(crate) members: Vec<JoinedMember>,
    /// The leader came back under its static name: it leads on, and the shares stay as they are.
    pub(crate) keeps_shares: bool,
}

/// A member, as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct JoinedMember {
    pub(crate) member: String,
    pub(crate) instance: Option<String>,
    pub(crate) metadata: Vec<u8>,
}

/// A group's place in the protocol, and its members.
#[derive(Debug)]
pub(crate) struct Classic {
    leads: Leader,
    phase: Phase,
    generation: i32,
    protocol_type: String,
    protocol: String,
    /// By what it is called; `None` where the server leads, or nobody has joined yet.
    leader: Option<String>,
    members: BTreeMap<String, Member>,
    /// Static names, and who has them now.
    names: BTreeMap<String, String>,
    /// Names that were given and not used yet, each with its end. The others wait for them.
    promised: BTreeMap<String, Duration>,
    /// When the step that the group is in ends for those who have not taken it.
    step_ends: Duration,
    last_number: u64,
    /// Present while the first rebalance of an empty group waits for more members.
    initial_delay: Option<InitialDelay>,
    /// Whether the state to be stored may have changed since [`take_changed`](Self::take_changed).
    is_changed: bool,
}

/// A member, as the server sees it.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    /// Stays when another comes under its static name; never given twice.
    pub(crate) number: u64,
    pub(crate) instance: Option<String>,
    pub(crate) client: Client,
    pub(crate) protocols: Vec<(String, Vec<u8>)>,
    pub(crate) topics: BTreeSet<String>,
    pub(crate) assignment: Vec<u8>,
    session_timeout: Duration,
    rebalance_timeout: Duration,
    /// Late after this, unless it waits for an answer.
    alive_until: Duration,
    /// The join that waits for its answer.
    joining: Option<u64>,
    /// The sync that does.
    syncing: Option<u64>,
    /// It has asked for its share of this generation.
    has_synced: bool,
    /// Has not been in any generation yet.
    is_new: bool,
}

/// So many members has a group at most, with those who were promised a place: one for each connection that a port has
/// if it is told nothing else. Kafka's `group.max.size`.
pub(crate) const MEMBERS_MAX: usize = if cfg!(test) { 64 } else { 4096 };
/// A new member whose client has gone away while it waited is not waited for longer. Kafka's number.
const NEW_MEMBER_PATIENCE: Duration = Duration::from_secs(300);
/// What a thing in a list takes beside its text, roughly.
pub(crate) const ENTRY_BYTES: usize = 100;

impl Classic {
    /// A group without members.
    pub(crate) fn new(leads: Leader) -> Self {
        Self {
            leads,
            phase: Phase::Empty,
            generation: 0,
            protocol_type: String::new(),
            protocol: String::new(),
            leader: None,
            members: BTreeMap::new(),
            names: BTreeMap::new(),
            promised: BTreeMap::new(),
            step_ends: Duration::MAX,
            last_number: 0,
            initial_delay: None,
            is_changed: false,
        }
    }

    /// Returns whether the state to be stored may have changed since the last call. Heartbeats do not change it.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }

    /// Joins, for the first time or anew. [`joined`](Self::joined) has the answer.
    ///
    /// # Errors
    /// [`Refusal`]: nothing has changed then, but that a name may have been promised.
    pub(crate) fn join(&mut self, now: Duration, joining: Joining) -> Result<Ticket, Refusal> {
        if !self.understands(&joining) {
            return Err(Refusal::InconsistentProtocol);
        }
        if self.initial_delay.is_some() {
            // A period that has just ended is not extended by this member.
            self.advance(now);
        }
        let namesake = joining.instance.as_ref().and_then(|name| self.names.get(name)).cloned();
        let ticket = if joining.member.is_empty() {
            match namesake {
                Some(old) => self.replace(now, &old, joining),
                None if self.members.len() + self.promised.len() >= MEMBERS_MAX => return Err(Refusal::Full),
                None if joining.asks_twice && joining.instance.is_none() => {
                    self.promised.insert(joining.fresh.clone(), now.saturating_add(joining.session_timeout));
                    return Err(Refusal::MemberIdRequired(joining.fresh));
                }
                None => self.add(now, joining.fresh.clone(), joining),
            }
        } else if self.promised.remove(&joining.member).is_some() && joining.instance.is_none() {
            self.add(now, joining.member.clone(), joining)
        } else {
            self.check(&joining.member, joining.instance.as_deref())?;
            self.join_anew(now, joining)
        };
        self.is_changed = true;
        self.advance(now);
        Ok(ticket)
    }

    /// The answer to a join; `None` as long as others are waited for.
    ///
    /// # Errors
    /// [`Refusal`].
    pub(crate) fn joined(&self, ticket: &Ticket) -> Option<Result<Joined, Refusal>> {
        let member = match self.check(&ticket.member, ticket.instance.as_deref()) {
            Ok(member) => member,
            Err(refusal) => return Some(Err(refusal)),
        };
        match member.joining {
            Some(number) if number == ticket.number => None,
            // It has asked again, and waits for that answer now.
            Some(number) if number > ticket.number => Some(Err(Refusal::RebalanceInProgress)),
            _ => Some(Ok(self.describe_to(&ticket.member))),
        }
    }

    /// Asks for the member's share; the leader brings everybody's. [`synced`](Self::synced) has the answer.
    ///
    /// # Errors
    /// [`Refusal`].
    pub(crate) fn sync(
        &mut self,
        now: Duration,
        caller: Caller<'_>,
        protocol: Option<(&str, &str)>,
        shares: BTreeMap<String, Vec<u8>>,
    ) -> Result<Ticket, Refusal> {
        self.check_generation(caller)?;
        if protocol.is_some_and(|(kind, name)| (kind, name) != (&*self.protocol_type, &*self.protocol)) {
            return Err(Refusal::InconsistentProtocol);
        }
        if self.phase == Phase::PreparingRebalance {
            return Err(Refusal::RebalanceInProgress);
        }
        let number = self.next_number();
        let member = self.members.get_mut(caller.member).expect("it was just checked");
        member.has_synced = true;
        member.alive_until = now.saturating_add(member.session_timeout);
        if self.phase == Phase::CompletingRebalance {
            member.syncing = Some(number);
            if self.leader.as_deref() == Some(caller.member) {
                self.hand_out(now, shares);
            }
        }
        let (member, instance) = (caller.member.into(), caller.instance.map(Into::into));
        Ok(Ticket { member, instance, number, generation: caller.generation })
    }

    /// The answer to a sync: the member's share; `None` as long as the leader is waited for.
    ///
    /// # Errors
    /// [`Refusal`].
    pub(crate) fn synced(&self, ticket: &Ticket) -> Option<Result<Vec<u8>, Refusal>> {
        let member = match self.check(&ticket.member, ticket.instance.as_deref()) {
            Ok(member) => member,
            Err(refusal) => return Some(Err(refusal)),
        };
        let has_its_share = member.has_synced && self.generation == ticket.generation && member.syncing.is_none();
        match member.syncing {
            Some(number) if number == ticket.number => None,
            _ if has_its_share => Some(Ok(member.assignment.clone())),
            _ => Some(Err(Refusal::RebalanceInProgress)),
        }
    }

    /// A sign of life.
    ///
    /// # Errors
    /// [`Refusal`], above all [`Refusal::RebalanceInProgress`]: that is how a member hears that it is to join anew.
    pub(crate) fn heartbeat(&mut self, now: Duration, caller: Caller<'_>) -> Result<(), Refusal> {
        self.check_generation(caller)?;
        let member = self.members.get_mut(caller.member).expect("it was just checked");
        member.alive_until = now.saturating_add(member.session_timeout);
        if self.phase == Phase::PreparingRebalance { Err(Refusal::RebalanceInProgress) } else { Ok(()) }
    }

    /// A member leaves, static or not; one with a static name may be named by that alone.
    ///
    /// # Errors
    /// [`Refusal::UnknownMember`], [`Refusal::FencedInstance`].
    pub(crate) fn leave(&mut self, now: Duration, member: &str, instance: Option<&str>) -> Result<(), Refusal> {
        if self.promised.remove(member).is_none() {
            let by_name = instance.filter(|_| member.is_empty()).and_then(|name| self.names.get(name)).cloned();
            let member = by_name.as_deref().unwrap_or(member);
            self.check(member, instance)?;
            self.remove(&member.to_owned());
            self.rebalance(now);
        }
        self.advance(now);
        Ok(())
    }

    /// Whether a member may commit: those of the last generation may until there is another.
    ///
    /// # Errors
    /// [`Refusal`].
    pub(crate) fn may_commit(&mut self, now: Duration, caller: Caller<'_>) -> Result<(), Refusal> {
        self.check_generation(caller)?;
        if self.phase == Phase::CompletingRebalance {
            // What was the member's may be another's in a moment.
            return Err(Refusal::RebalanceInProgress);
        }
        let member = self.members.get_mut(caller.member).expect("it was just checked");
        member.alive_until = now.saturating_add(member.session_timeout);
        Ok(())
    }

    /// Takes out who is late, and goes on without them. Who that was.
    pub(crate) fn tick(&mut self, now: Duration) -> Vec<String> {
        self.promised.retain(|_, until| now < *until);
        let is_over = now >= self.step_ends;
        let is_late = |member: &Member| {
            let waits = member.joining.is_some() || member.syncing.is_some();
            let owes_sync = self.phase != Phase::PreparingRebalance && is_over && !member.has_synced;
            owes_sync || (now >= member.alive_until && (member.is_new || !waits))
        };
        let late: Vec<String> =
            self.members.iter().filter(|(_, member)| is_late(member)).map(|(id, _)| id.clone()).collect();
        if self.phase != Phase::PreparingRebalance && is_over {
            self.step_ends = Duration::MAX;
        }
        if !late.is_empty() {
            late.iter().for_each(|id| self.remove(id));
            self.rebalance(now);
        }
        self.advance(now);
        late
    }

    /// Has all members join anew.
    pub(crate) fn rebalance(&mut self, now: Duration) {
        if matches!(self.phase, Phase::PreparingRebalance) {
            return;
        }
        if self.phase == Phase::CompletingRebalance {
            // Whoever waits for its share of a generation that is no more hears so.
            for member in self.members.values_mut() {
                member.has_synced &= member.syncing.take().is_none();
            }
        }
        (self.phase, self.is_changed) = (Phase::PreparingRebalance, true);
        self.step_ends = now.saturating_add(self.rebalance_timeout());
    }

    /// Whether the generation waits for the server to share out.
    pub(crate) fn awaits_server(&self) -> bool {
        self.leads == Leader::Server && self.phase == Phase::CompletingRebalance
    }

    /// Decides who shares out, before the first member is here.
    pub(crate) fn is_led_by(&mut self, leads: Leader) {
        debug_assert!(self.members.is_empty(), "members were told who leads");
        self.leads = leads;
    }

    /// Takes everybody out: they may come back, as somebody new.
    pub(crate) fn dismiss_all(&mut self) {
        let Self { generation, last_number, leads, .. } = *self;
        *self = Self { generation, last_number, is_changed: true, ..Self::new(leads) };
    }

    /// Gives every member its share; those that are not named get an empty one.
    pub(crate) fn hand_out(&mut self, now: Duration, mut shares: BTreeMap<String, Vec<u8>>) {
        for (id, member) in &mut self.members {
            member.assignment = shares.remove(id).unwrap_or_default();
            if member.syncing.take().is_some() {
                member.alive_until = now.saturating_add(member.session_timeout);
            }
        }
        (self.phase, self.is_changed) = (Phase::Stable, true);
    }

    /// How far the group is.
    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    /// Counts how often partitions were shared out.
    pub(crate) fn generation(&self) -> i32 {
        self.generation
    }

    /// What its members speak of: `consumer`, `connect`, …
    pub(crate) fn protocol_type(&self) -> &str {
        &self.protocol_type
    }

    /// How partitions are shared out; empty before the first generation.
    pub(crate) fn protocol(&self) -> &str {
        &self.protocol
    }

    /// The members, by what they are called.
    pub(crate) fn members(&self) -> impl ExactSizeIterator<Item = (&str, &Member)> {
        self.members.iter().map(|(id, member)| (&**id, member))
    }

    /// Roughly the memory that it takes.
    pub(crate) fn bytes(&self) -> usize {
        let members = self.members.iter().map(|(id, member)| id.len() + member.bytes());
        members.chain(self.promised.keys().map(String::len)).map(|bytes| bytes + ENTRY_BYTES).sum()
    }

    /// Whether nobody is here, nor was told to come.
    pub(crate) fn is_deserted(&self) -> bool {
        self.members.is_empty() && self.promised.is_empty()
    }

    /// Whether there is a way of sharing out that all know, the newcomer too.
    fn understands(&self, joining: &Joining) -> bool {
        let is_itself = |id: &str, member: &Member| {
            id == joining.member || (member.instance.is_some() && member.instance == joining.instance)
        };
        let others: Vec<&Member> =
            self.members.iter().filter(|(id, member)| !is_itself(id, member)).map(|(_, member)| member).collect();
        let is_known_to_all = |(name, _): &(String, Vec<u8>)| others.iter().all(|member| member.knows(name));
        let is_of_their_kind = others.is_empty() || joining.protocol_type == self.protocol_type;
        !joining.protocol_type.is_empty() && is_of_their_kind && joining.protocols.iter().any(is_known_to_all)
    }

    /// The member of that name.
    fn check(&self, member: &str, instance: Option<&str>) -> Result<&Member, Refusal> {
        if let Some(holder) = instance.and_then(|name| self.names.get(name))
            && holder != member
        {
            return Err(Refusal::FencedInstance);
        }
        let found = self.members.get(member).ok_or(Refusal::UnknownMember)?;
        // A static name that nobody has is nobody's.
        if instance.is_some() && found.instance.as_deref() != instance {
            return Err(Refusal::UnknownMember);
        }
        Ok(found)
    }

    fn check_generation(&self, caller: Caller<'_>) -> Result<(), Refusal> {
        let member = self.check(caller.member, caller.instance)?;
        // One that has never been in a generation has none to speak of.
        let is_current = caller.generation == self.generation && !member.is_new;
        if is_current { Ok(()) } else { Err(Refusal::IllegalGeneration) }
    }

    fn add(&mut self, now: Duration, id: String, joining: Joining) -> Ticket {
        if self.members.is_empty() {
            self.protocol_type.clone_from(&joining.protocol_type);
            self.initial_delay = InitialDelay::start(now, joining.initial_delay, joining.rebalance_timeout);
        } else if let Some(delay) = &mut self.initial_delay {
            delay.add_member();
        }
        let number = self.next_number();
        if let Some(name) = &joining.instance {
            self.names.insert(name.clone(), id.clone());
        }
        if self.leads == Leader::Member {
            self.leader.get_or_insert_with(|| id.clone());
        }
        let ticket = Ticket { member: id.clone(), instance: joining.instance.clone(), number, generation: 0 };
        let member = Member {
            number,
            instance: joining.instance,
            client: joining.client,
            protocols: joining.protocols,
            topics: joining.topics,
            assignment: Vec::new(),
            session_timeout: joining.session_timeout,
            rebalance_timeout: joining.rebalance_timeout,
            alive_until: now.saturating_add(NEW_MEMBER_PATIENCE),
            joining: Some(number),
            syncing: None,
            has_synced: false,
            is_new: true,
        };
        self.members.insert(id, member);
        self.rebalance(now);
        ticket
    }

    /// Somebody came back under a static name, or another took it: the old holder's place and share are the new one's.
    /// The others need not hear of it, unless it wants something else.
    fn replace(&mut self, now: Duration, old: &str, joining: Joining) -> Ticket {
        let (id, number) = (joining.fresh.clone(), self.next_number());
        let mut member = self.members.remove(old).expect("a static name has a holder");
        let wants_the_same = member.topics == joining.topics;
        member.syncing = None;
        member.joining = None;
        member.update(now, joining);
        let ticket = Ticket { member: id.clone(), instance: member.instance.clone(), number, generation: 0 };
        let name = member.instance.clone().expect("it was found by its static name");
        self.names.insert(name, id.clone());
        if self.leader.as_deref() == Some(old) {
            self.leader = Some(id.clone());
        }
        self.members.insert(id.clone(), member);
        if !(self.phase == Phase::Stable && wants_the_same && self.vote() == self.protocol) {
            self.wait_to_join(now, &id, number);
        }
        ticket
    }

    /// A member joins anew. One that only missed the answer gets it again.
    fn join_anew(&mut self, now: Duration, joining: Joining) -> Ticket {
        let (id, number) = (joining.member.clone(), self.next_number());
        let is_leader = self.leader.as_deref() == Some(&*id);
        let member = self.members.get_mut(&id).expect("it was just checked");
        let says_the_same = member.protocols == joining.protocols;
        member.update(now, joining);
        let ticket = Ticket { member: id.clone(), instance: member.instance.clone(), number, generation: 0 };
        let has_its_answer = match self.phase {
            Phase::CompletingRebalance => says_the_same,
            // The leader joins anew when it has seen that there is something to be shared out anew.
            Phase::Stable => says_the_same && !is_leader,
            Phase::Empty | Phase::PreparingRebalance => false,
        };
        if !has_its_answer {
            self.wait_to_join(now, &id, number);
        }
        ticket
    }

    fn wait_to_join(&mut self, now: Duration, id: &str, number: u64) {
        self.rebalance(now);
        self.members.get_mut(id).expect("the caller has put it there").joining = Some(number);
    }

    fn remove(&mut self, id: &String) {
        let Some(member) = self.members.remove(id) else { return };
        self.is_changed = true;
        if let Some(name) = member.instance {
            self.names.remove(&name);
        }
        if self.leader.as_ref() == Some(id) {
            self.leader = self.members.keys().next().cloned();
        }
    }

    /// Makes the next generation, if all have joined or the time for that is up.
    fn advance(&mut self, now: Duration) {
        if let Some(delay) = &mut self.initial_delay {
            if !delay.is_over(now) && !self.members.is_empty() {
                return;
            }
            (self.initial_delay, self.step_ends) = (None, now);
        }
        let all_joined = self.promised.is_empty() && self.members.values().all(|member| member.joining.is_some());
        if self.phase != Phase::PreparingRebalance || !(all_joined || now >= self.step_ends) {
            return;
        }
        // The place of a static member is kept until its session ends.
        let missing = self.members.iter().filter(|(_, member)| member.joining.is_none() && member.instance.is_none());
        let missing: Vec<String> = missing.map(|(id, _)| id.clone()).collect();
        missing.iter().for_each(|id| self.remove(id));
        self.is_changed = true;

        if self.members.is_empty() {
            self.generation += 1;
            self.phase = Phase::Empty;
            self.protocol.clear();
            self.leader = None;
            self.step_ends = Duration::MAX;
            return;
        }
        let Some(joined) = self.members.iter().find(|(_, member)| member.joining.is_some()) else {
            // All that is left are static members that are away. They may still come.
            self.step_ends = now.saturating_add(self.rebalance_timeout());
            return;
        };
        if self.leads == Leader::Member {
            let is_here = |leader: &String| self.members.get(leader).is_some_and(|member| member.joining.is_some());
            if !self.leader.as_ref().is_some_and(is_here) {
                self.leader = Some(joined.0.clone());
            }
        }
        self.generation += 1;
        self.protocol = self.vote();
        self.phase = Phase::CompletingRebalance;
        self.step_ends = now.saturating_add(self.rebalance_timeout());
        for member in self.members.values_mut() {
            member.joining = None;
            member.syncing = None;
            member.has_synced = false;
            member.is_new = false;
            member.assignment.clear();
            member.alive_until = now.saturating_add(member.session_timeout);
        }
    }

    /// Each member votes for the first on its list that all know. Where two have as many votes, the list of the first
    /// member decides.
    fn vote(&self) -> String {
        let is_known_to_all = |name: &&str| self.members.values().all(|member| member.knows(name));
        let first = self.members.values().next().into_iter().flat_map(Member::names);
        let known: Vec<&str> = first.filter(is_known_to_all).collect();
        let vote = |member: &Member| member.names().find_map(|name| known.iter().position(|known| *known == name));
        let mut votes = vec![0_usize; known.len()];
        self.members.values().filter_map(vote).for_each(|place| votes[place] += 1);
        let winner = known.iter().zip(votes).rev().max_by_key(|(_, votes)| *votes);
        winner.map(|(name, _)| (*name).to_owned()).unwrap_or_default()
    }

    /// What a member hears when all have joined.
    fn describe_to(&self, id: &str) -> Joined {
        let is_leader = self.leader.as_deref() == Some(id);
        let members = self.members.iter().filter(|_| is_leader);
        let members = members.map(|(id, member)| JoinedMember {
            member: id.clone(),
            instance: member.instance.clone(),
            metadata: member.metadata(&self.protocol).to_vec(),
        });
        Joined {
            generation: self.generation,
            member: id.into(),
            leader: self.leader.clone().unwrap_or_default(),
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            members: members.collect(),
            keeps_shares: is_leader && self.phase == Phase::Stable,
        }
    }

    /// That of the slowest member.
    fn rebalance_timeout(&self) -> Duration {
        self.members.values().map(|member| member.rebalance_timeout).max().unwrap_or_default()
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

/// Who speaks, and of which generation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller<'a> {
    pub(crate) member: &'a str,
    pub(crate) instance: Option<&'a str>,
    pub(crate) generation: i32,
}

impl Member {
    /// What it says to the leader, if partitions are shared out like that.
    pub(crate) fn metadata(&self, protocol: &str) -> &[u8] {
        self.protocols.iter().find(|(name, _)| name == protocol).map_or(&[], |(_, metadata)| metadata)
    }

    fn bytes(&self) -> usize {
        let said = self.protocols.iter().map(|(name, metadata)| name.len() + metadata.len());
        let topics = self.topics.iter().map(|topic| topic.len() + ENTRY_BYTES);
        let names = self.client.id.len() + self.instance.as_ref().map_or(0, |name| 2 * name.len());
        self.assignment.len() + names + said.chain(topics).sum::<usize>()
    }

    fn names(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.protocols.iter().map(|(name, _)| &**name)
    }

    fn knows(&self, protocol: &str) -> bool {
        self.names().any(|name| name == protocol)
    }

    fn update(&mut self, now: Duration, joining: Joining) {
        self.client = joining.client;
        self.protocols = joining.protocols;
        self.topics = joining.topics;
        self.session_timeout = joining.session_timeout;
        self.rebalance_timeout = joining.rebalance_timeout;
        // Before its first generation it can give no sign of life: it waits.
        let patience = if self.is_new { NEW_MEMBER_PATIENCE } else { self.session_timeout };
        self.alive_until = now.saturating_add(patience);
    }
}
