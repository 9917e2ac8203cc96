//! What only a cluster with nodes of earlier releases needs: the members' feature levels, and topic settings in the form that
//! the first release reads. The messages of those releases are in [`protocol::compat`](crate::cluster::protocol::compat).

use std::sync::OnceLock;
use std::time::Duration;

use crate::broker::partition::replication::Capability;
use crate::common::config::PAGE;
use crate::common::config::topic::Inherited;
use crate::common::config::topic_settings::{
    AGE_FROM_APPEND, Effect, FIRST_RELEASE_COUNT, LEVEL_6_COUNT, SETTINGS, Setting,
};
use crate::common::config::{CleanupPolicy, TopicConfig};
use crate::common::error::{Error, Result};
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The feature level of this release, which nodes exchange so that they use a feature only if every member supports it.
/// Headwater's first release has level 0. Level 1 adds `max.compaction.lag.ms` and the timestamp limits. Level 2 adds
/// parked jobs, the client records of groups, and leaders in the groups whose partitions the broker tracks. Level 3
/// adds splits, zones and staged batches. Level 4 adds the steering of jobs, the committed facts about members,
/// queue state outside the metadata shard, and `retention.from.append`. Level 5 adds the deletion of producer names,
/// the outcomes of jobs, and acks that follow a queue to its next node. Level 6 lets workers keep their jobs there.
/// Level 7 adds the topic settings of Kafka 4.4, and the notes of what a topic has inherited.
pub(crate) const FEATURE_LEVEL: u32 = 7;
/// The feature level from which nodes report their versions and clocks.
pub(crate) const REPORT_LEVEL: u32 = 4;
/// The feature level from which nodes can split shards, place them by zone, and stage batches.
pub(crate) const SPLIT_LEVEL: u32 = 3;
/// The time after a node's start during which a topic change may wait for all members to report their feature level.
const FEATURE_LEVELS_WAIT: Duration = Duration::from_secs(10);
/// The lowest `max.message.bytes` that the first release accepts.
const FIRST_RELEASE_MESSAGE_BYTES_MIN: u32 = 1024;

/// Returns the release that has a feature level, if it is one of those that do not report their version.
pub(crate) fn release_of(level: u32) -> Option<&'static str> {
    ["0.1.0", "0.1.1"].get(level as usize).copied()
}

/// What a node knows about the members' feature levels. It asks them once per second.
#[derive(Debug)]
pub(crate) struct FeatureLevels {
    /// The lowest feature level that a member has reported in the periodic in-sync replica check.
    lowest_level: AtomicU64,
    /// True once every member has reported a feature level. Until then, a silent one may run the first release.
    knows_feature_levels: AtomicBool,
    /// True once the cluster has committed that every member, also a future one, has level 4.
    is_level_committed: AtomicBool,
    feature_levels_known: Notify,
    /// The end of the wait for the feature levels. Not set in a cluster client, which never learns them.
    feature_levels_due: OnceLock<Deadline>,
}

impl FeatureLevels {
    pub(crate) fn new() -> Self {
        Self {
            lowest_level: AtomicU64::new(u32::MAX.into()),
            knows_feature_levels: AtomicBool::new(false),
            is_level_committed: AtomicBool::new(false),
            feature_levels_known: Notify::new(),
            feature_levels_due: OnceLock::new(),
        }
    }

    /// Records the lowest feature level of any member. Such a member would reject what only later levels have.
    pub(crate) fn set_lowest_level(&self, level: u32) {
        // Relaxed: the level orders nothing else, and is set again every second.
        self.lowest_level.store(level.into(), Ordering::Relaxed);
    }

    /// Records that this is a node that has just started, and that it will ask the members for their feature levels.
    pub(crate) fn expect_feature_levels(&self) {
        self.feature_levels_due.get_or_init(|| Deadline::after(FEATURE_LEVELS_WAIT));
    }

    /// Records that every member has reported its feature level. Call
    /// [`set_lowest_level`](Self::set_lowest_level) first.
    pub(crate) fn set_feature_levels_known(&self) {
        // Release: pairs with the load in `wait_for_feature_levels`, and publishes `lowest_level`.
        self.knows_feature_levels.store(true, Ordering::Release);
        self.feature_levels_known.notify_all();
    }

    /// Records that the cluster has committed feature level 4.
    pub(crate) fn set_level_committed(&self) {
        // Relaxed: the flag never changes back, and publishes no other memory.
        self.is_level_committed.store(true, Ordering::Relaxed);
        self.feature_levels_known.notify_all();
    }

    /// Returns whether the cluster has committed feature level 4. Waits a moment if it may be about to, as a new cluster is.
    pub(crate) fn wait_for_committed_level(&self) -> bool {
        const WAIT: Duration = Duration::from_secs(3);
        let is_committed = || self.supports(Capability::SpreadQueues);
        self.feature_levels_known.wait_without_spinning(Deadline::after(WAIT), is_committed).unwrap_or(false)
    }

    /// Returns whether every member has reported its feature level. Waits for that if the node has just started.
    fn wait_for_feature_levels(&self) -> bool {
        // Acquire: pairs with the store in `set_feature_levels_known`.
        let are_known = || self.knows_feature_levels.load(Ordering::Acquire).then_some(());
        let wait = || self.feature_levels_known.wait(*self.feature_levels_due.get()?, are_known);
        are_known().or_else(wait).is_some()
    }

    /// Returns the form of `wanted` that the members can store. `before` holds the topic's settings, if it exists.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if a member is known to lack one of the settings.
    pub(crate) fn for_members(&self, before: Option<&TopicConfig>, wanted: &TopicConfig) -> Result<TopicConfig> {
        if wanted.has_override(AGE_FROM_APPEND) && !before.is_some_and(|before| before.has_override(AGE_FROM_APPEND)) {
            if self.feature_levels_due.get().is_none() {
                let what = format!("the client of a cluster port cannot set {AGE_FROM_APPEND}; connect to a listener");
                return Err(Error::Unsupported { what });
            } else if !self.wait_for_committed_level() {
                return Err(needs_upgrade(AGE_FROM_APPEND, wanted.age_from_append.to_string()));
            }
        }
        // A silent member may be older, unless the topic already has something that only level 7 can read.
        let has_level_7 = || {
            before.is_some_and(TopicConfig::needs_level_7)
                || self.wait_for_feature_levels() && self.feature_level() >= Some(7)
        };
        let wanted = &if wanted.needs_level_7() && !has_level_7() { wanted.for_level_6()? } else { wanted.clone() };
        let suits_older = |config: &TopicConfig| config.for_mixed_cluster().is_ok_and(|it| it.is_identical(config));
        // If the topic already has something that the first release cannot read, no member runs that release.
        let is_in_doubt = !suits_older(wanted) && before.is_none_or(suits_older) && !self.wait_for_feature_levels();
        match wanted.for_mixed_cluster() {
            plain if self.has_older_member() => plain,
            Ok(plain) if is_in_doubt => Ok(plain),
            _ => Ok(wanted.clone()),
        }
    }

    /// Returns whether every member has `capability`, or `None` while that is unknown.
    pub(crate) fn supports(&self, capability: Capability) -> Option<bool> {
        match capability {
            Capability::StoredMembers | Capability::ForwardedTransactions => Some(!self.has_older_member()),
            // Relaxed: see `set_level_committed`.
            Capability::ParkedJobs if self.is_level_committed.load(Ordering::Relaxed) => Some(true),
            Capability::ParkedJobs | Capability::GroupLeaders => self.feature_level().map(|level| level >= 2),
            Capability::SteeredJobs | Capability::TableStates => self.feature_level().map(|level| level >= 4),
            // A silent member may be older, and one such record would lock it out of the queue or the groups.
            // Acquire: pairs with the store in `set_feature_levels_known`.
            Capability::JobOutcomes | Capability::PartitionCounts
                if !self.knows_feature_levels.load(Ordering::Acquire) =>
            {
                None
            }
            Capability::JobOutcomes | Capability::ForwardedQueues | Capability::PartitionCounts => {
                self.feature_level().map(|level| level >= 5)
            }
            Capability::ResumedJobs => self.feature_level().map(|level| level >= 6),
            // A silent member may be older, and its replicas would differ. Only an admin call asks, so it may wait.
            Capability::DeletedNames => Some(self.wait_for_feature_levels() && self.feature_level() >= Some(5)),
            // Relaxed: see `set_level_committed`.
            Capability::SpreadQueues | Capability::LeaderAdmissions
                if self.is_level_committed.load(Ordering::Relaxed) =>
            {
                Some(true)
            }
            Capability::SpreadQueues | Capability::LeaderAdmissions => {
                self.feature_level().filter(|level| *level < 4).map(|_| false)
            }
        }
    }

    /// Returns whether a member runs the first release.
    pub(crate) fn has_older_member(&self) -> bool {
        // Relaxed: the level orders nothing else, and is refreshed every second.
        self.lowest_level.load(Ordering::Relaxed) == 0
    }

    /// Returns the lowest level of any member, or `None` while a node that has just started waits for their reports.
    pub(crate) fn feature_level(&self) -> Option<u32> {
        // Acquire: pairs with the store in `set_feature_levels_known`.
        let are_known = self.knows_feature_levels.load(Ordering::Acquire);
        // A member that stays down must not hold back the others for good.
        let is_overdue = || self.feature_levels_due.get().is_some_and(|due| due.left().is_none());
        // Relaxed: ordered by the load above.
        let lowest = self.lowest_level.load(Ordering::Relaxed) as u32;
        (are_known || lowest < REPORT_LEVEL || is_overdue()).then_some(lowest)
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

    /// Returns the nearest configuration that the first release can read. It lacks the newer settings, and
    /// `segment_bytes` is rounded up to whole pages, and to at least four batches of `max_message_bytes`.
    pub(crate) fn for_older_nodes(&self) -> Self {
        let mut older = self.fields_only();
        SETTINGS[FIRST_RELEASE_COUNT..].iter().for_each(|setting| setting.reset(&mut older));
        older.max_message_bytes = self.max_message_bytes.max(FIRST_RELEASE_MESSAGE_BYTES_MIN);
        if self.cleanup_policy == CleanupPolicy::None {
            older.cleanup_policy = CleanupPolicy::Delete;
        }
        let least = self.segment_bytes.max((u64::from(self.max_message_bytes) + 64) * 4);
        older.segment_bytes = least.checked_next_multiple_of(PAGE).unwrap_or(least);
        older
    }

    /// Fails if the topic uses a setting or a value that the first release does not know.
    pub(crate) fn check_for_older_nodes(&self) -> Result<()> {
        let older = Self { segment_bytes: self.segment_bytes, ..self.for_older_nodes() };
        let is_lost = |setting: &&Setting| match setting.effect {
            Effect::Field { read, .. } => read(self) != read(&older),
            Effect::Inert { default } => setting.given_in(self).is_some_and(|value| value != default),
        };
        let Some(setting) = SETTINGS.iter().find(is_lost) else { return Ok(()) };
        Err(needs_upgrade(setting.name, setting.override_in(self).unwrap_or_default()))
    }

    /// Returns what the clients of a cluster port are told. One of an earlier release skips a topic with a setting that it
    /// does not know, so they get only what matters to them.
    pub(crate) fn for_cluster_clients(&self) -> Self {
        Self { age_from_append: false, ..self.fields_only() }
    }

    /// Returns this configuration in a form that a cluster with a node of the first release can store. It behaves the
    /// same, but a setting at its default value no longer counts as set.
    ///
    /// # Errors
    /// See [`check_for_older_nodes`](Self::check_for_older_nodes).
    pub(crate) fn for_mixed_cluster(&self) -> Result<Self> {
        self.check_for_older_nodes().map(|()| self.fields_only())
    }

    /// Returns whether both configurations are equal, or differ only by the rounding of `segment_bytes` for an
    /// [older release](Self::for_older_nodes).
    pub(crate) fn equals_after_rounding(&self, other: &Self) -> bool {
        let rounded = |config: &Self| Self { segment_bytes: config.for_older_nodes().segment_bytes, ..config.clone() };
        rounded(self) == rounded(other)
    }

    /// Returns the second `segment.bytes` for other nodes, if the first release would reject the real one. This release uses
    /// the first entry of a name, and that release uses the last.
    pub(crate) fn second_segment_bytes(&self) -> Option<(String, String)> {
        let bytes = self.for_older_nodes().segment_bytes;
        (bytes != self.segment_bytes).then(|| ("segment.bytes".into(), bytes.to_string()))
    }

    /// Applies a request to alter the topic from `seen` to `wanted`, and returns the new configuration. Returns `None`
    /// if the request is based on outdated settings.
    ///
    /// `seen` may also be the view of an [older release](Self::for_older_nodes) or of a [client](Self::for_cluster_clients).
    /// What that view lacks is kept.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if `wanted` conflicts with a setting that the view lacks.
    pub(crate) fn altered(&self, seen: &Self, wanted: &Self) -> Result<Option<Self>> {
        if self != seen && self.for_older_nodes() != *seen && self.for_cluster_clients() != *seen {
            return Ok(None);
        }
        let mut after = wanted.clone();
        // A client's view has no notes of what is inherited.
        if seen.inherited.is_empty() && wanted.inherited.is_empty() {
            after.inherited.clone_from(&self.inherited);
        }
        let untouched = SETTINGS.iter().filter(|setting| !setting.differs(seen, wanted));
        untouched.for_each(|setting| setting.copy(self, &mut after));
        // An older node keeps the rounded size, so this node must take it too.
        after.segment_bytes = wanted.segment_bytes;
        after.check().map(|()| Some(after))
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
    fn default_value_is_not_recorded_until_all_feature_levels_are_known() {
        let (levels, mut wanted) = (FeatureLevels::new(), TopicConfig::default());
        wanted.set("message.timestamp.type", "CreateTime").expect("a valid setting");
        let stored = |before: Option<&TopicConfig>| levels.for_members(before, &wanted).expect("storable").stored();
        assert_eq!(stored(None), TopicConfig::default().stored());
        assert_eq!(stored(Some(&wanted)), wanted.stored());
        levels.set_feature_levels_known();
        assert_eq!(stored(None), wanted.stored());
    }

    #[test]
    fn nodes_of_level_6_get_neither_notes_nor_settings_of_level_7() {
        let levels = FeatureLevels::new();
        levels.set_lowest_level(6);
        levels.set_feature_levels_known();
        let plain = with(&[("retention.ms", "5")]);
        let (inheriting, newer) = (plain.clone().into_defaults(), with(&[("remote.copy.lag.ms", "5")]));
        assert_eq!(levels.for_members(None, &inheriting).expect("storable").stored(), plain.stored());
        assert!(
            levels.for_members(None, &newer).expect_err("0.1.5 lacks it").to_string().contains("upgrade all nodes")
        );
        levels.set_lowest_level(7);
        for wanted in [inheriting, newer] {
            assert_eq!(levels.for_members(None, &wanted).expect("storable").stored(), wanted.stored());
        }
    }

    #[test]
    fn age_from_append_waits_for_all_members_and_is_hidden_from_clients() {
        let (levels, wanted) = (FeatureLevels::new(), with(&[(AGE_FROM_APPEND, "true"), ("compression.type", "gzip")]));
        assert!(
            matches!(levels.for_members(None, &wanted), Err(Error::Unsupported { .. })),
            "a client knows no levels"
        );
        levels.expect_feature_levels();
        levels.set_lowest_level(3);
        levels.set_feature_levels_known();
        let refusal = levels.for_members(None, &wanted).expect_err("0.1.2 lacks the setting");
        assert!(matches!(refusal, Error::InvalidConfig { setting: AGE_FROM_APPEND, .. }), "{refusal}");
        levels.set_level_committed();
        assert_eq!(levels.for_members(None, &wanted).expect("storable"), wanted);

        let seen = wanted.for_cluster_clients();
        assert!(seen.stored().iter().all(|(name, _)| !name.ends_with(AGE_FROM_APPEND)));
        let after = wanted.altered(&seen, &TopicConfig { partitions: 4, ..seen.clone() }).expect("valid");
        assert_eq!(after, Some(TopicConfig { partitions: 4, ..wanted }));
    }

    #[test]
    fn older_member_counts_while_another_is_silent() {
        let levels = FeatureLevels::new();
        levels.expect_feature_levels();
        levels.set_lowest_level(1);
        assert_eq!((levels.feature_level(), levels.has_older_member()), (Some(1), false));
        let levels = FeatureLevels::new();
        levels.set_lowest_level(FEATURE_LEVEL);
        assert_eq!(levels.feature_level(), None);
        levels.set_feature_levels_known();
        assert_eq!(levels.feature_level(), Some(FEATURE_LEVEL));
    }

    #[test]
    fn outdated_segment_size_does_not_match_current_settings() {
        let [old, now] = [1 << 20, 2 << 20].map(|segment_bytes| TopicConfig { segment_bytes, ..Default::default() });
        let applies = |seen: &TopicConfig| now.altered(seen, seen).expect("valid").is_some();
        assert_eq!([&old, &now, &now.for_older_nodes()].map(applies), [false, true, true]);
    }

    #[test]
    fn mixed_cluster_stores_only_what_first_release_reads() {
        let harmless =
            with(&[("retention.ms", "-1"), ("message.timestamp.type", "CreateTime"), ("preallocate", "false")]);
        assert_eq!(harmless.for_mixed_cluster().expect("all defaults").stored(), TopicConfig::default().stored());
        let newer = [
            ("message.timestamp.type", "LogAppendTime"),
            ("compression.type", "gzip"),
            ("min.insync.replicas", "2"),
            ("max.compaction.lag.ms", "5"),
            ("cleanup.policy", ""),
            ("max.message.bytes", "1023"),
            ("preallocate", "true"),
        ];
        for (name, value) in newer {
            let refusal = with(&[(name, value)]).for_mixed_cluster().expect_err(name);
            assert!(matches!(refusal, Error::InvalidConfig { setting, .. } if setting == name), "{refusal}");
        }
    }

    #[test]
    fn alteration_keeps_what_its_proposer_did_not_see() {
        let current = with(&[("retention.ms", "-1"), ("min.insync.replicas", "2"), ("preallocate", "true")]);
        for seen in [current.fields_only(), current.for_older_nodes()] {
            let wanted = TopicConfig { partitions: 4, ..seen.clone() };
            let after = current.altered(&seen, &wanted).expect("valid").expect("not outdated");
            assert_eq!((after.partitions, after.overrides()), (4, current.overrides()));
        }
        let emptied = current.altered(&current, &TopicConfig::default()).expect("valid").expect("not outdated");
        assert_eq!(emptied.overrides(), []);
    }
}
