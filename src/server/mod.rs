//! Listeners: a broker's ports to the clients of other processes.

mod memory_pool;
mod listener_state;
mod connection;
mod kafka_connection;
mod http_connection;
mod accept;
mod runtime;

use std::fmt;
use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::extensions::Attached;
use crate::common::error::{Error, Result};
use crate::common::metrics::PortMetrics;
use crate::kafka::context::server_state::Served;
use crate::kafka::context::settings::{Limits, PortSettings};
use crate::kafka::fault::{Fault, Scripted};
use crate::kafka::group::registry::ClientGroups;
use crate::net::http::endpoints::{Monitoring, Pages};
use crate::net::http::host_check::Names;
use crate::net::security::sasl::{Sasl, SaslMechanism};
#[cfg(feature = "tls")]
use crate::net::security::tls::{ClientAuth, Tls};
use crate::net::security::users;
use crate::net::stream::Encryption;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::server::listener_state::{Caps, Door};
use crate::server::runtime::Transport;

/// How long a closing broker waits for its ports, which end at once unless the system is very busy.
const END_WAIT: Duration = Duration::from_secs(1);

impl Broker {
    /// Opens a port for Kafka clients: they produce to and consume from the topics of this broker, and are members of
    /// its groups. Port 0 is any that is free; [`Port::addr`] says which. See [`docs::kafka`](crate::docs::kafka).
    ///
    /// Nobody is asked who they are. So it is refused on addresses that other machines can reach: a port for those is
    /// [set up](Self::port) with TLS and logins. See [`docs::security`](crate::docs::security).
    ///
    /// ```
    /// use headwater::{Broker, Error};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let port = broker.listen("127.0.0.1:0")?;
    /// println!("bootstrap.servers={}", port.addr());
    ///
    /// assert!(matches!(broker.listen(port.addr()), Err(Error::Listen { .. }))); // it is taken
    /// assert_eq!(broker.listen("0.0.0.0:0").unwrap_err().kind(), "invalid_config");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Listen`] with what the system says, [`Error::InvalidConfig`], [`Error::Denied`], [`Error::Closed`].
    pub fn listen(&self, address: impl ToSocketAddrs) -> Result<Port> {
        self.port().listen(address)
    }

    /// Opens a port for monitoring, which answers three paths over plain HTTP: `/metrics`, the page for Prometheus;
    /// `/health`, 200 as long as somebody answers; `/ready`, 200 if nothing keeps the broker from serving everybody,
    /// and otherwise 503 with the [reasons](Broker::unready). See [`docs::operations`](crate::docs::operations).
    ///
    /// Whoever reaches it reads the names of topics and groups. So it is refused on addresses that other machines can
    /// reach, unless it was [allowed](PortBuilder::allow_insecure). On this machine's own it is asked for by an address, as
    /// `localhost`, or by the [`advertised`](PortBuilder::advertised) host, so that no page on the web reads it through a
    /// browser here. [`PortBuilder::observe`] sets it up otherwise.
    ///
    /// ```
    /// use headwater::Broker;
    /// # use std::io::{Read, Write};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let broker = Broker::in_memory()?;
    /// let port = broker.observe("127.0.0.1:0")?; // by custom 9644
    /// let mut stream = std::net::TcpStream::connect(port.addr())?; // curl http://…/ready
    /// stream.write_all(b"GET /ready HTTP/1.1\r\n\r\n")?;
    /// let mut answer = String::new();
    /// stream.read_to_string(&mut answer)?;
    /// assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.ends_with("ready\n"));
    ///
    /// assert_eq!(broker.observe("0.0.0.0:0").unwrap_err().kind(), "invalid_config");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`listen`](Self::listen).
    pub fn observe(&self, address: impl ToSocketAddrs) -> Result<MetricsPort> {
        self.port().observe(address)
    }

    /// A port to be set up.
    pub fn port(&self) -> PortBuilder {
        PortBuilder {
            broker: self.clone(),
            settings: PortSettings::default(),
            encryption: Encryption::default(),
            caps: Caps::default(),
            is_insecure_allowed: false,
        }
    }
}

/// An open port. It is closed when it is dropped, or when its broker is closed or dropped.
///
/// Dropping it does not wait: nobody new is let in, requests under way are answered, and then the connections end.
#[must_use = "a port is closed when it is dropped"]
pub struct Port {
    address: SocketAddr,
    door: Arc<Door>,
}

impl Port {
    /// Where it listens.
    pub fn addr(&self) -> SocketAddr {
        self.address
    }

    /// What has happened here since the port was opened.
    pub fn metrics(&self) -> PortMetrics {
        self.door.metrics()
    }

    /// Has something go wrong here: see [`Fault`]. Where nothing is scripted, that costs nothing.
    ///
    /// ```
    /// use headwater::fault::{Api, ErrorCode, Fault};
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = headwater::Broker::in_memory()?;
    /// # let port = broker.listen("127.0.0.1:0")?;
    /// port.script(Fault::error(Api::JoinGroup, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS).times(3))?;
    ///
    /// let refusal = port.script(Fault::disconnect(Api::Heartbeat).topic("orders")).unwrap_err();
    /// assert!(refusal.to_string().contains("not for one topic"));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a fault that could never strike; for a leader change those of
    /// [`TopicBuilder::open`](crate::TopicBuilder::open) and [`Error::UnknownPartition`]; [`Error::Closed`].
    pub fn script(&self, fault: Fault) -> Result<()> {
        self.door.script.add(&*self.door.served()?, fault)
    }

    /// The faults that were scripted here, in their order, with how often each has struck and what is left of it.
    pub fn faults(&self) -> Vec<Scripted> {
        self.door.script.list()
    }

    /// Takes back all faults that have not struck yet, and forgets the others.
    pub fn clear_faults(&self) {
        self.door.script.clear();
    }

    /// Waits until each fault has struck as often as it is to, and once where there is no end to it: a test that goes
    /// on from here knows that its subject was hit. It blocks the thread.
    ///
    /// ```
    /// # use headwater::{Error, fault::{Api, Fault}};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = headwater::Broker::in_memory()?;
    /// # let port = broker.listen("127.0.0.1:0")?;
    /// port.wait_for_faults(Duration::ZERO)?; // there are none
    /// port.script(Fault::disconnect(Api::Fetch))?;
    /// let refusal = port.wait_for_faults(Duration::from_millis(1)); // nobody has fetched
    /// assert!(matches!(refusal, Err(Error::Timeout { .. })));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub fn wait_for_faults(&self, timeout: Duration) -> Result<()> {
        if self.door.script.wait_struck(Deadline::after(timeout)) {
            return Ok(());
        }
        let way_out = "`faults` says which ones no request has met";
        Err(Error::Timeout { what: "all scripted faults to strike", after: timeout, way_out })
    }

    /// Lets nobody in any more, and waits until the requests under way are answered and the address is free. Who is
    /// not done when the time is up is cut off.
    ///
    /// # Errors
    /// [`Error::Timeout`] if somebody was cut off.
    pub fn close(self, timeout: Duration) -> Result<()> {
        self.door.shut();
        if self.door.wait_empty(Deadline::after(timeout)) {
            return Ok(());
        }
        self.door.clear();
        let way_out = "the others were cut off, and will ask again elsewhere or later";
        Err(Error::Timeout { what: "answering the requests under way", after: timeout, way_out })
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.door.shut();
    }
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Port").field("addr", &self.address).finish_non_exhaustive()
    }
}

/// An open port for monitoring: see [`Broker::observe`]. It is closed as a [`Port`] is.
#[must_use = "a port is closed when it is dropped"]
#[derive(Debug)]
pub struct MetricsPort(Port);

impl MetricsPort {
    /// Where it listens.
    pub fn addr(&self) -> SocketAddr {
        self.0.addr()
    }

    /// As [`Port::close`].
    ///
    /// # Errors
    /// [`Error::Timeout`] if somebody was cut off.
    pub fn close(self, timeout: Duration) -> Result<()> {
        self.0.close(timeout)
    }
}

/// Sets up a [`Port`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `listen`"]
pub struct PortBuilder {
    pub(crate) broker: Broker,
    pub(crate) settings: PortSettings,
    pub(crate) encryption: Encryption,
    caps: Caps,
    is_insecure_allowed: bool,
}

impl PortBuilder {
    /// What clients are told to connect to after their first connection. Default: the address at which they reached the
    /// port, which is right unless something between translates addresses.
    #[doc(alias = "advertised.listeners")]
    pub fn advertised(mut self, host: impl Into<String>, port: u16) -> Self {
        self.settings.advertised = Some((host.into(), port));
        self
    }

    /// Speaks TLS 1.2 or 1.3 and nothing else: `security.protocol=SSL`, or `SASL_SSL` with [`sasl`](Self::sasl). What is
    /// [reloaded](Tls::reload) counts from the next connection on. With the feature `tls`.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.encryption.tls = Some(tls);
        self
    }

    /// Whether clients have to show a certificate of an authority that [`Tls`] names. Whoever shows one, and need not log
    /// in as well, is the [`Principal`](crate::Principal) of its subject: `User:CN=billing,O=Example`. Default:
    /// [`ClientAuth::None`]. With the feature `tls`.
    #[cfg(feature = "tls")]
    #[doc(alias = "ssl.client.auth")]
    pub fn client_auth(mut self, client_auth: ClientAuth) -> Self {
        self.encryption.client_auth = client_auth;
        self
    }

    /// Has clients log in: they are answered nothing else before they have, in requests of up to 64 KiB, within the
    /// [frame timeout](Self::frame_timeout). Default: nobody is asked who they are.
    #[doc(alias = "sasl.enabled.mechanisms")]
    pub fn sasl(mut self, sasl: Sasl) -> Self {
        self.settings.sasl = Some(sasl);
        self
    }

    /// Connections at a time; one more is closed at once. Default: 4,096.
    #[doc(alias = "max.connections")]
    pub fn max_connections(mut self, connections: usize) -> Self {
        self.caps.connections = connections;
        self
    }

    /// Connections at a time from one IP address. Default: 2,048.
    #[doc(alias = "max.connections.per.ip")]
    pub fn max_connections_per_address(mut self, connections: usize) -> Self {
        self.caps.connections_per_address = connections;
        self
    }

    /// The longest request in bytes; a connection that announces a longer one is closed. Default: 100 MiB, and never more
    /// than the [memory](crate::BrokerBuilder::request_memory) for all of them.
    #[doc(alias = "socket.request.max.bytes")]
    pub fn max_request_bytes(mut self, bytes: usize) -> Self {
        self.settings.limits.request_bytes = bytes;
        self
    }

    /// How long a connection stays without a request, or an answer without a reader. Default: 10 minutes.
    #[doc(alias = "connections.max.idle.ms")]
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.caps.idle_timeout = timeout;
        self
    }

    /// How long a request may take to arrive once it has begun, and a second more for each 64 KiB of it; also how long
    /// a new connection may be without one. Default: 30 seconds.
    pub fn frame_timeout(mut self, timeout: Duration) -> Self {
        self.caps.frame_timeout = timeout;
        self
    }

    /// Makes topics also for clients that ask for more replicas than the one that there is: suites and tools that were
    /// written for a cluster ask for three by habit. Default: they are refused, as one node of Kafka would do it.
    #[doc(alias = "default.replication.factor")]
    pub fn any_replication_factor(mut self) -> Self {
        self.settings.limits.any_replication_factor = true;
        self
    }

    /// Sets how long the first rebalance of an empty group waits for more members, so that consumers that start together
    /// get their partitions in one rebalance. If members join during the wait, it is extended by the same time, up to the
    /// first member's rebalance timeout in total. As in Kafka, it applies to the classic group protocol only.
    ///
    /// Default: zero, which suits tests. Kafka's default is 3 seconds, which suits production.
    ///
    /// ```
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = headwater::Broker::in_memory()?;
    /// let delay = std::time::Duration::from_secs(3);
    /// let port = broker.port().group_initial_rebalance_delay(delay).listen("127.0.0.1:0")?;
    /// # drop(port);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "group.initial.rebalance.delay.ms")]
    pub fn group_initial_rebalance_delay(mut self, delay: Duration) -> Self {
        self.settings.limits.initial_rebalance_delay = delay;
        self
    }

    /// Allows what lets strangers in, or listen: addresses that other machines can reach without both TLS and a proof of
    /// who one is, and passwords that are sent as they are without TLS.
    pub fn allow_insecure(mut self) -> Self {
        self.is_insecure_allowed = true;
        self
    }

    /// Opens the port.
    ///
    /// # Errors
    /// As [`Broker::listen`].
    pub fn listen(self, address: impl ToSocketAddrs) -> Result<Port> {
        self.check()?;
        // Who comes by the port acts in their own name, not in this handle's.
        self.broker.caller().check(Operation::Alter, &Resource::CLUSTER)?;
        self.broker.registry().home().check_keeps()?;
        if self.settings.sasl.is_some() {
            // Whoever logs in is not to wait for them to be read.
            users::ledger(&self.broker)?;
        }
        let mut refusal = None;
        for address in resolved(address)? {
            if !is_loopback(&address) && !self.is_secure() && !self.is_insecure_allowed {
                return Err(Error::InvalidConfig {
                    setting: "listeners",
                    value: address.to_string(),
                    limit:
                        "only this machine's own addresses, such as 127.0.0.1, are allowed for a port that does not \
                            both encrypt and know its clients: `tls`, with `sasl` or client certificates, does; \
                            `allow_insecure` lifts that"
                            .into(),
                });
            }
            let ports = self.broker.attached(Ports::default);
            match ports.listen(&self, address)? {
                Ok(port) => return Ok(port),
                Err(source) => refusal = Some(Error::Listen { address: address.to_string(), source: Arc::new(source) }),
            }
        }
        Err(refusal.expect("there was an address"))
    }

    /// Whether everybody has to prove who they are, and nobody can listen in.
    fn is_secure(&self) -> bool {
        self.encryption.is_on() && (self.settings.sasl.is_some() || self.encryption.knows_clients())
    }

    /// Opens it for monitoring instead: see [`Broker::observe`]. Of the settings those count that are about
    /// connections, their timeouts and memory.
    ///
    /// # Errors
    /// As [`Broker::listen`].
    pub fn observe(mut self, address: impl ToSocketAddrs) -> Result<MetricsPort> {
        // Nobody logs in there, so that makes it no safer.
        self.settings.sasl = None;
        let addresses = resolved(address)?;
        // Where others reach it, names lead to it that nobody here knows; with TLS its certificate proves them.
        let is_local = !self.encryption.is_on() && addresses.iter().all(is_loopback);
        let names = is_local.then(|| Names::new(self.settings.advertised.as_ref()));
        self.serve_pages(Arc::new(Monitoring { names }), &addresses[..])
    }

    /// Opens it for browsers and monitoring instead.
    ///
    /// # Errors
    /// As [`Broker::listen`].
    pub(crate) fn serve_pages(mut self, pages: Arc<dyn Pages>, address: impl ToSocketAddrs) -> Result<MetricsPort> {
        self.settings.pages = Some(pages);
        self.listen(address).map(MetricsPort)
    }

    fn check(&self) -> Result<()> {
        const REQUEST_BYTES_MIN: usize = 1 << 10;
        let Limits { request_bytes, .. } = self.settings.limits;
        let refuse = |setting, value: usize, limit: String| {
            Err(Error::InvalidConfig { setting, value: value.to_string(), limit })
        };
        if !(REQUEST_BYTES_MIN..=i32::MAX as usize).contains(&request_bytes) {
            let limit = format!("{REQUEST_BYTES_MIN} to {} are allowed", i32::MAX);
            return refuse("socket.request.max.bytes", request_bytes, limit);
        }
        let says_passwords = |sasl: &Sasl| sasl.mechanisms.contains(&SaslMechanism::Plain);
        let is_readable = !self.encryption.is_on() && self.settings.sasl.as_ref().is_some_and(says_passwords);
        if is_readable && !self.is_insecure_allowed {
            let limit = "without TLS the password can be read on the way; `allow_insecure` lifts that".into();
            return Err(Error::InvalidConfig { setting: "sasl.enabled.mechanisms", value: "PLAIN".into(), limit });
        }
        if self.encryption.knows_clients() && !self.encryption.is_on() {
            let limit = "without `tls` nobody can show a certificate".into();
            return Err(Error::InvalidConfig { setting: "ssl.client.auth", value: "required".into(), limit });
        }
        Ok(())
    }
}

/// Where to listen: one address at least.
fn resolved(address: impl ToSocketAddrs) -> Result<Vec<SocketAddr>> {
    let addresses = address.to_socket_addrs().map(Vec::from_iter);
    let known =
        addresses.and_then(|all| if all.is_empty() { Err(ErrorKind::AddrNotAvailable.into()) } else { Ok(all) });
    known.map_err(|source| Error::Listen { address: "the address given".into(), source: Arc::new(source) })
}

/// Whether only this machine reaches it.
fn is_loopback(address: &SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// All ports of a broker: they share threads, and end with it.
#[derive(Debug, Default)]
struct Ports(Mutex<State>);

#[derive(Debug, Default)]
enum State {
    /// No port was opened yet: there are no threads.
    #[default]
    Unused,
    Running {
        transport: Transport,
        /// Held here, and by requests under way.
        served: Arc<Served>,
        doors: Vec<Weak<Door>>,
    },
    /// Who was inside may still be leaving.
    Ended { doors: Vec<Weak<Door>> },
}

impl Ports {
    /// Opens one more. The inner error is the system's.
    fn listen(&self, builder: &PortBuilder, address: SocketAddr) -> Result<std::io::Result<Port>> {
        let mut state = self.0.lock();
        // Under the lock: a broker that closes meanwhile ends this port too.
        builder.broker.registry().home().check_open()?;
        if matches!(*state, State::Unused) {
            let transport = match Transport::start(builder.broker.registry().home().request_memory) {
                Ok(transport) => transport,
                Err(error) => return Ok(Err(error)),
            };
            let served = Arc::new(Served::new(&builder.broker, transport.host()));
            *state = State::Running { transport, served, doors: Vec::new() };
        }
        let State::Running { transport, served, doors } = &mut *state else {
            return Err(Error::Closed { what: "the broker" });
        };
        let PortBuilder { settings, encryption, caps, .. } = builder.clone();
        let door = Arc::new(transport.door(served, settings, encryption, caps));
        doors.retain(|door| door.strong_count() > 0);
        doors.push(Arc::downgrade(&door));
        let listening = transport.listen(address, &door);
        if let Ok(address) = &listening
            && builder.settings.pages.is_none()
        {
            let gauge: Weak<Door> = Arc::downgrade(&door);
            builder.broker.add_port(*address, gauge);
            ClientGroups::start(served);
            if let Some(nodes) = served.nodes() {
                let here = (!address.ip().is_unspecified()).then(|| address.ip().to_canonical().to_string());
                let reached = builder.settings.advertised.clone().map(|(host, port)| (Some(host), port));
                let (host, port) = reached.unwrap_or((here, address.port()));
                nodes.announce(host, port);
            }
        }
        Ok(listening.map(|address| Port { address, door }))
    }
}

impl Attached for Ports {
    fn end(&self) {
        let mut state = self.0.lock();
        match std::mem::take(&mut *state) {
            State::Unused => *state = State::Ended { doors: Vec::new() },
            State::Running { transport, served, doors } => {
                *state = State::Ended { doors };
                // With the last one goes the broker, which is not to be done under the lock.
                drop(state);
                transport.end();
                drop(served);
            }
            ended @ State::Ended { .. } => *state = ended,
        }
    }

    fn wait_ended(&self) {
        let deadline = Deadline::after(END_WAIT);
        let doors = match &*self.0.lock() {
            State::Ended { doors } => doors.clone(),
            State::Unused | State::Running { .. } => Vec::new(),
        };
        for door in doors.iter().filter_map(Weak::upgrade) {
            door.wait_empty(deadline);
        }
    }
}
