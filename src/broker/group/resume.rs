//! Resume points: a group's positions in partitions without a committed offset, so that it skips no records when it
//! returns.
//!
//! A group lacks a commit if its offsets expired, if it has not received a record from the partition yet, or if the
//! partition was added while it was inactive. Resume points are not visible to Kafka clients or in group descriptions.

use crate::broker::group::group_map::GroupMap;
use crate::broker::group::offset_record::{Committed, Resume, WHOLE_TOPIC};
use crate::common::config::Start;
use crate::common::sorted::SortedMap;
#[cfg(feature = "client")]
use crate::common::types::PartitionId;
use crate::common::types::{Offset, Timestamp, TopicId, TopicIdPartition};

/// Maximum number of resume points (positions in partitions without a commit) of all groups together, about 10 MB.
/// Without a limit, groups that are used only once would leave their resume points behind forever.
pub(crate) const RESUME_POINTS_MAX: usize = 100_000;

/// The metadata of a commit that only stores where a remote consumer with `Start::Latest` has started. Such a commit
/// does not make its group a returning one, because other members of a new group may not have started yet.
pub(crate) const START_METADATA: &str = "headwater: start offset";

/// The positions at which one group continues in partitions where it has no committed offset.
#[derive(Debug, Default)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct ResumePoints {
    offsets: SortedMap<TopicIdPartition, Offset>,
    /// For each topic that the group has consumed, the start position in partitions that have no saved offset, such as
    /// newly added ones.
    topics: SortedMap<TopicId, Start>,
    /// Whether the group has never committed, so that the positions only say where it first started. Remote clients do not learn this.
    #[cfg_attr(feature = "client", serde(skip))]
    pub(crate) are_starts: bool,
}

impl ResumePoints {
    /// Collects where `group` should resume in the partitions for which it has no committed offset. The result is empty
    /// if the group has never committed.
    pub(crate) fn new(group: &str, commits: &GroupMap<Committed>, resumes: &GroupMap<Resume>) -> Self {
        let resumes: Vec<_> = resumes.of_group(group).collect();
        let mut points = Self::default();
        let is_progress = |commit: &Committed| commit.negative.is_none() && commit.metadata != START_METADATA;
        for (key, committed) in commits.of_group(group).filter(|(_, it)| is_progress(it)) {
            points.note_commit_time(key.topic, committed.committed_at);
        }
        if points.topics.is_empty() && !resumes.iter().any(|(_, resume)| resume.is_expired) {
            return Self::default();
        }
        for (key, resume) in resumes {
            points.offsets.insert((key.topic, key.partition), resume.offset);
            if resume.is_expired {
                points.topics.entry(key.topic).or_insert(Start::Earliest);
            }
        }
        points
    }

    /// Collects where a `group` that has never committed first started, which was at the time `since`.
    pub(super) fn of_starts(group: &str, resumes: &GroupMap<Resume>, since: Timestamp) -> Self {
        let mut points = Self { are_starts: true, ..Self::default() };
        for (key, resume) in resumes.of_group(group) {
            points.offsets.insert((key.topic, key.partition), resume.offset);
            points.topics.insert(key.topic, Start::Timestamp(since));
        }
        points
    }

    /// Makes the group start at the beginning of those `partitions` in which it has no position, because they are new to it.
    #[cfg(feature = "listener")]
    pub(crate) fn with_added(mut self, partitions: impl IntoIterator<Item = TopicIdPartition>) -> Self {
        partitions.into_iter().for_each(|place| _ = self.offsets.entry(place).or_insert(0));
        self
    }

    /// Notes that the group knew `topic` when that had `count` partitions.
    #[cfg(feature = "client")]
    pub(crate) fn note_partition_count(&mut self, topic: TopicId, count: PartitionId) {
        let lowest = self.offsets.entry((topic, WHOLE_TOPIC)).or_insert(count.into());
        *lowest = Offset::from(count).min(*lowest);
    }

    /// Notes a commit in `topic`. Where nothing else is known, the group starts at the time of the oldest. The log start could
    /// replay an old partition whose member was merely slow to start.
    pub(crate) fn note_commit_time(&mut self, topic: TopicId, time: Timestamp) {
        if !matches!(self.topics.get(&topic), Some(Start::Timestamp(older)) if *older < time) {
            self.topics.insert(topic, Start::Timestamp(time));
        }
    }

    /// Removes the positions in the topics for which `is_kept` returns `false`.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn retain_topics(&mut self, is_kept: impl Fn(TopicId) -> bool) {
        self.offsets.retain(|(topic, _), _| is_kept(*topic));
        self.topics.retain(|topic, _| is_kept(*topic));
    }

    /// Returns the time of the group's oldest commit, or of its first start.
    pub(crate) fn since(&self) -> Option<Timestamp> {
        self.topics
            .values()
            .filter_map(|start| if let Start::Timestamp(time) = start { Some(*time) } else { None })
            .min()
    }

    /// Returns the position at which the group resumes in a partition, or `None` if it has no history in that topic.
    pub(crate) fn of(&self, place: TopicIdPartition) -> Option<Start> {
        let is_added = self.offsets.get(&(place.0, WHOLE_TOPIC)).is_some_and(|count| Offset::from(place.1) >= *count);
        match self.offsets.get(&place) {
            Some(offset) => Some(Start::Offset(*offset)),
            None if is_added => Some(Start::Earliest),
            None => self.topics.get(&place.0).copied(),
        }
    }
}
