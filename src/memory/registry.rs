//! The registry of a broker's memory topics.

use std::any::{Any, type_name};
use std::fmt;

use crate::common::config::OpenMode;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::TopicName;
use crate::memory::channel::{Channel, ChannelList};
use crate::memory::metrics::Metrics;
use crate::platform::sync::plain::Mutex;

/// A broker's memory topics by name, with their types.
#[derive(Default)]
pub(crate) struct MemoryRegistry {
    /// The registered topics. Lock order: a thread that holds this mutex may lock the `groups` mutex of a
    /// topic's ring buffer to read metrics, and takes no other lock.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_closed: bool,
    topics: SortedMap<TopicName, RegistryEntry>,
}

impl State {
    /// Removes the entry `name` if it is closed. Drop it after unlocking.
    fn take_closed(&mut self, name: &TopicName) -> Option<RegistryEntry> {
        self.topics.get(name).filter(|listed| listed.is_closed())?;
        self.topics.remove(name)
    }
}

struct RegistryEntry {
    channel: Box<dyn AnyChannel>,
    /// A description of the entry for error messages, such as "memory topic of u32".
    description: String,
}

impl RegistryEntry {
    fn new<T: Send + 'static>(channel: Channel<T>) -> Self {
        Self { channel: Box::new(channel), description: describe::<T>() }
    }

    fn is_closed(&self) -> bool {
        self.channel.is_closed()
    }

    /// Returns the shared state of this topic, or `None` if its values have another type.
    fn downcast<T: 'static>(&self) -> Option<Channel<T>> {
        self.channel.as_any().downcast_ref::<Channel<T>>().cloned()
    }
}

impl MemoryRegistry {
    /// Opens or creates a topic. An existing one must have values of the type `T`.
    pub(super) fn open<T: Send + 'static>(
        &self,
        name: TopicName,
        mode: OpenMode,
        make: impl FnOnce(TopicName) -> Result<Channel<T>>,
    ) -> Result<Channel<T>> {
        // Declared before the guard, so that it is dropped after unlocking. Dropping a closed topic runs user
        // destructors.
        let _closed;
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(Error::Closed { what: "the broker" });
        }
        _closed = state.take_closed(&name);
        let listed = state.topics.get(&name);
        match (listed, mode) {
            (Some(_), OpenMode::Create) => Err(Error::TopicExists { topic: name.as_str().into() }),
            (Some(listed), _) => listed.downcast::<T>().ok_or_else(|| Error::WrongType {
                topic: name.as_str().into(),
                is: listed.description.clone(),
                asked: describe::<T>(),
            }),
            (None, OpenMode::Open) => Err(Error::UnknownTopic { topic: name.as_str().into() }),
            (None, _) => {
                let channel = make(name.clone())?;
                state.topics.insert(name, RegistryEntry::new::<T>(channel.clone()));
                Ok(channel)
            }
        }
    }

    pub(crate) fn names(&self) -> Vec<TopicName> {
        let state = self.state.lock();
        state.topics.iter().filter(|(_, listed)| !listed.is_closed()).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the metrics of each open topic.
    #[cfg(feature = "queues")]
    pub(crate) fn metrics(&self) -> Vec<(TopicName, Metrics)> {
        let state = self.state.lock();
        let open = state.topics.iter().filter(|(_, listed)| !listed.is_closed());
        open.map(|(name, listed)| (name.clone(), listed.channel.metrics())).collect()
    }

    /// Closes and removes all topics. Later calls to `open` fail.
    pub(crate) fn close(&self) {
        let topics = {
            let mut state = self.state.lock();
            state.is_closed = true;
            std::mem::take(&mut state.topics)
        };
        topics.values().for_each(|listed| listed.channel.close());
    }
}

/// The shared state of a memory topic ([`Channel`]) with its value type erased, so that one map can hold all
/// of them.
trait AnyChannel: Any + Send + Sync {
    fn close(&self);
    fn is_closed(&self) -> bool;
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    fn metrics(&self) -> Metrics;
    fn as_any(&self) -> &dyn Any;
}

impl<T: Send + 'static> AnyChannel for Channel<T> {
    fn close(&self) {
        self.ring.close();
    }

    fn is_closed(&self) -> bool {
        self.ring.is_closed()
    }

    fn metrics(&self) -> Metrics {
        self.metrics()
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

/// Describes a topic for error messages, such as "memory topic of u32".
fn describe<T>() -> String {
    format!("memory topic of {}", type_name::<T>())
}

impl ChannelList for MemoryRegistry {
    fn remove_closed(&self, name: &TopicName) {
        // The entry is dropped after the lock is released, because that can run the destructors of values.
        let _closed = self.state.lock().take_closed(name);
    }
}

impl fmt::Debug for MemoryRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Directory").field("topics", &self.names()).finish_non_exhaustive()
    }
}
