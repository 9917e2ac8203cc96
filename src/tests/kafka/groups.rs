//! Tests of Kafka's group protocols across a change of coordinator.

use super::support::{Cluster, until};
use crate::wire::protocol::error_code as code;
use crate::wire::protocol::messages::group_admin::{ListGroupsRequest, ListGroupsResponse};
use crate::wire::protocol::messages::groups::{ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse};

/// Sends the heartbeat to each node until the coordinator accepts it. Returns that node and its response.
fn send(
    cluster: &Cluster,
    request: &ConsumerGroupHeartbeatRequest<'_>,
) -> (usize, ConsumerGroupHeartbeatResponse<'static>) {
    let try_node = |node| {
        let response: ConsumerGroupHeartbeatResponse<'_> = cluster.connect(node).ask(request, 1);
        let is_retriable = [code::NOT_COORDINATOR, code::COORDINATOR_NOT_AVAILABLE].contains(&response.error_code);
        assert!(is_retriable || response.error_code == 0, "{response:?}");
        (!is_retriable).then_some((node, response))
    };
    until("a coordinator", || cluster.running().into_iter().find_map(try_node))
}

#[test]
fn pattern_survives_coordinator_change() {
    let mut cluster = Cluster::start(1);
    let mut request = ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: "a".into(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_regex: Some("t.?".into()),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    let (coordinator, joined) = send(&cluster, &request);
    request.member_epoch = joined.member_epoch;
    request.topic_partitions = joined.assignment.map(|assignment| assignment.topic_partitions);
    request.subscribed_topic_regex = None;
    cluster.stop_node(coordinator);

    let other = cluster.running()[0];
    until("the topic", || cluster.broker(other).topic("t2").open_or_create().ok());
    until("both topics", || {
        let response = send(&cluster, &request).1;
        request.member_epoch = response.member_epoch;
        response.assignment.filter(|assignment| assignment.topic_partitions.len() == 2)
    });
}

#[test]
fn node_without_a_coordinator_does_not_report_that_there_are_no_groups() {
    let mut cluster = Cluster::start(1);
    cluster.stop_node(1);
    cluster.stop_node(2);
    until("an error", || {
        let response: ListGroupsResponse<'_> = cluster.connect(0).ask(&ListGroupsRequest::default(), 5);
        (response.error_code == code::COORDINATOR_LOAD_IN_PROGRESS).then_some(())
    });
}
