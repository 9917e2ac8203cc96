//! Runs handlers in tests without sockets or threads. A timeout expires as soon as nothing else is ready.

use super::*;
use crate::kafka::context::executor::{Executor, Task};
use std::pin::Pin;
use std::task::{Context, Wake, Waker};

struct Inline;

impl Executor for Inline {
    fn block<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        work();
        Box::pin(std::future::ready(()))
    }

    fn is_busy(&self) -> bool {
        false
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

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst); // SeqCst: pairs with the swap in `run`
    }
}

/// Polls `future` to completion. The future may only yield or wait in [`RequestContext::timeout`].
///
/// # Panics
/// If the future waits for anything else.
pub(crate) fn run<F: Future>(future: F) -> F::Output {
    let woken = Arc::new(Woken(AtomicBool::new(false)));
    let waker = Waker::from(Arc::clone(&woken));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            // The future yielded. SeqCst: pairs with the store in `wake`.
            Poll::Pending if woken.0.swap(false, Ordering::SeqCst) => {}
            Poll::Pending => panic!("the future is pending, and nothing in this test will wake it"),
        }
    }
}
