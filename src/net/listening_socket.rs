//! A listening TCP socket that frees its address when it is dropped, even if a child process has a copy of it.
//!
//! A child inherits every descriptor when it is forked, and keeps them until it calls `exec`. Closing our descriptor in that
//! interval would leave the socket listening, and a new listener on its address would fail with `AddrInUse`.
#![allow(clippy::disallowed_types, reason = "this module owns the socket")]

use std::ops::Deref;

use tokio::net::TcpListener;

use crate::platform::fs::fork::Process;

/// A [`TcpListener`] that stops listening when it is dropped.
#[derive(Debug)]
pub(crate) struct ListeningSocket {
    listener: TcpListener,
    process: Process,
}

impl From<TcpListener> for ListeningSocket {
    fn from(listener: TcpListener) -> Self {
        Self { listener, process: Process::current() }
    }
}

impl Deref for ListeningSocket {
    type Target = TcpListener;

    fn deref(&self) -> &TcpListener {
        &self.listener
    }
}

impl ListeningSocket {
    /// Frees the address at once, on Linux. Every later `accept` fails.
    pub(crate) fn stop(&self) {
        // A forked child that drops its copy must not stop its parent's listener.
        if self.process.is_current() {
            stop_listening(&self.listener);
        }
    }
}

impl Drop for ListeningSocket {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Shuts the socket down, which affects all its descriptors. The standard library offers that call only for streams.
#[cfg(target_os = "linux")]
fn stop_listening(listener: &TcpListener) {
    use std::net::{Shutdown, TcpStream};
    use std::os::fd::AsFd;
    let _ = listener.as_fd().try_clone_to_owned().and_then(|copy| TcpStream::from(copy).shutdown(Shutdown::Both));
}

/// Does nothing, because other systems cannot shut down a listening socket.
#[cfg(not(target_os = "linux"))]
fn stop_listening(_: &TcpListener) {}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::fd::AsFd;

    use super::*;
    use crate::net::test_ports::free_address;

    #[test]
    fn address_is_free_while_a_copy_of_the_descriptor_is_open() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        runtime.block_on(async {
            let socket = ListeningSocket::from(TcpListener::bind(free_address()).await.unwrap());
            let (address, _inherited) = (socket.local_addr().unwrap(), socket.as_fd().try_clone_to_owned().unwrap());
            drop(socket);
            TcpListener::bind(address).await.expect("the address is free");
        });
    }
}
