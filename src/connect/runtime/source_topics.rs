//! The topics that a source writes to, and their configuration.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::topic::handle::Topic;
use crate::common::config::TopicConfig;
use crate::common::config::topic_settings::AGE_FROM_APPEND;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Timestamp, TopicId};
use crate::connect::runtime::context::Context;
use crate::platform::time::Deadline;

/// The time after which a topic that has refused [`AGE_FROM_APPEND`] is asked again.
const REFUSAL_PAUSE: Duration = Duration::from_secs(300);

type Configure = Arc<dyn Fn(&mut TopicConfig) + Send + Sync>;

/// A source's settings for its topics.
#[derive(Clone)]
pub(in crate::connect) struct SourceTopics {
    /// The topic of the records for which the source names none.
    pub(in crate::connect) default: String,
    pub(in crate::connect) configure: Option<Configure>,
    /// The end of the [`REFUSAL_PAUSE`] of each topic.
    refusals: SortedMap<TopicId, Deadline>,
}

impl SourceTopics {
    pub(in crate::connect) fn new(default: &str) -> Self {
        Self { default: default.into(), configure: None, refusals: SortedMap::new() }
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
        &mut self,
        context: &Context,
        name: &str,
        change: impl Fn(&mut TopicConfig),
    ) -> Result<Topic> {
        let broker = context.ownership.broker();
        let wanted = |this: &Self, mut config: TopicConfig| {
            change(&mut config);
            this.configured(config)
        };
        let topic = match broker.topic(name).open() {
            Err(Error::UnknownTopic { .. }) => {
                broker.topic(name).config(wanted(self, TopicConfig::default())).open_or_create_with_defaults()?
            }
            opened => opened?,
        };
        let changed = wanted(self, TopicConfig::clone(&topic.known_config()));
        if !changed.is_identical(&topic.known_config()) {
            let age = |config: &TopicConfig| config.retention.age.unwrap_or(Duration::MAX);
            let has_records =
                || (0..topic.partition_count()).any(|id| topic.offsets(id).is_ok_and(|it| !it.is_empty()));
            // The records that are there may be old, and must not go as soon as the topic gets an age.
            if age(&changed) < age(&topic.known_config()) && has_records() {
                self.age_from_append(context, &topic)?;
            }
            topic.alter(|config| *config = wanted(self, config.clone()))?;
        }
        Ok(topic)
    }

    /// Makes the age of `topic`'s records count from their append, if one that is about to be appended has the timestamp
    /// `oldest`, and would otherwise expire early. Topics that never get old records keep settings that earlier releases read.
    ///
    /// # Errors
    /// Those of altering the topic. If the broker lacks the setting, it raises an alert instead.
    pub(in crate::connect) fn keep_old_records(
        &mut self,
        context: &Context,
        topic: &Topic,
        oldest: Timestamp,
    ) -> Result<()> {
        let is_old = topic.known_config().expires_early(oldest, context.now());
        if is_old && self.refusals.get(&topic.id()).is_none_or(|pause| pause.left().is_none()) {
            self.age_from_append(context, topic)?;
        }
        Ok(())
    }

    /// Turns [`AGE_FROM_APPEND`] on, unless the user has chosen a value. Raises an alert if the broker refuses that.
    fn age_from_append(&mut self, context: &Context, topic: &Topic) -> Result<()> {
        let config = topic.known_config();
        let wanted = || self.configured(TopicConfig { age_from_append: true, ..TopicConfig::clone(&config) });
        if config.age_from_append || config.has_override(AGE_FROM_APPEND) || !wanted().age_from_append {
            return Ok(());
        }
        match topic.alter(|config| config.age_from_append = true) {
            Err(error @ (Error::InvalidConfig { .. } | Error::Unsupported { .. } | Error::Denied { .. })) => {
                self.refusals.insert(topic.id(), Deadline::after(REFUSAL_PAUSE));
                context.control.warn([format!("old records of {} expire by their timestamps: {error}", topic.name())]);
                Ok(())
            }
            altered => altered.map(drop),
        }
    }
}
