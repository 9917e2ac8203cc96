//! The socket abstraction through which all RPC connections are made, so that tests can substitute a simulated network.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::net::listening_socket::ListeningSocket;
use crate::net::tcp::Tcp;

/// The separator in an address of the form `name:port@ip:port`, which selects one of the name's IP addresses.
pub(crate) const RESOLVED_TO: char = '@';

/// A boxed future, for async methods of trait objects.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A network that opens and accepts connections. Addresses are `host:port`, with a host name or an IP address.
pub trait Net: Send + Sync + fmt::Debug + 'static {
    /// Connects to `address`. Applies no timeout of its own.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>>;
    /// Returns all socket addresses of `address`, or none if they cannot be looked up. Applies no timeout of its own.
    fn resolve<'a>(&'a self, _address: &'a str) -> BoxFuture<'a, Vec<SocketAddr>> {
        Box::pin(async { Vec::new() })
    }

    /// Listens on `address`. Port 0 selects a free port, which [`Acceptor::address`] reports.
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Acceptor>>>;
}

/// An ordered, bidirectional byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A listening socket.
pub trait Acceptor: Send {
    /// Waits for the next connection and returns it with the peer's address. Cancel safe: no connection is lost.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>>;
    /// Returns the local address of the listening socket.
    fn address(&self) -> SocketAddr;
}

/// The real network, using the operating system's TCP sockets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sockets;

/// Connects to the first address of a name that accepts. One that drops packets delays the next by 250 ms, as in RFC 8305.
async fn connect_to_any(address: &str) -> io::Result<TcpStream> {
    const HEAD_START: Duration = Duration::from_millis(250);
    let (mut attempts, mut sockets) = (JoinSet::new(), lookup_host(address).await?);
    let mut failure = io::Error::new(io::ErrorKind::InvalidInput, "the name has no address");
    loop {
        sockets.next().into_iter().for_each(|socket| _ = attempts.spawn(TcpStream::connect(socket)));
        match timeout(HEAD_START, attempts.join_next()).await {
            Ok(Some(Ok(Ok(stream)))) => return Ok(stream),
            Ok(Some(ended)) => failure = ended.map_err(io::Error::other).flatten().err().unwrap_or(failure),
            Ok(None) => return Err(failure),
            Err(_) => {}
        }
    }
}

impl Net for Sockets {
    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Vec<SocketAddr>> {
        Box::pin(async move { lookup_host(address).await.into_iter().flatten().collect() })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = connect_to_any(address).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(Tcp(stream)) as Box<dyn Stream>)
        })
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Acceptor>>> {
        Box::pin(async move {
            let listener = TcpListener::bind(address).await?;
            let address = listener.local_addr()?;
            Ok(Box::new(TcpAcceptor { listener: listener.into(), address }) as Box<dyn Acceptor>)
        })
    }
}

struct TcpAcceptor {
    listener: ListeningSocket,
    address: SocketAddr,
}

impl Acceptor for TcpAcceptor {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async {
            let (stream, address) = self.listener.accept().await?;
            stream.set_nodelay(true)?;
            Ok((Box::new(Tcp(stream)) as Box<dyn Stream>, address))
        })
    }

    fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Returns the host part of `host:port`, without the brackets of an IPv6 address.
pub(crate) fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}
