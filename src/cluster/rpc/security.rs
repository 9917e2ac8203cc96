//! How a connection between nodes is protected.

use std::io;

#[cfg(feature = "tls")]
use tokio_rustls::{TlsAcceptor, TlsConnector, rustls::pki_types::ServerName};

use crate::cluster::rpc::transport::Stream;
#[cfg(feature = "tls")]
use crate::cluster::rpc::transport::host;
#[cfg(feature = "tls")]
use crate::net::security::tls::{ClientAuth, Tls};

/// Whom a node believes to be another.
#[derive(Clone, Debug)]
pub(crate) enum PeerSecurity {
    /// Whoever shows a certificate that the authorities have signed, and is reached under a name that stands in it. Both
    /// sides ask for one. The authorities must sign for nodes only: who has a certificate of theirs is one.
    #[cfg(feature = "tls")]
    Tls(Tls),
    /// Whoever comes. For a network in which nobody else is, and for tests.
    Insecure,
}

/// What tells that bytes have arrived as they were sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Integrity {
    /// A CRC-32C in each frame.
    Checksums,
    /// TLS, which does more.
    Sealed,
}

impl PeerSecurity {
    pub(super) fn integrity(&self) -> Integrity {
        match self {
            #[cfg(feature = "tls")]
            Self::Tls(_) => Integrity::Sealed,
            Self::Insecure => Integrity::Checksums,
        }
    }

    /// Of a connection made to `address`.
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

    /// Of a connection that was taken.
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
