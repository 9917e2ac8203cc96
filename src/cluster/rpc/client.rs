//! The RPC client: a pool of connections to other nodes, opened on demand and reopened after a failure.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;

use crate::cluster::rpc::connection::{CallError, RpcConnection};
use crate::cluster::rpc::handshake::Hello;
use crate::cluster::rpc::security::PeerSecurity;
use crate::cluster::rpc::transport::Net;
use crate::common::sorted::SortedMap;
use crate::platform::sync::plain::Mutex;

/// The traffic class of a request. Each class (lane) has its own connection to a node, so a large request cannot delay
/// a heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lane {
    /// Small, urgent requests such as heartbeats and votes.
    Control = 0,
    /// Requests or responses that may be large.
    Bulk = 1,
    /// Long polls, which the server holds until it has something to report.
    LongPoll = 2,
}

/// An RPC client with a pool of connections to other nodes. Clones share the pool, which closes with the last clone.
#[derive(Clone, Debug)]
pub(crate) struct RpcClient(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    net: Arc<dyn Net>,
    security: PeerSecurity,
    /// The connection pool. No code waits while holding this lock.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    hello: Hello,
    /// The open connections, in one map by address for each traffic class (`Lane`). A closed connection stays until it
    /// is replaced.
    links: [SortedMap<String, PooledConnection>; 3],
}

#[derive(Debug)]
struct PooledConnection {
    link: Arc<RpcConnection>,
    task: AbortHandle,
}

impl PooledConnection {
    /// Returns whether the connection is closed. Also checks whether the connection's task has finished, because a task
    /// that panics does not mark the connection as closed.
    fn has_ended(&self) -> bool {
        self.link.has_ended() || self.task.is_finished()
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl RpcClient {
    /// Creates a client with no open connections.
    pub(crate) fn new(net: Arc<dyn Net>, hello: Hello, security: PeerSecurity) -> Self {
        let state = Mutex::new(State { hello, links: Default::default() });
        Self(Arc::new(Shared { net, security, state }))
    }

    /// Sets the cluster ID and node ID that this client sends in future handshakes, and closes all connections, which
    /// used the old IDs. Calls in flight on them time out.
    pub(crate) fn set_hello(&self, hello: Hello) {
        *self.0.state.lock() = State { hello, links: Default::default() };
    }

    /// Closes all connections. Calls in flight on them time out.
    pub(crate) fn disconnect(&self) {
        self.0.state.lock().links = Default::default();
    }

    /// Sends a request to `address` and waits for the response. Must be called inside a tokio runtime. Requests may
    /// complete out of order. If the future is dropped or `timeout` passes, the request is cancelled on the server.
    ///
    /// # Errors
    /// [`CallError`] reports whether the request may have taken effect. There is no retry; the next call reconnects if
    /// needed.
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

    fn link(&self, address: &str, lane: Lane) -> Arc<RpcConnection> {
        let Shared { net, security, state } = &*self.0;
        let mut state = state.lock();
        let hello = state.hello;
        let links = &mut state.links[lane as usize];
        if let Some(held) = links.get(address).filter(|held| !held.has_ended()) {
            return Arc::clone(&held.link);
        }
        links.retain(|_, held| !held.has_ended());
        let (link, outbox) = RpcConnection::new(address);
        let (runs, net, security) = (Arc::clone(&link), Arc::clone(net), security.clone());
        let task = tokio::spawn(async move { runs.run(net, security, hello, outbox).await }).abort_handle();
        links.insert(address.into(), PooledConnection { link: Arc::clone(&link), task });
        link
    }
}
