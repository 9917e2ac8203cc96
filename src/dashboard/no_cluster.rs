//! The stand-in for `cluster` in a build without clusters.

use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::common::sorted::SortedMap;
use crate::common::types::PartitionId;

#[derive(Debug)]
pub(super) struct Cluster;

pub(super) type ClusterOverview = ();

impl Cluster {
    pub(super) fn of(_: &Broker) -> Self {
        Self
    }

    pub(super) fn overview(&self, _: &Broker, _: bool) -> Option<ClusterOverview> {
        None
    }

    pub(super) fn leaders(&self, _: &Topic) -> Option<SortedMap<PartitionId, String>> {
        None
    }
}
