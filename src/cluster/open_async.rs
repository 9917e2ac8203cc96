//! The async method that starts a cluster node.

use crate::broker::Broker;
use crate::cluster::NodeBuilder;
use crate::common::error::Result;
use crate::platform::blocking::Threads;

impl NodeBuilder {
    /// Opens the broker and starts the node asynchronously; see [`open`](Self::open). If the future is cancelled,
    /// opening continues in the background and the broker is then dropped. Until then, the directory stays locked.
    ///
    /// # Errors
    /// Returns the same errors as [`open`](Self::open).
    pub async fn open_async(self) -> Result<Broker> {
        Threads::ALLOWED.unblock(move || self.open()).await
    }
}
