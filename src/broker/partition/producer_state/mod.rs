//! What a partition remembers of each idempotent producer, so that a batch that is sent again is not stored again.
//!
//! A batch says who sent it (producer id and epoch) and which numbers its records have (base sequence), in the fields
//! that Kafka's format has for it. [`state`] holds each producer's last batches and judges by Kafka's rules;
//! [`snapshot`] keeps that beside the log, so that opening a partition walks no more of it than the last segments;
//! [`ids`] gives each named producer its id and epoch; [`transactions`] says who may write in one.
//!
//! Truth is what the log holds. The state is a summary of a beginning of it, and never of more: after a power cut, a
//! batch that was lost can be sent again, and one that was not is known.

pub(crate) mod transactions;
pub(crate) mod state;
pub(crate) mod snapshot;
pub(crate) mod ids;
