//! The links between the processes: every connection goes through this program, which can hold its bytes up, each way by
//! itself. Held bytes come later, as on a network whose packets are sent again.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// Of what a node says first; the last eight bytes are its id.
const GREETING_LEN: usize = 32;

/// What happens to bytes on their way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Trouble {
    /// They take longer.
    Slow(Duration),
    /// They wait until the link is mended.
    Cut,
}

#[derive(Default)]
pub(crate) struct Links {
    state: Mutex<State>,
    mended: Condvar,
}

#[derive(Default)]
struct State {
    /// By the ids of who speaks and who listens.
    troubles: BTreeMap<(u64, u64), Trouble>,
    /// All nodes have their ids: connections of those who had none are made anew.
    are_known: bool,
}

impl Links {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nobody panics with it")
    }

    pub(crate) fn trouble(&self, from: u64, to: u64, trouble: Trouble) {
        self.state().troubles.insert((from, to), trouble);
    }

    /// All links are well, and all nodes known.
    pub(crate) fn mend(&self) {
        *self.state() = State { troubles: BTreeMap::new(), are_known: true };
        self.mended.notify_all();
    }

    /// Takes connections to a node, and hands them on to where it listens.
    pub(crate) fn relay(self: &Arc<Self>, listener: TcpListener, node: u64, to: String) {
        let links = Arc::clone(self);
        std::thread::spawn(move || {
            for caller in listener.incoming().map_while(Result::ok) {
                let (links, to) = (Arc::clone(&links), to.clone());
                // Who does not reach it finds the connection closed.
                std::thread::spawn(move || links.connect(caller, node, &to));
            }
        });
    }

    fn connect(self: Arc<Self>, mut caller: TcpStream, node: u64, to: &str) -> std::io::Result<()> {
        let mut greeting = [0; GREETING_LEN];
        caller.read_exact(&mut greeting)?;
        let from = u64::from_le_bytes(*greeting.last_chunk().expect("it is longer"));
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
            let is_stranger = (from == 0 || to == 0) && self.state().are_known;
            self.pass(from, to);
            if is_stranger || sink.write_all(&bytes[..len]).is_err() {
                break;
            }
        }
        let _ = (source.shutdown(Shutdown::Both), sink.shutdown(Shutdown::Both));
    }

    /// Returns when bytes may pass.
    fn pass(&self, from: u64, to: u64) {
        let mut state = self.state();
        while let Some(Trouble::Cut) = state.troubles.get(&(from, to)) {
            state = self.mended.wait(state).expect("nobody panics with it");
        }
        if let Some(Trouble::Slow(by)) = state.troubles.get(&(from, to)).copied() {
            drop(state);
            std::thread::sleep(by);
        }
    }
}
