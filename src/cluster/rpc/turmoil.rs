//! A simulated network based on turmoil, with named hosts, link faults and a virtual clock.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use turmoil::net::{TcpListener, TcpStream};

// The path is relative, because the cluster's integration tests also include this file as a module.
use super::transport::{Acceptor, BoxFuture, Net, Stream};

/// The simulated network of the current turmoil host. Usable only inside a turmoil simulation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TurmoilNet;

impl Net for TurmoilNet {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as Box<dyn Stream>) })
    }

    /// Listens on all addresses of the simulated host, ignoring the host part of `address`.
    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Acceptor>>> {
        Box::pin(async move {
            let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
            let port =
                port.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the address must end with a port"))?;
            let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
            let address = listener.local_addr()?;
            Ok(Box::new(TurmoilAcceptor { listener, address }) as Box<dyn Acceptor>)
        })
    }
}

struct TurmoilAcceptor {
    listener: TcpListener,
    address: SocketAddr,
}

impl Acceptor for TurmoilAcceptor {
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
