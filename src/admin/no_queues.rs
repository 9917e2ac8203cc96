//! The stand-in for `queue_groups` in a build without queues. No group is a queue there, because the broker refuses a directory
//! with queue state.

use std::ops::Range;
use std::sync::Arc;

use crate::admin::position::Position;
use crate::broker::Broker;
use crate::broker::group::offsets::Offsets;
use crate::broker::group::resume::ResumePoints;
use crate::broker::partition::Partition;
use crate::common::error::Result;
use crate::common::types::{Offset, TopicIdPartition};

pub(crate) enum StoredQueue {}

impl StoredQueue {
    pub(crate) fn lag_in(&self, _: &Arc<Partition>) -> Option<PartitionLag> {
        match *self {}
    }
}

pub(crate) enum PartitionLag {}

impl PartitionLag {
    pub(crate) fn lag_at(&self, _: Position) -> Result<(u64, Range<Offset>)> {
        match *self {}
    }
}

pub(crate) fn stored(_: &Broker, _: &str, _: &Offsets) -> Result<Option<StoredQueue>> {
    Ok(None)
}

pub(crate) fn delete_state(
    _: &Broker,
    _: &str,
    _: Option<&[TopicIdPartition]>,
    _: Vec<TopicIdPartition>,
    _: &ResumePoints,
) -> Result<()> {
    Ok(())
}

#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) fn rewind(_: &Broker, _: &str, _: Vec<(TopicIdPartition, Offset)>) -> Result<()> {
    Ok(())
}
