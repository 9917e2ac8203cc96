//! The tails of a broker's channels. Halves that are opened apart share one, and the broker's close writes them all.

use std::sync::{Arc, Weak};

use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::topic::handle::Topic;
use crate::channel::tail::store::{Limits, Tail};
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::TopicId;
use crate::platform::sync::plain::Mutex;
use crate::queue::shared::Shared;

/// No tail is dropped while the lock is held.
#[derive(Default)]
struct Tails(Mutex<SortedMap<TopicId, Weak<Tail>>>);

/// Returns the tail of the channel with this `topic` and `queue`, and creates it if it has none.
///
/// # Errors
/// [`Error::InvalidConfig`] if it has other limits, [`Error::Unsupported`] for a compacted topic, and the errors of [`Topic::producer`].
pub(in crate::channel) fn open(
    broker: &Broker,
    topic: &Topic,
    queue: &Shared,
    limits: Limits,
    acks: Acks,
) -> Result<Arc<Tail>> {
    if topic.known_config().cleanup_policy.compacts() {
        let what = format!("the topic {} is compacted, and so cannot store the values of a channel", topic.name());
        return Err(Error::Unsupported { what });
    }
    let new = Arc::new(Tail::new(broker, topic, limits)?);
    let service = broker.service(Tails::default);
    let mut tails = service.0.lock();
    tails.retain(|_, tail| tail.strong_count() > 0);
    let tail = tails.get(&topic.id()).and_then(Weak::upgrade).unwrap_or_else(|| Arc::clone(&new));
    tails.insert(topic.id(), Arc::downgrade(&tail));
    drop(tails);
    if tail.limits != limits {
        let describe = |limits: Limits| format!("{} bytes and {:?}", limits.bytes, limits.age);
        let limit = format!("the channel {} is open with {}", topic.name(), describe(tail.limits));
        return Err(Error::InvalidConfig { setting: "memory_first", value: describe(limits), limit });
    }
    tail.configure(acks, queue);
    if broker.is_saving() {
        tail.close();
    } else if Arc::ptr_eq(&tail, &new) && tail.context().threads().uses_pool() {
        crate::storage::mmap::wait_for_drops_at_exit();
        crate::platform::blocking::run_at_exit(Arc::downgrade(&tail) as _);
    }
    Ok(tail)
}

impl BrokerService for Tails {
    fn needs_saving(&self) -> bool {
        self.0.lock().values().any(|tail| tail.strong_count() > 0)
    }

    fn save(&self) {
        let tails = Vec::from_iter(self.0.lock().values().filter_map(Weak::upgrade));
        tails.iter().for_each(|tail| drop(tail.close()));
    }

    fn end(&self) {}

    fn wait_ended(&self) {}
}
