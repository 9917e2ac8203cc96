//! Authentication and encryption for network connections: SASL, SCRAM, users and TLS.

pub(crate) mod random;
pub(crate) mod scram;
pub(crate) mod revocation;
#[cfg_attr(not(feature = "listener"), allow(unreachable_pub, reason = "only the listener exports these items"))]
pub(crate) mod sasl;
#[cfg(feature = "listener")]
pub(crate) mod auth_state;
pub(crate) mod users;
#[cfg(feature = "tls")]
pub(crate) mod x509_name;
#[cfg(feature = "tls")]
pub(crate) mod tls;
#[cfg(all(test, feature = "tls"))]
pub(crate) mod test_ca;
