//! [`Broker::connect`]: the builder, and the search for a seed that responds.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::Compression;
use crate::batch::rewrite::Compressor;
use crate::broker::Broker;
use crate::common::config::{TopicCompression, TopicConfig};
use crate::common::error::{Error, Result};
use crate::log::proxy::READ_AHEAD_DEFAULT;
use crate::net::security::sasl::SaslMechanism;
#[cfg(feature = "tls")]
use crate::net::security::tls::Tls;
#[cfg(feature = "client-tls")]
use crate::outbound::config::TlsConfig;
use crate::outbound::tcp::{NO_URL, is_url};
use crate::platform::blocking::Threads;
use crate::platform::time::{Deadline, usable_timeout};
use crate::remote::client::error::{ClientError, Mismatch};
use crate::remote::client::retry::{Retry, timed_out};
use crate::remote::client::sasl::{Credentials, Login};
#[cfg(feature = "client-tls")]
use crate::remote::client::tls::ClientTls;
use crate::remote::connector::{Connector, Settings};
use crate::remote::dial::{API_VERSIONS_FRAME, Security, greet};
use crate::remote::open::open;
use crate::ring::pause_between_polls;

const READ_AHEAD_MAX: u32 = 64 << 20;
const READ_AHEAD_TOTAL_DEFAULT: u64 = 64 << 20;
const CLIENT_ID_BYTES_MAX: usize = 255;
/// The first wait for a seed's response. It doubles with each round, so a hung seed delays the others only briefly.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long seeds that seem to have other security settings are tried again. A broker that is starting can look like that.
const MISMATCH_WAIT: Duration = Duration::from_secs(1);
/// The start of a handshake on a cluster port, with a version that no node has. Every release answers it with the same
/// first four bytes.
const CLUSTER_GREETING: &[u8; 8] = b"HWPR\0\0\0\0";

impl Broker {
    /// Returns a builder for a broker that has no data of its own, and uses the broker or cluster at `seeds` instead. One
    /// reachable seed is enough to discover the rest. A seed is one of these:
    ///
    /// - The address of a [listener](Self::listen), on a single broker or a cluster node. Users, ACLs and quotas apply.
    /// - The address of Apache Kafka, Redpanda or another Kafka broker. What needs Headwater then fails with
    ///   [`Error::Unsupported`].
    ///
    /// The result is an ordinary [`Broker`]. Producers retry without creating duplicates, and consumers prefetch records
    /// and follow the partition leaders. [`docs::kafka`](crate::docs::kafka) shows both sides, with TLS and a user.
    ///
    /// The connection lasts until the broker is closed, or until it and all its topics, producers and consumers are
    /// dropped.
    ///
    /// ```
    /// use headwater::{Broker, Record};
    /// # fn main() -> headwater::Result<()> {
    /// let server = Broker::in_memory()?;
    /// let listener = server.listen("127.0.0.1:0")?;
    ///
    /// let remote = Broker::connect([listener.addr().to_string()]).insecure().open()?;
    /// remote.topic("orders").create()?.producer()?.produce(Record::new("paid 19.90"))?;
    /// assert_eq!(server.topic("orders").open()?.offsets(0)?, 0..1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Differences from a local broker
    ///
    /// - **Topics.** Opening, listing or deleting asks the broker, in a cluster its coordinator. Open handles follow
    ///   changes: at once with Headwater, otherwise within 5 s. Another broker has its own defaults for the settings that
    ///   the program does not choose.
    /// - **Sends.** They are retried without duplicates, with five batches per partition in flight. While 32 MiB are
    ///   unacknowledged, even `produce_nowait` waits. A batch that the broker finds too large is split.
    /// - **Acks.** Once one producer of a topic asks for more than `Acks::Appended`, all of that handle's sends to the
    ///   topic wait for the fsync. Other brokers always get `acks=all`.
    /// - **Reads.** Records are prefetched, up to [`ClusterClientBuilder::read_ahead_total`], and checksummed. If the broker
    ///   has lost records that a consumer has read, as in a restore, the consumer goes back to the first record that
    ///   differs, with [`Alert::LogDiverged`](crate::Alert::LogDiverged).
    /// - **Outages.** A call or poll that makes no progress for [`ClusterClientBuilder::request_timeout`] fails with
    ///   [`Error::Timeout`], which names the last cause. So does a send to a cluster with full disks that was under way
    ///   or has no producer ID yet; other sends fail at once, as full. The handle stays usable. A send that has timed
    ///   out may still be stored.
    /// - **Closing.** `close` waits for the pending sends, and returns the error of the first one that fails.
    /// - **Cluster ID.** A handle stays with the cluster that it first met, and treats an address that leads to another
    ///   as an outage. A conversion and a restore keep the ID. After a forced recovery, or the restart of an in-memory
    ///   broker, connect again.
    /// - **ACLs and quotas.** [`Error::Denied`] comes from the first send or poll, not from `build`. A throttled client
    ///   waits, also with `OnThrottle::Refuse`.
    /// - **Named producers.** Each send first asks the leader for the last sequence number, so send batches. A
    ///   duplicate comes without its offset.
    /// - **Atomic batches.** One is not sent again after a lost response. It fails with a timeout, and may have been
    ///   stored.
    /// - **Other brokers.** Named producers, expected offsets, atomic batches and Headwater's own topic settings fail
    ///   with [`Error::Unsupported`].
    /// - **Local only.** Listeners, pipelines and backups need the broker that has the data. Memory topics stay in the
    ///   client's process.
    /// - **Queues on other brokers.** A queue is a share group there. Setting its `dead_letter`, `visibility_timeout`,
    ///   `max_in_flight` or a `backoff` fails with [`Error::Unsupported`].
    pub fn connect(seeds: impl IntoIterator<Item = impl Into<String>>) -> ClusterClientBuilder {
        ClusterClientBuilder {
            seeds: seeds.into_iter().map(Into::into).collect(),
            encryption: None,
            user: None,
            mechanism: SaslMechanism::ScramSha256,
            client_id: "headwater-rust".into(),
            request_timeout: Duration::from_secs(30),
            read_ahead: READ_AHEAD_DEFAULT,
            read_ahead_total: READ_AHEAD_TOTAL_DEFAULT,
            compression: TopicCompression::Producer,
        }
    }
}

/// A builder for a broker that uses another broker or a cluster. Created by [`Broker::connect`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `open`"]
pub struct ClusterClientBuilder {
    seeds: Vec<String>,
    encryption: Option<Encryption>,
    user: Option<Credentials>,
    mechanism: SaslMechanism,
    client_id: String,
    request_timeout: Duration,
    read_ahead: u32,
    read_ahead_total: u64,
    compression: TopicCompression,
}

#[derive(Clone, Debug)]
enum Encryption {
    None,
    #[cfg(feature = "tls")]
    Identity(Tls),
    #[cfg(feature = "client-tls")]
    Files(TlsConfig),
    /// Files that have been read already. A pipe can be read only once.
    #[cfg(feature = "client-tls")]
    Loaded(ClientTls),
}

/// The argument of [`ClusterClientBuilder::tls`].
#[cfg(feature = "client-tls")]
#[derive(Debug)]
pub struct TlsSettings(Encryption);

#[cfg(feature = "tls")]
impl From<Tls> for TlsSettings {
    fn from(tls: Tls) -> Self {
        Self(Encryption::Identity(tls))
    }
}

#[cfg(feature = "client-tls")]
impl From<TlsConfig> for TlsSettings {
    fn from(tls: TlsConfig) -> Self {
        Self(Encryption::Files(tls))
    }
}

#[cfg(feature = "client-tls")]
#[doc(hidden)]
impl From<ClientTls> for TlsSettings {
    fn from(tls: ClientTls) -> Self {
        Self(Encryption::Loaded(tls))
    }
}

impl ClusterClientBuilder {
    /// Connects with TLS, and verifies that the broker's certificate names its host. `tls` is one of these:
    ///
    /// - A [`TlsConfig`], which trusts the system's certificate authorities or a file, and may have a client certificate.
    ///   It is exported as `connect::TlsConfig`.
    /// - A [`Tls`], for mutual TLS with certificates that can be reloaded.
    #[cfg(feature = "client-tls")]
    pub fn tls(mut self, tls: impl Into<TlsSettings>) -> Self {
        self.encryption = Some(tls.into().0);
        self
    }

    /// Connects without encryption. Use this on a trusted network.
    pub fn insecure(mut self) -> Self {
        self.encryption = Some(Encryption::None);
        self
    }

    /// Logs in as a user, with SCRAM-SHA-256 unless [`sasl_mechanism`](Self::sasl_mechanism) chooses another.
    #[doc(alias = "sasl.username", alias = "login", alias = "password")]
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        let login = Login { user: name.into(), password: password.into(), mechanism: self.mechanism };
        self.user = Some(Credentials::Password(login));
        self
    }

    /// Logs in with a bearer token (SASL OAUTHBEARER) instead of a [user](Self::user). That needs TLS, except on a loopback
    /// address. Kafka brokers can accept tokens; Headwater's listener does not.
    ///
    /// `token` is called for each new connection, and again before a login expires, on any thread. It should cache its token,
    /// and must not use this broker. If it fails, it is called again until the [request timeout](Self::request_timeout).
    ///
    /// ```no_run
    /// let token = || std::fs::read_to_string("/var/run/secrets/kafka/token");
    /// let broker = headwater::Broker::connect(["127.0.0.1:9092"]).insecure().bearer_token(token).open()?;
    /// # Ok::<(), headwater::Error>(())
    /// ```
    #[doc(alias = "OAUTHBEARER", alias = "oauth")]
    pub fn bearer_token<E: Display>(mut self, token: impl Fn() -> Result<String, E> + Send + Sync + 'static) -> Self {
        self.user = Some(Credentials::Token(Arc::new(move || token().map_err(|error| error.to_string()))));
        self
    }

    /// Compresses the batches of all producers with this codec before they are sent to a listener. A batch that would not get
    /// smaller is sent as it is, and so are those of named producers and conditional sends. Default: no compression.
    ///
    /// The topic's `max.message.bytes` then applies to the compressed size of a record of up to 32 MiB.
    #[doc(alias = "compression.type")]
    pub fn compression(mut self, codec: TopicCompression) -> Self {
        self.compression = codec;
        self
    }

    /// Sets the mechanism with which the [user](Self::user) logs in. PLAIN needs TLS, except on a loopback address.
    #[doc(alias = "sasl.mechanism")]
    pub fn sasl_mechanism(mut self, mechanism: SaslMechanism) -> Self {
        self.mechanism = mechanism;
        self
    }

    /// Sets the name by which quotas and metrics know this client. Default: `headwater-rust`; at most 255 bytes.
    #[doc(alias = "client.id")]
    pub fn client_id(mut self, id: impl Into<String>) -> Self {
        self.client_id = id.into();
        self
    }

    /// Sets how long an operation is retried before it times out. Applies to opening, sends, administrative changes, and
    /// consumers whose partition is unavailable. Default: 30 seconds.
    ///
    /// The minimum is 1 ms.
    #[doc(alias = "delivery.timeout.ms")]
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// Sets how many bytes are prefetched per partition for a consumer. The same amount may also be in flight, and a
    /// larger batch is always fetched whole. Default: 1 MiB; maximum: 64 MiB.
    #[doc(alias = "max.partition.fetch.bytes")]
    pub fn read_ahead(mut self, bytes: u32) -> Self {
        self.read_ahead = bytes;
        self
    }

    /// Sets how many bytes are prefetched from a listener for all consumers together. Default: 64 MiB; minimum: 1 byte.
    ///
    /// A consumer that has nothing left to read may exceed the limit by one response of each broker, so it is never starved by
    /// the others.
    #[doc(alias = "fetch.max.bytes", alias = "queued.max.messages.kbytes")]
    pub fn read_ahead_total(mut self, bytes: u64) -> Self {
        self.read_ahead_total = bytes;
        self
    }

    /// Connects to the broker.
    ///
    /// # Errors
    /// - [`Error::Timeout`], with the cause, if no seed responds.
    /// - [`Error::Authentication`] if the broker needs other TLS or SASL settings, or rejects the password.
    /// - [`Error::InvalidConfig`] if there are no seeds, a seed is a cluster port, neither `tls` nor `insecure` was called, or a setting is out of
    ///   range. [`Error::Io`] if a certificate cannot be read.
    pub fn open(mut self) -> Result<Broker> {
        self.request_timeout = usable_timeout("request_timeout", self.request_timeout)?;
        let settings = self.settings()?;
        open(first_responding(&settings)?)
    }

    /// Connects to the cluster asynchronously; see [`open`](Self::open). This method is cancel-safe.
    ///
    /// # Errors
    /// Returns the same errors as [`open`](Self::open).
    pub async fn open_async(self) -> Result<Broker> {
        Threads::ALLOWED.unblock(move || self.open()).await
    }

    fn settings(&self) -> Result<Settings> {
        let Some(first) = self.seeds.first() else {
            return Err(refusal("seeds", "none", "give the address of at least one broker"));
        };
        if self.seeds.iter().any(|seed| is_url(seed)) {
            // A URL may have a password.
            return Err(refusal("seeds", "a URL", NO_URL));
        }
        let Some(_encryption) = &self.encryption else {
            let limit = "no security is configured for the connection; call `tls`, or `insecure` on a trusted network";
            return Err(refusal("cluster", first, limit));
        };
        if !(1..=READ_AHEAD_MAX).contains(&self.read_ahead) {
            return Err(refusal("read_ahead", &self.read_ahead.to_string(), "must be from 1 byte to 64 MiB"));
        }
        if self.read_ahead_total == 0 {
            return Err(refusal("read_ahead_total", "0", "must be at least 1 byte"));
        }
        if self.client_id.len() > CLIENT_ID_BYTES_MAX {
            return Err(refusal("client_id", &format!("{:.40}…", self.client_id), "must have at most 255 bytes"));
        }
        let security = Security {
            #[cfg(feature = "client-tls")]
            tls: match _encryption {
                Encryption::None => None,
                #[cfg(feature = "tls")]
                Encryption::Identity(tls) => Some(Arc::new({
                    let tls = tls.clone();
                    move || ClientTls::from_config(tls.client_config())
                })),
                Encryption::Loaded(tls) => Some(Arc::new({
                    let tls = tls.clone();
                    move || tls.clone()
                })),
                Encryption::Files(config) => Some(Arc::new({
                    let tls = ClientTls::load(config)?;
                    move || tls.clone()
                })),
            },
            login: self.user.clone().map(|credentials| match credentials {
                Credentials::Password(login) => Credentials::Password(Login { mechanism: self.mechanism, ..login }),
                token @ Credentials::Token(_) => token,
            }),
        };
        let (seeds, client_id, request_timeout) = (self.seeds.clone(), self.client_id.clone(), self.request_timeout);
        let (read_ahead, read_ahead_total) = (self.read_ahead as usize, self.read_ahead_total);
        let compressor = Compressor::of(&TopicConfig { compression: self.compression, ..TopicConfig::default() });
        let codec = compressor.map_or(Compression::None, |compressor| compressor.codec);
        Ok(Settings { seeds, security, client_id, request_timeout, read_ahead, read_ahead_total, codec })
    }
}

fn refusal(setting: &'static str, value: &str, limit: &str) -> Error {
    Error::InvalidConfig { setting, value: value.into(), limit: limit.into() }
}

/// Tries the seeds until one responds.
fn first_responding(settings: &Settings) -> Result<Connector> {
    let deadline = Deadline::after(settings.request_timeout);
    let mut retry = Retry::until(deadline);
    let mut mismatch_deadline = Deadline::never();
    loop {
        let mut cause = None;
        for seed in &settings.seeds {
            let left = deadline.left().unwrap_or_default();
            if left.is_zero() && cause.is_some() {
                break;
            }
            let timeout = left.min(PROBE_TIMEOUT * (1 << retry.failures().min(4))).max(Duration::from_millis(100));
            match Connector::probe(settings, seed, timeout) {
                Ok(connector) => return Ok(connector),
                // A cluster port closes the connection at a Kafka request, which looks like one of these.
                Err(ClientError::Mismatch { mismatch: Mismatch::NoResponse | Mismatch::WantsCertificate, .. })
                    if is_cluster_port(settings, seed, timeout) =>
                {
                    let limit = "this is a cluster port, which serves only nodes; give the address of the node's Kafka listener";
                    return Err(refusal("seeds", seed, limit));
                }
                Err(ClientError::Mismatch { address, mismatch: Mismatch::NoResponse | Mismatch::NoHandshake })
                    if !has_server(seed, timeout) =>
                {
                    let closed = io::Error::other(
                        "it was closed without a response, as at the broker's connection limit, or by a proxy",
                    );
                    cause = cause.or(Some(ClientError::io(&address, closed)));
                }
                // An error from a seed that has responded says more than a connection error.
                Err(error @ ClientError::Io { .. }) => cause = cause.or(Some(error)),
                Err(error) => cause = Some(error),
            }
        }
        let cause = cause.expect("there is a seed");
        if matches!(cause, ClientError::Mismatch { .. }) {
            mismatch_deadline = mismatch_deadline.earlier(Deadline::after(MISMATCH_WAIT));
        } else {
            mismatch_deadline = Deadline::never();
        }
        if let ClientError::Io { address, source } = &cause
            && source.kind() == io::ErrorKind::InvalidInput
        {
            return Err(refusal("seeds", address, &format!("{source}; give a host and a port")));
        }
        if !cause.may_pass() || mismatch_deadline.left().is_none() {
            return Err(settings.error(cause));
        }
        let pause = |time| {
            pause_between_polls(time);
            true
        };
        if retry.back_off(pause).is_err() {
            // A mismatch says more than the timeout.
            if matches!(cause, ClientError::Mismatch { .. }) {
                return Err(settings.error(cause));
            }
            return Err(timed_out("connecting to the broker", settings.request_timeout, &cause));
        }
    }
}

fn is_cluster_port(settings: &Settings, seed: &str, timeout: Duration) -> bool {
    let answer = settings.security.dial(seed, timeout).and_then(|mut it| greet(&mut it, CLUSTER_GREETING));
    answer.is_ok_and(|magic| CLUSTER_GREETING.starts_with(&magic))
}

/// Returns whether a server is behind `seed`: a broker or a cluster port without TLS answers, and one with TLS sends an alert.
/// A port forwarder whose broker is starting closes the connection without a byte.
fn has_server(seed: &str, timeout: Duration) -> bool {
    let dial = || Security::default().dial(seed, timeout);
    [API_VERSIONS_FRAME, CLUSTER_GREETING].iter().any(|it| dial().and_then(|mut stream| greet(&mut stream, it)).is_ok())
}
