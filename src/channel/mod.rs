//! One channel for memory, a directory and other hosts. The [manual](crate::docs::channels) has a page on it.
//!
//! [`bounded`] and [`unbounded`] create a channel in memory, and [`Broker::channel`](crate::Broker::channel) opens a durable one. All return a
//! [`Sender`] and a [`Receiver`], so the code that uses them is the same.
//!
//! ```
//! use headwater::channel::{self, Receiver};
//! use headwater::{Broker, codec::Utf8};
//!
//! fn first_order(orders: &Receiver<String>) -> anyhow::Result<String> {
//!     Ok(orders.recv()?.ack()?)
//! }
//!
//! # let broker = Broker::in_memory()?;
//! for (sender, receiver) in [channel::bounded(1024), broker.channel("orders", Utf8).open()?] {
//!     sender.send("paid 19.90".to_owned())?;
//!     assert_eq!(first_order(&receiver)?, "paid 19.90");
//! }
//! # anyhow::Ok(())
//! ```

mod error;
#[cfg_attr(not(feature = "queues"), allow(dead_code))]
mod transport;
mod received;
#[cfg(feature = "queues")]
mod signal;
#[cfg(feature = "queues")]
mod disk_space;
#[cfg(feature = "queues")]
mod size_limit;
#[cfg(feature = "queues")]
mod sink;
#[cfg(feature = "queues")]
mod read_ahead;
#[cfg(feature = "queues")]
mod buffer;
#[cfg(feature = "queues")]
mod tail;
#[cfg(feature = "queues")]
mod source;
#[cfg_attr(not(feature = "queues"), allow(dead_code))]
mod durable;
mod permit;
mod sender;
mod receiver;
mod memory;
#[cfg(feature = "queues")]
mod builder;
mod select;

pub use crate::common::backlog::{Amount, Backlog};
#[cfg(feature = "queues")]
pub use builder::ChannelBuilder;
pub use error::{RecvError, SendError};
pub use memory::{bounded, bounded_with, try_bounded, unbounded};
pub use permit::Permit;
pub use received::{Receipt, Received};
pub use receiver::{Iter, Receiver};
pub use select::Select;
pub use sender::Sender;
