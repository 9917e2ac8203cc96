//! The deletions that a node has proposed and that have no result yet. Nodes with a full disk ask for them, because they
//! may need the space before the deletion can be committed.

use std::sync::{Arc, Weak};

use crate::cluster::raft::command::Item;
use crate::platform::sync::plain::Mutex;

/// A list of proposed items that [may free space](Item::may_free_space). The lock guards only the list.
#[derive(Debug, Default)]
pub(crate) struct PendingDeletions(Mutex<Vec<Weak<Item>>>);

impl PendingDeletions {
    /// Lists `item` until the result is dropped. Returns `None` if the item frees no space.
    pub(crate) fn register(&self, item: &Item) -> Option<Arc<Item>> {
        let item = item.may_free_space().then(|| Arc::new(item.clone()))?;
        let mut all = self.0.lock();
        // Prune only before the list grows, so that a deletion in each of many partitions takes linear time.
        if all.len() == all.capacity() {
            all.retain(|item| item.strong_count() > 0);
        }
        all.push(Arc::downgrade(&item));
        Some(item)
    }

    /// Returns the oldest pending items, as many as fit into an RPC response.
    pub(crate) fn list(&self) -> Vec<Item> {
        const ITEMS_MAX: usize = 1000;
        self.0.lock().iter().filter_map(Weak::upgrade).take(ITEMS_MAX).map(|item| Item::clone(&item)).collect()
    }
}
