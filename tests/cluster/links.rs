//! A relay for the connections between nodes. It can delay or hold back the bytes of each direction separately. Held
//! bytes are delivered later, as on a network that retransmits lost packets.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// Length of the fixed part of the handshake that a node sends first. Its last eight bytes are the node ID.
const HANDSHAKE_LEN: usize = 32;

/// A fault on one direction of a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LinkFault {
    /// Each chunk of bytes is delayed by this duration.
    Slow(Duration),
    /// Bytes are held back until the link is healed.
    Cut,
}

#[derive(Default)]
pub(crate) struct Links {
    state: Mutex<State>,
    healed: Condvar,
}

#[derive(Default)]
struct State {
    /// Active faults, keyed by the IDs of the sending and the receiving node.
    faults: BTreeMap<(u64, u64), LinkFault>,
    /// True once all nodes have IDs. Connections opened without an ID are then closed, so that their nodes reconnect.
    ids_assigned: bool,
}

impl Links {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the lock is not poisoned")
    }

    pub(crate) fn inject(&self, from: u64, to: u64, trouble: LinkFault) {
        self.state().faults.insert((from, to), trouble);
    }

    /// Clears all faults, and records that every node now has an ID.
    pub(crate) fn heal(&self) {
        *self.state() = State { faults: BTreeMap::new(), ids_assigned: true };
        self.healed.notify_all();
    }

    /// Accepts connections for `node` on `listener`, and forwards them to the node's real address `to`.
    pub(crate) fn relay(self: &Arc<Self>, listener: TcpListener, node: u64, to: String) {
        let links = Arc::clone(self);
        std::thread::spawn(move || {
            for caller in listener.incoming().map_while(Result::ok) {
                let (links, to) = (Arc::clone(&links), to.clone());
                // If the node is unreachable, the caller sees its connection close.
                std::thread::spawn(move || links.connect(caller, node, &to));
            }
        });
    }

    fn connect(self: Arc<Self>, mut caller: TcpStream, node: u64, to: &str) -> std::io::Result<()> {
        let mut greeting = [0; HANDSHAKE_LEN];
        caller.read_exact(&mut greeting)?;
        let from = u64::from_le_bytes(*greeting.last_chunk().expect("the handshake has at least eight bytes"));
        self.pass(from, node);
        let mut called = TcpStream::connect(to)?;
        called.write_all(&greeting)?;
        let (back_from, back_to) = (called.try_clone()?, caller.try_clone()?);
        let links = Arc::clone(&self);
        std::thread::spawn(move || links.pump(back_from, back_to, (node, from)));
        self.pump(caller, called, (from, node));
        Ok(())
    }

    fn pump(&self, mut source: TcpStream, mut sink: TcpStream, (from, to): (u64, u64)) {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(len @ 1..) = source.read(&mut bytes) {
            let lacks_node_id = (from == 0 || to == 0) && self.state().ids_assigned;
            self.pass(from, to);
            if lacks_node_id || sink.write_all(&bytes[..len]).is_err() {
                break;
            }
        }
        let _ = (source.shutdown(Shutdown::Both), sink.shutdown(Shutdown::Both));
    }

    /// Blocks while the link from `from` to `to` is cut, then applies its delay.
    fn pass(&self, from: u64, to: u64) {
        let mut state = self.state();
        while let Some(LinkFault::Cut) = state.faults.get(&(from, to)) {
            state = self.healed.wait(state).expect("the lock is not poisoned");
        }
        if let Some(LinkFault::Slow(by)) = state.faults.get(&(from, to)).copied() {
            drop(state);
            std::thread::sleep(by);
        }
    }
}
