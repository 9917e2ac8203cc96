//! Keeps a consumer's lag current in the partitions that it does not fetch, because they are paused or their buffers are full.

use std::sync::Weak;
use std::time::Duration;

use super::connector::Connector;
use crate::broker::partition::offset_lookups::OffsetLookups;
use crate::broker::topic::registry::Registry;
use crate::common::config::Start;
use crate::log::isolation::IsolationLevel;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Looks up the outdated ends until the connector closes. While the lookups fail, the lag counts as unknown.
pub(super) fn follow(connector: &Connector, registry: &Weak<Registry>) {
    let lookups = OffsetLookups::new(Start::Earliest, IsolationLevel::ReadUncommitted);
    while connector.pause(CHECK_INTERVAL) {
        let Some(registry) = registry.upgrade() else { return };
        let topics = registry.open_topics();
        let partitions =
            topics.iter().flat_map(|topic| (0..topic.partition_count()).flat_map(|at| topic.partition(at)));
        let logs = partitions.map(|partition| partition.log());
        lookups.forget_ended();
        registry
            .context()
            .role()
            .look_up(&lookups, logs.filter(|log| log.remote().is_some_and(|it| it.needs_lookup())));
    }
}
