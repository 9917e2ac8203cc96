//! Randomised test of one group with every type of member: eager and cooperative classic clients, KIP-848 clients, and
//! in-process consumers. Each member is modelled by the partitions that it believes it owns.
//!
//! The test guards against two owners of a partition (P10), an unassigned partition, endless rebalances, and commits by
//! an evicted member. A failure prints its seed and a minimal sequence of steps.

use std::sync::Arc;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use crate::broker::Broker;
use crate::broker::group::offsets::{Commit, OffsetAndMetadata};
use crate::clients::consumer::Consumer;
use crate::common::config::Start;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Timestamp, TopicId};
use crate::platform::time::Clock;

use crate::kafka::group::classic::{Caller, Client, GroupError, JoinedMember, Joining, Leader, Ticket};
use crate::kafka::group::classic_adapter::{Subscription, encode_assignment};
use crate::kafka::group::consumer_protocol::{MemberError, MemberHeartbeat};
use crate::kafka::group::registry::{ClientGroup, ClientGroups};
use crate::wire::protocol::messages::consumer_protocol::{
    ConsumerProtocolAssignment, ConsumerProtocolSubscription, TopicPartition as OfTopic,
};
use crate::wire::protocol::wire::{Field, Reader, Writer};

type Places = SortedSet<(String, u32)>;

/// Model of a classic-protocol client.
struct Classic {
    group: Arc<ClientGroup>,
    name: String,
    protocol: &'static str,
    id: String,
    generation: i32,
    at: At,
    /// The partitions that the client is processing.
    owned: Places,
}

enum At {
    Out,
    Joining(Ticket),
    /// The client has yet to send SyncGroup, with these assignments if it is the leader.
    Joined(SortedMap<String, Vec<u8>>),
    Syncing(Ticket),
    Member,
}

impl Classic {
    fn new(group: &Arc<ClientGroup>, session: usize, protocol: &'static str) -> Self {
        let (name, id) = (format!("c{session}"), String::new());
        Self { group: Arc::clone(group), name, protocol, id, generation: -1, at: At::Out, owned: Places::new() }
    }

    fn is_eager(&self) -> bool {
        self.protocol != "cooperative-sticky"
    }

    fn take_step(&mut self, given: &mut u32, partitions: u32) {
        match &self.at {
            At::Out => self.join(given),
            At::Joining(ticket) => match self.group.with(|state, _| state.classic.joined(ticket)) {
                None => {}
                Some(Err(rejection)) => self.refused(rejection),
                Some(Ok(joined)) => {
                    (self.id, self.generation) = (joined.member, joined.generation);
                    self.at = At::Joined(lead(&joined.members, partitions));
                }
            },
            At::Joined(shares) => {
                let caller = Caller { member: &self.id, instance: None, generation: self.generation };
                match self.group.with(|state, now| state.sync(now, caller, None, shares.clone())) {
                    Ok(ticket) => self.at = At::Syncing(ticket),
                    Err(rejection) => self.refused(rejection),
                }
            }
            At::Syncing(ticket) => match self.group.with(|state, _| state.classic.synced(ticket)) {
                None => {}
                Some(Err(rejection)) => self.refused(rejection),
                Some(Ok(share)) => {
                    let share = read_share(&share);
                    let gives_up = self.owned.iter().any(|place| !share.contains(place));
                    self.owned = share;
                    self.at = if gives_up { At::Out } else { At::Member };
                }
            },
            At::Member => {
                let caller = Caller { member: &self.id, instance: None, generation: self.generation };
                if let Err(rejection) = self.group.with(|state, now| state.classic.heartbeat(now, caller)) {
                    self.refused(rejection);
                }
            }
        }
    }

    fn join(&mut self, given: &mut u32) {
        if self.is_eager() {
            self.owned.clear();
        }
        *given += 1;
        let subscription = ConsumerProtocolSubscription {
            topics: vec!["orders".into(), "bills".into()],
            owned_partitions: self
                .owned
                .iter()
                .map(|(topic, partition)| OfTopic {
                    topic: topic.clone().into(),
                    partitions: vec![partition.cast_signed()],
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        };
        let mut metadata = Writer::new();
        metadata.i16(1);
        subscription.write_field(&mut metadata, 1);
        let joining = Joining {
            member: self.id.clone(),
            fresh: format!("{}-{given}", self.name),
            instance: None,
            requires_member_id: true,
            client: Client::default(),
            session_timeout: SESSION,
            rebalance_timeout: REBALANCE,
            initial_delay: Duration::ZERO,
            protocol_type: "consumer".into(),
            protocols: vec![(self.protocol.into(), metadata.finish().to_vec())],
            topics: ["orders".into(), "bills".into()].into(),
        };
        let joined = self.group.with(|state, now| {
            state.prepare(&joining).expect("no queue has the group");
            state.classic.join(now, joining)
        });
        match joined {
            Ok(ticket) => self.at = At::Joining(ticket),
            Err(GroupError::MemberIdRequired(id)) => self.id = id,
            Err(rejection) => self.refused(rejection),
        }
    }

    fn refused(&mut self, rejection: GroupError) {
        if rejection != GroupError::RebalanceInProgress {
            // The client has lost its partitions.
            self.owned.clear();
            self.id.clear();
        }
        self.at = At::Out;
    }

    fn leave(&mut self) {
        let _ = self.group.with(|state, now| state.classic.leave(now, &self.id, None));
        self.refused(GroupError::UnknownMember);
    }

    /// Returns the partitions that the client validly owns. An evicted client may still believe that it owns some.
    fn owns(&self) -> Places {
        let is_member = self.group.with(|state, _| state.classic.members().any(|(id, _)| id == self.id));
        if is_member { self.owned.clone() } else { Places::new() }
    }
}

/// Model of a KIP-848 client.
struct ConsumerProtocolClient {
    group: Arc<ClientGroup>,
    id: String,
    epoch: i32,
    owned: SortedSet<(TopicId, u32)>,
    /// The assignment received, which the client applies in its next step.
    assignment: Option<SortedSet<(TopicId, u32)>>,
}

impl ConsumerProtocolClient {
    fn take_step(&mut self) {
        let joins = self.epoch == 0;
        let has_news = self.assignment.is_some();
        self.owned = self.assignment.take().unwrap_or_else(|| std::mem::take(&mut self.owned));
        let beat = MemberHeartbeat {
            member: self.id.clone(),
            epoch: self.epoch,
            rebalance_timeout: joins.then_some(REBALANCE),
            topics: joins.then(|| ["orders".into(), "bills".into()].into()),
            owned: (joins || has_news).then(|| self.owned.clone()),
            ..MemberHeartbeat::default()
        };
        match self.group.heartbeat(beat).expect("no queue has the group") {
            Ok(heard) => {
                (self.epoch, self.assignment) = (heard.epoch, heard.share);
            }
            Err(MemberError::UnknownMember | MemberError::Epoch) => self.forget(),
            Err(fence) => panic!("{fence:?}"),
        }
    }

    fn leave(&mut self) {
        let _ = self.group.with(|state, _| state.consumer_protocol.leave(&self.id, None, true));
        self.forget();
    }

    fn forget(&mut self) {
        (self.epoch, self.owned, self.assignment) = (0, SortedSet::new(), None);
    }
}

const SESSION: Duration = Duration::from_secs(10);
const REBALANCE: Duration = Duration::from_secs(20);
const MEMBER_SLOTS: usize = 3;
/// Number of one-second rounds without a change after which the group counts as stable.
const QUIET: u32 = 8;

/// One step of the test. An index selects a member of that type.
#[derive(Clone, Copy, Debug)]
enum Step {
    Classic(usize),
    ConsumerProtocol(usize),
    Consumer(usize),
    LeaveClassic(usize),
    LeaveConsumerProtocol(usize),
    LeaveConsumer(usize),
    /// All members leave that are not classic clients.
    LeaveOthers,
    /// An offset commit, which is also attempted by clients that have stopped sending heartbeats.
    Commit(usize),
    Pass(u64),
    Grow,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        40 => (0..MEMBER_SLOTS).prop_map(Step::Classic),
        2 => Just(Step::LeaveOthers),
        5 => (0..MEMBER_SLOTS).prop_map(Step::ConsumerProtocol),
        5 => (0..MEMBER_SLOTS).prop_map(Step::Consumer),
        1 => (0..MEMBER_SLOTS).prop_map(Step::LeaveClassic),
        1 => (0..MEMBER_SLOTS).prop_map(Step::LeaveConsumerProtocol),
        1 => (0..MEMBER_SLOTS).prop_map(Step::LeaveConsumer),
        4 => (0..MEMBER_SLOTS).prop_map(Step::Commit),
        3 => (1..11_u64).prop_map(Step::Pass),
        1 => Just(Step::Grow),
    ]
}

struct World {
    broker: Broker,
    clock: Clock,
    all: Arc<ClientGroups>,
    classics: Vec<Classic>,
    consumer_protocol_clients: Vec<ConsumerProtocolClient>,
    consumers: Vec<Option<Consumer>>,
    given: u32,
    partitions: u32,
    counts: SortedMap<&'static str, u32>,
}

impl World {
    fn new(protocols: [&'static str; MEMBER_SLOTS]) -> Self {
        let clock = Clock::manual(Timestamp(0));
        let broker =
            Broker::builder().fs(crate::platform::fs::Simulated::memory()).data_dir("/memory").min_free_bytes(0);
        let broker = broker.clock(clock.clone()).open().expect("a broker");
        broker.topic("orders").partitions(4).create().expect("a topic");
        broker.topic("bills").partitions(1).create().expect("a topic");
        let all = ClientGroups::for_test(&broker);
        broker.all_groups().prepare_store().expect("there is room");
        let group = all.find_or_make("billing").expect("the broker coordinates");
        let classics = protocols.iter().enumerate().map(|(seat, name)| Classic::new(&group, seat, name)).collect();
        let modern = |seat| ConsumerProtocolClient {
            group: Arc::clone(&group),
            id: format!("m{seat}"),
            epoch: 0,
            owned: SortedSet::new(),
            assignment: None,
        };
        let moderns = (0..MEMBER_SLOTS).map(modern).collect();
        let consumers = (0..MEMBER_SLOTS).map(|_| None).collect();
        Self {
            broker,
            clock,
            all,
            classics,
            consumer_protocol_clients: moderns,
            consumers,
            given: 0,
            partitions: 4,
            counts: SortedMap::new(),
        }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Classic(session) => self.classics[session].take_step(&mut self.given, self.partitions),
            Step::ConsumerProtocol(session) => self.consumer_protocol_clients[session].take_step(),
            Step::Consumer(session) => {
                let build = || self.broker.consumer("billing", Start::Earliest).topics(["orders", "bills"]).build();
                let consumer = self.consumers[session]
                    .get_or_insert_with(|| build().expect("Kafka clients do not exclude consumers"));
                consumer.poll(Duration::ZERO).expect("a member, or one again");
            }
            Step::LeaveClassic(session) => self.classics[session].leave(),
            Step::LeaveConsumerProtocol(session) => self.consumer_protocol_clients[session].leave(),
            Step::LeaveConsumer(session) => self.consumers[session] = None,
            Step::LeaveOthers => {
                self.consumer_protocol_clients.iter_mut().for_each(ConsumerProtocolClient::leave);
                self.consumers.fill_with(|| None);
            }
            Step::Commit(session) => self.commit(session),
            Step::Pass(seconds) => {
                self.clock.advance(Duration::from_secs(seconds));
                self.all.tick();
            }
            Step::Grow => {
                self.partitions = (self.partitions + 1).min(7);
                let partitions = self.partitions;
                let orders = self.broker.topic("orders").open().expect("it is there");
                orders.alter(|config| config.partitions = partitions).expect("more than before");
            }
        }
        self.compare();
    }

    fn commit(&mut self, session: usize) {
        let client = &self.classics[session];
        let orders = self.broker.topic("orders").open().expect("it is there").id();
        let Some((_, partition)) = client.owned.iter().find(|(topic, _)| topic == "orders") else { return };
        let notes = [OffsetAndMetadata::from(Commit { topic: orders, partition: *partition, offset: 0 })];
        let caller = Caller { member: &client.id, instance: None, generation: client.generation };
        let committed = client.group.commit(caller, &notes).expect("there is room");
        if client.owns().is_empty() {
            assert!(committed.is_err(), "{} committed without being a member", client.name);
            *self.counts.entry("refused commits").or_default() += 1;
        } else if let Ok((_, codes)) = committed {
            assert_eq!(codes, [0], "{} owns what it commits for", client.name);
            *self.counts.entry("commits").or_default() += 1;
        }
    }

    fn owners(&self) -> SortedMap<(String, u32), Vec<String>> {
        let mut owners: SortedMap<(String, u32), Vec<String>> = SortedMap::new();
        let mut own = |places: Places, name: &str| {
            places.into_iter().for_each(|place| owners.entry(place).or_default().push(name.into()));
        };
        self.classics.iter().for_each(|client| own(client.owns(), &client.name));
        let names = self.broker.registry().names_with_ids();
        let named = |(id, partition): &(TopicId, u32)| {
            let (name, _) = names.iter().find(|(_, listed)| listed == id).expect("no topic goes");
            (name.to_string(), *partition)
        };
        for client in &self.consumer_protocol_clients {
            let is_member =
                client.group.with(|state, _| state.consumer_protocol.members().any(|(id, _)| id == client.id));
            if is_member {
                own(client.owned.iter().map(named).collect(), &client.id);
            }
        }
        let live = self.broker.all_groups().live("billing").map(|live| live.describe().members).unwrap_or_default();
        for (session, consumer) in self.consumers.iter().enumerate() {
            let Some(consumer) = consumer else { continue };
            if live.iter().any(|member| Some(member.id.to_string()) == consumer.member_id()) {
                let places = consumer.positions().into_iter();
                own(
                    places.map(|(place, _)| (place.topic.to_string(), place.partition)).collect(),
                    &format!("p{session}"),
                );
            }
        }
        owners
    }

    /// Asserts P10: no partition has two owners.
    fn compare(&mut self) {
        for (place, owners) in self.owners() {
            assert!(owners.len() < 2, "{place:?} is read by {owners:?}");
        }
    }

    /// Runs the classic clients, and the other members if `is_mixed`, until the group is stable and every partition has
    /// an owner.
    fn settle(&mut self, is_mixed: bool) {
        let mut quiet = 0;
        for round in 0..200 {
            let before = self.owners();
            for session in 0..MEMBER_SLOTS {
                // A join takes several steps within one second.
                (0..5).for_each(|_| self.take(Step::Classic(session)));
                if is_mixed {
                    self.take(Step::ConsumerProtocol(session));
                    self.take(Step::Consumer(session));
                }
            }
            self.take(Step::Pass(1));
            quiet = if self.owners() == before { quiet + 1 } else { 0 };
            if quiet == QUIET {
                let generation = |client: &Classic| client.group.with(|state, _| state.classic.generation());
                let owners = self.owners();
                assert_eq!(owners.len() as u32, self.partitions + 1, "{owners:?}");
                assert!(
                    self.classics.iter().all(|client| matches!(client.at, At::Member)),
                    "a client is still joining"
                );
                assert!(self.classics.iter().all(|client| client.generation == generation(client)));
                let leads = self.classics[0].group.with(|state, _| state.classic.leader_kind());
                assert_eq!(leads, if is_mixed { Leader::Server } else { Leader::Member });
                *self.counts.entry("rounds").or_default() += round + 1 - quiet;
                return;
            }
        }
        panic!("the group does not stabilize: {:?}", self.owners());
    }
}

/// Assigns as a leader client does, but unlike the broker's assignors. A partition that another member still owns goes to
/// nobody.
fn lead(members: &[JoinedMember], partitions: u32) -> SortedMap<String, Vec<u8>> {
    let names = SortedMap::from([(TopicId(1), "orders".to_owned()), (TopicId(2), "bills".to_owned())]);
    let owned = |member: &JoinedMember| Subscription::read(&member.metadata).expect("a subscription").owned;
    let share = |(rank, member): (usize, &JoinedMember)| {
        let all = (0..partitions).map(|partition| (TopicId(1), partition)).chain([(TopicId(2), 0)]);
        let taken = Vec::from_iter(members.iter().filter(|other| *other != member).flat_map(owned));
        let is_free = |(topic, partition): &(TopicId, u32)| {
            !taken.iter().any(|(name, listed)| *name == names[topic] && listed.contains(&partition.cast_signed()))
        };
        let share = all.rev().skip(rank).step_by(members.len()).filter(is_free).collect();
        (member.member.clone(), encode_assignment(&share, &names, 0))
    };
    members.iter().enumerate().map(share).collect()
}

fn read_share(bytes: &[u8]) -> Places {
    let mut reader = Reader::new(bytes);
    let version = reader.i16().expect("a version");
    let share = ConsumerProtocolAssignment::read_field(&mut reader, version).expect("an assignment");
    let topic = |topic: OfTopic<'_>| {
        let name = topic.topic.into_owned();
        topic.partitions.into_iter().map(move |partition| (name.clone(), partition.cast_unsigned()))
    };
    share.assigned_partitions.into_iter().flat_map(topic).collect()
}

#[allow(clippy::print_stdout, reason = "the seed of a run that fails is to be seen")]
fn live(seed: u64, protocols: [&'static str; MEMBER_SLOTS]) {
    println!("seed {seed}");
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&u64::to_le_bytes(seed));
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
    let config = Config { cases: 25, failure_persistence: None, max_shrink_iters: 500, ..Config::default() };
    let counts = std::cell::RefCell::new(SortedMap::<&str, u32>::new());
    let outcome = TestRunner::new_with_rng(config, rng).run(&vec(step(), 1..200), |steps| {
        let mut world = World::new(protocols);
        steps.into_iter().for_each(|step| world.take(step));
        world.settle(true);
        world.take(Step::LeaveOthers);
        world.settle(false);
        world.take(Step::Pass(SESSION.as_secs()));
        (0..MEMBER_SLOTS).for_each(|session| world.take(Step::Commit(session)));
        world.counts.iter().for_each(|(what, count)| *counts.borrow_mut().entry(what).or_default() += count);
        Ok(())
    });
    println!("{:?}", counts.borrow());
    if let Err(failure) = outcome {
        panic!("seed {seed}: {failure}");
    }
    assert!(["commits", "refused commits"].iter().all(|what| counts.borrow().contains_key(what)));
}

#[test]
fn eager_clients_and_others_share_a_group() {
    live(1, ["range"; MEMBER_SLOTS]);
}

#[test]
fn cooperative_clients_and_others_share_a_group() {
    live(2, ["cooperative-sticky"; MEMBER_SLOTS]);
}
