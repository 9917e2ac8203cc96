//! The options with which `headwater serve` is a node of a cluster.

use std::num::NonZeroU64;
#[cfg(feature = "tls")]
use std::path::PathBuf;

use clap::Args;
#[cfg(feature = "tls")]
use headwater::Tls;
use headwater::{Broker, BrokerBuilder, Cluster, Error};

use crate::exit::{Failure, note};

#[derive(Args)]
#[command(next_help_heading = "Options for a node of a cluster")]
pub(crate) struct Node {
    /// Makes the broker a node of a cluster, under a name that no other node has
    #[arg(long, value_name = "NAME", requires = "cluster")]
    node: Option<String>,
    /// Where the other nodes reach this one. Clients come by --listen
    #[arg(long, value_name = "ADDR", requires = "node")]
    cluster: Option<String>,
    /// Where nodes of the cluster are, or will be. Where there is no cluster yet they found one together
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',', requires = "node")]
    seeds: Vec<String>,
    /// How many of the seeds, from the first on, found the cluster [default: all]
    #[arg(long, value_name = "NODES", requires = "seeds")]
    bootstrap_expect: Option<u32>,
    /// Into how many Raft groups a new cluster divides its partitions; it stays so [default: one for each founder]
    #[arg(long, value_name = "COUNT", requires = "node")]
    shards: Option<u32>,
    /// How many nodes of a new cluster have each shard, 3 or 5; with more nodes each has a part [default: 5]
    #[arg(long, value_name = "NODES", requires = "node")]
    replication_factor: Option<u32>,
    /// The most that this node fetches in a second of the records that it lacks [default: no limit]
    #[arg(long, value_name = "BYTES", requires = "node")]
    catch_up_rate: Option<NonZeroU64>,
    /// The last resort, once, where most nodes are lost for ever: this one goes on alone, as another cluster. What the others
    /// had decided and it had not heard of is lost, though it was acked. ID is that of the lost cluster, as `headwater
    /// cluster status` shows it
    #[arg(long, value_name = "ID", requires = "node")]
    recover_alone: Option<String>,
    /// Nodes talk in the clear and believe whoever comes: for a network where nobody else is
    #[arg(long, requires = "node")]
    cluster_insecure: bool,
    /// The node's certificate, a file in PEM
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires_all = ["node", "cluster_key", "cluster_ca"], conflicts_with = "cluster_insecure")]
    cluster_cert: Option<PathBuf>,
    /// The certificate's private key
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "cluster_cert")]
    cluster_key: Option<PathBuf>,
    /// Who signs the nodes' certificates
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "cluster_cert")]
    cluster_ca: Option<PathBuf>,
}

impl Node {
    /// Opens the broker: alone, or as one of several.
    pub(crate) fn open(&self, builder: BrokerBuilder) -> Result<Broker, Failure> {
        let (Some(name), Some(address)) = (&self.node, &self.cluster) else { return Ok(builder.open()?) };
        let founders = self.bootstrap_expect.unwrap_or(self.seeds.len().max(1) as u32);
        let cluster = Cluster::new(name, address).seeds(&self.seeds).bootstrap_expect(founders);
        let mut cluster = self.secured(cluster)?;
        if let Some(shards) = self.shards {
            cluster = cluster.shards(shards);
        }
        if let Some(replicas) = self.replication_factor {
            cluster = cluster.replication_factor(replicas);
        }
        if let Some(rate) = self.catch_up_rate {
            cluster = cluster.catch_up_rate(rate);
        }
        if let Some(lost) = &self.recover_alone {
            cluster = cluster.recover_alone(lost);
        }
        let broker = builder.cluster(cluster).open().map_err(|error| match error {
            Error::InvalidConfig { setting: "cluster", .. } => Failure::usage(
                "how the nodes trust each other must be said: --cluster-cert with --cluster-key and --cluster-ca, for \
                 which the program is built with the feature `tls`, or --cluster-insecure where nobody else is on the network",
            ),
            error => error.into(),
        })?;
        if self.recover_alone.is_some() {
            note(format_args!(
                "{name} is a cluster of its own now; start it without --recover-alone from here on. The others join it \
                 with empty directories and {address} as a seed"
            ));
        }
        Ok(broker)
    }

    fn secured(&self, cluster: Cluster) -> Result<Cluster, Failure> {
        #[cfg(feature = "tls")]
        if let (Some(cert), Some(key), Some(ca)) = (&self.cluster_cert, &self.cluster_key, &self.cluster_ca) {
            return Ok(cluster.tls(Tls::pem(cert, key, ca)?));
        }
        Ok(if self.cluster_insecure { cluster.insecure() } else { cluster })
    }
}
