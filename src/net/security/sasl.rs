//! The SASL settings of a listener: the enabled mechanisms and the session lifetime.

use std::fmt;
use std::time::Duration;

use crate::net::security::scram::ScramHash;

/// The SASL settings of a listener. Clients log in with the names and passwords in
/// [`Broker::users`](crate::Broker::users). Needs the feature `listener`.
///
/// An unauthenticated client can send only ApiVersions and SASL requests, of at most 64 KiB each, and must authenticate
/// within the listener's [frame timeout](crate::ListenerBuilder::frame_timeout). A wrong password and an unknown user
/// get the same response after the same delay of 100 ms, and the broker then closes the connection.
/// [`ListenerMetrics::denied`](crate::ListenerMetrics::denied) counts these failures. The broker hashes one PLAIN
/// password at a time, so a flood of attempts uses at most one core.
///
/// ```
/// use headwater::{Broker, Sasl};
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// broker.users().add("billing", "correct horse battery staple")?;
/// // security.protocol=SASL_PLAINTEXT, sasl.mechanism=SCRAM-SHA-256
/// let port = broker.port().sasl(Sasl::scram()).listen("127.0.0.1:0")?;
///
/// // PLAIN sends the password in clear text, so it needs TLS.
/// let refusal = broker.port().sasl(Sasl::scram().and_plain()).listen("127.0.0.1:0").unwrap_err();
/// assert_eq!(refusal.kind(), "invalid_config");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(not(feature = "listener"), allow(dead_code))]
pub struct Sasl {
    pub(crate) mechanisms: Vec<SaslMechanism>,
    pub(crate) session_lifetime: Option<Duration>,
}

impl Sasl {
    /// Enables SCRAM-SHA-256 and SCRAM-SHA-512. The client proves that it knows the password without sending it. The
    /// server also authenticates itself, so the client detects an impostor.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub fn scram() -> Self {
        Self { mechanisms: vec![SaslMechanism::ScramSha256, SaslMechanism::ScramSha512], session_lifetime: None }
    }

    /// Also enables PLAIN, for clients without SCRAM support. PLAIN sends the password in clear text, so the listener
    /// needs TLS or [`allow_insecure`](crate::ListenerBuilder::allow_insecure).
    #[cfg(feature = "listener")]
    pub fn and_plain(mut self) -> Self {
        if !self.mechanisms.contains(&SaslMechanism::Plain) {
            self.mechanisms.push(SaslMechanism::Plain);
        }
        self
    }

    /// Sets how long a login is valid. A connection that has not re-authenticated by then is closed at its next
    /// request. Clients since Kafka 2.2 re-authenticate automatically. Minimum: 1 ms. Default: unlimited.
    #[doc(alias = "connections.max.reauth.ms")]
    #[cfg(feature = "listener")]
    pub fn session_lifetime(mut self, lifetime: Duration) -> Self {
        self.session_lifetime = Some(lifetime);
        self
    }
}

/// A SASL authentication mechanism.
///
/// ```
/// assert_eq!(headwater::SaslMechanism::ScramSha256.to_string(), "SCRAM-SHA-256");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum SaslMechanism {
    /// `PLAIN`: the client sends its name and password in clear text.
    Plain,
    /// `SCRAM-SHA-256`: a challenge-response login that does not send the password.
    ScramSha256,
    /// `SCRAM-SHA-512`: a challenge-response login that does not send the password.
    ScramSha512,
}

impl SaslMechanism {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::ScramSha256 => "SCRAM-SHA-256",
            Self::ScramSha512 => "SCRAM-SHA-512",
        }
    }

    /// Returns the mechanism's SCRAM hash, or `None` for PLAIN.
    pub(crate) fn scram_hash(self) -> Option<ScramHash> {
        match self {
            Self::Plain => None,
            Self::ScramSha256 => Some(ScramHash::Sha256),
            Self::ScramSha512 => Some(ScramHash::Sha512),
        }
    }
}

impl From<ScramHash> for SaslMechanism {
    fn from(hash: ScramHash) -> Self {
        match hash {
            ScramHash::Sha256 => Self::ScramSha256,
            ScramHash::Sha512 => Self::ScramSha512,
        }
    }
}

impl fmt::Display for SaslMechanism {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
