//! What a request finds when it arrives: the broker, the port it came through, who sent it, and what of the machine a
//! handler may use.
//!
//! Who holds what: the ports of a broker are [attached](crate::broker::extensions::Attached) to it and hold the [`Served`], which
//! holds the broker's parts. Between two requests a connection holds none of it. So when a broker is dropped, its
//! directory is free as soon as the requests under way have ended, and those are cut short.

use std::any::{Any, TypeId};
use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::quota::{Measure, Meter, Payer};
use crate::broker::extensions::ClientSnapshot;
use crate::broker::group::Groups;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::types::{TopicId, TopicName};
use crate::kafka::cluster_view::{FIRST_SHARD, Membership, NODE_ID, Node, Nodes};
use crate::kafka::leader_view::Leaders;
use crate::net::http::endpoints::Pages;
use crate::net::security::auth_state::Standing;
use crate::net::security::sasl::Sasl;
use crate::platform::sync::plain::{Mutex, MutexGuard};
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::{Clock, Watcher};
use crate::ring::Notify;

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

/// What all ports of a broker share.
pub(crate) struct Served {
    broker: Broker,
    /// Those with whom it is a cluster, if it is not alone.
    nodes: Option<Arc<dyn Nodes>>,
    /// Its name as long as it is alone.
    cluster_id: String,
    host: Box<dyn Host>,
    names: Mutex<Names>,
    things: Things,
    moves: Arc<Moves>,
    pub(crate) leaders: Leaders,
}

/// News whenever the broker's clock was moved by hand.
#[derive(Debug)]
struct Moves(Notify);

impl Watcher for Moves {
    fn moved(&self) {
        self.0.notify_all();
    }
}

/// Names of topics by their ids, as they were at a version of the registry.
#[derive(Default)]
struct Names {
    version: Option<u64>,
    by_id: HashMap<TopicId, TopicName>,
}

impl Served {
    /// Holds a [detached](Broker::detached) one of `broker`.
    pub(crate) fn new(broker: &Broker, host: Box<dyn Host>) -> Self {
        let nodes = broker.if_attached::<Membership>().map(|membership| Arc::clone(&membership.0));
        let broker = broker.detached();
        let home = broker.registry().home();
        // A directory that cannot be written is served as well, under a name for this time.
        let id = home.meta.cluster_id().unwrap_or_else(|_| home.fs.random().into());
        let cluster_id = cluster_id(id);
        let moves = Arc::new(Moves(Notify::new()));
        let watcher: Weak<Moves> = Arc::downgrade(&moves);
        home.clock.watch(watcher);
        let (names, things) = Default::default();
        let leaders = Leaders::new(nodes.clone());
        Self { broker, nodes, cluster_id, host, names, things, moves, leaders }
    }

    /// The broker, for calls as a program in this process would make them.
    pub(crate) fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Those with whom it is a cluster, if it is not alone.
    pub(crate) fn nodes(&self) -> Option<&Arc<dyn Nodes>> {
        self.nodes.as_ref()
    }

    /// As [`Session::of_broker`].
    pub(crate) fn of_broker<T: Any + Send + Sync>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        self.things.one(make)
    }

    /// As [`Session::blocking`].
    pub(crate) async fn blocking<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        let (mut work, mut done) = (Some(work), None);
        self.host.block(&mut || done = work.take().map(|work| work())).await;
        done.expect("the host calls it once")
    }
}

impl fmt::Debug for Served {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Served").field("broker", &self.broker).finish_non_exhaustive()
    }
}

/// 128 bits as Kafka writes them: 22 letters of URL-safe base64.
fn cluster_id(bits: u128) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let letter = |index: u32| {
        let sextet = if index < 21 { bits >> (122 - 6 * index) } else { bits << 4 };
        char::from(LETTERS[(sextet & 63) as usize])
    };
    (0..22).map(letter).collect()
}

/// What a port was opened with, as far as requests are concerned.
#[derive(Clone, Debug, Default)]
pub(crate) struct PortSettings {
    pub(crate) advertised: Option<(String, u16)>,
    pub(crate) sasl: Option<Sasl>,
    pub(crate) limits: Limits,
    /// What is served there to browsers and monitoring; `None` where Kafka's clients are.
    pub(crate) pages: Option<Arc<dyn Pages>>,
}

/// What a request may ask for at most.
#[derive(Clone, Debug)]
pub(crate) struct Limits {
    /// Bytes of a request, and so of a batch in it. Kafka's `socket.request.max.bytes`.
    pub(crate) request_bytes: usize,
    /// Bytes of records in one answer to a fetch, but for a first batch that is larger. Kafka's `fetch.max.bytes`.
    pub(crate) fetch_bytes: usize,
    /// Bytes that the compressed batches of one request may come to, together. What one may come to is bounded besides.
    pub(crate) unpacked_bytes: usize,
    /// The longest that a request may wait for news.
    pub(crate) wait: Duration,
    /// Whether a topic may be asked to have more replicas than the one that there is: it gets one.
    pub(crate) any_replication_factor: bool,
    /// Kafka's `group.initial.rebalance.delay.ms`.
    pub(crate) initial_rebalance_delay: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            request_bytes: 100 << 20,
            fetch_bytes: 55 << 20,
            unpacked_bytes: 512 << 20,
            wait: Duration::from_secs(5 * 60),
            any_replication_factor: false,
            initial_rebalance_delay: Duration::ZERO,
        }
    }
}

/// The other end of a connection, for as long as it lasts.
#[derive(Debug)]
pub(crate) struct Peer {
    address: SocketAddr,
    /// Where it has reached us.
    reached: (String, u16),
    /// What it calls itself. Guards only itself.
    client_id: Mutex<Arc<str>>,
    /// Guards only itself.
    standing: Mutex<Standing>,
    /// What one request has left for the next.
    kept: Mutex<Option<Box<dyn Any + Send>>>,
}

impl Peer {
    pub(crate) fn new(address: SocketAddr, reached: SocketAddr, standing: Standing) -> Self {
        let reached = (reached.ip().to_canonical().to_string(), reached.port());
        let client_id = Mutex::new("".into());
        Self { address, reached, client_id, standing: Mutex::new(standing), kept: Mutex::new(None) }
    }

    /// Notes what it calls itself.
    pub(crate) fn call(&self, client_id: &Arc<str>) {
        let mut known = self.client_id.lock();
        if !Arc::ptr_eq(&known, client_id) {
            *known = Arc::clone(client_id);
        }
    }

    /// Who it is, for people.
    pub(crate) fn tell(&self) -> ClientSnapshot {
        ClientSnapshot {
            client_id: self.client_id.lock().to_string(),
            principal: self.standing.lock().principal(),
            addr: self.address,
        }
    }

    /// Whether the client has been let in.
    pub(crate) fn is_known(&self) -> bool {
        self.standing.lock().is_known()
    }

    /// Whether what comes next is a part of its login and no request.
    pub(crate) fn expects_token(&self) -> bool {
        self.standing.lock().expects_token()
    }

    /// Lets go of what was kept for the next request: it does not seem to come.
    pub(crate) fn rest(&self) {
        let kept = self.kept.lock().take();
        // Not under the lock: it may be large.
        drop(kept);
    }
}

/// One thing of each type.
#[derive(Default)]
struct Things(Mutex<HashMap<TypeId, Arc<dyn Any + Send + Sync>>>);

impl Things {
    fn one<T: Any + Send + Sync>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        let mut things = self.0.lock();
        let thing = things.entry(TypeId::of::<T>()).or_insert_with(|| Arc::new(make()));
        Arc::downcast(Arc::clone(thing)).expect("it lies under its own type")
    }
}

impl fmt::Debug for Things {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Things").field("count", &self.0.lock().len()).finish()
    }
}

/// A task without an answer.
pub(crate) type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// What requests need of the machine: threads and time. The transport has it.
pub(crate) trait Host: Send + Sync {
    /// Calls `work` once, where it may wait without holding up others.
    fn block<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>;
    /// The same for what takes the processor and not the disk: one at a time, where there may be many.
    fn compute<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        self.block(work)
    }
    /// Whether [`block`](Self::block) would have to wait for its turn.
    fn is_busy(&self) -> bool;
    /// Is ready when the time has passed.
    fn sleep(&self, time: Duration) -> Task;
}

/// For the tests of handlers: no sockets, no threads, and time passes as soon as nobody has news.
#[cfg(test)]
pub(crate) mod testing {
    use super::*;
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
}

#[cfg(test)]
mod tests {
    use super::testing::run;
    use super::*;

    #[test]
    fn a_session_leads_to_the_broker_s_topics_by_name_and_by_id() {
        let broker = Broker::in_memory().unwrap();
        let orders = broker.topic("orders").create().unwrap();
        let session = Session::for_test(&broker);
        assert_eq!(session.topic("orders").unwrap().id(), orders.id());
        assert_eq!(session.topic_by_id(orders.id()).unwrap().name(), orders.name());
        assert_eq!(session.topic_by_id(TopicId(0)).unwrap_err().kind(), "unknown_topic");

        // One made anew under the name is another one.
        broker.delete_topic("orders").unwrap();
        let again = broker.topic("orders").create().unwrap();
        assert_eq!(session.name_of(orders.id()).unwrap_err().kind(), "unknown_topic");
        assert_eq!(session.topic_by_id(again.id()).unwrap().id(), again.id());
    }

    #[test]
    fn work_may_borrow_and_a_timeout_asks_once() {
        let session = Session::for_test(&Broker::in_memory().unwrap());
        let borrowed = String::from("orders");
        assert_eq!(run(session.blocking(|| borrowed.len())), 6);
        assert_eq!(run(session.timeout(Duration::ZERO, async { 7 })), Some(7));
        assert_eq!(run(session.timeout(Duration::from_secs(60), std::future::pending::<()>())), None);
    }

    #[test]
    fn a_broker_has_one_thing_of_a_type_for_all_connections() {
        let session = Session::for_test(&Broker::in_memory().unwrap());
        let other = Session {
            peer: Arc::new(Peer::new(session.peer(), session.peer(), Standing::default())),
            served: Arc::clone(&session.served),
            ..session
        };
        assert_eq!(*other.of_broker(|| 1_u32), 1);
        assert_eq!(*other.of_broker(|| 2_u32), 1);
    }

    #[test]
    fn a_cluster_has_one_id_for_as_long_as_its_directory_lasts() {
        let id = |fs: &crate::platform::fs::Simulated| {
            let builder = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0);
            let broker = builder.open().unwrap();
            let id = Session::for_test(&broker).cluster_id().into_owned();
            broker.topic("orders").open_or_create().unwrap();
            broker.close(Duration::from_secs(5)).unwrap();
            id
        };
        let (one, other) = (crate::platform::fs::Simulated::memory(), crate::platform::fs::Simulated::new(5));
        let first = id(&one);
        assert_eq!(id(&one), first);
        assert_eq!(id(&one), first, "after the list of topics was written");
        assert_ne!(id(&other), first);
    }

    #[test]
    fn a_cluster_s_id_is_all_of_its_bits() {
        assert_eq!(cluster_id(0), "A".repeat(22));
        assert_eq!(cluster_id(u128::MAX), format!("{}w", "_".repeat(21)));
        assert_eq!(cluster_id(0x0001_0203_0405_0607_0809_0a0b_0c0d_0e0f), "AAECAwQFBgcICQoLDA0ODw");
    }
}
