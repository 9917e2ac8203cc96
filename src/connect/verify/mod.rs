//! Compares the tables of a SQL sink with those of its source, while writes go on.
//!
//! A [`Verifier`] reads the source in key ranges, with one short statement for each. It converts each row to the form in
//! which the sink stores it, and compares its checksum with that of the target's row with the same key. It then looks up
//! the target's keys in the source, to find extra rows. So the two databases need not sort alike. A table without a key
//! is compared by the checksums of groups of rows.
//! It is scanned again for each recheck. The rows of both tables cross the network.
//!
//! A row that differs may only be late, so it is read again and again on both sides. It is right as soon as the target
//! has a version that the source has had. It is wrong if it stays the same on both sides while the pipelines deliver
//! everything that the source had committed. If neither happens in time, the result is [`Verdict::Undecided`].
//!
//! A copy also differs if it keeps a table or a column that the source has lost, if its sink has set it aside, or if the
//! source cannot capture its table. The sink's table `headwater_tables` says what came from the source, so the tables and
//! columns that a user has added to the target are ignored. Transforms are not applied, so the rows that they change differ.

pub(super) mod database;
mod route;
mod report;
mod delivery;
mod recheck;
mod rows;
mod keyed;
mod keyless;
mod copy_state;
mod leftovers;
mod verifier;

pub use database::{SourceTables, Table, TargetTables};
pub use delivery::wait_until_delivered;
pub use report::{Example, RowDifference, TableReport, Verdict};
#[doc(hidden)]
pub use route::{CapturedTable, TableCopy};
pub use verifier::Verifier;
