//! Finds the deleted records that housekeeping does not see in the open partitions: in the redo log of atomic batches, in
//! partitions that nobody has opened since the restart, and in the files of deleted topics.

use std::io;
use std::sync::{Arc, Weak};

use crate::broker::atomic::redo_log::RedoLog;
use crate::broker::extensions::{BrokerService, UpperServices};
use crate::broker::handle::Broker;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::maintenance::erasure::{Eraser, Pass};
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::storage::control_file::{Control, Owner};
use crate::storage::file_name::{FileName, partition_dir};

/// The service that erases for the broker layer. It stops when the last `Broker` handle is dropped.
struct BrokerEraser {
    registry: Arc<Registry>,
    is_node: bool,
    /// The stored partitions that have not been checked since the restart. Locked while they are checked.
    unchecked: Mutex<Vec<Owner>>,
    is_ended: AtomicBool,
}

impl Broker {
    /// Registers the erasers of a newly opened broker. If it has stored topics, schedules one pass to check them.
    pub(super) fn start_erasers(&self, is_node: bool) {
        let context = self.registry.context();
        let topics = context.meta.topics().into_iter().filter(|(name, _)| name.holds_records());
        let unchecked = Vec::from_iter(topics.flat_map(|(_, entry)| {
            (0..entry.config.partitions).map(move |partition| Owner { topic: entry.id, partition })
        }));
        let has_stored = !unchecked.is_empty();
        let (registry, unchecked) = (Arc::clone(&self.registry), Mutex::new(unchecked));
        let eraser = self.service(|| BrokerEraser { registry, is_node, unchecked, is_ended: AtomicBool::new(false) });
        let eraser: Weak<BrokerEraser> = Arc::downgrade(&eraser);
        context.maintenance.add_eraser(eraser);
        self.add_upper_erasers(is_node);
        if has_stored {
            context.maintenance.resume_erasure();
        }
    }
}

impl BrokerContext {
    /// Returns whether an eraser may open and change topics. A node needs a quorum for that.
    pub(crate) fn may_erase(&self, is_node: bool) -> bool {
        self.role().node().map_or(self.role().is_standalone() && !is_node, |node| node.has_majority())
    }
}

impl BrokerEraser {
    /// Opens the stored partitions whose files hold deleted records, so that housekeeping sees them.
    fn open_stored(&self) -> Result<()> {
        let (mut unchecked, mut failed) = (self.unchecked.lock(), None);
        unchecked.retain(|owner| {
            // Relaxed: it only shortens the wait in `wait_ended`, whose lock orders everything else.
            if self.is_ended.load(Ordering::Relaxed) {
                return false;
            }
            let open = || self.registry.partition((owner.topic, owner.partition)).map(drop);
            match has_leftovers(self.registry.context(), *owner).and_then(|has| if has { open() } else { Ok(()) }) {
                Ok(()) | Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => false,
                // Another attempt would not help. Whoever opens the partition gets the error.
                Err(Error::Damaged(_) | Error::UnsupportedVersion { .. }) => false,
                Err(error) => {
                    failed.get_or_insert(error);
                    true
                }
            }
        });
        unchecked.shrink_to_fit();
        failed.map_or(Ok(()), Err)
    }
}

/// Returns whether a stored partition has a segment that begins before its log start offset, or the output of an interrupted
/// compaction. This reads no segment.
fn has_leftovers(context: &BrokerContext, owner: Owner) -> Result<bool> {
    let dir = partition_dir(&context.topics_dir(), owner.topic, owner.partition);
    let names = match context.fs.list(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        names => names.map_err(|e| Error::io("list", &dir, e))?,
    };
    let files = || names.iter().filter_map(|name| FileName::parse(name));
    if files().any(|file| matches!(file, FileName::Cleaned(_) | FileName::Swap(_))) {
        return Ok(true);
    }
    let bases = files().filter_map(|file| if let FileName::Segment(base) = file { Some(base) } else { None });
    let Some(first) = bases.min() else { return Ok(false) };
    Ok(Control::read(&*context.fs, &dir, owner)?.is_some_and(|control| control.log_start > first))
}

impl Eraser for BrokerEraser {
    fn erase(&self, _: Pass) -> Result<()> {
        let context = self.registry.context();
        if !context.may_erase(self.is_node) {
            return Ok(());
        }
        let redo = RedoLog::of(context).map_or(Ok(()), |redo| redo.delete_finished());
        redo.and(context.retry_removals()).and(self.open_stored())
    }
}

impl BrokerService for BrokerEraser {
    fn end(&self) {
        // Relaxed: see `open_stored`.
        self.is_ended.store(true, Ordering::Relaxed);
    }

    fn wait_ended(&self) {
        self.registry.context().maintenance.stop_erasers();
    }
}
