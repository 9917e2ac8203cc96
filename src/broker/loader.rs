//! Opens stored topics and offsets after a restart, so that they get housekeeping even if no client uses them.
//!
//! Topics and committed offsets are opened lazily, which keeps startup fast. Housekeeping sees only what is open. Its
//! first pass therefore opens the offsets, every topic with retention or compaction, every topic with committed
//! offsets (to monitor consumer lag), and every topic with entries in the shared write-ahead log. They then stay open.

use std::sync::{Arc, Weak};

use crate::alert::Alert;
use crate::broker::atomic::redo_log::RedoLog;
use crate::broker::extensions::BrokerService;
use crate::broker::group::GroupCoordinator;
use crate::broker::handle::Broker;
use crate::broker::state_store::changelog::Changelog;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::knowledge::Freshness;
use crate::broker::topic::maintenance::Loader;
use crate::broker::topic::metadata::Entry;
use crate::broker::topic::registry::Registry;
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::types::{OFFSETS_TOPIC, TopicName};
use crate::platform::runtime_thread::blocking;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Deadline;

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
        self.start_erasers(is_node);
        let context = self.registry.context();
        // This comes before any retention, because the defaults may now keep records for longer.
        if is_node {
            *context.maintenance.unapplied_defaults.lock() =
                Some(self.registry.policy().topic_defaults.clone()).filter(|defaults| !defaults.inherited.is_empty());
        } else {
            apply_topic_defaults(&self.registry);
        }
        let has_topics = context.meta.partitions_with_cleanup() > 0;
        let has_wal = context.workers.wal.as_ref().is_some_and(|wal| !wal.inherited_topics().is_empty());
        let (registry, groups) = (Arc::clone(&self.registry), Arc::clone(&self.groups));
        let loader = self.service(|| BrokerLoader { registry, groups, is_node, is_ended: AtomicBool::new(false) });
        let loader: Weak<BrokerLoader> = Arc::downgrade(&loader);
        let has_work = is_node || has_topics || has_wal || Changelog::exists(&self.registry, OFFSETS_TOPIC);
        context.maintenance.set_loader(loader, has_work);
    }

    /// Makes sure that a standalone broker gets housekeeping however briefly its processes run.
    pub(super) fn watch_for_overdue_housekeeping(&self) {
        let maintenance = &self.registry.context().maintenance;
        if !self.registry.context().never_blocks() && maintenance.read_marker() {
            // A longer pass goes on in the background.
            maintenance.catch_up(Deadline::never());
        }
    }
}

/// Brings the settings that topics have inherited up to date with the broker's defaults, if it has any. Raises an alert for each
/// topic that cannot be changed, and one if topics now delete more. Returns whether another attempt would be in vain.
fn apply_topic_defaults(registry: &Registry) -> bool {
    let (context, defaults) = (registry.context(), &registry.policy().topic_defaults);
    if defaults.inherited.is_empty() {
        return true;
    }
    let warn = |reason| context.alerts.raise(Alert::StorageWarning { path: context.dir.clone(), reason });
    let (mut is_done, mut shortened) = (true, Vec::new());
    for (name, entry) in context.meta.topics().into_iter().filter(|(_, entry)| !entry.config.has_followed(defaults)) {
        let mut wanted = TopicConfig::clone(&entry.config);
        wanted.follow(defaults);
        let topic = registry.topic(&name, OpenMode::Open, &entry.config);
        if let Err(error) = topic.and_then(|topic| topic.alter(|config| config.follow(defaults))) {
            is_done &= error.is_invalid_input();
            warn(format!("the topic {name} keeps its settings, because it cannot take the broker's defaults: {error}"));
        } else if entry.config.check_kept_by(name.as_str(), &wanted).is_err() {
            shortened.push(name);
        }
    }
    if let Some(first) = shortened.first() {
        warn(format!(
            "by the broker's new defaults, topics now keep fewer records: {} in all, such as {first}",
            shortened.len()
        ));
    }
    is_done
}

/// Runs an overdue pass of housekeeping in a broker that is about to end.
pub(super) fn housekeep_if_overdue(context: &BrokerContext, deadline: Deadline) {
    if context.maintenance.is_overdue() && !context.maintenance.catch_up(deadline) {
        let reason = "overdue housekeeping has not finished before the broker ended, so a later run continues it; \
                      to finish it at once, call `Broker::housekeep`";
        context.alerts.raise(Alert::StorageWarning { path: context.dir.clone(), reason: reason.into() });
    }
}

/// A service that keeps the redo log of atomic batches open until the last `Broker` handle is dropped.
pub(super) struct RedoService(pub(super) Arc<RedoLog>);

impl BrokerService for RedoService {
    fn end(&self) {}

    fn wait_ended(&self) {
        self.0.stop_retrying();
    }
}

impl BrokerLoader {
    fn is_ended(&self) -> bool {
        // Relaxed: it only shortens the wait in `wait_ended`, whose lock orders everything else.
        self.is_ended.load(Ordering::Relaxed)
    }

    /// Opens a topic and all its partitions, unless the service ends first.
    fn open(&self, name: &TopicName, entry: &Entry) -> Result<()> {
        if self.is_ended() {
            return Ok(());
        }
        let topic = self.registry.topic(name, OpenMode::Open, &entry.config)?;
        let pending: Vec<_> = (0..topic.partition_count()).filter(|number| topic.is_pending(*number)).collect();
        let recover = |number: &u32| if self.is_ended() { Ok(()) } else { topic.partition(*number).map(drop) };
        self.registry.context().parallel.for_each(&pending, recover)
    }
}

impl Loader for BrokerLoader {
    /// Opens the committed offsets, the topics that need housekeeping, and those with a refused partition, whose files
    /// may have been restored. Returns `true` if no further call is needed.
    ///
    /// A running cluster node needs further calls, because it may become the group coordinator at any time and must
    /// then open the committed offsets.
    fn load(&self) -> Result<bool> {
        let context = self.registry.context();
        // A node cannot open partitions until it has joined the cluster and has a quorum.
        if self.is_node && !context.role().has_majority() {
            return Ok(false);
        }
        if self.is_ended() {
            return Ok(true);
        }
        let has_defaults = context.maintenance.unapplied_defaults.lock().is_some();
        if has_defaults
            && context.knowledge.wait_for(ShardKey::METADATA, Freshness::Unknown).is_ok()
            && apply_topic_defaults(&self.registry)
        {
            *context.maintenance.unapplied_defaults.lock() = None;
        }
        let (committed, failed) = match self.groups.offsets_if_any() {
            Ok(offsets) => (offsets.map(|offsets| offsets.topics()).unwrap_or_default(), None),
            Err(Error::NotCoordinator { .. }) => Default::default(),
            Err(error) => (Default::default(), Some(error)),
        };
        let in_wal = context.workers.wal.as_ref().map(|wal| wal.inherited_topics()).unwrap_or_default();
        let refused = context.refused.topics(&context.meta);
        let is_wanted = |Entry { id, config, .. }: &Entry| {
            config.has_cleanup() || committed.contains(id) || in_wal.contains(id) || refused.contains(id)
        };
        let mut wanted = context.meta.topics();
        wanted.retain(|(_, entry)| is_wanted(entry));
        let opened = context.parallel.for_each(&wanted, |(name, entry)| match self.open(name, entry) {
            // The topic was deleted concurrently.
            Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => Ok(()),
            opened => opened,
        });
        failed.map_or(opened, Err).map(|()| !self.is_node)
    }
}

impl BrokerService for BrokerLoader {
    fn before_drop(&self) {
        if !std::thread::panicking() {
            blocking(|| housekeep_if_overdue(self.registry.context(), Deadline::never()));
        }
    }

    fn end(&self) {
        // Relaxed: the flag only makes `load` return early. The lock in `wait_ended` orders everything else.
        self.is_ended.store(true, Ordering::Relaxed);
    }

    fn wait_ended(&self) {
        self.registry.context().maintenance.stop_loading();
        self.registry.context().maintenance.release_marker();
    }
}
