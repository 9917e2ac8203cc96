//! A partition's state for idempotent producers, which keeps a retried batch from being stored twice.
//!
//! Each batch carries its producer ID, epoch and base sequence in the fields of Kafka's batch format. [`state`] holds
//! each producer's last batches and checks sequences by Kafka's rules. [`snapshot`] persists that state next to the
//! log, so that opening a partition scans only the last segments. [`ids`] assigns IDs and epochs to producers.
//! [`transactions`] tracks which producers may write transactional batches.
//!
//! The log is the source of truth. The state always summarizes a prefix of the log, never more. So after a power loss,
//! a lost batch can be sent again, and a surviving batch is recognized as a duplicate.

pub(crate) mod transactions;
pub(crate) mod state;
pub(crate) mod snapshot;
pub(crate) mod table;
pub(crate) mod ids;
