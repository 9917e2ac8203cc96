//! Reports the records that a sink forwards although the remote topic's retention has already expired them.

use std::time::Duration;

use crate::common::config::topic_settings::AGE_FROM_APPEND;
use crate::common::sorted::SortedMap;
use crate::common::types::{Timestamp, TopicName};
use crate::connect::kafka::remote::Remote;
use crate::connect::runtime::context::Context;
use crate::platform::time::Deadline;
use crate::remote::client::error::ClientError;

/// Kafka's default `retention.ms`.
const DEFAULT_MS: i64 = 7 * 24 * 3_600_000;
/// How long the status shows a topic after its last expired record.
const SHOWN_FOR: Duration = Duration::from_secs(3600);

/// The age of a record's own timestamp at which a remote topic deletes it.
#[derive(Clone, Copy)]
pub(super) enum AgeLimit {
    None,
    Millis(i64),
    /// The broker does not tell.
    Unknown,
}

impl AgeLimit {
    pub(super) fn of(remote: &mut Remote, topic: &TopicName) -> Result<Self, ClientError> {
        let settings = match remote.retry(|client| client.settings(topic.as_str())) {
            Err(error) if !error.is_retriable() => return Ok(Self::Unknown),
            settings => settings?,
        };
        let value = |name| settings.iter().find(|(its, _)| its == name).map(|(_, value)| value.as_str());
        let exemptions =
            [("cleanup.policy", "compact"), ("message.timestamp.type", "LogAppendTime"), (AGE_FROM_APPEND, "true")];
        Ok(match value("retention.ms").and_then(|ms| ms.parse().ok()) {
            _ if exemptions.iter().any(|(name, exempt)| value(name) == Some(exempt)) => Self::None,
            Some(..0) => Self::None,
            Some(ms) => Self::Millis(ms),
            None => Self::Unknown,
        })
    }
}

/// The remote topics that have got expired records lately, each with its problem and the time until which that is shown.
#[derive(Default)]
pub(super) struct Expiries(SortedMap<TopicName, (String, Deadline)>);

impl Expiries {
    /// Reports a record with this `timestamp`, if `topic` is going to delete it at once.
    pub(super) fn check(&mut self, context: &Context, topic: &TopicName, limit: AgeLimit, timestamp: Timestamp) {
        let age = context.ownership.broker().registry().context().clock.now().0.saturating_sub(timestamp.0);
        let problem = match limit {
            AgeLimit::Millis(ms) if age > ms => format!(
                "the remote topic {topic} gets records that are older than its retention.ms of {ms}, so it may delete them at once; \
                 raise that setting, and forward them again"
            ),
            AgeLimit::Unknown if age > DEFAULT_MS => format!(
                "the remote topic {topic} gets records that are older than Kafka's default retention of seven days; check its \
                 retention.ms, and allow this user DescribeConfigs on it"
            ),
            _ => return,
        };
        if self.0.insert(topic.clone(), (problem, Deadline::after(SHOWN_FOR))).is_none() {
            self.show(context);
        }
    }

    /// Brings the pipeline's status up to date.
    pub(super) fn show(&mut self, context: &Context) {
        self.0.retain(|_, (_, until)| until.left().is_some());
        context.control.set_problems("retention", self.0.values().map(|(problem, _)| problem.clone()));
    }
}
