//! Listeners that serve the Kafka protocol and HTTP to other processes.

mod connection;
mod memory_pool;
mod listener_state;
mod produce_pipeline;
mod kafka_connection;
mod http_connection;
mod tasks;
mod accept;
mod runtime;

use std::fmt;
use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::extensions::BrokerService;
use crate::common::error::{Error, Result};
use crate::common::metrics::ListenerMetrics;
use crate::kafka::cluster_view::LISTENER_NUMBER;
use crate::kafka::context::server_state::ServerState;
use crate::kafka::context::settings::protocol_name;
use crate::kafka::context::settings::{Limits, ListenerSettings};
use crate::kafka::fault::{Fault, InjectedFault};
use crate::kafka::group::registry::ClientGroups;
use crate::net::http::endpoints::{HttpHandler, Monitoring};
use crate::net::http::host_check::AllowedHosts;
use crate::net::security::sasl::{Sasl, SaslMechanism};
#[cfg(feature = "tls")]
use crate::net::security::tls::{ClientAuth, Tls};
use crate::net::security::users;
use crate::net::stream::Encryption;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Deadline, usable_timeout};
use crate::server::listener_state::{ConnectionLimits, ListenerState};
use crate::server::runtime::Transport;

/// Maximum time that a closing broker waits for its listeners' tasks to end. They normally end immediately, unless the
/// system is overloaded.
const END_WAIT: Duration = Duration::from_secs(1);

impl Broker {
    /// Opens a listener through which [`Broker::connect`] and Kafka clients use this broker's topics and groups. Port 0
    /// picks a free port; [`Listener::addr`] returns it. See [`docs::kafka`](crate::docs::kafka).
    ///
    /// This listener has no authentication, so only loopback addresses are allowed. For other addresses, [configure a
    /// listener](Self::port) with TLS and authentication. See [`docs::security`](crate::docs::security).
    ///
    /// The first call starts the threads named `headwater-network`: one per core, at least two and at most four.
    ///
    /// ```
    /// use headwater::{Broker, Error};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let port = broker.listen("127.0.0.1:0")?;
    /// println!("bootstrap.servers={}", port.addr());
    ///
    /// assert!(matches!(broker.listen(port.addr()), Err(Error::Listen { .. }))); // the address is in use
    /// assert_eq!(broker.listen("0.0.0.0:0").unwrap_err().kind(), "invalid_config");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Listen`] with the OS error, [`Error::InvalidConfig`], [`Error::Denied`], [`Error::Closed`].
    pub fn listen(&self, address: impl ToSocketAddrs) -> Result<Listener> {
        self.port().listen(address)
    }

    /// Opens an HTTP listener for monitoring. See [`docs::operations`](crate::docs::operations). It has three
    /// endpoints:
    ///
    /// - `/metrics` returns the metrics in Prometheus format.
    /// - `/health` returns 200 while the broker responds.
    /// - `/live` returns 503 if a restart is needed, because a write or fsync has failed, and otherwise 200.
    /// - `/ready` returns 200 if the broker is ready, and otherwise 503 with the [reasons](Broker::readiness_problems).
    ///
    /// The metrics reveal topic and group names, so non-loopback addresses require
    /// [`allow_insecure`](ListenerBuilder::allow_insecure). To prevent DNS rebinding, a loopback listener accepts only
    /// a `Host` header that is an IP address, `localhost` or the [`advertised`](ListenerBuilder::advertised) host. Use
    /// [`ListenerBuilder::serve_metrics`] for other settings.
    ///
    /// ```
    /// use headwater::Broker;
    /// # use std::io::{Read, Write};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let broker = Broker::in_memory()?;
    /// let port = broker.serve_metrics("127.0.0.1:0")?; // the usual port is 9644
    /// let mut stream = std::net::TcpStream::connect(port.addr())?; // curl http://…/ready
    /// stream.write_all(b"GET /ready HTTP/1.1\r\n\r\n")?;
    /// let mut answer = String::new();
    /// stream.read_to_string(&mut answer)?;
    /// assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.ends_with("ready\n"));
    ///
    /// assert_eq!(broker.serve_metrics("0.0.0.0:0").unwrap_err().kind(), "invalid_config");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`listen`](Self::listen).
    #[doc(alias = "observe")]
    pub fn serve_metrics(&self, address: impl ToSocketAddrs) -> Result<MetricsListener> {
        self.port().serve_metrics(address)
    }

    /// The former name of [`serve_metrics`](Self::serve_metrics).
    #[doc(hidden)]
    pub fn observe(&self, address: impl ToSocketAddrs) -> Result<MetricsListener> {
        self.serve_metrics(address)
    }

    /// Returns a builder for a listener with custom settings, such as TLS, SASL or connection limits.
    pub fn port(&self) -> ListenerBuilder {
        ListenerBuilder {
            broker: self.clone(),
            settings: ListenerSettings::default(),
            encryption: Encryption::default(),
            limits: ConnectionLimits::default(),
            is_insecure_allowed: false,
        }
    }
}

/// An open Kafka listener. It closes when it is dropped, or when its broker is closed or dropped.
///
/// Dropping it does not block. The listener stops accepting connections, finishes the requests in flight, and then
/// closes its connections. On Linux, its address is free when the drop returns.
///
/// A listener does not keep a dropped broker's directory locked. A request in flight does until it is cancelled, and
/// dropping the broker waits up to a second for that.
///
/// [The guide](crate::docs::kafka) shows how to connect. The sections below are the reference for Kafka clients.
///
/// # API versions
///
/// The listener supports the API versions of Kafka 4.3, back to the oldest that Kafka 4.3 accepts. Its ApiVersions
/// response lists the APIs that work, and the Java client throws an `UnsupportedVersionException` for any other. Only
/// Headwater's own client is also told of the keys 18519, which carries `headwater queues`, and 18520, which carries
/// the calls of [`Broker::connect`] that Kafka has no API for.
///
/// # Topic names and settings
///
/// A name may start with two underscores. Only these are reserved: `__acls`, `__cluster`, `__consumer_offsets`,
/// `__group_members`, `__pipelines`, `__producers`, `__queue_state`, `__quotas`, `__transaction_state`, `__users`,
/// `__wal`, and the prefixes `__queue_state.` and `__headwater`. As in Kafka, CreateTopics also rejects
/// `__cluster_metadata`. A cluster stores every topic with two leading underscores in the metadata shard, so such
/// topics are on all nodes and share one leader.
///
/// The listener, the CLI and [`TopicConfig::set`](crate::TopicConfig::set) accept all 33 topic settings of Kafka 4.3. A
/// value is parsed as in Kafka, and described as the topic's own even if it equals the default.
///
/// - `cleanup.policy`, `retention.*`, `segment.bytes`, `segment.ms`, `flush.*`, `max.message.bytes`,
///   `delete.retention.ms`, `min.cleanable.dirty.ratio`, `*.compaction.lag.ms`, `message.timestamp.*.max.ms`: As in
///   Kafka. A value that the broker cannot use acts as the nearest one: `flush.ms=0` as 1 ms, `segment.bytes` as at
///   most 1 GiB, `max.message.bytes` as just below 256 MiB, and the ratio as a whole percentage.
/// - `message.timestamp.type`: With `LogAppendTime`, the records of every producer get the broker's time. In a cluster,
///   that is the time of the node that receives them.
/// - `compression.type`, `compression.gzip.level`, `compression.zstd.level`: The batches of every producer are stored
///   with this codec. **A build without the feature `compression` cannot read them**, and writes uncompressed batches.
/// - `min.insync.replicas`: While fewer replicas are in sync, sends with `acks=all` or a synced [`Acks`](crate::Acks)
///   fail with `NOT_ENOUGH_REPLICAS`. It counts as at most the number of replicas.
/// - `compression.lz4.level`, `segment.jitter.ms`, `segment.index.bytes`, `index.interval.bytes`, `preallocate`,
///   `file.delete.delay.ms`, `unclean.leader.election.enable`, `*.replication.throttled.replicas`, `local.retention.*`,
///   `remote.log.*`: Stored, without effect. DescribeConfigs gives the reason in each setting's documentation.
/// - `remote.storage.enable`: `true` is rejected.
///
/// DescribeConfigs also reports Headwater's own `retention.records`, `retention.consumed` and `disk.priority`. Leave
/// them out when you copy a topic's settings to Kafka.
///
/// Groups have Kafka's 17 settings, of which `*.assignment.interval.ms` and `streams.*` have no effect. At most 100,000
/// groups can have settings. Broker settings are read-only, except for six thread counts and three `sasl.kerberos.*`
/// settings, which are stored without effect.
///
/// # Group assignment
///
/// Classic members select their protocol by vote, and their leader computes the assignment, as in Kafka. A running
/// group can change its assignor, or move to KIP-848, member by member.
///
/// - **Only classic clients, with `range`, `roundrobin`, `sticky` or `cooperative-sticky`.** The leader assigns. The
///   broker records the result for its descriptions and metrics, and in-process consumers can join.
/// - **Only classic clients, with another protocol (Kafka Connect, Kafka Streams, custom assignors).** The leader
///   assigns. The assignment is opaque, and in-process consumers cannot join.
/// - **Any in-process consumer or KIP-848 client.** The broker assigns. The assignor of in-process consumers takes
///   precedence.
///
/// The broker takes over from the leader as soon as such a member joins, and moves a partition only after its owner has
/// released it. When the last such member has left, the group rebalances and has a leader again. A generation that the
/// broker assigned before a restart or an upgrade continues without a leader until the next rebalance. In a cluster,
/// the broker also assigns while a node is known to run a release without this feature.
///
/// A consumer of `Broker::connect` is a KIP-848 client, unless it is static or uses `Assignor::RoundRobin`. As in
/// Kafka, a leader must be allowed to describe the topics of all members, and it is the leader that notices new
/// partitions. The broker passes on a leader's assignment unchecked. If two members get the same partition, it records
/// only one as the owner.
///
/// A KIP-848 member can subscribe with a regular expression in RE2 syntax. The limits are 16 KiB, 50 nested groups and
/// repeat counts of 1,000.
///
/// A client can commit a negative offset and read it back, as kafkajs does to reset a group. In-process consumers, lag
/// and retention treat it as no commit.
///
/// # Groups across restarts
///
/// The members, generations, epochs and assignments of both group protocols are stored in the internal topic
/// `__group_members`. A change is fsynced (in a cluster, on a quorum) before any member learns of it. A heartbeat that
/// changes nothing causes no write.
///
/// - **Restart, crash or coordinator change.** Kafka clients continue with the same generation and partitions. A
///   classic rebalance that was in progress starts again.
/// - **A restored member does not return.** It is evicted one session timeout after the listener opened, or after the
///   new coordinator loaded the groups. Until then no other member gets its partitions, not even an in-process one.
/// - **A standalone broker with in-process members restarts.** Those members ended with the process. Their partitions
///   are reassigned as soon as the broker is back.
/// - **The coordinator of in-process members changes.** They continue if they reach the new coordinator within 6 s.
///   Otherwise they lose their partitions and rejoin, as does a member with an atomic batch in flight.
/// - **The broker is opened without a Kafka listener.** Restored clients keep their partitions for one session timeout.
///   Resetting or deleting the group's offsets evicts them immediately, so `headwater groups --dir` works on a stopped
///   broker.
/// - **`__group_members` cannot be written, as on a full disk.** Requests that change the group get `NOT_COORDINATOR`
///   or `COORDINATOR_NOT_AVAILABLE`, which clients retry. Other heartbeats succeed.
/// - **A group becomes empty.** Its generation is kept until the group is deleted or its offsets expire, or for 10
///   minutes if it has no offsets.
///
/// # Share consumers
///
/// A share group is [the queue of the same name](crate::docs::kafka#share-groups). A [`Consumer`](crate::Consumer)
/// cannot join it. [`QueueMetrics::archived`](crate::QueueMetrics::archived) counts the jobs that were dropped, and
/// jobs that are not due yet do not count towards the limit of unfinished jobs.
///
/// A share consumer holds a job for `share.record.lock.duration.ms` (30 s), or until its session or connection closes.
/// The workers' settings are stored, and apply until workers open the queue with other settings or the group is
/// deleted.
///
/// In a cluster the queue is open on one node, and partition leaders forward requests to it. Workers on another node
/// take the queue over when they open it, but workers can be on only one node at a time. If that node fails, the queue
/// opens elsewhere after 6 s. In both cases the locked jobs are delivered again.
///
/// # Fetches and fetch sessions
///
/// A fetch waits for `fetch.min.bytes` as in Kafka. Each partition counts with the bytes that it has available, up to
/// `max.partition.fetch.bytes`. A fetch does not wait if a partition has an error or is read from an older segment.
///
/// In a fetch session (KIP-227), requests and responses name only the partitions that have changed, and partitions take
/// turns when responses are full. The Java client uses sessions, and so does `Broker::connect` from 16 partitions per
/// leader. librdkafka does not. Every fetch is authorized anew, and only the principal that created a session can use
/// it.
///
/// When the session cache is full, a new session evicts those that have lost their connection or have been idle for two
/// minutes, and then smaller ones that are older than two minutes. A client that gets no session, or loses it, sends
/// full requests.
///
/// For librdkafka with many partitions, raise `fetch.min.bytes` so that it sends fewer requests.
///
/// # Leader epochs
///
/// Consumers can read records before they are fsynced, so a power cut can take back records that were read. So can a
/// restored backup or a [forced new cluster](crate::docs::cluster#recovering-from-permanent-quorum-loss). Clients that
/// support KIP-320 notice this by the leader epoch, and continue at the first offset that differs.
///
/// A standalone broker has one epoch for all partitions. Once it has had a Kafka listener, the epoch rises at every
/// start, to at least the number of seconds since 2025. In a cluster, the epoch is the Raft term of the partition's
/// shard.
///
/// # On a cluster node
///
/// Every listener returns the metadata of the whole cluster: the partition leaders, and the
/// [advertised](ListenerBuilder::advertised) address of each node that has a listener.
///
/// - A node that does not lead a partition returns `NOT_LEADER_OR_FOLLOWER`. Clients then refresh their metadata and
///   retry.
/// - A node that does not respond for 3 to 6 s is left out of the metadata until it returns, and is listed as an
///   offline replica.
/// - One node is the controller and the coordinator of all groups and transactions.
/// - A transaction can write to partitions with different leaders. A batch that arrives after its transaction has ended
///   is rejected.
/// - A new coordinator completes the transactions whose outcome was already decided, and aborts those that have timed
///   out. It does not wait for a client to connect.
/// - If a Kafka producer gets no response for a transactional batch, it must call InitProducerId before its next
///   transaction, as Kafka's own clients have done since 2.5. Otherwise a late copy of that batch becomes part of the
///   next transaction.
///
/// # Smaller differences from Kafka
///
/// The guide has the [main differences and the defaults](crate::docs::kafka#differences-from-kafka). The reference is
/// Kafka 4.3.
///
/// ## Replication
///
/// - The ISR has the voters that lag by at most about a second ([`ShardStatus::in_sync`](crate::ShardStatus::in_sync)).
///   `min.insync.replicas` is checked only before a send, and not for [cluster
///   clients](crate::docs::cluster#cluster-clients). An ack needs a quorum, whatever the ISR, and
///   `NOT_ENOUGH_REPLICAS_AFTER_APPEND` is never sent. For a second or two after a cluster starts, the ISR has only the
///   leader.
/// - CreateTopics accepts a replication factor of -1, or up to the number of nodes and the cluster's factor
///   ([`ClusterConfig::replication_factor`](crate::ClusterConfig::replication_factor)). Larger values need
///   [`ListenerBuilder::any_replication_factor`]. Manual assignments are validated, but the cluster places the replicas
///   itself. A topic always gets the cluster's factor, and the one that it asked for becomes its
///   [minimum](crate::ClusterHandle::require_replicas).
/// - In a cluster, a batch has no leader epoch if a cluster client wrote it, or a node that had not yet heard that all
///   members are upgraded. Consumers do not notice if a forced new cluster loses such a batch.
/// - After a restart, a new topic of a standalone broker does not start at epoch 0. After compaction, an epoch can end
///   later than in Kafka, by offsets that have no records. A partition without a leader has the epoch -1.
///
/// ## Metadata and administration
///
/// - A standalone broker has the ID 0. The controller is the leader of the metadata shard. In DescribeCluster, `rack`
///   holds the node's name, and zones are not reported. A node that was stopped cleanly leaves the metadata as late as
///   a crashed one.
/// - An auto-created topic is in the first Metadata response. It describes the settings from `create_topics_on_demand`
///   as its own.
/// - Three topic settings that Kafka 4 has removed are accepted: `message.timestamp.difference.max.ms`, and without
///   effect `message.format.version` and `message.downconversion.enable`. A limit can be `never`.
/// - In a cluster, a setting with its default value counts as not set if a cluster client sent it, or a node that has
///   not heard from every member since it started.
/// - A replica that is being added is listed once it votes. There are no eligible leader replicas.
/// - Admin requests ignore `timeout_ms`. Results can have another order. A standalone broker creates up to 100,000
///   partitions in one request. Of two colliding names in one request, only the second is rejected.
/// - About 75 broker settings are described, and a default has one synonym. There are no broker loggers, and client
///   metrics cannot be configured.
/// - There is one log directory. A partition's size excludes preallocated space.
/// - ElectLeaders waits for the automatic transfer to the preferred leader, which moves all partitions of a shard.
///   There are no unclean elections.
/// - ListPartitionReassignments shows the automatic moves after a change of membership. AlterPartitionReassignments
///   accepts only the replicas that a partition has or is moving to.
/// - DescribeQuorum shows the metadata shard as of up to 2 s ago, without directory IDs. Each feature has a single
///   level.
///
/// ## Producing
///
/// - The broker appends a connection's next Produce requests while earlier ones wait for their fsync or quorum.
///   Responses keep their order. Kafka handles one request per connection at a time.
/// - After a batch has failed with a retriable error, the producer's other batches in flight get the same error instead
///   of `OUT_OF_ORDER_SEQUENCE_NUMBER`. Clients retry them in order.
/// - If a request names a partition twice, both batches are stored. Kafka drops the first.
/// - `INVALID_RECORD` rejects a header name that is not UTF-8, a transactional batch without a producer ID, a producer
///   ID with a negative epoch or from 2^62 on, and in a cluster a batch above 6 MiB. It also replaces Kafka's
///   `UNKNOWN_SERVER_ERROR` for null records and for data that cannot be decompressed.
/// - A batch that decompresses to more than 64 MiB and four times its size gets `MESSAGE_TOO_LARGE`. A response lists
///   at most 1,000 invalid records.
/// - Unknown attributes and a client's delete horizon are cleared. Wrong offset deltas are corrected in uncompressed
///   batches too.
/// - A batch's content is checked before its transaction.
/// - A partition remembers at most 10,000 producers, each for a day after its last append. DescribeProducers omits a
///   producer that has only a marker, and reports the time of its last data batch.
///
/// ## Fetching
///
/// - A fetch session belongs to one principal, also reports a change of only the last stable offset, and can be evicted
///   once its connection has closed. A fetch does not wait for `fetch.min.bytes` when all its partitions have reached
///   their limit.
/// - A response has only whole batches, at most 16,384. A fetch waits at most 5 minutes, and a leader change does not
///   end the wait.
/// - With `read_uncommitted`, `last_stable_offset` is the high watermark.
/// - ListOffsets ignores `replica_id`. OffsetForLeaderEpoch rejects a repeated partition.
/// - In-process consumers use `read_uncommitted` unless they set an [`IsolationLevel`](crate::IsolationLevel).
///
/// ## Consumer groups and offsets
///
/// - In a group without a leader, the broker starts the rebalance after a topic change itself. A cooperative librdkafka
///   consumer rejoins after it replaces its topics only if it is the leader.
/// - Assignments are computed at once, so the state `Assigning` never appears. Epochs rise only if an assignment
///   changes.
/// - A tied vote goes to the first member's preference, or with KIP-848 to `uniform`. Members are ordered by the time
///   they joined. A member has at most 64 protocols. A classic rebalance timeout of 0 means the session timeout.
/// - In-process consumers appear as classic members. In a group with both protocols, a rebalance makes all classic
///   members rejoin. ConsumerGroupDescribe omits subscribed topics that the caller may not describe.
/// - A KIP-848 heartbeat for a group that has only offsets gets `UNKNOWN_MEMBER_ID` instead of `GROUP_ID_NOT_FOUND`.
/// - A classic static member that returns with other topics causes a rebalance. A KIP-848 static member may repeat its
///   join.
/// - Regular expressions have no octal escapes, and only the Unicode classes `L`, `Ll`, `Lu`, `N`, `Nd` and `Latin`.
///   They are resolved at the member's next heartbeat, with its own permissions.
/// - Offsets expire per group, so a group with members keeps those of topics that it no longer reads.
///   `retention_time_ms` is ignored. [Some groups never expire](crate::docs::consuming). A KIP-848 member may use any
///   version of OffsetCommit.
/// - OffsetFetch can return a commit that is not durable yet. A group that has only pending offsets is not listed.
/// - A node that is not the coordinator says so before it checks permissions.
///
/// ## Transactions
///
/// - `Admin.abortTransaction` aborts the transaction in all its partitions and fences the producer. WriteTxnMarkers
///   never writes a commit marker, and writes nothing if no transaction is open.
/// - EndTxn responds once the markers are durable. InitProducerId waits for the abort of an open transaction, and does
///   not abort it for a producer with an old epoch.
/// - Timeouts are enforced within a second. A transactional ID expires 7 days after its last transaction began.
/// - The state of one transaction is limited to about 1 MiB. A failure to store it gives `COORDINATOR_NOT_AVAILABLE`.
/// - TxnOffsetCommit needs an open transaction, but no AddOffsetsToTxn. DescribeTransactions does not list
///   `__consumer_offsets`.
///
/// ## Share groups
///
/// - Every member is assigned all partitions. Members are not stored, and rejoin after a restart or a change of
///   coordinator.
/// - Workers are not listed as members, but keep the group's offsets from being altered or deleted. A queue that no
///   share consumer has joined is listed as a consumer group. OffsetFetch works on a share group.
/// - A record is fsynced before it is delivered, and a delivery that a crash or a lost response interrupts counts.
/// - If a dead letter cannot be written, the request that rejected the job gets the error, and the write is retried. A
///   crash can bring back a job whose reject was answered while another thread wrote its dead letter.
/// - Locks survive a change of the partition's leader. Jobs whose acknowledgements a client has dropped wait for the
///   lock timeout.
/// - The lock limit counts records, and can cut a batch. Acquired ranges contain no gaps. `fetch.min.bytes` is always
///   1.
/// - A partition that is added to a topic starts at its first record, also with `latest`.
/// - Lag excludes transaction markers and aborted records. A negative start offset deletes the group's position.
/// - The offsets of an unused group expire only if `offsets_retention` is set, and the group then still resumes where
///   it was.
/// - The consumer group metrics, the web UI and `headwater groups --dir` show a share group without members. Admin
///   clients and `headwater groups --broker` get the members. All of them count the unfinished jobs as lag.
/// - Fault injection does not cover the share APIs. The queue metrics exist only while a consumer or worker is active.
///
/// ## Access control
///
/// - ACLs cannot name delegation tokens, users or two-phase commits. A host must be an IP address or `*`.
/// - A fetch gets at most 10 s of its quota, as in Kafka. One that exceeds the quota is served and then throttled,
///   where Kafka returns it empty. The produce quota counts the bytes of batches, not of requests.
/// - The quotas are byte rates and `request_rate`, also per topic, and 0 denies all use.
/// - One request may change both SCRAM mechanisms of a user. Every failed login has the same message.
#[must_use = "a listener is closed when it is dropped"]
#[doc(alias = "Port")]
pub struct Listener {
    address: SocketAddr,
    state: Arc<ListenerState>,
}

impl Listener {
    /// Returns the address that the listener is bound to.
    pub fn addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns the listener's connection and request counters since it was opened.
    pub fn metrics(&self) -> ListenerMetrics {
        self.state.metrics()
    }

    /// Injects a fault into this listener, to test how clients handle it: see [`Fault`]. A listener without faults has
    /// no overhead.
    ///
    /// ```
    /// use headwater::fault::{Api, ErrorCode, Fault};
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = headwater::Broker::in_memory()?;
    /// # let port = broker.listen("127.0.0.1:0")?;
    /// port.inject_fault(Fault::error(Api::JoinGroup, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS).times(3))?;
    ///
    /// let error = port.inject_fault(Fault::disconnect(Api::Heartbeat).topic("orders")).unwrap_err();
    /// assert!(error.kind() == "invalid_config"); // a heartbeat names no topic
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a fault that could never trigger. If the fault simulates a leader change,
    /// [`Error::UnknownPartition`] and the errors of [`TopicBuilder::open`](crate::TopicBuilder::open).
    /// [`Error::Closed`].
    #[doc(alias = "script")]
    pub fn inject_fault(&self, fault: Fault) -> Result<()> {
        self.state.faults.add(&*self.state.server()?, fault)
    }

    /// The former name of [`inject_fault`](Self::inject_fault).
    #[doc(hidden)]
    pub fn script(&self, fault: Fault) -> Result<()> {
        self.inject_fault(fault)
    }

    /// Returns the injected faults in order, each with how often it has triggered and how many triggers remain.
    pub fn faults(&self) -> Vec<InjectedFault> {
        self.state.faults.list()
    }

    /// Removes all injected faults, whether or not they have triggered.
    pub fn clear_faults(&self) {
        self.state.faults.clear();
    }

    /// Blocks until every injected fault has triggered its configured number of times, or once if it repeats forever. A
    /// test can use this to make sure that the client under test has met the faults.
    ///
    /// ```
    /// # use headwater::{Error, fault::{Api, Fault}};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = headwater::Broker::in_memory()?;
    /// # let port = broker.listen("127.0.0.1:0")?;
    /// port.wait_for_faults(Duration::ZERO)?; // there are none
    /// port.inject_fault(Fault::disconnect(Api::Fetch))?;
    /// let refusal = port.wait_for_faults(Duration::from_millis(1)); // no client has fetched
    /// assert!(matches!(refusal, Err(Error::Timeout { .. })));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub fn wait_for_faults(&self, timeout: Duration) -> Result<()> {
        if self.state.faults.wait_struck(Deadline::after(timeout)) {
            return Ok(());
        }
        let way_out = "`faults` lists the ones that no request has triggered";
        Err(Error::Timeout { what: "all injected faults to trigger", after: timeout, way_out })
    }

    /// Stops accepting connections, and waits until the requests in flight are finished and the address is free.
    /// Connections that are still busy after `timeout` are aborted.
    ///
    /// # Errors
    /// [`Error::Timeout`] if a connection was aborted.
    pub fn close(self, timeout: Duration) -> Result<()> {
        self.state.shut();
        if self.state.wait_empty(Deadline::after(timeout)) {
            return Ok(());
        }
        self.state.clear();
        let way_out = "the remaining connections were aborted, and their clients will retry";
        Err(Error::Timeout { what: "the requests in flight to finish", after: timeout, way_out })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.state.shut();
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").field("addr", &self.address).finish_non_exhaustive()
    }
}

/// An open HTTP listener for monitoring: see [`Broker::serve_metrics`]. It closes when it is dropped, or when its
/// broker is closed or dropped.
#[must_use = "a listener is closed when it is dropped"]
#[derive(Debug)]
#[doc(alias = "MetricsPort")]
pub struct MetricsListener(Listener);

impl MetricsListener {
    /// Returns the address that the listener is bound to.
    pub fn addr(&self) -> SocketAddr {
        self.0.addr()
    }

    /// Stops accepting connections and waits up to `timeout` for the requests in flight, like [`Listener::close`].
    ///
    /// # Errors
    /// [`Error::Timeout`] if a connection was aborted.
    pub fn close(self, timeout: Duration) -> Result<()> {
        self.0.close(timeout)
    }
}

/// Builder for a [`Listener`].
///
/// # Limits
///
/// The methods below set the limits on connections, request size and time.
/// [`BrokerBuilder::request_memory`](crate::BrokerBuilder::request_memory) limits the memory for the requests and
/// responses of all listeners. When that is used up, the broker stops reading from a connection (backpressure), and
/// closes it after 30 s. A malformed frame or a request that causes a panic closes only its own connection.
///
/// These limits are fixed:
///
/// - The batches of one request decompress to at most 512 MiB. A batch beyond that is rejected.
/// - A connection has at most 128 unanswered Produce requests or 16 MiB of their batches, or one other request. The
///   next request waits.
/// - A connection tracks the failed or pending batches of at most 32,768 pairs of producer and partition. Beyond that
///   it is closed.
/// - A group has at most 4,096 members, and all groups together 256 MiB of member metadata. Further joins are rejected.
/// - A node has at most 1,000 fetch sessions, with 100,000 partitions each and 500,000 in all. Further fetches are
///   served without a session.
/// - There are at most 10,000 share groups, with 200 members each and 64 MiB for all members. Further joins are
///   rejected.
/// - A node has at most 2,000 share sessions, with 1,000,000 partitions in all. Further sessions are rejected.
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `listen`"]
#[doc(alias = "PortBuilder")]
pub struct ListenerBuilder {
    pub(crate) broker: Broker,
    pub(crate) settings: ListenerSettings,
    pub(crate) encryption: Encryption,
    limits: ConnectionLimits,
    is_insecure_allowed: bool,
}

impl ListenerBuilder {
    /// Sets the host and port that metadata responses give to clients. Default: the local address of the client's
    /// connection, which is correct unless there is a NAT or proxy in between, or the TLS certificate has only a host name.
    #[doc(alias = "advertised.listeners")]
    pub fn advertised(mut self, host: impl Into<String>, port: u16) -> Self {
        self.settings.advertised = Some((host.into(), port));
        self
    }

    /// Requires TLS 1.2 or 1.3: `security.protocol=SSL`, or `SASL_SSL` together with [`sasl`](Self::sasl).
    /// [Reloaded](Tls::reload) certificates apply to new connections. Needs the feature `tls`.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.encryption.tls = Some(tls);
        self
    }

    /// Sets whether clients must present a certificate signed by a CA that [`Tls`] trusts. Without SASL, the
    /// certificate's subject becomes the client's [`Principal`](crate::Principal), such as `User:CN=billing,O=Example`.
    /// Default: [`ClientAuth::None`]. Needs the feature `tls`.
    #[cfg(feature = "tls")]
    #[doc(alias = "ssl.client.auth")]
    pub fn client_auth(mut self, client_auth: ClientAuth) -> Self {
        self.encryption.client_auth = client_auth;
        self
    }

    /// Requires SASL authentication. A client must authenticate within the [frame timeout](Self::frame_timeout). Until
    /// then it may send only the requests needed to log in, of at most 64 KiB each. Default: no authentication.
    #[doc(alias = "sasl.enabled.mechanisms")]
    pub fn sasl(mut self, sasl: Sasl) -> Self {
        self.settings.sasl = Some(sasl);
        self
    }

    /// Sets the maximum number of open connections. Further connections are closed immediately. Default: 4,096.
    #[doc(alias = "max.connections")]
    pub fn max_connections(mut self, connections: usize) -> Self {
        self.limits.connections = connections;
        self
    }

    /// Sets the maximum number of open connections from one IP address. Default: 2,048.
    #[doc(alias = "max.connections.per.ip")]
    pub fn max_connections_per_address(mut self, connections: usize) -> Self {
        self.limits.connections_per_address = connections;
        self
    }

    /// Sets the maximum request size in bytes. A connection that announces a larger request is closed. Range: 1 KiB to
    /// `i32::MAX`. Default: 100 MiB. The broker's [request memory](crate::BrokerBuilder::request_memory) also limits the size.
    #[doc(alias = "socket.request.max.bytes")]
    pub fn max_request_bytes(mut self, bytes: usize) -> Self {
        self.settings.limits.request_bytes = bytes;
        self
    }

    /// Sets how long a client may send no request, or leave a response unread, before it is disconnected. Minimum:
    /// 1 ms for a Kafka listener. Default: 10 minutes.
    #[doc(alias = "connections.max.idle.ms")]
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.limits.idle_timeout = timeout;
        self
    }

    /// Sets how long a client may be silent within a request. A new connection must also start its first request within this
    /// time. Minimum: 1 ms. Default: 30 seconds.
    ///
    /// While others wait for [request memory](crate::BrokerBuilder::request_memory), a request above 64 KiB must arrive whole within
    /// this time, plus one second for each 64 KiB.
    pub fn frame_timeout(mut self, timeout: Duration) -> Self {
        self.limits.frame_timeout = timeout;
        self
    }

    /// Accepts topic creation with a replication factor that a single broker cannot provide. Test suites and tools
    /// written for a cluster often ask for 3. By default such requests are rejected, as on a single Kafka node.
    #[doc(alias = "default.replication.factor")]
    pub fn any_replication_factor(mut self) -> Self {
        self.settings.limits.any_replication_factor = true;
        self
    }

    /// Sets how long the first rebalance of an empty group waits for more members, so that consumers that start together
    /// get their partitions in one rebalance. If members join during the wait, it is extended by the same time, up to the
    /// first member's rebalance timeout in total. As in Kafka, it applies to the classic group protocol only.
    ///
    /// Default: zero, which suits tests. Kafka's default is 3 seconds, which suits production.
    ///
    /// ```
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = headwater::Broker::in_memory()?;
    /// let delay = std::time::Duration::from_secs(3);
    /// let port = broker.port().group_initial_rebalance_delay(delay).listen("127.0.0.1:0")?;
    /// # drop(port);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "group.initial.rebalance.delay.ms")]
    pub fn group_initial_rebalance_delay(mut self, delay: Duration) -> Self {
        self.settings.limits.initial_rebalance_delay = delay;
        self
    }

    /// Allows two insecure setups: a non-loopback address without both TLS and authentication, and SASL/PLAIN without
    /// TLS.
    pub fn allow_insecure(mut self) -> Self {
        self.is_insecure_allowed = true;
        self
    }

    /// Binds `address` and starts serving Kafka clients.
    ///
    /// # Errors
    /// As [`Broker::listen`].
    pub fn listen(mut self, address: impl ToSocketAddrs) -> Result<Listener> {
        self.check()?;
        // An HTTP connection is never idle, so there the timeout only limits a write that blocks.
        if self.settings.pages.is_none() {
            self.limits.idle_timeout = usable_timeout("connections.max.idle.ms", self.limits.idle_timeout)?;
        }
        self.limits.frame_timeout = usable_timeout("frame_timeout", self.limits.frame_timeout)?;
        // Clients act as their own principals and not as this handle's, so opening a listener needs cluster permission.
        self.broker.caller().check(Operation::Alter, &Resource::CLUSTER)?;
        self.broker.registry().context().check_not_cluster_client()?;
        if self.settings.sasl.is_some() {
            // Load the users now, so that the first login does not wait for them.
            users::credential_store(&self.broker)?;
        }
        let mut rejection = None;
        for address in resolved(address)? {
            if !is_loopback(&address) && !self.is_secure() && !self.is_insecure_allowed {
                return Err(Error::InvalidConfig {
                    setting: "listeners",
                    value: address.to_string(),
                    limit:
                        "a listener on a non-loopback address needs `tls`, plus `sasl` or client certificates; configure \
                            them, use a loopback address such as 127.0.0.1, or set `allow_insecure`"
                            .into(),
                });
            }
            let ports = self.broker.service(Listeners::default);
            match ports.listen(&self, address)? {
                Ok(port) => return Ok(port),
                Err(source) => {
                    rejection = Some(Error::Listen { address: address.to_string(), source: Arc::new(source) })
                }
            }
        }
        Err(rejection.expect("at least one address was tried"))
    }

    /// Returns whether the listener both encrypts traffic and authenticates every client.
    fn is_secure(&self) -> bool {
        self.encryption.is_on() && (self.settings.sasl.is_some() || self.encryption.requires_client_certificate())
    }

    /// Opens an HTTP listener for monitoring instead of a Kafka listener: see [`Broker::serve_metrics`]. The settings
    /// for connections, timeouts and memory apply; SASL is ignored.
    ///
    /// # Errors
    /// As [`Broker::listen`].
    #[doc(alias = "observe")]
    pub fn serve_metrics(mut self, address: impl ToSocketAddrs) -> Result<MetricsListener> {
        // The monitoring endpoints have no login, so SASL must not count towards a secure listener.
        self.settings.sasl = None;
        let addresses = resolved(address)?;
        // Check `Host` only on plaintext loopback listeners. A public listener's names are unknown here, and with TLS
        // the certificate proves the name.
        let is_local = !self.encryption.is_on() && addresses.iter().all(is_loopback);
        let names = is_local.then(|| AllowedHosts::new(self.settings.advertised.as_ref()));
        self.serve_http(Arc::new(Monitoring { allowed_hosts: names }), &addresses[..])
    }

    /// The former name of [`serve_metrics`](Self::serve_metrics).
    #[doc(hidden)]
    pub fn observe(self, address: impl ToSocketAddrs) -> Result<MetricsListener> {
        self.serve_metrics(address)
    }

    /// Opens an HTTP listener on `address` that passes each request to the handler `pages`.
    ///
    /// # Errors
    /// As [`Broker::listen`].
    pub(crate) fn serve_http(
        mut self,
        pages: Arc<dyn HttpHandler>,
        address: impl ToSocketAddrs,
    ) -> Result<MetricsListener> {
        self.settings.pages = Some(pages);
        self.listen(address).map(MetricsListener)
    }

    fn check(&self) -> Result<()> {
        const REQUEST_BYTES_MIN: usize = 1 << 10;
        let Limits { request_bytes, .. } = self.settings.limits;
        let refuse = |setting, value: usize, limit: String| {
            Err(Error::InvalidConfig { setting, value: value.to_string(), limit })
        };
        if !(REQUEST_BYTES_MIN..=i32::MAX as usize).contains(&request_bytes) {
            let limit = format!("must be from {REQUEST_BYTES_MIN} to {}", i32::MAX);
            return refuse("socket.request.max.bytes", request_bytes, limit);
        }
        if let Some(lifetime) = self.settings.sasl.as_ref().and_then(|sasl| sasl.session_lifetime) {
            usable_timeout("connections.max.reauth.ms", lifetime)?;
        }
        let says_passwords = |sasl: &Sasl| sasl.mechanisms.contains(&SaslMechanism::Plain);
        let is_readable = !self.encryption.is_on() && self.settings.sasl.as_ref().is_some_and(says_passwords);
        if is_readable && !self.is_insecure_allowed {
            let limit = "without TLS the password is sent in clear text; enable TLS or set `allow_insecure`".into();
            return Err(Error::InvalidConfig { setting: "sasl.enabled.mechanisms", value: "PLAIN".into(), limit });
        }
        if self.encryption.requires_client_certificate() && !self.encryption.is_on() {
            let limit = "client certificates do not work without `tls`; configure it".into();
            return Err(Error::InvalidConfig { setting: "ssl.client.auth", value: "required".into(), limit });
        }
        Ok(())
    }
}

/// Resolves `address` to one or more socket addresses.
fn resolved(address: impl ToSocketAddrs) -> Result<Vec<SocketAddr>> {
    let addresses = address.to_socket_addrs().map(Vec::from_iter);
    let known =
        addresses.and_then(|all| if all.is_empty() { Err(ErrorKind::AddrNotAvailable.into()) } else { Ok(all) });
    known.map_err(|source| Error::Listen { address: "the address given".into(), source: Arc::new(source) })
}

/// Returns whether `address` is a loopback address, including an IPv4-mapped one.
fn is_loopback(address: &SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// All listeners of a broker. They share one runtime and stop with the broker.
#[derive(Debug, Default)]
struct Listeners(Mutex<State>);

#[derive(Debug, Default)]
enum State {
    /// No listener has been opened yet, so no threads exist.
    #[default]
    Unused,
    Running {
        transport: Transport,
        /// The state that Kafka request handlers share across all listeners. Only this field and the requests in flight
        /// hold strong references to it.
        server: Arc<ServerState>,
        listeners: Vec<Weak<ListenerState>>,
    },
    /// The broker has closed. Connection tasks may still be ending.
    Ended { listeners: Vec<Weak<ListenerState>> },
}

impl Listeners {
    /// Opens a listener on `address`. The inner `io::Result` carries the operating system's error, such as an address
    /// in use.
    fn listen(&self, builder: &ListenerBuilder, address: SocketAddr) -> Result<std::io::Result<Listener>> {
        let mut state = self.0.lock();
        // Check under the lock, so that a concurrent broker close also stops this listener.
        builder.broker.registry().context().check_open()?;
        if matches!(*state, State::Unused) {
            let transport = match Transport::start(builder.broker.registry().context().request_memory) {
                Ok(transport) => transport,
                Err(error) => return Ok(Err(error)),
            };
            let served = Arc::new(ServerState::new(&builder.broker, transport.host()));
            *state = State::Running { transport, server: served, listeners: Vec::new() };
        }
        let State::Running { transport, server: served, listeners: doors } = &mut *state else {
            return Err(Error::Closed { what: "the broker" });
        };
        let ListenerBuilder { mut settings, encryption, limits: caps, .. } = builder.clone();
        if settings.pages.is_none() {
            let protocol = protocol_name(settings.sasl.is_some(), encryption.is_on());
            let open = Vec::from_iter(doors.iter().filter_map(Weak::upgrade).filter(|it| !*it.is_shut.borrow()));
            let mut names = (0..).map(|number: u32| format!("{protocol}{LISTENER_NUMBER}{number}"));
            settings.name = names.find(|name| open.iter().all(|it| it.settings.name != *name)).unwrap_or_default();
        }
        let listener = Arc::new(transport.new_listener_state(served, settings, encryption, caps));
        doors.retain(|listener| listener.strong_count() > 0);
        doors.push(Arc::downgrade(&listener));
        let listening = transport.listen(address, &listener);
        if let Ok(address) = &listening
            && builder.settings.pages.is_none()
        {
            let gauge: Weak<ListenerState> = Arc::downgrade(&listener);
            builder.broker.add_port(*address, gauge);
            ClientGroups::start(served);
            if let Some(nodes) = served.nodes() {
                let here = (!address.ip().is_unspecified()).then(|| address.ip().to_canonical().to_string());
                let reached = builder.settings.advertised.clone().map(|(host, port)| (Some(host), port));
                let (host, port) = reached.unwrap_or((here, address.port()));
                nodes.announce(&listener.settings.name, host, port);
            }
        }
        Ok(listening.map(|address| Listener { address, state: listener }))
    }
}

impl BrokerService for Listeners {
    fn stops_slowly(&self) -> bool {
        true
    }

    fn end(&self) {
        let mut state = self.0.lock();
        match std::mem::take(&mut *state) {
            State::Unused => *state = State::Ended { listeners: Vec::new() },
            State::Running { transport, server: served, listeners: doors } => {
                doors.iter().filter_map(Weak::upgrade).for_each(|listener| listener.shut());
                *state = State::Ended { listeners: doors };
                // Dropping the last reference to `served` can drop the broker, which must not happen under the lock.
                drop(state);
                transport.end();
                drop(served);
            }
            ended @ State::Ended { .. } => *state = ended,
        }
    }

    fn wait_ended(&self) {
        let deadline = Deadline::after(END_WAIT);
        let doors = match &*self.0.lock() {
            State::Ended { listeners: doors } => doors.clone(),
            State::Unused | State::Running { .. } => Vec::new(),
        };
        for listener in doors.iter().filter_map(Weak::upgrade) {
            listener.wait_empty(deadline);
        }
    }
}
