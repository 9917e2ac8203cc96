//! SASL as a port is set up for it: in which ways clients may say who they are, and for how long that holds.

use std::fmt;
use std::time::Duration;

use crate::net::security::scram::ScramHash;

/// How clients log in at a port: with the names and passwords of [`Broker::users`](crate::Broker::users). With the
/// feature `network`.
///
/// ```
/// use headwater::{Broker, Sasl};
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// broker.users().add("billing", "correct horse battery staple")?;
/// // security.protocol=SASL_PLAINTEXT, sasl.mechanism=SCRAM-SHA-256
/// let port = broker.port().sasl(Sasl::scram()).listen("127.0.0.1:0")?;
///
/// // A password that is sent as it is needs TLS.
/// let refusal = broker.port().sasl(Sasl::scram().and_plain()).listen("127.0.0.1:0").unwrap_err();
/// assert_eq!(refusal.kind(), "invalid_config");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sasl {
    pub(crate) mechanisms: Vec<SaslMechanism>,
    pub(crate) session_lifetime: Option<Duration>,
}

impl Sasl {
    /// By SCRAM-SHA-256 and SCRAM-SHA-512: the client proves that it knows its password, and does not say it. Both sides
    /// prove it, so a client notices a server that is another's.
    pub fn scram() -> Self {
        Self { mechanisms: vec![SaslMechanism::ScramSha256, SaslMechanism::ScramSha512], session_lifetime: None }
    }

    /// By PLAIN too, for clients that know no better: the password is sent as it is. So the port must have TLS, or be
    /// [allowed](crate::PortBuilder::allow_insecure) to do without.
    pub fn and_plain(mut self) -> Self {
        if !self.mechanisms.contains(&SaslMechanism::Plain) {
            self.mechanisms.push(SaslMechanism::Plain);
        }
        self
    }

    /// How long a login holds; a connection on which the client has not logged in again by then is closed when it is next
    /// used. Clients since Kafka 2.2 do it by themselves. Default: as long as the connection lasts. In that time a user
    /// who was removed stays in.
    #[doc(alias = "connections.max.reauth.ms")]
    pub fn session_lifetime(mut self, lifetime: Duration) -> Self {
        self.session_lifetime = Some(lifetime);
        self
    }
}

/// A way to log in.
///
/// ```
/// assert_eq!(headwater::SaslMechanism::ScramSha256.to_string(), "SCRAM-SHA-256");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum SaslMechanism {
    /// Name and password, as they are.
    Plain,
    /// Proof of a password by SHA-256.
    ScramSha256,
    /// Proof of a password by SHA-512.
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

    /// `None` where the password itself is said.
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
