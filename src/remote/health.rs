//! Finds the nodes that hang, for all connections of one remote broker.
//!
//! A paused machine or a silent network closes no connection, and a silent connection alone may just wait for an fsync or a
//! rebalance. After two silent seconds, its node is therefore asked for its API versions on a new connection, which a running
//! broker answers at once. If it does not, every request to that node is given up and goes to another.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use super::dial::{API_VERSIONS_FRAME, Security, greet};
use crate::common::sorted::SortedMap;
use crate::outbound::tcp::is_timeout;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;

/// How long a probe waits for the node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between the end of a probe and the next, while a connection stays silent.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// How long a failed probe ends the waits for its node. The next probe ends within this time.
const HUNG_FOR: Duration = Duration::from_secs(5);
/// How long a node that has hung is the last choice for requests that any node can serve.
const AVOIDED_FOR: Duration = Duration::from_secs(60);

pub(super) struct NodeHealth {
    security: Security,
    /// No other lock is taken while this one is held.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Whether the cluster has several nodes. A single broker is worth waiting for.
    has_alternatives: bool,
    probes: SortedMap<String, Probe>,
}

/// The last probe of one address.
#[derive(Clone, Copy)]
struct Probe {
    next_at: Deadline,
    hung_until: Deadline,
    avoided_until: Deadline,
}

impl Probe {
    fn ended(is_hung: bool) -> Self {
        let if_hung = |time| Deadline::after(if is_hung { time } else { Duration::ZERO });
        Self {
            next_at: Deadline::after(PROBE_PAUSE),
            hung_until: if_hung(HUNG_FOR),
            avoided_until: if_hung(AVOIDED_FOR),
        }
    }
}

impl NodeHealth {
    pub(super) fn new(security: &Security) -> Arc<Self> {
        Arc::new(Self { security: security.clone(), state: Mutex::default() })
    }

    /// Notes that the broker is a cluster of several nodes.
    pub(super) fn allow_giving_up(&self) {
        self.state.lock().has_alternatives = true;
    }

    /// Returns whether a silent connection to `address` should be given up.
    pub(super) fn is_hung(self: &Arc<Self>, address: &str) -> bool {
        let has_alternatives = self.state.lock().has_alternatives;
        has_alternatives && self.fails_probes(address)
    }

    /// Returns whether the last probe of `address` has failed, and starts one if it is due.
    pub(super) fn fails_probes(self: &Arc<Self>, address: &str) -> bool {
        let mut state = self.state.lock();
        state.probes.retain(|_, probe| probe.next_at.left().is_some() || probe.avoided_until.left().is_some());
        let new = || Probe { next_at: Deadline::after(Duration::ZERO), ..Probe::ended(false) };
        let probe = state.probes.entry(address.into()).or_insert_with(new);
        let (is_due, is_hung) = (probe.next_at.left().is_none(), probe.hung_until.left().is_some());
        if is_due {
            // If the thread cannot start, a later call tries again.
            probe.next_at = Deadline::after(3 * PROBE_TIMEOUT);
            drop(state);
            let (this, address) = (Arc::clone(self), address.to_owned());
            let _ = super::spawn("headwater-health", move || this.probe(address));
        }
        is_hung
    }

    /// Returns whether `address` has hung lately.
    pub(super) fn is_avoided(&self, address: &str) -> bool {
        self.state.lock().probes.get(address).is_some_and(|probe| probe.avoided_until.left().is_some())
    }

    fn probe(&self, address: String) {
        let answer = self.security.dial(&address, PROBE_TIMEOUT);
        let answer = answer.and_then(|mut stream| greet(&mut stream, API_VERSIONS_FRAME));
        self.state.lock().probes.insert(
            address,
            Probe::ended(answer.is_err_and(|error| is_timeout(&error) || error.kind() == ErrorKind::TimedOut)),
        );
    }
}
