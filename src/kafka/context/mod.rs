//! What a request finds when it arrives: the broker, the port it came through, who sent it, and what of the machine a
//! handler may use.
//!
//! Who holds what: the ports of a broker are [attached](crate::broker::extensions::Attached) to it and hold the [`Served`], which
//! holds the broker's parts. Between two requests a connection holds none of it. So when a broker is dropped, its
//! directory is free as soon as the requests under way have ended, and those are cut short.

pub(crate) mod executor;
pub(crate) mod settings;
pub(crate) mod connection_state;
pub(crate) mod server_state;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::borrow::Cow;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::quota::{Measure, Meter, Payer};
use crate::broker::group::Groups;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::types::{TopicId, TopicName};
use crate::kafka::cluster_view::{FIRST_SHARD, NODE_ID, Node, Nodes};
use crate::kafka::context::connection_state::Peer;
use crate::kafka::context::server_state::{Names, Served, cluster_id};
use crate::kafka::context::settings::{Limits, PortSettings};
use crate::kafka::leader_view::Leaders;
use crate::net::security::auth_state::Standing;
use crate::net::security::sasl::Sasl;
use crate::platform::sync::plain::MutexGuard;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::Clock;

/// What a handler is given beside the request. A `Session` lasts for one request; what is to last longer lives in
/// [`of_broker`](Self::of_broker), or is [kept](Self::keep) for the next.
#[derive(Debug)]
pub(crate) struct Session {
    served: Arc<Served>,
    port: Arc<PortSettings>,
    peer: Arc<Peer>,
    caller: Caller,
    client_id: Arc<str>,
    is_last: AtomicBool,
    /// How long the client is to be quiet after this request, in ms.
    pause: AtomicU64,
}

impl Session {
    pub(crate) fn new(served: Arc<Served>, port: Arc<PortSettings>, peer: Arc<Peer>, client_id: Arc<str>) -> Self {
        let guard = Arc::clone(&served.broker.registry().home().guard);
        let caller = Caller::at(peer.standing.lock().principal(), peer.address.ip(), guard);
        Self { served, port, peer, caller, client_id, is_last: AtomicBool::new(false), pause: AtomicU64::new(0) }
    }

    /// In whose name the request is answered: what they may do is asked by the handlers, since
    /// [`broker`](Self::broker) is the program's own.
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// The broker, for calls as a program in this process would make them.
    pub(crate) fn broker(&self) -> &Broker {
        &self.served.broker
    }

    /// Its topics.
    pub(crate) fn registry(&self) -> &Arc<Registry> {
        self.served.broker.registry()
    }

    /// Its groups, and what they have committed.
    pub(crate) fn groups(&self) -> &Arc<Groups> {
        self.served.broker.all_groups()
    }

    /// Where timestamps come from.
    pub(crate) fn clock(&self) -> &Clock {
        &self.registry().home().clock
    }

    /// The topic of this name, opened if need be. It is not made: that is Metadata's to do, where the policy says so.
    ///
    /// # Errors
    /// [`Error::InvalidName`] also for the broker's own topics, [`Error::UnknownTopic`], and why it cannot be opened.
    pub(crate) fn topic(&self, name: &str) -> Result<Topic> {
        self.broker().topic(name).open()
    }

    /// The topic with this id, opened if need be.
    ///
    /// # Errors
    /// As [`topic`](Self::topic).
    pub(crate) fn topic_by_id(&self, id: TopicId) -> Result<Topic> {
        let topic = self.topic(self.name_of(id)?.as_str())?;
        // Deleted and made anew since.
        if topic.id() == id { Ok(topic) } else { Err(Error::UnknownTopic { topic: id.to_string() }) }
    }

    /// The name of the topic with this id.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub(crate) fn name_of(&self, id: TopicId) -> Result<TopicName> {
        let version = self.registry().version();
        let mut names = self.served.names.lock();
        // Not for each id that is not there: a request may have many.
        if names.version != Some(version) {
            let by_id = self.registry().names_with_ids().into_iter().map(|(name, id)| (id, name)).collect();
            *names = Names { version: Some(version), by_id };
        }
        names.by_id.get(&id).cloned().ok_or_else(|| Error::UnknownTopic { topic: id.to_string() })
    }

    /// What the client calls itself; empty if it has not said.
    pub(crate) fn client_id(&self) -> &str {
        &self.client_id
    }

    /// Who the client is, or how far it has come in proving that.
    pub(crate) fn standing(&self) -> MutexGuard<'_, Standing> {
        self.peer.standing.lock()
    }

    /// Whether the client may ask for whatever there is.
    pub(crate) fn is_served(&self) -> bool {
        self.standing().is_served(self.clock().uptime())
    }

    /// Whether nobody here knows who the client is by now, and what it may do: a cluster may have changed that, and this node
    /// has not heard from it for too long.
    pub(crate) fn is_in_doubt(&self) -> bool {
        let guard = &self.registry().home().guard;
        guard.is_in_doubt() && !self.caller.principal().is_some_and(|principal| guard.is_super(principal))
    }

    /// How clients log in at this port, if they have to.
    pub(crate) fn sasl(&self) -> Option<&Sasl> {
        self.port.sasl.as_ref()
    }

    /// Has the connection closed after this request, since its client is not let in.
    pub(crate) fn turn_away(&self) {
        self.standing().turn_away();
        self.hang_up();
    }

    /// Where the client is.
    pub(crate) fn peer(&self) -> SocketAddr {
        self.peer.address
    }

    /// This node's number; -1 while it waits for one.
    pub(crate) fn node_id(&self) -> i32 {
        self.served.nodes.as_ref().map_or(NODE_ID, |nodes| nodes.seat().map_or(-1, |seat| seat.node))
    }

    /// The cluster that this node is part of, if it is not alone.
    pub(crate) fn cluster(&self) -> Option<&dyn Nodes> {
        self.served.nodes.as_deref()
    }

    /// The nodes that clients can reach: this one, or all of its cluster.
    pub(crate) fn nodes(&self) -> Vec<Node> {
        let mut all = self.served.nodes.as_ref().map(|nodes| nodes.all()).unwrap_or_default();
        let id = self.node_id();
        // The others may not have heard of its port yet.
        if id >= 0 && all.iter().all(|node| node.id != id) {
            let (host, port) = self.advertised();
            all.push(Node { id, name: None, host: host.into(), port });
            all.sort_by_key(|node| node.id);
        }
        all
    }

    /// How many nodes have each partition.
    pub(crate) fn replicas(&self) -> usize {
        self.served.nodes.as_ref().map_or(1, |nodes| self.nodes().len().min(nodes.replication_factor() as usize))
    }

    /// The node that coordinates groups and transactions, and is the controller; `None` while one is being elected.
    pub(crate) fn coordinator(&self) -> Option<i32> {
        self.served.nodes.as_ref().map_or(Some(NODE_ID), |nodes| nodes.leadership(FIRST_SHARD).leader)
    }

    /// Whether that is this one.
    pub(crate) fn coordinates(&self) -> bool {
        self.served.nodes.as_ref().is_none_or(|nodes| nodes.leads(FIRST_SHARD).is_some())
    }

    /// Who leads its partitions, as clients see it.
    pub(crate) fn leaders(&self) -> &Leaders {
        &self.served.leaders
    }

    /// The cluster's name, as clients see it.
    pub(crate) fn cluster_id(&self) -> Cow<'_, str> {
        let seat = self.served.nodes.as_ref().and_then(|nodes| nodes.seat());
        seat.map_or(Cow::Borrowed(&self.served.cluster_id), |seat| Cow::Owned(cluster_id(seat.cluster)))
    }

    /// Host and port that clients are told to connect to: where this one did, unless the port was told otherwise.
    pub(crate) fn advertised(&self) -> (&str, u16) {
        let (host, port) = self.port.advertised.as_ref().unwrap_or(&self.peer.reached);
        (host, *port)
    }

    /// What a request may ask for.
    pub(crate) fn limits(&self) -> &Limits {
        &self.port.limits
    }

    /// A thing that the broker has one of, such as a coordinator's state; made by whoever comes first, gone with the
    /// broker. It must not hold a `Session`, and `make` must not ask for another such thing.
    pub(crate) fn of_broker<T: Any + Send + Sync>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        self.served.of_broker(make)
    }

    /// Keeps something alive for the connection's next request, which would have to open it again, instead of what was
    /// kept before. It goes when the connection is quiet for a while.
    pub(crate) fn keep(&self, what: impl Any + Send) {
        let before = self.peer.kept.lock().replace(Box::new(what));
        drop(before);
    }

    /// Counts what the client sends, reads or asks.
    pub(crate) fn meter(&self, measure: Measure, topic: Option<&TopicName>) -> Meter {
        let payer = |who: &Principal| Payer { principal: who.clone(), client: Arc::clone(&self.client_id) };
        let payer = self.caller.principal().map(payer);
        Meter::new(&self.registry().home().limiter, measure, payer, topic.cloned())
    }

    /// Counts something that has passed, and has the client be quiet until it is made good.
    pub(crate) fn charge(&self, meter: &mut Meter, amount: usize) {
        // What a change of the quotas has set to nothing meanwhile is refused from the next request on.
        if meter.left().is_ok() {
            meter.charge(amount);
            self.throttle(meter.left_as_seen());
        }
    }

    /// Has the client be quiet for so long after this request, at least.
    pub(crate) fn throttle(&self, pause: Duration) {
        if !pause.is_zero() {
            let ms = u64::try_from(pause.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
            // Relaxed: it is read by the task that has written it.
            self.pause.fetch_max(ms, Ordering::Relaxed);
        }
    }

    /// How long the client is to be quiet.
    pub(crate) fn pause(&self) -> Duration {
        // Relaxed: as above.
        Duration::from_millis(self.pause.load(Ordering::Relaxed))
    }

    /// Has the connection closed after this request: for clients that would not read what is wrong.
    pub(crate) fn hang_up(&self) {
        // Relaxed: it is read by the task that has written it.
        self.is_last.store(true, Ordering::Relaxed);
    }

    /// Whether the connection is to be closed.
    pub(crate) fn is_last(&self) -> bool {
        // Relaxed: as above.
        self.is_last.load(Ordering::Relaxed)
    }

    /// Whether [`blocking`](Self::blocking) would have to wait for its turn.
    pub(crate) fn is_busy(&self) -> bool {
        self.served.host.is_busy()
    }

    /// Lets other requests have the thread, if there are any.
    pub(crate) async fn let_others(&self) {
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

    /// Does what may wait for the disk, or takes long, so that it holds up nobody else's requests. It may borrow.
    /// Where there is a way to wait as a task, that is cheaper. Only so many do it at a time; the others wait as tasks.
    pub(crate) async fn blocking<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        self.served.blocking(work).await
    }

    /// Does what takes the processor long, and what strangers can ask for: one at a time, so that a crowd of them does
    /// not take more than one of the processors. It may borrow.
    pub(crate) async fn compute<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        let (mut work, mut done) = (Some(work), None);
        self.served.host.compute(&mut || done = work.take().map(|work| work())).await;
        done.expect("the host calls it once")
    }

    /// Waits for `future`, but no longer than `duration`: `None` then. It is asked at least once. A clock that is moved
    /// by hand can end it earlier, but not hold it up: the client has a clock of its own.
    pub(crate) async fn timeout<F: Future>(&self, duration: Duration, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut sleep = None;
        poll_fn(|cx| {
            if let Poll::Ready(output) = future.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }
            // Most are ready at once and need no timer.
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

    /// Waits until the broker's clock is that far, however it goes.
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
