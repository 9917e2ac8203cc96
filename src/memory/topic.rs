//! A memory topic's handle.

use std::fmt;

use crate::common::types::TopicName;
use crate::memory::channel::Channel;
use crate::memory::handle::sealed::Sealed;
use crate::memory::handle::{Handle, impl_handle};
use crate::memory::metrics::Metrics;

/// A memory topic: cheap to clone, usable from any thread. See the [module](crate::memory) for what it promises.
///
/// Made by [`Broker::memory_topic`](crate::Broker::memory_topic). It lives as long as
/// its broker or any handle, unless it is closed before.
pub struct Topic<T>(pub(super) Channel<T>);

impl_handle!(Topic, "memory::Topic", values: [Send + Sync + 'static], takes: false);
