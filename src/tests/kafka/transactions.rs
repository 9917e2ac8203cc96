//! Tests of transactions on three nodes: the order of offsets across a coordinator change, and the admin APIs.

use super::support::{Cluster, Connection, until};
use crate::wire::protocol::error_code as code;
use crate::wire::protocol::messages::group_offsets::*;
use crate::wire::protocol::messages::producers::{InitProducerIdRequest, InitProducerIdResponse};
use crate::wire::protocol::messages::transactions::*;
use crate::wire::protocol::messages::txn_markers::*;

/// The codes after which a client tries again, perhaps at another node.
const RETRIABLE: [i16; 8] = [3, 5, 6, 7, 14, 15, 16, 51];
/// Enough partitions for every shard to have some.
const PARTITIONS: i32 = 6;

/// Asks the nodes in turn until one succeeds. `ask` returns the error code and a value.
fn ask_any<T>(cluster: &Cluster, mut ask: impl FnMut(&mut Connection) -> (i16, T)) -> T {
    until("a node that succeeds", || {
        cluster.running().into_iter().find_map(|node| {
            let (code, value) = ask(&mut cluster.connect(node));
            assert!(code == 0 || RETRIABLE.contains(&code), "error {code}");
            (code == 0).then_some(value)
        })
    })
}

/// Opens a transaction of the ID `a` in one partition of `t`, and returns the producer ID and epoch.
fn begin(cluster: &Cluster, partition: i32) -> (i64, i16) {
    let request = InitProducerIdRequest {
        transactional_id: Some("a".into()),
        transaction_timeout_ms: 600_000,
        ..Default::default()
    };
    let (id, epoch) = ask_any(cluster, |node| {
        let begun: InitProducerIdResponse<'_> = node.ask(&request, 4);
        (begun.error_code, (begun.producer_id, begun.producer_epoch))
    });
    let request = AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: "a".into(),
        v3_and_below_producer_id: id,
        v3_and_below_producer_epoch: epoch,
        v3_and_below_topics: vec![AddPartitionsToTxnTopic {
            name: "t".into(),
            partitions: vec![partition],
            ..Default::default()
        }],
        ..Default::default()
    };
    ask_any(cluster, |node| {
        let added: AddPartitionsToTxnResponse<'_> = node.ask(&request, 3);
        (added.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code, ())
    });
    (id, epoch)
}

fn state(cluster: &Cluster) -> String {
    let request = DescribeTransactionsRequest { transactional_ids: vec!["a".into()], ..Default::default() };
    ask_any(cluster, |node| {
        let described = node.ask::<DescribeTransactionsResponse<'_>>(&request, 0).transaction_states.remove(0);
        (described.error_code, described.transaction_state.into_owned())
    })
}

#[test]
fn later_plain_commit_wins_after_a_coordinator_change() {
    let mut cluster = Cluster::start(2);
    let (producer_id, producer_epoch) = begin(&cluster, 0);
    let pending = |partition_index| TxnOffsetCommitRequestPartition {
        partition_index,
        committed_offset: 10,
        ..Default::default()
    };
    let request = TxnOffsetCommitRequest {
        transactional_id: "a".into(),
        group_id: "g".into(),
        producer_id,
        producer_epoch,
        topics: vec![TxnOffsetCommitRequestTopic {
            name: "t".into(),
            partitions: vec![pending(0), pending(1)],
            ..Default::default()
        }],
        ..Default::default()
    };
    ask_any(&cluster, |node| {
        (node.ask::<TxnOffsetCommitResponse<'_>>(&request, 3).topics[0].partitions[0].error_code, ())
    });
    let partitions = vec![OffsetCommitRequestPartition { committed_offset: 20, ..Default::default() }];
    let topics = vec![OffsetCommitRequestTopic { name: "t".into(), partitions, ..Default::default() }];
    let request = OffsetCommitRequest { group_id: "g".into(), topics, ..Default::default() };
    ask_any(&cluster, |node| {
        (node.ask::<OffsetCommitResponse<'_>>(&request, 8).topics[0].partitions[0].error_code, ())
    });

    let coordinates = |node: &usize| cluster.broker(*node).all_groups().check_coordinates().is_ok();
    let coordinator = until("a coordinator", || (0..3).find(coordinates));
    cluster.stop_node(coordinator);
    let request = EndTxnRequest {
        transactional_id: "a".into(),
        producer_id,
        producer_epoch,
        committed: true,
        ..Default::default()
    };
    ask_any(&cluster, |node| (node.ask::<EndTxnResponse<'_>>(&request, 3).error_code, ()));
    let request = OffsetFetchRequest { group_id: "g".into(), topics: None, ..Default::default() };
    let fetched = ask_any(&cluster, |node| {
        let fetched: OffsetFetchResponse<'_> = node.ask(&request, 7);
        (fetched.error_code, fetched)
    });
    assert_eq!(fetched.topics[0].partitions.iter().map(|it| it.committed_offset).collect::<Vec<_>>(), [20, 10]);
}

#[test]
fn coordinator_lists_transactions_and_partition_leaders_abort_them() {
    let cluster = Cluster::start(PARTITIONS.cast_unsigned());
    for partition in 0..PARTITIONS {
        let (producer_id, producer_epoch) = begin(&cluster, partition);
        assert_eq!(state(&cluster), "Ongoing");
        let topic = WriteTxnMarkersRequestWritableTxnMarkerTopic {
            name: "t".into(),
            partition_indexes: vec![partition],
            ..Default::default()
        };
        let (coordinator_epoch, topics) = (i32::MAX, vec![topic]);
        let marker = WriteTxnMarkersRequestWritableTxnMarker {
            producer_id,
            producer_epoch,
            coordinator_epoch,
            topics,
            ..Default::default()
        };
        let request = WriteTxnMarkersRequest { markers: vec![marker], ..Default::default() };
        ask_any(&cluster, |node| {
            (node.ask::<WriteTxnMarkersResponse<'_>>(&request, 1).markers[0].topics[0].partitions[0].error_code, ())
        });
        assert_eq!(state(&cluster), "CompleteAbort", "partition {partition}");
    }
    until("exactly one node to list the ID", || {
        let list = |node| {
            let listed: ListTransactionsResponse<'_> =
                cluster.connect(node).ask(&ListTransactionsRequest::default(), 2);
            assert!(matches!(listed.error_code, 0 | code::COORDINATOR_LOAD_IN_PROGRESS), "{listed:?}");
            (listed.error_code == 0).then_some(listed.transaction_states.len())
        };
        (0..3).map(list).sum::<Option<usize>>().filter(|count| *count == 1)
    });
}
