//! Configures a broker and opens its directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::broker::auth::authorizer::{Authorizer, Guard, GuardSpec, Strictness};
use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::quota::Limiter;
use crate::broker::backup::{Backup, BackupReport};
use crate::broker::group::Groups;
use crate::broker::handle::Broker;
use crate::broker::partition;
use crate::broker::partition::producer_state::ids::ProducerIds;
use crate::broker::state_store::acls::Rulebook;
use crate::broker::state_store::quotas::Tariff;
use crate::broker::state_store::table::Ledger;
use crate::broker::topic::context::{Home, is_members};
use crate::broker::topic::data_dir::{self, LOCK, TOPICS};
use crate::broker::topic::maintenance::Housekeeper;
use crate::broker::topic::registry::{Policy, Registry};
use crate::common::config::{COMPACTION_MEMORY_DEFAULT, OnDamage, TopicConfig};
use crate::common::error::{Error, Result};
use crate::log::Workers;
use crate::log::alert::Alerts;
use crate::platform::fs::{Disk, Fs, Simulated};
use crate::platform::sync::AtomicBool;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Clock;
use crate::platform::worker::Worker;

/// Free space that is left alone, in bytes: one segment.
const MIN_FREE_DEFAULT: u64 = 64 << 20;
/// Topics that a broker may have unless it is told otherwise.
const TOPICS_MAX_DEFAULT: usize = 10_000;
/// What clients' requests may take, in bytes; Kafka has no limit.
const REQUEST_MEMORY_DEFAULT: usize = 512 << 20;
/// What the largest of those may have that are not counted.
const REQUEST_MEMORY_MIN: usize = 64 << 10;
/// Kafka's is 5 minutes, for logs that nobody waits to see bounded.
const HOUSEKEEPING_INTERVAL_DEFAULT: Duration = Duration::from_secs(30);
/// Kafka's `offsets.retention.minutes`.
const OFFSETS_RETENTION_DEFAULT: Duration = Duration::from_secs(7 * 86_400);

impl Broker {
    /// A broker to be set up.
    pub fn builder() -> BrokerBuilder {
        BrokerBuilder {
            data_dir: None,
            fs: Arc::new(Disk),
            backup_fs: Arc::new(Disk),
            clock: Clock::system(),
            on_damage: OnDamage::default(),
            min_free: MIN_FREE_DEFAULT,
            disk_budget: None,
            housekeeping_interval: HOUSEKEEPING_INTERVAL_DEFAULT,
            offsets_retention: OFFSETS_RETENTION_DEFAULT,
            compaction_memory: COMPACTION_MEMORY_DEFAULT,
            request_memory: REQUEST_MEMORY_DEFAULT,
            policy: Policy { topics_max: TOPICS_MAX_DEFAULT, on_demand: None },
            guard: GuardSpec::default(),
            is_node: false,
        }
    }
}

/// Sets up a [`Broker`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `open`"]
pub struct BrokerBuilder {
    data_dir: Option<PathBuf>,
    fs: Arc<dyn Fs>,
    /// Where backups are written: `fs`, or the disk for a broker in memory.
    backup_fs: Arc<dyn Fs>,
    clock: Clock,
    on_damage: OnDamage,
    min_free: u64,
    disk_budget: Option<u64>,
    housekeeping_interval: Duration,
    offsets_retention: Duration,
    compaction_memory: usize,
    request_memory: usize,
    policy: Policy,
    guard: GuardSpec,
    /// It is to take part in a cluster.
    is_node: bool,
}

impl BrokerBuilder {
    /// The directory; it must be given. A relative path is resolved once, by [`open`](Self::open).
    #[doc(alias = "log.dirs")]
    pub fn data_dir(mut self, path: impl AsRef<Path>) -> Self {
        self.data_dir = Some(path.as_ref().to_path_buf());
        self
    }

    /// No directory but memory, as with [`Broker::in_memory`]: for tests that set up something else too.
    ///
    /// ```
    /// use headwater::{Broker, Timestamp, time::Clock};
    /// # fn main() -> headwater::Result<()> {
    /// let clock = Clock::manual(Timestamp(0));
    /// let broker = Broker::builder().in_memory().clock(clock.clone()).open()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn in_memory(self) -> Self {
        Self { fs: Arc::new(Simulated::memory()), ..self }.data_dir("/memory").min_free_bytes(0)
    }

    /// Another file system than the disk: one that can be crashed, for tests.
    pub fn fs(mut self, fs: impl Fs) -> Self {
        self.fs = Arc::new(fs);
        self.backup_fs = Arc::clone(&self.fs);
        self
    }

    /// Another clock than the system's.
    pub fn clock(mut self, clock: Clock) -> Self {
        self.clock = clock;
        self
    }

    /// What to do about stored bytes that are not what was written. Default: [`OnDamage::Refuse`].
    pub fn on_damage(mut self, on_damage: OnDamage) -> Self {
        self.on_damage = on_damage;
        self
    }

    /// Bytes of the file system that are left free: an append that would need them is refused with
    /// [`Error::StorageFull`]. Default: 64 MiB.
    pub fn min_free_bytes(mut self, bytes: u64) -> Self {
        self.min_free = bytes;
        self
    }

    /// What the files of all topics together may take on the disk. Default: what the disk has.
    ///
    /// Once seven eighths of it are in use, housekeeping deletes spare files, and then old segments before their retention
    /// ends: the oldest first, of the topics with the lowest [`disk_priority`](TopicConfig::disk_priority). It takes only
    /// from topics that have a [`Retention`](crate::Retention) limit and whose policy is not
    /// [`CleanupPolicy::Compact`](crate::CleanupPolicy::Compact), and never from a partition's active segment. A topic that
    /// keeps its records for ever, or [until they are consumed](crate::Retention::until_consumed), keeps them. When nothing
    /// more may be deleted and the budget is spent, appends fail with [`Error::StorageFull`], which names it. A producer that
    /// is faster than the disk can delete may get that error too, and succeeds if it tries again.
    ///
    /// So that a spent budget can be freed again, commits and the broker's other internal topics are never rejected for it.
    /// In a cluster the node that receives a send rejects it, and replicas of a topic that is kept until it is consumed may
    /// exceed their budget for batches that are already committed. Give all nodes the same budget.
    ///
    /// Blocks count, not lengths: also those of files that were prepared to become segments, about two a partition that
    /// is written to. Opening and each round of housekeeping look at every file for that, some microseconds each.
    ///
    /// ```
    /// use headwater::{Broker, Record, Retention, fs::Simulated};
    /// # fn main() -> headwater::Result<()> {
    /// let builder = Broker::builder().fs(Simulated::new(1)).data_dir("/data").min_free_bytes(0);
    /// let broker = builder.disk_budget(1 << 20).open()?;
    /// let small = || broker.topic("events").segment_bytes(64 << 10);
    /// let events = small().retention(Retention::bytes(10 << 30)).create()?;
    /// let mut producer = events.producer()?;
    /// let value = [0; 10_000];
    /// while producer.send(Record::new(&value)).is_ok() {} // no threads on this file system: nobody makes room
    /// let refused = producer.send(Record::new(&value)).unwrap_err();
    /// assert!(refused.error.is_full() && refused.to_string().contains("disk budget of 1048576 bytes"));
    ///
    /// assert!(broker.housekeep()?.segments_deleted > 0);
    /// producer.send(Record::new(&value))?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn disk_budget(mut self, bytes: u64) -> Self {
        self.disk_budget = Some(bytes);
        self
    }

    /// How long what a group has committed is kept after its last commit, once nobody reads for it. At least sixteen
    /// housekeeping intervals, so that no group in use is taken for one that is not; default: 7 days.
    #[doc(alias = "offsets.retention.minutes")]
    pub fn offsets_retention(mut self, retention: Duration) -> Self {
        self.offsets_retention = retention;
        self
    }

    /// How much memory a compaction may take for the keys that it looks at together, in bytes: 32 for each. With more
    /// keys it takes several passes over the partition. It is taken while a compaction runs, by one at a time. 24 KiB
    /// at least, whatever is given; default 128 MiB.
    #[doc(alias = "log.cleaner.dedupe.buffer.size")]
    pub fn compaction_memory(mut self, bytes: usize) -> Self {
        self.compaction_memory = bytes;
        self
    }

    /// How much memory requests of clients may take that have come or are coming, and answers that are on their way: of
    /// all [ports](Broker::port) together, in bytes. Where there is no room, nothing more is read from the connection until
    /// there is, for half a minute at most; what has up to 64 KiB always has it. An eighth is for short ones: no request may be
    /// longer than the rest. 64 KiB at least, whatever is given; default: 512 MiB.
    #[cfg(feature = "network")]
    #[doc(alias = "queued.max.request.bytes")]
    pub fn request_memory(mut self, bytes: usize) -> Self {
        self.request_memory = bytes.max(REQUEST_MEMORY_MIN);
        self
    }

    /// How often retention, compaction, the disk budget and the expiry of committed offsets are applied, to all topics,
    /// whether or not the program has opened them. At least 1 ms; default 30 s.
    ///
    /// The first pass after a restart comes after a sixth of the interval. A short
    /// [`max_compaction_lag`](TopicConfig::max_compaction_lag) makes passes up to thirty times as frequent. Once the last
    /// `Broker` handle is dropped, only topics that are still in use are served.
    #[doc(alias = "log.retention.check.interval.ms")]
    pub fn housekeeping_interval(mut self, interval: Duration) -> Self {
        self.housekeeping_interval = interval;
        self
    }

    /// How many topics there may be; one more is refused with [`Error::TooManyTopics`]. The broker's own, and those in
    /// memory, do not count. Default: 10,000.
    pub fn max_topics(mut self, topics: usize) -> Self {
        self.policy.topics_max = topics;
        self
    }

    /// Has a topic made, with these settings, when a consumer asks by name for one that is not there. Default: it is
    /// refused with [`Error::UnknownTopic`], since a name that was misspelt would make a topic, too.
    ///
    /// ```
    /// use headwater::{Broker, Start, TopicConfig, fs::Simulated};
    /// # fn main() -> headwater::Result<()> {
    /// let builder = Broker::builder().fs(Simulated::memory()).data_dir("/data").min_free_bytes(0);
    /// let broker = builder.create_topics_on_demand(TopicConfig::default()).max_topics(1).open()?;
    /// broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// assert_eq!(broker.topic("orders").open()?.config().partitions, 1);
    ///
    /// let second = broker.consumer("billing", Start::Earliest).topics(["ordres"]).build();
    /// assert_eq!(second.unwrap_err().kind(), "too_many_topics");
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "auto.create.topics.enable")]
    pub fn create_topics_on_demand(mut self, config: TopicConfig) -> Self {
        self.policy.on_demand = Some(config);
        self
    }

    /// Who may do everything, whatever the ACLs or the authorizer say: so nobody can lock everybody out. The program
    /// itself always may. Default: nobody else.
    #[doc(alias = "super.users")]
    pub fn super_users(mut self, principals: impl IntoIterator<Item = Principal>) -> Self {
        self.guard.super_users.extend(principals);
        self
    }

    /// Denies what no [ACL](crate::Acl) allows from the start. Default: as soon as there has been an ACL; until then
    /// everybody may do everything.
    #[doc(alias = "allow.everyone.if.no.acl.found")]
    pub fn deny_by_default(mut self) -> Self {
        self.guard.strictness = Strictness::FromTheStart;
        self
    }

    /// Asks this one who may do what, and no ACLs. Default: the ACLs.
    #[doc(alias = "authorizer.class.name")]
    pub fn authorizer(mut self, authorizer: impl Authorizer) -> Self {
        self.guard.authorizer = Some(Arc::new(authorizer));
        self
    }

    /// Lets the directory be that of a cluster's member: whoever opens it goes on as a node.
    pub(crate) fn for_node(mut self) -> Self {
        self.is_node = true;
        self
    }

    /// Backs up the data directory without opening it, as [`Broker::backup`] does. The directory may be in use by a
    /// broker in another process; it is only read. [`on_damage`](Self::on_damage) and
    /// [`min_free_bytes`](Self::min_free_bytes) apply.
    ///
    /// ```
    /// use headwater::Broker;
    /// # fn main() -> headwater::Result<()> {
    /// # let dir = tempfile::tempdir().expect("a directory");
    /// # let (data, copy) = (dir.path().join("data"), dir.path().join("copy"));
    /// # Broker::open(&data)?.topic("orders").create()?;
    /// let report = Broker::builder().data_dir(data).backup(copy)?;
    /// assert_eq!(report.topics, 1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Broker::backup`], and [`Error::NotADataDirectory`] if no broker could open the directory.
    pub fn backup(self, target: impl AsRef<Path>) -> Result<BackupReport> {
        let Self { data_dir, fs, backup_fs, on_damage, min_free, .. } = self;
        let source = absolute_dir(&*fs, data_dir)?;
        Backup { from: &fs, to: &backup_fs, on_damage, min_free }.run(&source, target.as_ref())
    }

    /// Opens the broker.
    ///
    /// # Errors
    /// As [`Broker::open`], and [`Error::InvalidConfig`] if no directory was given.
    pub fn open(self) -> Result<Broker> {
        let Self {
            data_dir,
            fs,
            backup_fs,
            clock,
            on_damage,
            min_free,
            disk_budget,
            housekeeping_interval,
            offsets_retention,
            compaction_memory,
            request_memory,
            policy,
            guard,
            is_node,
        } = self;
        let dir = absolute_dir(&*fs, data_dir)?;
        if offsets_retention < 16 * housekeeping_interval {
            return Err(Error::InvalidConfig {
                setting: "offsets.retention.minutes",
                value: format!("{offsets_retention:?}"),
                limit: format!("at least sixteen housekeeping intervals of {housekeeping_interval:?} are allowed"),
            });
        }
        if housekeeping_interval < Duration::from_millis(1) {
            return Err(Error::InvalidConfig {
                setting: "log.retention.check.interval.ms",
                value: "0".into(),
                limit: "at least 1 is allowed".into(),
            });
        }
        data_dir::check_not_foreign(&*fs, &dir)?;
        // What is written alone in a member's directory, the others do not have.
        if !is_node && is_members(&*fs, &dir)? {
            return Err(Error::MemberDirectory { path: dir });
        }
        let make = |path: &Path| fs.create_dir(path).map_err(|e| Error::io("create", path, e));
        make(&dir)?;
        crate::storage::mmap::watch_forks();
        let lock = lock(&*fs, &dir)?;
        let meta = data_dir::check(&fs, &dir)?;
        make(&dir.join(TOPICS))?;
        data_dir::sync_names(&*fs, &dir)?;
        let housekeeper = Housekeeper::new(
            Arc::clone(&fs),
            &dir,
            clock.clone(),
            housekeeping_interval,
            disk_budget,
            compaction_memory,
        );
        let limiter = Arc::new(Limiter::new(clock.clone()));
        let watcher: Weak<Limiter> = Arc::downgrade(&limiter);
        clock.watch(watcher);
        let home = Arc::new(Home {
            meta,
            housekeeper,
            alerts: Arc::new(Alerts::new()),
            producer_ids: ProducerIds::new(Arc::clone(&fs), dir.clone()),
            replication: OnceLock::new(),
            transaction_coordinator: OnceLock::new(),
            fs,
            dir,
            clock,
            on_damage,
            min_free,
            request_memory,
            guard: Arc::new(Guard::new(guard)),
            limiter,
            workers: Workers::new(),
            lingerer: Arc::new(partition::linger::lingerer()),
            closer: Worker::new("headwater-close", |close: Box<dyn FnOnce() + Send>| close()),
            is_closed: AtomicBool::new(false),
            lock: Mutex::new(Some(lock)),
        });
        let registry = Arc::new(Registry::new(home, policy));
        let rulebook = Rulebook(Arc::clone(&registry.home().guard));
        let acls = Arc::new(Ledger::open(Arc::clone(&registry), rulebook)?);
        let tariff = Tariff(Arc::clone(&registry.home().limiter));
        let quotas = Arc::new(Ledger::open(Arc::clone(&registry), tariff)?);
        let groups = Arc::new(Groups::new(Arc::clone(&registry), offsets_retention));
        let broker = Broker {
            caller: Caller::default(),
            registry,
            acls,
            quotas,
            groups,
            memory: Arc::default(),
            extensions: Arc::default(),
            closing: Arc::default(),
            ports: Arc::default(),
            services: Arc::default(),
            backup_fs,
        };
        #[cfg(feature = "network")]
        broker.start_transaction_coordinator(is_node);
        broker.resume_housekeeping(is_node);
        Ok(broker)
    }
}

/// Returns the data directory as a path that stays valid when the process changes its working directory.
fn absolute_dir(fs: &dyn Fs, dir: Option<PathBuf>) -> Result<PathBuf> {
    let dir = dir.filter(|dir| !dir.as_os_str().is_empty()).ok_or_else(|| Error::InvalidConfig {
        setting: "log.dirs",
        value: "nothing".into(),
        limit: "a data directory must be given; Broker::in_memory needs none".into(),
    })?;
    if dir.is_absolute() { Ok(dir) } else { fs.resolve(&dir).map_err(|e| Error::io("resolve", &dir, e)) }
}

/// Takes the directory's lock, which dies with the process.
fn lock(fs: &dyn Fs, dir: &Path) -> Result<Arc<dyn crate::platform::fs::File>> {
    let path = dir.join(LOCK);
    let file = match fs.lock(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            return Err(Error::Locked { path: dir.into(), holder: holder(fs, &path) });
        }
        Err(error) => return Err(Error::io("lock", &path, error)),
    };
    // For whoever is refused; nothing depends on it.
    let line = format!("{:<11}\n", std::process::id());
    let _ = file.write_at(line.as_bytes(), 0);
    Ok(file)
}

fn holder(fs: &dyn Fs, path: &Path) -> Option<u32> {
    let mut bytes = [0; 11];
    let read = fs.open_read(path).ok()?.read_at(&mut bytes, 0).ok()?;
    std::str::from_utf8(&bytes[..read]).ok()?.trim().parse().ok()
}
