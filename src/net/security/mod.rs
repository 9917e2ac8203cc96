//! Authentication and encryption for network connections: SASL, SCRAM, users and TLS.

pub(crate) mod random;
pub(crate) mod scram;
pub(crate) mod sasl;
pub(crate) mod auth_state;
pub(crate) mod users;
#[cfg(feature = "tls")]
pub(crate) mod x509_name;
#[cfg(feature = "tls")]
pub(crate) mod tls;
#[cfg(all(test, feature = "tls"))]
pub(crate) mod test_ca;
