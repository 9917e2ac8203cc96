//! Combines the settings of a queue's handles, which differ while two releases of a worker run at once.
//!
//! Each handle keeps its own backoff, visibility timeout and ack durability. The delivery limit, the dead-letter topic and
//! `max_in_flight` belong to a partition, so they follow from all handles that read its topic.

use std::sync::Arc;

use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;
use crate::queue::partition::state::Rules;

/// The settings with which some handles read `topics`.
pub(crate) struct Wish {
    pub(super) topics: Vec<TopicName>,
    pub(super) rules: Rules,
}

/// The settings of the open handles of one queue, oldest first. No other lock is taken while this one is held.
#[derive(Default)]
pub(super) struct Wishes(Mutex<Vec<Arc<Wish>>>);

impl Wishes {
    pub(super) fn add(&self, wish: &Arc<Wish>) {
        self.0.lock().push(Arc::clone(wish));
    }

    /// Removes `wish`, and returns whether others remain.
    pub(super) fn remove(&self, wish: &Arc<Wish>) -> bool {
        let mut wishes = self.0.lock();
        wishes.retain(|other| !Arc::ptr_eq(other, wish));
        !wishes.is_empty()
    }

    pub(super) fn has_topic(&self, topic: &str) -> bool {
        self.0.lock().iter().flat_map(|wish| &wish.topics).any(|name| name.as_str() == topic)
    }

    /// Returns the rules for `topic`, if a handle reads it. No job dies sooner, and no more run at once, than any handle
    /// wants. The newest dead-letter topic applies. A handle without one has no say in the delivery limit.
    pub(super) fn combine(&self, topic: &TopicName) -> Option<Rules> {
        let wishes = self.0.lock();
        let rules = wishes.iter().filter(|wish| wish.topics.contains(topic)).map(|wish| wish.rules.clone());
        rules.reduce(|older, newer| match (older, newer) {
            (
                Rules::Workers { max_in_flight, dead_letters },
                Rules::Workers { max_in_flight: most, dead_letters: newer },
            ) => {
                let limit = dead_letters.as_ref().map_or(0, |(limit, _)| *limit);
                let newer = newer.map(|(its_limit, topic)| (limit.max(its_limit), topic));
                Rules::Workers { max_in_flight: max_in_flight.min(most), dead_letters: newer.or(dead_letters) }
            }
            (_, newer) => newer,
        })
    }
}
