//! `headwater backup`: a consistent copy of a data directory or of a running cluster.
//!
//! The command reads a directory's files directly, even while `headwater serve` is using them, and a cluster through its
//! cluster port. No network request makes a broker write a backup.

use std::io::ErrorKind;
use std::path::PathBuf;

use clap::Args;
#[cfg(feature = "tls")]
use headwater::Tls;
use headwater::{ClusterBackup, Error};
use serde::Serialize;

use crate::args::storage::Storage;
use crate::backend::target::DEFAULT_DIR;
use crate::commands::dump_verify::CorruptionReport;
use crate::exit::{Exit, Failure, print_stderr};
use crate::output::Output;

const EXAMPLES: &str = "\
Examples:
  headwater backup --dir data /backups/monday     # even while `headwater serve --dir data` runs
  headwater backup --cluster 10.0.0.1:7400 --cluster-insecure /backups/monday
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
    /// Connect without TLS and authentication, to nodes that run with --cluster-insecure
    #[arg(long, requires = "cluster")]
    cluster_insecure: bool,
    /// A TLS certificate that the nodes accept from each other (PEM)
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires_all = ["cluster", "cluster_key", "cluster_ca"], conflicts_with = "cluster_insecure")]
    cluster_cert: Option<PathBuf>,
    /// Private key for --cluster-cert (PEM)
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "cluster_cert")]
    cluster_key: Option<PathBuf>,
    /// CA certificate that signs the certificates of all nodes (PEM)
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "cluster_cert")]
    cluster_ca: Option<PathBuf>,
}

impl ClusterSource {
    fn backup(&self, storage: &Storage) -> Result<ClusterBackup, Failure> {
        let mut backup = ClusterBackup::new(&self.cluster);
        if let Some(bytes) = storage.min_free_bytes() {
            backup = backup.min_free_bytes(bytes);
        }
        #[cfg(feature = "tls")]
        if let (Some(cert), Some(key), Some(ca)) = (&self.cluster_cert, &self.cluster_key, &self.cluster_ca) {
            return Ok(backup.tls(Tls::pem(cert, key, ca)?));
        }
        let words = "the connection to the cluster is not secured; pass --cluster-cert, --cluster-key and --cluster-ca (in \
                     a build with the `tls` feature), or --cluster-insecure on a trusted network";
        if self.cluster_insecure { Ok(backup.insecure()) } else { Err(Failure::usage(words)) }
    }
}

#[derive(Serialize)]
struct BackupSummary {
    backup: String,
    topics: usize,
    bytes: u64,
    damage: Vec<CorruptionReport>,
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
    let (backup, topics, bytes) = (options.target.display().to_string(), report.topics, report.bytes);
    let words = format!("backed up {topics} topic(s), {bytes} bytes, to {backup}");
    output.print(&BackupSummary { backup, topics, bytes, damage }, words)
}
