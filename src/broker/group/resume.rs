//! Where a group was in partitions for which it has no committed offset, so that it skips nothing when it returns.
//!
//! A group lacks a commit if its offsets expired, if it has had no record from that partition yet, or if the partition was
//! added while it was away. Kafka clients and group descriptions do not see any of this.

use std::collections::BTreeMap;

use crate::broker::group::offset_record::{Committed, Key, Resume};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::common::config::Start;
use crate::common::types::{Offset, Timestamp, TopicId};

/// How many resume points all groups together may have, about 10 MB. Groups that are used once leave theirs behind.
pub(crate) const RESUME_POINTS_MAX: usize = 100_000;

/// The resume points of one group.
#[derive(Debug, Default)]
pub(crate) struct ResumePoints {
    offsets: BTreeMap<TopicIdPartition, Offset>,
    /// Where it begins in the other partitions of the topics that it has read.
    topics: BTreeMap<TopicId, Start>,
}

impl ResumePoints {
    /// Collects those of a group. A group that has never committed has none: it is new each time.
    pub(crate) fn new(group: &str, commits: &BTreeMap<Key, Committed>, resumes: &BTreeMap<Key, Resume>) -> Self {
        let resumes: Vec<_> = resumes.iter().filter(|(key, _)| &*key.group == group).collect();
        if resumes.is_empty() {
            return Self::default();
        }
        let mut oldest_commits: BTreeMap<TopicId, Timestamp> = BTreeMap::new();
        for (key, committed) in commits.iter().filter(|(key, _)| &*key.group == group) {
            let oldest = oldest_commits.entry(key.topic).or_insert(committed.committed_at);
            *oldest = committed.committed_at.min(*oldest);
        }
        if oldest_commits.is_empty() && !resumes.iter().any(|(_, resume)| resume.is_expired) {
            return Self::default();
        }
        let mut points = Self::default();
        for (key, resume) in resumes {
            points.offsets.insert((key.topic, key.partition), resume.offset);
            // Not the log start while there are commits: the partition may be old, and its member slow to begin.
            let since = oldest_commits.get(&key.topic).copied().map(Start::Timestamp);
            points.topics.extend(since.or(resume.is_expired.then_some(Start::Earliest)).map(|it| (key.topic, it)));
        }
        points
    }

    /// Returns where the group continues in a partition; `None` if it is new there.
    pub(crate) fn of(&self, place: TopicIdPartition) -> Option<Start> {
        self.offsets.get(&place).copied().map(Start::Offset).or(self.topics.get(&place.0).copied())
    }
}
