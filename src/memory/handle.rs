//! The trait and methods that the handles of memory topics and queues have in common.

/// A handle that a [`Builder`](crate::memory::Builder) can open: a [`Topic`](crate::memory::Topic) or a
/// [`Queue`](crate::memory::Queue). This trait is sealed.
pub trait Handle: sealed::Sealed + 'static {}

pub(super) mod sealed {
    use crate::memory::channel::Channel;

    /// A supertrait that prevents other crates from implementing [`Handle`](super::Handle).
    #[allow(unreachable_pub, private_interfaces, reason = "other crates cannot name this sealed supertrait")]
    pub trait Sealed: Sized {
        type Value: Send + 'static;
        const TAKES: bool;
        fn new(channel: Channel<Self::Value>) -> Self;
    }
}

/// Implements the methods and traits that `Topic` and `Queue` share, for the type `$handle`. `values` gives the trait
/// bounds on the value type. `takes` is `true` for a queue, whose consumers take ownership of the values.
macro_rules! impl_handle {
    ($handle:ident, $path:literal, values: [$($bounds:tt)+], takes: $takes:literal) => {
        impl<T> $handle<T> {
            /// Returns the name of the topic or queue.
            pub fn name(&self) -> &TopicName {
                &self.0.name
            }

            /// Returns the number of values that the topic or queue can hold, which is a power of two.
            pub fn capacity(&self) -> usize {
                self.0.capacity()
            }

            /// Closes the topic or queue. Later sends fail, but consumers can still read the remaining values. Blocked
            /// producers and consumers wake up, and the name can be reused.
            pub fn close(&self) {
                self.0.ring.close();
                self.0.unlist_if_closed();
            }

            /// Returns whether the topic or queue is closed.
            pub fn is_closed(&self) -> bool {
                self.0.ring.is_closed()
            }

            /// Returns the current metrics of the topic or queue. This briefly takes an internal lock, so it can delay
            /// consumers that join or leave, and producers that find the topic full.
            pub fn metrics(&self) -> Metrics {
                self.0.metrics()
            }
        }

        #[allow(private_interfaces, reason = "a sealed trait")]
        impl<T: $($bounds)+> Sealed for $handle<T> {
            type Value = T;
            const TAKES: bool = $takes;

            fn new(channel: Channel<T>) -> Self {
                Self(channel)
            }
        }

        impl<T: $($bounds)+> Handle for $handle<T> {}

        impl<T> Clone for $handle<T> {
            fn clone(&self) -> Self {
                Self(self.0.clone())
            }
        }

        impl<T> fmt::Debug for $handle<T> {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct($path).field("name", self.name()).field("ring", &self.0.ring).finish()
            }
        }
    };
}

pub(super) use impl_handle;
