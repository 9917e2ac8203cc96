//! The `--dir` and `--broker` options, which select a command's backend.

use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use headwater::client::{QueueReply, QueueRequest, StoredGroups};
use headwater::inspect::Directory;
use headwater::{BrokerBuilder, Error, Follower, OnCorruption, TopicName};

use crate::args::storage::{Storage, warn_if_foreign};
use crate::backend::connection::{BROKER_ALIASES, SecurityOptions, parse_brokers};
use crate::backend::embedded::Embedded;
use crate::backend::follower::FollowedDirectory;
use crate::backend::remote::Remote;
use crate::backend::{Backend, ReadBackend};
use crate::exit::{Exit, Failure};
use crate::output::COMMON_HEADING;

/// The data directory used when neither `--dir` nor `--broker` is given.
pub(crate) const DEFAULT_DIR: &str = "data";
/// A housekeeping interval that is longer than any command runs. It keeps commands that only inspect or edit a data
/// directory from applying retention or expiring offsets.
const NEVER: Duration = Duration::from_secs(365 * 86_400);

#[derive(Args)]
pub(crate) struct Target {
    /// Data directory to open. While a broker is using it, only `consume` without --group, `export`, `topics list`,
    /// `topics describe`, `groups describe` and `queues list`, `describe` and `peek` can open it [default: data; for `perf`, a
    /// temporary directory]
    #[arg(long, alias = "data-dir", value_name = "DIR", global = true, conflicts_with = "broker", help_heading = COMMON_HEADING)]
    dir: Option<PathBuf>,
    /// Connect to a running broker: `headwater serve` or another Kafka-compatible broker. For a cluster, list several
    /// nodes separated by commas; the first that responds is used. The default port is 9092 [default: `$HEADWATER_BROKER`,
    /// unless --dir is given]
    #[arg(long, short, visible_aliases = BROKER_ALIASES, value_name = "HOST:PORT,…", value_parser = parse_brokers)]
    #[arg(global = true, help_heading = COMMON_HEADING)]
    broker: Option<String>,
    #[command(flatten)]
    secured: SecurityOptions,
    #[command(flatten)]
    pub(crate) storage: Storage,
}

/// A subcommand together with the directory or broker that it operates on.
#[derive(Args)]
pub(crate) struct WithTarget<C: Subcommand> {
    #[command(subcommand)]
    pub(crate) command: C,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// A target whose groups and queues can be read.
pub(crate) enum Opened {
    Broker(Box<dyn Backend>),
    /// A directory on which no broker can be opened, for example because it is in use.
    Files(StoredGroups),
}

impl Opened {
    pub(crate) fn queue_admin(&mut self, request: &QueueRequest) -> Result<QueueReply, Failure> {
        match self {
            Self::Broker(broker) => broker.queue_admin(request),
            Self::Files(files) => Ok(files.run(request)?),
        }
    }

    pub(crate) fn close(self) -> Result<(), Failure> {
        if let Self::Broker(broker) = self { broker.close() } else { Ok(()) }
    }
}

/// The policy for a data directory that does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfMissing {
    Create,
    Fail,
}

/// Turns off retention and the expiry of offsets. A command that does not create the directory must not run them as a
/// side effect.
pub(crate) fn without_housekeeping(builder: BrokerBuilder) -> BrokerBuilder {
    builder.housekeeping_interval(NEVER)
}

impl Target {
    pub(crate) fn open(&self, missing: IfMissing) -> Result<Box<dyn Backend>, Failure> {
        self.open_with(missing, |builder| builder)
    }

    /// Opens the target for a command that only reads, and must not fence a broker that the directory's lock does not exclude.
    pub(crate) fn open_to_inspect(&self) -> Result<Box<dyn Backend>, Failure> {
        self.open_with(IfMissing::Fail, BrokerBuilder::without_takeover)
    }

    fn open_with(
        &self,
        missing: IfMissing,
        adjust: fn(BrokerBuilder) -> BrokerBuilder,
    ) -> Result<Box<dyn Backend>, Failure> {
        if let Some(address) = &self.broker {
            if self.storage.is_given() {
                let words = "--on-damage and --min-free-bytes apply to a directory; pass them to `headwater serve`, or with --dir";
                return Err(Failure::usage(words));
            }
            let (client, builder) = self.secured.connect_with_builder(address)?;
            return Ok(Box::new(Remote::new(client, builder)));
        }
        let dir = self.directory(missing)?;
        warn_if_foreign(&dir);
        let mut builder = adjust(self.storage.builder(&dir));
        if missing == IfMissing::Fail {
            builder = without_housekeeping(builder);
        }
        Ok(Box::new(Embedded::open(builder)?))
    }

    /// Opens the target to read `topics`, or all topics if that is empty, up to their present end.
    ///
    /// A directory is read without its lock, so that a broker can have it open or start meanwhile. The exceptions need a
    /// broker in this process: skipping or quarantining corrupt data, and recovery after a power loss.
    pub(crate) fn open_to_read(&self, topics: &[TopicName]) -> Result<Box<dyn ReadBackend>, Failure> {
        let policy = self.storage.on_corruption();
        if self.broker.is_some() || policy == OnCorruption::Quarantine {
            return Ok(self.open_to_inspect()?);
        }
        let dir = self.directory(IfMissing::Fail)?;
        if policy == OnCorruption::Skip {
            return match self.open_if_available(&dir)? {
                Some(broker) => Ok(broker),
                None => self.open_to_follow(),
            };
        }
        let mut store = self.open_to_follow()?;
        let topics = if topics.is_empty() { &store.topics()? } else { topics };
        let unrecovered = match Directory::unrecovered_topics(&dir, topics) {
            // The follower fails on the same file, and its error says how to get access.
            Err(Error::Io { source, .. }) if source.kind() == PermissionDenied => return Ok(store),
            unrecovered => unrecovered?,
        };
        if unrecovered.is_empty() {
            return Ok(store);
        }
        let Some(mut broker) = self.open_if_available(&dir)? else { return Ok(store) };
        // The broker recovers a partition when it first uses it.
        unrecovered.iter().try_for_each(|topic| broker.ranges(topic).map(drop))?;
        broker.close()?;
        self.open_to_follow()
    }

    /// Opens the target, or only reads the files of a directory that is in use, is a cluster node's, or is read-only.
    pub(crate) fn open_or_read_files(&self) -> Result<Opened, Failure> {
        if self.broker.is_some() {
            return self.open(IfMissing::Fail).map(Opened::Broker);
        }
        let dir = self.directory(IfMissing::Fail)?;
        Ok(match self.open_if_available(&dir)? {
            Some(broker) => Opened::Broker(broker),
            None => Opened::Files(StoredGroups::read(Follower::open(dir)?)?),
        })
    }

    /// Opens the target to wait for new records. This never locks a directory.
    pub(crate) fn open_to_follow(&self) -> Result<Box<dyn ReadBackend>, Failure> {
        if self.broker.is_some() {
            return Ok(self.open(IfMissing::Fail)?);
        }
        let policy = self.storage.on_corruption();
        if policy == OnCorruption::Quarantine {
            let words = "--on-damage quarantine writes to the directory, which --follow and --timeout-ms only read; \
                         pass `--on-damage skip`";
            return Err(Failure::usage(words));
        }
        let follower = Follower::open(self.directory(IfMissing::Fail)?)?;
        Ok(Box::new(FollowedDirectory::new(follower, policy == OnCorruption::Skip)))
    }

    /// Opens a broker on `dir`, or returns `None` if the directory may be in use, is a cluster node's, is read-only or has no locks.
    fn open_if_available(&self, dir: &Path) -> Result<Option<Box<dyn Backend>>, Failure> {
        match without_housekeeping(self.storage.builder(dir)).without_takeover().open() {
            Err(Error::Locked { .. } | Error::MemberDirectory { .. } | Error::Io { what: "lock", .. }) => Ok(None),
            Err(Error::Io { source, .. }) if matches!(source.kind(), PermissionDenied | ReadOnlyFilesystem) => Ok(None),
            opened => Ok(Some(Box::new(Embedded::new(opened.inspect(|_| warn_if_foreign(dir))?)?))),
        }
    }

    /// Returns the data directory of a command without `--broker`.
    fn directory(&self, missing: IfMissing) -> Result<PathBuf, Failure> {
        if self.secured.is_given() {
            return Err(Failure::usage("the TLS and --user options need a broker; pass --broker HOST:PORT"));
        }
        let dir = self.dir.clone().unwrap_or_else(|| DEFAULT_DIR.into());
        if missing == IfMissing::Fail && !dir.is_dir() {
            let words = format!(
                "data directory {} does not exist; pass `--dir DIR`, or `--broker HOST:PORT` for a running broker",
                dir.display()
            );
            return Err(Failure::new(Exit::NotFound, "not_a_data_directory", words));
        }
        Ok(dir)
    }

    /// Returns whether opening the target would create its data directory.
    pub(crate) fn is_missing(&self) -> bool {
        self.broker.is_none() && !self.dir.as_deref().unwrap_or(DEFAULT_DIR.as_ref()).is_dir()
    }

    /// Returns the `--broker` value if the connection could leave this machine without TLS.
    pub(crate) fn unencrypted_remote_broker(&self) -> Option<&str> {
        self.broker.as_deref().filter(|address| self.secured.is_unencrypted_remote(address))
    }

    /// Returns whether `--dir`, `--broker`, `--user` or a TLS option was given.
    pub(crate) fn is_given(&self) -> bool {
        self.dir.is_some() || self.broker.is_some() || self.secured.is_given()
    }
}
