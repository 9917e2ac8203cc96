//! Configures a broker and opens its directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::alert::{Alert, Alerts};
use crate::broker::atomic::redo_log::RedoLog;
use crate::broker::auth::authorizer::{AccessControl, AccessControlConfig, Authorizer, Strictness};
use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::quota::QuotaManager;
use crate::broker::backup::{Backup, BackupReport};
use crate::broker::extensions::UpperServices;
use crate::broker::group::GroupCoordinator;
use crate::broker::handle::Broker;
use crate::broker::loader::RedoService;
use crate::broker::partition::producer_state::ids::ProducerIds;
use crate::broker::state_store::acls::AclTable;
use crate::broker::state_store::config_table::ConfigTable;
use crate::broker::state_store::quotas::QuotaTable;
use crate::broker::state_store::table::StateStore;
use crate::broker::topic::context::{BrokerContext, is_node_dir};
use crate::broker::topic::data_dir::{self, LOCK, TOPICS};
use crate::broker::topic::maintenance::Maintenance;
use crate::broker::topic::metadata::MetadataStore;
use crate::broker::topic::registry::{Policy, Registry};
use crate::broker::topic::takeover;
use crate::common::config::{OnCorruption, TopicConfig};
use crate::common::error::{Error, Result};
use crate::log::Workers;
use crate::log::shared_log::SharedLog;
use crate::log::shared_log::files::WalSpec;
use crate::platform::blocking::Threads;
use crate::platform::fs::adapter::{adapt, for_reading};
use crate::platform::fs::{Disk, Fs, Simulated, has_lost_name};
use crate::platform::parallel::Parallel;
use crate::platform::sync::AtomicBool;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Clock;
use crate::platform::timer::Timers;
use crate::platform::worker::Worker;
use crate::storage::activity::writer::ActivityWriter;

/// The default of [`BrokerBuilder::queue_state_limit`].
const QUEUE_STATE_LIMIT_DEFAULT: usize = 20_000_000;
/// Default free space that the broker leaves on the file system, in bytes.
const MIN_FREE_DEFAULT: u64 = 64 << 20;
/// The default free space is at most one in this many bytes of the file system.
const MIN_FREE_SHARE: u64 = 16;
/// Default limit on the number of topics.
const TOPICS_MAX_DEFAULT: usize = 10_000;
/// Smallest memory limit for client requests. Requests up to this size do not count against the limit.
#[cfg(feature = "listener")]
const REQUEST_MEMORY_MIN: usize = 64 << 10;
/// Default housekeeping interval. It is shorter than Kafka's 5 minutes, so that size limits take effect promptly.
const HOUSEKEEPING_INTERVAL_DEFAULT: Duration = Duration::from_secs(30);

impl Broker {
    /// Returns a builder with the default settings.
    pub fn builder() -> BrokerBuilder {
        BrokerBuilder {
            data_dir: None,
            fs: Arc::new(Disk),
            backup_fs: Arc::new(Disk),
            clock: Clock::system(),
            on_damage: OnCorruption::default(),
            min_free: None,
            queue_state_limit: QUEUE_STATE_LIMIT_DEFAULT,
            disk_budget: None,
            housekeeping_interval: HOUSEKEEPING_INTERVAL_DEFAULT,
            offsets_retention: None,
            compaction_memory: None,
            request_memory: None,
            policy: Policy {
                topics_max: TOPICS_MAX_DEFAULT,
                topic_defaults: TopicConfig::default(),
                creates_on_demand: false,
            },
            guard: AccessControlConfig::default(),
            is_node: false,
            is_in_memory: false,
            never_blocks: false,
            declines_stores: false,
            is_backup: false,
            may_take_over: true,
        }
    }
}

/// Sets up a [`Broker`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `open`"]
pub struct BrokerBuilder {
    data_dir: Option<PathBuf>,
    fs: Arc<dyn Fs>,
    /// File system to which backups are written: the broker's own file system, or the real disk for an in-memory
    /// broker.
    backup_fs: Arc<dyn Fs>,
    clock: Clock,
    on_damage: OnCorruption,
    /// The free space to leave, or `None` for a default that suits the file system.
    min_free: Option<u64>,
    disk_budget: Option<u64>,
    housekeeping_interval: Duration,
    offsets_retention: Option<Duration>,
    compaction_memory: Option<usize>,
    request_memory: Option<usize>,
    queue_state_limit: usize,
    policy: Policy,
    guard: AccessControlConfig,
    /// Whether the broker will run as a cluster node.
    is_node: bool,
    is_in_memory: bool,
    /// Whether nothing is stored through a memory map.
    declines_stores: bool,
    /// Whether no call waits for a device or another host, so that async calls need no other thread.
    never_blocks: bool,
    /// Whether the directory is the empty target of a backup, which is marked as unfinished.
    is_backup: bool,
    may_take_over: bool,
}

impl BrokerBuilder {
    /// Sets the data directory, which is required. [`open`](Self::open) resolves a relative path once.
    #[doc(alias = "log.dirs")]
    pub fn data_dir(mut self, path: impl AsRef<Path>) -> Self {
        self.data_dir = Some(path.as_ref().to_path_buf());
        self
    }

    /// Keeps all data in memory, like [`Broker::in_memory`]. Use this in tests that also need other settings.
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
        let fs = Arc::new(Simulated::private());
        Self { fs, never_blocks: true, is_in_memory: true, ..self }.data_dir("/memory").min_free_bytes(0)
    }

    /// Sets whether the broker may install a handler for `SIGBUS` on Linux. Default: `true`.
    ///
    /// Small batches are stored through a memory map, where a failing disk raises that signal. The handler turns it into an
    /// error. It is installed before the first such store, keeps the flags of the application's handler, and passes every other
    /// `SIGBUS` on to it. On XFS and btrfs a full disk raises the signal too, so there the broker uses the map only while its handler
    /// is the installed one. With `false`, the broker writes only with system calls. That is as safe, but slower for small
    /// batches with [`Acks::Appended`](crate::Acks::Appended).
    pub fn signal_handler(mut self, is_allowed: bool) -> Self {
        self.declines_stores = !is_allowed;
        self
    }

    /// Keeps the topic list of a broker on another host in memory.
    #[cfg(feature = "client")]
    pub(crate) fn for_remote(self) -> Self {
        Self { declines_stores: false, never_blocks: false, ..self.in_memory() }.max_topics(usize::MAX)
    }

    pub(super) fn threads(&self) -> Threads {
        if self.never_blocks { Threads::INLINE } else { Threads::ALLOWED }
    }

    /// Replaces the real disk with another file system, such as a simulated one that tests can crash.
    pub fn fs(mut self, fs: impl Fs) -> Self {
        self.fs = Arc::new(fs);
        self.backup_fs = Arc::clone(&self.fs);
        self.never_blocks = false;
        self
    }

    /// Replaces the system clock, for example with a manual clock in tests.
    pub fn clock(mut self, clock: Clock) -> Self {
        self.clock = clock;
        self
    }

    /// Sets how the broker handles corrupt stored data. Default: [`OnCorruption::Refuse`].
    pub fn on_corruption(mut self, on_damage: OnCorruption) -> Self {
        self.on_damage = on_damage;
        self
    }

    /// Sets how many bytes must stay free on the file system. An append that would leave less fails with
    /// [`Error::StorageFull`]. Default: 64 MiB, or a sixteenth of the file system's size if that is less. Acks and offset commits
    /// may use this space, because they free records.
    ///
    /// A send that finds no space first deletes what retention and the disk budget allow, and is rejected only if that
    /// is not enough. So sends keep succeeding if the `retention.bytes` of all partitions, plus two segments each, fit
    /// on the disk. On a cluster node, and for records that only [`until_consumed`](crate::Retention::until_consumed)
    /// releases, the send is rejected, housekeeping starts at once, and a retry succeeds.
    ///
    /// The default [segment size](TopicConfig::segment_bytes) adapts to a small disk too. It is then rounded down to a
    /// power of two, and is at least 64 KiB. Creating partitions does not check the reserve.
    pub fn min_free_bytes(mut self, bytes: u64) -> Self {
        self.min_free = Some(bytes);
        self
    }

    /// Limits the memory of a [`Queue`](crate::Queue): the number of waiting jobs and job IDs that it keeps for each of its
    /// topics. A waiting job, a retry and an ID take about 25 bytes each.
    /// Default: 20,000,000, and at least 1.
    ///
    /// The queue raises [`Alert::QueueProblem`] at 80% of the limit. At the limit, a new job
    /// with an ID or a future due time becomes a dead letter with the reason `state-limit`, and a redrive brings it back
    /// with its due time. Without a dead-letter topic, takes fail at that job until there is room. Retries are never
    /// refused, but a partition with that many reads no new jobs.
    pub fn queue_state_limit(mut self, entries: usize) -> Self {
        self.queue_state_limit = entries.max(1);
        self
    }

    /// Limits the total disk space of all topics, in bytes. Default: no limit.
    ///
    /// Once seven eighths of the budget are in use, housekeeping deletes preallocated segments, and then old segments
    /// before their retention ends. It starts with the oldest segments of the topics with the lowest
    /// [`disk_priority`](TopicConfig::disk_priority). It deletes only from topics that have a
    /// [`Retention`](crate::Retention) limit and whose policy is not
    /// [`CleanupPolicy::Compact`](crate::CleanupPolicy::Compact), and never deletes an active segment. A topic that
    /// retains its records forever, or [until they are consumed](crate::Retention::until_consumed), loses none. When
    /// the budget is exhausted and nothing more can be deleted, appends fail with an [`Error::StorageFull`] that names
    /// the budget. A producer that writes faster than housekeeping deletes waits for the deletion. In a cluster it may get
    /// that error instead, and succeeds on a retry.
    ///
    /// Offset commits and writes to other internal topics are exempt, so that an exhausted budget can be freed again.
    /// In a cluster, the node that receives a send enforces the budget. Replicas of a topic that is retained until
    /// consumed may exceed their budget for batches that are already committed. Give all nodes the same budget.
    ///
    /// The budget covers all files of the broker, and counts allocated blocks, not file lengths. That includes preallocated
    /// segments (up to two for a partition that fills segments quickly), the shared write-ahead log (at most a sixteenth of
    /// the budget), a node's Raft log, and the copies in `quarantine/`, which are made even if they exceed it. To measure
    /// usage, the broker stats every file when it opens and in each housekeeping pass, which takes a few microseconds per
    /// file. Small files, such as indexes, count only from then on.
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
    /// while producer.produce(Record::new(&value)).is_ok() {} // this file system runs no background housekeeping
    /// let refused = producer.produce(Record::new(&value)).unwrap_err();
    /// assert!(refused.is_full() && refused.to_string().contains("disk budget of 1048576 bytes"));
    ///
    /// assert!(broker.housekeep()?.segments_deleted > 0);
    /// producer.produce(Record::new(&value))?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn disk_budget(mut self, bytes: u64) -> Self {
        self.disk_budget = Some(bytes);
        self
    }

    /// Sets how long a group's committed offsets are kept after its last commit, once the group has no members.
    /// Default: as long as their topic.
    ///
    /// The value applies to the groups of all clients. Only pipelines and groups with an offset in an
    /// [`until_consumed`](crate::Retention::until_consumed) topic never expire.
    ///
    /// The value must be at least 16 housekeeping intervals, so that an active group is never mistaken for an idle one.
    /// Offsets can outlast it by an eighth of the value that applied when their group was last active.
    #[doc(alias = "offsets.retention.minutes")]
    pub fn offsets_retention(mut self, retention: Duration) -> Self {
        self.offsets_retention = Some(retention);
        self
    }

    /// Sets the memory for compaction's key map, in bytes. Default: 128 MiB, or an eighth of the process's cgroup
    /// memory limit if that is less. Values below 24 KiB are raised to 24 KiB.
    ///
    /// Each key takes 32 bytes. If a partition has more keys than fit, compaction makes several passes over it. The
    /// memory is allocated only while a compaction runs, and only one runs at a time.
    #[doc(alias = "log.cleaner.dedupe.buffer.size")]
    pub fn compaction_memory(mut self, bytes: usize) -> Self {
        self.compaction_memory = Some(bytes);
        self
    }

    /// Limits the memory for in-flight client requests and responses across all [listeners](Broker::port), in bytes.
    /// Default: 512 MiB, or a quarter of the process's cgroup memory limit if that is less. Values below 64 KiB are
    /// raised to 64 KiB.
    ///
    /// At the limit, the broker stops reading from a connection until memory is free (backpressure), for at most 30
    /// seconds. Requests of up to 64 KiB never wait. An eighth of the memory is reserved for small requests, so no
    /// request may be larger than the other seven eighths.
    ///
    /// Handlers get a quarter as much again for what they decode and build. A request that needs more than that is
    /// handled alone.
    #[cfg(feature = "listener")]
    #[doc(alias = "queued.max.request.bytes")]
    pub fn request_memory(mut self, bytes: usize) -> Self {
        self.request_memory = Some(bytes.max(REQUEST_MEMORY_MIN));
        self
    }

    /// Sets how often the broker applies retention, compaction, the disk budget and the expiry of committed offsets.
    /// This covers all topics, even those that the application has not opened. Minimum: 1 ms. Default: 30 s.
    ///
    /// The first pass after a restart runs after a sixth of the interval. If a process ends sooner and the last pass is
    /// an interval ago, closing or dropping the broker runs one, for at most 5 s. A short
    /// [`max_compaction_lag`](TopicConfig::max_compaction_lag) makes passes up to thirty times as frequent. Once the
    /// last `Broker` handle is dropped, topics that are no longer in use may get no housekeeping.
    #[doc(alias = "log.retention.check.interval.ms")]
    pub fn housekeeping_interval(mut self, interval: Duration) -> Self {
        self.housekeeping_interval = interval;
        self
    }

    /// Limits the number of topics. Creating one more fails with [`Error::TooManyTopics`]. Internal topics and memory
    /// topics do not count. Default: 10,000.
    pub fn max_topics(mut self, topics: usize) -> Self {
        self.policy.topics_max = topics;
        self
    }

    /// Creates a topic with `config` when a consumer subscribes by name to a topic that does not exist. By default the
    /// subscription fails with [`Error::UnknownTopic`], so that a misspelled name does not create a topic.
    ///
    /// ```
    /// use headwater::{Broker, Start, TopicConfig, fs::Simulated};
    /// # fn main() -> headwater::Result<()> {
    /// let builder = Broker::builder().fs(Simulated::memory()).data_dir("/data").min_free_bytes(0);
    /// let broker = builder.create_topics_on_demand(TopicConfig::default()).max_topics(1).open()?;
    /// broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// assert_eq!(broker.topic("orders").open()?.config()?.partitions, 1);
    ///
    /// let second = broker.consumer("billing", Start::Earliest).topics(["ordres"]).build();
    /// assert_eq!(second.unwrap_err().kind(), "too_many_topics");
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "auto.create.topics.enable")]
    pub fn create_topics_on_demand(mut self, config: TopicConfig) -> Self {
        self.policy.creates_on_demand = true;
        self.topic_defaults(config)
    }

    /// Sets the defaults of the topics that Kafka clients create, without turning auto-creation on. It replaces the
    /// configuration of [`create_topics_on_demand`](Self::create_topics_on_demand), and the other way round.
    ///
    /// A topic that was created from defaults follows these in every setting that is not its own, from the open on. A broker
    /// that is opened without defaults changes no topic. [`Broker::topic`] does not use them.
    pub fn topic_defaults(mut self, config: TopicConfig) -> Self {
        self.policy.topic_defaults = config.into_defaults();
        self
    }

    /// Adds principals that bypass the ACLs and the authorizer, so that a bad ACL cannot lock out the operators. The
    /// application itself always has full access. Default: none.
    #[doc(alias = "super.users")]
    pub fn super_users(mut self, principals: impl IntoIterator<Item = Principal>) -> Self {
        self.guard.super_users.extend(principals);
        self
    }

    /// Denies every operation that no [ACL](crate::Acl) allows, even before the first ACL exists. By default, all
    /// operations are allowed until the first ACL is added.
    #[doc(alias = "allow.everyone.if.no.acl.found")]
    pub fn deny_by_default(mut self) -> Self {
        self.guard.strictness = Strictness::FromTheStart;
        self
    }

    /// Allows every operation on a resource that no [ACL](crate::Acl) matches, and enforces the ACLs on the others, as
    /// Kafka does with `allow.everyone.if.no.acl.found=true`. Changing ACLs or users still needs a super user, or an
    /// ACL that allows it. Of this method and [`deny_by_default`](Self::deny_by_default), the last call
    /// applies. It is not stored, so set it at every start and on every node of a cluster.
    #[doc(alias = "allow.everyone.if.no.acl.found")]
    pub fn allow_if_no_acl_found(mut self) -> Self {
        self.guard.strictness = Strictness::PerResource;
        self
    }

    /// Uses a custom authorizer for all access decisions. The ACLs are then ignored.
    #[doc(alias = "authorizer.class.name")]
    pub fn authorizer(mut self, authorizer: impl Authorizer) -> Self {
        self.guard.authorizer = Some(Arc::new(authorizer));
        self
    }

    /// Allows opening a cluster node's data directory. The caller must then start the broker as a node.
    #[cfg(feature = "network")]
    pub(crate) fn for_node(mut self) -> Self {
        self.is_node = true;
        self.never_blocks = false;
        self
    }

    /// Makes `open` fail where it would fence a broker that the lock does not exclude, and that may still be running.
    #[doc(hidden)]
    pub fn without_takeover(self) -> Self {
        Self { may_take_over: false, ..self }
    }

    /// Sets up the broker that writes a cluster's backup into an empty directory on `fs`.
    #[cfg(feature = "network")]
    pub(crate) fn for_backup(self, fs: Arc<dyn Fs>, min_free: Option<u64>) -> Self {
        // The application may have declined the signal handler.
        Self { fs, min_free, declines_stores: true, is_backup: true, ..self }
    }

    /// Backs up the data directory like [`Broker::backup`], but without opening it. The directory is only read, so a
    /// broker in another process may be using it. [`on_corruption`](Self::on_corruption) and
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
    /// The errors of [`Broker::backup`], and [`Error::NotADataDirectory`] if the source is not a valid data directory.
    pub fn backup(self, target: impl AsRef<Path>) -> Result<BackupReport> {
        let Self { data_dir, fs, backup_fs, on_damage, min_free, .. } = self;
        let source = absolute_dir(&*fs, data_dir)?;
        let min_free = min_free.unwrap_or_else(|| default_min_free(backup_fs.total_space(target.as_ref())));
        Backup { from: &for_reading(fs), to: &backup_fs, on_damage, min_free, redo: None }.run(&source, target.as_ref())
    }

    /// Opens the broker.
    ///
    /// # Errors
    /// The errors of [`Broker::open`], and [`Error::InvalidConfig`] if no directory was set or a setting is out of range.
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
            queue_state_limit,
            policy,
            guard,
            is_node,
            is_in_memory,
            declines_stores,
            never_blocks,
            is_backup,
            may_take_over,
        } = self;
        let fs = adapt(fs, declines_stores);
        let threads = if never_blocks || fs.never_blocks() { Threads::INLINE } else { Threads::ALLOWED };
        let dir = absolute_dir(&*fs, data_dir)?;
        if let Some(retention) =
            offsets_retention.filter(|retention| *retention < housekeeping_interval.saturating_mul(16))
        {
            return Err(Error::InvalidConfig {
                setting: "offsets.retention.minutes",
                value: format!("{retention:?}"),
                limit: format!(
                    "it must be at least sixteen housekeeping intervals of {housekeeping_interval:?}; raise it, or lower log.retention.check.interval.ms"
                ),
            });
        }
        if housekeeping_interval < Duration::from_millis(1) {
            return Err(Error::InvalidConfig {
                setting: "log.retention.check.interval.ms",
                value: "0".into(),
                limit: "it must be at least 1".into(),
            });
        }
        data_dir::check_not_foreign(&*fs, &dir)?;
        // A standalone broker's writes to a node's directory would not reach the other nodes, and the replicas would
        // diverge.
        if !is_node && is_node_dir(&*fs, &dir)? {
            return Err(Error::MemberDirectory { path: dir });
        }
        fs.create_dir(&dir).map_err(|e| Error::io("create", &dir, e))?;
        crate::storage::mmap::watch_forks();
        let mut takeover_warning = None;
        let mut on_takeover = || takeover_warning = takeover::detach_files(&fs, &dir);
        let lock = lock(&*fs, &dir, may_take_over.then_some(&mut on_takeover))?;
        let meta =
            if is_backup { MetadataStore::open(Arc::clone(&fs), dir.clone()) } else { data_dir::check(&fs, &dir) }?;
        // Queues keep copies of records, which this build could not erase with their topics.
        if !cfg!(feature = "queues") && meta.topics().into_iter().any(|(name, _)| name.belongs_to_queues()) {
            let what = format!("{} has queues or durable channels; build with the feature `queues`", dir.display());
            return Err(Error::Unsupported { what });
        }
        let topics = dir.join(TOPICS);
        fs.create_subdir(&topics).map_err(|e| Error::io("create", &topics, e))?;
        lock.lock_sibling(&topics).map_err(|error| lock_error(&*fs, &dir, &topics, error))?;
        let restricted = fs.restrict_access(&dir, data_dir::is_own_name);
        if !is_node {
            meta.begin_leader_epoch(clock.now());
        }
        data_dir::sync_names(&*fs, &dir)?;
        meta.sync_appended()?;
        let disk_size = fs.total_space(&dir);
        let min_free = min_free.unwrap_or_else(|| default_min_free(disk_size));
        let maintenance = Maintenance::new(
            Arc::clone(&fs),
            &dir,
            clock.clone(),
            housekeeping_interval,
            disk_budget,
            disk_size.map(|size| size.saturating_sub(min_free)),
            compaction_memory,
        );
        // Maintenance compares the node's own time with that of the majority.
        let clock = if is_node { clock.correctable() } else { clock };
        let limiter = Arc::new(QuotaManager::new(clock.clone()));
        let watcher: Weak<QuotaManager> = Arc::downgrade(&limiter);
        clock.watch(watcher);
        let (alerts, partitions) = (Arc::new(Alerts::new()), meta.partition_counts());
        if let Some(warning) = takeover_warning {
            alerts.raise_and_retain(warning);
        }
        if let Err(error) = restricted {
            let reason = format!("other users can read the files ({error}); give them to the broker's user");
            alerts.raise_and_retain(Alert::StorageWarning { path: dir.clone(), reason });
        }
        if !fs.can_sync_dir(&dir) {
            let reason = "the directory cannot be fsynced, so a power loss can take new files with their acknowledged \
                          records; use a local file system";
            alerts.raise_and_retain(Alert::StorageWarning { path: dir.clone(), reason: reason.into() });
        }
        let (budget, parallel) = (Arc::clone(maintenance.budget()), Arc::new(Parallel::new(&*fs)));
        let wal = WalSpec {
            fs: Arc::clone(&fs),
            dir: dir.clone(),
            min_free,
            budget,
            clock: clock.clone(),
            parallel: Arc::clone(&parallel),
        };
        let wal = SharedLog::open(wal, &alerts, &partitions)?;
        let activity = ActivityWriter::open(&fs, &dir, min_free, disk_budget);
        let timers = Timers::new(threads.on(&*fs));
        let context = Arc::new(BrokerContext {
            meta,
            maintenance,
            alerts,
            producer_ids: ProducerIds::new(Arc::clone(&fs), dir.clone()),
            role: OnceLock::new(),
            first_remote_worker: OnceLock::new(),
            knowledge: Default::default(),
            transaction_coordinator: OnceLock::new(),
            parallel,
            dirs: Mutex::default(),
            refused: Default::default(),
            linger_timer: Arc::new(timers.create("headwater-linger", &Clock::system())),
            unseen_errors: Arc::default(),
            wake_timer: Arc::new(timers.create("headwater-wake", &clock)),
            timers,
            fs,
            dir,
            clock,
            on_damage,
            min_free,
            request_memory,
            queue_state_limit,
            guard: Arc::new(AccessControl::new(guard)),
            limiter,
            workers: Workers::with_wal(wal, !is_node && !is_in_memory && !is_backup, activity, threads),
            closer: Worker::new("headwater-close", |close: Box<dyn FnOnce() + Send>| close()),
            opener: Worker::new("headwater-open", |open: Box<dyn FnOnce() + Send>| open()),
            is_closed: AtomicBool::new(false),
            lock_id: lock.id(),
            lock: Mutex::new(Some(lock)),
        });
        // An earlier process may have died before it fsynced a partition directory that it had created or removed.
        context.sync_topics_dir()?;
        let registry = Arc::new(Registry::new(context, policy));
        let redo = (!is_node).then(|| RedoLog::open(&registry)).transpose()?;
        let acl_table = AclTable(Arc::clone(&registry.context().guard));
        let acls = Arc::new(StateStore::open(Arc::clone(&registry), acl_table)?);
        let quota_table = QuotaTable(Arc::clone(&registry.context().limiter));
        let quotas = Arc::new(StateStore::open(Arc::clone(&registry), quota_table)?);
        let group_configs = Arc::new(StateStore::open(Arc::clone(&registry), ConfigTable::new())?);
        let broker_configs = Arc::new(StateStore::open(Arc::clone(&registry), ConfigTable::new())?);
        let groups = Arc::new(GroupCoordinator::new(Arc::clone(&registry), offsets_retention));
        let broker = Broker {
            caller: Caller::default(),
            registry,
            acls,
            quotas,
            group_configs,
            broker_configs,
            groups,
            memory: Arc::default(),
            extensions: Arc::default(),
            closing: Arc::default(),
            ports: Arc::default(),
            services: Arc::default(),
            backup_fs,
        };
        if let Some(redo) = &redo {
            // The acks must not meet the outputs, which can get the offsets of lost records.
            broker.store_left_acks()?;
            redo.finish_interrupted();
        }
        broker.start_recovering_services(is_node);
        if let Some(redo) = redo {
            broker.service(|| RedoService(redo));
        }
        broker.resume_housekeeping(is_node);
        if !is_node && !is_in_memory && !is_backup {
            broker.watch_for_overdue_housekeeping();
        }
        Ok(broker)
    }
}

/// Returns the free space to leave by default on a file system of `size` bytes.
fn default_min_free(size: Option<u64>) -> u64 {
    size.map_or(MIN_FREE_DEFAULT, |size| MIN_FREE_DEFAULT.min(size / MIN_FREE_SHARE))
}

/// Returns the data directory as a path that stays valid when the process changes its working directory.
fn absolute_dir(fs: &dyn Fs, dir: Option<PathBuf>) -> Result<PathBuf> {
    let dir = dir.filter(|dir| !dir.as_os_str().is_empty()).ok_or_else(|| Error::InvalidConfig {
        setting: "log.dirs",
        value: "nothing".into(),
        limit: "a data directory must be given; set `data_dir`, or use Broker::in_memory".into(),
    })?;
    if dir.is_absolute() { Ok(dir) } else { fs.resolve(&dir).map_err(|e| Error::io("resolve", &dir, e)) }
}

/// Locks the data directory and takes its lease. The operating system releases the locks when the process exits.
///
/// If `LOCK` has been deleted or replaced, only the lock on `topics/` shows that a broker is running. Taking the lease writes, so
/// it comes after both locks.
fn lock(fs: &dyn Fs, dir: &Path, on_takeover: Option<&mut dyn FnMut()>) -> Result<Arc<dyn crate::platform::fs::File>> {
    let (path, topics) = (dir.join(LOCK), dir.join(TOPICS));
    let failed = |error| lock_error(fs, dir, &path, error);
    // Locking a missing file creates it.
    if fs.is_native() && has_lost_name(fs, None, &path) && fs.is_dir_locked(&topics) {
        return Err(failed(io::ErrorKind::WouldBlock.into()));
    }
    let file = fs.lock(&path).map_err(failed)?;
    // The check of the directory explains any other error, and `topics/` is locked again once it is known to exist.
    if let Some(held) = file.lock_sibling(&topics).err().filter(|error| error.kind() == io::ErrorKind::WouldBlock) {
        return Err(failed(held));
    }
    file.take_lease(dir, on_takeover).map_err(failed)?;
    // The process ID only improves the error that a second broker gets, so a failed write is ignored.
    let line = format!("{:<11}\n", std::process::id());
    let _ = file.write_at(line.as_bytes(), 0);
    Ok(file)
}

/// Converts the error of locking `path` in the data directory `dir`.
fn lock_error(fs: &dyn Fs, dir: &Path, path: &Path, error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => Error::Locked { path: dir.into(), holder: holder(fs, &dir.join(LOCK)) },
        _ => Error::io("lock", path, error),
    }
}

/// Returns the ID of the process that has locked the data directory, as recorded in the lock file at `path`.
fn holder(fs: &dyn Fs, path: &Path) -> Option<u32> {
    let mut bytes = [0; 11];
    let read = fs.open_read(path).ok()?.read_at(&mut bytes, 0).ok()?;
    std::str::from_utf8(&bytes[..read]).ok()?.trim().parse().ok()
}
