//! The context of a request: the broker, the listener's settings, the client's identity, and the executor.
//!
//! Ownership: listeners are [services](crate::broker::extensions::BrokerService) of the broker and hold the
//! [`ServerState`], which holds the broker's internals. A connection holds none of these between requests. Dropping a
//! broker cancels the requests in flight, and its data directory is unlocked as soon as they have ended.

pub(crate) mod executor;
pub(crate) mod settings;
mod misdirection;
pub(crate) mod connection_state;
pub(crate) mod server_state;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::borrow::Cow;
use std::future::{Future, pending, poll_fn};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::quota::{Meter, QuotaKey, QuotaType};
use crate::broker::group::GroupCoordinator;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::sorted::CompactSort;
use crate::common::types::{PartitionId, TopicId, TopicIdPartition, TopicName};
use crate::kafka::cluster_view::{ClusterView, FIRST_SHARD, Leadership, NODE_ID, Node};
use crate::kafka::context::connection_state::ClientKind;
use crate::kafka::context::connection_state::ConnectionState;
use crate::kafka::context::server_state::{ServerState, cluster_id};
use crate::kafka::context::settings::{Limits, ListenerSettings};
use crate::kafka::leader_view::Leaders;
use crate::net::security::auth_state::AuthState;
use crate::net::security::sasl::Sasl;
use crate::platform::sync::plain::MutexGuard;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::Clock;

/// The context that a handler receives with each request. It lives for one request. Longer-lived state belongs in
/// [`of_broker`](Self::of_broker), or is cached for the next request with [`keep`](Self::keep).
#[derive(Debug)]
pub(crate) struct RequestContext {
    served: Arc<ServerState>,
    port: Arc<ListenerSettings>,
    peer: Arc<ConnectionState>,
    caller: Caller,
    client_id: Arc<str>,
    is_last: AtomicBool,
    /// Throttle time to apply to the client after this request, in milliseconds.
    pause: AtomicU64,
    is_hurried: AtomicBool,
    is_parked: AtomicBool,
}

impl RequestContext {
    pub(crate) fn new(
        served: Arc<ServerState>,
        port: Arc<ListenerSettings>,
        peer: Arc<ConnectionState>,
        client_id: Arc<str>,
    ) -> Self {
        let guard = Arc::clone(&served.broker.registry().context().guard);
        let caller = Caller::at(peer.auth_state.lock().principal(), peer.address.ip(), guard);
        let [is_last, is_hurried, is_parked] = [false; 3].map(AtomicBool::new);
        Self { served, port, peer, caller, client_id, is_last, pause: AtomicU64::new(0), is_hurried, is_parked }
    }

    /// Returns the client's identity. Handlers must authorize every operation against it, because calls on
    /// [`broker`](Self::broker) run with the application's full rights.
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the broker that serves this request. Its methods do not check the client's ACLs, so the handler must
    /// authorize first.
    pub(crate) fn broker(&self) -> &Broker {
        &self.served.broker
    }

    /// Returns the broker's topic registry.
    pub(crate) fn registry(&self) -> &Arc<Registry> {
        self.served.broker.registry()
    }

    /// Returns the broker's group coordinator, which also holds the committed offsets.
    pub(crate) fn groups(&self) -> &Arc<GroupCoordinator> {
        self.served.broker.all_groups()
    }

    /// Returns the broker's clock.
    pub(crate) fn clock(&self) -> &Clock {
        &self.registry().context().clock
    }

    /// Opens the topic with this name. Never creates it: only the Metadata handler auto-creates topics.
    ///
    /// # Errors
    /// [`Error::InvalidName`] (also for internal topics), [`Error::UnknownTopic`], or the error from opening the topic.
    pub(crate) fn topic(&self, name: &str) -> Result<Topic> {
        // A client retries by itself, so a node that is catching up does not wait.
        let topic = self.registry().topic(&TopicName::new_for_users(name)?, OpenMode::Open, &TopicConfig::default())?;
        Ok(topic.for_caller(self.broker().caller()))
    }

    /// Opens the topic with this ID.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub(crate) fn topic_by_id(&self, id: TopicId) -> Result<Topic> {
        let topic = self.topic(self.name_of(id)?.as_str())?;
        // The topic may have been deleted and recreated since the name lookup.
        if topic.id() == id { Ok(topic) } else { Err(Error::UnknownTopic { topic: id.to_string() }) }
    }

    /// Returns the name of the topic with this ID.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub(crate) fn name_of(&self, id: TopicId) -> Result<TopicName> {
        let name = self.registry().context().meta.name_of(id);
        name.ok_or_else(|| Error::UnknownTopic { topic: id.to_string() })
    }

    /// Returns the request's `client.id`, which is empty if the client sent none.
    pub(crate) fn client_id(&self) -> &str {
        &self.client_id
    }

    /// Returns whether the client is Headwater's own or another Kafka client.
    pub(crate) fn client_kind(&self) -> ClientKind {
        self.peer.client_kind()
    }

    /// Locks and returns the connection's authentication state.
    pub(crate) fn auth_state(&self) -> MutexGuard<'_, AuthState> {
        self.peer.auth_state.lock()
    }

    /// Returns whether the client may send any request, because it has logged in or the listener requires no login.
    pub(crate) fn is_served(&self) -> bool {
        self.auth_state().is_served(self.clock().uptime())
    }

    /// Returns whether this node's copy of the users and ACLs is too old to authorize the client. This happens when the
    /// node has had no contact with a quorum for too long. Super users are exempt.
    pub(crate) fn is_auth_stale(&self) -> bool {
        let guard = &self.registry().context().guard;
        guard.is_stale() && !self.caller.principal().is_some_and(|principal| guard.is_super(principal))
    }

    /// Returns the listener's SASL settings, or `None` if it does not require SASL.
    pub(crate) fn sasl(&self) -> Option<&Sasl> {
        self.port.sasl.as_ref()
    }

    /// Marks authentication as failed, and closes the connection after this request.
    pub(crate) fn reject_client(&self) {
        self.auth_state().fail_login();
        self.hang_up();
    }

    /// Returns the client's address.
    pub(crate) fn peer(&self) -> SocketAddr {
        self.peer.address
    }

    /// Returns a handle to the client's connection, which cannot be upgraded once the connection has closed.
    pub(crate) fn connection(&self) -> Weak<ConnectionState> {
        Arc::downgrade(&self.peer)
    }

    /// Returns this node's ID, or -1 if the cluster has not assigned one yet.
    pub(crate) fn node_id(&self) -> i32 {
        let standalone_id = self.port.broker_id.unwrap_or(NODE_ID);
        self.served.nodes.as_ref().map_or(standalone_id, |nodes| nodes.identity().map_or(-1, |session| session.node))
    }

    /// Returns access to the cluster's nodes and partition leaders, or `None` on a standalone broker.
    pub(crate) fn cluster(&self) -> Option<&dyn ClusterView> {
        self.served.nodes.as_deref()
    }

    /// Returns the nodes that have a Kafka listener, ordered by node ID. They include this one, and those that are down.
    pub(crate) fn nodes(&self) -> Vec<Node> {
        let mut all = self.served.nodes.as_ref().map(|nodes| nodes.all(&self.port.name)).unwrap_or_default();
        let id = self.node_id();
        // This node's listener address may not be in the cluster metadata yet.
        if id >= 0 && all.iter().all(|node| node.id != id) {
            let (host, port) = self.advertised();
            all.push(Node { id, name: None, host: host.into(), port, is_fenced: false });
            all.compact_sort_by_key(|node| node.id);
        }
        all
    }

    /// Returns a partition's leader and leader epoch, for a response that redirects the client (KIP-951). Returns `None`
    /// unless another node is known to lead it.
    pub(crate) fn current_leader(&self, partition: (TopicId, PartitionId)) -> Option<(Node, i32)> {
        let cluster = self.cluster()?;
        let Leadership { leader, epoch, .. } = cluster.leadership(cluster.shard_of(partition));
        let leader = leader.filter(|leader| *leader != self.node_id())?;
        Some((cluster.all(&self.port.name).into_iter().find(|node| node.id == leader)?, epoch))
    }

    /// Returns the number of replicas of each partition.
    pub(crate) fn replicas(&self) -> usize {
        self.served.nodes.as_ref().map_or(1, |nodes| self.nodes().len().min(nodes.replication_factor() as usize))
    }

    /// Returns the ID of the node that is the group coordinator, transaction coordinator and controller, or `None`
    /// during an election.
    pub(crate) fn coordinator(&self) -> Option<i32> {
        self.served.nodes.as_ref().map_or_else(|| Some(self.node_id()), |nodes| nodes.leadership(FIRST_SHARD).leader)
    }

    /// Returns whether this node is the group and transaction coordinator.
    pub(crate) fn coordinates(&self) -> bool {
        self.served.nodes.as_ref().is_none_or(|nodes| nodes.leads(FIRST_SHARD).is_some())
    }

    /// Checks that this node leads a partition in the leader epoch `epoch`, or in any if that is -1. Returns its epoch.
    ///
    /// # Errors
    /// `NOT_LEADER_OR_FOLLOWER`, `FENCED_LEADER_EPOCH` or `UNKNOWN_LEADER_EPOCH`.
    pub(crate) fn leader_epoch(&self, place: TopicIdPartition, epoch: i32) -> Result<i32, i16> {
        self.leaders().current_epoch(place, self.client_id(), epoch).inspect_err(|_| self.note_refusal(Some(place)))
    }

    /// Notes that the client wanted the leader of a partition, or else the coordinator. Hangs up if it is [misdirected](misdirection).
    pub(crate) fn note_refusal(&self, wanted: Option<TopicIdPartition>) {
        let Some(cluster) = self.cluster() else { return };
        let node =
            wanted.map_or_else(|| self.coordinator(), |place| cluster.leadership(cluster.shard_of(place)).leader);
        let now = self.broker().registry().context().clock.uptime();
        if node.is_some_and(|node| node != self.node_id()) && self.peer.refusals.lock().record(wanted, now) {
            self.hang_up();
        }
    }

    /// Returns whether this is a node that has yet to [join](ClusterView::has_joined) a cluster.
    pub(crate) fn is_joining(&self) -> bool {
        self.cluster().is_some_and(|cluster| !cluster.has_joined())
    }

    /// Returns whether this is a node that has [lost contact](ClusterView::is_cut_off) with its cluster.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.is_cut_off())
    }

    /// Returns whether another node is known to be the coordinator, so that a client can ask that node instead.
    pub(crate) fn has_other_coordinator(&self) -> bool {
        self.coordinator().is_some_and(|other| other != self.node_id())
    }

    /// Returns the object that determines which partition leaders are reported to clients. It includes the leader
    /// changes that fault injection simulates.
    pub(crate) fn leaders(&self) -> &Leaders {
        &self.served.leaders
    }

    /// Returns the cluster ID in the form that Kafka clients expect.
    pub(crate) fn cluster_id(&self) -> Cow<'_, str> {
        let session = self.served.nodes.as_ref().and_then(|nodes| nodes.identity());
        session.map_or(Cow::Borrowed(&self.served.cluster_id), |session| Cow::Owned(cluster_id(session.cluster)))
    }

    /// Returns the host and port to advertise: the configured address, or else the one that this client connected to.
    pub(crate) fn advertised(&self) -> (&str, u16) {
        let (host, port) = self.port.advertised.as_ref().unwrap_or(&self.peer.reached);
        (host, *port)
    }

    /// Returns the listener's request limits.
    pub(crate) fn limits(&self) -> &Limits {
        &self.port.limits
    }

    /// Returns the broker-wide instance of `T`, such as a coordinator's state, and creates it on first use. The
    /// instance is dropped with the broker. It must not hold a `RequestContext`, and `make` must not call this
    /// function.
    pub(crate) fn of_broker<T: Any + Send + Sync>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        self.served.of_broker(make)
    }

    /// Caches a value, such as the log segments that a fetch has open, for the connection's next request. Replaces any
    /// earlier value. The value is dropped when the connection becomes idle.
    pub(crate) fn keep(&self, what: impl Any + Send) {
        let before = self.peer.kept.lock().replace(Box::new(what));
        drop(before);
    }

    /// Returns a meter that counts this client's usage, of `topic` if given, against its quotas of type `measure`.
    pub(crate) fn meter(&self, measure: QuotaType, topic: Option<&TopicName>) -> Meter {
        let payer = |who: &Principal| QuotaKey { principal: who.clone(), client: Arc::clone(&self.client_id) };
        let payer = self.caller.principal().map(payer);
        Meter::new(&self.registry().context().limiter, measure, payer, topic.cloned())
    }

    /// Charges `amount` to the client's quota, and throttles the client if the quota is exceeded.
    pub(crate) fn charge(&self, meter: &mut Meter, amount: usize) {
        // If the quota was set to zero during this request, rejection starts with the next request.
        if meter.throttle_time().is_ok() {
            meter.charge(amount);
            self.throttle(meter.cached_throttle_time());
        }
    }

    /// Throttles the client for at least `pause` after this request.
    pub(crate) fn throttle(&self, pause: Duration) {
        if !pause.is_zero() {
            let ms = u64::try_from(pause.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
            // Relaxed: only the task that handles this request reads and writes the value.
            self.pause.fetch_max(ms, Ordering::Relaxed);
        }
    }

    /// Returns how long the client is throttled after this request because it has exceeded a quota.
    pub(crate) fn pause(&self) -> Duration {
        // Relaxed: only the task that handles this request reads and writes the value.
        Duration::from_millis(self.pause.load(Ordering::Relaxed))
    }

    /// Returns the [`pause`](Self::pause) as the `throttle_time_ms` field of a response.
    pub(crate) fn throttle_time_ms(&self) -> i32 {
        i32::try_from(self.pause().as_millis()).unwrap_or(i32::MAX)
    }

    /// Closes the connection after this request. This reports a failure to a client that expects no response, such as a
    /// producer with `acks=0`.
    pub(crate) fn hang_up(&self) {
        // Relaxed: only the task that handles this request reads and writes the flag.
        self.is_last.store(true, Ordering::Relaxed);
    }

    /// Returns whether the connection must be closed after this request.
    pub(crate) fn is_last(&self) -> bool {
        // Relaxed: only the task that handles this request reads and writes the flag.
        self.is_last.load(Ordering::Relaxed)
    }

    /// Ends a long poll at its next check, because other requests wait for this one's memory.
    pub(crate) fn hurry(&self) {
        // Relaxed: only the task that handles this request reads and writes the flag.
        self.is_hurried.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_hurried(&self) -> bool {
        self.is_hurried.load(Ordering::Relaxed) // Relaxed: see `hurry`.
    }

    /// Notes that the handler only waits for other clients from now on, and that another budget counts what it keeps.
    pub(crate) fn park(&self) {
        // Relaxed: only the task that handles this request reads and writes the flag.
        self.is_parked.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_parked(&self) -> bool {
        self.is_parked.load(Ordering::Relaxed) // Relaxed: see `park`.
    }

    /// Yields once to the executor, so that other requests can run on this thread.
    pub(crate) async fn yield_now(&self) {
        let mut has_yielded = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    /// Runs blocking or slow `work` without delaying other requests. The closure may borrow. Concurrent calls are
    /// limited, and excess calls wait asynchronously. Prefer an async API where one exists, because that is cheaper.
    pub(crate) async fn blocking<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        self.served.blocking(work).await
    }

    /// Runs CPU-heavy `work` that unauthenticated clients can trigger. Calls run one at a time, so a flood of them
    /// occupies at most one core. The closure may borrow.
    pub(crate) async fn compute<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        let (mut work, mut done) = (Some(work), None);
        self.served.host.compute(&mut || done = work.take().map(|work| work())).await;
        done.expect("the executor runs the closure exactly once")
    }

    /// Waits for `duration`, by the clocks of [`timeout`](Self::timeout).
    pub(crate) async fn sleep(&self, duration: Duration) {
        self.timeout(duration, pending::<()>()).await;
    }

    /// Awaits `future` for at most `duration`, and returns `None` on timeout. The future is polled at least once.
    ///
    /// In tests with a manual clock, the wait ends when either that clock or real time has advanced by `duration`. Real
    /// time counts because the client's own timeouts use it.
    pub(crate) async fn timeout<F: Future>(&self, duration: Duration, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut sleep = None;
        poll_fn(|cx| {
            if let Poll::Ready(output) = future.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }
            // Most futures are ready immediately, so the timer is created lazily.
            let (sleep, moved) = sleep.get_or_insert_with(|| {
                let until = self.clock().uptime().saturating_add(duration);
                let moved = self.clock().is_manual().then(|| Box::pin(self.until_moved(until)));
                (self.served.host.sleep(duration), moved)
            });
            match moved.as_mut().map(|moved| moved.as_mut().poll(cx)) {
                Some(Poll::Ready(())) => Poll::Ready(None),
                _ => sleep.as_mut().poll(cx).map(|()| None),
            }
        })
        .await
    }

    /// Checks `is_done` at short intervals until it returns true, for at most `timeout` or the listener's limit. This
    /// suits admin requests that wait for a change in the cluster.
    pub(crate) async fn poll_until(&self, timeout: Duration, is_done: impl Fn() -> bool) {
        const INTERVAL: Duration = Duration::from_millis(50);
        let mut left = timeout.min(self.limits().wait);
        while !left.is_zero() && !is_done() {
            self.sleep(left.min(INTERVAL)).await;
            left = left.saturating_sub(INTERVAL);
        }
    }

    /// Waits until the broker's clock, real or manual, reaches `uptime`.
    pub(crate) async fn sleep_until(&self, uptime: Duration) {
        if self.clock().is_manual() {
            self.until_moved(uptime).await;
        } else {
            self.served.host.sleep(uptime.saturating_sub(self.clock().uptime())).await;
        }
    }

    async fn until_moved(&self, uptime: Duration) {
        self.served.moves.0.until(|| (self.clock().uptime() >= uptime).then_some(())).await;
    }
}
