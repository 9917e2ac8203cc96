//! The connections to remote brokers, whose waits end early when the pipeline stops.

use std::io;
use std::time::Duration;

use crate::connect::dial::{connect, secure, tls_client, until_stopped};
use crate::connect::kafka::config::{KafkaConfig, host_and_port};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::net::security::sasl::SaslMechanism;
use crate::outbound::config::Verify;
use crate::outbound::connection::{STOP_TIMEOUT, Stream};
use crate::outbound::tcp::limit_unsent_bytes;
use crate::remote::client::Dial;

/// The longest wait for a TCP connection or a step of the TLS handshake. A stop cannot interrupt it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the function with which a client connects. Its errors wrap a [`ConnectorError`].
///
/// # Errors
/// [`ConnectorError::Fatal`] if a file of the TLS settings cannot be used.
pub(super) fn dial(config: &KafkaConfig, context: Option<Context>) -> Result<Dial, ConnectorError> {
    let tls = config.tls.as_ref().map(|tls| tls_client(tls, Verify::Full)).transpose()?;
    let sends_password = matches!(config.sasl, Some((SaslMechanism::Plain, ..)));
    Ok(Box::new(move |address, timeout| {
        let (host, port) = host_and_port(address).ok_or_else(|| io::Error::other("the address is invalid"))?;
        let is_stopping = context.as_ref().is_some_and(Context::is_stopping);
        let limit = timeout.min(if is_stopping { STOP_TIMEOUT } else { CONNECT_TIMEOUT });
        let tcp = connect(host, port, limit).inspect(limit_unsent_bytes).map_err(io::Error::other)?;
        let stream = match &tls {
            Some(tls) => secure(tls, host, tcp).map_err(io::Error::other)?,
            None if sends_password && !tcp.peer_addr()?.ip().to_canonical().is_loopback() => {
                let reason =
                    format!("SASL PLAIN would send the password to {address} unencrypted; set `tls`, or use SCRAM");
                return Err(io::Error::other(ConnectorError::Fatal(reason)));
            }
            None => Stream::Plain(tcp),
        };
        Ok(Box::new(until_stopped(stream, timeout, context.clone())))
    }))
}
