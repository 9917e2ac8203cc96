//! The builder that opens or creates a memory topic.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use crate::common::config::{self, MemoryRetention, OnFull, OpenMode, WaitStrategy};
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::memory::channel::Channel;
use crate::memory::registry::MemoryRegistry;
use crate::memory::topic::Topic;
use crate::ring::capacity::CAPACITY_MAX;
use crate::ring::multicast::{DropPolicy, Layout, RingConfig};

/// A builder that opens or creates a memory topic. The settings only apply on creation: an existing topic
/// keeps its own.
///
/// ```
/// use headwater::{Broker, OnFull};
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let ticks = broker.memory_topic::<f64>("ticks").capacity(4096).on_full(OnFull::Reject).create()?;
/// assert_eq!(broker.memory_topic::<f64>("ticks").open()?.capacity(), 4096);
///
/// let error = broker.memory_topic::<String>("ticks").open().unwrap_err();
/// assert_eq!(error.kind(), "wrong_type");
/// let error = broker.memory_topic::<f64>("quotes").capacity(1).create().unwrap_err();
/// assert!(error.to_string().contains("2 to 1073741824 values are allowed"));
/// # Ok(())
/// # }
/// ```
#[must_use = "a builder does nothing until `open`, `create` or `open_or_create`"]
pub struct Builder<T> {
    /// The authorization error, if the caller may not use this topic. Opening or creating the topic then fails with it.
    denied: Option<Error>,
    registry: Arc<MemoryRegistry>,
    name: String,
    capacity: usize,
    on_full: OnFull,
    keep: MemoryRetention,
    layout: config::SlotLayout,
    has_single_producer: bool,
    closes_after_producers: bool,
    closes_after_consumers: bool,
    wait: WaitStrategy,
    /// The names of the settings that the caller has set.
    chosen: Vec<&'static str>,
    value: PhantomData<fn() -> T>,
}

/// The default capacity of a memory topic, in values.
const CAPACITY_DEFAULT: usize = 1024;
const CAPACITY_MIN: usize = 2;

impl<T: Send + Sync + 'static> Builder<T> {
    pub(crate) fn new(directory: Arc<MemoryRegistry>, name: &str, rejection: Option<Error>) -> Self {
        Self {
            denied: rejection,
            registry: directory,
            name: name.into(),
            capacity: CAPACITY_DEFAULT,
            on_full: OnFull::default(),
            keep: MemoryRetention::default(),
            layout: config::SlotLayout::default(),
            has_single_producer: false,
            closes_after_producers: false,
            closes_after_consumers: false,
            wait: WaitStrategy::default(),
            chosen: Vec::new(),
            value: PhantomData,
        }
    }

    /// Sets the number of values that the topic can hold: 2 to 2^30, rounded up to a power of two. Default:
    /// 1024.
    pub fn capacity(mut self, values: usize) -> Self {
        self.capacity = values;
        self.chosen.push("capacity");
        self
    }

    /// Sets what a send does when the topic is full. Default: [`OnFull::Block`].
    pub fn on_full(mut self, on_full: OnFull) -> Self {
        self.on_full = on_full;
        self.chosen.push("on_full");
        self
    }

    /// Sets how long the topic keeps a value before dropping it. Default: [`MemoryRetention::UntilOverwritten`].
    pub fn keep(mut self, keep: MemoryRetention) -> Self {
        self.keep = keep;
        self.chosen.push("keep");
        self
    }

    /// Allows only one producer at a time: creating a second one fails while the first exists. In return, sending is
    /// several times faster, because a value is published with a single store.
    pub fn single_producer(mut self) -> Self {
        self.has_single_producer = true;
        self.chosen.push("single_producer");
        self
    }

    /// Sets the memory layout of the topic's ring buffer. Default: [`SlotLayout::Dense`](crate::SlotLayout::Dense). A
    /// topic with a single producer is always dense.
    pub fn layout(mut self, layout: config::SlotLayout) -> Self {
        self.layout = layout;
        self.chosen.push("layout");
        self
    }

    /// Sets whether blocked threads park, yield or spin. Default: [`WaitStrategy::Park`].
    pub fn wait_strategy(mut self, wait: WaitStrategy) -> Self {
        self.wait = wait;
        self.chosen.push("wait_strategy");
        self
    }

    /// Closes the topic permanently when its last producer is dropped, like a channel. It is open until then,
    /// including before the first producer is created. A temporary producer, as in `topic.producer()?.send(value)?`,
    /// counts too.
    ///
    /// Without this setting, it stays open for new producers as long as the broker or a handle exists.
    pub fn close_after_producers(mut self) -> Self {
        self.closes_after_producers = true;
        self.chosen.push("close_after_producers");
        self
    }

    /// Closes the topic permanently when its last consumer is dropped, so that sends fail. It is open before the
    /// first consumer is created. A producer can wait for that with [`closed`](crate::memory::Producer::closed).
    pub fn close_after_consumers(mut self) -> Self {
        self.closes_after_consumers = true;
        self.chosen.push("close_after_consumers");
        self
    }

    /// Creates the topic.
    ///
    /// # Errors
    /// - [`Error::TopicExists`] if an open memory topic has this name.
    /// - [`Error::InvalidName`] if the name is invalid.
    /// - [`Error::InvalidConfig`] if the capacity is out of range or cannot be allocated.
    /// - [`Error::Closed`] if the broker is closed.
    pub fn create(self) -> Result<Topic<T>> {
        self.build(OpenMode::Create)
    }

    /// Opens an existing topic.
    ///
    /// # Errors
    /// - [`Error::UnknownTopic`] if it does not exist or has been closed.
    /// - [`Error::WrongType`] if it has another value type.
    /// - [`Error::InvalidConfig`] if the capacity is out of range, even though opening does not use it.
    /// - [`Error::InvalidConfig`] if it has [`OnFull::DropOldest`], and this builder was given another policy or a larger
    ///   capacity.
    /// - [`Error::InvalidName`] if the name is invalid.
    /// - [`Error::Closed`] if the broker is closed.
    pub fn open(self) -> Result<Topic<T>> {
        self.build(OpenMode::Open)
    }

    /// Opens the topic, or creates it if it does not exist. An existing one keeps its settings, and the call
    /// fails if they drop values that this builder's keep. [`open_or_create_strict`](Self::open_or_create_strict) compares all.
    ///
    /// # Errors
    /// The errors of [`open`](Self::open) and [`create`](Self::create), except [`Error::UnknownTopic`] and
    /// [`Error::TopicExists`].
    pub fn open_or_create(self) -> Result<Topic<T>> {
        self.build(OpenMode::OpenOrCreate)
    }

    /// Opens or creates the topic like [`open_or_create`](Self::open_or_create), but fails if an existing one
    /// differs in a setting that was set on this builder. Capacities are compared after rounding.
    ///
    /// ```
    /// # fn main() -> headwater::Result<()> {
    /// let broker = headwater::Broker::in_memory()?;
    /// let ticks = |capacity| broker.memory_topic::<f64>("ticks").capacity(capacity).open_or_create_strict();
    /// assert_eq!(ticks(64)?.capacity(), ticks(60)?.capacity());
    /// assert_eq!(ticks(4096).unwrap_err().kind(), "invalid_config");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] with the first setting that differs and both its values, and the errors of
    /// [`open_or_create`](Self::open_or_create).
    pub fn open_or_create_strict(self) -> Result<Topic<T>> {
        let channel = self.channel(OpenMode::OpenOrCreate)?;
        let (wanted, existing) = (settings(self.ring_config()?, self.wait), settings(channel.config, channel.wait));
        match wanted.into_iter().zip(existing).find(|(wanted, is)| wanted != is && self.chosen.contains(&wanted.0)) {
            None => Ok(Topic(channel)),
            Some(((setting, value), (_, existing))) => {
                let limit =
                    format!("{} exists with {setting} = {existing}; use that value, or close it first", self.name);
                Err(Error::InvalidConfig { setting, value, limit })
            }
        }
    }

    fn build(self, mode: OpenMode) -> Result<Topic<T>> {
        let channel = self.channel(mode)?;
        let (wanted, existing) = (self.ring_config()?, channel.config);
        let (setting, value) = match existing.on_full {
            OnFull::DropOldest if self.chosen.contains(&"on_full") && wanted.on_full != OnFull::DropOldest => {
                ("on_full", format!("{:?}", wanted.on_full))
            }
            OnFull::DropOldest if self.chosen.contains(&"capacity") && wanted.capacity > existing.capacity => {
                ("capacity", wanted.capacity.to_string())
            }
            _ => return Ok(Topic(channel)),
        };
        let limit = format!(
            "{} exists, and drops its oldest values beyond {}; omit the setting, or close it first",
            self.name, existing.capacity
        );
        Err(Error::InvalidConfig { setting, value, limit })
    }

    fn channel(&self, mode: OpenMode) -> Result<Channel<T>> {
        if let Some(rejection) = &self.denied {
            return Err(rejection.clone());
        }
        let name = TopicName::new_for_users(&self.name)?;
        let policy = self.ring_config()?;
        let make = |name| {
            Channel::new(name, policy, self.wait, Arc::<MemoryRegistry>::downgrade(&self.registry))
                .ok_or_else(|| self.invalid_capacity("there is no memory for this many values; use a smaller capacity"))
        };
        self.registry.open(name, mode, make)
    }

    fn invalid_capacity(&self, limit: impl Into<String>) -> Error {
        Error::InvalidConfig { setting: "capacity", value: self.capacity.to_string(), limit: limit.into() }
    }

    fn ring_config(&self) -> Result<RingConfig> {
        if !(CAPACITY_MIN..=CAPACITY_MAX).contains(&self.capacity) {
            return Err(self.invalid_capacity(format!("{CAPACITY_MIN} to {CAPACITY_MAX} values are allowed")));
        }
        let capacity = self.capacity.next_power_of_two();
        Ok(RingConfig {
            capacity,
            layout: match (self.has_single_producer, self.layout) {
                (true, _) => Layout::Cursor,
                (false, config::SlotLayout::Dense) => Layout::Flags,
                (false, config::SlotLayout::Stamped) => Layout::Stamped,
            },
            on_full: self.on_full,
            drop_policy: match self.keep {
                MemoryRetention::UntilOverwritten => DropPolicy::UntilOverwritten,
                MemoryRetention::UntilConsumed => DropPolicy::UntilConsumed,
            },
            closes_after_writers: self.closes_after_producers,
            closes_after_readers: self.closes_after_consumers,
        })
    }
}

/// Returns each setting under the name of its builder method, with its value as text.
fn settings(config: RingConfig, wait: WaitStrategy) -> [(&'static str, String); 8] {
    [
        ("capacity", config.capacity.to_string()),
        ("on_full", format!("{:?}", config.on_full)),
        ("single_producer", matches!(config.layout, Layout::Cursor).to_string()),
        ("layout", if matches!(config.layout, Layout::Stamped) { "Stamped" } else { "Dense" }.into()),
        ("wait_strategy", format!("{wait:?}")),
        ("close_after_producers", config.closes_after_writers.to_string()),
        ("close_after_consumers", config.closes_after_readers.to_string()),
        ("keep", format!("{:?}", config.drop_policy)),
    ]
}

impl<T> fmt::Debug for Builder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder").field("name", &self.name).field("capacity", &self.capacity).finish_non_exhaustive()
    }
}
