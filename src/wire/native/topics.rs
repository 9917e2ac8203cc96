//! Native requests for the topic list. They carry a topic's settings exactly, and return Headwater's own errors.

use serde::{Deserialize, Serialize};

use crate::common::config::TopicConfig;
use crate::common::error::Result;
use crate::common::types::TopicId;

/// A request about topics. The coordinator serves all but `Watch`, so that a client never sees the list go back in time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum TopicRequest {
    /// Waits briefly while the node's topic list has the version `seen`. The reply is the current [`ListVersion`].
    Watch { seen: Option<ListVersion> },
    /// Describes the topics `names` and, with `all`, every other topic that the client may describe. The reply is a
    /// [`TopicList`].
    List { names: Vec<String>, all: bool },
    /// Creates a topic. A request that repeats the random `token` succeeds again. The reply is `()`.
    Create { name: String, token: u128, config: StoredConfig },
    /// Changes the settings that differ between `before` and `after`. The reply is `()`.
    Alter { id: TopicId, before: StoredConfig, after: StoredConfig },
    /// Deletes a topic. The reply is `()`.
    Delete { name: String, id: TopicId },
    /// Sets the number of replicas that a topic requires, or without a topic, the cluster's replication factor. Any node
    /// serves it. The reply is `()`.
    SetReplicas { topic: Option<String>, replicas: u32 },
}

/// The versions of one node's topic list and ACLs. They mean nothing to another node, or after a restart.
pub(crate) type ListVersion = (u64, u64);

/// A topic's settings, as [`TopicConfig::stored`] returns them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredConfig(Vec<(String, String)>);

impl StoredConfig {
    pub(crate) fn of(config: &TopicConfig) -> Self {
        Self(config.stored())
    }

    /// Decodes the settings.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`](crate::Error::InvalidConfig) if one comes from a later release.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn load(&self) -> Result<TopicConfig> {
        let mut config = TopicConfig::default();
        self.0.iter().try_for_each(|(name, value)| config.load(name, value)).map(|()| config)
    }

    /// Decodes the settings that this release knows.
    pub(crate) fn load_known(&self) -> TopicConfig {
        let mut config = TopicConfig::default();
        self.0.iter().for_each(|(name, value)| drop(config.load(name, value)));
        config
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TopicList {
    pub(crate) is_cluster: bool,
    pub(crate) topics: Vec<(String, TopicId, StoredConfig)>,
    /// The requested names that the client may not describe, whether or not they exist.
    pub(crate) denied: Vec<String>,
}
