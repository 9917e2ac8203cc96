//! Listeners that serve the Kafka protocol and HTTP to other processes.

mod connection;
mod memory_pool;
mod listener_state;
mod produce_pipeline;
mod kafka_connection;
mod http_connection;
mod tasks;
mod accept;
mod runtime;
#[cfg(all(test, target_os = "linux"))]
mod largest_requests;

use std::fmt;
use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::common::error::{Error, Result};
use crate::common::metrics::ListenerMetrics;
use crate::kafka::cluster_view::LISTENER_NUMBER;
use crate::kafka::context::server_state::ServerState;
use crate::kafka::context::settings::protocol_name;
use crate::kafka::context::settings::{Limits, ListenerSettings};
use crate::kafka::fault::{Fault, InjectedFault};
use crate::kafka::group::registry::ClientGroups;
use crate::net::http::endpoints::{HttpHandler, Monitoring};
use crate::net::http::host_check::AllowedHosts;
use crate::net::security::sasl::{Sasl, SaslMechanism};
#[cfg(feature = "tls")]
use crate::net::security::tls::{ClientAuth, Tls};
use crate::net::security::users;
use crate::net::stream::Encryption;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Deadline, usable_timeout};
use crate::server::listener_state::{ConnectionLimits, ListenerState};
use crate::server::runtime::Transport;

/// Maximum time that a closing broker waits for its listeners' tasks to end. They normally end immediately, unless the
/// system is overloaded.
const END_WAIT: Duration = Duration::from_secs(1);

impl Broker {
    /// Opens a listener through which [`Broker::connect`] and Kafka clients use this broker's topics and groups. Port 0
    /// picks a free port; [`Listener::addr`] returns it. See [`docs::kafka`](crate::docs::kafka).
    ///
    /// This listener has no authentication, so only loopback addresses are allowed. For other addresses, [configure a
    /// listener](Self::port) with TLS and authentication. See [`docs::security`](crate::docs::security).
    ///
    /// The first call starts the threads named `headwater-network`: one per core, at least two and at most four.
    ///
    /// ```
    /// use headwater::{Broker, Error};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let port = broker.listen("127.0.0.1:0")?;
    /// println!("bootstrap.servers={}", port.addr());
    ///
    /// assert!(matches!(broker.listen(port.addr()), Err(Error::Listen { .. }))); // the address is in use
    /// assert_eq!(broker.listen("0.0.0.0:0").unwrap_err().kind(), "invalid_config");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Listen`] with the OS error, [`Error::InvalidConfig`], [`Error::Denied`], [`Error::Closed`].
    pub fn listen(&self, address: impl ToSocketAddrs) -> Result<Listener> {
        self.port().listen(address)
    }

    /// Opens an HTTP listener for monitoring. See [`docs::operations`](crate::docs::operations). It has three
    /// endpoints:
    ///
    /// - `/metrics` returns the metrics in Prometheus format.
    /// - `/health` returns 200 while the broker responds.
    /// - `/live` returns 503 if a restart is needed, because a write or fsync has failed, and otherwise 200.
    /// - `/ready` returns 200 if the broker is ready, and otherwise 503 with the [reasons](Broker::readiness_problems).
    ///
    /// The metrics reveal topic and group names, so non-loopback addresses require
    /// [`allow_insecure`](ListenerBuilder::allow_insecure). To prevent DNS rebinding, a loopback listener accepts only
    /// a `Host` header that is an IP address, `localhost` or the [`advertised`](ListenerBuilder::advertised) host. Use
    /// [`ListenerBuilder::serve_metrics`] for other settings.
    ///
    /// ```
    /// use headwater::Broker;
    /// # use std::io::{Read, Write};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let broker = Broker::in_memory()?;
    /// let port = broker.serve_metrics("127.0.0.1:0")?; // the usual port is 9644
    /// let mut stream = std::net::TcpStream::connect(port.addr())?; // curl http://…/ready
    /// stream.write_all(b"GET /ready HTTP/1.1\r\n\r\n")?;
    /// let mut answer = String::new();
    /// stream.read_to_string(&mut answer)?;
    /// assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.ends_with("ready\n"));
    ///
    /// assert_eq!(broker.serve_metrics("0.0.0.0:0").unwrap_err().kind(), "invalid_config");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`listen`](Self::listen).
    pub fn serve_metrics(&self, address: impl ToSocketAddrs) -> Result<MetricsListener> {
        self.port().serve_metrics(address)
    }

    /// Returns a builder for a listener with custom settings, such as TLS, SASL or connection limits.
    pub fn port(&self) -> ListenerBuilder {
        ListenerBuilder {
            broker: self.clone(),
            settings: ListenerSettings::default(),
            encryption: Encryption::default(),
            limits: ConnectionLimits::default(),
            is_insecure_allowed: false,
        }
    }
}

/// An open Kafka listener. It closes when it is dropped, or when its broker is closed or dropped.
///
/// Dropping it does not block. The listener stops accepting connections, finishes the requests in flight, and then
/// closes its connections. On Linux, its address is free when the drop returns.
///
/// A listener does not keep a dropped broker's directory locked. A request in flight does until it is cancelled, and
/// dropping the broker waits up to a second for that.
///
/// [The guide](crate::docs::kafka) shows how to connect. [The reference](crate::docs::listener) has the details for Kafka clients.
#[must_use = "a listener is closed when it is dropped"]
pub struct Listener {
    address: SocketAddr,
    state: Arc<ListenerState>,
}

impl Listener {
    /// Returns the address that the listener is bound to.
    pub fn addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns the listener's connection and request counters since it was opened.
    pub fn metrics(&self) -> ListenerMetrics {
        self.state.metrics()
    }

    /// Injects a fault into this listener, to test how clients handle it: see [`Fault`]. A listener without faults has
    /// no overhead.
    ///
    /// ```
    /// use headwater::fault::{Api, ErrorCode, Fault};
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = headwater::Broker::in_memory()?;
    /// # let port = broker.listen("127.0.0.1:0")?;
    /// port.inject_fault(Fault::error(Api::JoinGroup, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS).times(3))?;
    ///
    /// let error = port.inject_fault(Fault::disconnect(Api::Heartbeat).topic("orders")).unwrap_err();
    /// assert!(error.kind() == "invalid_config"); // a heartbeat names no topic
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a fault that could never trigger. If the fault simulates a leader change,
    /// [`Error::UnknownPartition`] and the errors of [`TopicBuilder::open`](crate::TopicBuilder::open).
    /// [`Error::Closed`].
    pub fn inject_fault(&self, fault: Fault) -> Result<()> {
        self.state.faults.add(&*self.state.server()?, fault)
    }

    /// Returns the injected faults in order, each with how often it has triggered and how many triggers remain.
    pub fn faults(&self) -> Vec<InjectedFault> {
        self.state.faults.list()
    }

    /// Removes all injected faults, whether or not they have triggered.
    pub fn clear_faults(&self) {
        self.state.faults.clear();
    }

    /// Blocks until every injected fault has triggered its configured number of times, or once if it repeats forever. A
    /// test can use this to make sure that the client under test has met the faults.
    ///
    /// ```
    /// # use headwater::{Error, fault::{Api, Fault}};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = headwater::Broker::in_memory()?;
    /// # let port = broker.listen("127.0.0.1:0")?;
    /// port.wait_for_faults(Duration::ZERO)?; // there are none
    /// port.inject_fault(Fault::disconnect(Api::Fetch))?;
    /// let refusal = port.wait_for_faults(Duration::from_millis(1)); // no client has fetched
    /// assert!(matches!(refusal, Err(Error::Timeout { .. })));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub fn wait_for_faults(&self, timeout: Duration) -> Result<()> {
        if self.state.faults.wait_struck(Deadline::after(timeout)) {
            return Ok(());
        }
        let way_out = "`faults` lists the ones that no request has triggered";
        Err(Error::Timeout { what: "all injected faults to trigger", after: timeout, way_out })
    }

    /// Stops accepting connections, and waits until the requests in flight are finished and the address is free.
    /// Connections that are still busy after `timeout` are aborted.
    ///
    /// # Errors
    /// [`Error::Timeout`] if a connection was aborted.
    pub fn close(self, timeout: Duration) -> Result<()> {
        self.state.shut();
        if self.state.wait_empty(Deadline::after(timeout)) {
            return Ok(());
        }
        self.state.clear();
        let way_out = "the remaining connections were aborted, and their clients will retry";
        Err(Error::Timeout { what: "the requests in flight to finish", after: timeout, way_out })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.state.shut();
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").field("addr", &self.address).finish_non_exhaustive()
    }
}

/// An open HTTP listener for monitoring: see [`Broker::serve_metrics`]. It closes when it is dropped, or when its
/// broker is closed or dropped.
#[must_use = "a listener is closed when it is dropped"]
#[derive(Debug)]
pub struct MetricsListener(Listener);

impl MetricsListener {
    /// Returns the address that the listener is bound to.
    pub fn addr(&self) -> SocketAddr {
        self.0.addr()
    }

    /// Stops accepting connections and waits up to `timeout` for the requests in flight, like [`Listener::close`].
    ///
    /// # Errors
    /// [`Error::Timeout`] if a connection was aborted.
    pub fn close(self, timeout: Duration) -> Result<()> {
        self.0.close(timeout)
    }
}

/// Builder for a [`Listener`].
///
/// # Limits
///
/// The methods below set the limits on connections, request size and time.
/// [`BrokerBuilder::request_memory`](crate::BrokerBuilder::request_memory) limits the memory for the requests and
/// responses of all listeners. When that is used up, the broker stops reading from a connection (backpressure), and
/// closes it after 30 s. A malformed frame or a request that causes a panic closes only its own connection.
///
/// These limits are fixed:
///
/// - The batches of one request decompress to at most 512 MiB. A batch beyond that is rejected.
/// - A connection has at most 128 unanswered Produce requests or 16 MiB of their batches, or one other request. The
///   next request waits.
/// - A connection tracks the failed or pending batches of at most 32,768 pairs of producer and partition. Beyond that
///   it is closed.
/// - A group has at most 4,096 members, and all groups together 256 MiB of member metadata. Further joins are rejected.
/// - A node has at most 1,000 fetch sessions, with 100,000 partitions each and 500,000 in all. Further fetches are
///   served without a session.
/// - There are at most 10,000 share groups, with 200 members each and 64 MiB for all members. Further joins are
///   rejected.
/// - A node has at most 2,000 share sessions, with 1,000,000 partitions in all. Further sessions are rejected.
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `listen`"]
pub struct ListenerBuilder {
    pub(crate) broker: Broker,
    pub(crate) settings: ListenerSettings,
    pub(crate) encryption: Encryption,
    limits: ConnectionLimits,
    is_insecure_allowed: bool,
}

impl ListenerBuilder {
    /// Sets the host and port that metadata responses give to clients. Default: the local address of the client's
    /// connection, which is correct unless there is a NAT or proxy in between, or the TLS certificate has only a host name.
    #[doc(alias = "advertised.listeners")]
    pub fn advertised(mut self, host: impl Into<String>, port: u16) -> Self {
        self.settings.advertised = Some((host.into(), port));
        self
    }

    /// Requires TLS 1.2 or 1.3: `security.protocol=SSL`, or `SASL_SSL` together with [`sasl`](Self::sasl).
    /// [Reloaded](Tls::reload) certificates apply to new connections. Needs the feature `tls`.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.encryption.tls = Some(tls);
        self
    }

    /// Sets whether clients must present a certificate signed by a CA that [`Tls`] trusts. Without SASL, the
    /// certificate's subject becomes the client's [`Principal`](crate::Principal), such as `User:CN=billing,O=Example`.
    /// Default: [`ClientAuth::None`]. Needs the feature `tls`.
    #[cfg(feature = "tls")]
    #[doc(alias = "ssl.client.auth")]
    pub fn client_auth(mut self, client_auth: ClientAuth) -> Self {
        self.encryption.client_auth = client_auth;
        self
    }

    /// Requires SASL authentication. A client must authenticate within the [frame timeout](Self::frame_timeout). Until
    /// then it may send only the requests needed to log in, of at most 64 KiB each. Default: no authentication.
    #[doc(alias = "sasl.enabled.mechanisms")]
    pub fn sasl(mut self, sasl: Sasl) -> Self {
        self.settings.sasl = Some(sasl);
        self
    }

    /// Sets the maximum number of open connections. Further connections are closed immediately. Default: 4,096.
    #[doc(alias = "max.connections")]
    pub fn max_connections(mut self, connections: usize) -> Self {
        self.limits.connections = connections;
        self
    }

    /// Sets the maximum number of open connections from one IP address. Default: 2,048.
    #[doc(alias = "max.connections.per.ip")]
    pub fn max_connections_per_address(mut self, connections: usize) -> Self {
        self.limits.connections_per_address = connections;
        self
    }

    /// Sets the maximum request size in bytes. A connection that announces a larger request is closed. Range: 1 KiB to
    /// `i32::MAX`. Default: 100 MiB. The broker's [request memory](crate::BrokerBuilder::request_memory) also limits the size.
    #[doc(alias = "socket.request.max.bytes")]
    pub fn max_request_bytes(mut self, bytes: usize) -> Self {
        self.settings.limits.request_bytes = bytes;
        self
    }

    /// Sets how long a client may send no request, or leave a response unread, before it is disconnected. Minimum:
    /// 1 ms for a Kafka listener. Default: 10 minutes.
    #[doc(alias = "connections.max.idle.ms")]
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.limits.idle_timeout = timeout;
        self
    }

    /// Sets how long a client may be silent within a request. A new connection must also start its first request within this
    /// time. Minimum: 1 ms. Default: 30 seconds.
    ///
    /// While others wait for [request memory](crate::BrokerBuilder::request_memory), a request above 64 KiB must arrive whole within
    /// this time, plus one second for each 64 KiB.
    pub fn frame_timeout(mut self, timeout: Duration) -> Self {
        self.limits.frame_timeout = timeout;
        self
    }

    /// Accepts topic creation with a replication factor that a single broker cannot provide. Test suites and tools
    /// written for a cluster often ask for 3. By default such requests are rejected, as on a single Kafka node.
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

    /// Sets the shortest session timeout that a member of a classic group may ask for. A join with a shorter one gets
    /// `INVALID_SESSION_TIMEOUT`. Default: 1 ms. Kafka's default is 6 seconds.
    #[doc(alias = "group.min.session.timeout.ms")]
    pub fn min_session_timeout(mut self, timeout: Duration) -> Self {
        self.settings.limits.session_timeout_min = timeout;
        self
    }

    /// Sets the longest session timeout that a member of a classic group may ask for. It must not be below the
    /// [shortest](Self::min_session_timeout). Default: 30 minutes.
    #[doc(alias = "group.max.session.timeout.ms")]
    pub fn max_session_timeout(mut self, timeout: Duration) -> Self {
        self.settings.limits.session_timeout_max = timeout;
        self
    }

    /// Sets the ID under which a standalone broker appears to this listener's clients. It must not be negative. A cluster
    /// assigns the IDs of its nodes, so there [`listen`](Self::listen) rejects this setting. Default: 0.
    #[doc(alias = "broker.id", alias = "node.id")]
    pub fn broker_id(mut self, id: i32) -> Self {
        self.settings.broker_id = Some(id);
        self
    }

    /// Allows two insecure setups for this one listener: a non-loopback address without both TLS and authentication, and
    /// SASL/PLAIN without TLS.
    pub fn allow_insecure(mut self) -> Self {
        self.is_insecure_allowed = true;
        self
    }

    /// Binds `address` and starts serving Kafka clients.
    ///
    /// # Errors
    /// As [`Broker::listen`].
    pub fn listen(mut self, address: impl ToSocketAddrs) -> Result<Listener> {
        self.check()?;
        // An HTTP connection is never idle, so there the timeout only limits a write that blocks.
        if self.settings.pages.is_none() {
            self.limits.idle_timeout = usable_timeout("connections.max.idle.ms", self.limits.idle_timeout)?;
        }
        self.limits.frame_timeout = usable_timeout("frame_timeout", self.limits.frame_timeout)?;
        // Clients act as their own principals and not as this handle's, so only an administrator may open a listener.
        self.broker.caller().check_administrator()?;
        self.broker.registry().context().check_has_data()?;
        if self.settings.sasl.is_some() {
            // Load the users now, so that the first login does not wait for them.
            users::credential_store(&self.broker)?;
        }
        let mut rejection = None;
        for address in resolved(address)? {
            if !is_loopback(&address) && !self.is_secure() && !self.is_insecure_allowed {
                return Err(Error::InvalidConfig {
                    setting: "listeners",
                    value: address.to_string(),
                    limit:
                        "a listener on a non-loopback address needs `tls`, plus `sasl` or client certificates; configure \
                            them, use a loopback address such as 127.0.0.1, or set `allow_insecure`"
                            .into(),
                });
            }
            let ports = self.broker.service(Listeners::default);
            match ports.listen(&self, address)? {
                Ok(port) => return Ok(port),
                Err(source) => {
                    rejection = Some(Error::Listen { address: address.to_string(), source: Arc::new(source) })
                }
            }
        }
        Err(rejection.expect("at least one address was tried"))
    }

    /// Returns whether the listener both encrypts traffic and authenticates every client.
    fn is_secure(&self) -> bool {
        self.encryption.is_on() && (self.settings.sasl.is_some() || self.encryption.requires_client_certificate())
    }

    /// Opens an HTTP listener for monitoring instead of a Kafka listener: see [`Broker::serve_metrics`]. The settings
    /// for connections, timeouts and memory apply; SASL is ignored.
    ///
    /// # Errors
    /// As [`Broker::listen`].
    pub fn serve_metrics(mut self, address: impl ToSocketAddrs) -> Result<MetricsListener> {
        // The monitoring endpoints have no login, so SASL must not count towards a secure listener.
        self.settings.sasl = None;
        let addresses = resolved(address)?;
        // Check `Host` only on plaintext loopback listeners. A public listener's names are unknown here, and with TLS
        // the certificate proves the name.
        let is_local = !self.encryption.is_on() && addresses.iter().all(is_loopback);
        let names = is_local.then(|| AllowedHosts::new(self.settings.advertised.as_ref()));
        self.serve_http(Arc::new(Monitoring { allowed_hosts: names }), &addresses[..])
    }

    /// Opens an HTTP listener on `address` that passes each request to the handler `pages`.
    ///
    /// # Errors
    /// As [`Broker::listen`].
    pub(crate) fn serve_http(
        mut self,
        pages: Arc<dyn HttpHandler>,
        address: impl ToSocketAddrs,
    ) -> Result<MetricsListener> {
        self.settings.pages = Some(pages);
        self.listen(address).map(MetricsListener)
    }

    fn check(&self) -> Result<()> {
        const REQUEST_BYTES_MIN: usize = 1 << 10;
        let Limits { request_bytes, .. } = self.settings.limits;
        let refuse = |setting, value: usize, limit: String| {
            Err(Error::InvalidConfig { setting, value: value.to_string(), limit })
        };
        if !(REQUEST_BYTES_MIN..=i32::MAX as usize).contains(&request_bytes) {
            let limit = format!("must be from {REQUEST_BYTES_MIN} to {}", i32::MAX);
            return refuse("socket.request.max.bytes", request_bytes, limit);
        }
        let Limits { session_timeout_min, session_timeout_max, .. } = self.settings.limits;
        if session_timeout_max < session_timeout_min {
            let value = session_timeout_max.as_millis().to_string();
            let limit =
                format!("must be at least group.min.session.timeout.ms, which is {}", session_timeout_min.as_millis());
            return Err(Error::InvalidConfig { setting: "group.max.session.timeout.ms", value, limit });
        }
        if let Some(id) = self.settings.broker_id.filter(|id| *id < 0 || !self.broker.role().is_standalone()) {
            let limit = "only a standalone broker can choose its ID, which must not be negative".into();
            return Err(Error::InvalidConfig { setting: "broker.id", value: id.to_string(), limit });
        }
        if let Some(lifetime) = self.settings.sasl.as_ref().and_then(|sasl| sasl.session_lifetime) {
            usable_timeout("connections.max.reauth.ms", lifetime)?;
        }
        let says_passwords = |sasl: &Sasl| sasl.mechanisms.contains(&SaslMechanism::Plain);
        let is_readable = !self.encryption.is_on() && self.settings.sasl.as_ref().is_some_and(says_passwords);
        if is_readable && !self.is_insecure_allowed {
            let limit = "without TLS the password is sent in clear text; enable TLS or set `allow_insecure`".into();
            return Err(Error::InvalidConfig { setting: "sasl.enabled.mechanisms", value: "PLAIN".into(), limit });
        }
        if self.encryption.requires_client_certificate() && !self.encryption.is_on() {
            let limit = "client certificates do not work without `tls`; configure it".into();
            return Err(Error::InvalidConfig { setting: "ssl.client.auth", value: "required".into(), limit });
        }
        Ok(())
    }
}

/// Resolves `address` to one or more socket addresses.
fn resolved(address: impl ToSocketAddrs) -> Result<Vec<SocketAddr>> {
    let addresses = address.to_socket_addrs().map(Vec::from_iter);
    let known =
        addresses.and_then(|all| if all.is_empty() { Err(ErrorKind::AddrNotAvailable.into()) } else { Ok(all) });
    known.map_err(|source| Error::Listen { address: "the address given".into(), source: Arc::new(source) })
}

/// Returns whether `address` is a loopback address, including an IPv4-mapped one.
fn is_loopback(address: &SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// All listeners of a broker. They share one runtime and stop with the broker.
#[derive(Debug, Default)]
struct Listeners(Mutex<State>);

#[derive(Debug, Default)]
enum State {
    /// No listener has been opened yet, so no threads exist.
    #[default]
    Unused,
    Running {
        transport: Transport,
        /// The state that Kafka request handlers share across all listeners. Only this field and the requests in flight
        /// hold strong references to it.
        server: Arc<ServerState>,
        listeners: Vec<Weak<ListenerState>>,
    },
    /// The broker has closed. Connection tasks may still be ending.
    Ended { listeners: Vec<Weak<ListenerState>> },
}

impl Listeners {
    /// Opens a listener on `address`. The inner `io::Result` carries the operating system's error, such as an address
    /// in use.
    fn listen(&self, builder: &ListenerBuilder, address: SocketAddr) -> Result<std::io::Result<Listener>> {
        let mut state = self.0.lock();
        // Check under the lock, so that a concurrent broker close also stops this listener.
        builder.broker.registry().context().check_open()?;
        if matches!(*state, State::Unused) {
            let transport = match Transport::start(builder.broker.registry().context().request_memory()) {
                Ok(transport) => transport,
                Err(error) => return Ok(Err(error)),
            };
            let served = Arc::new(ServerState::new(&builder.broker, transport.host()));
            *state = State::Running { transport, server: served, listeners: Vec::new() };
        }
        let State::Running { transport, server: served, listeners: doors } = &mut *state else {
            return Err(Error::Closed { what: "the broker" });
        };
        let ListenerBuilder { mut settings, encryption, limits: caps, .. } = builder.clone();
        if settings.pages.is_none() {
            let protocol = protocol_name(settings.sasl.is_some(), encryption.is_on());
            let open = Vec::from_iter(doors.iter().filter_map(Weak::upgrade).filter(|it| !*it.is_shut.borrow()));
            let mut names = (0..).map(|number: u32| format!("{protocol}{LISTENER_NUMBER}{number}"));
            settings.name = names.find(|name| open.iter().all(|it| it.settings.name != *name)).unwrap_or_default();
        }
        let listener = Arc::new(transport.new_listener_state(served, settings, encryption, caps));
        doors.retain(|listener| listener.strong_count() > 0);
        doors.push(Arc::downgrade(&listener));
        let listening = transport.listen(address, &listener);
        if let Ok(address) = &listening
            && builder.settings.pages.is_none()
        {
            let gauge: Weak<ListenerState> = Arc::downgrade(&listener);
            builder.broker.add_port(*address, gauge);
            ClientGroups::start(served);
            if let Some(nodes) = served.nodes() {
                let here = (!address.ip().is_unspecified()).then(|| address.ip().to_canonical().to_string());
                let reached = builder.settings.advertised.clone().map(|(host, port)| (Some(host), port));
                let (host, port) = reached.unwrap_or((here, address.port()));
                nodes.announce(&listener.settings.name, host, port);
            }
        }
        Ok(listening.map(|address| Listener { address, state: listener }))
    }
}

impl BrokerService for Listeners {
    fn stops_slowly(&self) -> bool {
        true
    }

    fn end(&self) {
        let mut state = self.0.lock();
        match std::mem::take(&mut *state) {
            State::Unused => *state = State::Ended { listeners: Vec::new() },
            State::Running { transport, server: served, listeners: doors } => {
                doors.iter().filter_map(Weak::upgrade).for_each(|listener| listener.shut());
                *state = State::Ended { listeners: doors };
                // Dropping the last reference to `served` can drop the broker, which must not happen under the lock.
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
            State::Ended { listeners: doors } => doors.clone(),
            State::Unused | State::Running { .. } => Vec::new(),
        };
        for listener in doors.iter().filter_map(Weak::upgrade) {
            listener.wait_empty(deadline);
        }
    }
}
