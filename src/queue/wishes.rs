//! Combines the settings of a queue's handles, which differ while two releases of a worker run at once.
//!
//! Each handle keeps its own backoff, visibility timeout and ack durability. The delivery limit, the dead-letter topic and
//! `max_in_flight` are stored rules of the queue. A handle has a say in a rule that it sets, and in all once it takes jobs. The
//! rules are combined when a handle opens or takes, and never because one has gone.

use std::sync::Arc;

use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, AtomicUsize, Ordering};
use crate::queue::partition::dead_letter::DeadLetters;
use crate::queue::partition::state::{IN_FLIGHT_DEFAULT, Rules};

/// Default `max_deliveries` of a queue that has a dead-letter topic.
pub(crate) const DELIVERIES_DEFAULT: u32 = 25;

/// The rules that some handles have set for `topics`.
pub(crate) struct Wish {
    pub(super) topics: Vec<TopicName>,
    pub(super) max_in_flight: Option<usize>,
    pub(super) max_deliveries: Option<u32>,
    pub(super) dead_letters: Option<Arc<DeadLetters>>,
    pub(super) is_channel: bool,
    /// The number of those handles that have tried to take a job.
    pub(super) takers: AtomicUsize,
}

impl Wish {
    fn takes(&self) -> bool {
        self.takers.load(Ordering::Relaxed) > 0 // Relaxed: ordered by the version, which follows each change.
    }

    /// Returns the rules of these handles alone.
    pub(super) fn rules(&self) -> Rules {
        let limit = self.max_deliveries.unwrap_or(DELIVERIES_DEFAULT);
        Rules::Workers {
            max_in_flight: self.max_in_flight.unwrap_or(IN_FLIGHT_DEFAULT),
            dead_letters: self.dead_letters.clone().map(|topic| (limit, topic)),
            is_channel: self.is_channel,
        }
    }
}

/// The settings of the open handles of one queue.
#[derive(Default)]
pub(super) struct Wishes {
    /// Oldest first. No other lock is taken while this one is held.
    open: Mutex<Vec<Arc<Wish>>>,
    version: AtomicU64,
}

impl Wishes {
    pub(super) fn add(&self, wish: &Arc<Wish>) {
        self.open.lock().push(Arc::clone(wish));
    }

    pub(super) fn remove(&self, wish: &Arc<Wish>) {
        self.open.lock().retain(|other| !Arc::ptr_eq(other, wish));
        self.note_change();
    }

    /// Makes the next take of each handle combine the rules again.
    pub(super) fn note_change(&self) {
        self.version.fetch_add(1, Ordering::Release); // Release: pairs with the Acquire in `version`.
    }

    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire) // Acquire: pairs with the Release in `note_change`.
    }

    /// Returns the rules for `topic`. Those in which no handle has a say stay as they are `stored`. No job dies sooner, and no more
    /// run at once, than any handle wants. The newest dead-letter topic applies. A handle without one has no say in the delivery limit.
    /// Job options are ignored only while no worker takes jobs.
    pub(super) fn combine(&self, topic: &TopicName, stored: Option<Rules>) -> Rules {
        let (in_flight, dead_letters, was_channel) = match stored {
            Some(Rules::Workers { max_in_flight, dead_letters, is_channel }) => {
                (max_in_flight, dead_letters, is_channel)
            }
            _ => (IN_FLIGHT_DEFAULT, None, false),
        };
        let (limit, letters) = dead_letters.unzip();
        let open = self.open.lock();
        let wishes = || open.iter().filter(|wish| wish.topics.contains(topic));
        let in_flights = wishes().filter_map(|wish| wish.max_in_flight.or(wish.takes().then_some(IN_FLIGHT_DEFAULT)));
        let with_letters = wishes().filter(|wish| wish.dead_letters.is_some());
        let limits = with_letters.filter_map(|wish| wish.max_deliveries.or(wish.takes().then_some(DELIVERIES_DEFAULT)));
        let limit = limits.max().or(limit).unwrap_or(DELIVERIES_DEFAULT);
        let newest = wishes().rev().find_map(|wish| wish.dead_letters.as_ref());
        let letters = newest.or(letters.as_ref().filter(|_| !wishes().any(|wish| wish.takes())));
        let has_worker = wishes().any(|wish| !wish.is_channel && wish.takes());
        Rules::Workers {
            is_channel: !has_worker && (was_channel || wishes().any(|wish| wish.is_channel)),
            max_in_flight: in_flights.min().unwrap_or(in_flight),
            dead_letters: letters.map(|topic| (limit, Arc::clone(topic))),
        }
    }
}
