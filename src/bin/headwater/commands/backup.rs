//! `headwater backup`: a consistent copy of a data directory.
//!
//! The command reads the files directly, even while `headwater serve` is using them. No network request makes a broker
//! write a backup.

use std::io::ErrorKind;
use std::path::PathBuf;

use clap::Args;
use headwater::Error;
use serde::Serialize;

use crate::args::storage::Storage;
use crate::backend::target::DEFAULT_DIR;
use crate::commands::dump_verify::CorruptionReport;
use crate::exit::{Exit, Failure, print_stderr};
use crate::output::Output;

const EXAMPLES: &str = "\
Examples:
  headwater backup --dir data /backups/monday     # even while `headwater serve --dir data` runs
  headwater verify /backups/monday
  cp -a /backups/monday restored && headwater serve --dir restored";

#[derive(Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct Backup {
    /// Where to write the copy: a new or empty directory outside the data directory
    target: PathBuf,
    /// Data directory to copy. It is only read, and may be in use by a broker
    #[arg(long, alias = "data-dir", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    #[command(flatten)]
    storage: Storage,
}

#[derive(Serialize)]
struct BackupSummary {
    backup: String,
    topics: usize,
    bytes: u64,
    damage: Vec<CorruptionReport>,
}

pub(crate) fn backup(options: &Backup, output: &mut Output) -> Result<(), Failure> {
    let report = options.storage.builder(&options.dir).backup(&options.target).map_err(|error| match &error {
        Error::Io { source, .. } if source.kind() == ErrorKind::DirectoryNotEmpty => {
            Failure::new(Exit::Conflict, error.kind(), error.to_string())
        }
        _ => error.into(),
    })?;
    let damage: Vec<CorruptionReport> = report.skipped.iter().map(CorruptionReport::from).collect();
    damage.iter().for_each(|damaged| print_stderr(format_args!("skipped {}", damaged.message())));
    let (backup, topics, bytes) = (options.target.display().to_string(), report.topics, report.bytes);
    let words = format!("backed up {topics} topic(s), {bytes} bytes, to {backup}");
    output.print(&BackupSummary { backup, topics, bytes, damage }, words)
}
