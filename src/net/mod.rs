//! Networking code that the Kafka listener, the cluster and the dashboard share: TLS, SASL, HTTP and task helpers.

#[cfg(feature = "listener")]
pub(crate) mod task;
#[cfg(feature = "listener")]
pub(crate) mod runtime;
pub(crate) mod security;
#[cfg(feature = "listener")]
pub(crate) mod http;
#[cfg(feature = "listener")]
pub(crate) mod listening_socket;
#[cfg(feature = "listener")]
pub(crate) mod tcp;
#[cfg(feature = "listener")]
pub(crate) mod stream;
#[cfg(all(test, feature = "listener"))]
pub(crate) mod test_ports;
