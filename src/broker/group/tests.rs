//! Randomized model tests of the group state machine, checked against what its consumers observe.
//!
//! They guard against two members owning and committing one partition (guarantee P10), unassigned partitions, a group
//! that never stabilizes, calls accepted from removed members, and needless partition moves. Joins, static takeovers,
//! stalls, late and missing releases, and subscription and topic changes occur in random order. All invariants are
//! checked after each step. A failure prints its seed and a minimal sequence of steps; `HEADWATER_MODEL_SEED=n` reruns
//! that seed.

use std::ops::Range;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::assignor::{MemberSubscription, assign};
use super::member::{JoinSpec, MemberId};
use super::state_machine::{GroupState, GroupStateMachine};
use super::topic_metadata::{TopicShape, Topics};
use crate::common::config::Assignor;
use crate::common::error::Error;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicIdPartition, TopicName};

const CASES: u32 = 160;
const STEPS: usize = 80;

#[test]
fn cooperative_group_keeps_p10_and_stabilizes() {
    live(0..6, Assignor::CooperativeSticky);
}

#[test]
fn eager_sticky_group_keeps_p10_and_stabilizes() {
    live(100..103, Assignor::Sticky);
}

#[test]
fn range_group_keeps_p10_and_stabilizes() {
    live(200..203, Assignor::Range);
}

#[test]
fn round_robin_group_keeps_p10_and_stabilizes() {
    live(300..303, Assignor::RoundRobin);
}

#[test]
fn cooperative_rebalance_revokes_only_partitions_that_move() {
    let counts = for_seeds(400..404, vec(change(), 1..20), |changes, counts| {
        let mut world = World::new(Assignor::CooperativeSticky);
        changes.into_iter().for_each(|change| world.change_and_compare(change));
        counts.add(&world.counts);
    });
    counts.show_and_require(&["joins", "evictions", "grants", "revocations", "settled"]);
}

fn live(seeds: Range<u64>, assignor: Assignor) {
    let counts = for_seeds(seeds, vec(step(), 1..STEPS), |steps, counts| {
        let mut world = World::new(assignor);
        steps.into_iter().for_each(|step| world.take(step));
        world.settle();
        counts.add(&world.counts);
    });
    counts.show_and_require(&[
        "steps",
        "joins",
        "takeovers",
        "evictions",
        "held on",
        "left",
        "grants",
        "revocations",
        "late",
        "settled",
    ]);
}

/// The number of times that each kind of event occurred, across all runs.
#[derive(Clone, Default, Debug)]
struct Counts(SortedMap<&'static str, u64>);

impl Counts {
    fn count(&mut self, what: &'static str, times: usize) {
        *self.0.entry(what).or_default() += times as u64;
    }

    fn add(&mut self, other: &Self) {
        other.0.iter().for_each(|(what, times)| *self.0.entry(what).or_default() += times);
    }

    /// Prints the counts and asserts that each listed event was recorded, so that the test cannot pass without
    /// exercising it.
    #[allow(clippy::print_stdout, reason = "shows the test's coverage")]
    fn show_and_require(&self, whats: &[&'static str]) {
        println!("{:?}", self.0);
        if std::env::var("HEADWATER_MODEL_SEED").is_err() {
            whats.iter().for_each(|what| assert!(self.0.contains_key(what), "no {what:?} in {:?}", self.0));
        }
    }
}

#[allow(clippy::print_stdout, reason = "shows the seed of a failing run")]
fn for_seeds<T: std::fmt::Debug>(
    usual: Range<u64>,
    cases: impl Strategy<Value = T>,
    run: impl Fn(T, &mut Counts),
) -> Counts {
    let seeds = match std::env::var("HEADWATER_MODEL_SEED") {
        Ok(seed) => vec![seed.parse().expect("HEADWATER_MODEL_SEED is a number")],
        Err(_) => usual.collect(),
    };
    let counts = std::cell::RefCell::new(Counts::default());
    for seed in seeds {
        println!("seed {seed}");
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&u64::to_le_bytes(seed));
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
        let config = Config { cases: CASES, failure_persistence: None, max_shrink_iters: 2_000, ..Config::default() };
        let outcome = TestRunner::new_with_rng(config, rng).run(&cases, |case| {
            run(case, &mut counts.borrow_mut());
            Ok(())
        });
        outcome.unwrap_or_else(|failure| panic!("HEADWATER_MODEL_SEED={seed}: {failure}"));
    }
    counts.into_inner()
}

// ── Generated steps ──

/// One step of a random test run. A `seat` selects one of the simulated consumers, and `topics` is a bit mask of
/// topics.
#[derive(Clone, Debug)]
enum Step {
    /// Starts a new simulated consumer in place of the selected one. The previous consumer stops polling, or is
    /// replaced if it has a static name.
    Join {
        seat: usize,
        topics: u8,
    },
    /// A consumer tries to join with an assignor that differs from the group's.
    Stranger {
        seat: usize,
    },
    Poll {
        seat: usize,
    },
    /// Releases all revoked partitions, or only the first.
    Release {
        seat: usize,
        only_one: bool,
    },
    Subscribe {
        seat: usize,
        topics: u8,
    },
    Leave {
        seat: usize,
    },
    Dismiss {
        seat: usize,
    },
    Pass {
        ms: u64,
    },
    Tick,
    Topics(TopicChange),
    Settle,
}

#[derive(Clone, Copy, Debug)]
enum TopicChange {
    Create { topic: usize, partitions: u32 },
    Grow { topic: usize },
    Delete { topic: usize },
}

fn step() -> impl Strategy<Value = Step> {
    let seat = || 0..SEATS.len();
    prop_oneof![
        4 => (seat(), any::<u8>()).prop_map(|(seat, topics)| Step::Join { seat, topics }),
        1 => seat().prop_map(|seat| Step::Stranger { seat }),
        12 => seat().prop_map(|seat| Step::Poll { seat }),
        8 => (seat(), any::<bool>()).prop_map(|(seat, only_one)| Step::Release { seat, only_one }),
        2 => (seat(), any::<u8>()).prop_map(|(seat, topics)| Step::Subscribe { seat, topics }),
        2 => seat().prop_map(|seat| Step::Leave { seat }),
        1 => seat().prop_map(|seat| Step::Dismiss { seat }),
        4 => (0_u64..350).prop_map(|ms| Step::Pass { ms }),
        3 => Just(Step::Tick),
        2 => topic_change().prop_map(Step::Topics),
        1 => Just(Step::Settle),
    ]
}

fn topic_change() -> impl Strategy<Value = TopicChange> {
    prop_oneof![
        2 => (0..TOPICS, 0_u32..6).prop_map(|(topic, partitions)| TopicChange::Create { topic, partitions }),
        1 => (0..TOPICS).prop_map(|topic| TopicChange::Grow { topic }),
        1 => (0..TOPICS).prop_map(|topic| TopicChange::Delete { topic }),
    ]
}

/// A single change to a group whose members all subscribe to every topic.
#[derive(Clone, Copy, Debug)]
enum Change {
    Join { seat: usize },
    Leave { seat: usize },
    Stall { seat: usize },
    Topics(TopicChange),
}

fn change() -> impl Strategy<Value = Change> {
    let seat = || 0..SEATS.len();
    prop_oneof![
        3 => seat().prop_map(|seat| Change::Join { seat }),
        1 => seat().prop_map(|seat| Change::Leave { seat }),
        1 => seat().prop_map(|seat| Change::Stall { seat }),
        2 => topic_change().prop_map(Change::Topics),
    ]
}

// ── Simulated consumers and topics ──

/// The `group.instance.id` of each simulated consumer. Two of them share a name, so that one replaces the other when it
/// joins.
const SEATS: [Option<&str>; 7] = [None, None, None, None, Some("a"), Some("a"), Some("b")];
const TOPICS: usize = 4;

const POLL_TIMEOUT: Duration = Duration::from_millis(1_000);
const SESSION_TIMEOUT: Duration = Duration::from_millis(800);
const REBALANCE_TIMEOUT: Duration = Duration::from_millis(600);
/// The poll interval of a healthy consumer. It is shorter than every timeout.
const BEAT: Duration = Duration::from_millis(150);

/// A simulated consumer's own view of its membership.
#[derive(Clone, Debug)]
struct Client {
    id: MemberId,
    topics: SortedSet<TopicId>,
    generation: u32,
    held: SortedSet<TopicIdPartition>,
    /// The partitions that the consumer still holds although it has been told that they are revoked.
    notified: SortedSet<TopicIdPartition>,
    last_poll: Duration,
}

struct World {
    coordinator: GroupStateMachine,
    assignor: Assignor,
    now: Duration,
    topics: SortedMap<TopicId, TopicShape>,
    topics_made: u128,
    seats: [Option<Client>; SEATS.len()],
    /// Members that have stopped polling but are not evicted yet.
    silent: Vec<Client>,
    /// Former members, whose calls must be rejected.
    ghosts: Vec<Client>,
    generation: u32,
    /// The observed owner of each partition in each generation, for checking that no partition has two owners
    /// (guarantee P10).
    witnesses: SortedMap<(u32, TopicIdPartition), MemberId>,
    counts: Counts,
}

impl World {
    fn new(assignor: Assignor) -> Self {
        let mut world = Self {
            coordinator: GroupStateMachine::new("g"),
            assignor,
            now: Duration::from_secs(5),
            topics: SortedMap::new(),
            topics_made: 0,
            seats: Default::default(),
            silent: Vec::new(),
            ghosts: Vec::new(),
            generation: 0,
            witnesses: SortedMap::new(),
            counts: Counts::default(),
        };
        world.change_topics(TopicChange::Create { topic: 0, partitions: 5 });
        world.change_topics(TopicChange::Create { topic: 1, partitions: 3 });
        world
    }

    fn take(&mut self, step: Step) {
        self.counts.count("steps", 1);
        match step {
            Step::Join { seat, topics } => {
                let topics = self.chosen(topics);
                self.join(seat, topics);
            }
            Step::Stranger { seat } => self.be_refused(seat),
            Step::Poll { seat } => self.poll(seat),
            Step::Release { seat, only_one } => self.release(seat, if only_one { 1 } else { usize::MAX }),
            Step::Subscribe { seat, topics } => {
                let topics = self.chosen(topics);
                self.subscribe(seat, &topics);
            }
            Step::Leave { seat } => self.leave(seat, GroupStateMachine::leave),
            Step::Dismiss { seat } => self.leave(seat, GroupStateMachine::dismiss),
            Step::Pass { ms } => self.now += Duration::from_millis(ms),
            Step::Tick => self.tick(),
            Step::Topics(change) => self.change_topics(change),
            Step::Settle => self.settle(),
        }
        self.compare();
    }

    /// Returns the topics selected by `bits`. One bit selects a topic that does not exist.
    fn chosen(&self, bits: u8) -> SortedSet<TopicId> {
        let ids = self.topics.keys().copied().chain([TopicId(999)]);
        ids.enumerate().filter(|(at, _)| bits >> at & 1 == 1).map(|(_, id)| id).collect()
    }

    fn shapes(&self) -> Topics {
        self.topics.iter().map(|(id, shape)| (*id, shape.clone())).collect()
    }

    fn spec(&self, session: usize, topics: SortedSet<TopicId>, assignor: Assignor) -> JoinSpec {
        JoinSpec {
            instance: SEATS[session].map(String::from),
            topics,
            poll_timeout: POLL_TIMEOUT,
            session_timeout: SESSION_TIMEOUT,
            rebalance_timeout: REBALANCE_TIMEOUT,
            assignor,
            is_kafka_client: false,
        }
    }

    fn join(&mut self, session: usize, topics: SortedSet<TopicId>) {
        let spec = self.spec(session, topics.clone(), self.assignor);
        let shapes = self.shapes();
        self.silent.extend(self.seats[session].take());
        let replaced = self.index_of_name(SEATS[session]);
        let id = self.coordinator.join(self.now, spec, &shapes).expect("the assignors match");
        self.counts.count("joins", 1);
        if let Some(replaced) = replaced {
            self.counts.count("takeovers", 1);
            self.bury(replaced);
        }
        let client = Client {
            id,
            topics,
            generation: 0,
            held: SortedSet::new(),
            notified: SortedSet::new(),
            last_poll: self.now,
        };
        self.seats[session] = Some(client);
    }

    /// Returns the ID of the active member that has the static name `name`.
    fn index_of_name(&self, name: Option<&str>) -> Option<MemberId> {
        let members = self.coordinator.describe().members;
        let named = members.iter().find(|member| name.is_some() && member.instance.as_deref() == name)?;
        self.live().map(|client| client.id).find(|id| *id == named.id)
    }

    fn be_refused(&mut self, session: usize) {
        let other = if self.assignor == Assignor::Range { Assignor::Sticky } else { Assignor::Range };
        let before = self.coordinator.describe();
        // Any assignor is accepted if the group is empty or its only member is being replaced.
        if before.members.iter().all(|member| SEATS[session].is_some() && member.instance.as_deref() == SEATS[session])
        {
            return;
        }
        let spec = self.spec(session, SortedSet::new(), other);
        let rejection = self.coordinator.join(self.now, spec, &Topics::default()).expect_err("they do not agree");
        assert!(matches!(rejection, Error::InconsistentGroup { .. }), "{rejection}");
        assert_eq!(format!("{before:?}"), format!("{:?}", self.coordinator.describe()), "a refusal changed something");
    }

    fn poll(&mut self, session: usize) {
        let Some(mut client) = self.seats[session].take() else { return };
        let news = self.coordinator.poll(self.now, client.id).expect("a live member");
        client.last_poll = self.now;
        assert!(news.generation >= client.generation, "{client:?} goes back to generation {}", news.generation);
        client.generation = news.generation;
        for partition in &news.revoke {
            assert!(client.held.contains(partition), "{partition:?} is to be given up, and was not had by {client:?}");
            assert!(client.notified.insert(*partition), "{client:?} was told twice to give up {partition:?}");
        }
        for partition in &news.assigned {
            let owner = self.live().find(|other| other.held.contains(partition));
            assert!(owner.is_none(), "{partition:?} was granted to {:?}, and is held by {owner:?}", client.id);
            assert!(client.held.insert(*partition), "{client:?} was granted twice {partition:?}");
        }
        if self.assignor.is_eager() && !news.assigned.is_empty() {
            let holdout = self.live().find(|other| !other.notified.is_empty());
            assert!(holdout.is_none(), "{:?} was granted something before {holdout:?} gave up all", client.id);
        }
        for partition in &client.held {
            let witness = *self.witnesses.entry((client.generation, *partition)).or_insert(client.id);
            assert_eq!(witness, client.id, "{partition:?} has two owners in generation {}", client.generation);
            let is_wanted = client.topics.contains(&partition.0) && self.exists(*partition);
            assert!(is_wanted || client.notified.contains(partition), "{client:?} was let keep {partition:?}");
        }
        self.counts.count("grants", news.assigned.len());
        self.counts.count("revocations", news.revoke.len());
        self.seats[session] = Some(client);
        let again = self.coordinator.poll(self.now, self.seats[session].as_ref().expect("it sits there").id);
        let again = again.expect("a live member");
        assert!(again.assigned.is_empty() && again.revoke.is_empty(), "told twice: {again:?}");
    }

    fn release(&mut self, session: usize, most: usize) {
        let shapes = self.topics.clone();
        let Some(client) = &mut self.seats[session] else { return };
        let mut some: Vec<_> = client.notified.iter().copied().take(most).collect();
        client.notified.retain(|partition| !some.contains(partition));
        client.held.retain(|partition| !some.contains(partition));
        if client.notified.is_empty() {
            // Also release partitions that were not revoked or belong to other members. That must have no effect.
            let all = shapes.iter().flat_map(|(id, shape)| (0..shape.partitions).map(|partition| (*id, partition)));
            let settled = client.generation == self.coordinator.describe().generation;
            some.extend(all.filter(|partition| settled || !client.held.contains(partition)));
        }
        self.coordinator.release(client.id, &some).expect("a live member");
    }

    fn subscribe(&mut self, session: usize, topics: &SortedSet<TopicId>) {
        let Some(client) = &mut self.seats[session] else { return };
        client.topics.clone_from(topics);
        self.coordinator.subscribe(self.now, client.id, topics.clone()).expect("a live member");
    }

    fn leave(&mut self, session: usize, leave: fn(&mut GroupStateMachine, Duration, MemberId)) {
        let Some(client) = self.seats[session].take() else { return };
        self.counts.count("left", 1);
        leave(&mut self.coordinator, self.now, client.id);
        self.ghosts.push(client);
    }

    fn tick(&mut self) {
        for evicted in self.coordinator.tick(self.now) {
            let client = self.live().find(|client| client.id == evicted.member).expect("a live member was evicted");
            let has_polled = client.last_poll + POLL_TIMEOUT > self.now;
            if has_polled {
                // The member must have missed a release deadline, possibly before it learned of the revocation.
                let is_behind =
                    !client.notified.is_empty() || client.generation < self.coordinator.describe().generation;
                assert!(is_behind, "{client:?} was evicted: {}", evicted.reason);
            }
            self.counts.count(if has_polled { "held on" } else { "evictions" }, 1);
            self.bury(evicted.member);
        }
        let late = self.live().find(|client| client.last_poll + POLL_TIMEOUT <= self.now);
        assert!(late.is_none(), "{late:?} is late, and still a member");
        let next = self.coordinator.next_deadline();
        assert!(next.is_none_or(|next| next > self.now), "after a tick at {:?} the next is due at {next:?}", self.now);
    }

    fn change_topics(&mut self, change: TopicChange) {
        let named = |at: usize| TopicName::new(&format!("t{at}")).expect("a good name");
        let existing = |topics: &SortedMap<TopicId, TopicShape>, at: usize| {
            topics.iter().find(|(_, shape)| shape.name == named(at)).map(|(id, _)| *id)
        };
        match change {
            TopicChange::Create { topic, partitions } if existing(&self.topics, topic).is_none() => {
                self.topics_made += 1;
                // Topic IDs are deliberately not in creation order.
                let id = TopicId(self.topics_made * 7 % 101);
                self.topics.insert(id, TopicShape { name: named(topic), partitions });
            }
            TopicChange::Create { .. } => {}
            TopicChange::Grow { topic } => {
                let shape = existing(&self.topics, topic).and_then(|id| self.topics.get_mut(&id));
                shape.into_iter().for_each(|shape| shape.partitions += 2);
            }
            TopicChange::Delete { topic } => {
                existing(&self.topics, topic).and_then(|id| self.topics.remove(&id));
            }
        }
        self.coordinator.topics_changed(self.now, &self.shapes());
    }

    fn exists(&self, (topic, partition): TopicIdPartition) -> bool {
        self.topics.get(&topic).is_some_and(|shape| partition < shape.partitions)
    }

    fn live(&self) -> impl Iterator<Item = &Client> {
        self.seats.iter().flatten().chain(&self.silent)
    }

    /// Moves a removed member to the list of former members.
    fn bury(&mut self, id: MemberId) {
        let session = self.seats.iter_mut().find_map(|session| session.take_if(|client| client.id == id));
        self.ghosts.extend(session);
        self.ghosts.extend(self.silent.extract_if(.., |client| client.id == id));
        let excess = self.ghosts.len().saturating_sub(8);
        self.ghosts.drain(..excess);
    }

    /// Checks the invariants that must hold after every step.
    fn compare(&mut self) {
        let group = self.coordinator.describe();
        assert!(group.generation >= self.generation, "from generation {} to {}", self.generation, group.generation);
        self.generation = group.generation;
        assert_eq!(self.coordinator.members(), self.live().count());
        let mut all = SortedSet::new();
        for client in self.live() {
            let member = group.members.iter().find(|member| member.id == client.id).expect("it is listed");
            assert!(member.owned.iter().eq(&client.held), "{client:?} is thought to have {:?}", member.owned);
            assert_eq!((&member.topics, member.generation), (&client.topics, client.generation));
            for partition in &client.held {
                assert!(all.insert(*partition), "{partition:?} has two owners");
                assert_eq!(self.coordinator.owner_of(*partition), Some((client.id, client.generation)));
                self.coordinator.may_commit(client.id, *partition).expect("its own");
            }
        }
        for client in self.live() {
            let foreign = all.iter().find(|partition| !client.held.contains(partition));
            if let Some(foreign) = foreign {
                let rejection = self.coordinator.may_commit(client.id, *foreign).expect_err("another's");
                assert!(matches!(rejection, Error::Revoked { .. }), "{rejection}");
            }
        }
        for ghost in self.ghosts.clone() {
            let some: Vec<_> = ghost.held.iter().chain(&all).copied().collect();
            let mut refusals = vec![
                self.coordinator.poll(self.now, ghost.id).map(|_| ()),
                self.coordinator.release(ghost.id, &some),
                self.coordinator.subscribe(self.now, ghost.id, SortedSet::new()),
            ];
            refusals.extend(some.iter().map(|partition| self.coordinator.may_commit(ghost.id, *partition)));
            for rejection in refusals {
                assert!(
                    matches!(rejection, Err(Error::Evicted { .. })),
                    "{ghost:?} was removed, but its call was not rejected: {rejection:?}"
                );
                self.counts.count("late", 1);
            }
        }
    }

    /// Advances time until stalled members are evicted and the group is stable. Then checks that the owned partitions
    /// equal a fresh run of the assignor.
    fn settle(&mut self) {
        self.tick();
        let beats = POLL_TIMEOUT.as_millis() / BEAT.as_millis() + 1;
        for _ in 0..beats {
            // Two rounds: a revocation from one poll is released before the next.
            (0..2).for_each(|_| self.do_their_part());
            self.now += BEAT;
            let before = self.seats.iter().flatten().count();
            self.tick();
            assert_eq!(before, self.seats.iter().flatten().count(), "a healthy member was evicted");
        }
        assert!(self.silent.is_empty(), "{:?} is silent, and still a member", self.silent);
        // Three rounds (revoke, release, grant), because the first member gets the last one's partitions a round later.
        (0..3).for_each(|_| self.do_their_part());
        self.compare();
        let group = self.coordinator.describe();
        let state = if group.members.is_empty() { GroupState::Empty } else { GroupState::Stable };
        assert_eq!(group.state, state, "{group:?}");

        let claims = group.members.iter().map(|member| MemberSubscription {
            id: member.id,
            instance: member.instance.as_deref(),
            topics: &member.topics,
            held: member.owned.clone(),
            pending: Vec::new(),
        });
        let shares = assign(self.assignor, &claims.collect::<Vec<_>>(), &self.shapes());
        assert!(shares.iter().eq(group.members.iter().map(|member| &member.owned)), "{shares:?} {group:?}");
        self.counts.count("settled", 1);
    }

    fn do_their_part(&mut self) {
        for session in 0..SEATS.len() {
            self.release(session, usize::MAX);
            self.poll(session);
        }
    }

    /// Applies one change with all members subscribed to every topic, and checks that as few partitions as possible
    /// move.
    fn change_and_compare(&mut self, change: Change) {
        let before = self.shares();
        let revocations = self.counts.0.get("revocations").copied().unwrap_or(0);
        let everything = |world: &Self| world.topics.keys().copied().collect::<SortedSet<_>>();
        match change {
            // Skip a join that would also stall the slot's current member, because that would be two changes.
            Change::Join { seat } if SEATS[seat].is_none() && self.seats[seat].is_some() => {}
            Change::Join { seat } => self.join(seat, everything(self)),
            Change::Leave { seat } => self.leave(seat, GroupStateMachine::dismiss),
            Change::Stall { seat } => self.silent.extend(self.seats[seat].take()),
            Change::Topics(change) => self.change_topics(change),
        }
        let everything = everything(self);
        (0..SEATS.len()).for_each(|seat| self.subscribe(seat, &everything));
        self.settle();

        let after = self.shares();
        if after.is_empty() {
            return;
        }
        let stayed = |(name, held): (&String, &SortedSet<TopicIdPartition>)| {
            let before: Vec<_> = before.get(name).into_iter().flatten().filter(|p| self.exists(**p)).collect();
            (before.len(), before.iter().filter(|partition| held.contains(**partition)).count())
        };
        let stayed: Vec<_> = after.iter().map(stayed).collect();
        let total: usize = after.values().map(SortedSet::len).sum();
        let (even, longer) = (total / after.len(), total % after.len());
        let above = stayed.iter().filter(|(had, _)| *had > even).count();
        let most = stayed.iter().map(|(had, _)| (*had).min(even)).sum::<usize>() + above.min(longer);
        let kept = stayed.iter().map(|(_, kept)| kept).sum::<usize>();
        assert_eq!(kept, most, "from {before:?} to {after:?}");
        // No partition that kept its owner was revoked, even temporarily.
        let gone = before.iter().filter(|(name, _)| after.contains_key(*name));
        let gone: usize = gone.map(|(name, held)| held.difference(&after[name]).count()).sum();
        let asked = self.counts.0.get("revocations").copied().unwrap_or(0) - revocations;
        assert_eq!(asked, gone as u64, "from {before:?} to {after:?}");
    }

    /// Returns each member's partitions, keyed by static name or else by member ID.
    fn shares(&self) -> SortedMap<String, SortedSet<TopicIdPartition>> {
        let name = |(session, client): (&Option<&str>, &Client)| {
            (session.map_or_else(|| client.id.to_string(), String::from), client.held.clone())
        };
        let seated = SEATS.iter().zip(&self.seats).filter_map(|(session, client)| Some((session, client.as_ref()?)));
        seated.map(name).collect()
    }
}
