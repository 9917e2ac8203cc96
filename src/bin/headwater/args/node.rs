//! The options that run `headwater serve` as a cluster node.

use std::num::NonZeroU64;
use std::time::Duration;

use clap::Args;
#[cfg(feature = "tls")]
use headwater::Tls;
use headwater::{Broker, BrokerBuilder, ClusterConfig, Error, RecoveryPlan};

use crate::args::cluster_security::{ClusterSecurity, not_secured};
use crate::args::recovery;
use crate::args::units::parse_duration;
use crate::exit::{Failure, print_stderr};

#[derive(Args)]
#[command(next_help_heading = "Cluster options")]
pub(crate) struct NodeOptions {
    /// Run as a cluster node with this name, which must be unique in the cluster
    #[arg(long, value_name = "NAME", requires = "cluster")]
    node: Option<String>,
    /// Address at which the other nodes reach this node. Clients connect to --listen instead
    #[arg(long, value_name = "ADDR", requires = "node")]
    cluster: Option<String>,
    /// Address to bind for traffic between nodes, such as 0.0.0.0:7400 behind port forwarding [default: --cluster]
    #[arg(long, value_name = "ADDR", requires = "node")]
    cluster_listen: Option<String>,
    /// Comma-separated --cluster addresses of other nodes; may include this node. The node joins their cluster, or
    /// bootstraps a new one with them. A member uses them to find nodes that have moved
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',', requires = "node")]
    seeds: Vec<String>,
    /// Bootstrap a new cluster from the first NODES seeds [default: all seeds]
    #[arg(long, value_name = "NODES", requires = "seeds")]
    bootstrap_expect: Option<u32>,
    /// Number of Raft groups that a new cluster starts with, including the one for metadata. They split as nodes join
    /// [default: 4 for up to three nodes]
    #[arg(long, value_name = "COUNT", requires = "node")]
    shards: Option<u32>,
    /// Number of replicas of each shard in a new cluster: 3 or 5. Change it later with `headwater cluster replicas` [default: 3]
    #[arg(long, value_name = "NODES", requires = "node")]
    replication_factor: Option<u32>,
    /// Rack or availability zone of this node. The replicas of each shard are spread over the zones
    #[arg(long, visible_alias = "rack", value_name = "NAME", requires = "node")]
    zone: Option<String>,
    /// Rebuild the replicas of a node on other nodes once it has been down for this long, such as 30m, or `never`
    /// [default: 15m]
    #[arg(long, value_name = "TIME", value_parser = parse_rebuild_time, requires = "node")]
    rebuild_after: Option<RebuildTime>,
    /// Limit the rate at which this node fetches missing records that are no longer in the Raft log, in bytes per second
    /// [default: no limit]
    #[arg(long, value_name = "BYTES", requires = "node")]
    catch_up_rate: Option<NonZeroU64>,
    /// Force a new cluster from this node after a quorum is permanently lost. It stops the other running survivors and
    /// copies their shards, and first prints the partitions that lose records. Use this once, as a last resort. ID is
    /// the old cluster's ID, from `headwater cluster status`
    #[arg(long, value_name = "ID", requires = "node")]
    recover_alone: Option<String>,
    #[command(flatten)]
    security: ClusterSecurity,
    /// The loaded certificate, which is kept for reloading.
    #[cfg(feature = "tls")]
    #[arg(skip)]
    loaded_tls: std::sync::OnceLock<Tls>,
}

/// The value of `--rebuild-after`, which is `None` for `never`.
#[derive(Clone, Copy)]
struct RebuildTime(Option<Duration>);

fn parse_rebuild_time(text: &str) -> Result<RebuildTime, String> {
    (text != "never")
        .then(|| parse_duration(text))
        .transpose()
        .map(RebuildTime)
        .map_err(|error| format!("{error}, or never"))
}

impl NodeOptions {
    /// Opens the broker: as a cluster node if `--node` was given, and standalone otherwise.
    pub(crate) fn open(&self, builder: BrokerBuilder) -> Result<Broker, Failure> {
        self.open_interruptibly(builder, || false)
    }

    /// Opens the broker for a command that handles signals. A recovery does not begin once `is_stopped` returns true.
    pub(crate) fn open_interruptibly(
        &self,
        builder: BrokerBuilder,
        is_stopped: fn() -> bool,
    ) -> Result<Broker, Failure> {
        let (Some(cluster), Some(name), Some(address)) = (self.config()?, &self.node, &self.cluster) else {
            return Ok(builder.open()?);
        };
        if self.recover_alone.is_none() {
            return builder.cluster(cluster).open().map_err(explain);
        }
        let broker = recovery::recover(builder.cluster(cluster), explain, is_stopped)?;
        print_stderr(format_args!(
            "node {name} has formed a new cluster; omit --recover-alone from now on, and start the other nodes with \
             empty data directories and `--seeds {address}`"
        ));
        Ok(broker)
    }

    /// Returns what `--recover-alone` would keep and lose, and changes nothing.
    pub(crate) fn plan_recovery(&self, builder: BrokerBuilder) -> Result<RecoveryPlan, Failure> {
        let cluster = self.config()?.ok_or_else(|| Failure::usage("a recovery needs --node and --cluster"))?;
        builder.cluster(cluster).plan_recovery(Duration::ZERO).map_err(explain)
    }

    /// Returns the node's configuration, or `None` without `--node`.
    fn config(&self) -> Result<Option<ClusterConfig>, Failure> {
        let (Some(name), Some(address)) = (&self.node, &self.cluster) else { return Ok(None) };
        let mut cluster = self.apply_security(ClusterConfig::new(name, address).seeds(&self.seeds))?;
        if let Some(nodes) = self.bootstrap_expect {
            cluster = cluster.bootstrap_expect(nodes);
        }
        if let Some(address) = &self.cluster_listen {
            cluster = cluster.listen(address);
        }
        if let Some(shards) = self.shards {
            cluster = cluster.shards(shards);
        }
        if let Some(replicas) = self.replication_factor {
            cluster = cluster.replication_factor(replicas);
        }
        if let Some(zone) = &self.zone {
            cluster = cluster.zone(zone);
        }
        if let Some(RebuildTime(time)) = self.rebuild_after {
            cluster = cluster.rebuild_after(time);
        }
        if let Some(rate) = self.catch_up_rate {
            cluster = cluster.catch_up_rate(rate);
        }
        if let Some(lost) = &self.recover_alone {
            cluster = cluster.force_new_cluster(lost);
        }
        Ok(Some(cluster))
    }

    /// Reads the certificate for traffic between nodes again, if there is one.
    pub(crate) fn reload_certificate(&self) -> Result<(), Error> {
        #[cfg(feature = "tls")]
        if let Some(tls) = self.loaded_tls.get() {
            tls.reload()?;
        }
        Ok(())
    }

    fn apply_security(&self, cluster: ClusterConfig) -> Result<ClusterConfig, Failure> {
        #[cfg(feature = "tls")]
        if let Some(tls) = self.security.tls()? {
            return Ok(cluster.tls(self.loaded_tls.get_or_init(|| tls).clone()));
        }
        Ok(if self.security.cluster_insecure { cluster.insecure() } else { cluster })
    }
}

/// Converts an error from opening a node.
fn explain(error: Error) -> Failure {
    match error {
        Error::InvalidConfig { setting: "cluster", .. } => not_secured(),
        error => error.into(),
    }
}
