//! Opens what an earlier session left, so that it gets housekeeping although no client asks for it.
//!
//! Topics and committed offsets are opened lazily, which keeps opening a broker quick. The housekeeper sees only what is
//! open, so its first pass opens the offsets, every topic that has retention or compaction, and every topic that a group
//! has committed in, whose lag is to be watched. They then stay open.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use crate::broker::extensions::Attached;
use crate::broker::group::Groups;
use crate::broker::group::offsets::OFFSETS_TOPIC;
use crate::broker::handle::Broker;
use crate::broker::state_store::changelog::Journal;
use crate::broker::topic::maintenance::{Loader, has_cleanup};
use crate::broker::topic::metadata::Entry;
use crate::broker::topic::registry::Registry;
use crate::common::config::Want;
use crate::common::error::{Error, Result};
use crate::platform::sync::{AtomicBool, Ordering};

/// The housekeeper's access to a broker's topics and groups. It ends with the last `Broker` handle, so it never keeps the
/// directory locked.
struct BrokerLoader {
    registry: Arc<Registry>,
    groups: Arc<Groups>,
    is_node: bool,
    is_ended: AtomicBool,
}

impl Broker {
    /// Schedules housekeeping for what the directory holds, if anything needs it.
    pub(super) fn resume_housekeeping(&self, is_node: bool) {
        let home = self.registry.home();
        let has_topics = home.meta.topics().iter().any(|(_, entry)| has_cleanup(&entry.config));
        if is_node || has_topics || Journal::exists(&self.registry, OFFSETS_TOPIC) {
            let (registry, groups) = (Arc::clone(&self.registry), Arc::clone(&self.groups));
            let loader = self.attached(|| BrokerLoader { registry, groups, is_node, is_ended: AtomicBool::new(false) });
            let loader: Weak<BrokerLoader> = Arc::downgrade(&loader);
            home.housekeeper.load_soon(loader);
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
    /// A node is never done: it may become the group coordinator at any time, and must then open the offsets.
    fn load(&self) -> Result<bool> {
        let home = self.registry.home();
        // A node cannot open partitions before it has taken its place in the cluster.
        if self.is_node && !home.replication.get().is_some_and(|others| others.has_majority()) {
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
        let is_wanted = |entry: &Entry| has_cleanup(&entry.config) || committed.contains(&entry.id);
        // A partition holds two descriptors. A quarter of all is left for rolls, connections and the host program.
        let open = home.housekeeper.open();
        let mut room =
            home.fs.descriptor_limit().map_or(u64::MAX, |limit| limit / 8 * 3).saturating_sub(open.len() as u64);
        let open: BTreeSet<_> = open.into_iter().map(|partition| partition.log().place().0).collect();
        for (name, entry) in home.meta.topics().into_iter().filter(|(_, it)| is_wanted(it) && !open.contains(&it.id)) {
            if self.is_ended() {
                return Ok(true);
            }
            let Some(left) = room.checked_sub(entry.config.partitions.into()) else {
                let limit = format!("too low to open topic {name} for housekeeping; raise it with `ulimit -n`");
                let value = home.fs.descriptor_limit().unwrap_or_default().to_string();
                failed.get_or_insert(Error::InvalidConfig { setting: "the limit of open files", value, limit });
                continue;
            };
            room = left;
            match self.registry.topic(&name, Want::Open, &entry.config) {
                // It was deleted meanwhile.
                Ok(_) | Err(Error::UnknownTopic { .. }) => {}
                Err(error) => _ = failed.get_or_insert(error),
            }
        }
        failed.map_or(Ok(!self.is_node), Err)
    }
}

impl Attached for BrokerLoader {
    fn end(&self) {
        // Relaxed: as in `is_ended`.
        self.is_ended.store(true, Ordering::Relaxed);
    }

    fn wait_ended(&self) {
        self.registry.home().housekeeper.stop_loading();
    }
}
