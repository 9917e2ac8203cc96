//! The network of a simulated cluster: hosts by name, links that are cut, slow or broken, and a clock that jumps.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use turmoil::net::{TcpListener, TcpStream};

// Of whoever declares this file: the tests of the whole cluster do too.
use super::transport::{Acceptor, BoxFuture, Net, Stream};

/// The network that the host is in which runs this; only within a simulation of turmoil.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TurmoilNet;

impl Net for TurmoilNet {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as Box<dyn Stream>) })
    }

    /// On all addresses of the host: it knows no others.
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Acceptor>>> {
        Box::pin(async move {
            let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
            let port =
                port.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "an address ends with a port"))?;
            let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
            let address = listener.local_addr()?;
            Ok(Box::new(Port { listener, address }) as Box<dyn Acceptor>)
        })
    }
}

struct Port {
    listener: TcpListener,
    address: SocketAddr,
}

impl Acceptor for Port {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async {
            let (stream, address) = self.listener.accept().await?;
            Ok((Box::new(stream) as Box<dyn Stream>, address))
        })
    }

    fn address(&self) -> SocketAddr {
        self.address
    }
}
