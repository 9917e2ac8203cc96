//! `headwater backup`: a consistent copy of a data directory or of a running cluster.
//!
//! The command reads a directory's files directly, even while `headwater serve` is using them, and a cluster through its
//! cluster port. No network request makes a broker write a backup.

use std::io::ErrorKind;
use std::path::PathBuf;

use clap::Args;
use headwater::{ClusterBackup, Error};
use serde::Serialize;

use crate::args::cluster_security::{ClusterSecurity, not_secured};
use crate::args::storage::Storage;
use crate::backend::target::DEFAULT_DIR;
use crate::commands::dump_verify::CorruptionReport;
use crate::exit::{Exit, Failure, print_stderr};
use crate::help;
use crate::output::Output;

const EXAMPLES: &str = "\
Examples:
  headwater backup --dir data /backups/monday     # even while `headwater serve --dir data` runs
  headwater backup --cluster 10.0.0.1:7400 --cluster-insecure /backups/monday
  headwater verify /backups/monday
  cp -a /backups/monday restored && headwater serve --dir restored";

#[derive(Args)]
#[command(after_long_help = [EXAMPLES, help::BACKUP, help::CORRUPT_RANGE_FIELDS].join("\n\n"))]
pub(crate) struct Backup {
    /// Where to write the copy: a new or empty directory outside the data directory
    target: PathBuf,
    /// Data directory to copy. It is only read, and may be in use by a broker
    #[arg(long, alias = "data-dir", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    #[command(flatten)]
    storage: Storage,
    #[command(flatten)]
    source: ClusterSource,
}

#[derive(Args)]
#[command(next_help_heading = "Cluster options")]
struct ClusterSource {
    /// Back up a whole running cluster instead of a directory. Give the --cluster addresses of one or more nodes, separated
    /// by commas. The copy is the directory of a standalone broker
    #[arg(long, alias = "seeds", value_name = "ADDR,…", value_delimiter = ',', conflicts_with_all = ["dir", "on_damage"])]
    cluster: Vec<String>,
    #[command(flatten)]
    security: ClusterSecurity,
}

impl ClusterSource {
    fn backup(&self, storage: &Storage) -> Result<ClusterBackup, Failure> {
        let mut backup = ClusterBackup::new(&self.cluster);
        if let Some(bytes) = storage.min_free_bytes() {
            backup = backup.min_free_bytes(bytes);
        }
        #[cfg(feature = "tls")]
        if let Some(tls) = self.security.tls()? {
            return Ok(backup.tls(tls));
        }
        if self.security.cluster_insecure { Ok(backup.insecure()) } else { Err(not_secured()) }
    }
}

#[derive(Serialize)]
struct BackupSummary {
    backup: String,
    topics: usize,
    bytes: u64,
    damage: Vec<CorruptionReport>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incomplete: Vec<String>,
}

pub(crate) fn backup(options: &Backup, output: &mut Output) -> Result<(), Failure> {
    let report = match options.source.cluster.is_empty() {
        true => options.storage.builder(&options.dir).backup(&options.target),
        false => options.source.backup(&options.storage)?.run(&options.target),
    };
    let report = report.map_err(|error| match &error {
        Error::Io { source, .. } if source.kind() == ErrorKind::DirectoryNotEmpty => {
            Failure::new(Exit::Conflict, error.kind(), error.to_string())
        }
        _ => error.into(),
    })?;
    let damage: Vec<CorruptionReport> = report.skipped.iter().map(CorruptionReport::from).collect();
    damage.iter().for_each(|damaged| print_stderr(format_args!("skipped {}", damaged.message())));
    let incomplete: Vec<String> = report.incomplete.iter().map(ToString::to_string).collect();
    for partition in &incomplete {
        print_stderr(format_args!(
            "the copy of {partition} may lack records, because retention or compaction removed them faster than they \
             were copied; take another backup under less load"
        ));
    }
    let (backup, topics, bytes) = (options.target.display().to_string(), report.topics, report.bytes);
    let words = format!("backed up {topics} topic(s), {bytes} bytes, to {backup}");
    output.print(&BackupSummary { backup, topics, bytes, damage, incomplete }, words)
}
