//! Runs handlers in tests without sockets or threads. A timeout expires as soon as nothing else is ready.

use super::*;
use crate::kafka::context::executor::{Host, Task};
use std::pin::Pin;
use std::task::{Context, Wake, Waker};

struct Inline;

impl Host for Inline {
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

impl Session {
    /// What the broker's ports share.
    pub(crate) fn served(&self) -> &Served {
        &self.served
    }

    /// A session of a client on this machine, at port 9092 of this broker.
    pub(crate) fn for_test(broker: &Broker) -> Self {
        Self::with_limits(broker, Limits::default())
    }

    /// What was kept for the next request, if it is of this type.
    pub(crate) fn kept<T: Any + Clone>(&self) -> Option<T> {
        self.peer.kept.lock().as_ref()?.downcast_ref().cloned()
    }

    /// As if the client had said nothing for a while.
    pub(crate) fn rest(&self) {
        self.peer.rest();
    }

    /// The same at a port with other limits.
    pub(crate) fn with_limits(broker: &Broker, limits: Limits) -> Self {
        Self::at(broker, limits, None)
    }

    /// The same at a port where clients have to log in.
    pub(crate) fn with_sasl(broker: &Broker, sasl: Sasl) -> Self {
        Self::at(broker, Limits::default(), Some(sasl))
    }

    fn at(broker: &Broker, limits: Limits, sasl: Option<Sasl>) -> Self {
        let standing = if sasl.is_some() { Standing::default() } else { Standing::known(Principal::anonymous()) };
        let port = PortSettings { advertised: None, limits, sasl, pages: None };
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let peer = Peer::new(at(50_000), at(9092), standing);
        let served = Served::new(broker, Box::new(Inline));
        Self::new(Arc::new(served), Arc::new(port), Arc::new(peer), "test".into())
    }
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst); // SeqCst: as below
    }
}

/// The answer of a future that waits for nobody but [`Session::timeout`].
///
/// # Panics
/// If it waits.
pub(crate) fn run<F: Future>(future: F) -> F::Output {
    let woken = Arc::new(Woken(AtomicBool::new(false)));
    let waker = Waker::from(Arc::clone(&woken));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            // It has let others go first. SeqCst: a test's switch.
            Poll::Pending if woken.0.swap(false, Ordering::SeqCst) => {}
            Poll::Pending => panic!("it waits for somebody else"),
        }
    }
}
