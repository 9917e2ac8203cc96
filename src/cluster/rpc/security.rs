//! Encryption and authentication of RPC connections.

use std::io;

#[cfg(feature = "tls")]
use tokio_rustls::{TlsAcceptor, TlsConnector, rustls::pki_types::ServerName};

use crate::cluster::rpc::transport::Stream;
#[cfg(feature = "tls")]
use crate::cluster::rpc::transport::host;
#[cfg(feature = "tls")]
use crate::net::security::tls::{ClientAuth, Tls};

/// The way in which nodes authenticate each other.
#[derive(Clone, Debug)]
pub(crate) enum PeerSecurity {
    /// Mutual TLS. Both sides need a certificate signed by a trusted CA, and the server's certificate must match the
    /// host name that the client connects to. Use a CA that signs only for this cluster, because any holder of its
    /// certificates can act as a node.
    #[cfg(feature = "tls")]
    Tls(Tls),
    /// No encryption or authentication. For trusted private networks and tests.
    Insecure,
}

/// The mechanism that detects corruption of frames in transit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Integrity {
    /// A CRC-32C in each frame.
    Checksums,
    /// TLS record authentication, which makes a checksum unnecessary.
    Tls,
}

impl PeerSecurity {
    pub(super) fn integrity(&self) -> Integrity {
        match self {
            #[cfg(feature = "tls")]
            Self::Tls(_) => Integrity::Tls,
            Self::Insecure => Integrity::Checksums,
        }
    }

    /// Secures an outgoing connection to `address`, with a TLS handshake if TLS is configured.
    pub(super) async fn connect(&self, stream: Box<dyn Stream>, address: &str) -> io::Result<Box<dyn Stream>> {
        match (self, address) {
            #[cfg(feature = "tls")]
            (Self::Tls(tls), address) => {
                let name = ServerName::try_from(host(address).to_string());
                let name = name.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
                Ok(Box::new(TlsConnector::from(tls.client_config()).connect(name, stream).await?))
            }
            (Self::Insecure, _) => Ok(stream),
        }
    }

    /// Secures an accepted connection, with a TLS handshake if TLS is configured.
    pub(super) async fn accept(&self, stream: Box<dyn Stream>) -> io::Result<Box<dyn Stream>> {
        match self {
            #[cfg(feature = "tls")]
            Self::Tls(tls) => {
                let config = tls.server_config(ClientAuth::Required);
                Ok(Box::new(TlsAcceptor::from(config).accept(stream).await?))
            }
            Self::Insecure => Ok(stream),
        }
    }
}

/// Describes `error` if it is a failure of TLS itself, such as a certificate that either side does not accept.
pub(super) fn tls_failure(_error: &io::Error) -> Option<String> {
    #[cfg(feature = "tls")]
    return _error.get_ref()?.downcast_ref::<tokio_rustls::rustls::Error>().map(ToString::to_string);
    #[cfg(not(feature = "tls"))]
    None
}
