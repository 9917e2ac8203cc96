//! Opens stored topics and offsets after a restart, so that they get housekeeping even if no client uses them.
//!
//! Topics and committed offsets are opened lazily, which keeps startup fast. Housekeeping sees only what is open. Its
//! first pass therefore opens the offsets, every topic with retention or compaction, every topic with committed
//! offsets (to monitor consumer lag), and every topic with entries in the shared write-ahead log. They then stay open.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use crate::broker::extensions::BrokerService;
use crate::broker::group::GroupCoordinator;
use crate::broker::group::offsets::OFFSETS_TOPIC;
use crate::broker::handle::Broker;
use crate::broker::state_store::changelog::Changelog;
use crate::broker::topic::maintenance::Loader;
use crate::broker::topic::metadata::Entry;
use crate::broker::topic::registry::Registry;
use crate::common::config::OpenMode;
use crate::common::error::{Error, Result};
use crate::platform::sync::{AtomicBool, Ordering};

/// A service that opens stored topics and committed offsets, so that housekeeping also covers those that the
/// application has not opened. The service stops when the last `Broker` handle is dropped, so it never keeps the data
/// directory locked.
struct BrokerLoader {
    registry: Arc<Registry>,
    groups: Arc<GroupCoordinator>,
    is_node: bool,
    is_ended: AtomicBool,
}

impl Broker {
    /// Schedules a background pass that opens the topics and committed offsets on disk, if any need housekeeping
    /// (retention, compaction or offset expiry). On a cluster node (`is_node`), the pass is always scheduled.
    pub(super) fn resume_housekeeping(&self, is_node: bool) {
        let context = self.registry.context();
        let has_topics = context.meta.partitions_with_cleanup() > 0;
        let has_wal = context.workers.wal.as_ref().is_some_and(|wal| !wal.inherited_topics().is_empty());
        if is_node || has_topics || has_wal || Changelog::exists(&self.registry, OFFSETS_TOPIC) {
            let (registry, groups) = (Arc::clone(&self.registry), Arc::clone(&self.groups));
            let loader = self.service(|| BrokerLoader { registry, groups, is_node, is_ended: AtomicBool::new(false) });
            let loader: Weak<BrokerLoader> = Arc::downgrade(&loader);
            context.maintenance.load_soon(loader);
        }
    }
}

impl BrokerLoader {
    fn is_ended(&self) -> bool {
        // Relaxed: it only shortens the wait in `wait_ended`, whose lock orders everything else.
        self.is_ended.load(Ordering::Relaxed)
    }
}

impl Loader for BrokerLoader {
    /// Opens the committed offsets and the topics that need housekeeping. Returns `true` if no further call is needed.
    /// A running cluster node needs further calls, because it may become the group coordinator at any time and must
    /// then open the committed offsets.
    fn load(&self) -> Result<bool> {
        let context = self.registry.context();
        // A node cannot open partitions until it has joined the cluster and has a quorum.
        if self.is_node && !context.replication.get().is_some_and(|others| others.has_majority()) {
            return Ok(false);
        }
        if self.is_ended() {
            return Ok(true);
        }
        let (committed, mut failed) = match self.groups.offsets_if_any() {
            Ok(offsets) => (offsets.map(|offsets| offsets.topics()).unwrap_or_default(), None),
            Err(Error::NotCoordinator { .. }) => Default::default(),
            Err(error) => (Default::default(), Some(error)),
        };
        let in_wal = context.workers.wal.as_ref().map(|wal| wal.inherited_topics()).unwrap_or_default();
        let is_wanted =
            |entry: &Entry| entry.config.has_cleanup() || committed.contains(&entry.id) || in_wal.contains(&entry.id);
        // A partition holds two file descriptors. A quarter of the limit is left for segment rolls, connections and the
        // application.
        let open = context.maintenance.open_partitions();
        let mut room =
            context.fs.descriptor_limit().map_or(u64::MAX, |limit| limit / 8 * 3).saturating_sub(open.len() as u64);
        let open: BTreeSet<_> = open.into_iter().map(|partition| partition.log().partition_key().0).collect();
        for (name, entry) in context.meta.topics().into_iter().filter(|(_, it)| is_wanted(it) && !open.contains(&it.id))
        {
            if self.is_ended() {
                return Ok(true);
            }
            let Some(left) = room.checked_sub(entry.config.partitions.into()) else {
                let limit = format!("too low to open topic {name} for housekeeping; raise it with `ulimit -n`");
                let value = context.fs.descriptor_limit().unwrap_or_default().to_string();
                failed.get_or_insert(Error::InvalidConfig { setting: "the limit of open files", value, limit });
                continue;
            };
            room = left;
            match self.registry.topic(&name, OpenMode::Open, &entry.config).and_then(|topic| topic.recover_all()) {
                // `UnknownTopic` means that the topic was deleted concurrently.
                Ok(_) | Err(Error::UnknownTopic { .. }) => {}
                Err(error) => _ = failed.get_or_insert(error),
            }
        }
        failed.map_or(Ok(!self.is_node), Err)
    }
}

impl BrokerService for BrokerLoader {
    fn end(&self) {
        // Relaxed: the flag only makes `load` return early. The lock in `wait_ended` orders everything else.
        self.is_ended.store(true, Ordering::Relaxed);
    }

    fn wait_ended(&self) {
        self.registry.context().maintenance.stop_loading();
    }
}
