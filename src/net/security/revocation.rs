//! The signal that ends the logins that one credential has proved.

use crate::platform::sync::{AtomicBool, Ordering};
use crate::ring::Notify;

/// Tells the connections that have logged in with a credential that it has been removed or replaced.
#[derive(Debug)]
pub(crate) struct Revocation {
    is_revoked: AtomicBool,
    revoked: Notify,
}

impl Revocation {
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(super) fn new() -> Self {
        Self { is_revoked: AtomicBool::new(false), revoked: Notify::new() }
    }

    pub(super) fn revoke(&self) {
        // Relaxed: the flag publishes no other data, and `Notify` orders it before the wake-up.
        self.is_revoked.store(true, Ordering::Relaxed);
        self.revoked.notify_all();
    }

    pub(crate) fn is_revoked(&self) -> bool {
        // Relaxed: see `revoke`.
        self.is_revoked.load(Ordering::Relaxed)
    }

    /// Completes when the credential is revoked.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) async fn wait(&self) {
        self.revoked.until(|| self.is_revoked().then_some(())).await;
    }
}
