//! The handle of a memory topic.

use std::fmt;

use crate::common::types::TopicName;
use crate::memory::channel::Channel;
use crate::memory::handle::sealed::Sealed;
use crate::memory::handle::{Handle, impl_handle};
use crate::memory::metrics::Metrics;

/// A handle to a memory topic. It is cheap to clone and usable from any thread. The [module
/// documentation](crate::memory) describes its guarantees.
///
/// Create one with [`Broker::memory_topic`](crate::Broker::memory_topic). Unless it is closed, the topic stays open as
/// long as its broker, a handle or a producer exists.
pub struct Topic<T>(pub(super) Channel<T>);

impl_handle!(Topic, "memory::Topic", values: [Send + Sync + 'static], takes: false);
