//! The backup of a running cluster. It reads all shards over RPC, and writes the directory of a standalone broker.
//!
//! `source` has the RPCs, `copy` the algorithm and its invariants, and `transactions` the part that keeps those whole.

mod source;
mod transactions;
mod copy;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::backup::target::Target;
use crate::broker::backup::{BackupHook, BackupReport};
use crate::cluster::backup::copy::ClusterCopy;
use crate::cluster::backup::source::Source;
use crate::cluster::node::Node;
use crate::cluster::rpc::PeerSecurity;
use crate::common::error::{Error, Result};
#[cfg(feature = "tls")]
use crate::net::security::tls::Tls;
use crate::platform::fs::{Disk, Fs};
use crate::platform::time::usable_timeout;

/// A housekeeping interval that is longer than any backup, so that the copy applies no retention or compaction of its own.
const NEVER: Duration = Duration::from_secs(365 * 86_400);

/// A backup of a running cluster, taken from a process that is not a member. On a node, call [`Broker::backup`] instead.
///
/// The backup connects to the cluster port, and needs the credentials of a node because it includes the users and ACLs.
/// The result is the data directory of a standalone broker. See [the
/// manual](crate::docs::operations#backing-up-a-cluster) for its guarantees.
///
/// ```
/// use headwater::{Broker, ClusterBackup, ClusterConfig, Record};
/// # fn main() -> headwater::Result<()> {
/// # let dir = tempfile::tempdir().expect("a directory");
/// # let node = Broker::builder().in_memory().cluster(ClusterConfig::new("a", "127.0.0.1:0").insecure()).open()?;
/// node.topic("orders").create()?.producer()?.produce(Record::new("paid 19.90"))?;
/// # while node.cluster()?.status().members.is_empty() { std::thread::yield_now() }
/// # let (seeds, copy) = ([node.cluster()?.status().members[0].address.clone()], dir.path().join("copy"));
/// ClusterBackup::new(seeds).insecure().run(&copy)?;
///
/// let restored = Broker::open(&copy)?;
/// assert_eq!(restored.topic("orders").open()?.offsets(0)?, 0..1);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a backup does nothing until `run`"]
pub struct ClusterBackup {
    seeds: Vec<String>,
    security: Option<PeerSecurity>,
    request_timeout: Duration,
    fs: Arc<dyn Fs>,
    min_free: Option<u64>,
}

impl ClusterBackup {
    /// Prepares a backup. `seeds` are the node-to-node addresses of some nodes, and one reachable seed is enough.
    pub fn new(seeds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let (seeds, request_timeout) = (seeds.into_iter().map(Into::into).collect(), Duration::from_secs(30));
        Self { seeds, security: None, request_timeout, fs: Arc::new(Disk), min_free: None }
    }

    /// Connects with mutual TLS, with a certificate that the nodes accept from each other.
    #[cfg(feature = "tls")]
    pub fn tls(self, tls: Tls) -> Self {
        Self { security: Some(PeerSecurity::Tls(tls)), ..self }
    }

    /// Connects without encryption or authentication. Use this for clusters whose nodes are configured as insecure.
    pub fn insecure(self) -> Self {
        Self { security: Some(PeerSecurity::Insecure), ..self }
    }

    /// Sets how long each step waits for a response from the cluster. Default: 30 seconds.
    ///
    /// The minimum is 1 ms.
    pub fn request_timeout(self, request_timeout: Duration) -> Self {
        Self { request_timeout, ..self }
    }

    /// Sets how many bytes must stay free on the target's file system, with the default of
    /// [`BrokerBuilder::min_free_bytes`](crate::BrokerBuilder::min_free_bytes).
    pub fn min_free_bytes(self, bytes: u64) -> Self {
        Self { min_free: Some(bytes), ..self }
    }

    /// Writes the backup to another file system than the real disk, such as a simulated one.
    pub fn fs(self, fs: impl Fs) -> Self {
        Self { fs: Arc::new(fs), ..self }
    }

    /// Writes the backup to `target`, which must be empty or not exist, and blocks until it is fsynced. A backup that fails
    /// removes what it wrote, and one that a crash interrupts cannot be opened.
    ///
    /// # Errors
    /// - [`Error::Timeout`] if a shard has no quorum, or no reachable node has an intact copy of some records.
    /// - [`Error::Unsupported`] if a shard's leader runs a release without cluster backups.
    /// - [`Error::InvalidConfig`] if there are no seeds or no security is chosen, or if no seed responds and one of
    ///   them rejects the connection, for example because of its TLS settings.
    /// - [`Error::StorageFull`], or [`Error::Io`], whose kind is `DirectoryNotEmpty` if `target` is not empty.
    pub fn run(self, target: impl AsRef<Path>) -> Result<BackupReport> {
        let refuse = |setting, limit: &str| Error::InvalidConfig { setting, value: "none".into(), limit: limit.into() };
        self.seeds.first().ok_or_else(|| refuse("seeds", "give the address of at least one node"))?;
        let security = self.security.clone().ok_or_else(|| {
            refuse(
                "cluster",
                "no security is configured for the backup; call `tls`, or `insecure` on a trusted network",
            )
        })?;
        let request_timeout = usable_timeout("request_timeout", self.request_timeout)?;
        let target = Target::resolve(&*self.fs, target.as_ref())?;
        target.fill(|| {
            let source = Source::connect(&self.seeds, security, request_timeout)?;
            let builder = Broker::builder().data_dir(&target.dir).for_backup(Arc::clone(&self.fs), self.min_free);
            let broker = builder.housekeeping_interval(NEVER).open()?;
            let mut copy = ClusterCopy { source: &source, target: &broker, bytes: 0 };
            let report = copy.run().map(|incomplete| BackupReport {
                topics: broker.registry().context().meta.count(),
                bytes: copy.bytes,
                skipped: Vec::new(),
                incomplete,
            });
            // Close after a failure too, so that nothing writes while the files are removed.
            let closed = broker.close(Duration::MAX);
            report.and_then(|report| closed.map(|()| report))
        })
    }
}

/// Makes [`Broker::backup`] on the broker of `node` back up the whole cluster.
pub(crate) fn install(broker: &Broker, node: &Arc<Node>) {
    let node = Arc::downgrade(node);
    broker.extension(BackupHook::default).0.get_or_init(|| {
        Box::new(move |fs, target| {
            let backup = node.upgrade().map(|node| {
                let (config, members) = (node.config(), node.members().into_values());
                Ok(ClusterBackup {
                    seeds: members.map(|member| member.address).chain([config.address.clone()]).collect(),
                    security: Some(config.security()?),
                    request_timeout: config.request_timeout,
                    fs: Arc::clone(fs),
                    min_free: Some(node.registry().context().min_free),
                })
            });
            backup.unwrap_or(Err(Error::Closed { what: "the broker" }))?.run(target)
        })
    });
}
