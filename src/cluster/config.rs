//! How a node takes part in a cluster.

use std::num::NonZeroU64;
use std::time::Duration;

use crate::cluster::rpc::PeerSecurity;
use crate::common::config::{SEGMENT_BYTES_DEFAULT, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::types::check_name;
#[cfg(feature = "tls")]
use crate::net::security::tls::Tls;

/// A node's part in a cluster, for [`BrokerBuilder::cluster`](crate::BrokerBuilder::cluster).
#[derive(Clone, Debug)]
pub struct Cluster {
    pub(crate) name: String,
    /// Where the other nodes reach this one.
    pub(crate) address: String,
    /// Any port would do, so that nobody can have known it by that address before.
    pub(crate) is_address_new: bool,
    /// Where it listens, if that is elsewhere.
    pub(crate) listens: Option<String>,
    /// Where others may be found, this one perhaps among them.
    pub(crate) seeds: Vec<String>,
    /// How many nodes found a cluster together.
    pub(crate) expect: u32,
    /// How many groups decide; one for each founder, two at least, unless told otherwise.
    pub(crate) shards: Option<u32>,
    /// How many members vote in a shard, and have its records.
    pub(crate) replication_factor: u32,
    /// How long somebody waits for a majority at most.
    pub(crate) patience: Duration,
    pub(crate) log_segment_bytes: u64,
    /// Bytes a second.
    pub(crate) catch_up_rate: Option<NonZeroU64>,
    /// How long it goes by ACLs and users that may be others by now.
    pub(crate) rules_max_age: Duration,
    /// Between two readings of all that it has.
    pub(crate) scrub_interval: Option<Duration>,
    /// The cluster of which only this node is left.
    pub(crate) lost: Option<String>,
    security: Option<PeerSecurity>,
}

impl Cluster {
    /// `name` is the node's, and no other's; `address` is where it listens and where the others reach it: host and port.
    /// Port 0 is any that is free, for nodes that are nobody's seed.
    pub fn new(name: impl Into<String>, address: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            address: address.into(),
            is_address_new: false,
            listens: None,
            seeds: Vec::new(),
            expect: 1,
            shards: None,
            replication_factor: 5,
            catch_up_rate: None,
            patience: Duration::from_secs(30),
            log_segment_bytes: SEGMENT_BYTES_DEFAULT,
            rules_max_age: Duration::from_secs(30),
            scrub_interval: Some(Duration::from_secs(3600)),
            lost: None,
            security: None,
        }
    }

    /// Where it listens, if the others reach it by another address: behind a forwarded port, or on all of a host's
    /// addresses (`0.0.0.0:7400`). Default: the address that it was made with.
    #[doc(alias = "listeners")]
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listens = Some(address.into());
        self
    }

    /// Addresses of nodes that may be there already, or come; this one's may be among them. A node that has no place yet
    /// asks them for one. Default: none, so that it founds a cluster of its own.
    pub fn seeds(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.seeds = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// How many nodes found the cluster together, if none is there: the first so many seeds, which must be the same for
    /// all. Fewer wait. Default: 1, which on a fixed port first listens for three seconds whether a cluster misses it.
    pub fn bootstrap_expect(mut self, nodes: u32) -> Self {
        self.expect = nodes;
        self
    }

    /// In how many groups the partitions are divided; each has a leader, and so the work of leading is shared. It is
    /// decided when the cluster is founded, and stays. Default: one for each founder, two at least: what is sent to one
    /// shard at the same time shares its syncs.
    pub fn shards(mut self, shards: u32) -> Self {
        self.shards = Some(shards);
        self
    }

    /// How many members have each shard and vote in it, where there are as many: 3, of which one may be lost, or 5, of which
    /// two may. Members beyond that number make the cluster larger: each has a part of the [shards](Self::shards), and reads
    /// the rest from the others. Give all founders the same; it is decided then, and stays. Default: 5.
    ///
    /// ```
    /// use headwater::{Broker, Cluster};
    /// let open = |factor| {
    ///     let cluster = Cluster::new("a", "127.0.0.1:0").shards(12).replication_factor(factor).insecure();
    ///     Broker::builder().in_memory().cluster(cluster).open()
    /// };
    /// assert!(open(3).is_ok());
    /// assert_eq!(open(4).unwrap_err().kind(), "invalid_config"); // no safer than 3
    /// ```
    #[doc(alias = "default.replication.factor")]
    pub fn replication_factor(mut self, replicas: u32) -> Self {
        self.replication_factor = replicas;
        self
    }

    /// How long a send or a change waits for a majority at most. Default: 30 seconds.
    #[doc(alias = "delivery.timeout.ms")]
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.patience = timeout;
        self
    }

    /// Size of the files in which a node keeps what is decided until it is done and safe, in bytes; it has four or five
    /// of them. Default: 64 MiB.
    #[doc(alias = "metadata.log.segment.bytes")]
    pub fn log_segment_bytes(mut self, bytes: u64) -> Self {
        self.log_segment_bytes = bytes;
        self
    }

    /// How many bytes a second this node fetches at most of the records that it lacks, when it has joined, was away for long
    /// or gets a shard. A limit spares the others' disks and links; below the rate of the producers the node never catches
    /// up. Default: none.
    #[doc(alias = "follower.replication.throttled.rate")]
    pub fn catch_up_rate(mut self, bytes_per_second: NonZeroU64) -> Self {
        self.catch_up_rate = Some(bytes_per_second);
        self
    }

    /// How long a node that is cut off from most others goes by the ACLs and users that it knows; they may have been changed
    /// there. Behind that it allows nobody anything but super users, and closes the connections of Kafka's clients, who go
    /// to other nodes. Only where there are ACLs or users. Default: 30 seconds; at least 2.
    #[doc(alias = "broker.session.timeout.ms")]
    pub fn rules_max_age(mut self, age: Duration) -> Self {
        self.rules_max_age = age;
        self
    }

    /// How long a node rests, after its start and after each time, before it reads all its records, at about 4 MiB a
    /// second: so damage is found and repaired where nobody else reads. `None`: never. Default: an hour.
    pub fn scrub_interval(mut self, interval: impl Into<Option<Duration>>) -> Self {
        self.scrub_interval = interval.into();
        self
    }

    /// **The last resort**, for when most nodes are lost for ever: this one goes on alone, with what it has, as a cluster of
    /// its own. What others had decided and it had not heard of is lost, though it was acked. `lost` is the id of the
    /// cluster that there was, as [`ClusterStatus::cluster`](crate::ClusterStatus::cluster) has it; the new one has
    /// another, so that nodes of the old one are refused: they join with empty directories.
    ///
    /// Opening is refused where the node belongs to another cluster, and so the second time: take the call out again.
    /// [`cluster`](mod@crate::docs::cluster) says how to choose the node.
    #[doc(alias = "unclean.leader.election.enable")]
    pub fn recover_alone(mut self, lost: impl Into<String>) -> Self {
        self.lost = Some(lost.into());
        self
    }

    /// Nodes show each other certificates, and nobody on the way reads along.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.security = Some(PeerSecurity::Tls(tls));
        self
    }

    /// Nodes talk in the clear, and believe whoever comes: for a network where nobody else is, and for tests.
    pub fn insecure(mut self) -> Self {
        self.security = Some(PeerSecurity::Insecure);
        self
    }

    pub(crate) fn security(&self) -> Result<PeerSecurity> {
        self.security.clone().ok_or_else(|| Error::InvalidConfig {
            setting: "cluster",
            value: self.name.clone(),
            limit: "how the nodes trust each other must be said: `tls`, or `insecure` where nobody else is".into(),
        })
    }

    pub(crate) fn check(&self) -> Result<()> {
        const SHARDS_MAX: u32 = 1024;
        check_name("node name", &self.name)?;
        self.security()?;
        // It is a log like those of topics, but for entries that need segments of their own.
        let log = TopicConfig { segment_bytes: self.log_segment_bytes, max_message_bytes: 1024, ..Default::default() };
        log.check()?;
        let refuse =
            |setting, value: u32, limit: String| Err(Error::InvalidConfig { setting, value: value.to_string(), limit });
        const RULES_AGE_MIN: Duration = Duration::from_secs(2);
        if self.rules_max_age < RULES_AGE_MIN {
            let (value, limit) = (format!("{:?}", self.rules_max_age), "at least 2 seconds are allowed".into());
            return Err(Error::InvalidConfig { setting: "rules_max_age", value, limit });
        }
        if ![3, 5].contains(&self.replication_factor) {
            return refuse("replication_factor", self.replication_factor, "3 and 5 are allowed".into());
        }
        let known = self.founders().len();
        if self.expect as usize != known {
            let limit = format!("it is the number of nodes that found the cluster, and {known} are named");
            return refuse("bootstrap_expect", self.expect, limit);
        }
        if let Some(shards) = self.shards.filter(|shards| !(1..=SHARDS_MAX).contains(shards)) {
            return refuse("shards", shards, format!("1 to {SHARDS_MAX} are allowed"));
        }
        Ok(())
    }

    /// The same with the port that it was given, if any would do.
    pub(crate) fn listening_on(mut self, port: u16) -> Self {
        if let Some(host) = self.address.strip_suffix(":0") {
            self.address = format!("{host}:{port}");
            self.is_address_new = true;
        }
        self
    }

    /// Where those are who found a cluster, if there is none: the first seeds, or this node alone.
    pub(crate) fn founders(&self) -> Vec<String> {
        match self.seeds.is_empty() {
            true => vec![self.address.clone()],
            false => self.seeds.iter().take(self.expect as usize).cloned().collect(),
        }
    }

    /// The number of shards of a cluster that so many nodes found.
    pub(crate) fn shards_for(&self, nodes: usize) -> u32 {
        // One for each to lead. With more, sends share fewer syncs: half as many shards take half as much again. One that is
        // alone may get company.
        self.shards.unwrap_or(nodes.clamp(2, 64) as u32)
    }
}
