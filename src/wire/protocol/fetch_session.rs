//! The epochs of a fetch session (KIP-227), which client and broker count alike.

/// The epoch of a full request that asks for no session.
pub(crate) const FINAL_EPOCH: i32 = -1;

/// Returns the epoch that follows `epoch`. It wraps around to 1.
pub(crate) fn next_epoch(epoch: i32) -> i32 {
    epoch.checked_add(1).unwrap_or(1)
}
