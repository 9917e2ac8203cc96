//! The [`Broker`] handle.

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::broker::atomic::redo_log::RedoLog;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::backup::target::Target;
use crate::broker::backup::{self, Backup, BackupReport};
use crate::broker::cluster_hooks::ClusterHooks;
use crate::broker::extensions::{BrokerService, Extensions};
use crate::broker::group::GroupCoordinator;
use crate::broker::listener_stats::ListenerStats;
use crate::broker::partition::replication::Role;
use crate::broker::state_store::acls::{AclTable, Acls};
use crate::broker::state_store::config_table::ConfigTable;
use crate::broker::state_store::quotas::{QuotaTable, Quotas};
#[cfg(feature = "network")]
use crate::broker::state_store::table::ReplicatedStore;
use crate::broker::state_store::table::StateStore;
use crate::broker::topic::builder::TopicBuilder;
use crate::broker::topic::knowledge::Freshness;
use crate::broker::topic::maintenance::HousekeepingReport;
use crate::broker::topic::registry::Registry;
use crate::common::config::group::GroupConfig;
use crate::common::config::resource::BrokerConfig;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::types::TopicName;
use crate::memory;
use crate::platform::blocking::Threads;
use crate::platform::fs::Fs;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// Longest wait for a node to confirm with the cluster that its ACLs are current.
const ACL_REFRESH_TIMEOUT: Duration = Duration::from_secs(30);

/// A listener's address and statistics. The weak reference expires when the listener is dropped.
type OpenListener = (SocketAddr, Weak<dyn ListenerStats>);

/// An event log that runs inside this process. It needs no daemon, network port or async runtime.
///
/// Only one broker can have a data directory open at a time. Topics, producers and consumers keep the directory open
/// after the `Broker` is dropped, and those of a remote broker keep its connection; [`close`](Self::close) shuts them all
/// down. Pipelines and a cluster node stop with the last `Broker`. Dropping loses no acknowledged record.
///
/// ```
/// use headwater::{Broker, Record, Start};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let dir = tempfile::tempdir().expect("a directory");
/// # let dir = dir.path();
/// let broker = Broker::open(dir)?;
/// let orders = broker.topic("orders").partitions(4).open_or_create()?;
/// orders.producer()?.produce(Record::new(b"paid 19.90").key(b"customer-9"))?;
///
/// let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
/// let batch = billing.poll(Duration::from_secs(5))?.expect("one record was sent");
/// assert_eq!(batch.iter().next().map(|record| record.value()), Some(&b"paid 19.90"[..]));
/// batch.commit()?;
/// drop(billing);
///
/// let refusal = Broker::open(dir).unwrap_err(); // the first broker holds the lock
/// assert_eq!(refusal.kind(), "locked");
/// broker.close(Duration::from_secs(5))
/// # }
/// ```
#[derive(Clone)]
pub struct Broker {
    /// Identity whose permissions are checked for operations on this `Broker` and on every topic, producer and consumer
    /// created from it.
    pub(super) caller: Caller,
    pub(super) registry: Arc<Registry>,
    pub(super) acls: Arc<StateStore<AclTable>>,
    pub(super) quotas: Arc<StateStore<QuotaTable>>,
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(super) group_configs: Arc<StateStore<ConfigTable<GroupConfig>>>,
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(super) broker_configs: Arc<StateStore<ConfigTable<BrokerConfig>>>,
    pub(super) groups: Arc<GroupCoordinator>,
    pub(super) memory: Arc<memory::MemoryRegistry>,
    /// State of features built on the broker, such as queues, users and transactions. The handles that background
    /// services hold (see [`detached`](Self::detached)) share it too.
    pub(super) extensions: Arc<Extensions>,
    /// Progress and result of closing the broker, shared by all clones of this `Broker`. Unset until one of them is
    /// closed.
    pub(super) closing: Arc<OnceLock<Arc<Closing>>>,
    /// The broker's Kafka listeners, including some that have closed. A thread that holds this lock must not take
    /// another.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(super) ports: Arc<Mutex<Vec<OpenListener>>>,
    /// Background services. They stop when the application drops its last `Broker` handle. The services' own handles
    /// (see [`detached`](Self::detached)) do not keep them running.
    pub(super) services: Arc<Extensions>,
    /// File system to which backups are written.
    pub(super) backup_fs: Arc<dyn Fs>,
}

impl Broker {
    /// Opens a data directory, creating it if needed. Crash recovery runs for each topic when that topic is opened.
    ///
    /// # Errors
    /// - [`Error::Locked`] if another broker has the directory open.
    /// - [`Error::NotADataDirectory`] if the directory holds unrelated files, or a file such as `meta` is missing,
    ///   corrupt or outdated. An outdated `meta` is not detected if it differs only in settings, or in topics that
    ///   never had a record. If it omits partitions that hold records, restore it, or move their directories out of
    ///   `topics/`.
    /// - [`Error::MemberDirectory`] if the directory belongs to a cluster node.
    /// - [`Error::UnsupportedVersion`] or [`Error::Io`].
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        Self::builder().data_dir(path).open()
    }

    /// Opens a broker that keeps all data in memory and loses it when dropped. Use it for tests and temporary data.
    /// Its async calls need no other thread, so they also work under tokio's paused time.
    ///
    /// # Errors
    /// Currently never fails.
    pub fn in_memory() -> Result<Self> {
        Self::builder().in_memory().open()
    }

    /// Returns a handle to this broker that acts as `principal`, for a plugin or tenant that should have restricted
    /// access.
    ///
    /// Every topic, producer, consumer, queue and group created from the handle inherits the principal. Each operation
    /// is checked against the current [ACLs](crate::Acl) or the broker's [`Authorizer`](crate::Authorizer), and fails
    /// with [`Error::Denied`] if it is not allowed. A broker with neither allows everything.
    ///
    /// You can also pass on a single derived handle: a producer, for example, gives no access to the broker. Memory
    /// topics need both `Read` and `Write`. They are checked only when opened, so access to them cannot be revoked.
    ///
    /// ```
    /// use headwater::{Broker, Error, Principal, Record, Start};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::builder().in_memory().deny_by_default().open()?;
    /// broker.topic("orders").create()?.producer()?.produce(Record::new("paid 19.90"))?; // the application has full access
    ///
    /// let plugin = broker.as_principal(Principal::user("charts"))?;
    /// let refused = plugin.consumer("charts", Start::Earliest).topics(["orders"]).build().unwrap_err();
    /// assert!(refused.to_string().starts_with("User:charts has no permission for Read on "));
    /// assert!(matches!(plugin.as_principal(Principal::user("admin")), Err(Error::Denied { .. })));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// In a cluster with ACLs or users, a node that has just started blocks for up to 30 seconds, until a quorum
    /// confirms that its ACLs are current. The call does not block for [super
    /// users](crate::BrokerBuilder::super_users). A client of the nodes' cluster addresses has no ACLs, so its handles
    /// all have full access.
    ///
    /// # Errors
    /// [`Error::Denied`] if this handle already has a principal. [`Error::OutOfTouch`] if the wait for a quorum times
    /// out. [`Error::Unsupported`] if the broker is connected to a listener.
    pub fn as_principal(&self, principal: Principal) -> Result<Self> {
        if let Some(is) = self.principal() {
            let (is, resource) = (is.to_string(), format!("the identity of {principal}"));
            return Err(Error::Denied { principal: is, operation: Operation::All.as_str(), resource });
        }
        if self.role().remote().is_some() {
            let what = "a remote broker checks permissions by connection; connect to a listener with that principal's credentials";
            return Err(Error::Unsupported { what: what.into() });
        }
        let guard = &self.registry.context().guard;
        if !guard.is_super(&principal) && !guard.wait_until_current(Deadline::after(ACL_REFRESH_TIMEOUT)) {
            return Err(Error::OutOfTouch);
        }
        Ok(self.for_caller(Caller::in_process(principal, Arc::clone(guard))))
    }

    /// Returns a handle to this broker that is authorized as `caller`.
    pub(crate) fn for_caller(&self, caller: Caller) -> Self {
        Self { caller: self.caller.acting_as(caller), ..self.clone() }
    }

    /// Returns the principal that this handle acts as, or `None` for the application's own unrestricted handle.
    pub fn principal(&self) -> Option<&Principal> {
        self.caller.principal()
    }

    /// Returns a handle for listing and changing the ACLs at run time. Changes are persisted and take effect
    /// immediately, also for open handles. ACLs apply to network clients and to handles from
    /// [`as_principal`](Self::as_principal), never to the application itself.
    ///
    /// Until the first ACL is added, every operation is allowed. From then on, an operation is denied unless an ACL
    /// allows it.
    ///
    /// ```
    /// use headwater::{Acl, Broker, Error, Operation, Principal, Record, Resource};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// broker.topic("orders").create()?;
    /// let shop = Principal::user("shop");
    /// broker.acls().add([Acl::allow(shop.clone(), Operation::Write, Resource::topic("orders"))])?;
    ///
    /// let theirs = broker.as_principal(shop)?;
    /// let mut producer = theirs.topic("orders").open()?.producer()?;
    /// producer.produce(Record::new("paid 19.90"))?;
    /// assert!(matches!(theirs.delete_topic("orders"), Err(Error::Denied { .. })));
    ///
    /// broker.acls().remove(|acl| acl.principal.name() == "shop")?;
    /// assert_eq!(producer.produce(Record::new("paid 4.50")).unwrap_err().kind(), "denied");
    /// # Ok(())
    /// # }
    /// ```
    pub fn acls(&self) -> Acls {
        Acls::new(&self.acls, &self.caller, self.role())
    }

    /// Returns a handle for listing and changing the quotas at run time. A quota is a per-second limit for a principal,
    /// client ID or topic. Changes are persisted and take effect immediately. By default there are no quotas.
    ///
    /// ```
    /// use headwater::{Broker, Error, OnThrottle, Quota, QuotaEntity, Record};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let logs = broker.topic("logs").create()?;
    /// let quota = Quota { produce_bytes: Some(10_000), ..Quota::default() };
    /// broker.quotas().set(QuotaEntity::Topic(Some(logs.name().clone())), quota)?;
    ///
    /// let mut producer = logs.producer_builder().on_throttle(OnThrottle::Refuse).build()?;
    /// let large = vec![0; 100_000];
    /// producer.produce(Record::new(&large))?; // exceeds the quota, so later sends are throttled
    /// let refused = producer.produce(Record::new(&large)).unwrap_err();
    /// assert!(matches!(refused, Error::Throttled { .. }));
    /// # Ok(())
    /// # }
    /// ```
    pub fn quotas(&self) -> Quotas {
        Quotas::new(&self.quotas, &self.caller, self.role())
    }

    /// Returns a builder that opens or creates the topic `name`.
    ///
    /// # Many partitions
    ///
    /// A partition takes about 12 KiB of disk when empty, and 20 KiB with one record. Up to 16 threads create, fsync
    /// and remove the partitions of a topic, while other topics take sends and serve reads. Creating a partition costs
    /// two fsyncs, and the topic is listed when all are durable. Closing the broker skips partitions that are unchanged
    /// since a clean close.
    ///
    /// After a restart, up to 1,024 partitions are recovered before the topic opens. A wider topic opens at once: its
    /// partitions are recovered in the background, and one that a client needs is recovered first. In a cluster, a node
    /// recovers all partitions of a topic before it opens it, and sends wait while the nodes add partitions to an
    /// existing topic.
    pub fn topic(&self, name: &str) -> TopicBuilder {
        TopicBuilder::new(&self.caller, &self.registry, name)
    }

    /// Returns a builder that opens or creates a memory topic, which passes typed values between the threads and tasks
    /// of this process and stores nothing. See [`memory`].
    ///
    /// Memory topics have a namespace of their own, so a memory
    /// topic and a stored topic can both be called `ticks`.
    pub fn memory_topic<T: Send + Sync + 'static>(&self, name: &str) -> memory::Builder<T> {
        memory::Builder::new(Arc::clone(&self.memory), name, self.memory_access_error(name))
    }

    /// Returns an authorization error unless the caller has both `Read` and `Write` on the memory topic `name`. Both
    /// are required because one handle can send and receive.
    fn memory_access_error(&self, name: &str) -> Option<Error> {
        let needs = [Operation::Read, Operation::Write];
        needs.iter().find_map(|operation| self.caller.check(*operation, &Resource::topic(name)).err())
    }

    /// Returns the sorted names of the open memory topics that the caller may describe.
    pub fn memory_topics(&self) -> Vec<TopicName> {
        self.describable(self.memory.names())
    }

    /// Returns the sorted names of the topics that the caller may describe. Names of internal topics start with two
    /// underscores. A node that has lost its quorum lists the topics that it has.
    ///
    /// # Errors
    /// [`Error::Closed`], or [`Error::Timeout`] if a remote broker does not respond, or a node has had no quorum since its start.
    pub fn topics(&self) -> Result<Vec<TopicName>> {
        let context = self.registry.context();
        context.check_open()?;
        context.knowledge.wait_for(ShardKey::METADATA, Freshness::Stale)?;
        let refreshed = self.registry.refresh(None);
        context.check_open().and(refreshed).map(|()| self.known_topics())
    }

    /// Returns the names of [`topics`](Self::topics) that this broker has seen so far, without asking another.
    pub(crate) fn known_topics(&self) -> Vec<TopicName> {
        self.describable(self.registry.names())
    }

    /// Removes the topics on which the caller lacks `Describe`.
    fn describable(&self, mut names: Vec<TopicName>) -> Vec<TopicName> {
        names.retain(|name| self.caller.may(Operation::Describe, &Resource::topic(name.as_str())));
        names
    }

    /// Deletes a topic and all its records. The deletion is durable when the call returns, and the disk space is freed
    /// except for segments that readers still hold. After a crash during the call, the topic is either intact or fully
    /// deleted.
    ///
    /// Open handles, including blocked ones, get [`Error::TopicDeleted`]. Records that were not yet appended are
    /// returned to their senders. A new topic with the same name has a different [ID](crate::Topic::id), and the old
    /// topic's committed offsets do not apply to it.
    ///
    /// Deletion works on a full disk. It blocks while the files are removed: about 14 ms per 64 MiB segment on ext4.
    ///
    /// ```
    /// use headwater::{Broker, Record};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let mut producer = broker.topic("orders").create()?.producer()?;
    /// broker.delete_topic("orders")?;
    /// assert_eq!(producer.produce(Record::new(b"late")).unwrap_err().kind(), "topic_deleted");
    /// assert_eq!(broker.delete_topic("orders").unwrap_err().kind(), "unknown_topic");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::UnknownTopic`], [`Error::Denied`] or [`Error::Closed`].
    /// - [`Error::InvalidName`], also for internal topics, which cannot be deleted.
    /// - [`Error::Io`] or [`Error::StorageFull`]. The topic is unchanged, unless the disk failed in the last step. In
    ///   that case the outcome is unknown, and the topic stays closed until the broker is reopened.
    pub fn delete_topic(&self, name: &str) -> Result<()> {
        self.caller.check(Operation::Delete, &Resource::topic(name))?;
        self.registry.delete(&TopicName::new_for_users(name)?)
    }

    /// Runs a housekeeping pass now: retention, the disk budget and compaction, for every topic, open or not. Blocks
    /// until the pass ends and returns a report.
    ///
    /// The broker normally does this periodically, so call it in tests or where background threads are unavailable.
    /// With background threads, compaction runs at low priority and can be slow on a busy machine. In a cluster, some
    /// topics are processed only later. A connected broker does not run the remote broker's housekeeping.
    ///
    /// ```
    /// use headwater::{Broker, Error, Retention};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// broker.topic("orders").retention(Retention::bytes(10 << 30)).create()?;
    /// assert_eq!(broker.housekeep()?.segments_deleted, 0); // nothing has expired yet
    ///
    /// let clone = broker.clone();
    /// broker.close(std::time::Duration::from_secs(5))?;
    /// assert!(matches!(clone.housekeep(), Err(Error::Closed { .. })));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The first error of any partition, returned after all partitions were processed. Also [`Error::Denied`] and
    /// [`Error::Closed`].
    pub fn housekeep(&self) -> Result<HousekeepingReport> {
        self.caller.check(Operation::Alter, &Resource::CLUSTER)?;
        self.registry.context().check_open()?;
        self.registry.context().maintenance.pass()
    }

    /// Writes a consistent copy of the data directory to `target`, while the broker goes on working. Blocks until the
    /// copy is fsynced. To restore it, open it as a data directory.
    ///
    /// The copy has every record, committed offset and queue ack that was acknowledged before the call, except what
    /// retention, compaction or a deletion removed meanwhile. No committed offset is beyond the end of its log, and a
    /// transaction is either complete or not committed. [Backup and restore](crate::docs::operations#backup-and-restore)
    /// has the steps.
    ///
    /// On a cluster node, this [backs up the whole cluster](crate::docs::operations#backing-up-a-cluster).
    ///
    /// `target` must be empty or not exist, and must be outside the data directory. A backup that fails removes what it
    /// wrote. One that a crash interrupts cannot be opened. A broker [in memory](Self::in_memory) writes to the disk.
    ///
    /// ```
    /// use headwater::{Broker, Record};
    /// # fn main() -> headwater::Result<()> {
    /// # let dir = tempfile::tempdir().expect("a directory");
    /// # let (data, copy) = (dir.path().join("data"), dir.path().join("copy"));
    /// let broker = Broker::open(data)?;
    /// broker.topic("orders").create()?.producer()?.produce(Record::new(b"paid 19.90"))?;
    /// broker.backup(&copy)?;
    ///
    /// let restored = Broker::open(&copy)?;
    /// assert_eq!(restored.topic("orders").open()?.offsets(0)?, 0..1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Details
    ///
    /// - The copy also has the ACLs, quotas and users, and named producers still detect duplicates. `quarantine/` is
    ///   not copied. No client request can make a broker write a backup.
    /// - The copy takes the space of the records and their indexes, and up to 24 KiB per partition. Preallocated space
    ///   is not copied, except that an empty last segment remains as a sparse file.
    /// - Entries such as `lost+found` in `target` are ignored. A killed backup leaves the file `backup-unfinished`, and
    ///   brokers and `headwater verify` reject such a directory.
    /// - Every batch is verified. If the broker skips corruption, a corrupt batch is omitted and reported, and the copy
    ///   is corrupt at the same offsets.
    /// - The last step needs a short interval in which no transaction begins, adds a partition or ends. The interval
    ///   grows with the number of partitions that have transactions.
    /// - After a restore, a transaction that was open during the backup is aborted when it times out, and group members
    ///   from that time keep their partitions for one session timeout. A source may repeat the records that it stored
    ///   while the backup was finishing.
    ///
    /// # In a cluster
    ///
    /// - The backup needs a quorum in every shard, and all nodes must run a release that supports cluster backups. A
    ///   backup of one node's directory fails, because that node may lack some shards.
    /// - Offsets, queues, atomic batches and transactions are those of one moment, and the records reach a little
    ///   further. Transactions that were open at that moment are aborted. Group members are not kept.
    /// - Each shard's leader takes two Raft snapshots per round, and the records that arrive between them are held in
    ///   memory. Another round follows if retention or compaction removes records before they are copied. The eighth
    ///   round goes without them, and lists the partitions in [`BackupReport::incomplete`].
    /// - A corrupt batch is read from another replica. If there is none, the backup fails with a timeout.
    /// - A restored cluster can have another number of shards. It keeps the cluster ID that clients see, but rejects
    ///   the old nodes.
    ///
    /// # Errors
    /// - [`Error::Io`] of the kind `DirectoryNotEmpty` if `target` is not empty, and [`Error::InvalidConfig`] if it is
    ///   inside the data directory.
    /// - [`Error::StorageFull`] if less than [`min_free_bytes`](crate::BrokerBuilder::min_free_bytes) would be left
    ///   there.
    /// - [`Error::Damaged`] if a record is corrupt, unless the broker [skips
    ///   corruption](crate::BrokerBuilder::on_corruption).
    /// - [`Error::Unsupported`] on a remote broker.
    /// - [`Error::Timeout`] if transactions or atomic batches came too often, for a whole minute, to get a consistent copy,
    ///   or if a shard of the cluster has no quorum.
    /// - [`Error::Denied`] without `Alter` on the cluster; [`Error::Closed`]; [`Error::Io`].
    pub fn backup(&self, target: impl AsRef<Path>) -> Result<BackupReport> {
        self.caller.check_administrator()?;
        let context = self.registry.context();
        context.check_open()?;
        if self.role().properties().has_login {
            let what = "cannot back up a broker through its listener; run the backup on the host that has the data, or \
                        use `ClusterBackup` for a cluster";
            return Err(Error::Unsupported { what: what.into() });
        }
        if context.is_node()? {
            let hook = self.extension(backup::BackupHook::default);
            let back_up_cluster = hook.0.get().ok_or_else(backup::unsupported_in_cluster)?;
            Target::resolve(&*self.backup_fs, target.as_ref())?.check_outside(&*context.fs, &context.dir)?;
            return back_up_cluster(&self.backup_fs, target.as_ref());
        }
        crate::broker::extensions::UpperServices::store_pending_acks(self);
        let backup = Backup {
            from: &context.fs,
            to: &self.backup_fs,
            on_damage: context.on_damage,
            min_free: context.min_free,
            redo: RedoLog::of(context),
        };
        backup.run(&context.dir, target.as_ref())
    }

    /// Returns the data directory. A relative path is returned as the absolute path that it resolved to when the broker
    /// opened.
    pub fn data_dir(&self) -> &Path {
        &self.registry.context().dir
    }

    /// Returns the identity whose permissions are checked for operations on this `Broker`.
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the two persistent tables that hold the broker's ACLs and its quotas, in that order.
    #[cfg(feature = "network")]
    pub(crate) fn access_stores(&self) -> [Arc<dyn ReplicatedStore>; 2] {
        [Arc::clone(&self.acls) as _, Arc::clone(&self.quotas) as _]
    }

    /// Returns the persistent table of group settings.
    #[cfg(feature = "listener")]
    pub(crate) fn group_configs(&self) -> &Arc<StateStore<ConfigTable<GroupConfig>>> {
        &self.group_configs
    }

    /// Returns the persistent table of broker settings, by node ID. The empty name holds those of all nodes.
    #[cfg(feature = "listener")]
    pub(crate) fn broker_configs(&self) -> &Arc<StateStore<ConfigTable<BrokerConfig>>> {
        &self.broker_configs
    }

    /// Returns the settings of `group`, whether or not it exists. Does not block, and works on every node of a cluster.
    #[cfg(feature = "queues")]
    pub(crate) fn group_config(&self, group: &str) -> GroupConfig {
        self.group_configs.table().config(group)
    }

    /// Overrides some settings of `group`.
    #[cfg(all(test, feature = "listener"))]
    pub(crate) fn set_group_config(&self, group: &str, settings: &[(&str, &str)]) {
        use crate::common::config::resource::ResourceConfig;
        let find = |name: &str| GroupConfig::setting(name).expect("a group setting");
        let set = |own: &mut _| settings.iter().try_for_each(|(name, value)| find(name).set(own, value));
        self.group_configs.alter(group, set).expect("the group settings should be stored");
    }

    pub(crate) fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    pub(crate) fn admin_threads(&self) -> Threads {
        self.registry.context().admin_threads()
    }

    pub(crate) fn all_groups(&self) -> &Arc<GroupCoordinator> {
        &self.groups
    }

    #[cfg(feature = "queues")]
    pub(crate) fn memory_directory(&self) -> &memory::MemoryRegistry {
        &self.memory
    }

    /// Returns the registered listeners that have not been dropped. Some may already be closed.
    #[cfg(feature = "queues")]
    pub(crate) fn ports(&self) -> Vec<(SocketAddr, Arc<dyn ListenerStats>)> {
        let ports = self.ports.lock();
        ports.iter().filter_map(|(address, port)| Some((*address, port.upgrade()?))).collect()
    }

    /// Registers a listener for monitoring, and forgets listeners that were dropped.
    #[cfg(feature = "listener")]
    pub(crate) fn add_port(&self, address: SocketAddr, port: Weak<dyn ListenerStats>) {
        let mut ports = self.ports.lock();
        ports.retain(|(_, port)| port.strong_count() > 0);
        ports.push((address, port));
    }

    /// Returns the state of type `T` that a higher layer, such as queues or transactions, keeps in this broker. The
    /// first call builds it with `create`, which must not call this method.
    pub(crate) fn extension<T: Any + Send + Sync>(&self, create: impl FnOnce() -> T) -> Arc<T> {
        self.extensions.get_or_insert(create)
    }

    /// Returns the hooks through which a cluster attaches to this broker.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn cluster_hooks(&self) -> ClusterHooks<'_> {
        let context = self.registry.context();
        ClusterHooks {
            role: &context.role,
            producer_ids: &context.producer_ids.store,
            group_transport: &self.groups.transport,
        }
    }

    /// Returns this broker's service of type `T`, starting it on the first call.
    ///
    /// The service stops when the broker closes or its last clone is dropped. It must therefore hold only
    /// [detached](Self::detached) broker handles, or it would keep itself alive.
    pub(crate) fn service<T: BrokerService>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        self.services.get_or_start(make)
    }

    /// Starts `service` as this broker's connection to a cluster. Unlike other services, it runs until the broker closes
    /// or the last handle made from it is dropped.
    #[cfg(feature = "client")]
    pub(crate) fn attach_connection<T: BrokerService>(&mut self, service: T) -> Arc<T> {
        let (service, guard) = self.services.insert_guarded(service, self.registry.context().threads());
        self.caller.hold_connection(guard);
        service
    }

    pub(crate) fn role(&self) -> &Role {
        self.registry.context().role()
    }

    /// Returns this broker's service of type `T`, if it has been started.
    #[cfg(feature = "listener")]
    pub(crate) fn service_if_started<T: BrokerService>(&self) -> Option<Arc<T>> {
        self.services.get()
    }

    /// Returns a `Broker` handle with full access, for use by a background service. Unlike a clone, it does not keep
    /// the broker's background services running.
    #[cfg(any(feature = "queues", feature = "pipelines"))]
    pub(crate) fn detached(&self) -> Self {
        Self { services: Arc::default(), caller: Caller::default(), ..self.clone() }
    }

    /// Returns a [`detached`](Self::detached) handle with this one's caller, which keeps a remote broker connected.
    #[cfg(feature = "queues")]
    pub(crate) fn without_services(&self) -> Self {
        Self { services: Arc::default(), ..self.clone() }
    }
}

/// Progress and result of a broker's shutdown.
#[derive(Debug)]
pub(super) struct Closing {
    pub(super) done: Notify,
    pub(super) outcome: OnceLock<Result<()>>,
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker").field("data_dir", &self.data_dir()).finish_non_exhaustive()
    }
}
