//! The connections to remote brokers, whose waits end early when the pipeline stops.

use std::io::{self, Read, Write};
use std::time::Duration;

use crate::connect::context::Context;
use crate::connect::error::ConnectorError;
use crate::connect::kafka::config::{KafkaConfig, host_and_port};
use crate::connect::tls::{self, Stream, Verify};
use crate::kafka::client::Dial;
use crate::net::security::sasl::SaslMechanism;
use crate::platform::time::Deadline;

/// The longest wait for a TCP connection or a step of the TLS handshake. A stop cannot interrupt it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which a blocked read or write checks whether the pipeline is stopping.
const STOP_CHECK: Duration = Duration::from_millis(100);
/// How long a stopping pipeline waits for a silent broker. It does wait, because its last commit prevents duplicates.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the function with which a client connects. Its errors wrap a [`ConnectorError`].
///
/// # Errors
/// [`ConnectorError::Fatal`] if a file of the TLS settings cannot be used.
pub(super) fn dial(config: &KafkaConfig, context: Option<Context>) -> Result<Dial, ConnectorError> {
    let tls = config.tls.as_ref().map(|tls| tls.client(Verify::Full)).transpose()?;
    let sends_password = matches!(config.sasl, Some((SaslMechanism::Plain, ..)));
    Ok(Box::new(move |address, timeout| {
        let (host, port) = host_and_port(address).ok_or_else(|| io::Error::other("the address is invalid"))?;
        let is_stopping = context.as_ref().is_some_and(Context::is_stopping);
        let limit = timeout.min(if is_stopping { STOP_TIMEOUT } else { CONNECT_TIMEOUT });
        let tcp = tls::connect(host, port, limit).map_err(io::Error::other)?;
        let stream = match &tls {
            Some(tls) => tls.wrap(host, tcp).map_err(io::Error::other)?,
            None if sends_password && !tcp.peer_addr()?.ip().to_canonical().is_loopback() => {
                let reason =
                    format!("SASL PLAIN would send the password to {address} unencrypted; set `tls`, or use SCRAM");
                return Err(io::Error::other(ConnectorError::Fatal(reason)));
            }
            None => Stream::Plain(tcp),
        };
        stream.tcp().set_read_timeout(Some(STOP_CHECK))?;
        stream.tcp().set_write_timeout(Some(STOP_CHECK))?;
        Ok(Box::new(Socket { stream, timeout, context: context.clone() }))
    }))
}

struct Socket {
    stream: Stream,
    timeout: Duration,
    context: Option<Context>,
}

impl Socket {
    /// Repeats `step` while it would block, up to the timeout.
    fn wait_for<T>(&mut self, mut step: impl FnMut(&mut Stream) -> io::Result<T>) -> io::Result<T> {
        use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
        let (deadline, stop_deadline) = (Deadline::after(self.timeout), Deadline::after(STOP_TIMEOUT));
        loop {
            match step(&mut self.stream) {
                Err(error) if matches!(error.kind(), WouldBlock | TimedOut | Interrupted) => {}
                done => return done,
            }
            let is_stopping = self.context.as_ref().is_some_and(Context::is_stopping);
            if deadline.left().is_none() || is_stopping && stop_deadline.left().is_none() {
                return Err(WouldBlock.into());
            }
        }
    }
}

impl Read for Socket {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.wait_for(|stream| stream.read(bytes))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.wait_for(|stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.wait_for(Write::flush)
    }
}
