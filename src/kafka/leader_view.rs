//! Partition leaders as reported to clients: the elected leader in a cluster, or this node on a standalone broker. On a
//! standalone broker, a test can simulate a leader change.
//!
//! After a simulated change, a client's requests fail with `NOT_LEADER_OR_FOLLOWER` until the client has seen that
//! error and refreshed its metadata. The new metadata names the same node with a higher leader epoch. Each client goes
//! through the change separately, so a test does not need to know when its client first requests metadata.

use std::cmp::Ordering as CmpOrdering;
use std::sync::Arc;

use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicId};
use crate::kafka::cluster_view::{ClusterView, Leadership};
use crate::log::Log;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::ring::Notify;
use crate::wire::protocol::error_code;

/// The partition leaders that a broker reports to Kafka clients, including the leader changes that fault injection
/// simulates.
#[derive(Debug, Default)]
pub(crate) struct Leaders {
    /// The cluster that elects the leaders, or `None` on a standalone broker.
    nodes: Option<Arc<dyn ClusterView>>,
    /// The leader epoch of a standalone broker's partitions, before any simulated change.
    first_epoch: i32,
    has_changed: AtomicBool,
    /// The leader changes that fault injection has simulated, by partition. This lock guards no other data.
    changes: Mutex<SortedMap<(TopicId, PartitionId), Change>>,
}

/// The state of the leader changes that fault injection has simulated for one partition.
#[derive(Debug)]
struct Change {
    /// The number of simulated leader changes, each of which raises the partition's leader epoch by one.
    epoch: i32,
    /// If set, the partition's latest simulated leader change affects only the clients with this `client.id`.
    client: Option<String>,
    /// Counter of the requests that were rejected because of the partition's latest simulated leader change.
    struck: Arc<FaultHits>,
    /// The leader epoch of this partition that each client knows, by `client.id`.
    views: SortedMap<String, View>,
}

impl Change {
    fn is_for(&self, client: &str) -> bool {
        self.client.as_deref().is_none_or(|only| only == client)
    }
}

/// The leader epoch that one client knows for a partition with a simulated leader change.
#[derive(Clone, Copy, Debug)]
struct View {
    /// The epoch, counted from [`Leaders::first_epoch`].
    epoch: i32,
    /// Whether the client has received `NOT_LEADER_OR_FOLLOWER` for the leader epoch that it knows. If so, its next
    /// Metadata response has the new epoch.
    is_refuted: bool,
}

impl View {
    const FIRST: Self = Self { epoch: 0, is_refuted: false };
}

/// Counter of how often an injected fault has fired. Each increment wakes the threads that wait for faults to fire.
#[derive(Debug)]
pub(crate) struct FaultHits {
    count: AtomicU64,
    changed: Arc<Notify>,
}

impl FaultHits {
    pub(crate) fn new(news: &Arc<Notify>) -> Arc<Self> {
        Arc::new(Self { count: AtomicU64::new(0), changed: Arc::clone(news) })
    }

    pub(crate) fn add(&self) {
        // Relaxed: `notify_all` has the fence that publishes the count to waiters.
        self.count.fetch_add(1, Ordering::Relaxed);
        self.changed.notify_all();
    }

    pub(crate) fn count(&self) -> u64 {
        // Relaxed: the count does not guard other data.
        self.count.load(Ordering::Relaxed)
    }
}

impl Leaders {
    pub(crate) fn new(nodes: Option<Arc<dyn ClusterView>>, first_epoch: i32) -> Self {
        Self { nodes, first_epoch, ..Self::default() }
    }

    /// Simulates a leader change in the partition `place`, for all clients or only for the `client.id` in `client`.
    /// `struck` counts the requests that are rejected as a result.
    pub(crate) fn change(&self, place: (TopicId, PartitionId), client: Option<String>, struck: Arc<FaultHits>) {
        let mut changes = self.changes.lock();
        let last = changes.remove(&place);
        let epoch = last.as_ref().map_or(0, |last| last.epoch) + 1;
        let views = last.map(|last| last.views).unwrap_or_default();
        changes.insert(place, Change { epoch, client, struck, views });
        // Relaxed: the client's next request arrives through a socket, which orders it after this store.
        self.has_changed.store(true, Ordering::Relaxed);
    }

    /// Returns the partition's leader and replicas for a Metadata response to `client`. `node` is this node's ID.
    pub(crate) fn leadership_for(&self, place: (TopicId, PartitionId), client: &str, node: i32) -> Leadership {
        match &self.nodes {
            Some(nodes) => nodes.leadership(nodes.shard_of(place)),
            None => Leadership::standalone(node, self.epoch_for(place, client)),
        }
    }

    fn epoch_for(&self, place: (TopicId, PartitionId), client: &str) -> i32 {
        // Relaxed: pairs with the store in `change`; the socket orders the two.
        if !self.has_changed.load(Ordering::Relaxed) {
            return self.first_epoch;
        }
        let mut changes = self.changes.lock();
        let Some(change) = changes.get_mut(&place) else { return self.first_epoch };
        let Some(view) = change.views.get_mut(client) else { return self.first_epoch };
        if view.is_refuted {
            *view = View { epoch: change.epoch, is_refuted: false };
        }
        self.first_epoch.saturating_add(view.epoch)
    }

    /// Returns whether `client` has yet to learn of a simulated leader change in any partition of `topic`.
    pub(crate) fn has_stale_view(&self, topic: TopicId, client: &str) -> bool {
        // Relaxed: pairs with the store in `change`; the socket orders the two.
        self.has_changed.load(Ordering::Relaxed)
            && self.changes.lock().range((topic, 0)..=(topic, PartitionId::MAX)).any(|(_, change)| {
                change.is_for(client) && change.views.get(client).unwrap_or(&View::FIRST).epoch < change.epoch
            })
    }

    /// Checks that this node leads the partition and that `epoch` is the current leader epoch, which it returns. An epoch of -1
    /// always matches.
    ///
    /// # Errors
    /// `NOT_LEADER_OR_FOLLOWER`, `FENCED_LEADER_EPOCH` or `UNKNOWN_LEADER_EPOCH`.
    pub(crate) fn current_epoch(&self, place: (TopicId, PartitionId), client: &str, epoch: i32) -> Result<i32, i16> {
        if let Some(nodes) = &self.nodes {
            let current = nodes.leads(nodes.shard_of(place)).ok_or(error_code::NOT_LEADER_OR_FOLLOWER)?;
            return check_epoch(epoch, current);
        }
        let mut current = self.first_epoch;
        // Relaxed: pairs with the store in `change`; the socket orders the two.
        if self.has_changed.load(Ordering::Relaxed)
            && let Some(change) = self.changes.lock().get_mut(&place)
        {
            let is_for = change.is_for(client);
            let view = change.views.entry(client.into()).or_insert(View::FIRST);
            if view.epoch < change.epoch && is_for {
                view.is_refuted = true;
                change.struck.add();
                return Err(error_code::NOT_LEADER_OR_FOLLOWER);
            }
            current = current.saturating_add(view.epoch);
        }
        check_epoch(epoch, current)
    }

    /// Returns the epoch that a client may store with an offset at the log end, if the leader has the `current` epoch.
    ///
    /// A simulated leader change does not count, because each client sees it separately. Java's consumer ignores
    /// metadata whose epoch is below that of a committed offset, so the next member of its group would never fetch.
    pub(crate) fn offset_epoch(&self, current: i32) -> i32 {
        match &self.nodes {
            Some(_) => current,
            None => self.first_epoch,
        }
    }

    /// Returns the answer to a client that asks where `epoch` ends in `log`, whose leader has the `current` epoch: the
    /// highest epoch that is not above it, and its end offset. Returns `None` for an epoch that has not begun. This may
    /// block to read the log.
    ///
    /// # Errors
    /// The Kafka error code if the log cannot be read.
    pub(crate) fn epoch_end(
        &self,
        log: &Arc<Log>,
        end: Offset,
        epoch: i32,
        current: i32,
    ) -> Result<Option<(i32, Offset)>, i16> {
        // F-41: in a cluster, the epochs -1 and 0 stand for an unknown one, and can follow any other.
        let is_unknown = |epoch: i32| epoch <= 0 && self.nodes.is_some();
        if !(0..=current).contains(&epoch) {
            return Ok(None);
        }
        if epoch == current || is_unknown(epoch) {
            return Ok(Some((epoch, end)));
        }
        let (found, end) = log.epoch_end(epoch, end).map_err(|error| error_code::code(&error))?;
        Ok(Some((if is_unknown(found) { epoch } else { found }, end)))
    }
}

fn check_epoch(epoch: i32, current: i32) -> Result<i32, i16> {
    match epoch.cmp(&current) {
        _ if epoch == -1 => Ok(current),
        CmpOrdering::Equal => Ok(current),
        CmpOrdering::Greater => Err(error_code::UNKNOWN_LEADER_EPOCH),
        CmpOrdering::Less => Err(error_code::FENCED_LEADER_EPOCH),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_sees_leader_change_separately() {
        let (leaders, place) = (Leaders::default(), (TopicId(1), 0));
        let strikes = FaultHits::new(&Arc::new(Notify::new()));
        let check = |client, epoch| leaders.current_epoch(place, client, epoch).map(drop);
        assert_eq!((check("a", -1), check("a", 0)), (Ok(()), Ok(())));
        assert_eq!(check("a", 1), Err(error_code::UNKNOWN_LEADER_EPOCH));

        leaders.change(place, None, Arc::clone(&strikes));
        // A client that requests metadata first still gets the old epoch, and then the error.
        assert_eq!(leaders.leadership_for(place, "a", 0).epoch, 0);
        assert_eq!(check("a", 0), Err(error_code::NOT_LEADER_OR_FOLLOWER));
        assert_eq!(leaders.leadership_for(place, "a", 0).epoch, 1);
        assert_eq!((check("a", -1), check("a", 1)), (Ok(()), Ok(())));
        assert_eq!(check("a", 0), Err(error_code::FENCED_LEADER_EPOCH));
        assert_eq!(check("b", -1), Err(error_code::NOT_LEADER_OR_FOLLOWER));
        assert_eq!(strikes.count(), 2);
        assert_eq!(leaders.offset_epoch(1), 0, "\"b\" must be able to use an offset that \"a\" commits");
        // The leader of the other partition has not changed.
        assert_eq!(leaders.current_epoch((TopicId(1), 1), "b", 0), Ok(0));

        leaders.change(place, Some("b".into()), Arc::clone(&strikes));
        assert_eq!(check("a", 1), Ok(()));
        assert_eq!(check("b", -1), Err(error_code::NOT_LEADER_OR_FOLLOWER));
        assert_eq!(leaders.leadership_for(place, "b", 0).epoch, 2);
        assert_eq!(check("b", 2), Ok(()));
    }
}
