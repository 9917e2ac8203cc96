//! The option `--isolation-level` of the commands that read records.

use clap::{Args, ValueEnum};
use headwater::IsolationLevel;

#[derive(Args)]
pub(crate) struct IsolationOption {
    /// Whether to read the records of open and aborted transactions
    #[arg(long, value_enum, value_name = "LEVEL", default_value = "read_committed")]
    isolation_level: Isolation,
}

/// Kafka's `isolation.level`.
#[derive(Clone, Copy, ValueEnum)]
enum Isolation {
    /// Read all records, including those of open and aborted transactions
    #[value(name = "read_uncommitted", alias = "read-uncommitted")]
    ReadUncommitted,
    /// Leave out the records of aborted and open transactions
    #[value(name = "read_committed", alias = "read-committed")]
    ReadCommitted,
}

impl IsolationOption {
    pub(crate) fn level(&self) -> IsolationLevel {
        match self.isolation_level {
            Isolation::ReadUncommitted => IsolationLevel::ReadUncommitted,
            Isolation::ReadCommitted => IsolationLevel::ReadCommitted,
        }
    }
}
