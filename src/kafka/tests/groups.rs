//! Tests of the group APIs with encoded requests and responses, in the versions that clients use.
//!
//! They guard against errors on a new group, offsets that Kafka clients and in-process consumers do not share, and
//! consumers that wait forever for a dead client's partitions.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use crate::broker::Broker;
use crate::clients::consumer::Consumer;
use crate::common::config::Start;
use crate::common::record::Record;
use crate::common::types::{Timestamp, TopicId, TopicPartition};
use crate::platform::fs::Simulated;
use crate::platform::time::Clock;

use crate::kafka::context::RequestContext;
use crate::kafka::context::testing::run;
use crate::kafka::group::classic::MEMBERS_MAX;
use crate::kafka::group::classic_adapter::{encode_assignment, encode_topics};
use crate::kafka::group::registry::ClientGroups;
use crate::kafka::handlers::answer;
use crate::wire::protocol::error_code as code;
use crate::wire::protocol::messages::consumer_groups::{ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse};
use crate::wire::protocol::messages::group_admin::*;
use crate::wire::protocol::messages::group_offsets::*;
use crate::wire::protocol::messages::groups::*;
use crate::wire::protocol::messages::header::{RequestHeader, read_response, request_frame};
use crate::wire::protocol::wire::{Message, Reader};

/// Encodes a request, dispatches it, and decodes the response.
pub(super) async fn ask<Request, Response>(session: &RequestContext, request: Request, version: i16) -> Response
where
    Request: Message<'static>,
    Response: Message<'static>,
{
    let frame = request_frame(7, Some("test"), &request, version).to_vec();
    let mut reader = Reader::new(&frame[4..]);
    let header = RequestHeader::read(&mut reader).expect("a header");
    let answered = answer(session, &header, &mut reader).await.expect("it is served").expect("an answer").to_vec();
    // Leak the buffer, so that the response can borrow from it for the rest of the test.
    let (id, response) = read_response(&mut Reader::new(&answered.leak()[4..]), version).expect("a response");
    assert_eq!(id, 7);
    response
}

pub(super) fn poll<T>(waiting: &mut Pin<Box<impl Future<Output = T>>>) -> Option<T> {
    match waiting.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(answer) => Some(answer),
        Poll::Pending => None,
    }
}

const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a broker with a manual clock and topic `orders`, which has two partitions with one record each.
pub(super) fn broker() -> (Broker, Clock) {
    let clock = Clock::manual(Timestamp(0));
    let broker = Broker::builder().fs(Simulated::memory()).data_dir("/memory").min_free_bytes(0).clock(clock.clone());
    let broker = broker.open().expect("a broker");
    let orders = broker.topic("orders").partitions(2).create().expect("a topic");
    let records = [0, 1].map(|partition| Record::new(b"paid").partition(partition));
    orders.producer().and_then(|mut producer| producer.send_batch(&records).map_err(Into::into)).expect("sent");
    (broker, clock)
}

pub(super) fn joining(member: &str, protocol: &'static str) -> JoinGroupRequest<'static> {
    let metadata = encode_topics(["orders".to_owned()].iter()).into();
    JoinGroupRequest {
        group_id: "billing".into(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 60_000,
        member_id: member.to_owned().into(),
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: protocol.into(), metadata, ..Default::default() }],
        ..Default::default()
    }
}

/// Builds a SyncGroup request. A leader deals out the two partitions of `orders` in turn.
pub(super) fn syncing(joined: &JoinGroupResponse<'static>) -> SyncGroupRequest<'static> {
    let (generation_id, member_id) = (joined.generation_id, joined.member_id.clone());
    let assignment = |(first, member): (u32, &JoinGroupResponseMember<'static>)| {
        let share = (first..2).step_by(joined.members.len()).map(|partition| (TopicId(1), partition)).collect();
        let assignment = encode_assignment(&share, &[(TopicId(1), "orders".into())].into(), 0).into();
        SyncGroupRequestAssignment { member_id: member.member_id.clone(), assignment, ..Default::default() }
    };
    let assignments = (0..).zip(&joined.members).map(assignment).collect();
    SyncGroupRequest { group_id: "billing".into(), generation_id, member_id, assignments, ..Default::default() }
}

pub(super) fn beat(session: &RequestContext, joined: &JoinGroupResponse<'static>) -> i16 {
    let (generation_id, member_id) = (joined.generation_id, joined.member_id.clone());
    let request = HeartbeatRequest { group_id: "billing".into(), generation_id, member_id, ..Default::default() };
    run(ask::<_, HeartbeatResponse<'_>>(session, request, 3)).error_code
}

fn commit(joined: Option<&JoinGroupResponse<'static>>, partition: i32, offset: i64) -> OffsetCommitRequest<'static> {
    let partitions = vec![OffsetCommitRequestPartition {
        partition_index: partition,
        committed_offset: offset,
        committed_leader_epoch: 0,
        committed_metadata: Some("note".into()),
        ..Default::default()
    }];
    OffsetCommitRequest {
        group_id: "billing".into(),
        generation_id_or_member_epoch: joined.map_or(-1, |joined| joined.generation_id),
        member_id: joined.map(|joined| joined.member_id.clone()).unwrap_or_default(),
        topics: vec![OffsetCommitRequestTopic { name: "orders".into(), partitions, ..Default::default() }],
        ..Default::default()
    }
}

fn committed(session: &RequestContext, request: OffsetCommitRequest<'static>) -> i16 {
    let response: OffsetCommitResponse<'_> = run(ask(session, request, 9));
    response.topics[0].partitions[0].error_code
}

/// Fetches a committed offset with an old API version. Returns the offset, leader epoch, metadata and error code.
fn fetched(session: &RequestContext, group: &'static str, partition: i32) -> (i64, i32, String, i16) {
    let topic =
        OffsetFetchRequestTopic { name: "orders".into(), partition_indexes: vec![partition], ..Default::default() };
    let request = OffsetFetchRequest { group_id: group.into(), topics: Some(vec![topic]), ..Default::default() };
    let response: OffsetFetchResponse<'_> = run(ask(session, request, 5));
    assert_eq!(response.error_code, 0);
    let found = response.topics[0].partitions[0].clone();
    let metadata = found.metadata.unwrap_or_default().into_owned();
    (found.committed_offset, found.committed_leader_epoch, metadata, found.error_code)
}

pub(super) fn consumer(broker: &Broker) -> Consumer {
    broker.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member")
}

#[test]
fn unknown_group_has_no_offsets_and_no_error() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    assert_eq!(fetched(&session, "unheard-of", 0), (-1, -1, String::new(), 0));
    let group = |version: i16| OffsetFetchRequestGroup {
        group_id: "unheard-of".into(),
        topics: Some(vec![OffsetFetchRequestTopics {
            name: if version < 10 { "orders".into() } else { "".into() },
            topic_id: broker.topic("orders").open().expect("there").id().0.to_be_bytes(),
            partition_indexes: vec![1],
            ..Default::default()
        }]),
        ..Default::default()
    };
    for version in 8..=10 {
        let request = OffsetFetchRequest { groups: vec![group(version)], ..Default::default() };
        let response: OffsetFetchResponse<'_> = run(ask(&session, request, version));
        let partition = &response.groups[0].topics[0].partitions[0];
        assert_eq!((response.groups[0].error_code, partition.committed_offset, partition.error_code), (0, -1, 0));
    }
    let topics = broker.topics().expect("known");
    assert!(topics.iter().all(|topic| !topic.is_internal()), "a read created internal topics: {topics:?}");
}

#[test]
fn commit_metadata_round_trips_for_several_groups() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    assert_eq!(committed(&session, commit(None, 1, 1)), 0);
    assert_eq!(fetched(&session, "billing", 1), (1, 0, "note".into(), 0));

    let id = broker.topic("orders").open().expect("there").id().0.to_be_bytes();
    let all =
        |group: &'static str| OffsetFetchRequestGroup { group_id: group.into(), topics: None, ..Default::default() };
    let request = OffsetFetchRequest { groups: vec![all("billing"), all("other")], ..Default::default() };
    let response: OffsetFetchResponse<'_> = run(ask(&session, request, 10));
    let [billing, other] = &response.groups[..] else { panic!("{response:?}") };
    assert_eq!((billing.topics[0].topic_id, other.topics.len()), (id, 0));
    let partition = &billing.topics[0].partitions[0];
    assert_eq!((partition.partition_index, partition.committed_offset, partition.committed_leader_epoch), (1, 1, 0));
    assert_eq!(partition.metadata.as_deref(), Some("note"));

    let mut by_id = commit(None, 0, 1);
    (by_id.topics[0].name, by_id.topics[0].topic_id) = ("".into(), id);
    let response: OffsetCommitResponse<'_> = run(ask(&session, by_id.clone(), 10));
    assert_eq!((response.topics[0].topic_id, response.topics[0].partitions[0].error_code), (id, 0));
    by_id.topics[0].topic_id = [9; 16];
    let response: OffsetCommitResponse<'_> = run(ask(&session, by_id, 10));
    assert_eq!(response.topics[0].partitions[0].error_code, code::UNKNOWN_TOPIC_ID);
}

#[test]
fn invalid_commit_is_rejected_per_partition() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    assert_eq!(committed(&session, commit(None, 2, 1)), code::UNKNOWN_TOPIC_OR_PARTITION);
    assert_eq!(committed(&session, commit(None, -1, 1)), code::UNKNOWN_TOPIC_OR_PARTITION);
    let mut long = commit(None, 0, 1);
    long.topics[0].partitions[0].committed_metadata = Some("x".repeat(4097).into());
    assert_eq!(committed(&session, long), code::OFFSET_METADATA_TOO_LARGE);
    assert_eq!(committed(&session, commit(None, 0, 1 << 40)), 0, "clients may commit what is not there yet");
    let nobody = JoinGroupResponse { generation_id: 3, member_id: "nobody".into(), ..Default::default() };
    assert_eq!(committed(&session, commit(Some(&nobody), 0, 1)), code::UNKNOWN_MEMBER_ID);
}

#[test]
fn only_dynamic_members_need_member_id_first() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let named: JoinGroupResponse<'_> = run(ask(&session, joining("", "range"), 4));
    assert_eq!((named.error_code, named.member_id.starts_with("test-")), (code::MEMBER_ID_REQUIRED, true));
    let first: JoinGroupResponse<'_> = run(ask(&session, joining(&named.member_id, "range"), 4));
    assert_eq!((first.error_code, first.generation_id, &*first.leader), (0, 1, &*named.member_id), "at once");
    let share: SyncGroupResponse<'_> = run(ask(&session, syncing(&first), 3));
    assert!(share.error_code == 0 && share.assignment.windows(6).any(|part| part == b"orders"));

    let fixed = JoinGroupRequest { group_instance_id: Some("till-1".into()), ..joining("", "range") };
    let mut second = Box::pin(ask::<_, JoinGroupResponse<'_>>(&session, fixed, 5));
    assert_eq!(poll(&mut second), None);
    assert_eq!(beat(&session, &first), code::REBALANCE_IN_PROGRESS);
    let first: JoinGroupResponse<'_> = run(ask(&session, joining(&first.member_id, "range"), 4));
    let second = poll(&mut second).expect("all have joined");
    assert_eq!((first.generation_id, second.generation_id, second.error_code), (2, 2, 0));

    let old: JoinGroupRequest<'_> = JoinGroupRequest { group_id: "other".into(), ..joining("", "range") };
    assert_eq!(run(ask::<_, JoinGroupResponse<'_>>(&session, old, 3)).error_code, 0, "no member ID is required");
}

#[test]
fn client_and_local_consumer_share_partitions_and_offsets() {
    for protocol in ["range", "RoundRobinAssigner", "cooperative-sticky"] {
        let (broker, _) = broker();
        let session = RequestContext::for_test(&broker);
        let client: JoinGroupResponse<'_> = run(ask(&session, joining("", protocol), 3));
        run(ask::<_, SyncGroupResponse<'_>>(&session, syncing(&client), 3));
        assert_eq!(committed(&session, commit(Some(&client), 0, 1)), 0);
        assert_eq!(committed(&session, commit(None, 0, 1)), code::UNKNOWN_MEMBER_ID, "the group has members");

        let mut here = consumer(&broker);
        assert!(here.poll(Duration::ZERO).expect("a member").is_none(), "all is the client's");
        assert_eq!(beat(&session, &client), code::REBALANCE_IN_PROGRESS);
        let client: JoinGroupResponse<'_> = run(ask(&session, joining(&client.member_id, protocol), 3));
        let share: SyncGroupResponse<'_> = run(ask(&session, syncing(&client), 3));
        assert_eq!((share.error_code, beat(&session, &client)), (0, 0), "{protocol}");
        here.poll(Duration::ZERO).expect("a member");
        let theirs: Vec<TopicPartition> = here.positions().into_iter().map(|(place, _)| place).collect();
        let [TopicPartition { partition, .. }] = theirs[..] else { panic!("{protocol}: {theirs:?}") };
        let partition = i32::try_from(partition).expect("0 or 1");
        assert_eq!(committed(&session, commit(Some(&client), partition, 0)), code::REBALANCE_IN_PROGRESS);
        assert_eq!(committed(&session, commit(Some(&client), 1 - partition, 1)), 0);

        let member = |member: &str| MemberIdentity { member_id: member.to_owned().into(), ..Default::default() };
        let members = vec![member(&client.member_id), member("nobody")];
        let leaving = LeaveGroupRequest { group_id: "billing".into(), members, ..Default::default() };
        let left: LeaveGroupResponse<'_> = run(ask(&session, leaving, 4));
        assert_eq!([0, 1].map(|at| left.members[at].error_code), [0, code::UNKNOWN_MEMBER_ID]);
        here.poll(Duration::ZERO).expect("a member");
        assert_eq!(here.positions().len(), 2, "{protocol}");
        let known = here.positions().into_iter().find(|(place, _)| place.partition == 0).expect("it has both");
        assert_eq!(known.1, 1, "{protocol}: where the client has committed");
    }
}

#[test]
fn assignment_waits_for_local_consumer_to_release() {
    let (broker, clock) = broker();
    let session = RequestContext::for_test(&broker);
    let mut here = consumer(&broker);
    here.poll(Duration::ZERO).expect("a member");
    let client: JoinGroupResponse<'_> = run(ask(&session, joining("", "range"), 3));
    let mut share = Box::pin(ask::<_, SyncGroupResponse<'_>>(&session, syncing(&client), 3));
    assert_eq!(poll(&mut share), None);
    (0..2).for_each(|_| _ = here.poll(Duration::ZERO).expect("a member"));
    assert!(run(share).assignment.windows(6).any(|part| part == b"orders"));

    // The wait is bounded, or the client would consider the broker dead.
    let mut busy = broker.consumer("b", Start::Earliest).topics(["orders"]).build().expect("a member");
    busy.poll(Duration::ZERO).expect("a member");
    let other = JoinGroupRequest { group_id: "b".into(), ..joining("", "range") };
    let other: JoinGroupResponse<'_> = run(ask(&session, other, 3));
    let mut share = Box::pin(ask(&session, SyncGroupRequest { group_id: "b".into(), ..syncing(&other) }, 3));
    assert_eq!(poll::<SyncGroupResponse<'_>>(&mut share), None);
    clock.advance(Duration::from_secs(5));
    assert_eq!(run(share).error_code, 0);
}

#[test]
fn local_consumer_does_not_wait_for_slow_rejoins() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let first: JoinGroupResponse<'_> = run(ask(&session, joining("", "range"), 3));
    let mut second = Box::pin(ask::<_, JoinGroupResponse<'_>>(&session, joining("", "range"), 3));
    assert_eq!(poll(&mut second), None);
    let first: JoinGroupResponse<'_> = run(ask(&session, joining(&first.member_id, "range"), 3));
    let second = run(second);
    for client in [&first, &second] {
        run(ask::<_, SyncGroupResponse<'_>>(&session, syncing(client), 3));
    }
    let mut here = consumer(&broker);
    here.poll(Duration::ZERO).expect("a member");
    let had = here.positions().len();
    let member_id = first.member_id.clone();
    let leaving = LeaveGroupRequest { group_id: "billing".into(), member_id, ..Default::default() };
    run(ask::<_, LeaveGroupResponse<'_>>(&session, leaving, 1));
    here.poll(Duration::ZERO).expect("a member");
    assert!(here.positions().len() > had, "{had}, and the second client has not seen the rebalance");
}

#[test]
fn local_consumer_takes_over_from_dead_client() {
    let (broker, clock) = broker();
    let session = RequestContext::for_test(&broker);
    let client: JoinGroupResponse<'_> = run(ask(&session, joining("", "range"), 3));
    run(ask::<_, SyncGroupResponse<'_>>(&session, syncing(&client), 3));
    let mut here = consumer(&broker);
    assert!(here.poll(Duration::ZERO).expect("a member").is_none());
    clock.advance(Duration::from_secs(10));
    // No request arrives: the group timer evicts the client.
    assert!(here.poll(TIMEOUT).expect("a member").is_some());
    assert_eq!(beat(&session, &client), code::UNKNOWN_MEMBER_ID);
}

#[test]
fn client_side_assignor_reserves_group() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let connect = |member: &str| JoinGroupRequest { protocol_type: "connect".into(), ..joining(member, "sessioned") };
    let leader: JoinGroupResponse<'_> = run(ask(&session, connect(""), 3));
    assert_eq!((&leader.leader, leader.members.len()), (&leader.member_id, 1));
    let mine = SyncGroupRequestAssignment {
        member_id: leader.member_id.clone(),
        assignment: b"as it came"[..].into(),
        ..Default::default()
    };
    let request = SyncGroupRequest { assignments: vec![mine], ..syncing(&leader) };
    let share: SyncGroupResponse<'_> = run(ask(&session, request, 3));
    assert_eq!(&*share.assignment, b"as it came");
    assert_eq!(committed(&session, commit(Some(&leader), 0, 1)), 0);

    let rejection = broker.consumer("billing", Start::Earliest).topics(["orders"]).build().expect_err("they lead");
    assert_eq!(rejection.kind(), "group_in_use");
    let other: JoinGroupResponse<'_> = run(ask(&session, joining("", "range"), 3));
    assert_eq!(other.error_code, code::INCONSISTENT_GROUP_PROTOCOL);
    let listed: ListGroupsResponse<'_> = run(ask(&session, ListGroupsRequest::default(), 5));
    assert_eq!((&*listed.groups[0].protocol_type, &*listed.groups[0].group_state), ("connect", "Stable"));

    let member_id = leader.member_id.clone();
    let leaving = LeaveGroupRequest { group_id: "billing".into(), member_id, ..Default::default() };
    assert_eq!(run(ask::<_, LeaveGroupResponse<'_>>(&session, leaving, 1)).error_code, 0);
    consumer(&broker);
}

#[test]
fn pending_member_does_not_determine_assignment_mode() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let connect = |member: &str| JoinGroupRequest { protocol_type: "connect".into(), ..joining(member, "sessioned") };
    for (asked, joined, is_reserved) in
        [(connect(""), joining("", "range"), false), (joining("", "range"), connect(""), true)]
    {
        let named: JoinGroupResponse<'_> = run(ask(&session, asked, 4));
        assert_eq!(named.error_code, code::MEMBER_ID_REQUIRED);
        let joined: JoinGroupResponse<'_> = {
            let mut waiting = Box::pin(ask(&session, joined, 3));
            assert_eq!(poll(&mut waiting), None, "the other is a pending member");
            let member_id = named.member_id.clone();
            let leaving = LeaveGroupRequest { group_id: "billing".into(), member_id, ..Default::default() };
            run(ask::<_, LeaveGroupResponse<'_>>(&session, leaving, 1));
            run(waiting)
        };
        assert_eq!((joined.error_code, session.groups().reserved_groups().contains("billing")), (0, is_reserved));
        let leaving =
            LeaveGroupRequest { group_id: "billing".into(), member_id: joined.member_id, ..Default::default() };
        run(ask::<_, LeaveGroupResponse<'_>>(&session, leaving, 1));
    }
}

#[test]
fn group_with_local_consumer_selects_only_known_assignors() {
    let (broker, _) = broker();
    let _here = consumer(&broker);
    let session = RequestContext::for_test(&broker);
    let two_ways = |member: &str| {
        let mut joining = joining(member, "range");
        let own = JoinGroupRequestProtocol { name: "my-own".into(), ..joining.protocols[0].clone() };
        joining.protocols.insert(0, own);
        joining
    };
    let first: JoinGroupResponse<'_> = run(ask(&session, joining("", "range"), 3));
    let mut second = Box::pin(ask::<_, JoinGroupResponse<'_>>(&session, two_ways(""), 3));
    assert_eq!(poll(&mut second), None);
    let leaving = LeaveGroupRequest { group_id: "billing".into(), member_id: first.member_id, ..Default::default() };
    run(ask::<_, LeaveGroupResponse<'_>>(&session, leaving, 1));
    assert_eq!(run(second).protocol_name.as_deref(), Some("range"));
}

#[test]
fn join_fails_when_queue_holds_group() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let _queue = session.groups().take("billing").expect("the group is empty");
    let refused: JoinGroupResponse<'_> = run(ask(&session, joining("", "range"), 3));
    assert_eq!(refused.error_code, code::INCONSISTENT_GROUP_PROTOCOL);
}

#[test]
fn client_takes_over_from_stalled_local_consumer() {
    let (broker, clock) = broker();
    let session = RequestContext::for_test(&broker);
    let hangs =
        broker.consumer("billing", Start::Earliest).topics(["orders"]).max_poll_interval(Duration::from_secs(20));
    let mut hangs = hangs.build().expect("a member");
    hangs.poll(Duration::ZERO).expect("a member");
    let client: JoinGroupResponse<'_> = run(ask(&session, joining("", "range"), 3));
    let mut share = Box::pin(ask::<_, SyncGroupResponse<'_>>(&session, syncing(&client), 3));
    assert_eq!(poll(&mut share), None);
    clock.advance(Duration::from_secs(6));
    assert_eq!(run(share).error_code, 0);
    let heard = (0..4).map(|_| {
        clock.advance(Duration::from_secs(6));
        ClientGroups::of(&session).tick();
        beat(&session, &client)
    });
    let heard: Vec<i16> = heard.collect();
    assert_eq!(heard.last(), Some(&code::REBALANCE_IN_PROGRESS), "there is something for it");
}

#[test]
fn member_metadata_memory_is_bounded() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let mut long = joining("", "range");
    long.protocols[0].metadata = [&*long.protocols[0].metadata, &vec![0; (2 << 20) - 2000]].concat().into();
    let long: JoinGroupResponse<'_> = run(ask(&session, long, 3));
    // Wait until the next tick has updated whether new members are admitted.
    let until = |expected: i16| {
        let since = Instant::now();
        loop {
            ClientGroups::of(&session).tick();
            let mut other = JoinGroupRequest { group_id: "other".into(), ..joining("", "range") };
            other.protocols[0].metadata = [&*other.protocols[0].metadata, &[0; 2000]].concat().into();
            if run(ask::<_, JoinGroupResponse<'_>>(&session, other, 4)).error_code == expected {
                return;
            }
            assert!(since.elapsed() < TIMEOUT, "never {expected}");
        }
    };
    let mut alerts = broker.alerts().unwrap();
    until(code::COORDINATOR_NOT_AVAILABLE);
    assert!(alerts.try_iter().flatten().any(|alert| alert.to_string().contains("members of all groups")));
    let leaving = LeaveGroupRequest { group_id: "billing".into(), member_id: long.member_id, ..Default::default() };
    run(ask::<_, LeaveGroupResponse<'_>>(&session, leaving, 1));
    until(code::MEMBER_ID_REQUIRED);
}

#[test]
fn commit_without_generation_succeeds_in_empty_group() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    // A former member that now assigns its partitions manually.
    let left = JoinGroupResponse { generation_id: -1, member_id: "left".into(), ..Default::default() };
    assert_eq!(committed(&session, commit(Some(&left), 0, 1)), 0);
    let _here = consumer(&broker);
    assert_eq!(committed(&session, commit(Some(&left), 0, 1)), code::UNKNOWN_MEMBER_ID);
}

#[test]
fn groups_are_listed_described_and_deleted() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let describe = |group: &'static str, version| {
        let request = DescribeGroupsRequest { groups: vec![group.into()], ..Default::default() };
        let response: DescribeGroupsResponse<'_> = run(ask(&session, request, version));
        response.groups[0].clone()
    };
    let unknown = [5, 6].map(|version| describe("unheard-of", version));
    assert_eq!(unknown.each_ref().map(|group| group.error_code), [0, code::GROUP_ID_NOT_FOUND]);
    assert!(unknown.iter().all(|group| group.group_state == "Dead"));

    let client: JoinGroupResponse<'_> = run(ask(&session, joining("", "range"), 3));
    run(ask::<_, SyncGroupResponse<'_>>(&session, syncing(&client), 3));
    committed(&session, commit(Some(&client), 0, 1));
    let described = describe("billing", 5);
    assert_eq!((&*described.group_state, &*described.protocol_data, described.members.len()), ("Stable", "range", 1));
    let member = &described.members[0];
    assert_eq!(
        (&member.member_id, &*member.client_id, &*member.client_host),
        (&client.member_id, "test", "/127.0.0.1")
    );

    let list = |state: &'static str| {
        let request = ListGroupsRequest { states_filter: vec![state.into()], ..Default::default() };
        let response: ListGroupsResponse<'_> = run(ask(&session, request, 4));
        response.groups.len()
    };
    assert_eq!((list("stable"), list("Empty")), (1, 0));
    let forget = || {
        let request = DeleteGroupsRequest { groups_names: vec!["billing".into()], ..Default::default() };
        let response: DeleteGroupsResponse<'_> = run(ask(&session, request, 2));
        response.results[0].error_code
    };
    let forget_offset = || {
        let partitions = vec![OffsetDeleteRequestPartition::default()];
        let topics = vec![OffsetDeleteRequestTopic { name: "orders".into(), partitions, ..Default::default() }];
        let request = OffsetDeleteRequest { group_id: "billing".into(), topics, ..Default::default() };
        let response: OffsetDeleteResponse<'_> = run(ask(&session, request, 0));
        response.topics.first().map_or(response.error_code, |topic| topic.partitions[0].error_code)
    };
    assert_eq!((forget(), forget_offset()), (code::NON_EMPTY_GROUP, code::GROUP_SUBSCRIBED_TO_TOPIC));
    let member_id = client.member_id.clone();
    let leaving = LeaveGroupRequest { group_id: "billing".into(), member_id, ..Default::default() };
    run(ask::<_, LeaveGroupResponse<'_>>(&session, leaving, 1));
    committed(&session, commit(None, 1, 1));
    assert_eq!((list("stable"), list("Empty"), forget_offset()), (0, 1, 0));
    assert_eq!((fetched(&session, "billing", 0).0, fetched(&session, "billing", 1).0), (-1, 1));
    assert_eq!([forget(), forget(), forget_offset()], [0, code::GROUP_ID_NOT_FOUND, code::GROUP_ID_NOT_FOUND]);
}

#[test]
fn consumer_protocol_member_reconciles_its_assignment() {
    let (broker, clock) = broker();
    let session = RequestContext::for_test(&broker);
    let beat = |member: &str, epoch: i32, owned: Option<Vec<i32>>| -> ConsumerGroupHeartbeatResponse<'static> {
        let topic_id = broker.topic("orders").open().expect("there").id().0.to_be_bytes();
        let owned = owned.map(|partitions| TopicPartitions { topic_id, partitions, ..Default::default() });
        let request = ConsumerGroupHeartbeatRequest {
            group_id: "billing".into(),
            member_id: member.to_owned().into(),
            member_epoch: epoch,
            rebalance_timeout_ms: if epoch == 0 { 60_000 } else { -1 },
            subscribed_topic_names: (epoch == 0).then(|| vec!["orders".into()]),
            topic_partitions: owned.map(|owned| if epoch == 0 { Vec::new() } else { vec![owned] }),
            ..Default::default()
        };
        run(ask(&session, request, 1))
    };
    let share = |heard: &ConsumerGroupHeartbeatResponse<'_>| {
        heard
            .assignment
            .as_ref()
            .map(|share| share.topic_partitions.iter().map(|of| of.partitions.len()).sum::<usize>())
    };
    let first = beat("a", 0, Some(vec![]));
    assert_eq!((first.error_code, share(&first)), (0, Some(2)));
    assert_eq!(share(&beat("a", first.member_epoch, None)), None, "it knows");
    let mut here = consumer(&broker);
    assert!(here.poll(Duration::ZERO).expect("a member").is_none());
    let reply = beat("a", first.member_epoch, None);
    assert_eq!((reply.member_epoch, share(&reply)), (first.member_epoch, Some(1)), "it has yet to give one up");
    assert!(here.poll(Duration::ZERO).expect("a member").is_none());
    let kept = reply.assignment.expect("it was told").topic_partitions[0].partitions.clone();
    let settled = beat("a", first.member_epoch, Some(kept.clone()));
    assert!(settled.member_epoch > first.member_epoch);
    assert!(here.poll(Duration::ZERO).expect("a member").is_some());

    let by = |epoch| JoinGroupResponse { generation_id: epoch, member_id: "a".into(), ..Default::default() };
    assert_eq!(committed(&session, commit(Some(&by(settled.member_epoch)), kept[0], 1)), 0);
    assert_eq!(committed(&session, commit(Some(&by(99)), kept[0], 1)), code::STALE_MEMBER_EPOCH);
    // With any other code, Java's client reports an unexpected error.
    let given_up = commit(Some(&by(settled.member_epoch)), 1 - kept[0], 1);
    assert_eq!(committed(&session, given_up), code::STALE_MEMBER_EPOCH);
    assert_eq!(beat("a", 99, None).error_code, code::FENCED_MEMBER_EPOCH);
    assert_eq!(beat("b", 3, None).error_code, code::UNKNOWN_MEMBER_ID);

    let request = ConsumerGroupDescribeRequest { group_ids: vec!["billing".into()], ..Default::default() };
    let described: ConsumerGroupDescribeResponse<'_> = run(ask(&session, request, 1));
    assert_eq!((&*described.groups[0].group_state, described.groups[0].members.len()), ("Stable", 2));

    clock.advance(Duration::from_secs(40));
    here.poll(Duration::ZERO).expect("a member");
    clock.advance(Duration::from_secs(10));
    here.poll(Duration::ZERO).expect("a member");
    assert_eq!(
        (here.positions().len(), beat("a", settled.member_epoch, None).error_code),
        (2, code::UNKNOWN_MEMBER_ID)
    );
    let again = beat("a", 0, Some(vec![]));
    assert_eq!((again.error_code, beat("a", -1, None).error_code), (0, 0));
    assert_eq!(beat("a", again.member_epoch, None).error_code, code::UNKNOWN_MEMBER_ID);
}

#[test]
fn consumer_protocol_group_size_is_limited() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    let join = |at: usize| {
        let request = ConsumerGroupHeartbeatRequest {
            group_id: "billing".into(),
            member_id: format!("m{at}").into(),
            rebalance_timeout_ms: 60_000,
            subscribed_topic_names: Some(vec!["orders".into()]),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        run(ask::<_, ConsumerGroupHeartbeatResponse<'_>>(&session, request, 1)).error_code
    };
    assert!((0..MEMBERS_MAX).all(|at| join(at) == 0));
    assert_eq!(join(MEMBERS_MAX), code::GROUP_MAX_SIZE_REACHED);
    assert_eq!(join(0), 0, "it is a member");
}

#[test]
fn every_coordinator_is_this_broker() {
    let (broker, _) = broker();
    let session = RequestContext::for_test(&broker);
    for version in [0, 3] {
        let request = FindCoordinatorRequest { key: "billing".into(), ..Default::default() };
        let found: FindCoordinatorResponse<'_> = run(ask(&session, request, version));
        assert_eq!((found.error_code, found.node_id, &*found.host, found.port), (0, 0, "127.0.0.1", 9092));
    }
    let request = FindCoordinatorRequest { coordinator_keys: vec!["a".into(), "b".into()], ..Default::default() };
    let found: FindCoordinatorResponse<'_> = run(ask(&session, request, 6));
    let found: Vec<_> = found.coordinators.iter().map(|found| (&*found.key, found.port)).collect();
    assert_eq!(found, [("a", 9092), ("b", 9092)]);
}
