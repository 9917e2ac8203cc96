//! The [`Broker`] handle.

use std::any::Any;
use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::backup::{self, Backup, BackupReport};
use crate::broker::cluster_hooks::ClusterHooks;
use crate::broker::extensions::{Attached, Extensions};
use crate::broker::group::Groups;
use crate::broker::listener_stats::PortGauge;
use crate::broker::state_store::acls::{Acls, Rulebook};
use crate::broker::state_store::quotas::{Quotas, Tariff};
use crate::broker::state_store::table::{Ledger, Shared};
use crate::broker::topic::builder::TopicBuilder;
use crate::broker::topic::maintenance::Housekept;
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::memory;
use crate::platform::fs::Fs;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// How long to wait for a cluster to say which ACLs hold.
const SURE_WAIT: Duration = Duration::from_secs(30);

/// A port by its address, for as long as it is open.
type OpenPort = (SocketAddr, Weak<dyn PortGauge>);

/// An event log in this process: a value, with no daemon, no port and no runtime behind it.
///
/// A directory has one broker at a time. Topics, producers and consumers keep it open when the `Broker` itself is
/// dropped; [`close`](Self::close) ends them all. Dropping never blocks and loses nothing that was acked.
///
/// ```
/// use headwater::{Broker, Record, Start};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let dir = tempfile::tempdir().expect("a directory");
/// # let dir = dir.path();
/// let broker = Broker::open(dir)?;
/// let orders = broker.topic("orders").partitions(4).open_or_create()?;
/// orders.producer()?.send(Record::new(b"paid 19.90").key(b"customer-9"))?;
///
/// let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
/// let batch = billing.poll(Duration::from_secs(5))?.expect("one record is there");
/// assert_eq!(batch.iter().next().map(|record| record.value()), Some(&b"paid 19.90"[..]));
/// batch.commit()?;
/// drop(billing);
///
/// let refusal = Broker::open(dir).unwrap_err(); // one directory has one broker
/// assert_eq!(refusal.kind(), "locked");
/// broker.close(Duration::from_secs(5))
/// # }
/// ```
#[derive(Clone)]
pub struct Broker {
    /// In whose name this handle acts, and what is made from it.
    pub(super) caller: Caller,
    pub(super) registry: Arc<Registry>,
    pub(super) acls: Arc<Ledger<Rulebook>>,
    pub(super) quotas: Arc<Ledger<Tariff>>,
    pub(super) groups: Arc<Groups>,
    pub(super) memory: Arc<memory::Directory>,
    /// State of the upper layers, such as queues, users and transactions. Shared with [detached](Self::detached) handles.
    pub(super) extensions: Arc<Extensions>,
    /// Shared by the clones; empty until one is closed.
    pub(super) closing: Arc<OnceLock<Arc<Closing>>>,
    /// Ports that are open, and some that were. Guards only itself.
    pub(super) ports: Arc<Mutex<Vec<OpenPort>>>,
    /// Background services. They stop when the last handle is dropped; [detached](Self::detached) handles do not count.
    pub(super) services: Arc<Extensions>,
    /// Where backups are written.
    pub(super) backup_fs: Arc<dyn Fs>,
}

impl Broker {
    /// Opens a directory, or makes it. What a crash left is put right when a topic is opened.
    ///
    /// # Errors
    /// [`Error::Locked`] if another broker has it, [`Error::NotADataDirectory`] if something else lies there or a
    /// file such as `meta` is missing, corrupt or outdated,
    /// [`Error::MemberDirectory`] if it is that of a cluster's member, [`Error::UnsupportedVersion`], [`Error::Io`].
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        Self::builder().data_dir(path).open()
    }

    /// The same without a directory, gone when it is dropped: for tests, and for data that need not stay.
    ///
    /// # Errors
    /// None today.
    pub fn in_memory() -> Result<Self> {
        Self::builder().in_memory().open()
    }

    /// The same broker in somebody's hands: a plugin's, a tenant's, whoever is not to have all that this program has.
    /// Each topic, producer, consumer, queue and group that is made from it, and all that they do later, is up to what
    /// the [ACLs](crate::Acl) or the broker's [`Authorizer`](crate::Authorizer) allow at that moment; what is not is [`Error::Denied`].
    /// Where there are neither, everything is allowed.
    ///
    /// A handle can be handed on by itself, too: who is given a producer has that, and no way to the broker. Memory
    /// topics need `Read` and `Write`, and are asked about once: whoever has one keeps it.
    ///
    /// ```
    /// use headwater::{Broker, Error, Principal, Record, Start};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::builder().in_memory().deny_by_default().open()?;
    /// broker.topic("orders").create()?.producer()?.send(Record::new("paid 19.90"))?; // the program itself may
    ///
    /// let plugin = broker.as_principal(Principal::user("charts"))?;
    /// let refused = plugin.consumer("charts", Start::Earliest).topics(["orders"]).build().unwrap_err();
    /// assert!(refused.to_string().starts_with("User:charts has no permission for Read on "));
    /// assert!(matches!(plugin.as_principal(Principal::user("admin")), Err(Error::Denied { .. })));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// In a cluster with ACLs or users a node that has just started waits until it has heard from most others which hold,
    /// half a minute at most; for [super users](BrokerBuilder::super_users) it does not.
    ///
    /// # Errors
    /// [`Error::Denied`] if this handle is in somebody's hands already; [`Error::OutOfTouch`].
    pub fn as_principal(&self, principal: Principal) -> Result<Self> {
        if let Some(is) = self.principal() {
            let (is, resource) = (is.to_string(), format!("whatever {principal} may do"));
            return Err(Error::Denied { principal: is, operation: Operation::All.as_str(), resource });
        }
        let guard = &self.registry.home().guard;
        if !guard.is_super(&principal) && !guard.wait_sure(Deadline::after(SURE_WAIT)) {
            return Err(Error::OutOfTouch);
        }
        Ok(self.for_caller(Caller::here(principal, Arc::clone(guard))))
    }

    /// The same broker in somebody's hands.
    pub(crate) fn for_caller(&self, caller: Caller) -> Self {
        Self { caller, ..self.clone() }
    }

    /// In whose hands this handle is; `None` for the program's own, which may do everything.
    pub fn principal(&self) -> Option<&Principal> {
        self.caller.principal()
    }

    /// Who may do what here, to be looked at and changed at run time. What is changed holds at once, also for handles
    /// that are open, and is stored with the broker. It is about those who come by a port and those to whom the program
    /// gave [a handle of their own](Self::as_principal), never about the program itself.
    ///
    /// As long as there has never been an ACL everybody may do everything. From the first one on, what no ACL allows is
    /// denied.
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
    /// producer.send(Record::new("paid 19.90"))?;
    /// assert!(matches!(theirs.delete_topic("orders"), Err(Error::Denied { .. })));
    ///
    /// broker.acls().remove(|acl| acl.principal.name() == "shop")?;
    /// assert_eq!(producer.send(Record::new("paid 4.50")).unwrap_err().error.kind(), "denied");
    /// # Ok(())
    /// # }
    /// ```
    pub fn acls(&self) -> Acls {
        Acls::new(&self.acls, &self.caller)
    }

    /// How much may pass in a second, by principal, client and topic, to be looked at and changed at run time. What is
    /// changed holds at once, and is stored with the broker. Default: as much as does.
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
    /// producer.send(Record::new(&large))?; // once; it has to be made good
    /// let refused = producer.send(Record::new(&large)).unwrap_err();
    /// assert!(matches!(*refused.error, Error::Throttled { .. }));
    /// # Ok(())
    /// # }
    /// ```
    pub fn quotas(&self) -> Quotas {
        Quotas::new(&self.quotas, &self.caller)
    }

    /// A topic to be opened or created.
    pub fn topic(&self, name: &str) -> TopicBuilder {
        TopicBuilder::new(&self.caller, &self.registry, name)
    }

    /// A memory topic to be opened or created: typed values between threads and tasks of this process, gone with it.
    /// Its name is apart from those of topics in the directory: there may be a `ticks` of both kinds. Memory topics and
    /// queues share names. See [`memory`].
    pub fn memory_topic<T: Send + Sync + 'static>(&self, name: &str) -> memory::Builder<memory::Topic<T>> {
        memory::Builder::new(Arc::clone(&self.memory), name, self.refusal_of_memory(name))
    }

    /// A memory queue to be opened or created: each value goes to one consumer, by value. See [`memory::Queue`].
    pub fn memory_queue<T: Send + 'static>(&self, name: &str) -> memory::Builder<memory::Queue<T>> {
        memory::Builder::new(Arc::clone(&self.memory), name, self.refusal_of_memory(name))
    }

    /// Whoever has a memory topic can send and receive.
    fn refusal_of_memory(&self, name: &str) -> Option<Error> {
        let needs = [Operation::Read, Operation::Write];
        needs.iter().find_map(|operation| self.caller.check(*operation, &Resource::topic(name)).err())
    }

    /// The names of all memory topics and queues that are open, in order.
    pub fn memory_topics(&self) -> Vec<TopicName> {
        self.describable(self.memory.names())
    }

    /// The names of all topics, in order. Those that begin with two underscores are the broker's own.
    pub fn topics(&self) -> Vec<TopicName> {
        self.describable(self.registry.names())
    }

    /// Nobody hears of what they may not describe.
    fn describable(&self, mut names: Vec<TopicName>) -> Vec<TopicName> {
        names.retain(|name| self.caller.may(Operation::Describe, &Resource::topic(name.as_str())));
        names
    }

    /// Deletes a topic and all its records. When this returns it is gone, also after a power cut, and the room it took
    /// is free but for what readers still hold; a crash in between leaves it whole or gone.
    ///
    /// Whoever has it open gets [`Error::TopicDeleted`] from then on, also who is waiting; records that were not yet
    /// appended come back. A topic made anew under the name is another one, with another [id](crate::Topic::id);
    /// committed offsets are those of the old one, and do not count for it.
    ///
    /// It works on a full disk. It takes as long as it takes to remove the files: about 14 ms for each segment of 64 MiB on ext4.
    ///
    /// ```
    /// use headwater::{Broker, Record};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let mut producer = broker.topic("orders").create()?.producer()?;
    /// broker.delete_topic("orders")?;
    /// assert_eq!(producer.send(Record::new(b"late")).unwrap_err().error.kind(), "topic_deleted");
    /// assert_eq!(broker.delete_topic("orders").unwrap_err().kind(), "unknown_topic");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::InvalidName`] (the broker's own topics are not deleted), [`Error::Denied`],
    /// [`Error::Closed`].
    /// [`Error::Io`] and [`Error::StorageFull`]: the topic is there as it was; but where the disk failed in the very
    /// last step nobody knows, and the topic is closed until the next open finds it there or gone.
    pub fn delete_topic(&self, name: &str) -> Result<()> {
        self.caller.check(Operation::Delete, &Resource::topic(name))?;
        self.registry.delete(&TopicName::new_for_users(name)?)
    }

    /// Does now what is done from time to time by itself: retention, what the disk budget asks for, and compaction, in
    /// every topic, open or not. For tests, and where there are no threads. Waits until all is done, and says what was:
    /// where there are threads compaction gives way to whoever wants the cores, and may take its time.
    ///
    /// ```
    /// use headwater::{Broker, Error, Retention};
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// broker.topic("orders").retention(Retention::bytes(10 << 30)).create()?;
    /// assert_eq!(broker.housekeep()?.segments_deleted, 0); // there is nothing to let go of yet
    ///
    /// let clone = broker.clone();
    /// broker.close(std::time::Duration::from_secs(5))?;
    /// assert!(matches!(clone.housekeep(), Err(Error::Closed { .. })));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The first that any partition met, after all had their turn; [`Error::Denied`], [`Error::Closed`].
    pub fn housekeep(&self) -> Result<Housekept> {
        self.caller.check(Operation::Alter, &Resource::CLUSTER)?;
        self.registry.home().check_open()?;
        self.registry.home().housekeeper.pass()
    }

    /// Writes a consistent copy of the data directory to `target`, while the broker goes on working. Blocks until the
    /// copy is fsynced. To restore it, open it as a data directory.
    ///
    /// The copy has every record, committed offset and queue ack that was acknowledged before the call, except what
    /// retention, compaction or a deletion removed meanwhile. No committed offset is beyond the end of its log, and a
    /// transaction is either complete or not committed. [Backup and restore](crate::docs::operations#backup-and-restore)
    /// has the details.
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
    /// broker.topic("orders").create()?.producer()?.send(Record::new(b"paid 19.90"))?;
    /// broker.backup(&copy)?;
    ///
    /// let restored = Broker::open(&copy)?;
    /// assert_eq!(restored.topic("orders").open()?.offsets(0)?, 0..1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::Io`] of the kind `DirectoryNotEmpty` if `target` is not empty, and [`Error::InvalidConfig`] if it is
    ///   inside the data directory.
    /// - [`Error::StorageFull`] if less than [`min_free_bytes`](BrokerBuilder::min_free_bytes) would be left there.
    /// - [`Error::Damaged`] if a record is corrupt, unless the broker [skips damage](BrokerBuilder::on_damage).
    /// - [`Error::Unsupported`] in a cluster: one node does not hold a consistent state.
    /// - [`Error::Timeout`] if for a minute the transaction log never stood still long enough.
    /// - [`Error::Denied`] without `Alter` on the cluster; [`Error::Closed`]; [`Error::Io`].
    pub fn backup(&self, target: impl AsRef<Path>) -> Result<BackupReport> {
        self.caller.check(Operation::Alter, &Resource::CLUSTER)?;
        let home = self.registry.home();
        home.check_open()?;
        if home.is_node()? {
            return Err(backup::unsupported_in_cluster());
        }
        let backup = Backup { from: &home.fs, to: &self.backup_fs, on_damage: home.on_damage, min_free: home.min_free };
        backup.run(&home.dir, target.as_ref())
    }

    /// The directory. If a relative path was given, this is the absolute path that it meant when the broker was opened.
    pub fn data_dir(&self) -> &Path {
        &self.registry.home().dir
    }

    /// In whose name this handle acts.
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// What it keeps of who may do what, and how much.
    pub(crate) fn ledgers(&self) -> [Arc<dyn Shared>; 2] {
        [Arc::clone(&self.acls) as _, Arc::clone(&self.quotas) as _]
    }

    pub(crate) fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    pub(crate) fn all_groups(&self) -> &Arc<Groups> {
        &self.groups
    }

    pub(crate) fn memory_directory(&self) -> &memory::Directory {
        &self.memory
    }

    /// The ports that are open, as far as they are not closed meanwhile.
    pub(crate) fn ports(&self) -> Vec<(SocketAddr, Arc<dyn PortGauge>)> {
        let ports = self.ports.lock();
        ports.iter().filter_map(|(address, port)| Some((*address, port.upgrade()?))).collect()
    }

    /// There is one more.
    pub(crate) fn add_port(&self, address: SocketAddr, port: Weak<dyn PortGauge>) {
        let mut ports = self.ports.lock();
        ports.retain(|(_, port)| port.strong_count() > 0);
        ports.push((address, port));
    }

    /// Returns this broker's value of type `T`, creating it on the first call. `create` must not call this method.
    pub(crate) fn extension<T: Any + Send + Sync>(&self, create: impl FnOnce() -> T) -> Arc<T> {
        self.extensions.get_or_insert(create)
    }

    /// Returns the places where a cluster installs itself.
    pub(crate) fn cluster_hooks(&self) -> ClusterHooks<'_> {
        let home = self.registry.home();
        ClusterHooks {
            replication: &home.replication,
            producer_ids: &home.producer_ids.keeper,
            group_transport: &self.groups.carrier,
        }
    }

    /// What runs for this broker, one of each type, made by whoever comes first. It is ended when the broker
    /// is closed, or its last clone dropped: so it must hold none but a [detached](Self::detached) one.
    pub(crate) fn attached<T: Attached>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        self.services.get_or_start(make)
    }

    /// The same, if there is one.
    pub(crate) fn if_attached<T: Attached>(&self) -> Option<Arc<T>> {
        self.services.get()
    }

    /// The same broker for what is attached to it: it does not count when the last clone is looked for, and acts in the
    /// program's own name.
    pub(crate) fn detached(&self) -> Self {
        Self { services: Arc::default(), caller: Caller::default(), ..self.clone() }
    }
}

/// How far a closing has come.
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
