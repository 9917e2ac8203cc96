//! The RPC client: a pool of connections to other nodes, opened on demand and reopened after a failure.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::cluster::rpc::connection::{CallError, Failure, Lane, RpcConnection};
use crate::cluster::rpc::handshake::Hello;
use crate::cluster::rpc::relay::{self, Detour};
use crate::cluster::rpc::security::{PeerSecurity, tls_failure};
use crate::cluster::rpc::transport::{Net, RESOLVED_TO};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::platform::sync::plain::Mutex;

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
    /// is replaced. One that is replaced while it is open lives until its calls have ended.
    links: [SortedMap<String, Arc<PooledConnection>>; 3],
    /// The detours, by the address of their target.
    detours: SortedMap<String, Detour>,
    /// The addresses at which TLS has failed, each with the cause and the time.
    tls_failures: SortedMap<String, (String, Instant)>,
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
        let state = Mutex::new(State {
            hello,
            links: Default::default(),
            detours: SortedMap::new(),
            tls_failures: SortedMap::new(),
        });
        Self(Arc::new(Shared { net, security, state }))
    }

    /// Sets the cluster ID and node ID that this client sends in future handshakes, and closes all connections, which
    /// used the old IDs. Calls in flight on them time out.
    pub(crate) fn set_hello(&self, hello: Hello) {
        self.0.state.lock().hello = hello;
        self.disconnect();
    }

    /// Closes all connections. Calls in flight on them time out.
    pub(crate) fn disconnect(&self) {
        let links = std::mem::take(&mut self.0.state.lock().links);
        links.iter().flat_map(SortedMap::values).for_each(|held| held.task.abort());
    }

    /// Notes that the node at `address` advertises another one (RPC-5).
    pub(crate) fn mark_alias(&self, address: &str) {
        self.0.state.lock().links.iter().filter_map(|links| links.get(address)).for_each(|held| held.link.mark_alias());
    }

    /// Replaces the detours that [`call`](Self::call) takes. They are keyed by the address of their target.
    pub(crate) fn set_detours(&self, detours: SortedMap<String, Detour>) {
        self.0.state.lock().detours = detours;
    }

    /// Ends the detour to `node`, which has responded directly at `address`.
    pub(crate) fn end_detour(&self, address: &str, node: u64) {
        self.0.state.lock().detours.retain(|target, detour| target != address || detour.node != node);
    }

    /// Returns whether `address` accepts a connection within `timeout`, which it also does for a paused process.
    pub(crate) async fn is_listening(&self, address: &str, timeout: Duration) -> bool {
        matches!(tokio::time::timeout(timeout, self.0.net.connect(address)).await, Ok(Ok(_)))
    }

    pub(crate) fn detours(&self) -> SortedMap<String, Detour> {
        self.0.state.lock().detours.clone()
    }

    /// Returns one address to call for each IP address of `address`, or `address` itself unless it has several.
    pub(crate) async fn resolve(&self, address: &str, timeout: Duration) -> Vec<String> {
        let found =
            SortedSet::from_iter(tokio::time::timeout(timeout, self.0.net.resolve(address)).await.unwrap_or_default());
        match found.len() {
            0 | 1 => vec![address.into()],
            _ => found.iter().map(|socket| format!("{address}{RESOLVED_TO}{socket}")).collect(),
        }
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
        let detour = self.0.state.lock().detours.get(address).cloned();
        match detour {
            Some(detour) => self.call_via(&detour, lane, request, timeout).await,
            None => self.call_directly(address, lane, request, timeout).await,
        }
    }

    /// Works like [`call`](Self::call), but takes no detour.
    pub(crate) async fn call_directly(
        &self,
        address: &str,
        lane: Lane,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let held = self.link(address, lane);
        let response = held.link.call(request, timeout).await;
        if let Err(CallError { source: Failure::Broken(error), .. }) = &response
            && let Some(cause) = tls_failure(error)
        {
            self.0.state.lock().tls_failures.insert(address.into(), (cause, Instant::now()));
        }
        response
    }

    /// Returns the addresses at which TLS has failed lately, each with the cause.
    pub(crate) fn tls_failures(&self) -> Vec<(String, String)> {
        const KEPT: Duration = Duration::from_secs(5);
        let failures = &mut self.0.state.lock().tls_failures;
        failures.retain(|_, (_, at)| at.elapsed() < KEPT);
        failures.iter().map(|(address, (cause, _))| (address.clone(), cause.clone())).collect()
    }

    /// Works like [`call`](Self::call), and takes this detour.
    pub(crate) async fn call_via(
        &self,
        Detour { via, node }: &Detour,
        lane: Lane,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, CallError> {
        let response = self.call_directly(via, lane, relay::encode_request(*node, lane, &request), timeout).await?;
        relay::decode_response(&response).ok_or_else(|| CallError {
            address: via.clone(),
            was_sent: true,
            source: io::Error::other(format!("it could not pass the request on to node {node}")).into(),
        })
    }

    fn link(&self, address: &str, lane: Lane) -> Arc<PooledConnection> {
        let Shared { net, security, state } = &*self.0;
        let mut state = state.lock();
        let hello = state.hello;
        let links = &mut state.links[lane as usize];
        if let Some(held) = links.get(address).filter(|held| !held.has_ended() && !held.link.is_outdated()) {
            return Arc::clone(held);
        }
        links.retain(|_, held| !held.has_ended() && !held.link.is_outdated());
        let (link, outbox) = RpcConnection::new(address);
        let (runs, net, security) = (Arc::clone(&link), Arc::clone(net), security.clone());
        let task = tokio::spawn(async move { runs.run(net, security, hello, outbox).await }).abort_handle();
        let held = Arc::new(PooledConnection { link, task });
        links.insert(address.into(), Arc::clone(&held));
        held
    }
}
