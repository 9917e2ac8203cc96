//! The copy of a remote broker's topic list.
//!
//! Opening a topic asks the broker, so a program sees every change that preceded the call. In between, a thread follows
//! the open topics: Headwater reports a change at once, and other brokers are polled. The other topics of a cluster are
//! followed only for a consumer that subscribes by pattern.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::client::retry::backoff;
use super::connector::{Connector, Target, ask};
use super::listing::{self, Listing};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::metadata::Entry;
use crate::broker::topic::registry::Registry;
use crate::common::config::topic::PARTITIONS_MAX;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition, TopicName};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Deadline;
use crate::remote::client::Client;
use crate::remote::client::error::ClientError;
use crate::wire::native::NativeRequest;
use crate::wire::native::topics::{ListVersion, TopicRequest};

/// The interval at which the topic list of a broker other than Headwater is reloaded.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a node of a Kafka cluster may take to learn of a topic that another node has listed.
const PROPAGATION: Duration = Duration::from_secs(3);
/// The shortest wait for the response to a `Watch`, which the broker holds back while nothing changes.
const WATCH_TIMEOUT_MIN: Duration = Duration::from_secs(3);

/// The topics that a request asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope<'a> {
    One(&'a TopicName),
    Open,
    All,
}

/// Keeps the topic list of a local broker equal to that of a remote one.
#[derive(Debug)]
pub(crate) struct TopicMirror {
    pub(super) connector: Connector,
    /// The local broker's topics. The reference is weak, because the registry's hooks own the mirror.
    registry: Weak<Registry>,
    /// The topics that a broker other than Headwater has just listed for the first time, each with the time until which
    /// it is kept although a node does not list it.
    ///
    /// The lock is held from a request until its response is installed, so an older list never replaces a newer one.
    fresh: Mutex<SortedMap<TopicName, Deadline>>,
    is_standalone: AtomicBool,
    follows_all: AtomicBool,
    /// The partitions that had no leader when the broker last told. No other lock is taken while this one is held.
    leaderless: Mutex<SortedSet<TopicIdPartition>>,
    /// Whether there are any, for a look without the lock.
    has_leaderless: AtomicBool,
    /// Why the last attempt of [`follow`](Self::follow) has reached no node. No other lock is taken while this one is held.
    pub(super) outage: Mutex<Option<String>>,
}

impl TopicMirror {
    pub(super) fn new(connector: &Connector, registry: &Arc<Registry>) -> Arc<Self> {
        let (connector, registry) = (connector.clone(), Arc::downgrade(registry));
        let (fresh, leaderless, outage) = Default::default();
        let [is_standalone, follows_all, has_leaderless] = [false; 3].map(AtomicBool::new);
        Arc::new(Self { connector, registry, fresh, is_standalone, follows_all, leaderless, has_leaderless, outage })
    }

    pub(crate) fn name_of(&self, id: TopicId) -> Option<TopicName> {
        self.registry.upgrade()?.context().meta.name_of(id)
    }

    pub(crate) fn id_of(&self, name: &TopicName) -> Option<TopicId> {
        self.find(name).map(|entry| entry.id)
    }

    pub(super) fn find(&self, name: &TopicName) -> Option<Entry> {
        self.registry.upgrade()?.context().meta.find(name)
    }

    /// Returns whether the broker is a Headwater broker that is not in a cluster.
    pub(crate) fn is_standalone(&self) -> bool {
        // Relaxed: the flag publishes no other memory.
        self.is_standalone.load(Ordering::Relaxed)
    }

    /// Sends the first request, and binds the connector to the cluster that answers. A Headwater node that has not
    /// joined its cluster yet reports another ID, so the ID is that of the coordinator, which has served the request.
    ///
    /// # Errors
    /// The errors of [`Connector::call`].
    pub(super) fn load(&self) -> Result<()> {
        self.connector.call("listing the topics", |client| {
            let loaded = self.reload(client, Scope::Open)?;
            client.expect_cluster_of(client.controller().filter(|_| self.connector.is_headwater()))?;
            Ok(loaded)
        })?
    }

    /// Reloads some topics, which may not exist.
    ///
    /// # Errors
    /// [`Error::Denied`] for a single topic, or the errors of [`Connector::call`].
    pub(crate) fn refresh(&self, scope: Scope<'_>) -> Result<()> {
        let what = if let Scope::One(_) = scope { "looking up the topic" } else { "listing the topics" };
        self.connector.call(what, |client| self.reload(client, scope))?
    }

    /// Reloads the whole list, and keeps it up to date from now on.
    ///
    /// # Errors
    /// The errors of [`Connector::call`].
    pub(super) fn follow_all(&self) -> Result<()> {
        // Relaxed: the flag publishes no other memory.
        self.follows_all.store(true, Ordering::Relaxed);
        self.refresh(Scope::All)
    }

    /// Returns `false` if the partition had no leader when the broker last told.
    pub(super) fn has_leader(&self, partition: TopicIdPartition) -> bool {
        // Relaxed: the flag is only a hint.
        !self.has_leaderless.load(Ordering::Relaxed) || !self.leaderless.lock().contains(&partition)
    }

    /// Notes which partitions of a topic have no leader.
    pub(super) fn set_leaderless(&self, topic: TopicId, partitions: impl IntoIterator<Item = PartitionId>) {
        let mut leaderless = self.leaderless.lock();
        leaderless.retain(|(id, _)| *id != topic);
        leaderless.extend(partitions.into_iter().map(|partition| (topic, partition)));
        // Relaxed: the lock orders the stores.
        self.has_leaderless.store(!leaderless.is_empty(), Ordering::Relaxed);
    }

    /// Asks for the leaders of `topics`, and notes the partitions that have none.
    pub(super) fn refresh_leaders(&self, client: &mut Client, topics: &[&TopicName]) -> Result<(), ClientError> {
        client.refresh_metadata(Some(topics))?;
        for name in topics {
            let leaders = &client.topic_metadata(name)?.leaders;
            let leaderless = (0..).zip(leaders).filter(|(_, leader)| **leader < 0).map(|(partition, _)| partition);
            self.id_of(name).into_iter().for_each(|id| self.set_leaderless(id, leaderless.clone()));
        }
        Ok(())
    }

    /// Tells the local readers of a partition that its log reaches at least to `end`.
    pub(super) fn advance_end(&self, partition: TopicIdPartition, end: Offset) {
        if let Ok(partition) = self.registry().and_then(|registry| registry.partition(partition)) {
            partition.log().remote().inspect(|proxy| proxy.advance_offsets(0..end));
        }
    }

    /// Removes a topic that this client has deleted.
    pub(super) fn remove(&self, name: &TopicName, id: TopicId) -> Result<()> {
        let (_installing, registry) = (self.fresh.lock(), self.registry()?);
        let others = registry.context().meta.topics().into_iter().filter(|it| (&it.0, it.1.id) != (name, id));
        registry.mirror(others.collect())
    }

    fn registry(&self) -> Result<Arc<Registry>> {
        self.registry.upgrade().ok_or(Error::Closed { what: "the broker" })
    }

    /// Asks once for some topics, and installs the response.
    pub(super) fn reload(&self, client: &mut Client, scope: Scope<'_>) -> Result<Result<()>, ClientError> {
        let mut fresh = self.fresh.lock();
        let registry = match self.registry() {
            Ok(registry) => registry,
            Err(closed) => return Ok(Err(closed)),
        };
        let names = match scope {
            Scope::One(name) => vec![name.clone()],
            Scope::Open => registry.open_names(),
            Scope::All => registry.names(),
        };
        let listing = match (self.connector.is_headwater(), scope) {
            (true, _) => listing::from_headwater(client, &names, scope == Scope::All)?,
            (false, Scope::All) => Ok(self.list_all_of_kafka(client, &names, &registry.open_names())?),
            (false, _) => {
                let mut listing = listing::from_kafka(client, Some(&names), |name| self.find(name))?;
                listing::load_settings(client, &mut listing, &names).map(|()| Ok(listing))?
            }
        };
        Ok(listing.and_then(|listing| {
            let is_denied = matches!(scope, Scope::One(name) if listing.denied.contains(name));
            let denial =
                is_denied.then(|| self.connector.denied(Operation::Describe, &Resource::topic(names[0].as_str())));
            self.install(&registry, &mut fresh, names, listing)?;
            denial.map_or(Ok(()), Err)
        }))
    }

    /// Lists all topics, with the settings of the `open` ones. `known` are those of the last list.
    fn list_all_of_kafka(
        &self,
        client: &mut Client,
        known: &[TopicName],
        open: &[TopicName],
    ) -> Result<Listing, ClientError> {
        let mut listing = listing::from_kafka(client, None, |name| self.find(name))?;
        // The full list also lacks the topics that the client may no longer describe.
        let missing: Vec<_> = known.iter().filter(|name| !listing.topics.contains_key(name)).cloned().collect();
        if !missing.is_empty() {
            let Listing { topics, denied, .. } = listing::from_kafka(client, Some(&missing), |name| self.find(name))?;
            listing.topics.extend(topics);
            listing.denied = denied;
        }
        listing::load_settings(client, &mut listing, open).map(|()| listing)
    }

    /// Installs the response to a request for `names`.
    fn install(
        &self,
        registry: &Registry,
        fresh: &mut SortedMap<TopicName, Deadline>,
        mut names: Vec<TopicName>,
        mut listing: Listing,
    ) -> Result<()> {
        // Relaxed: the flag publishes no other memory.
        self.is_standalone.store(listing.is_standalone, Ordering::Relaxed);
        listing.leaderless.drain(..).for_each(|(topic, partitions)| self.set_leaderless(topic, partitions));
        let meta = &registry.context().meta;
        fresh.retain(|_, until| until.left().is_some());
        listing.topics.retain(|_, entry| (1..=PARTITIONS_MAX).contains(&entry.config.partitions));
        // A topic that the client may not describe stays, so that its handles report the denial and not a deletion.
        names.retain(|name| {
            let is_kept =
                listing.topics.contains_key(name) || listing.denied.contains(name) || fresh.contains_key(name);
            !is_kept && meta.find(name).is_some()
        });
        let is_same = |known: Entry, entry: &Entry| known.id == entry.id && known.config.is_identical(&entry.config);
        listing.topics.retain(|name, entry| !meta.find(name).is_some_and(|known| is_same(known, entry)));
        if names.is_empty() && listing.topics.is_empty() {
            return Ok(());
        }
        let mut topics: SortedMap<_, _> = meta.topics().into_iter().collect();
        names.iter().for_each(|name| drop(topics.remove(name)));
        for (name, entry) in listing.topics {
            if topics.insert(name.clone(), entry).is_none() && !self.connector.is_headwater() {
                fresh.insert(name, Deadline::after(PROPAGATION));
            }
        }
        registry.mirror(topics)
    }

    /// Follows the topic list and the cluster's nodes until the connector closes. Failures raise no alert: the
    /// calls of the application meet them too.
    pub(super) fn follow(&self) {
        let mut failures = 0;
        while self.connector.pause(if failures == 0 { Duration::ZERO } else { 2 * backoff(failures) }) {
            failures += 1;
            let timeout = self.connector.attempt_timeout().max(WATCH_TIMEOUT_MIN);
            let connected = self.connector.try_client(timeout);
            *self.outage.lock() = connected.as_ref().err().map(ToString::to_string);
            let Ok(mut client) = connected else { continue };
            let mut seen = None;
            while let Ok(has_changed) = self.wait_for_change(&mut client, &mut seen) {
                let mut waiting = SortedSet::from_iter(self.topics_without_leaders());
                if !self.connector.is_headwater() && client.addresses().len() > 1 {
                    client.seek_second_opinion();
                    waiting.extend(self.registry().map(|registry| registry.open_names()).unwrap_or_default());
                }
                if self
                    .refresh_leaders(&mut client, &Vec::from_iter(&waiting))
                    .is_err_and(|error| error.code().is_none())
                {
                    break;
                }
                // Relaxed: the flag publishes no other memory.
                let scope = if self.follows_all.load(Ordering::Relaxed) { Scope::All } else { Scope::Open };
                self.connector.learn_addresses(&client);
                if self.connector.is_closed() || has_changed && self.refresh(scope).is_err() {
                    break;
                }
                failures = 1;
            }
        }
    }

    /// Returns the topics that have partitions without a leader, and forgets the deleted ones.
    fn topics_without_leaders(&self) -> Vec<TopicName> {
        let (ids, mut names) =
            (SortedSet::from_iter(self.leaderless.lock().iter().map(|(topic, _)| *topic)), Vec::new());
        for id in ids {
            match self.name_of(id) {
                Some(name) => names.push(name),
                None => self.set_leaderless(id, []),
            }
        }
        names
    }

    /// Waits for a while, and returns whether the topic list may have changed.
    fn wait_for_change(&self, client: &mut Client, seen: &mut Option<ListVersion>) -> Result<bool, ClientError> {
        if self.connector.is_headwater() {
            let request = NativeRequest::Topic(TopicRequest::Watch { seen: *seen });
            if let Ok(version) = ask(client, Target::Any, &request)? {
                return Ok(seen.replace(version) != Some(version));
            }
        }
        Ok(self.connector.pause(POLL_INTERVAL))
    }
}
