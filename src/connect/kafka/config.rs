//! The addresses and security settings of a remote cluster.

use std::time::Duration;

use crate::common::types::TopicName;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::secret::Secret;
use crate::net::security::sasl::SaslMechanism;
use crate::outbound::config::TlsConfig;
use crate::remote::client::CLIENT_ID;

/// The default of Kafka's `request.timeout.ms`.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The limits of the timeout. A transaction may take twice as long, and Kafka allows it 15 minutes by default.
const TIMEOUT_MIN: Duration = Duration::from_millis(100);
const TIMEOUT_MAX: Duration = Duration::from_secs(450);
/// The longest client ID, and the longest prefix of a transactional ID, in bytes.
pub(super) const ID_LEN_MAX: usize = 255;

/// How to reach a Kafka cluster.
///
/// ```
/// use headwater::SaslMechanism;
/// use headwater::connect::kafka::KafkaConfig;
/// use headwater::connect::{Secret, TlsConfig};
///
/// let config = KafkaConfig::new(["kafka-1.example:9093", "kafka-2.example:9093"])
///     .tls(TlsConfig::new().ca_file("ca.pem"))
///     .sasl(SaslMechanism::ScramSha512, "gateway-7", Secret::file("secrets/kafka"));
/// config.validate()?;
/// # Ok::<(), headwater::connect::ConnectorError>(())
/// ```
#[derive(Clone, Debug)]
pub struct KafkaConfig {
    pub(super) brokers: Vec<String>,
    pub(super) tls: Option<TlsConfig>,
    pub(super) sasl: Option<(SaslMechanism, String, Secret)>,
    pub(super) client_id: String,
    pub(super) timeout: Duration,
}

impl KafkaConfig {
    /// Creates a configuration with the bootstrap addresses `brokers`, each `HOST:PORT` or a comma-separated list of
    /// those. A cluster of one node is reached at its bootstrap address, whatever address it advertises.
    pub fn new(brokers: impl IntoIterator<Item: ToString>) -> Self {
        let split = |list: String| list.split(',').map(|address| address.trim().to_owned()).collect::<Vec<_>>();
        let brokers = brokers.into_iter().flat_map(|list| split(list.to_string())).collect();
        Self { brokers, tls: None, sasl: None, client_id: CLIENT_ID.into(), timeout: TIMEOUT }
    }

    /// Connects with TLS, and verifies each broker's certificate and host name. Needs the feature `client-tls`.
    #[must_use]
    pub fn tls(mut self, tls: TlsConfig) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Logs in as `user`. [`SaslMechanism::Plain`] sends the password itself, so it needs TLS or a loopback address.
    #[must_use]
    pub fn sasl(mut self, mechanism: SaslMechanism, user: impl Into<String>, password: Secret) -> Self {
        self.sasl = Some((mechanism, user.into(), password));
        self
    }

    /// Sets the `client.id`, which brokers use for quotas and logs. Default: `headwater`.
    #[must_use]
    pub fn client_id(mut self, client_id: impl Into<String>) -> Self {
        self.client_id = client_id.into();
        self
    }

    /// Sets how long a broker may be silent before the connection counts as lost, from 100 ms to 450 s. A transaction may
    /// take twice as long. Raise it for a link that needs longer than this for 5 MB. Default: 30 s.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Checks the settings, without I/O.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] with the setting that is wrong.
    pub fn validate(&self) -> Result<(), ConnectorError> {
        let problem = if self.brokers.is_empty() {
            "no broker address is given; use HOST:PORT, such as localhost:9092".into()
        } else if self.brokers.iter().any(|address| address.contains('@')) {
            "a broker address must not have a user or password; use HOST:PORT, and the option `sasl`".into()
        } else if let Some(address) = self.brokers.iter().find(|address| host_and_port(address).is_none()) {
            format!("invalid broker address {address:?}; use HOST:PORT, such as localhost:9092 or [::1]:9092")
        } else if !(TIMEOUT_MIN..=TIMEOUT_MAX).contains(&self.timeout) {
            format!("the timeout is {:?}; it must be from {TIMEOUT_MIN:?} to {TIMEOUT_MAX:?}", self.timeout)
        } else if self.client_id.len() > ID_LEN_MAX {
            format!("the client ID has {} bytes; the limit is {ID_LEN_MAX}", self.client_id.len())
        } else {
            return Ok(());
        };
        Err(ConnectorError::Fatal(problem))
    }
}

/// Splits `HOST:PORT`, and removes the brackets around an IPv6 host.
pub(super) fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_valid = !host.is_empty() && !host.contains(['/', ' ']) && (bracketed.is_some() || !host.contains(':'));
    Some((bracketed.unwrap_or(host), port.parse().ok()?)).filter(|_| is_valid)
}

/// Parses the name of a topic on either side.
pub(super) fn topic_name(name: &str) -> Result<TopicName, ConnectorError> {
    TopicName::new_for_users(name).map_err(ConnectorError::fatal)
}
