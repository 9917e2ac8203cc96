//! Runs handlers in tests without sockets or a runtime. A timeout expires as soon as nothing else is ready.

use super::*;
use crate::kafka::context::executor::{Executor, Task};
use crate::platform::time::Deadline;
use std::pin::Pin;
use std::task::{Context, Wake, Waker};

struct Inline;

impl Executor for Inline {
    fn block<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        work();
        Box::pin(std::future::ready(()))
    }

    fn sleep(&self, _: Duration) -> Task {
        Box::pin(std::future::ready(()))
    }
}

impl RequestContext {
    /// Returns the state shared by the broker's listeners.
    pub(crate) fn served(&self) -> &ServerState {
        &self.served
    }

    /// Creates a context for a loopback client connected to port 9092 of `broker`.
    pub(crate) fn for_test(broker: &Broker) -> Self {
        Self::with_limits(broker, Limits::default())
    }

    /// Creates a context for another connection to the same listener.
    pub(crate) fn other_connection(&self, principal: Principal) -> Self {
        let peer = ConnectionState::new(self.peer(), self.peer(), AuthState::known(principal));
        Self::new(Arc::clone(&self.served), Arc::clone(&self.port), Arc::new(peer), "test".into())
    }

    /// Returns the value cached for the next request, if it has type `T`.
    pub(crate) fn kept<T: Any + Clone>(&self) -> Option<T> {
        self.peer.kept.lock().as_ref()?.downcast_ref().cloned()
    }

    /// Drops the cached value, as if the connection had become idle.
    pub(crate) fn rest(&self) {
        self.peer.drop_cached();
    }

    /// Creates a test context with the given request limits.
    pub(crate) fn with_limits(broker: &Broker, limits: Limits) -> Self {
        Self::at(broker, limits, None)
    }

    /// Creates a test context for a listener that requires SASL.
    pub(crate) fn with_sasl(broker: &Broker, sasl: Sasl) -> Self {
        Self::at(broker, Limits::default(), Some(sasl))
    }

    fn at(broker: &Broker, limits: Limits, sasl: Option<Sasl>) -> Self {
        let standing = if sasl.is_some() { AuthState::default() } else { AuthState::known(Principal::anonymous()) };
        let port = ListenerSettings { limits, sasl, ..ListenerSettings::default() };
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let peer = ConnectionState::new(at(50_000), at(9092), standing);
        let served = ServerState::new(broker, Box::new(Inline));
        Self::new(Arc::new(served), Arc::new(port), Arc::new(peer), "test".into())
    }
}

struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Polls `future` to completion on this thread.
///
/// # Panics
/// If that takes a minute.
pub(crate) fn run<F: Future>(future: F) -> F::Output {
    let (waker, mut future) = (Waker::from(Arc::new(Unpark(std::thread::current()))), pin!(future));
    let deadline = Deadline::after(Duration::from_secs(60));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        std::thread::park_timeout(deadline.left().unwrap_or_default());
        assert!(deadline.left().is_some(), "the future is pending, and nothing has woken it");
    }
}
