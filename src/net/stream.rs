//! A connection's byte stream, in plaintext or over TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
#[cfg(feature = "tls")]
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::broker::auth::principal::Principal;
#[cfg(feature = "tls")]
use crate::net::security::tls::{ClientAuth, Tls};
#[cfg(feature = "tls")]
use crate::net::security::x509_name::subject;
use crate::net::tcp::Tcp;

/// The TLS settings of a listener.
#[derive(Clone, Debug, Default)]
pub(crate) struct Encryption {
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<Tls>,
    #[cfg(feature = "tls")]
    pub(crate) client_auth: ClientAuth,
}

impl Encryption {
    /// Returns whether TLS is enabled.
    pub(crate) fn is_on(&self) -> bool {
        #[cfg(feature = "tls")]
        return self.tls.is_some();
        #[cfg(not(feature = "tls"))]
        false
    }

    /// Returns whether every client must present a certificate.
    pub(crate) fn requires_client_certificate(&self) -> bool {
        #[cfg(feature = "tls")]
        return self.client_auth == ClientAuth::Required;
        #[cfg(not(feature = "tls"))]
        false
    }

    /// Performs the TLS handshake if TLS is enabled. Returns the stream and the principal from the client's
    /// certificate, or the anonymous principal if there is none.
    ///
    /// # Errors
    /// A socket error, or a failed handshake. In the latter case the client receives a TLS alert.
    pub(crate) async fn accept<'a>(&self, socket: &'a mut TcpStream) -> io::Result<(Stream<'a>, Principal)> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            let acceptor = TlsAcceptor::from(tls.server_config(self.client_auth));
            let stream = acceptor.accept(Tcp(socket)).await?;
            let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let principal = match certificate {
                Some(certificate) => {
                    let name = subject(certificate);
                    Principal::user(&name.ok_or_else(|| io::Error::other("invalid certificate subject"))?)
                }
                None => Principal::anonymous(),
            };
            return Ok((Stream::Tls(Box::new(stream)), principal));
        }
        Ok((Stream::Plain(Tcp(socket)), Principal::anonymous()))
    }
}

/// An accepted connection, in plaintext or over TLS.
pub(crate) enum Stream<'a> {
    Plain(Tcp<&'a mut TcpStream>),
    /// A TLS connection. It is boxed so that the large TLS state does not increase the size of plaintext connections.
    #[cfg(feature = "tls")]
    Tls(Box<TlsStream<Tcp<&'a mut TcpStream>>>),
}

impl Stream<'_> {
    /// Returns the underlying TCP socket.
    pub(crate) fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket.0,
            #[cfg(feature = "tls")]
            Self::Tls(stream) => stream.get_ref().0.0,
        }
    }

    /// Sends the TLS `close_notify` alert if that is possible without waiting. Without it, the peer treats the close as
    /// a truncation attack.
    pub(crate) async fn send_close_notify(&mut self) {
        #[cfg(feature = "tls")]
        if let Self::Tls(stream) = self {
            std::future::poll_fn(|cx| {
                let _ = Pin::new(&mut **stream).poll_shutdown(cx);
                Poll::Ready(())
            })
            .await;
        }
    }

    fn inner(self: Pin<&mut Self>) -> Pin<&mut dyn Duplex> {
        match self.get_mut() {
            Self::Plain(socket) => Pin::new(socket),
            #[cfg(feature = "tls")]
            Self::Tls(stream) => Pin::new(&mut **stream),
        }
    }
}

/// A bidirectional async stream, usable as a trait object.
trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

impl AsyncRead for Stream<'_> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream<'_> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.inner().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.inner().poll_write_vectored(cx, bufs)
    }

    /// Returns true, because both TCP and TLS streams support vectored writes.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_shutdown(cx)
    }
}

#[cfg(all(test, feature = "tls"))]
mod tests {
    use rcgen::{CertificateParams, DnType};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::net::security::test_ca::Authority;

    #[test]
    fn principal_comes_from_client_certificate() {
        let authority = Authority::new("ours");
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "billing");
        let signed = authority.sign_params(params);
        let client = Tls::pem_bytes(signed.certificate, signed.key, &authority.certificate).unwrap();
        let port = Encryption { tls: Some(authority.tls("127.0.0.1")), client_auth: ClientAuth::Requested };
        let clients = [(client.client_config(), "User:CN=billing"), (authority.anonymous_client(), "User:ANONYMOUS")];

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        for (config, name) in clients {
            let principal = runtime.block_on(async {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let address = listener.local_addr().unwrap();
                let coming = tokio::spawn(async move {
                    let socket = TcpStream::connect(address).await.unwrap();
                    TlsConnector::from(config).connect("127.0.0.1".try_into().unwrap(), socket).await
                });
                let (mut socket, _) = listener.accept().await.unwrap();
                let principal = port.accept(&mut socket).await.map(|(_, principal)| principal);
                coming.await.unwrap().unwrap();
                principal.unwrap()
            });
            assert_eq!(principal.as_str(), name);
        }
    }
}
