//! Configuration of a cluster node.

use std::net::IpAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use crate::cluster::raft::LogId;
use crate::cluster::raft::stager::STAGED_BYTES_MIN;
use crate::cluster::rpc::PeerSecurity;
use crate::cluster::rpc::transport::host;
use crate::common::config::{SEGMENT_BYTES_DEFAULT, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::shard_layout::Layout;
use crate::common::types::{TopicPartition, check_name};
#[cfg(feature = "tls")]
use crate::net::security::tls::Tls;
use crate::platform::time::{TIMEOUT_MAX, usable_timeout};

/// The configuration of one cluster node, passed to [`BrokerBuilder::cluster`](crate::BrokerBuilder::cluster).
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    pub(crate) name: String,
    /// The advertised address, at which other nodes reach this node.
    pub(crate) address: String,
    /// True if the OS chose the port (port 0), so no existing cluster can know this node by its address.
    pub(crate) is_address_new: bool,
    /// The bind address, if it differs from the advertised address.
    pub(crate) listens: Option<String>,
    /// Addresses to contact when bootstrapping or joining. May include this node's own address.
    pub(crate) seeds: Vec<String>,
    /// The number of initial members that bootstrap the cluster together. `None` means all seeds.
    expect: Option<u32>,
    /// The number of Raft groups at bootstrap. `None` lets the number of initial members decide.
    pub(crate) shards: Option<u32>,
    /// The number of nodes that vote in each shard and store its records.
    pub(crate) replication_factor: u32,
    pub(crate) zone: Option<String>,
    /// How long a member may be down before its replicas are rebuilt elsewhere. `None` means for ever.
    pub(crate) rebuild_after: Option<Duration>,
    /// The longest time a request waits for a quorum.
    pub(crate) request_timeout: Duration,
    pub(crate) log_segment_bytes: u64,
    /// The size from which a batch is written only to its partition. Only simulations change it.
    pub(crate) staged_bytes_min: usize,
    /// The rate limit, in bytes per second, at which this node copies the records that it lacks from other nodes.
    pub(crate) catch_up_rate: Option<NonZeroU64>,
    /// How long the node trusts its cached ACLs and users without confirmation from a quorum.
    pub(crate) rules_max_age: Duration,
    /// The pause between two scrubs. A scrub reads all local records to detect corruption. `None` disables scrubbing.
    pub(crate) scrub_interval: Option<Duration>,
    /// The ID of the cluster that has lost its quorum, if this node is to force a new cluster.
    pub(crate) lost: Option<String>,
    /// The sorted partitions that a planned recovery may lose.
    pub(crate) accepted_losses: Option<Vec<TopicPartition>>,
    /// The last log entry of each shard that a planned recovery must keep.
    pub(crate) planned_logs: Vec<Option<LogId>>,
    security: Option<PeerSecurity>,
}

impl ClusterConfig {
    /// Creates the configuration of a node. `name` must be unique in the cluster. `address` is the `host:port` on which
    /// the node listens and at which other nodes reach it.
    ///
    /// Port 0 selects any free port, which only suits a node that no other node uses as a seed.
    ///
    /// A node's identity is its data directory, not its address. To move a node, stop it and start it with its
    /// directory on the new address. With TLS, its certificate must be valid for the new host.
    ///
    /// A node that has not rejoined about five seconds after its start keeps trying. `status().failure` and `headwater
    /// serve` say which addresses it cannot reach, or that the others cannot reach it. A node that starts on a new
    /// address while another runs on a copy of its directory at the old one stops, and says so. A copy that starts
    /// while the original is down counts as a move, and replaces it.
    pub fn new(name: impl Into<String>, address: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            address: address.into(),
            is_address_new: false,
            listens: None,
            seeds: Vec::new(),
            expect: None,
            shards: None,
            replication_factor: 3,
            zone: None,
            rebuild_after: Some(Duration::from_secs(900)),
            catch_up_rate: None,
            request_timeout: Duration::from_secs(30),
            log_segment_bytes: SEGMENT_BYTES_DEFAULT,
            staged_bytes_min: STAGED_BYTES_MIN,
            rules_max_age: Duration::from_secs(30),
            scrub_interval: Some(Duration::from_secs(3600)),
            lost: None,
            accepted_losses: None,
            planned_logs: Vec::new(),
            security: None,
        }
    }

    /// Sets the bind address, if it differs from the address that other nodes connect to: for example behind port
    /// forwarding, or to listen on all interfaces (`0.0.0.0:7400`). Default: the address passed to [`new`](Self::new).
    #[doc(alias = "listeners")]
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listens = Some(address.into());
        self
    }

    /// Sets the addresses of nodes to contact when this node is not yet a member of a cluster, or when it cannot find
    /// a member at its last known address. The seeds need not be running yet, and may include this node.
    ///
    /// If no cluster exists yet, the seeds form one once all of them are running. Default: none, so the node bootstraps a
    /// cluster of its own.
    ///
    /// A single seed may be a DNS name with the addresses of all nodes, such as a headless service. See
    /// [`bootstrap_expect`](Self::bootstrap_expect) for how they form one cluster. With TLS, their certificates must be
    /// valid for that name too.
    ///
    /// Once a cluster has grown from one node, add the other members to that node's seeds. Otherwise it bootstraps a second
    /// cluster if it starts with an empty directory while they are unreachable. When they call it again, it raises an
    /// alert and is not ready.
    ///
    /// To move all nodes to new addresses, give each the new address of at least one other node, so that the seeds
    /// connect them all. The nodes find each other, and then commit the new addresses.
    pub fn seeds(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.seeds = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Sets how many nodes bootstrap the cluster together if none exists yet. The initial members are the first `nodes`
    /// seeds, which must be the same on every node. Bootstrap waits until all of them are running.
    ///
    /// If the only seed is a name for all nodes, bootstrap waits until it has at least `nodes` addresses, and a new node has
    /// responded at each of them for three seconds. The initial members are then the first `nodes` by name.
    ///
    /// Default: the number of seeds, so a seed that has lost its disk cannot form a second cluster. A node that would bootstrap
    /// alone on a fixed port first waits three seconds, because it may be such a member. If its cluster contacts it meanwhile,
    /// the node joins that instead.
    pub fn bootstrap_expect(mut self, nodes: u32) -> Self {
        self.expect = Some(nodes);
        self
    }

    /// Sets the number of shards with which a new cluster starts. There is rarely a reason to, because shards split as
    /// nodes join. A shard is a Raft group that replicates a subset of the partitions, and has its own leader.
    ///
    /// The number includes the metadata shard, which stores users' topics too only if it is the only one. Range: 1 to
    /// 1,024. Default: 4 for up to three initial members. Fewer shards need fewer fsyncs, because concurrent sends to one
    /// shard share an fsync.
    ///
    /// Once a cluster has more nodes than its replication factor, the shards split until there are at least two per
    /// node. A split copies no records. Sends to the new shards wait for one election, and transactions, queues and
    /// followers continue across it. Shards never merge, and there are at most 1,024 for users' topics.
    pub fn shards(mut self, shards: u32) -> Self {
        self.shards = Some(shards);
        self
    }

    /// Sets how many nodes store each shard and vote in it, if the cluster has that many: 3, which tolerates the loss
    /// of one node, or 5, which tolerates two. In a larger cluster each node stores some of the [shards](Self::shards)
    /// and reads the rest from other nodes.
    ///
    /// Replicas move when a member joins, leaves, is removed or stays down. A node's share follows the size of its
    /// disk, or of its [disk budget](crate::BrokerBuilder::disk_budget). A new replica copies the records and then
    /// replaces the old voter, which deletes its files. The move is complete when the shard's
    /// [`voters`](crate::ShardStatus::voters) match its [`preferred`](crate::ShardStatus::preferred) list.
    ///
    /// Give all initial members the same value. It counts only at bootstrap; to change it later, call
    /// [`set_replication_factor`](crate::ClusterHandle::set_replication_factor). Default: 3.
    ///
    /// ```
    /// use headwater::{Broker, ClusterConfig};
    /// let open = |factor| {
    ///     let cluster = ClusterConfig::new("a", "127.0.0.1:0").shards(12).replication_factor(factor).insecure();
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

    /// Sets the zone of this node: the rack, room or availability zone with which it may fail. The replicas of each shard
    /// are spread over the zones, so a cluster in three zones stays available without any one of them.
    ///
    /// Two zones cannot promise that. Give the zones equally many nodes, because with three zones and three replicas,
    /// each zone stores everything once.
    ///
    /// The name follows the rules for node names, and may change at a restart. Default: none, so the node counts as a zone
    /// of its own.
    #[doc(alias = "broker.rack")]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Sets how long a member may be down before its replicas are rebuilt on other members. It stays a member. When it
    /// returns, it deletes its outdated records and gets replicas again. `None` disables this.
    ///
    /// Replicas are rebuilt only if enough members remain for the replication factor, and only on a node that then still has
    /// 15 % of its disk or 4 GiB free. The others wait, and [`ClusterSnapshot::warnings`](crate::ClusterSnapshot::warnings)
    /// names them. If the member returns first, it keeps the replicas that have not moved. Until the rebuild, compacted
    /// topics keep their tombstones, so that the absent member cannot miss a deletion.
    ///
    /// Give all nodes the same value; that of the metadata shard's leader counts. It takes a few seconds more to notice
    /// that a node is down. Default: 15 minutes.
    pub fn rebuild_after(mut self, time: impl Into<Option<Duration>>) -> Self {
        self.rebuild_after = time.into();
        self
    }

    /// Sets how long a call waits for a quorum, or for this node to catch up, before it times out. Minimum: 1 ms.
    /// Default: 30 seconds.
    #[doc(alias = "delivery.timeout.ms")]
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout.min(TIMEOUT_MAX);
        self
    }

    /// Sets the segment size of the node's Raft log, in bytes. The log keeps entries until they are applied and their
    /// effects are on disk, and normally has four or five segments. Range: 64 KiB to 1 GiB. Default: 64 MiB, or at
    /// most a sixteenth of a small disk or [disk budget](crate::BrokerBuilder::disk_budget).
    #[doc(alias = "metadata.log.segment.bytes")]
    pub fn log_segment_bytes(mut self, bytes: u64) -> Self {
        self.log_segment_bytes = bytes;
        self
    }

    /// Limits the rate at which this node fetches missing records after it joins, returns from a long absence or is
    /// assigned a shard. A limit protects the disks and network of the other nodes, but the node never catches up if
    /// the limit is below the producers' rate. Records that are still in the leader's Raft log are not limited. Default: no
    /// limit.
    #[doc(alias = "follower.replication.throttled.rate")]
    pub fn catch_up_rate(mut self, bytes_per_second: NonZeroU64) -> Self {
        self.catch_up_rate = Some(bytes_per_second);
        self
    }

    /// Sets how long a node that has lost contact with a quorum keeps trusting its cached ACLs and users, which may
    /// have changed meanwhile. After that time the node authorizes only super users and closes the connections of Kafka
    /// clients, which then move to other nodes.
    ///
    /// The application's own handles keep working, and restricted handles return [`Error::OutOfTouch`]. A node that has
    /// just started is in this state until it first reaches a quorum. With a quorum, a change to ACLs, quotas or users
    /// applies on the node that made it when the call returns, and on the others as soon as it reaches them. ACLs and
    /// quotas also apply to open handles and connections.
    ///
    /// Has no effect unless the cluster has had ACLs or users. Default: 30 seconds; minimum: 2 seconds.
    #[doc(alias = "broker.session.timeout.ms")]
    pub fn max_auth_staleness(mut self, age: Duration) -> Self {
        self.rules_max_age = age;
        self
    }

    /// Sets how long the node waits, after startup and after each scrub, before it scrubs again. A scrub reads all
    /// local records at about 4 MiB per second, so that corruption is found and repaired even in data that no consumer
    /// reads. `None` disables scrubbing. Default: one hour.
    ///
    /// # Repair
    ///
    /// A node never skips corrupt records, regardless of [`OnCorruption`](crate::OnCorruption). When a read or a scrub
    /// finds corruption, the node rebuilds the segment from its own intact batches and those of other replicas, and
    /// raises [`Alert::SegmentRepaired`](crate::Alert::SegmentRepaired). One intact copy of each batch is enough. Check
    /// the disk, and empty `quarantine/` eventually.
    ///
    /// During a repair, consumers and queues wait at the corrupt offset. Kafka clients get `KAFKA_STORAGE_ERROR`, which
    /// they retry. Calls that cannot wait, such as a lookup by time, fail with [`Error::Damaged`] and can be retried.
    ///
    /// - A repair replaces the segment atomically, and needs free space of twice the segment's size.
    /// - For a compacted topic, all sealed segments are copied from one replica. Batches from several replicas are
    ///   mixed only if no single replica can supply them, or if they exceed 1 GiB. A deleted key can then reappear on
    ///   this node, if one replica had already removed its tombstone and another still had its value.
    /// - If the *end* of a partition is lost, the node fetches it at startup, and only then serves that shard to Kafka
    ///   clients. The remains of the file are in `quarantine/`. If no member has the records, as in a cluster of one,
    ///   the shard waits. Restore the file, delete the topic before anything is written to it, or continue without the
    ///   records by using `force_new_cluster`.
    /// - Segments are memory-mapped. An unreadable sector, or a file that is truncated while it is mapped, can kill the
    ///   process with SIGBUS. Remove that file and restart the node.
    /// - **A file is corrupt, and no reachable node has those records.** After `request_timeout`, reads there fail with
    ///   [`Error::Damaged`], and the node raises [`Alert::RepairOverdue`](crate::Alert::RepairOverdue). Sends continue.
    ///   The node drops out of `in_sync` for that shard, and an in-sync replica becomes leader. Start a node that has
    ///   the records. If there is none, `seek` past them or delete up to that offset
    ///   ([`Topic::delete_records_before`](crate::Topic::delete_records_before)).
    pub fn scrub_interval(mut self, interval: impl Into<Option<Duration>>) -> Self {
        self.scrub_interval = interval.into();
        self
    }

    /// Forces a new single-node cluster after a quorum is permanently lost. **This is a last resort that can lose
    /// acknowledged records**: those that had reached no survivor.
    ///
    /// The node stops the other survivors that are running, and takes each shard from the most advanced. If none has
    /// a shard, it waits 15 seconds (at most [`request_timeout`](Self::request_timeout)) for more to start, and then
    /// continues without those records. [`Alert::ClusterRecovered`](crate::Alert::ClusterRecovered) names their
    /// partitions. To see them beforehand, use [`plan_recovery`](crate::NodeBuilder::plan_recovery).
    ///
    /// `lost` is the ID of the old cluster, as reported by [`ClusterStatus::cluster`](crate::ClusterStatus::cluster).
    /// The new cluster gets a new ID, so it rejects other nodes of the old cluster; they can join with empty data
    /// directories.
    ///
    /// Opening fails if the node does not belong to cluster `lost`. That includes the next start after a recovery, so
    /// remove this call afterwards. The [`cluster`](mod@crate::docs::cluster) guide has the steps.
    #[doc(alias = "unclean.leader.election.enable")]
    pub fn force_new_cluster(mut self, lost: impl Into<String>) -> Self {
        self.lost = Some(lost.into());
        self
    }

    /// Uses mutual TLS between nodes: connections are encrypted, and both ends present a certificate.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.security = Some(PeerSecurity::Tls(tls));
        self
    }

    /// Disables encryption and authentication between nodes. Use this only on a trusted private network or in tests.
    pub fn insecure(mut self) -> Self {
        self.security = Some(PeerSecurity::Insecure);
        self
    }

    pub(crate) fn security(&self) -> Result<PeerSecurity> {
        self.security.clone().ok_or_else(|| Error::InvalidConfig {
            setting: "cluster",
            value: self.name.clone(),
            limit: "no security is configured between nodes; call `tls`, or `insecure` on a trusted network".into(),
        })
    }

    pub(crate) fn check(&self) -> Result<()> {
        const SHARDS_MAX: u32 = 1024;
        check_name("node name", &self.name)?;
        self.zone.iter().try_for_each(|zone| check_name("zone", zone))?;
        self.security()?;
        // The Raft log has the same limits as a topic's log, except that an oversized entry gets its own segment.
        let log = TopicConfig { segment_bytes: self.log_segment_bytes, max_message_bytes: 1024, ..Default::default() };
        log.check().map_err(|error| match error {
            Error::InvalidConfig { value, limit, .. } => {
                Error::InvalidConfig { setting: "log_segment_bytes", value, limit }
            }
            other => other,
        })?;
        usable_timeout("request_timeout", self.request_timeout)?;
        let refuse =
            |setting, value: u32, limit: String| Err(Error::InvalidConfig { setting, value: value.to_string(), limit });
        const RULES_AGE_MIN: Duration = Duration::from_secs(2);
        if self.rules_max_age < RULES_AGE_MIN {
            let (value, limit) =
                (format!("{:?}", self.rules_max_age), "`max_auth_staleness` must be at least 2 seconds".into());
            return Err(Error::InvalidConfig { setting: "rules_max_age", value, limit });
        }
        check_replication_factor(self.replication_factor)?;
        let known = self.initial_members().len();
        let expect = self.initial_member_count();
        if expect as usize != known && (expect == 0 || self.shared_seed().is_none()) {
            let limit = format!("must equal the number of initial members, but the seeds provide {known}");
            return refuse("bootstrap_expect", expect, limit);
        }
        if let Some(shards) = self.shards.filter(|shards| !(1..=SHARDS_MAX).contains(shards)) {
            return refuse("shards", shards, format!("must be from 1 to {SHARDS_MAX}"));
        }
        Ok(())
    }

    /// Replaces port 0 in the advertised address with the port that the OS assigned.
    pub(crate) fn listening_on(mut self, port: u16) -> Self {
        if let Some(host) = self.address.strip_suffix(":0") {
            self.address = format!("{host}:{port}");
            self.is_address_new = true;
        }
        self
    }

    /// Returns the only seed if it is a host name other than this node's, so that it may stand for several nodes.
    pub(crate) fn shared_seed(&self) -> Option<&String> {
        let [seed] = &self.seeds[..] else { return None };
        (*seed != self.address && host(seed).parse::<IpAddr>().is_err()).then_some(seed)
    }

    /// Returns the number of nodes that bootstrap a new cluster together.
    pub(crate) fn initial_member_count(&self) -> u32 {
        self.expect.unwrap_or_else(|| u32::try_from(self.seeds.len().max(1)).unwrap_or(u32::MAX))
    }

    /// Returns the addresses of the initial members: the first seeds, or only this node if there are no seeds.
    pub(crate) fn initial_members(&self) -> Vec<String> {
        match self.seeds.is_empty() {
            true => vec![self.address.clone()],
            false => self.seeds.iter().take(self.initial_member_count() as usize).cloned().collect(),
        }
    }

    /// Returns the shards of a new cluster with `nodes` initial members.
    pub(crate) fn layout_for(&self, nodes: usize) -> Layout {
        // A smaller cluster can grow to three nodes without a split.
        let slots = slots_for(nodes.min(64) as u32, self.replication_factor).max(3);
        Layout::new(self.shards.unwrap_or(slots + 1))
    }
}

/// Returns how many shards with users' partitions a cluster of `nodes` members needs.
pub(crate) fn slots_for(nodes: u32, replication_factor: u32) -> u32 {
    // More shards share fewer fsyncs: halving their number raises the throughput of small sends by about half.
    match nodes {
        ..=3 => 1,
        // Every node stores everything, and needs only a shard to lead.
        _ if nodes <= replication_factor => nodes,
        // With two shards per node, each has about six replicas, which can be balanced.
        _ => 2 * nodes,
    }
}

pub(crate) fn check_replication_factor(replicas: u32) -> Result<()> {
    if [3, 5].contains(&replicas) {
        return Ok(());
    }
    Err(Error::InvalidConfig {
        setting: "replication_factor",
        value: replicas.to_string(),
        limit: "must be 3 or 5".into(),
    })
}
