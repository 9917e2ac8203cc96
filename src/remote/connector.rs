//! The source of logged-in clients of a remote broker, with the retry loop and the translation of their errors.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::dial::Security;
use super::health::NodeHealth;
use crate::batch::Compression;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::error::{Error, Result};
use crate::common::release::PREVIOUS_RELEASE;
use crate::common::sorted::CompactSort;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Deadline;
use crate::remote::client::error::{ClientError, Mismatch};
use crate::remote::client::retry::timed_out;
use crate::remote::client::sasl::Credentials;
use crate::remote::client::{Client, Dial, KnownCluster, Retry, RetryEnd};
use crate::ring::Notify;
use crate::wire::native::NativeRequest;
use crate::wire::protocol::error_code;

/// The shortest wait for one response, unless the whole request has less time.
const ATTEMPT_MIN: Duration = Duration::from_secs(5);
/// The longest wait for the nodes of a Kafka cluster to show a change.
const PROPAGATION_WAIT: Duration = Duration::from_secs(2);
/// The most idle clients that are kept for later calls.
const POOLED_MAX: usize = 4;

/// The settings of a connection to a remote broker.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) seeds: Vec<String>,
    pub(crate) security: Security,
    pub(crate) client_id: String,
    pub(crate) request_timeout: Duration,
    /// The number of bytes that are prefetched per partition for a reader.
    pub(crate) read_ahead: usize,
    /// The number of bytes that are prefetched for all readers together.
    pub(crate) read_ahead_total: u64,
    pub(crate) codec: Compression,
}

impl Settings {
    /// Translates the error of a request.
    pub(crate) fn error(&self, error: ClientError) -> Error {
        use error_code::{
            CLUSTER_AUTHORIZATION_FAILED, GROUP_AUTHORIZATION_FAILED, SASL_AUTHENTICATION_FAILED,
            TOPIC_AUTHORIZATION_FAILED, TRANSACTIONAL_ID_AUTHORIZATION_FAILED, UNKNOWN_SERVER_ERROR,
            UNSUPPORTED_VERSION,
        };
        let denied = |resource| Error::Denied { principal: self.principal(), operation: "this operation", resource };
        let text = error.to_string();
        match (error.code(), error) {
            // A node that is joining its cluster has another ID at first, so this is retried like an outage.
            (_, error @ ClientError::Mismatch { mismatch: Mismatch::Cluster { .. }, .. }) => {
                timed_out("a request to the broker", self.request_timeout, &error)
            }
            (Some(SASL_AUTHENTICATION_FAILED), _) | (_, ClientError::Mismatch { .. }) => {
                Error::Authentication { what: text }
            }
            (Some(CLUSTER_AUTHORIZATION_FAILED), _) => denied(Resource::CLUSTER.to_string()),
            (
                Some(TOPIC_AUTHORIZATION_FAILED | GROUP_AUTHORIZATION_FAILED | TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
                ClientError::Refused { what, .. },
            ) => denied(what),
            (Some(UNSUPPORTED_VERSION), _) => Error::Unsupported { what: text },
            (_, error) if error.is_too_large() => Error::InvalidRecord { what: text },
            (_, error) if error.may_pass() => timed_out("a request to the broker", self.request_timeout, &error),
            (code, _) => Error::Rejected { code: code.unwrap_or(UNKNOWN_SERVER_ERROR), what: text },
        }
    }

    fn principal(&self) -> String {
        match &self.security.login {
            Some(Credentials::Password(login)) => format!("User:{}", login.user),
            Some(Credentials::Token(_)) | None => "this client".into(),
        }
    }
}

/// The node that gets a Native request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    Any,
    Coordinator,
    Node(i32),
}

/// A cloneable source of clients of one remote broker or cluster. It holds no [`Broker`](crate::Broker).
#[derive(Clone)]
pub(crate) struct Connector(Arc<Inner>);

struct Inner {
    settings: Settings,
    /// Whether the node that got the newest connection has the Native API. An upgrade or a replacement of the broker
    /// breaks the connections, so the next one renews this.
    is_headwater: AtomicBool,
    cluster: Arc<KnownCluster>,
    closing: Arc<Closing>,
    health: Arc<NodeHealth>,
    /// The addresses at which a new client looks for a broker, the most promising first. No other lock is taken while
    /// this one or the next is held.
    addresses: Mutex<Vec<String>>,
    pool: Mutex<Vec<Client>>,
}

/// The signal that ends the waits of a connector and its clients.
struct Closing {
    is_closed: AtomicBool,
    closed: Notify,
}

impl Closing {
    fn is_closed(&self) -> bool {
        // Relaxed: the flag publishes no other memory.
        self.is_closed.load(Ordering::Relaxed)
    }

    fn pause(&self, time: Duration) -> bool {
        self.closed.wait_without_spinning(Deadline::after(time), || self.is_closed().then_some(())).is_none()
    }
}

impl Connector {
    /// Connects to the broker at `seed` once, and waits at most `timeout` for each response.
    ///
    /// # Errors
    /// The reason why `seed` is not a Kafka listener that accepts this client.
    pub(crate) fn probe(settings: &Settings, seed: &str, timeout: Duration) -> Result<Self, ClientError> {
        let this = Self(Arc::new(Inner {
            settings: settings.clone(),
            is_headwater: AtomicBool::new(false),
            cluster: Arc::default(),
            closing: Arc::new(Closing { is_closed: AtomicBool::new(false), closed: Notify::new() }),
            health: NodeHealth::new(&settings.security),
            pool: Mutex::default(),
            addresses: Mutex::new(vec![seed.into()]),
        }));
        this.try_client(timeout)?;
        Ok(this)
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.0.settings
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.0.settings.request_timeout
    }

    /// Returns how long a client waits for one response. That leaves time to try another node if the first one hangs.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        (self.request_timeout() / 2).max(self.request_timeout().min(ATTEMPT_MIN))
    }

    /// Returns whether the broker has the Native API.
    pub(crate) fn is_headwater(&self) -> bool {
        // Relaxed: the flag publishes no other memory.
        self.0.is_headwater.load(Ordering::Relaxed)
    }

    /// Fails with [`Error::Unsupported`] unless the broker is Headwater.
    pub(crate) fn require_headwater(&self, what: &str) -> Result<()> {
        if self.is_headwater() {
            return Ok(());
        }
        let seeds = self.0.settings.seeds.join(", ");
        let what = format!(
            "{what} needs a Headwater broker, and the one at {seeds} is another kind, or older than release {PREVIOUS_RELEASE}"
        );
        Err(Error::Unsupported { what })
    }

    /// Makes the clients' waits and all later calls fail.
    pub(super) fn close(&self) {
        // Relaxed: `notify_all` provides the fence for the waiters.
        self.0.closing.is_closed.store(true, Ordering::Relaxed);
        self.0.closing.closed.notify_all();
        self.0.pool.lock().clear();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.closing.is_closed()
    }

    /// Sleeps for `time`. Returns `false`, as soon as that is so, if the connector is closed.
    pub(crate) fn pause(&self, time: Duration) -> bool {
        self.0.closing.pause(time)
    }

    /// Returns a new client of any node, and retries until the request timeout. It waits at least 5 s for a response.
    ///
    /// # Errors
    /// The errors of [`call`](Self::call).
    pub(crate) fn client(&self) -> Result<Client> {
        let timeout = self.attempt_timeout().max(ATTEMPT_MIN);
        self.repeat("connecting to the broker", Deadline::after(self.request_timeout()), || self.try_client(timeout))
    }

    /// Tries once to connect a new client to any node. The client waits `timeout` for each response.
    pub(crate) fn try_client(&self, timeout: Duration) -> Result<Client, ClientError> {
        let mut addresses = self.0.addresses.lock().clone();
        addresses.compact_sort_by_key(|address| self.0.health.is_avoided(address));
        let mut client = self.0.connect(addresses.clone(), timeout)?;
        addresses.iter().take_while(|tried| *tried != client.address_of(None)).for_each(|it| self.prefer_others(it));
        // Relaxed: the flag publishes no other memory.
        self.0.is_headwater.store(client.is_headwater()?, Ordering::Relaxed);
        self.learn_addresses(&client);
        Ok(client)
    }

    /// Tries once to connect a new client whose bootstrap node is the one at `address`.
    pub(crate) fn try_client_at(&self, address: &str, timeout: Duration) -> Result<Client, ClientError> {
        self.0.connect(vec![address.into()], timeout)
    }

    /// Notes the nodes that `client` knows, so that new clients find the cluster after its seeds are gone.
    ///
    /// The known ones keep their order. A node without a quorum still serves `client`, and must not become the first choice again.
    pub(crate) fn learn_addresses(&self, client: &Client) {
        let mut addresses = client.addresses();
        if addresses.len() > 1 {
            self.0.health.allow_giving_up();
        }
        let mut known = self.0.addresses.lock();
        // A cluster lists only its running nodes. Keep the others while it lists a single one, which may be the next to go.
        let earlier = if addresses.len() > 1 { &[][..] } else { &known[..] };
        for address in self.0.settings.seeds.iter().chain(earlier) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses.compact_sort_by_key(|address| known.iter().position(|it| it == address).unwrap_or(usize::MAX));
        *known = addresses;
    }

    /// Runs `work` once with a pooled client.
    pub(crate) fn attempt<T>(
        &self,
        work: impl FnOnce(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let pooled = self.0.pool.lock().pop().filter(|client| !self.0.health.is_avoided(client.address_of(None)));
        let mut client = pooled.map_or_else(|| self.try_client(self.attempt_timeout()), Ok)?;
        let outcome = work(&mut client);
        match &outcome {
            Err(ClientError::Io { address, .. } | ClientError::Mismatch { address, .. }) => {
                self.prefer_others(address);
                // The other pooled clients may use that address too.
                self.0.pool.lock().clear();
                return outcome;
            }
            // The client may remember the APIs of a broker that has since been upgraded or replaced. It rejects the request
            // without sending it, so it would never notice that its connection is closed.
            Err(error) if error.is_unsupported() && self.is_headwater() => {
                self.0.pool.lock().clear();
                return outcome;
            }
            // The client's bootstrap node may be cut off from its cluster, so the next client starts with another.
            Err(error) if error.may_pass() => {
                self.prefer_others(client.address_of(None));
                if self.0.addresses.lock().len() > 1 {
                    return outcome;
                }
                client.forget_leaders();
                let _ = client.refresh_metadata(Some(&[]));
            }
            _ => {}
        }
        let mut pool = self.0.pool.lock();
        if pool.len() < POOLED_MAX && !self.is_closed() {
            pool.push(client);
        }
        outcome
    }

    /// Runs `work` with a pooled client, and repeats it after an error that may pass.
    ///
    /// # Errors
    /// [`Error::Timeout`] with the last cause after the request timeout, or the [translation](Self::error) of an error
    /// that will not pass.
    pub(crate) fn call<T>(
        &self,
        what: &'static str,
        mut work: impl FnMut(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T> {
        self.repeat(what, Deadline::after(self.request_timeout()), || self.attempt(&mut work))
    }

    /// Runs `work` like [`call`](Self::call), but with the caller's client and until `deadline`.
    pub(crate) fn retry<T>(
        &self,
        client: &mut Client,
        what: &'static str,
        deadline: Deadline,
        mut work: impl FnMut(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T> {
        let mut has_failed = false;
        self.repeat(what, deadline, || {
            if std::mem::replace(&mut has_failed, true) {
                self.redirect(client);
            }
            work(client)
        })
    }

    /// Makes new clients try `address` last.
    pub(crate) fn prefer_others(&self, address: &str) {
        // The sort is stable.
        self.0.addresses.lock().compact_sort_by_key(|known| known == address);
    }

    /// Prepares `client` for a retry like [`Client::look_elsewhere`], with all addresses that the connector knows.
    pub(crate) fn redirect(&self, client: &mut Client) {
        client.set_seeds(self.0.addresses.lock().clone());
        client.look_elsewhere();
    }

    fn repeat<T>(
        &self,
        what: &'static str,
        deadline: Deadline,
        mut attempt: impl FnMut() -> Result<T, ClientError>,
    ) -> Result<T> {
        let mut retry = Retry::until(deadline);
        while !self.is_closed() {
            let error = match attempt() {
                Ok(done) => return Ok(done),
                Err(error) if !error.may_pass() => return Err(self.error(error)),
                Err(error) => error,
            };
            if retry.back_off(|time| self.pause(time)) == Err(RetryEnd::Exhausted) {
                return Err(self.timed_out(what, &error));
            }
        }
        Err(Error::Closed { what: "the broker" })
    }

    /// Waits for about 2 s at most until each known node of a Kafka cluster `shows` an acknowledged change. The nodes learn
    /// of it one by one, so the next call could otherwise miss it. A node that fails is not waited for.
    pub(super) fn await_nodes(&self, mut shows: impl FnMut(&mut Client) -> Result<bool, ClientError>) {
        if self.is_headwater() {
            return;
        }
        let deadline = Deadline::after(PROPAGATION_WAIT);
        let (addresses, timeout) = (self.0.addresses.lock().clone(), PROPAGATION_WAIT / 2);
        for address in addresses.iter().filter(|address| !self.0.health.is_avoided(address)) {
            let Some(Ok(mut client)) = deadline.left().map(|_| self.try_client_at(address, timeout)) else { continue };
            let mut retry = Retry::until(deadline);
            while matches!(shows(&mut client), Ok(false)) && retry.back_off(|time| self.pause(time)).is_ok() {}
        }
    }

    /// Sends a Native request, and repeats it like [`call`](Self::call).
    ///
    /// # Errors
    /// The broker's error, [`Error::Unsupported`] if it is not Headwater, or the errors of [`call`](Self::call).
    pub(crate) fn native<R: DeserializeOwned>(
        &self,
        what: &'static str,
        target: Target,
        request: &NativeRequest,
    ) -> Result<R> {
        self.require_headwater(what)?;
        self.call(what, |client| ask(client, target, request))?
    }

    /// Translates the error of a request.
    pub(crate) fn error(&self, error: ClientError) -> Error {
        if self.is_closed() { Error::Closed { what: "the broker" } } else { self.0.settings.error(error) }
    }

    /// Returns the error for an operation whose retries have all failed, the last one with `cause`.
    pub(crate) fn timed_out(&self, what: &'static str, cause: &ClientError) -> Error {
        timed_out(what, self.request_timeout(), cause)
    }

    /// Returns the error for a missing permission.
    pub(crate) fn denied(&self, operation: Operation, resource: &Resource<'_>) -> Error {
        Error::Denied {
            principal: self.0.settings.principal(),
            operation: operation.as_str(),
            resource: resource.to_string(),
        }
    }
}

/// Sends a Native request once. An answer from a node that is not the coordinator becomes an error that may pass.
pub(crate) fn ask<R: DeserializeOwned>(
    client: &mut Client,
    target: Target,
    request: &NativeRequest,
) -> Result<Result<R>, ClientError> {
    let node = match target {
        Target::Any => None,
        Target::Coordinator => client.controller(),
        Target::Node(node) => Some(node),
    };
    match client.native(node, request)? {
        Err(Error::NotCoordinator { what }) => Err(ClientError::refused(error_code::NOT_COORDINATOR, None, what)),
        reply => Ok(reply),
    }
}

impl Inner {
    fn connect(&self, addresses: Vec<String>, timeout: Duration) -> Result<Client, ClientError> {
        let Settings { security, client_id, .. } = &self.settings;
        let (dialer, closing, health) = (security.clone(), Arc::clone(&self.closing), Arc::clone(&self.health));
        let dial: Dial = Box::new(move |address, timeout| {
            if closing.is_closed() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            let watched = || (Arc::clone(&closing), Arc::clone(&health), address.to_owned());
            let (closing, health, node) = watched();
            let is_alive = Box::new(move || !closing.is_closed() && !health.fails_probes(&node));
            let (closing, health, node) = watched();
            dialer.dial_watched(address, timeout, move || closing.is_closed() || health.is_hung(&node), is_alive)
        });
        let mut client =
            Client::connect_to(Arc::clone(&self.cluster), client_id, timeout, addresses, dial, security.login.clone())?;
        let closing = Arc::clone(&self.closing);
        client.obey_throttling(move |time| _ = closing.pause(time));
        Ok(client)
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("seeds", &self.0.settings.seeds).finish_non_exhaustive()
    }
}
