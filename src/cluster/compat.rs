//! The feature levels of a cluster's members. A node works with the nodes of the previous release, and refuses older ones.

use std::sync::OnceLock;
use std::time::Duration;

use crate::broker::partition::replication::Releases;
use crate::common::config::TopicConfig;
use crate::common::config::topic::Inherited;
use crate::common::config::topic_settings::{LEVEL_6_COUNT, SETTINGS};
use crate::common::error::{Error, Result};
use crate::common::release::PREVIOUS_RELEASE;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The feature level of this release, which nodes exchange so that they use a feature only if every member supports it.
/// Level 7 adds the topic settings of Kafka 4.4, the notes of what a topic has inherited, and version 1 of the native protocol.
pub(crate) const FEATURE_LEVEL: u32 = 7;
/// The feature level of the previous release.
pub(crate) const PEER_LEVEL_MIN: u32 = 6;
/// The time after a node's start during which a topic change may wait for all members to report their feature level.
const FEATURE_LEVELS_WAIT: Duration = Duration::from_secs(10);

/// Says what to do about the node `name`, whose feature level is below [`PEER_LEVEL_MIN`].
pub(crate) fn outdated_node(name: &str, level: u32) -> String {
    let release = match level {
        0 | 1 => "0.1.1 or earlier",
        2 | 3 => "0.1.2",
        4 => "0.1.3",
        _ => "0.1.4",
    };
    format!(
        "node {name} runs Headwater {release}, and is refused, because release {} works only with {PREVIOUS_RELEASE} and later; \
         upgrade that node, or stop all nodes and start them with one release",
        env!("CARGO_PKG_VERSION")
    )
}

/// Says what to do about the node `name` of the previous release, which wants to join through an upgraded node.
pub(crate) fn joining_too_late(name: &str) -> String {
    format!(
        "node {name} runs Headwater {PREVIOUS_RELEASE}, and cannot join, because the cluster is being upgraded or has been, and may have data that \
         it cannot read; start it with release {}",
        env!("CARGO_PKG_VERSION")
    )
}

/// What a node knows about the members' feature levels. It asks them once per second.
#[derive(Debug)]
pub(crate) struct FeatureLevels {
    /// The lock guards only this field.
    reports: Mutex<Reports>,
    reported: Notify,
    /// The end of the wait for the first reports.
    due: OnceLock<Deadline>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Reports {
    /// The lowest level that any member has reported.
    lowest: Option<u32>,
    are_complete: bool,
}

impl FeatureLevels {
    pub(crate) fn new() -> Self {
        Self { reports: Mutex::default(), reported: Notify::new(), due: OnceLock::new() }
    }

    /// Records that the node has just started, and that it will ask the members for their feature levels.
    pub(crate) fn expect_reports(&self) {
        self.due.get_or_init(|| Deadline::after(FEATURE_LEVELS_WAIT));
    }

    /// Records the lowest level that any member has reported, and whether all members have.
    pub(crate) fn set_lowest(&self, lowest: Option<u32>, are_complete: bool) {
        *self.reports.lock() = Reports { lowest, are_complete };
        self.reported.notify_all();
    }

    /// Returns the lowest level of any member, or `None` while one has never reported.
    pub(crate) fn lowest(&self) -> Option<u32> {
        let reports = *self.reports.lock();
        reports.lowest.filter(|_| reports.are_complete)
    }

    pub(crate) fn releases(&self) -> Releases {
        match *self.reports.lock() {
            Reports { lowest, .. } if lowest < Some(FEATURE_LEVEL) => Releases::Mixed,
            Reports { are_complete: false, .. } => Releases::PartlyKnown,
            Reports { are_complete: true, .. } => Releases::Current,
        }
    }

    /// Returns whether every member is known to run this release or a later one.
    pub(crate) fn are_current(&self) -> bool {
        self.releases() == Releases::Current
    }

    /// Returns the form of `wanted` that the members can store. `before` holds the topic's settings, if it exists. On a node
    /// that has just started, this may wait for the members' reports.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if a member may lack one of the settings.
    pub(crate) fn for_members(&self, before: Option<&TopicConfig>, wanted: &TopicConfig) -> Result<TopicConfig> {
        // If the topic already has something that only level 7 can read, every member has that level.
        if !wanted.needs_level_7() || before.is_some_and(TopicConfig::needs_level_7) {
            return Ok(wanted.clone());
        }
        let lowest = self.lowest().or_else(|| self.reported.wait(*self.due.get()?, || self.lowest()));
        if lowest >= Some(7) { Ok(wanted.clone()) } else { wanted.for_level_6() }
    }
}

fn needs_upgrade(setting: &'static str, value: String) -> Error {
    let limit = "a node of the cluster runs a release without this setting; upgrade all nodes first".into();
    Error::InvalidConfig { setting, value, limit }
}

impl TopicConfig {
    fn needs_level_7(&self) -> bool {
        !self.inherited.is_empty()
            || SETTINGS[LEVEL_6_COUNT..].iter().any(|setting| setting.override_in(self).is_some())
    }

    /// Returns this configuration for the nodes of feature level 6. The values that it has inherited become its own.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if it changes a setting that they lack.
    fn for_level_6(&self) -> Result<Self> {
        let mut older = Self { inherited: Inherited::default(), ..self.clone() };
        for setting in &SETTINGS[LEVEL_6_COUNT..] {
            if let Some(value) = setting.own_value_in(self).filter(|value| *value != setting.default_value()) {
                return Err(needs_upgrade(setting.name, value));
            }
            setting.reset(&mut older);
        }
        Ok(older)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(settings: &[(&str, &str)]) -> TopicConfig {
        let mut config = TopicConfig::default();
        settings.iter().for_each(|(name, value)| config.set(name, value).expect("a valid setting"));
        config
    }

    #[test]
    fn nodes_of_level_6_get_neither_notes_nor_settings_of_level_7() {
        let levels = FeatureLevels::new();
        levels.set_lowest(Some(6), true);
        let plain = with(&[("retention.ms", "5")]);
        let (inheriting, newer) = (plain.clone().into_defaults(), with(&[("remote.copy.lag.ms", "5")]));
        assert_eq!(levels.for_members(None, &inheriting).expect("storable").stored(), plain.stored());
        assert!(
            levels.for_members(None, &newer).expect_err("0.1.5 lacks it").to_string().contains("upgrade all nodes")
        );
        levels.set_lowest(Some(7), true);
        for wanted in [inheriting, newer] {
            assert_eq!(levels.for_members(None, &wanted).expect("storable").stored(), wanted.stored());
        }
    }
}
