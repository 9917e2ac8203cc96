//! The state of one listener: its limits, its open connections and its counters.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;

use crate::broker::listener_stats::{ClientSnapshot, PortGauge};
use crate::common::error::Error;
use crate::common::metrics::PortMetrics;
use crate::kafka::context::connection_state::Peer;
use crate::kafka::context::server_state::Served;
use crate::kafka::context::settings::PortSettings;
use crate::kafka::fault::Script;
use crate::net::stream::Encryption;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;
use crate::server::memory_pool::Memory;

/// Pages of one port that are made at a time.
pub(super) const PAGES_MAX: usize = 4;

/// What connections may take.
#[derive(Clone, Debug)]
pub(crate) struct Caps {
    /// Connections in all.
    pub(crate) connections: usize,
    /// Connections from one address.
    pub(crate) connections_per_address: usize,
    /// For a frame to arrive, and a second more for each 64 KiB of it; and for the first one to begin.
    pub(crate) frame_timeout: Duration,
    /// For a client to send another request, and to read on in an answer.
    pub(crate) idle_timeout: Duration,
}

impl Default for Caps {
    fn default() -> Self {
        Self {
            connections: 4096,
            connections_per_address: 2048,
            frame_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(600),
        }
    }
}

/// One port's listener and connections, and what was counted there.
#[derive(Debug)]
pub(crate) struct Door {
    /// Held only while a request is answered.
    pub(super) served: Weak<Served>,
    pub(super) settings: Arc<PortSettings>,
    pub(super) encryption: Encryption,
    pub(super) caps: Caps,
    /// Of all ports.
    pub(super) memory: Memory,
    /// Places for pages that are being made.
    pub(super) making: Semaphore,
    pub(super) is_shut: watch::Sender<bool>,
    /// Guards only itself.
    pub(super) inside: Mutex<Inside>,
    /// News when somebody has left.
    pub(super) left: Notify,
    pub(crate) counts: Counts,
    /// What is to go wrong here.
    pub(crate) script: Script,
}

/// The listener and the connections.
#[derive(Debug, Default)]
pub(super) struct Inside {
    last: u64,
    pub(super) tasks: HashMap<u64, Option<AbortHandle>>,
    connections: usize,
    /// None of them is 0.
    by_address: HashMap<IpAddr, usize>,
    /// Kafka's clients, and some that have gone.
    peers: Vec<Weak<Peer>>,
}

impl Inside {
    /// There is one more client.
    pub(super) fn add(&mut self, peer: &Arc<Peer>) {
        if self.peers.len() == self.peers.capacity() {
            // Before there would have to be more room.
            self.peers.retain(|peer| peer.strong_count() > 0);
        }
        self.peers.push(Arc::downgrade(peer));
    }
}

/// What has happened at a port since it was opened.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) accepted: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) requests: AtomicU64,
    pub(crate) malformed: AtomicU64,
    pub(crate) late: AtomicU64,
    pub(crate) denied: AtomicU64,
    pub(crate) panics: AtomicU64,
}

/// Adds one.
pub(super) fn count(counter: &AtomicU64) {
    // Relaxed: a count orders nothing.
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Door {
    /// Nobody is let in any more, and who is inside leaves after the answer under way.
    pub(crate) fn shut(&self) {
        self.is_shut.send_replace(true);
    }

    /// Waits until all have left, the listener as well; false once the deadline has passed.
    pub(crate) fn wait_empty(&self, deadline: Deadline) -> bool {
        self.left.wait(deadline, || self.inside.lock().tasks.is_empty().then_some(())).is_some()
    }

    /// Puts out who is still inside, whatever they are at.
    pub(crate) fn clear(&self) {
        let tasks: Vec<_> = self.inside.lock().tasks.values().flatten().cloned().collect();
        // Not under the lock, which each of them takes when it leaves.
        tasks.iter().for_each(AbortHandle::abort);
    }

    /// The broker and what its ports share.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub(crate) fn served(&self) -> Result<Arc<Served>, Error> {
        self.served.upgrade().ok_or(Error::Closed { what: "the broker" })
    }

    /// What has happened here.
    pub(crate) fn metrics(&self) -> PortMetrics {
        let counts = &self.counts;
        // Relaxed: each is a number by itself.
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PortMetrics {
            connections: self.inside.lock().connections,
            accepted: read(&counts.accepted),
            refused: read(&counts.refused),
            requests: read(&counts.requests),
            malformed: read(&counts.malformed),
            late: read(&counts.late),
            denied: read(&counts.denied),
            panics: read(&counts.panics),
        }
    }

    /// A place for a connection from `address`, or for the listener; `None` if it is one too many.
    pub(super) fn enter(self: &Arc<Self>, address: Option<IpAddr>) -> Option<Place> {
        let mut inside = self.inside.lock();
        if let Some(address) = address {
            let from_there = inside.by_address.get(&address).copied().unwrap_or(0);
            if inside.connections >= self.caps.connections || from_there >= self.caps.connections_per_address {
                return None;
            }
            inside.connections += 1;
            inside.by_address.insert(address, from_there + 1);
        }
        inside.last += 1;
        let id = inside.last;
        inside.tasks.insert(id, None);
        Some(Place { door: Arc::clone(self), id, address })
    }
}

impl PortGauge for Door {
    fn read(&self) -> Option<PortMetrics> {
        (!*self.is_shut.borrow()).then(|| self.metrics())
    }

    fn clients(&self) -> Vec<ClientSnapshot> {
        self.inside.lock().peers.iter().filter_map(Weak::upgrade).map(|peer| peer.tell()).collect()
    }
}

/// Somebody's place inside, given back when it is dropped: at the end, by a panic, or when the runtime goes.
pub(super) struct Place {
    pub(super) door: Arc<Door>,
    pub(super) id: u64,
    address: Option<IpAddr>,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut inside = self.door.inside.lock();
        inside.tasks.remove(&self.id);
        if let Some(address) = self.address {
            inside.connections -= 1;
            match inside.by_address.remove(&address) {
                None | Some(1) => {}
                Some(from_there) => drop(inside.by_address.insert(address, from_there - 1)),
            }
        }
        drop(inside);
        self.door.left.notify_all();
    }
}
