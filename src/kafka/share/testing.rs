//! Builds the requests of the share group `g` for tests.

use crate::wire::protocol::messages::share_fetch::{
    AcknowledgementBatch, FetchPartition, FetchTopic, ShareFetchRequest, ShareFetchResponse,
};
use crate::wire::protocol::messages::share_groups::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup, ShareGroupHeartbeatRequest,
};

pub(crate) const ACCEPT: i8 = 1;
pub(crate) const RELEASE: i8 = 2;
pub(crate) const REJECT: i8 = 3;
pub(crate) const RENEW: i8 = 4;

/// The first and last offset of a range, and its acknowledgement types.
pub(crate) type Ack<'a> = (i64, i64, &'a [i8]);
/// The first and last offset of an acquired range, and its delivery count.
pub(crate) type Range = (i64, i64, i16);

/// Builds the heartbeat of a member of group `g` that subscribes to `t`.
pub(crate) fn heartbeat_of(member: &str, member_epoch: i32) -> ShareGroupHeartbeatRequest<'_> {
    let (group_id, subscribed_topic_names) = ("g".into(), (member_epoch == 0).then(|| vec!["t".into()]));
    let member_id = member.into();
    ShareGroupHeartbeatRequest { group_id, member_id, member_epoch, subscribed_topic_names, ..Default::default() }
}

/// Builds a fetch of group `g` from `partitions`, each with the acknowledgements `acks`.
pub(crate) fn fetch_of<'a>(
    member: &'a str,
    share_session_epoch: i32,
    topic_id: [u8; 16],
    partitions: &[i32],
    acks: &[Ack<'_>],
) -> ShareFetchRequest<'a> {
    let partition = |index: &i32| FetchPartition {
        partition_index: *index,
        acknowledgement_batches: batches(acks),
        ..Default::default()
    };
    ShareFetchRequest {
        group_id: Some("g".into()),
        member_id: Some(member.into()),
        share_session_epoch,
        max_records: 500,
        batch_size: 500,
        topics: vec![FetchTopic {
            topic_id,
            partitions: partitions.iter().map(partition).collect(),
            ..Default::default()
        }],
        ..Default::default()
    }
}

pub(crate) fn batches(acks: &[Ack<'_>]) -> Vec<AcknowledgementBatch<'static>> {
    let batch = |&(first_offset, last_offset, types): &Ack<'_>| AcknowledgementBatch {
        first_offset,
        last_offset,
        acknowledge_types: types.to_vec(),
        ..Default::default()
    };
    acks.iter().map(batch).collect()
}

pub(crate) fn ranges(response: &ShareFetchResponse<'_>) -> Vec<Range> {
    let acquired = response.responses.iter().flat_map(|it| &it.partitions).flat_map(|it| &it.acquired_records);
    acquired.map(|range| (range.first_offset, range.last_offset, range.delivery_count)).collect()
}

pub(crate) fn offsets_request() -> DescribeShareGroupOffsetsRequest<'static> {
    let group = DescribeShareGroupOffsetsRequestGroup { group_id: "g".into(), topics: None, ..Default::default() };
    DescribeShareGroupOffsetsRequest { groups: vec![group], ..Default::default() }
}

pub(crate) fn alter_request(partition_index: i32, start_offset: i64) -> AlterShareGroupOffsetsRequest<'static> {
    let partition = AlterShareGroupOffsetsRequestPartition { partition_index, start_offset, ..Default::default() };
    let topic = AlterShareGroupOffsetsRequestTopic {
        topic_name: "t".into(),
        partitions: vec![partition],
        ..Default::default()
    };
    AlterShareGroupOffsetsRequest { group_id: "g".into(), topics: vec![topic], ..Default::default() }
}
