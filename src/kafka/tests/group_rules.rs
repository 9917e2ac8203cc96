//! Tests of the rules of Kafka's group coordinator: validation, static members, regular expressions, changes of the
//! assignor or protocol, and what admin requests report. The expected values are from `GroupMetadataManager` and
//! `GroupCoordinatorService`.

use std::time::Duration;

use super::groups::{ask, beat, broker, consumer, joining, poll, syncing};
use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::offsets::{Commit, OffsetAndMetadata};
use crate::broker::group::state_machine::GroupState;
use crate::clients::consumer::Consumer;
use crate::common::config::{Assignor, Start};
use crate::common::types::Timestamp;
use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::group::classic::Caller;
use crate::kafka::group::classic_adapter::{Subscription, encode_assignment};
use crate::kafka::group::registry::ClientGroups;
use crate::platform::fs::Simulated;
use crate::platform::time::Clock;
use crate::wire::protocol::error_code as code;
use crate::wire::protocol::messages::consumer_groups::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup as ConsumerGroup,
};
use crate::wire::protocol::messages::consumer_protocol::{
    ConsumerProtocolAssignment, ConsumerProtocolSubscription, TopicPartition,
};
use crate::wire::protocol::messages::group_admin::*;
use crate::wire::protocol::messages::groups::*;
use crate::wire::protocol::messages::share_groups::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};
use crate::wire::protocol::wire::{Field, Reader, Writer};

type Beat = ConsumerGroupHeartbeatRequest<'static>;
type Joined = JoinGroupResponse<'static>;

fn send(session: &RequestContext, request: Beat) -> ConsumerGroupHeartbeatResponse<'static> {
    run(ask(session, request, 1))
}

fn plain(member: &'static str, member_epoch: i32) -> Beat {
    Beat { group_id: "billing".into(), member_id: member.into(), member_epoch, ..Default::default() }
}

fn first(member: &'static str) -> Beat {
    Beat {
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["orders".into()]),
        topic_partitions: Some(Vec::new()),
        ..plain(member, 0)
    }
}

fn named(instance: &'static str, request: Beat) -> Beat {
    Beat { instance_id: Some(instance.into()), ..request }
}

fn matching(pattern: &'static str, request: Beat) -> Beat {
    Beat { subscribed_topic_regex: Some(pattern.into()), ..request }
}

/// A KIP-848 client that follows its assignment at once.
struct Client {
    id: &'static str,
    epoch: i32,
    owned: Vec<TopicPartitions<'static>>,
}

impl Client {
    fn join(session: &RequestContext, id: &'static str, adapt: impl FnOnce(Beat) -> Beat) -> Self {
        let mut client = Self { id, epoch: 0, owned: Vec::new() };
        client.send(session, adapt(first(id)));
        client
    }

    fn send(&mut self, session: &RequestContext, request: Beat) {
        let response = send(session, request);
        assert_eq!(response.error_code, 0, "{:?}", response.error_message);
        self.epoch = response.member_epoch;
        response.assignment.into_iter().for_each(|assignment| self.owned = assignment.topic_partitions);
    }

    /// Sends a heartbeat, and returns the partition numbers that the client has afterwards.
    fn beat(&mut self, session: &RequestContext) -> Vec<i32> {
        self.send(session, Beat { topic_partitions: Some(self.owned.clone()), ..plain(self.id, self.epoch) });
        self.partitions()
    }

    fn partitions(&self) -> Vec<i32> {
        self.owned.iter().flat_map(|topic| topic.partitions.clone()).collect()
    }

    /// Sends a heartbeat, and returns the sorted names of the client's topics.
    fn topics(&mut self, session: &RequestContext) -> Vec<String> {
        self.beat(session);
        let all = session.registry().names_with_ids().into_iter();
        let own = all.filter(|(_, id)| self.owned.iter().any(|topic| topic.topic_id == id.0.to_be_bytes()));
        let mut names: Vec<_> = own.map(|(name, _)| name.to_string()).collect();
        names.sort();
        names
    }
}

fn described(session: &RequestContext) -> ConsumerGroup<'static> {
    let request = ConsumerGroupDescribeRequest { group_ids: vec!["billing".into()], ..Default::default() };
    run(ask::<_, ConsumerGroupDescribeResponse<'_>>(session, request, 1)).groups.remove(0)
}

fn described_classic(session: &RequestContext, version: i16) -> DescribedGroup<'static> {
    let request = DescribeGroupsRequest { groups: vec!["billing".into()], ..Default::default() };
    run(ask::<_, DescribeGroupsResponse<'_>>(session, request, version)).groups.remove(0)
}

/// Lists the groups, each as its type, protocol type and state.
fn listed(session: &RequestContext) -> Vec<String> {
    let response: ListGroupsResponse<'_> = run(ask(session, ListGroupsRequest::default(), 5));
    response.groups.iter().map(|of| format!("{}/{}/{}", of.group_type, of.protocol_type, of.group_state)).collect()
}

fn delete(session: &RequestContext) -> Vec<i16> {
    let request = DeleteGroupsRequest { groups_names: vec!["billing".into(); 2], ..Default::default() };
    let response: DeleteGroupsResponse<'_> = run(ask(session, request, 2));
    response.results.iter().map(|result| result.error_code).collect()
}

fn remove(session: &RequestContext, member: &str, instance: Option<&'static str>) -> i16 {
    let (member_id, group_instance_id) = (member.to_owned().into(), instance.map(Into::into));
    let members = vec![MemberIdentity { member_id, group_instance_id, ..Default::default() }];
    let request = LeaveGroupRequest { group_id: "billing".into(), members, ..Default::default() };
    run(ask::<_, LeaveGroupResponse<'_>>(session, request, 4)).members[0].error_code
}

/// Builds the JoinGroup request of a consumer that supports `protocols`, and owns these partitions of `orders`.
fn offering(member: &str, protocols: &[&'static str], owned: &[i32]) -> JoinGroupRequest<'static> {
    let owned = TopicPartition { topic: "orders".into(), partitions: owned.into(), ..Default::default() };
    let subscription = ConsumerProtocolSubscription {
        topics: vec!["orders".into()],
        owned_partitions: vec![owned],
        ..Default::default()
    };
    let mut writer = Writer::new();
    writer.i16(1);
    subscription.write_field(&mut writer, 1);
    let metadata = writer.finish().to_vec();
    let protocol = |name: &&'static str| JoinGroupRequestProtocol {
        name: (*name).into(),
        metadata: metadata.clone().into(),
        ..Default::default()
    };
    JoinGroupRequest { protocols: protocols.iter().map(protocol).collect(), ..joining(member, "") }
}

fn join(session: &RequestContext, request: JoinGroupRequest<'static>) -> Joined {
    run(ask(session, request, 3))
}

/// Sends two JoinGroup requests, of which the first starts a rebalance.
fn join_both(session: &RequestContext, [one, two]: [JoinGroupRequest<'static>; 2]) -> [Joined; 2] {
    let mut waiting = Box::pin(ask::<_, Joined>(session, one, 3));
    assert_eq!(poll(&mut waiting), None);
    let two = join(session, two);
    [run(waiting), two]
}

/// Sends SyncGroup with the given assignments, and returns the member's partitions.
fn sync(session: &RequestContext, member: &Joined, shares: &[(&Joined, &[u32])]) -> Vec<i32> {
    let orders = session.topic("orders").expect("the topic exists").id();
    let share = |(member, partitions): &(&Joined, &[u32])| {
        let places = partitions.iter().map(|partition| (orders, *partition)).collect();
        let assignment = encode_assignment(&places, &[(orders, "orders".into())].into(), 0).into();
        SyncGroupRequestAssignment { member_id: member.member_id.clone(), assignment, ..Default::default() }
    };
    let request = SyncGroupRequest { assignments: shares.iter().map(share).collect(), ..syncing(member) };
    let response: SyncGroupResponse<'_> = run(ask(session, request, 3));
    assert_eq!(response.error_code, 0);
    let assignment = ConsumerProtocolAssignment::read_field(&mut Reader::new(&response.assignment[2..]), 0);
    assignment.expect("an assignment").assigned_partitions.into_iter().flat_map(|topic| topic.partitions).collect()
}

/// Returns the partitions of each member as the broker's own API describes them, sorted.
fn owned(broker: &Broker) -> Vec<Vec<u32>> {
    let members = broker.all_groups().live("billing").expect("the group has members").describe().members;
    let mut owned = Vec::from_iter(members.iter().map(|it| Vec::from_iter(it.owned.iter().map(|place| place.1))));
    owned.sort();
    owned
}

/// Polls, and returns the consumer's partitions.
fn polled(consumer: &mut Consumer) -> Vec<u32> {
    consumer.poll(Duration::ZERO).expect("a member");
    consumer.positions().into_iter().map(|(place, _)| place.partition).collect()
}

fn open(fs: &Simulated, clock: &Clock) -> Broker {
    let builder = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).clock(clock.clone());
    let broker = builder.open().expect("a broker");
    broker.topic("orders").partitions(2).open_or_create().expect("a topic");
    broker
}

#[test]
fn invalid_heartbeats_are_refused() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let invalid = [
        first(""),
        Beat { group_id: " ".into(), ..first("a") },
        named("", first("a")),
        Beat { rack_id: Some("".into()), ..first("a") },
        Beat { rebalance_timeout_ms: -1, ..first("a") },
        Beat { topic_partitions: None, ..first("a") },
        Beat { topic_partitions: Some(vec![TopicPartitions::default()]), ..first("a") },
        Beat { subscribed_topic_names: None, ..first("a") },
        plain("a", -2),
        plain("a", -3),
    ];
    for request in invalid {
        assert_eq!(send(&session, request.clone()).error_code, code::INVALID_REQUEST, "{request:?}");
    }
    for (request, expected) in [
        (Beat { server_assignor: Some("mine".into()), ..first("a") }, code::UNSUPPORTED_ASSIGNOR),
        (matching("[", first("a")), code::INVALID_REGULAR_EXPRESSION),
        (plain("a", 1), code::GROUP_ID_NOT_FOUND),
        (plain("a", -1), code::GROUP_ID_NOT_FOUND),
    ] {
        assert_eq!(send(&session, request).error_code, expected);
    }
    assert_eq!(listed(&session), [""; 0]);
}

#[test]
fn member_that_the_first_release_did_not_store_is_told_to_rejoin() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let commit = Commit { topic: session.topic("orders").unwrap().id(), partition: 0, offset: 1 };
    session.groups().offsets().unwrap().commit("billing", &[commit]).unwrap();
    assert_eq!(send(&session, plain("a", 2)).error_code, code::UNKNOWN_MEMBER_ID);
}

#[test]
fn invalid_classic_requests_are_refused() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let codes = [
        run(ask::<_, SyncGroupResponse<'_>>(&session, SyncGroupRequest::default(), 4)).error_code,
        run(ask::<_, HeartbeatResponse<'_>>(&session, HeartbeatRequest::default(), 4)).error_code,
        run(ask::<_, LeaveGroupResponse<'_>>(&session, LeaveGroupRequest::default(), 4)).error_code,
    ];
    assert_eq!(codes, [code::INVALID_GROUP_ID; 3]);
    let member = join(&session, joining("", "range"));
    let unnamed: SyncGroupResponse<'_> = run(ask(&session, syncing(&member), 5));
    assert_eq!(unnamed.error_code, code::INCONSISTENT_GROUP_PROTOCOL);
    for (version, protocol) in [(6, Some("")), (7, None)] {
        let changed: Joined = run(ask(&session, joining(&member.member_id, "roundrobin"), version));
        assert_eq!(
            (changed.error_code, changed.protocol_name.as_deref()),
            (code::INCONSISTENT_GROUP_PROTOCOL, protocol)
        );
    }
    let find = |key_type, key: &'static str, version| {
        let request = FindCoordinatorRequest { key_type, coordinator_keys: vec![key.into()], ..Default::default() };
        run(ask::<_, FindCoordinatorResponse<'_>>(&session, request, version)).coordinators[0].error_code
    };
    let key = "a:b:AAAAAAAAAAAAAAAAAAAAAQ:0";
    assert_eq!([find(2, key, 5), find(2, "billing", 6), find(3, key, 6)], [code::INVALID_REQUEST; 3]);
    assert_eq!(find(2, key, 6), 0);
}

#[test]
fn range_revokes_only_what_moves_and_old_epochs_stay_valid_for_the_rest() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let range = |request| Beat { server_assignor: Some("range".into()), ..request };
    let mut a = Client::join(&session, "a", range);
    let (old, mut b) = (a.epoch, Client::join(&session, "b", |request| request));
    assert_eq!((a.beat(&session), b.beat(&session)), (vec![0], vec![]));
    assert_eq!((a.beat(&session), b.beat(&session)), (vec![0], vec![1]));
    assert_eq!(described(&session).assignor_name, "range", "only one member has a preference");

    let (group, topic) = (ClientGroups::of(&session).find("billing").unwrap(), session.topic("orders").unwrap().id());
    let commit = |member, partition| {
        let caller = Caller { member, instance: None, generation: old };
        let notes = [OffsetAndMetadata::from(Commit { topic, partition, offset: 1 })];
        let in_transaction = group.check_txn_commit(caller, &[(topic, partition)]).unwrap();
        (group.commit(caller, &notes).unwrap().map(drop), in_transaction)
    };
    assert_eq!(commit("a", 0), (Ok(()), Ok(())));
    assert_eq!([commit("a", 1), commit("b", 1)], [(Err(code::STALE_MEMBER_EPOCH), Err(code::ILLEGAL_GENERATION)); 2]);

    let owning = |partitions| Some(vec![TopicPartitions { partitions, ..a.owned[0].clone() }]);
    let codes = [None, owning(vec![0, 1]), owning(vec![0])]
        .map(|topic_partitions| send(&session, Beat { topic_partitions, ..plain("a", old) }).error_code);
    assert_eq!(codes, [code::FENCED_MEMBER_EPOCH, code::FENCED_MEMBER_EPOCH, 0]);
}

#[test]
fn pattern_follows_topics_and_survives_restart() {
    let (fs, clock) = (Simulated::memory(), Clock::manual(Timestamp(0)));
    let broker = open(&fs, &clock);
    let session = RequestContext::for_test(&broker);
    for name in ["bills-1", "old-bills-1"] {
        broker.topic(name).create().unwrap();
    }
    let mut a =
        Client::join(&session, "a", |request| Beat { rack_id: Some("r".into()), ..matching("bills-.", request) });
    assert_eq!(a.topics(&session), ["bills-1", "orders"]);
    broker.topic("bills-2").create().unwrap();
    assert_eq!(a.topics(&session), ["bills-1", "bills-2", "orders"]);
    broker.delete_topic("bills-1").unwrap();
    a.beat(&session);
    assert_eq!((a.topics(&session).len(), a.owned.len()), (2, 2));
    assert_eq!(send(&session, matching("(", plain("a", a.epoch))).error_code, code::INVALID_REGULAR_EXPRESSION);
    drop(session);
    broker.close(Duration::from_secs(60)).unwrap();

    let broker = open(&fs, &clock);
    let session = RequestContext::for_test(&broker);
    let member = described(&session).members.remove(0);
    assert_eq!((member.subscribed_topic_regex.as_deref(), member.rack_id.as_deref()), (Some("bills-."), Some("r")));
    assert_eq!(member.subscribed_topic_names, ["orders"]);
    broker.topic("bills-3").create().unwrap();
    assert_eq!(a.topics(&session), ["bills-2", "bills-3", "orders"]);
    a.send(&session, matching(".*", plain("a", a.epoch)));
    assert_eq!(a.topics(&session), ["bills-2", "bills-3", "old-bills-1", "orders"]);
    a.send(&session, matching("", plain("a", a.epoch)));
    assert_eq!(a.topics(&session), ["orders"]);
}

#[test]
fn pattern_and_description_need_describe_on_topics() {
    let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
    let acl = |operation, resource| Acl::allow(Principal::anonymous(), operation, resource);
    let on_topic = |name| acl(Operation::Describe, Resource::topic(name));
    for name in ["orders", "secret"] {
        broker.topic(name).create().unwrap();
    }
    broker.acls().add([acl(Operation::Read, Resource::group("billing")), on_topic("orders")]).unwrap();
    let session = RequestContext::for_test(&broker);
    let mut a = Client::join(&session, "a", |request| Beat { subscribed_topic_names: None, ..matching(".*", request) });
    assert_eq!(a.topics(&session), ["orders"]);
    broker.acls().add([on_topic("secret")]).unwrap();
    assert_eq!((a.topics(&session).len(), described(&session).error_code), (2, 0));
    broker.acls().remove(|acl| *acl == on_topic("secret")).unwrap();
    assert_eq!(described(&session).error_code, code::TOPIC_AUTHORIZATION_FAILED);
    assert_eq!(a.topics(&session), ["orders"]);
    let request = FindCoordinatorRequest { key_type: 2, coordinator_keys: vec!["a".into()], ..Default::default() };
    let found: FindCoordinatorResponse<'_> = run(ask(&session, request, 6));
    assert_eq!(found.coordinators[0].error_code, code::CLUSTER_AUTHORIZATION_FAILED);
}

#[test]
fn static_member_keeps_its_partitions_while_away() {
    let (fs, clock) = (Simulated::memory(), Clock::manual(Timestamp(0)));
    let broker = open(&fs, &clock);
    let session = RequestContext::for_test(&broker);
    let mut a = Client::join(&session, "a", |request| named("till 1", request));
    let mut b = Client::join(&session, "b", |request| request);
    let (_, had, others) = (a.beat(&session), a.beat(&session), b.beat(&session));
    for (request, expected) in [
        (named("till 1", first("c")), code::UNRELEASED_INSTANCE_ID),
        (named("till 1", plain("b", b.epoch)), code::FENCED_INSTANCE_ID),
        (named("till 1", plain("c", -2)), code::FENCED_INSTANCE_ID),
        (named("till 2", plain("a", a.epoch)), code::UNKNOWN_MEMBER_ID),
        (named("till 1", plain("a", -2)), 0),
        (plain("a", a.epoch), code::FENCED_MEMBER_EPOCH),
    ] {
        assert_eq!(send(&session, request.clone()).error_code, expected, "{request:?}");
    }
    drop(session);
    broker.close(Duration::from_secs(60)).unwrap();

    let broker = open(&fs, &clock);
    let session = RequestContext::for_test(&broker);
    let away = described(&session).members.remove(0);
    assert_eq!((&*away.member_id, away.member_epoch), ("a", -2));
    assert_eq!(away.assignment.topic_partitions[0].partitions, had);
    assert_eq!(b.beat(&session), others);
    let c = Client::join(&session, "c", |request| named("till 1", request));
    assert_eq!((c.partitions(), c.epoch, b.beat(&session), b.epoch), (had, a.epoch, others, a.epoch));
    assert_eq!(send(&session, named("till 1", plain("a", a.epoch))).error_code, code::FENCED_INSTANCE_ID);

    send(&session, named("till 1", plain("c", -2)));
    assert_eq!(remove(&session, "a", Some("till 1")), code::FENCED_INSTANCE_ID);
    assert_eq!((remove(&session, "", Some("till 1")), b.beat(&session)), (0, vec![0, 1]));
}

#[test]
fn group_settings_give_session_timeout_and_heartbeat_interval() {
    let (broker, clock) = broker();
    let session = RequestContext::for_test(&broker);
    let a = Client::join(&session, "a", |request| named("till", request));
    let settings = [("consumer.session.timeout.ms", "55000"), ("consumer.heartbeat.interval.ms", "7000")];
    broker.set_group_config("billing", &settings);
    assert_eq!(send(&session, plain("a", a.epoch)).heartbeat_interval_ms, 7000);
    clock.advance(Duration::from_secs(54));
    assert_eq!(send(&session, named("till", plain("a", -2))).error_code, 0);
    clock.advance(Duration::from_secs(54));
    assert_eq!(delete(&session), [code::NON_EMPTY_GROUP]);
    clock.advance(Duration::from_secs(1));
    assert_eq!(listed(&session), ["consumer/consumer/Empty"]);
}

#[test]
fn rebalance_timeout_starts_when_the_client_is_told() {
    let (broker, clock) = broker();
    let session = RequestContext::for_test(&broker);
    let mut a = Client::join(&session, "a", |request| Beat { rebalance_timeout_ms: 2000, ..request });
    let mut b = Client::join(&session, "b", |request| request);
    clock.advance(Duration::from_secs(5));
    assert_eq!(a.beat(&session).len(), 1);
    clock.advance(Duration::from_secs(2));
    assert_eq!(b.beat(&session), [0, 1]);
}

/// Adds an in-process member that reads another topic, so that the broker assigns.
fn bystander(broker: &Broker) -> Consumer {
    broker.topic("other").create().expect("a topic");
    let consumer = broker.consumer("billing", Start::Earliest).topics(["other"]);
    consumer.assignor(Assignor::CooperativeSticky).build().expect("a member")
}

#[test]
fn leader_assigns_while_the_group_has_only_classic_clients() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let offer = |member: &str, owned: &[i32]| offering(member, &["cooperative-sticky"], owned);
    let a = join(&session, offer("", &[]));
    assert_eq!((&a.leader, &a.members[0].metadata), (&a.member_id, &offer("", &[]).protocols[0].metadata));
    assert_eq!(broker.group("billing").describe().unwrap().state, GroupState::Rebalancing);
    // The broker would assign both partitions, and has no partition 7.
    assert_eq!((sync(&session, &a, &[(&a, &[1, 7])]), beat(&session, &a)), (vec![1, 7], 0));
    assert_eq!(
        (owned(&broker), broker.group("billing").describe().unwrap().state),
        (vec![vec![1]], GroupState::Stable)
    );

    // This member takes no partition from the client, so only its departure makes the client rejoin.
    let a = join(&session, offer(&a.member_id, &[1]));
    sync(&session, &a, &[(&a, &[0, 1])]);
    let bystander = bystander(&broker);
    assert_eq!(beat(&session, &a), 0);
    drop(bystander);
    assert_eq!(beat(&session, &a), code::REBALANCE_IN_PROGRESS);
    assert_eq!(join(&session, offer(&a.member_id, &[0, 1])).leader, a.member_id);
}

#[test]
fn assignment_of_a_leader_is_ignored_once_a_consumer_has_joined() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let a = join(&session, joining("", "range"));
    let group = ClientGroups::of(&session).find("billing").unwrap();
    let shares = syncing(&a).assignments.into_iter().map(|it| (it.member_id.into(), it.assignment.into())).collect();
    // The consumer joins at the last moment, when the request already has the group's lock.
    let mut here = group.with(|state, now| {
        let here = consumer(&broker);
        let caller = Caller { member: &a.member_id, instance: None, generation: a.generation_id };
        state.sync(now, caller, None, shares).unwrap();
        here
    });
    assert_eq!((sync(&session, &a, &[]), polled(&mut here)), (vec![0], vec![1]));
}

/// F-69.
#[test]
fn assignment_of_a_leader_is_kept_across_a_restart_and_a_recreated_topic() {
    let (fs, clock) = (Simulated::memory(), Clock::manual(Timestamp(0)));
    let broker = open(&fs, &clock);
    let session = RequestContext::for_test(&broker);
    let a = join(&session, joining("", "range"));
    sync(&session, &a, &[(&a, &[1])]);
    drop(session);
    broker.close(Duration::from_secs(60)).unwrap();

    let broker = open(&fs, &clock);
    let session = RequestContext::for_test(&broker);
    assert_eq!((beat(&session, &a), owned(&broker)), (0, vec![vec![1]]));
    broker.delete_topic("orders").unwrap();
    broker.topic("orders").partitions(2).create().unwrap();
    assert_eq!(beat(&session, &a), 0);
    let mut here = broker.consumer("billing", Start::Earliest).topics(["orders"]).assignor(Assignor::Range).build();
    let here = here.as_mut().unwrap();
    assert_eq!((polled(here), beat(&session, &a)), (vec![], code::REBALANCE_IN_PROGRESS));
    let a = join(&session, joining(&a.member_id, "range"));
    assert_eq!((&*a.leader, sync(&session, &a, &[]), polled(here)), ("", vec![0], vec![1]));
}

#[test]
fn partitions_that_do_not_exist_are_not_kept() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let request = offering("", &["cooperative-sticky"], &Vec::from_iter(-1..1000));
    let listed = Subscription::read(&request.protocols[0].metadata).unwrap().owned;
    assert_eq!(listed.len(), 1, "the topic's name is kept once");
    let a = join(&session, request);
    assert_eq!(sync(&session, &a, &[(&a, &Vec::from_iter(1..1000))]).len(), 999);
    let store = broker.all_groups().store_if_loaded().unwrap();
    let stored = store.read("billing", |group| group.clients.classic_members[&*a.member_id].adapted.clone());
    let stored = stored.flatten().unwrap();
    assert_eq!((stored.assigned.len(), stored.in_use.len()), (1, 2));
}

#[test]
fn deletion_that_a_leader_has_handled_causes_no_later_rebalance() {
    let (broker, clock) = broker();
    let session = RequestContext::for_test(&broker);
    let first = bystander(&broker);
    let a = join(&session, joining("", "range"));
    sync(&session, &a, &[]);
    broker.delete_topic("orders").unwrap();
    assert_eq!(beat(&session, &a), 0);
    drop(first);
    let a = join(&session, joining(&a.member_id, "range"));
    let synced: SyncGroupResponse<'_> = run(ask(&session, syncing(&a), 3));
    assert_eq!((&a.leader, synced.error_code), (&a.member_id, 0));
    clock.advance(Duration::from_secs(6));
    let _second = broker.consumer("billing", Start::Earliest).topics(["other"]).build().unwrap();
    assert_eq!([beat(&session, &a), beat(&session, &a)], [0, 0]);
}

#[test]
fn assignor_changes_to_custom_and_back() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let (old, new) = (["cooperative-sticky", "mine"], ["mine", "cooperative-sticky"]);
    let a = join(&session, offering("", &old[..1], &[]));
    sync(&session, &a, &[(&a, &[0, 1])]);
    let [b, a] = join_both(&session, [offering("", &new, &[]), offering(&a.member_id, &new, &[0, 1])]);
    assert_eq!((a.protocol_name.as_deref(), &a.leader, a.members.len()), (Some("mine"), &a.member_id, 2));
    assert_eq!((sync(&session, &a, &[(&a, &[]), (&b, &[0, 1])]), sync(&session, &b, &[])), (vec![], vec![0, 1]));
    assert!(broker.consumer("billing", Start::Earliest).topics(["orders"]).build().is_err());

    // The leader goes on assigning, but the broker tracks the partitions again.
    let [a, b] = join_both(&session, [offering(&a.member_id, &old, &[]), offering(&b.member_id, &old, &[0, 1])]);
    assert_eq!(a.protocol_name.as_deref(), Some("cooperative-sticky"));
    assert_eq!((sync(&session, &a, &[(&a, &[]), (&b, &[0])]), sync(&session, &b, &[])), (vec![], vec![0]));
    assert_eq!(owned(&broker), [vec![], vec![0, 1]], "partition 1 has not been released");
    let [b, a] = join_both(&session, [offering(&b.member_id, &old, &[0]), offering(&a.member_id, &old, &[])]);
    assert_eq!((sync(&session, &a, &[(&a, &[1]), (&b, &[0])]), sync(&session, &b, &[])), (vec![1], vec![0]));
    assert_eq!(owned(&broker), [[0], [1]]);

    // With an in-process consumer the broker must assign.
    let _here = consumer(&broker);
    assert_eq!(join(&session, offering("", &["mine"], &[])).error_code, code::INCONSISTENT_GROUP_PROTOCOL);
    let [a, _] = join_both(&session, [offering(&a.member_id, &new, &[1]), offering(&b.member_id, &new, &[0])]);
    assert_eq!((a.protocol_name.as_deref(), &*a.leader), (Some("cooperative-sticky"), ""));
}

#[test]
fn group_with_custom_assignor_is_upgraded_and_downgraded() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let a = join(&session, offering("", &["mine"], &[]));
    sync(&session, &a, &[(&a, &[0, 1])]);
    let mut b = Client::join(&session, "b", |request| request);
    assert_eq!((b.beat(&session), beat(&session, &a)), (vec![], code::REBALANCE_IN_PROGRESS));
    let a = join(&session, offering(&a.member_id, &["mine"], &[]));
    assert_eq!((&*a.leader, sync(&session, &a, &[]), b.beat(&session)), ("", vec![0], vec![1]));
    let members = described(&session).members;
    let members: Vec<_> = members.iter().map(|of| (&*of.member_id, &*of.client_id, of.member_type)).collect();
    assert_eq!(members, [(&*a.member_id, "test", 0), ("b", "test", 1)]);

    send(&session, plain("b", -1));
    assert_eq!(beat(&session, &a), code::REBALANCE_IN_PROGRESS);
    let a = join(&session, offering(&a.member_id, &["mine"], &[]));
    assert_eq!(a.leader, a.member_id);
    assert_eq!(listed(&session), ["classic/consumer/CompletingRebalance"]);

    // This assignment has no partitions, and one byte of user data.
    let assignment = vec![0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 7].into();
    let assignments =
        vec![SyncGroupRequestAssignment { member_id: a.member_id.clone(), assignment, ..Default::default() }];
    run(ask::<_, SyncGroupResponse<'_>>(&session, SyncGroupRequest { assignments, ..syncing(&a) }, 3));
    assert_eq!(send(&session, first("b")).error_code, code::GROUP_ID_NOT_FOUND);
}

#[test]
fn static_member_changes_its_protocol() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let classic = || -> Joined {
        run(ask(&session, JoinGroupRequest { group_instance_id: Some("till".into()), ..joining("", "range") }, 5))
    };
    let a = classic();
    sync(&session, &a, &[(&a, &[0, 1])]);
    let b = Client::join(&session, "b", |request| named("till", request));
    assert_eq!((b.partitions(), described(&session).members.len()), (vec![0, 1], 1));
    let (member_id, group_instance_id) = (a.member_id, Some("till".into()));
    let request = HeartbeatRequest { group_id: "billing".into(), member_id, group_instance_id, ..Default::default() };
    assert_eq!(run(ask::<_, HeartbeatResponse<'_>>(&session, request, 3)).error_code, code::FENCED_INSTANCE_ID);

    let c = classic();
    assert_eq!(sync(&session, &c, &[(&c, &[0, 1])]), [0, 1]);
    let request = HeartbeatRequest {
        group_id: "billing".into(),
        generation_id: c.generation_id,
        member_id: c.member_id,
        group_instance_id: Some("till".into()),
        ..Default::default()
    };
    assert_eq!(run(ask::<_, HeartbeatResponse<'_>>(&session, request, 3)).error_code, 0);
    assert_ne!(send(&session, named("till", plain("b", b.epoch))).error_code, 0);
}

#[test]
fn returning_static_leader_skips_assignment() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let restart = |version| -> Joined {
        run(ask(&session, JoinGroupRequest { group_instance_id: Some("till".into()), ..joining("", "mine") }, version))
    };
    let first = restart(5);
    sync(&session, &first, &[(&first, &[0])]);
    let old = restart(8);
    assert_eq!((old.generation_id, &old.leader, old.members.len()), (1, &first.member_id, 0));
    let new = restart(9);
    assert_eq!((new.generation_id, &new.leader, new.members.len(), new.skip_assignment), (1, &new.member_id, 1, true));
}

#[test]
fn oldest_member_can_force_a_rebalance() {
    let (broker, _) = broker();
    let _bystander = bystander(&broker);
    let session = RequestContext::for_test(&broker);
    let a = join(&session, joining("", "range"));
    assert_eq!(join(&session, joining(&a.member_id, "range")).generation_id, 1, "it has missed the response");
    sync(&session, &a, &[]);
    assert_eq!(join(&session, joining(&a.member_id, "range")).generation_id, 2);
}

#[test]
fn empty_group_keeps_its_type_until_it_is_deleted() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    Client::join(&session, "a", |request| request);
    let classic = [5, 6].map(|version| described_classic(&session, version));
    assert_eq!(
        classic.map(|of| (of.error_code, of.group_state)),
        [(0, "Dead".into()), (code::GROUP_ID_NOT_FOUND, "Dead".into())]
    );
    send(&session, plain("a", -1));
    assert_eq!(listed(&session), ["consumer/consumer/Empty"]);
    assert_eq!(described(&session).group_state, "Empty");
    assert_eq!(send(&session, plain("a", 2)).error_code, code::UNKNOWN_MEMBER_ID);

    let connect = || join(&session, JoinGroupRequest { protocol_type: "connect".into(), ..joining("", "sessioned") });
    let worker = connect();
    assert_eq!([send(&session, first("a")).error_code, described(&session).error_code], [code::GROUP_ID_NOT_FOUND; 2]);
    let group = described_classic(&session, 6);
    assert_eq!((&*group.group_state, &*group.protocol_data), ("CompletingRebalance", ""));
    assert!(group.members[0].member_metadata.is_empty());
    remove(&session, &worker.member_id, None);
    assert_eq!(listed(&session), ["classic/connect/Empty"]);
    assert_eq!([delete(&session), delete(&session)], [[0], [code::GROUP_ID_NOT_FOUND]]);
    assert_eq!((listed(&session).len(), connect().generation_id), (0, 1));

    let commit = Commit { topic: session.topic("orders").unwrap().id(), partition: 0, offset: 1 };
    session.groups().offsets().unwrap().commit("manual", &[commit]).unwrap();
    assert_eq!(listed(&session)[1], "classic//Empty");
}

#[test]
fn share_group_is_not_a_consumer_group() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let share = |member_epoch| {
        let request = ShareGroupHeartbeatRequest {
            group_id: "billing".into(),
            member_id: "s".into(),
            member_epoch,
            subscribed_topic_names: Some(vec!["orders".into()]),
            ..Default::default()
        };
        assert_eq!(run(ask::<_, ShareGroupHeartbeatResponse<'_>>(&session, request, 1)).error_code, 0);
    };
    share(0);
    assert_eq!((listed(&session), delete(&session)), (vec!["share/share/Stable".into()], vec![code::NON_EMPTY_GROUP]));
    share(-1);
    assert_eq!(join(&session, joining("", "range")).error_code, code::INCONSISTENT_GROUP_PROTOCOL);
    let codes = [
        send(&session, first("a")).error_code,
        described(&session).error_code,
        described_classic(&session, 6).error_code,
    ];
    assert_eq!(codes, [code::GROUP_ID_NOT_FOUND; 3]);
    assert_eq!((delete(&session), listed(&session).len()), (vec![0], 0));
}

#[test]
fn late_sync_still_gets_the_assignment_of_its_generation() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let protocol = ["cooperative-sticky"];
    let _bystander = bystander(&broker);
    let a = join(&session, offering("", &protocol, &[]));
    sync(&session, &a, &[]);
    let [b, a] = join_both(&session, [offering("", &protocol, &[]), offering(&a.member_id, &protocol, &[0, 1])]);
    let mut rejoining =
        Box::pin(ask::<_, Joined>(&session, offering(&a.member_id, &protocol, &sync(&session, &a, &[])), 3));
    assert_eq!(poll(&mut rejoining), None);
    assert_eq!((sync(&session, &b, &[]), beat(&session, &b)), (vec![], code::REBALANCE_IN_PROGRESS));
}

#[test]
fn clients_get_time_to_notice_a_deleted_topic() {
    let (broker, clock) = broker();
    let _bystander = bystander(&broker);
    let session = RequestContext::for_test(&broker);
    let a = join(&session, joining("", "range"));
    sync(&session, &a, &[]);
    broker.delete_topic("orders").unwrap();
    assert_eq!(beat(&session, &a), 0);
    clock.advance(Duration::from_secs(5));
    assert_eq!(beat(&session, &a), code::REBALANCE_IN_PROGRESS);
    let a = join(&session, joining(&a.member_id, "range"));
    assert_eq!(beat(&session, &a), 0);
}

#[test]
fn sticky_assignor_spreads_each_topic() {
    let (broker, _) = broker();
    broker.topic("bills").partitions(2).create().unwrap();
    let session = RequestContext::for_test(&broker);
    let mut a = Client::join(&session, "a", |request| matching("bills", request));
    Client::join(&session, "b", |request| matching("bills", request));
    assert_eq!((a.topics(&session).len(), a.partitions().len()), (2, 2));
}
