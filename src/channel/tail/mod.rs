//! The part of a durable channel that stays in memory while its receivers keep up.
//!
//! There is one sequence of values. The log has its older part, and the *tail* has the encoded rest. Senders add to an inbox,
//! from which a receiver moves a whole run of values to the outbox, so the two sides share a lock only once for each run.
//!
//! - TAIL-1: a write appends every unacked value of the tail in order, held ones too, and no value is taken meanwhile.
//! - TAIL-2: a value is taken from memory only while the log has none to deliver, so a receive overtakes no written value.
//! - TAIL-3: a held value is leased as soon as it is written, so no other receiver gets it. Its ack then goes to the queue.
//! - TAIL-4: a value that a receiver drops or cannot decode is written first, so that the queue's rules apply to it.
//! - TAIL-5: without a running receiver, and once the broker closes or the process exits, nothing stays in memory.
//! - TAIL-6: no I/O runs under the locks of the inbox and the outbox, so a write delays only the calls that depend on it.
//!
//! `sequence` and the modules before it know no broker, so that Loom can check them.

mod values;
mod inbox;
mod run;
mod outbox;
mod sequence;
mod appender;
pub(super) mod store;
pub(super) mod registry;
pub(super) mod sender;
pub(super) mod reader;
#[cfg(all(test, loom))]
mod loom;
