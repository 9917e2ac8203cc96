//! The topics that a source writes to, and their configuration.

use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::common::config::TopicConfig;
use crate::common::error::{Error, Result};

type Configure = Arc<dyn Fn(&mut TopicConfig) + Send + Sync>;

/// A source's settings for its topics.
#[derive(Clone)]
pub(in crate::connect) struct SourceTopics {
    /// The topic of the records for which the source names none.
    pub(in crate::connect) default: String,
    pub(in crate::connect) configure: Option<Configure>,
}

impl SourceTopics {
    pub(in crate::connect) fn new(default: &str) -> Self {
        Self { default: default.into(), configure: None }
    }

    /// Returns `config` with the user's settings.
    pub(in crate::connect) fn configured(&self, mut config: TopicConfig) -> TopicConfig {
        let partitions = config.partitions;
        self.configure.iter().for_each(|configure| configure(&mut config));
        config.partitions = config.partitions.max(partitions);
        config
    }

    /// Opens or creates a topic. `change` makes the source's own settings, which those of the user override.
    ///
    /// # Errors
    /// Those of creating or altering the topic.
    pub(in crate::connect) fn open(
        &self,
        broker: &Broker,
        name: &str,
        change: impl Fn(&mut TopicConfig),
    ) -> Result<Topic> {
        let wanted = |mut config: TopicConfig| {
            change(&mut config);
            self.configured(config)
        };
        let topic = match broker.topic(name).open() {
            Err(Error::UnknownTopic { .. }) => {
                broker.topic(name).config(wanted(TopicConfig::default())).open_or_create()?
            }
            opened => opened?,
        };
        if !wanted(TopicConfig::clone(&topic.config())).is_identical(&topic.config()) {
            topic.alter(|config| *config = wanted(config.clone()))?;
        }
        Ok(topic)
    }
}
