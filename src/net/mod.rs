//! Networking code that the Kafka listener, the cluster and the dashboard share: TLS, SASL, HTTP and task helpers.

pub(crate) mod task;
pub(crate) mod security;
pub(crate) mod http;
pub(crate) mod listening_socket;
pub(crate) mod stream;
#[cfg(test)]
pub(crate) mod test_ports;
