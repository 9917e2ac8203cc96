//! What runs for a broker beside its threads, and ends with it.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::broker::auth::principal::Principal;
use crate::platform::counter::PortMetrics;
use crate::platform::sync::plain::Mutex;

/// What runs for a broker, and ends with it.
pub(crate) trait Attached: Any + Send + Sync {
    /// Called when the broker begins to close, and when its last clone is dropped. It must not wait.
    fn end(&self);
    /// Called when the broker closes, after everything held back was submitted and before any partition closes: waits
    /// until what still writes to them is done.
    #[cfg(feature = "network")]
    fn settle(&self) {}
    /// Called when the broker is closed or dropped but for this: waits until it has ended, or for a moment.
    fn wait_ended(&self);
}

/// A port for Kafka's clients, as those see it who ask how it stands.
pub(crate) trait PortGauge: Send + Sync {
    /// `None` once it was closed.
    fn read(&self) -> Option<PortMetrics>;
    /// Who is connected, in no order.
    fn clients(&self) -> Vec<ClientSnapshot>;
}

/// A client that was connected to a port, in a [`PortSnapshot`](crate::PortSnapshot).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ClientSnapshot {
    /// What it called itself last; empty where it had not said. Anybody may say anything.
    #[doc(alias = "client.id")]
    pub client_id: String,
    /// Who it had proven to be, or `User:ANONYMOUS`.
    pub principal: Principal,
    /// Where it was.
    pub addr: SocketAddr,
}

/// What is attached to one broker.
#[derive(Default)]
pub(crate) struct Attachment(Mutex<Vec<Arc<dyn Attached>>>);

fn downcast<T: Attached>(attached: &Arc<dyn Attached>) -> Option<Arc<T>> {
    let attached: Arc<dyn Any + Send + Sync> = Arc::clone(attached) as _;
    Arc::downcast(attached).ok()
}

impl Attachment {
    /// The one of its type, made by whoever comes first.
    pub(crate) fn one<T: Attached>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        let mut all = self.0.lock();
        all.iter().find_map(downcast).unwrap_or_else(|| {
            let made = Arc::new(make());
            all.push(Arc::clone(&made) as Arc<dyn Attached>);
            made
        })
    }

    /// The same, if there is one.
    #[cfg(feature = "network")]
    pub(crate) fn find<T: Attached>(&self) -> Option<Arc<T>> {
        self.0.lock().iter().find_map(downcast)
    }

    pub(crate) fn all(&self) -> Vec<Arc<dyn Attached>> {
        self.0.lock().clone()
    }

    pub(crate) fn end(&self) {
        self.all().iter().for_each(|attached| attached.end());
    }
}

impl Drop for Attachment {
    /// Waits for a moment: whoever drops a broker and opens its directory again is not to find it locked.
    fn drop(&mut self) {
        self.end();
        self.all().iter().for_each(|attached| attached.wait_ended());
    }
}
