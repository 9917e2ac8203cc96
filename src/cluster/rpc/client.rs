//! Calls to other nodes, over connections that are made when they are needed, kept, and made anew after they broke.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;

use crate::cluster::rpc::connection::{CallError, Link};
use crate::cluster::rpc::handshake::Hello;
use crate::cluster::rpc::security::PeerSecurity;
use crate::cluster::rpc::transport::Net;
use crate::platform::sync::plain::Mutex;

/// Which connection a request takes. What is in one lane never waits for what is in the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lane {
    /// Short and urgent: heartbeats, votes.
    Control = 0,
    /// Everything that may be long.
    Bulk = 1,
    /// Questions that wait for news where they are asked.
    News = 2,
}

/// The connections to other nodes. A clone has the same; with the last one they are closed.
#[derive(Clone, Debug)]
pub(crate) struct Peers(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    net: Arc<dyn Net>,
    security: PeerSecurity,
    /// Nothing is waited for while it is held.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    hello: Hello,
    /// By address, for each lane. One that has ended stays until it is replaced.
    links: [BTreeMap<String, Held>; 3],
}

#[derive(Debug)]
struct Held {
    link: Arc<Link>,
    task: AbortHandle,
}

impl Held {
    /// Also after a panic, which leaves the link as it was.
    fn has_ended(&self) -> bool {
        self.link.has_ended() || self.task.is_finished()
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Peers {
    /// None yet.
    pub(crate) fn new(net: Arc<dyn Net>, hello: Hello, security: PeerSecurity) -> Self {
        let state = Mutex::new(State { hello, links: Default::default() });
        Self(Arc::new(Shared { net, security, state }))
    }

    /// From now on says who calls in these words, on new connections: on the old ones it would still be who it was. Who
    /// waits for an answer there waits in vain.
    pub(crate) fn set_hello(&self, hello: Hello) {
        *self.0.state.lock() = State { hello, links: Default::default() };
    }

    /// Closes all connections. Who waits for an answer there waits in vain.
    pub(crate) fn hang_up(&self) {
        self.0.state.lock().links = Default::default();
    }

    /// Sends a request to whoever listens at `address` and waits for the answer, from within the runtime. Requests
    /// overtake each other. If the future is dropped, or `timeout` has passed, the other side is told to stop.
    ///
    /// # Errors
    /// [`CallError`] says whether the request may have had its effect. Nothing is tried a second time; the next call
    /// makes a new connection where one is needed.
    pub(crate) async fn call(
        &self,
        address: &str,
        lane: Lane,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let link = self.link(address, lane);
        link.call(request, timeout).await
    }

    fn link(&self, address: &str, lane: Lane) -> Arc<Link> {
        let Shared { net, security, state } = &*self.0;
        let mut state = state.lock();
        let hello = state.hello;
        let links = &mut state.links[lane as usize];
        if let Some(held) = links.get(address).filter(|held| !held.has_ended()) {
            return Arc::clone(&held.link);
        }
        links.retain(|_, held| !held.has_ended());
        let (link, outbox) = Link::new(address);
        let (runs, net, security) = (Arc::clone(&link), Arc::clone(net), security.clone());
        let task = tokio::spawn(async move { runs.run(net, security, hello, outbox).await }).abort_handle();
        links.insert(address.into(), Held { link: Arc::clone(&link), task });
        link
    }
}
