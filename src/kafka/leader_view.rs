//! Who leads a partition: whom the cluster has elected, or this node if it is alone. Then a test can have it look as if
//! that had changed.
//!
//! What a client sees of such a change: its next request goes to the wrong node, and so do all others until it has asked for
//! metadata again; there it finds the new leader, in a later epoch. That this is the same node is nothing to it. So each
//! client has its own moment of the change, and a test need not know when its subject asks for metadata first.

use std::cmp::Ordering as CmpOrdering;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::common::types::{PartitionId, TopicId};
use crate::kafka::cluster_view::{Leadership, NODE_ID, Nodes};
use crate::kafka::protocol::error_code;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::ring::Notify;

/// The epoch in the batches of every log, and that of a node that is alone. Leaders of a cluster have others, but what one
/// has told its clients the next one has, too: no batch is ever taken back.
pub(crate) const LEADER_EPOCH: i32 = 0;

/// The leaders of a broker's partitions.
#[derive(Debug, Default)]
pub(crate) struct Leaders {
    /// Those who elect them, if this node is not alone.
    nodes: Option<Arc<dyn Nodes>>,
    has_changed: AtomicBool,
    /// Guards only itself.
    changes: Mutex<BTreeMap<(TopicId, PartitionId), Change>>,
}

/// What has changed in a partition.
#[derive(Debug)]
struct Change {
    /// Of the leader now.
    epoch: i32,
    /// Only this client notices the last change.
    client: Option<String>,
    /// Requests to the wrong node.
    struck: Arc<Strikes>,
    /// By what clients call themselves.
    views: BTreeMap<String, View>,
}

impl Change {
    fn is_for(&self, client: &str) -> bool {
        self.client.as_deref().is_none_or(|only| only == client)
    }
}

/// What a client knows.
#[derive(Clone, Copy, Debug)]
struct View {
    epoch: i32,
    /// It was told that this is an old one.
    is_refuted: bool,
}

impl View {
    const FIRST: Self = Self { epoch: LEADER_EPOCH, is_refuted: false };
}

/// How often a fault has struck, with news of it.
#[derive(Debug)]
pub(crate) struct Strikes {
    count: AtomicU64,
    news: Arc<Notify>,
}

impl Strikes {
    pub(crate) fn new(news: &Arc<Notify>) -> Arc<Self> {
        Arc::new(Self { count: AtomicU64::new(0), news: Arc::clone(news) })
    }

    pub(crate) fn add(&self) {
        // Relaxed: `notify_all` has the fence for those who wait.
        self.count.fetch_add(1, Ordering::Relaxed);
        self.news.notify_all();
    }

    pub(crate) fn count(&self) -> u64 {
        // Relaxed: a count orders nothing.
        self.count.load(Ordering::Relaxed)
    }
}

impl Leaders {
    pub(crate) fn new(nodes: Option<Arc<dyn Nodes>>) -> Self {
        Self { nodes, ..Self::default() }
    }

    /// Has another node lead from now on, as far as clients can see, or one of them.
    pub(crate) fn change(&self, place: (TopicId, PartitionId), client: Option<String>, struck: Arc<Strikes>) {
        let mut changes = self.changes.lock();
        let last = changes.remove(&place);
        let epoch = last.as_ref().map_or(LEADER_EPOCH, |last| last.epoch) + 1;
        let views = last.map(|last| last.views).unwrap_or_default();
        changes.insert(place, Change { epoch, client, struck, views });
        // Relaxed: a client hears of it by its next request, which comes by a socket.
        self.has_changed.store(true, Ordering::Relaxed);
    }

    /// The leader, for a client that asks for metadata.
    pub(crate) fn tell(&self, place: (TopicId, PartitionId), client: &str) -> Leadership {
        match &self.nodes {
            Some(nodes) => nodes.leadership(nodes.shard_of(place)),
            None => {
                let epoch = self.tell_epoch(place, client);
                Leadership { leader: Some(NODE_ID), epoch, replicas: vec![NODE_ID], in_sync: vec![NODE_ID] }
            }
        }
    }

    fn tell_epoch(&self, place: (TopicId, PartitionId), client: &str) -> i32 {
        // Relaxed: as in `change`.
        if !self.has_changed.load(Ordering::Relaxed) {
            return LEADER_EPOCH;
        }
        let mut changes = self.changes.lock();
        let Some(change) = changes.get_mut(&place) else { return LEADER_EPOCH };
        let Some(view) = change.views.get_mut(client) else { return LEADER_EPOCH };
        if view.is_refuted {
            *view = View { epoch: change.epoch, is_refuted: false };
        }
        view.epoch
    }

    /// Whether a client has yet to hear that another leads a partition of the topic.
    pub(crate) fn misleads(&self, topic: TopicId, client: &str) -> bool {
        // Relaxed: as in `change`.
        self.has_changed.load(Ordering::Relaxed)
            && self.changes.lock().range((topic, 0)..=(topic, PartitionId::MAX)).any(|(_, change)| {
                change.is_for(client) && change.views.get(client).unwrap_or(&View::FIRST).epoch < change.epoch
            })
    }

    /// Refuses a client that asks a former leader, or takes another epoch for the current one; -1 says nothing.
    ///
    /// # Errors
    /// Kafka's code.
    pub(crate) fn check(&self, place: (TopicId, PartitionId), client: &str, epoch: i32) -> Result<(), i16> {
        if let Some(nodes) = &self.nodes {
            let current = nodes.leads(nodes.shard_of(place)).ok_or(error_code::NOT_LEADER_OR_FOLLOWER)?;
            return check_epoch(epoch, current);
        }
        let mut current = LEADER_EPOCH;
        // Relaxed: as in `change`.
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
            current = view.epoch;
        }
        check_epoch(epoch, current)
    }
}

fn check_epoch(epoch: i32, current: i32) -> Result<(), i16> {
    match epoch.cmp(&current) {
        _ if epoch == -1 => Ok(()),
        CmpOrdering::Equal => Ok(()),
        CmpOrdering::Greater => Err(error_code::UNKNOWN_LEADER_EPOCH),
        CmpOrdering::Less => Err(error_code::FENCED_LEADER_EPOCH),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_hears_of_a_new_leader_by_itself_and_then_knows_its_epoch() {
        let (leaders, place) = (Leaders::default(), (TopicId(1), 0));
        let strikes = Strikes::new(&Arc::new(Notify::new()));
        let check = |client, epoch| leaders.check(place, client, epoch);
        assert_eq!((check("a", -1), check("a", 0)), (Ok(()), Ok(())));
        assert_eq!(check("a", 1), Err(error_code::UNKNOWN_LEADER_EPOCH));

        leaders.change(place, None, Arc::clone(&strikes));
        // Who begins by asking for metadata is not spared.
        assert_eq!(leaders.tell(place, "a").epoch, 0);
        assert_eq!(check("a", 0), Err(error_code::NOT_LEADER_OR_FOLLOWER));
        assert_eq!(leaders.tell(place, "a").epoch, 1);
        assert_eq!((check("a", -1), check("a", 1)), (Ok(()), Ok(())));
        assert_eq!(check("a", 0), Err(error_code::FENCED_LEADER_EPOCH));
        assert_eq!(check("b", -1), Err(error_code::NOT_LEADER_OR_FOLLOWER));
        assert_eq!(strikes.count(), 2);
        // The neighbour's leader is still the same.
        assert_eq!(leaders.check((TopicId(1), 1), "b", 0), Ok(()));

        leaders.change(place, Some("b".into()), Arc::clone(&strikes));
        assert_eq!(check("a", 1), Ok(()));
        assert_eq!(check("b", -1), Err(error_code::NOT_LEADER_OR_FOLLOWER));
        assert_eq!(leaders.tell(place, "b").epoch, 2);
        assert_eq!(check("b", 2), Ok(()));
    }
}
