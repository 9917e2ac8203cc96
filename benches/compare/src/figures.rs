//! The measurements that a cell reports, and the names under which the tables show them.

/// The measurements of one cell, as pairs of name and value.
pub(crate) type Figures = Vec<(&'static str, f64)>;

/// Name of the throughput measurement, in records per second.
pub(crate) const RATE: &str = "rate";
/// Name of the total count of records, including the warm-up. `README.md` compares it with the number of fsync calls.
pub(crate) const RECORDS: &str = "records";
/// Name of the recovery time: seconds until the log was open and had accepted a record.
pub(crate) const READY: &str = "ready_s";
pub(crate) const P50: &str = "p50_s";
pub(crate) const P99: &str = "p99_s";
pub(crate) const P999: &str = "p99.9_s";

/// The name of Headwater's main row, the baseline of all ratios.
pub(crate) const HEADWATER: &str = "Headwater";
