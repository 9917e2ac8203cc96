//! Where a command finds its topics: `--dir` or `--broker`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::args::storage::Storage;
use crate::backend::Store;
use crate::backend::connection::Secured;
use crate::backend::embedded::Embedded;
use crate::backend::remote::Remote;
use crate::exit::{Exit, Failure};
use crate::output::EVERYWHERE;

/// What is taken where neither is given.
pub(crate) const DIR: &str = "data";
/// A housekeeping interval that no command outlasts.
const NEVER: Duration = Duration::from_secs(365 * 86_400);

#[derive(Args)]
pub(crate) struct Target {
    /// The data directory, which no broker may have meanwhile [default: data]
    #[arg(long, value_name = "DIR", global = true, conflicts_with = "broker", help_heading = EVERYWHERE)]
    dir: Option<PathBuf>,
    /// A broker that runs: `headwater serve`, or any that speaks Kafka's protocol. Of a cluster some nodes, with commas
    /// between them: the first is asked that answers
    #[arg(long, value_name = "HOST:PORT,…", global = true, help_heading = EVERYWHERE)]
    broker: Option<String>,
    #[command(flatten)]
    secured: Secured,
    #[command(flatten)]
    pub(crate) storage: Storage,
}

/// What is to be done, and where.
#[derive(Args)]
pub(crate) struct At<C: Subcommand> {
    #[command(subcommand)]
    pub(crate) command: C,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// What becomes of a directory that is not there.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missing {
    Made,
    Refused,
}

impl Target {
    pub(crate) fn open(&self, missing: Missing) -> Result<Box<dyn Store>, Failure> {
        if let Some(address) = &self.broker {
            if self.storage.is_given() {
                let words = "--on-damage and --min-free-bytes apply to a directory; pass them to `headwater serve`";
                return Err(Failure::usage(words));
            }
            return Ok(Box::new(Remote(self.secured.connect(address)?)));
        }
        if self.secured.is_given() {
            return Err(Failure::usage("TLS and logins are for a broker that runs: --broker HOST:PORT is missing"));
        }
        let dir = self.dir.clone().unwrap_or_else(|| DIR.into());
        if missing == Missing::Refused && !dir.is_dir() {
            let words = format!(
                "there is no directory {}: `--dir DIR` names another one, `--broker HOST:PORT` a broker that runs",
                dir.display()
            );
            return Err(Failure::new(Exit::NotFound, "not_a_data_directory", words));
        }
        let mut builder = self.storage.builder(&dir);
        if missing == Missing::Refused {
            // A command that reads must not apply retention or expire offsets on the side.
            builder = builder.housekeeping_interval(NEVER).offsets_retention(16 * NEVER);
        }
        Ok(Box::new(Embedded::open(builder)?))
    }

    /// The broker, if somebody could listen in on the way there.
    pub(crate) fn overheard(&self) -> Option<&str> {
        self.broker.as_deref().filter(|address| self.secured.is_overheard(address))
    }

    /// Whether anything was said.
    pub(crate) fn is_given(&self) -> bool {
        self.dir.is_some() || self.broker.is_some() || self.secured.is_given()
    }
}
