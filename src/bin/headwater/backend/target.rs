//! The `--dir` and `--broker` options, which select a command's backend.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use headwater::BrokerBuilder;

use crate::args::storage::Storage;
use crate::backend::Backend;
use crate::backend::connection::{BROKER_ALIASES, SecurityOptions, parse_brokers};
use crate::backend::embedded::Embedded;
use crate::backend::remote::Remote;
use crate::exit::{Exit, Failure};
use crate::output::COMMON_HEADING;

/// The data directory used when neither `--dir` nor `--broker` is given.
pub(crate) const DEFAULT_DIR: &str = "data";
/// A housekeeping interval that is longer than any command runs. It keeps commands that only inspect or edit a data
/// directory from applying retention or expiring offsets.
const NEVER: Duration = Duration::from_secs(365 * 86_400);

#[derive(Args)]
pub(crate) struct Target {
    /// Data directory to open. It must not be in use by a broker [default: data]
    #[arg(long, alias = "data-dir", value_name = "DIR", global = true, conflicts_with = "broker", help_heading = COMMON_HEADING)]
    dir: Option<PathBuf>,
    /// Connect to a running broker: `headwater serve` or another Kafka-compatible broker. For a cluster, list several
    /// nodes separated by commas; the first that responds is used. The default port is 9092
    #[arg(long, short, visible_aliases = BROKER_ALIASES, value_name = "HOST:PORT,…", value_parser = parse_brokers)]
    #[arg(global = true, help_heading = COMMON_HEADING)]
    broker: Option<String>,
    #[command(flatten)]
    secured: SecurityOptions,
    #[command(flatten)]
    pub(crate) storage: Storage,
}

/// A subcommand together with the directory or broker that it operates on.
#[derive(Args)]
pub(crate) struct WithTarget<C: Subcommand> {
    #[command(subcommand)]
    pub(crate) command: C,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// The policy for a data directory that does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfMissing {
    Create,
    Fail,
}

/// Turns off retention and the expiry of offsets. A command that does not create the directory must not run them as a
/// side effect.
pub(crate) fn without_housekeeping(builder: BrokerBuilder) -> BrokerBuilder {
    builder.housekeeping_interval(NEVER).offsets_retention(16 * NEVER)
}

impl Target {
    pub(crate) fn open(&self, missing: IfMissing) -> Result<Box<dyn Backend>, Failure> {
        if let Some(address) = &self.broker {
            if self.storage.is_given() {
                let words = "--on-damage and --min-free-bytes apply to a directory; pass them to `headwater serve`";
                return Err(Failure::usage(words));
            }
            return Ok(Box::new(Remote(self.secured.connect(address)?)));
        }
        if self.secured.is_given() {
            return Err(Failure::usage("the TLS and --user options need a broker; pass --broker HOST:PORT"));
        }
        let dir = self.dir.clone().unwrap_or_else(|| DEFAULT_DIR.into());
        if missing == IfMissing::Fail && !dir.is_dir() {
            let words = format!(
                "data directory {} does not exist; pass `--dir DIR`, or `--broker HOST:PORT` for a running broker",
                dir.display()
            );
            return Err(Failure::new(Exit::NotFound, "not_a_data_directory", words));
        }
        let mut builder = self.storage.builder(&dir);
        if missing == IfMissing::Fail {
            builder = without_housekeeping(builder);
        }
        Ok(Box::new(Embedded::open(builder)?))
    }

    /// Returns whether opening the target would create its data directory.
    pub(crate) fn is_missing(&self) -> bool {
        self.broker.is_none() && !self.dir.as_deref().unwrap_or(DEFAULT_DIR.as_ref()).is_dir()
    }

    /// Returns the `--broker` value if the connection could leave this machine without TLS.
    pub(crate) fn unencrypted_remote_broker(&self) -> Option<&str> {
        self.broker.as_deref().filter(|address| self.secured.is_unencrypted_remote(address))
    }

    /// Returns whether `--dir`, `--broker`, `--user` or a TLS option was given.
    pub(crate) fn is_given(&self) -> bool {
        self.dir.is_some() || self.broker.is_some() || self.secured.is_given()
    }
}
