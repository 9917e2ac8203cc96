//! Memory topics: typed values passed between the threads and tasks of one process through a lock-free ring buffer.
//!
//! A [`Topic`] holds the last `capacity` values that its producers sent. Every *group* of consumers sees every value,
//! and the members of a group divide the values among themselves. A standalone consumer, created by
//! [`Topic::consumer`], is a group of its own.
//!
//! If each value goes to one receiver, use a [channel](crate::channel), which moves the values instead of cloning them.
//!
//! ```
//! use headwater::{Broker, memory::RecvError};
//!
//! # fn main() -> headwater::Result<()> {
//! let broker = Broker::in_memory()?;
//! let ticks = broker.memory_topic::<u32>("ticks").capacity(1024).open_or_create()?;
//! let mut screen = ticks.consumer(); // sees every value
//! let mut workers = [ticks.group("workers").join(), ticks.group("workers").join()]; // divide the values
//!
//! let mut feed = ticks.producer()?;
//! feed.send(101)?;
//! feed.send(102)?;
//! assert_eq!((screen.recv(), screen.recv()), (Ok(101), Ok(102)));
//! assert_eq!(workers[0].recv(), Ok(101));
//! assert_eq!(workers[1].recv(), Ok(102));
//!
//! ticks.close();
//! assert_eq!(feed.send(103).unwrap_err().into_inner(), 103);
//! assert_eq!(screen.recv(), Err(RecvError::Closed));
//! # Ok(())
//! # }
//! ```
//!
//! # Start position
//!
//! A new group sees the values that are sent after it joins, so create consumers before you send. A topic without a
//! group never applies backpressure and overwrites its oldest values. [`from_oldest`](ConsumerBuilder::from_oldest)
//! starts a group at the oldest value that the ring still holds.
//!
//! `recv` clones each value. `recv_with` and `poll` pass a reference to a callback instead.
//!
//! # Slow consumers and backpressure
//!
//! The ring is full when the slowest group has not yet read the value in the slot that the next send needs.
//! [`OnFull`](crate::OnFull) selects what happens then: the producer blocks (the default), the send fails and returns
//! the value, or the oldest value is dropped.
//!
//! You can also make a single group [lossy](ConsumerBuilder::lossy). A lossy group does not block producers. It misses
//! its oldest values instead, and receives the exact number of missed values before the next value:
//!
//! ```
//! # use headwater::{Broker, memory::{Lagged, RecvError}};
//! # fn main() -> headwater::Result<()> {
//! # let broker = Broker::in_memory()?;
//! let ticks = broker.memory_topic::<u32>("ticks").capacity(16).open_or_create()?;
//! let mut screen = ticks.consumer_builder().lossy().join();
//! let mut feed = ticks.producer()?;
//! for tick in 0..20 {
//!     feed.send(tick)?; // does not block on the lossy consumer
//! }
//! let Err(RecvError::Lagged(Lagged { missed })) = screen.recv() else { panic!("20 values cannot fit in 16 slots") };
//! assert!(missed >= 4);
//! assert_eq!(screen.recv(), Ok(missed as u32)); // reading continues after the gap
//! # Ok(())
//! # }
//! ```
//!
//! A value that a callback of [`poll`](Consumer::poll) or [`recv_with`](Consumer::recv_with) is borrowing cannot be
//! overwritten. If it is the oldest value of a full ring, producers block until the callback returns, and
//! [`try_send`](Producer::try_send) fails. This applies even with [`OnFull::DropOldest`](crate::OnFull::DropOldest). A
//! lossy group that must not delay producers should therefore use [`recv`](Consumer::recv) or its variants, which hold
//! a value only while they clone it. A callback that does a blocking send to its own full topic deadlocks.
//!
//! # Waiting
//!
//! Producers that find the ring full wait in line, and so do the idle members of a group. Each free slot or new value wakes
//! one of them, in the order of their arrival. A producer that is already running may use free slots meanwhile, but leaves the
//! last one to the line. The `try_` methods take any free slot.
//!
//! A future that you keep without polling it can hold up one slot or value, so drop a call that you no longer wait for. Streams
//! and [`poll_recv`](Consumer::poll_recv) hold up nothing, because every value wakes them.
//!
//! # When consumers leave
//!
//! When a member is dropped, its prefetched but unread values go back to the group, and other members read them next.
//! Those members may already have read newer values. Order is therefore only guaranteed for a standalone consumer, and
//! among the values that a member claims itself rather than takes over from another member.
//!
//! A group exists only while it has members. When the last member leaves, the group's position is lost, along with its
//! claim on unread values. A topic without a group always holds the latest values, which a new group can read with
//! [`from_oldest`](ConsumerBuilder::from_oldest).
//!
//! # When a producer stalls or leaves
//!
//! No user code runs between claiming a slot and publishing it. Even [`send_with`](Producer::send_with) constructs the
//! value first. A producer can therefore only stall there if its thread is preempted. Until it runs again, consumers
//! cannot read later values from other producers.
//!
//! A producer reserves slots for its next values in advance. They count as used until it sends or is dropped. With
//! multiple producers, each reserves at most 64 slots: up to a sixteenth of the ring for the first producer, and less
//! for each later one. With [`OnFull::Reject`](crate::OnFull::Reject), producers reserve nothing in advance, so "full"
//! is exact.
//!
//! # When values are dropped
//!
//! - By default, the producer that overwrites a value drops it, after publishing its own value. If that destructor
//!   panics, `send` panics, but the new value has been sent.
//! - With [`MemoryRetention::UntilConsumed`](crate::MemoryRetention::UntilConsumed), a value is dropped once the last
//!   group has read it, by the first consumer or producer that notices.
//! - A producer may drop values to free slots, with `UntilConsumed`. If such a
//!   destructor panics, `send` panics, and the new value has not been sent.
//! - The remaining values are dropped with the topic's last handle, including the one that the broker holds.
//!
//! # Cancel safety
//!
//! [`recv_async`](Consumer::recv_async) and the other async receive methods are cancel-safe. They own no value until
//! they complete, so dropping the future loses no value. A dropped future never uses up another task's wake-up.
//! Each value wakes one member of a group. If that task keeps its future without polling it, the thread `headwater-wake`
//! wakes the others within half a second.
//!
//! A call can be pending although the topic has values or room, because a busy task [yields](crate::docs::services#fairness-and-blocking) to its executor
//! about once per millisecond.
//!
//! Cancelling a send leaves the topic consistent:
//! - A cancelled [`send_async`](Producer::send_async) has sent nothing, and its value is dropped with the future. To
//!   keep the value, wait with [`reserve_async`](Producer::reserve_async) instead.
//! - A cancelled [`send_batch_async`](Producer::send_batch_async) or [`send_slice_async`](Producer::send_slice_async)
//!   may have sent a prefix of the values. The rest remain in the argument.
//!
//! # Closing
//!
//! A topic closes in any of these cases:
//! - You call [`Topic::close`] or [`Broker::close`](crate::Broker::close).
//! - Its last producer is dropped, and it was created with [`close_after_producers`](Builder::close_after_producers).
//! - Its last consumer is dropped, and it was created with [`close_after_consumers`](Builder::close_after_consumers).
//! - It was created with `close_after_consumers`, and the broker, all topic handles and all consumers have been dropped.
//! - Nothing can send to it any more, because the broker, all topic handles and all producers have been dropped.
//!
//! After that, sends fail. Consumers read the remaining values and then receive [`RecvError::Closed`]. A value whose
//! `send` returned `Ok` remains readable by every group that existed at the time. A send that loses the race with
//! closing returns its value.
//!
//! An idle member cannot delay the end of a closed topic: other members take over its
//! [prefetched](ConsumerBuilder::prefetch) values. They only wait for a member that is in the middle of a receive call
//! or a callback.
//!
//! # Guarantees
//!
//! - After `send` returns `Ok`, exactly one member of each existing non-lossy group receives the value, provided that
//!   the group reads to the end. No consumer sees the value of a failed send.
//! - All groups see one order, which preserves each producer's order, except [when consumers
//!   leave](#when-consumers-leave).
//! - With a lossy group or `OnFull::DropOldest`, each value is either received or counted in [`Lagged`]. For each
//!   group, the two add up to the number of values sent since it joined.
//! - A panic in a receive callback, in `clone` or in the closure of `send_with` loses only that value. Each value is
//!   dropped once.
//!
//! # Design
//!
//! The ring follows the LMAX Disruptor: values stay in place, and readers track positions. It adds groups, uses credit
//! instead of a claim strategy, and uses a waiter list instead of a lock. The invariants are documented in the source
//! of `ring::multicast`.

mod error;
mod channel;
mod metrics;
mod registry;
mod topic;
mod producer;
mod consumer;
mod builder;

pub use builder::Builder;
pub use consumer::{Consumer, ConsumerBuilder, IntoIter, Iter, TryIter};
pub use error::{Lagged, RecvError, SendError, SendErrorKind, SendSliceError};
pub use metrics::{GroupMetrics, Metrics};
pub use producer::{Permit, Producer};
pub use topic::Topic;

pub(crate) use registry::MemoryRegistry;
