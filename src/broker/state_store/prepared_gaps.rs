//! Lets a simulated node become a changelog's writer without blocking.
//!
//! A new writer blocks until its gap is committed (CHANGELOG-4). The simulation runs all nodes on one thread, so it
//! commits the gap in a task first, and then opens the changelog with that gap. Other threads are not affected.

use std::cell::RefCell;

use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;

thread_local! {
    /// The end offsets of the committed gaps, by topic. `None` unless this thread runs a simulation with groups.
    static GAPS: RefCell<Option<SortedMap<&'static str, Offset>>> = const { RefCell::new(None) };
}

/// Replaces this thread's gaps. From now on, the thread can open only their changelogs as the writer.
pub(crate) fn set(gaps: SortedMap<&'static str, Offset>) {
    GAPS.set(Some(gaps));
}

/// Returns the end offset of the gap in the changelog `topic`, or `None` if the caller has to commit one itself.
///
/// # Errors
/// [`Error::NotCoordinator`] if the thread must not block and has no gap.
pub(super) fn get(topic: &str) -> Result<Option<Offset>> {
    let missing = || Error::NotCoordinator { what: topic.into() };
    GAPS.with_borrow(|gaps| gaps.as_ref().map(|gaps| gaps.get(topic).copied().ok_or_else(missing)).transpose())
}
