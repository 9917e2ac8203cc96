//! The identity file, which records the cluster ID and node ID of a data directory.
//!
//! `cluster/identity` is a text file with one field per line. It is written under a temporary name and then renamed
//! (F-27). It is first written before the node acts as a member, and again at each start with a higher incarnation, so
//! that requests sent after a restart are distinguished from earlier ones.

use crate::broker::topic::context::{BrokerContext, CLUSTER, IDENTITY};
use crate::broker::topic::data_dir::{NODE_MARKER, read_identity};
use crate::cluster::proposals::Locality;
use crate::cluster::protocol::node::BootstrapConfig;
use crate::cluster::raft::ShardId;
use crate::common::error::Result;
use crate::common::node_identity::{Identity, print};
use crate::common::sorted::SortedSet;
use crate::common::types::{TopicId, TopicName};
use crate::platform::fs::replace::replace_file;

/// The name prefix of the empty internal topic in which a converted cluster keeps the cluster ID of the standalone broker.
/// That ID follows in hexadecimal, and the topic's own ID is the cluster's.
pub(crate) const PUBLIC_ID_TOPIC: &str = "__headwater_cluster_id."; // F-55

/// Returns the ID that users see for `cluster`. `topic` is the name of the topic whose ID equals `cluster`, if any.
pub(crate) fn public_cluster_id(cluster: u128, topic: Option<&str>) -> u128 {
    let inherited = topic.and_then(|topic| u128::from_str_radix(topic.strip_prefix(PUBLIC_ID_TOPIC)?, 16).ok());
    inherited.unwrap_or(cluster)
}

impl Identity {
    /// Returns the cluster ID that Kafka clients and operators see. It differs from `cluster`, which nodes check among
    /// themselves, if the cluster began as a standalone broker and no unsafe recovery has replaced its ID since.
    pub(crate) fn public_cluster_id(&self, context: &BrokerContext) -> u128 {
        let topic = context.meta.name_of(TopicId(self.cluster));
        public_cluster_id(self.cluster, topic.as_ref().map(TopicName::as_str))
    }

    /// Creates the identity of a node that has just been assigned its cluster and node ID.
    pub(crate) fn new(BootstrapConfig { cluster, layout, node }: BootstrapConfig) -> Self {
        Self {
            cluster,
            node,
            layout,
            incarnation: 0,
            is_recovering: false,
            is_retired: false,
            remote: SortedSet::new(),
            initial_members: Vec::new(),
        }
    }

    /// Adds the shards up to the number `shards`. The node has the records of a new shard if it has those of its parent.
    pub(crate) fn add_shards(&mut self, shards: u32) {
        for shard in self.layout.shards..shards {
            self.layout.shards = shard + 1;
            if self.layout.parent_of(shard).is_some_and(|parent| self.remote.contains(&parent)) {
                self.remote.insert(shard);
            }
        }
    }

    pub(crate) fn locality(&self, shard: ShardId) -> Locality {
        if self.remote.contains(&shard) { Locality::Remote } else { Locality::Local }
    }

    /// Reads the identity file of an open broker. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// `Error::NotADataDirectory` if the file is corrupt, `Error::UnsupportedVersion`, `Error::Io`.
    pub(crate) fn read(context: &BrokerContext) -> Result<Option<Self>> {
        read_identity(&*context.fs, &context.dir)
    }

    /// Replaces the identity file atomically and fsyncs it.
    ///
    /// # Errors
    /// `Error::Io`, `Error::StorageFull`.
    pub(crate) fn write(&self, context: &BrokerContext) -> Result<()> {
        let dir = context.dir.join(CLUSTER);
        context.make_dir(&dir)?;
        replace_file(&*context.fs, &dir, "identity.new", &dir.join(IDENTITY), print(self).as_bytes())?;
        // F-56. This fails if the marker exists. A node must also start on a full disk, and tries again at the next write.
        let _ = context.fs.create(&context.dir.join(NODE_MARKER)).and_then(|_| context.fs.sync_dir(&context.dir));
        Ok(())
    }
}
