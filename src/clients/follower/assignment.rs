//! Keeps a consumer's partitions in step with the topics of the directory.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::clients::follower::bookmark::Bookmark;
use crate::clients::follower::catalog::Topics;
use crate::clients::follower::cursor::bookmark::Mark;
use crate::clients::follower::fetcher::Fetcher;
use crate::clients::follower::handle::{Follower, check_listed};
use crate::clients::follower::isolation::FileMarkers;
use crate::clients::follower::partition::{FileReader, Origin};
use crate::clients::follower::subscription::Subscription;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicName, TopicPartition};
use crate::log::isolation::IsolationLevel;

/// The rules by which a consumer gains and loses partitions, and the losses that it has yet to report.
pub(super) struct Assignment {
    pub(super) follower: Follower,
    subscription: Subscription,
    start: Start,
    isolation_level: IsolationLevel,
    /// The topics that the fetcher's partitions correspond to.
    topics: Arc<Topics>,
    /// Errors that polls return once each: deleted topics, and replicas that the node does not have.
    losses: VecDeque<Error>,
    /// The error that every poll returns once nothing can be read any more.
    end: Option<Error>,
}

impl Assignment {
    /// Gives `fetcher` the partitions that `subscription` selects now, and looks up their start offsets.
    pub(super) fn new(
        follower: Follower,
        mut subscription: Subscription,
        (start, bookmark): (Start, Option<Bookmark>),
        isolation_level: IsolationLevel,
        fetcher: &mut Fetcher,
    ) -> Result<Self> {
        let topics = follower.read_topics()?;
        subscription.bind(&topics)?;
        let mut assignment =
            Self { follower, subscription, start, isolation_level, topics, losses: VecDeque::new(), end: None };
        let Some(bookmark) = bookmark else {
            return assignment.add_partitions(fetcher, start, &SortedMap::new()).map_or(Ok(assignment), Err);
        };
        let marks = assignment.without_deleted(bookmark);
        // Polls report a position that is not valid, so that the caller has a consumer with which to seek.
        assignment.add_partitions(fetcher, assignment.start_in_new_partition(), &marks);
        Ok(assignment)
    }

    /// Reads the directory's topics, and adapts the partitions of `fetcher`. Returns whether the topics had changed.
    pub(super) fn update(&mut self, fetcher: &mut Fetcher) -> Result<bool> {
        let topics = self.follower.read_topics()?;
        if Arc::ptr_eq(&topics, &self.topics) {
            return Ok(false);
        }
        self.topics = topics;
        self.remove_partitions(fetcher);
        let start = match self.start_in_new_partition() {
            // The caller cannot have meant an offset in a partition that did not exist.
            Start::Offset(_) => Start::Offset(0),
            start => start,
        };
        // A reader that could not start tries again in each fetch, which reports the error.
        self.add_partitions(fetcher, start, &SortedMap::new());
        self.end = self.subscription.end(&self.topics);
        Ok(true)
    }

    /// Returns the next loss as an error, or else the error that ends the consumer.
    #[inline]
    pub(super) fn check(&mut self) -> Result<()> {
        self.losses.pop_front().or_else(|| self.end.clone()).map_or(Ok(()), Err)
    }

    /// Returns whether all topics are deleted for good, and each deletion has been reported.
    #[cfg(feature = "stream")]
    pub(super) fn has_ended(&self) -> bool {
        self.end.is_some() && self.losses.is_empty()
    }

    /// Returns the start in a partition that was created after the consumer or its bookmark. Offset 0, unlike the log
    /// start, makes a poll report the records that retention has deleted in the meantime.
    fn start_in_new_partition(&self) -> Start {
        if matches!(self.start, Start::Earliest | Start::Latest) { Start::Offset(0) } else { self.start }
    }

    /// Returns the positions of `bookmark` in topics that still exist, and notes the loss of the others.
    fn without_deleted(&mut self, bookmark: Bookmark) -> SortedMap<TopicPartition, Mark> {
        let mut marks = bookmark.marks;
        let mut deleted = SortedSet::new();
        marks.retain(|TopicPartition { topic, .. }, mark| {
            let exists = self.topics.get(topic.as_str()).is_ok_and(|(_, entry)| entry.id == mark.topic_id());
            if !exists && self.subscription.covers(topic) {
                deleted.insert(topic.clone());
            }
            exists
        });
        self.note_deleted(deleted);
        marks
    }

    /// Removes the partitions of deleted topics, and notes which of the others the directory holds.
    fn remove_partitions(&mut self, fetcher: &mut Fetcher) {
        let mut deleted = SortedSet::new();
        fetcher.retain(|assigned| {
            let unavailable = check_listed(&self.topics, assigned.reader.files()).err();
            if matches!(unavailable, Some(Error::TopicDeleted { .. })) {
                deleted.insert(assigned.reader.name().topic.clone());
                return false;
            }
            if assigned.unavailable.is_none() {
                self.losses.extend(unavailable.clone());
            }
            assigned.unavailable = unavailable;
            true
        });
        self.note_deleted(deleted);
    }

    fn note_deleted(&mut self, topics: SortedSet<TopicName>) {
        self.losses.extend(topics.iter().map(|topic| Error::TopicDeleted { topic: topic.to_string() }));
    }

    /// Adds the selected partitions that `fetcher` lacks, each at its position in `marks` or else at `start`. Returns the
    /// first error of looking up `start` in a named topic, or `Latest` in any.
    fn add_partitions(
        &mut self,
        fetcher: &mut Fetcher,
        start: Start,
        marks: &SortedMap<TopicPartition, Mark>,
    ) -> Option<Error> {
        let mut first_error = None;
        for (name, id) in self.subscription.select(&self.topics) {
            if fetcher.find(&name).is_some() {
                continue;
            }
            let files = self.follower.partition_files(&self.topics, &name, id);
            let unavailable = check_listed(&self.topics, &files).err();
            let is_named = self.subscription.is_named(&name.topic, id);
            let origin = match (marks.get(&name), &unavailable) {
                (Some(mark), _) => Origin::Mark(*mark),
                // The partition's present end is not known here, and a later one would skip records.
                (None, Some(_)) if start == Start::Latest => Origin::Start(Start::Earliest),
                (None, _) => Origin::Start(start),
            };
            let is_filtered = self.isolation_level == IsolationLevel::ReadCommitted;
            let markers = is_filtered.then(|| FileMarkers::new(self.follower.catalog(), &files));
            let mut reader = FileReader::new(files, origin, markers);
            match (&unavailable, origin) {
                (Some(error), _) if is_named => self.losses.push_back(error.clone()),
                (None, Origin::Start(_)) => {
                    let begun = reader.begin();
                    // Looking up `Latest` again in a later poll would skip the records in between.
                    if begun.is_err() && (is_named || start == Start::Latest) && first_error.is_none() {
                        let error = self.follower.confirm(reader.files(), begun).err();
                        first_error = error.filter(|error| is_named || !matches!(error, Error::TopicDeleted { .. }));
                    }
                }
                // The first read checks a mark.
                _ => {}
            }
            fetcher.assign(reader, unavailable);
        }
        first_error
    }
}
