//! Sockets, timers and threads of the Kafka port: the only file that has any.
//!
//! Each connection is a task: it reads a request, has it answered, writes the answer, and only then looks at the next.
//! So a client that sends without end, or does not read, holds up itself; what has arrived beyond the one request waits
//! in the kernel. What a connection may take of the process is in [`Caps`].

#![allow(clippy::disallowed_types, reason = "the door to sockets")]

use std::collections::HashMap;
use std::future::{Future, pending};
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::broker::auth::caller::Caller;
use crate::broker::auth::quota::Measure;
use crate::broker::extensions::{ClientSnapshot, PortGauge};
use crate::common::error::Error;
use crate::kafka::context::{Host, Peer, PortSettings, Served, Session, Task};
use crate::kafka::fault::{self, Cut, Script};
use crate::kafka::framing::{Connection, Refusal};
use crate::kafka::handlers::sasl;
use crate::kafka::handlers::{FETCH, FOR_STRANGERS};
use crate::kafka::protocol::wire::Pieces;
use crate::net::http::endpoints::Pages;
use crate::net::http::{self, Page, Request};
use crate::net::security::auth_state::Standing;
use crate::net::stream::{Encryption, Stream};
use crate::net::task::{Panicked, caught, unless};
use crate::platform::counter::PortMetrics;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// Connections that the system keeps until they are accepted.
const BACKLOG: u32 = 1024;
/// How long accepting waits after it failed: mostly no descriptor is left, and the next try would fail as well.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// A buffer up to this size costs a connection nothing of what all have together.
const BUFFER_FREE: usize = 64 << 10;
/// How long a buffer is kept for the next request, which mostly follows at once.
const BUFFER_KEPT: Duration = Duration::from_secs(1);
/// A buffer is kept that is at most so many times as large as it has to be.
const KEPT_TIMES: usize = 16;
/// The slowest that a long frame may come, in bytes a second.
const RATE_MIN: usize = 64 << 10;
/// The longest request of a client that has yet to log in.
const STRANGERS_FRAME: usize = 64 << 10;
/// Requests that wait for the disk, each with a thread of its own; more wait for their turn without one.
const BLOCKED_MAX: usize = 128;
/// Short requests have one such part of the memory for themselves.
const SHORT_SHARE: usize = 8;
/// How long room is waited for.
const ROOM_MAX: Duration = Duration::from_secs(30);
/// What pages may take together that are on their way.
const PAGES_BYTES: usize = 16 << 20;
/// Pages of one port that are made at a time.
const PAGES_MAX: usize = 4;
/// What a browser answers with a window for name and password.
const ASK_LOGIN: &str = "WWW-Authenticate: Basic realm=\"Headwater\", charset=\"UTF-8\"\r\n";
/// Threads besides those: one for each core, and some to spare. Without one that is free nobody would be served.
const THREADS_SPARE: usize = 32;
/// Lent pieces in one call to the system.
const SLICES: usize = 64;

/// What connections may take.
#[derive(Clone, Debug)]
pub(crate) struct Caps {
    /// Connections in all.
    pub(crate) connections: usize,
    /// Connections from one address.
    pub(crate) connections_per_address: usize,
    /// For a frame to arrive, and a second more for each 64 KiB of it; and for the first one to begin.
    pub(crate) frame_timeout: Duration,
    /// For a client to send another request, and to read on in an answer.
    pub(crate) idle_timeout: Duration,
}

impl Default for Caps {
    fn default() -> Self {
        Self {
            connections: 4096,
            connections_per_address: 2048,
            frame_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(600),
        }
    }
}

/// What all requests and answers that are longer than [`BUFFER_FREE`] may take together, in KiB. Who waits does so in line,
/// and keeps what has become free since: so short ones have a share in which they do not stand behind long ones.
#[derive(Clone, Debug)]
struct Memory {
    /// The longest request or answer, in bytes.
    longest: usize,
    room: Arc<Semaphore>,
    /// For what has up to a quarter of it.
    short: Arc<Semaphore>,
    short_max: u32,
    /// Pages are not to wait, nor to fail, for Kafka's clients.
    pages: Arc<Semaphore>,
}

impl Memory {
    fn new(bytes: usize) -> Self {
        let share = bytes / SHORT_SHARE;
        let room = |bytes: usize| Arc::new(Semaphore::new(bytes >> 10));
        Self {
            longest: (bytes - share).max(BUFFER_FREE),
            room: room(bytes - share),
            short: room(share),
            short_max: u32::try_from(share >> 12).unwrap_or(u32::MAX),
            pages: room(PAGES_BYTES),
        }
    }

    /// Room for so many KiB, if there is some now.
    fn take(&self, kib: u32) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.room).try_acquire_many_owned(kib).ok()
    }

    /// Waits for it, for as long as clients wait for an answer.
    async fn wait_for(&self, kib: u32) -> Result<Option<OwnedSemaphorePermit>, End> {
        if let Some(taken) = self.take(kib) {
            return Ok(Some(taken));
        }
        let line = if kib <= self.short_max { &self.short } else { &self.room };
        let taken = timeout(ROOM_MAX, Arc::clone(line).acquire_many_owned(kib)).await;
        taken.map(Result::ok).map_err(|_| End::Late)
    }
}

/// The threads of one broker's ports, and their memory.
#[derive(Debug)]
pub(crate) struct Transport {
    runtime: Runtime,
    memory: Memory,
}

impl Transport {
    /// Starts the threads. `memory` is what requests and answers may take, in bytes.
    ///
    /// # Errors
    /// If the system has none to give.
    pub(crate) fn start(memory: usize) -> io::Result<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let builder = &mut Builder::new_multi_thread();
        let builder = builder.worker_threads(cores.clamp(2, 4)).max_blocking_threads(BLOCKED_MAX + THREADS_SPARE);
        let runtime = builder.thread_name("headwater-network").enable_all().build()?;
        Ok(Self { runtime, memory: Memory::new(memory) })
    }

    /// A door for one more port.
    pub(crate) fn door(
        &self,
        served: &Arc<Served>,
        mut settings: PortSettings,
        encryption: Encryption,
        caps: Caps,
    ) -> Door {
        // A longer one would never find room.
        settings.limits.request_bytes = settings.limits.request_bytes.min(self.memory.longest);
        Door {
            served: Arc::downgrade(served),
            settings: Arc::new(settings),
            encryption,
            memory: self.memory.clone(),
            making: Semaphore::new(PAGES_MAX),
            caps,
            is_shut: watch::Sender::new(false),
            inside: Mutex::default(),
            left: Notify::new(),
            counts: Counts::default(),
            script: Script::new(),
        }
    }

    /// What requests may use of it.
    pub(crate) fn host(&self) -> Box<dyn Host> {
        let (blocked, computing) = (Semaphore::new(BLOCKED_MAX), Semaphore::new(1));
        Box::new(Threads { blocked, computing })
    }

    /// Listens, and serves whoever comes, until the door is shut.
    ///
    /// # Errors
    /// What the system says.
    pub(crate) fn listen(&self, address: SocketAddr, door: &Arc<Door>) -> io::Result<SocketAddr> {
        let _context = self.runtime.enter();
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        // Elsewhere it would let two listen at once.
        #[cfg(unix)]
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        let listener = socket.listen(BACKLOG)?;
        let address = listener.local_addr()?;
        let place = door.enter(None).expect("nobody else has come in");
        self.runtime.spawn(accept(Listening { listener, place }));
        if let Some(pages) = &door.settings.pages
            && let Some(interval) = pages.interval()
        {
            let place = door.enter(None).expect("it is no connection");
            self.runtime.spawn(look_on(place, Arc::clone(pages), interval));
        }
        Ok(address)
    }

    /// Ends everything, and waits for nothing: each task ends where it waits next.
    pub(crate) fn end(self) {
        self.runtime.shutdown_background();
    }
}

/// The runtime as requests see it.
struct Threads {
    /// Places for those who wait for the disk.
    blocked: Semaphore,
    /// The place for whoever takes the processor.
    computing: Semaphore,
}

impl Threads {
    /// Does the work here, once there is a place. The thread's other tasks have another one meanwhile.
    async fn run(&self, places: &Semaphore, work: &mut (dyn FnMut() + Send)) {
        let _place = places.acquire().await;
        tokio::task::block_in_place(work);
        // This thread may no longer be a worker, so the runtime can shut down under it, and a timer would then panic.
        // After the yield the task continues on a worker, or is dropped with the runtime.
        tokio::task::yield_now().await;
    }
}

impl Host for Threads {
    fn block<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(self.run(&self.blocked, work))
    }

    fn compute<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(self.run(&self.computing, work))
    }

    fn is_busy(&self) -> bool {
        self.blocked.available_permits() == 0
    }

    fn sleep(&self, time: Duration) -> Task {
        Box::pin(sleep(time))
    }
}

/// One port's listener and connections, and what was counted there.
#[derive(Debug)]
pub(crate) struct Door {
    /// Held only while a request is answered.
    served: Weak<Served>,
    settings: Arc<PortSettings>,
    encryption: Encryption,
    caps: Caps,
    /// Of all ports.
    memory: Memory,
    /// Places for pages that are being made.
    making: Semaphore,
    is_shut: watch::Sender<bool>,
    /// Guards only itself.
    inside: Mutex<Inside>,
    /// News when somebody has left.
    left: Notify,
    pub(crate) counts: Counts,
    /// What is to go wrong here.
    pub(crate) script: Script,
}

/// The listener and the connections.
#[derive(Debug, Default)]
struct Inside {
    last: u64,
    tasks: HashMap<u64, Option<AbortHandle>>,
    connections: usize,
    /// None of them is 0.
    by_address: HashMap<IpAddr, usize>,
    /// Kafka's clients, and some that have gone.
    peers: Vec<Weak<Peer>>,
}

impl Inside {
    /// There is one more client.
    fn add(&mut self, peer: &Arc<Peer>) {
        if self.peers.len() == self.peers.capacity() {
            // Before there would have to be more room.
            self.peers.retain(|peer| peer.strong_count() > 0);
        }
        self.peers.push(Arc::downgrade(peer));
    }
}

/// What has happened at a port since it was opened.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) accepted: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) requests: AtomicU64,
    pub(crate) malformed: AtomicU64,
    pub(crate) late: AtomicU64,
    pub(crate) denied: AtomicU64,
    pub(crate) panics: AtomicU64,
}

/// Adds one.
fn count(counter: &AtomicU64) {
    // Relaxed: a count orders nothing.
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Door {
    /// Nobody is let in any more, and who is inside leaves after the answer under way.
    pub(crate) fn shut(&self) {
        self.is_shut.send_replace(true);
    }

    /// Waits until all have left, the listener as well; false once the deadline has passed.
    pub(crate) fn wait_empty(&self, deadline: Deadline) -> bool {
        self.left.wait(deadline, || self.inside.lock().tasks.is_empty().then_some(())).is_some()
    }

    /// Puts out who is still inside, whatever they are at.
    pub(crate) fn clear(&self) {
        let tasks: Vec<_> = self.inside.lock().tasks.values().flatten().cloned().collect();
        // Not under the lock, which each of them takes when it leaves.
        tasks.iter().for_each(AbortHandle::abort);
    }

    /// The broker and what its ports share.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub(crate) fn served(&self) -> Result<Arc<Served>, Error> {
        self.served.upgrade().ok_or(Error::Closed { what: "the broker" })
    }

    /// What has happened here.
    pub(crate) fn metrics(&self) -> PortMetrics {
        let counts = &self.counts;
        // Relaxed: each is a number by itself.
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PortMetrics {
            connections: self.inside.lock().connections,
            accepted: read(&counts.accepted),
            refused: read(&counts.refused),
            requests: read(&counts.requests),
            malformed: read(&counts.malformed),
            late: read(&counts.late),
            denied: read(&counts.denied),
            panics: read(&counts.panics),
        }
    }

    /// A place for a connection from `address`, or for the listener; `None` if it is one too many.
    fn enter(self: &Arc<Self>, address: Option<IpAddr>) -> Option<Place> {
        let mut inside = self.inside.lock();
        if let Some(address) = address {
            let from_there = inside.by_address.get(&address).copied().unwrap_or(0);
            if inside.connections >= self.caps.connections || from_there >= self.caps.connections_per_address {
                return None;
            }
            inside.connections += 1;
            inside.by_address.insert(address, from_there + 1);
        }
        inside.last += 1;
        let id = inside.last;
        inside.tasks.insert(id, None);
        Some(Place { door: Arc::clone(self), id, address })
    }
}

impl PortGauge for Door {
    fn read(&self) -> Option<PortMetrics> {
        (!*self.is_shut.borrow()).then(|| self.metrics())
    }

    fn clients(&self) -> Vec<ClientSnapshot> {
        self.inside.lock().peers.iter().filter_map(Weak::upgrade).map(|peer| peer.tell()).collect()
    }
}

/// Somebody's place inside, given back when it is dropped: at the end, by a panic, or when the runtime goes.
struct Place {
    door: Arc<Door>,
    id: u64,
    address: Option<IpAddr>,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut inside = self.door.inside.lock();
        inside.tasks.remove(&self.id);
        if let Some(address) = self.address {
            inside.connections -= 1;
            match inside.by_address.remove(&address) {
                None | Some(1) => {}
                Some(from_there) => drop(inside.by_address.insert(address, from_there - 1)),
            }
        }
        drop(inside);
        self.door.left.notify_all();
    }
}

/// A listener and its place inside: the address is free before anybody hears that it has left.
struct Listening {
    listener: TcpListener,
    place: Place,
}

async fn accept(listening: Listening) {
    let Listening { listener, place } = &listening;
    let door = &place.door;
    let mut shut = door.is_shut.subscribe();
    while let Some(accepted) = unless(until_true(&mut shut), listener.accept()).await {
        let Ok((stream, address)) = accepted else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        // An IPv4 client has one address, also where the listener speaks IPv6.
        let Some(theirs) = door.enter(Some(address.ip().to_canonical())) else {
            count(&door.counts.refused);
            event!(target: "headwater::network::transport", WARN, "a connection was one too many", peer = address);
            continue;
        };
        count(&door.counts.accepted);
        let id = theirs.id;
        let task = tokio::spawn(async move {
            let mut stream = stream;
            let ended = caught(serve(&mut stream, address, &theirs.door)).await.map_err(End::from);
            let counts = &theirs.door.counts;
            match ended.flatten() {
                Err(End::Refused(refusal)) => {
                    count(&counts.malformed);
                    event!(target: "headwater::network::transport", WARN, "a connection was refused", peer = address, reason = refusal);
                }
                Err(End::Late) => {
                    count(&counts.late);
                    event!(target: "headwater::network::transport", WARN, "a connection was closed for being slow", peer = address);
                }
                Err(End::Denied) => {
                    count(&counts.denied);
                    event!(target: "headwater::network::transport", WARN, "a connection was closed without a login", peer = address);
                }
                Err(End::Panicked) => {
                    count(&counts.panics);
                    event!(target: "headwater::network::transport", ERROR, "a connection was closed by a panic", peer = address);
                }
                Err(End::Broken(error)) => {
                    event!(target: "headwater::network::transport", DEBUG, "a connection has broken", peer = address, reason = error)
                }
                Ok(()) => {}
            }
            // When the client sees its connection closed, that is counted, and there is room for another.
            drop(theirs);
            drop(stream);
        });
        // It may have left already.
        if let Some(handle) = door.inside.lock().tasks.get_mut(&id) {
            *handle = Some(task.abort_handle());
        }
    }
}

/// Why a connection ended, other than by the client's wish or the broker's.
#[derive(Debug)]
enum End {
    Refused(Refusal),
    Broken(io::Error),
    Late,
    /// It has not logged in, or not in time.
    Denied,
    Panicked,
}

impl From<Refusal> for End {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Panicked> for End {
    fn from(Panicked: Panicked) -> Self {
        Self::Panicked
    }
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

/// Takes one client in, and answers it until it goes, is refused, or is too late.
async fn serve(socket: &mut TcpStream, address: SocketAddr, door: &Door) -> Result<(), End> {
    socket.set_nodelay(true)?;
    let reached = socket.local_addr()?;
    let late = Instant::now() + door.caps.frame_timeout;
    let mut shut = door.is_shut.subscribe();
    let accepting = unless(until_true(&mut shut), timeout_at(late, door.encryption.accept(socket)));
    let Some(accepted) = accepting.await else { return Ok(()) };
    let (mut stream, principal) = accepted.map_err(|_| End::Late)?.map_err(|_| End::Denied)?;
    // By whichever name it logs in, where it has to: not by that of its certificate.
    let standing = if door.settings.sasl.is_some() { Standing::default() } else { Standing::known(principal) };
    let peer = Arc::new(Peer::new(address, reached, standing));
    let served = match &door.settings.pages {
        Some(pages) => Box::pin(serve_page(&mut stream, &peer, door, &**pages)).await,
        None => converse(&mut stream, &peer, door).await,
    };
    stream.say_goodbye().await;
    served
}

/// Answers one client until it goes, is refused, or is too late.
async fn converse(stream: &mut Stream<'_>, peer: &Arc<Peer>, door: &Door) -> Result<(), End> {
    door.inside.lock().add(peer);
    let request_bytes = door.settings.limits.request_bytes;
    let mut inbox = Inbox {
        connection: Connection::new(request_bytes.min(STRANGERS_FRAME)),
        peer,
        door,
        shut: door.is_shut.subscribe(),
        memory: None,
        is_new: true,
        login_by: Some(Instant::now() + door.caps.frame_timeout),
    };
    while !peer.is_known() {
        if !answer_next(stream, &mut inbox).await? {
            return Ok(());
        }
    }
    inbox.login_by = None;
    inbox.connection.allow(request_bytes);
    while answer_next(stream, &mut inbox).await? {}
    Ok(())
}

/// Waits for the next request and answers it; false if there will be none after it.
async fn answer_next(stream: &mut Stream<'_>, inbox: &mut Inbox<'_>) -> Result<bool, End> {
    let (door, peer, late) = (inbox.door, inbox.peer, inbox.login_by);
    if !in_time(late, inbox.receive(stream)).await? {
        return Ok(false);
    }
    // Without a broker nobody answers.
    let Some(served) = door.served.upgrade() else { return Ok(false) };
    count(&door.counts.requests);
    if peer.expects_token() {
        let Some(token) = inbox.connection.next_token()? else { return Ok(false) };
        let session = Session::new(served, Arc::clone(&door.settings), Arc::clone(peer), "".into());
        let answer = sasl::answer_token(&session, token).await.ok_or(End::Denied)?;
        drop(session);
        in_time(late, send(stream, answer, door.caps.idle_timeout)).await?;
        return Ok(true);
    }
    let Some(mut request) = inbox.connection.next_request()? else { return Ok(false) };
    peer.call(&request.client_id);
    let session = Session::new(served, Arc::clone(&door.settings), Arc::clone(peer), request.client_id);
    if !session.is_served() && !FOR_STRANGERS.contains(&request.header.api_key) {
        return Err(End::Denied);
    }
    if peer.is_known() && session.is_in_doubt() {
        // As if this node were gone: others know better. Who somebody is, and so whether doubts matter, the login says.
        return Ok(false);
    }
    // Whoever is not in yet has no quota of their own: all who log in would share one, and strangers could use it up.
    if peer.is_known() {
        session.charge(&mut session.meter(Measure::Requests, None), 1);
    }
    // Boxed: an answer under way is large, and most connections have none.
    let waits = request.header.api_key == FETCH;
    let answering = Box::pin(fault::answer(&door.script, &session, &request.header, &mut request.body));
    let Some(answer) = unless(gone(stream.socket(), waits), answering).await else { return Ok(false) };
    let (is_last, pause) = (session.is_last(), session.pause());
    // The client may read as slowly as it likes; it does not hold the broker's directory.
    drop(session);
    match answer {
        Ok(Some(answer)) => {
            let _memory = inbox.reserve_answer(answer.memory()).await?;
            in_time(late, send(stream, answer, door.caps.idle_timeout)).await?;
        }
        Ok(None) => {}
        Err(Cut::Malformed(error)) => return Err(Refusal::from(error).into()),
        Err(Cut::Scripted) => return Ok(false),
    }
    if is_last && !peer.is_known() {
        return Err(End::Denied);
    }
    if !is_last && !pause.is_zero() {
        // It was told, and nothing that it sends is read before.
        let quiet = unless(gone(stream.socket(), true), sleep(pause));
        let _ = unless(until_true(&mut inbox.shut), quiet).await;
    }
    Ok(!is_last)
}

/// Answers one request for a page.
async fn serve_page(stream: &mut Stream<'_>, peer: &Arc<Peer>, door: &Door, pages: &dyn Pages) -> Result<(), End> {
    let mut come = Vec::new();
    let mut shut = door.is_shut.subscribe();
    let late = Instant::now() + door.caps.frame_timeout;
    let request = loop {
        match http::read(&come) {
            Ok(Some(request)) => break request,
            Ok(None) => {}
            Err(page) => return send_bytes(stream, page.to_bytes(None), door).await,
        }
        match unless(until_true(&mut shut), unless(sleep_until(late), stream.read_buf(&mut come))).await {
            None | Some(Some(Ok(0))) => return Ok(()),
            Some(read) => read.ok_or(End::Late)??,
        };
    };
    count(&door.counts.requests);
    let Some(served) = door.served.upgrade() else { return Ok(()) };
    let bytes = match log_in(&served, peer, door, &request).await {
        Some(caller) => {
            // Kafka's clients wait for the same places.
            let _place = door.making.acquire().await;
            served.blocking(|| pages.page(served.broker(), &caller, &request).to_bytes(Some(&request))).await
        }
        None => {
            count(&door.counts.denied);
            let stranger = Page::failure("401 Unauthorized", "this port is for users of the broker\n");
            stranger.with_headers(ASK_LOGIN).to_bytes(Some(&request))
        }
    };
    // The client may read as slowly as it likes; it does not hold the broker's directory.
    drop(served);
    // One that is longer than all have together has it alone.
    let wanted = if bytes.len() > BUFFER_FREE { bytes.len().min(PAGES_BYTES) >> 10 } else { 0 };
    let reserved = u32::try_from(wanted).ok().and_then(|kib| door.memory.pages.try_acquire_many(kib).ok());
    match &reserved {
        Some(_) => send_bytes(stream, bytes, door).await,
        None => {
            drop(bytes);
            let busy = Page::failure("503 Service Unavailable", "others read so many pages that there is no memory\n");
            send_bytes(stream, busy.to_bytes(Some(&request)), door).await
        }
    }
}

/// In whose name a page is asked for: somebody who has to log in says name and password with each request. `None` if
/// nobody has both.
async fn log_in(served: &Arc<Served>, peer: &Arc<Peer>, door: &Door, request: &Request) -> Option<Caller> {
    let session = || Session::new(Arc::clone(served), Arc::clone(&door.settings), Arc::clone(peer), "".into());
    if !peer.is_known() && !sasl::log_in_plainly(&session(), &request.plain_login()?).await {
        return None;
    }
    Some(session().caller().clone())
}

/// Has pages look at the broker now and then, until the door is shut.
async fn look_on(place: Place, pages: Arc<dyn Pages>, interval: Duration) {
    let mut shut = place.door.is_shut.subscribe();
    while let Some(served) = place.door.served.upgrade() {
        served.blocking(|| pages.look(served.broker())).await;
        drop(served);
        if unless(until_true(&mut shut), sleep(interval)).await.is_none() {
            return;
        }
    }
}

async fn send_bytes(stream: &mut Stream<'_>, bytes: Vec<u8>, door: &Door) -> Result<(), End> {
    let mut answer = Pieces::default();
    answer.push(Arc::new(bytes));
    send(stream, answer, door.caps.idle_timeout).await
}

/// What a client has sent, and what is held for it.
struct Inbox<'a> {
    connection: Connection,
    peer: &'a Arc<Peer>,
    door: &'a Door,
    shut: watch::Receiver<bool>,
    /// For a buffer beyond [`BUFFER_FREE`].
    memory: Option<OwnedSemaphorePermit>,
    /// Nothing has come yet.
    is_new: bool,
    /// By when the client must have logged in, however lively it is; `None` once it is in.
    login_by: Option<Instant>,
}

impl Inbox<'_> {
    /// Waits for the next request; false if there will be none.
    async fn receive(&mut self, stream: &mut Stream<'_>) -> Result<bool, End> {
        if *self.shut.borrow() {
            return Ok(false);
        }
        let mut begun = None;
        while !self.connection.has_request()? {
            if self.connection.pending() == 0 {
                if !self.wait_idle(stream).await? {
                    return Ok(false);
                }
                continue;
            }
            if !self.has_room() {
                if !self.reserve().await? {
                    return Ok(false);
                }
                // While nothing was read the client could not go on.
                begun = None;
            }
            let since = *begun.get_or_insert_with(Instant::now);
            let more = Duration::from_secs((self.connection.pending() / RATE_MIN) as u64);
            let late = since + self.door.caps.frame_timeout + more;
            let reading = stream.read_buf(self.connection.room());
            let read = unless(until_true(&mut self.shut), unless(sleep_until(late), reading)).await;
            match read {
                None | Some(Some(Ok(0))) => return Ok(false),
                Some(read) => read.ok_or(End::Late)??,
            };
        }
        Ok(true)
    }

    /// Waits for the first bytes of a request; false if there will be none. After a while without any, the connection
    /// holds no memory.
    async fn wait_idle(&mut self, stream: &mut Stream<'_>) -> Result<bool, End> {
        let caps = &self.door.caps;
        let patience = if self.is_new { caps.frame_timeout } else { caps.idle_timeout };
        let reading = timeout(BUFFER_KEPT.min(patience), stream.read_buf(self.connection.room()));
        match unless(until_true(&mut self.shut), reading).await {
            None => return Ok(false),
            Some(Ok(read)) => {
                self.is_new = false;
                return Ok(read? > 0);
            }
            Some(Err(_)) => {}
        }
        self.peer.rest();
        self.connection.shrink();
        self.memory = None;
        match unless(until_true(&mut self.shut), timeout(patience, stream.socket().readable())).await {
            None => Ok(false),
            Some(Ok(ready)) => Ok(ready.map(|()| true)?),
            // A client that was quiet for long is not at fault, one that never said anything is.
            Some(Err(_)) if self.is_new => Err(End::Late),
            Some(Err(_)) => Ok(false),
        }
    }

    /// What the frame that has begun needs of what all connections have together, in KiB.
    fn wanted(&self) -> usize {
        let frame = self.connection.announced().unwrap_or(0);
        if frame > BUFFER_FREE { frame >> 10 } else { 0 }
    }

    /// Whether the frame that has begun has all the room that it needs, and not far more.
    fn has_room(&self) -> bool {
        let (wanted, has) = (self.wanted(), self.memory.as_ref().map_or(0, OwnedSemaphorePermit::num_permits));
        // What a single long request needed is not kept for all the short ones after it.
        wanted <= has && has <= KEPT_TIMES * wanted.max(BUFFER_FREE >> 10)
    }

    /// Waits until there is room for the frame that has begun; false if the door is shut. Others may be before, and nothing
    /// is read meanwhile: what the client sends stays with the system, and then with the client.
    async fn reserve(&mut self) -> Result<bool, End> {
        // Who waits holds nothing: two that hold a part each would wait for ever.
        self.connection.shrink();
        self.memory = None;
        let wanted = self.wanted();
        if wanted == 0 {
            return Ok(true);
        }
        let reserving = self.door.memory.wait_for(u32::try_from(wanted).unwrap_or(u32::MAX));
        let Some(reserved) = unless(until_true(&mut self.shut), reserving).await else { return Ok(false) };
        self.memory = reserved?;
        Ok(true)
    }

    /// Has room for an answer of so many bytes until the client has read it.
    async fn reserve_answer(&mut self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, End> {
        if bytes <= BUFFER_FREE {
            return Ok(None);
        }
        let memory = &self.door.memory;
        let max = memory.longest;
        let wanted = u32::try_from(bytes >> 10).ok().filter(|_| bytes <= max);
        let wanted = wanted.ok_or(Refusal::Answer { bytes, max })?;
        if let Some(reserved) = memory.take(wanted) {
            return Ok(Some(reserved));
        }
        // As above.
        self.connection.shrink();
        self.memory = None;
        memory.wait_for(wanted).await
    }
}

/// Is ready when the client has gone, if anybody wants to know. Of one that has sent more already it is not known.
async fn gone(stream: &TcpStream, is_of_interest: bool) {
    if !is_of_interest || stream.peek(&mut [0]).await.is_ok_and(|sent| sent > 0) {
        pending().await
    }
}

/// Writes an answer. `patience` is for the client to read some of it.
async fn send(stream: &mut Stream<'_>, mut answer: Pieces, patience: Duration) -> Result<(), End> {
    while !answer.is_empty() {
        let mut slices = [IoSlice::new(&[]); SLICES];
        let written = timeout(patience, stream.write_vectored(answer.slices(&mut slices))).await;
        match written.map_err(|_| End::Late)?? {
            0 => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
            written => answer.advance(written),
        }
    }
    // What TLS has taken may not have left yet.
    Ok(timeout(patience, stream.flush()).await.map_err(|_| End::Late)??)
}

/// The output of `future`, which has until `late`, if there is such a time.
async fn in_time<T>(late: Option<Instant>, future: impl Future<Output = Result<T, End>>) -> Result<T, End> {
    match late {
        Some(late) => timeout_at(late, future).await.map_err(|_| End::Late)?,
        None => future.await,
    }
}

/// Is ready when the door is shut.
async fn until_true(is_shut: &mut watch::Receiver<bool>) {
    // An error says that the door is gone.
    let _ = is_shut.wait_for(|is_shut| *is_shut).await;
}
