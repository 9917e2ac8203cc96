//! Determines the offsets at which a consumer starts in its newly assigned partitions.

use std::cell::OnceCell;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::group::membership::Membership;
use crate::broker::group::resume::ResumePoints;
use crate::broker::partition::offset_lookups::{OffsetLookups, Position};
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::JoinedGroup;
use crate::clients::consumer::fetcher::Fetcher;
use crate::clients::consumer::subscription::Subscription;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicIdPartition, TopicPartition};
use crate::log::sync_many::sync_all;
use crate::platform::time::Deadline;

/// How long a consumer waits for its coordinator to store the start offsets. A rebalance can hold them up, and may need this thread.
const STORE_WAIT: Duration = Duration::from_secs(3);

/// Where a consumer starts in one partition.
pub(super) enum Resolved {
    At(Position),
    /// The partition's leader has not responded yet.
    Pending,
    /// The topic was deleted after the partition was assigned.
    Deleted,
}

/// A request for start offsets. Resolving it can wait for the disk or for other nodes, so it borrows nothing from the
/// consumer, and an async poll can hand it to another thread.
pub(super) struct StartOffsets {
    pub(super) granted: Vec<TopicIdPartition>,
    pub(super) subscription: Subscription,
    pub(super) joined: Option<JoinedGroup>,
    pub(super) start: Start,
    /// A fetcher with the consumer's visibility and isolation level.
    pub(super) fetcher: Fetcher,
    pub(super) lookups: Option<Arc<OffsetLookups>>,
}

impl StartOffsets {
    /// Returns the start of each partition in `granted`. The list ends with the first error.
    pub(super) fn resolve(self) -> Vec<Result<Resolved>> {
        if self.start == Start::Latest
            && self.subscription.may_open_topics()
            && let Some(joined) = &self.joined
            && let Membership::Remote(member) = &**joined.member()
        {
            member.expect_new_topics();
        }
        self.sync_latest_starts();
        self.look_up();
        let mut starts = Vec::new();
        let resume_points = OnceCell::new();
        for place in &self.granted {
            starts.push(self.resolve_one(*place, &resume_points));
            if starts.last().is_some_and(Result::is_err) {
                break;
            }
        }
        if self.start == Start::Latest
            && resume_points.get().is_some()
            && let Some(joined) = &self.joined
        {
            match &**joined.member() {
                // The start offsets must survive a power cut, but a full disk must not stop a consumer.
                Membership::Local(member) => {
                    let changelog = member.offsets().changelog();
                    let _ = changelog.sync_to(changelog.end());
                }
                // The coordinator dates the group's start when it hears of it. Records that are sent next must be newer.
                Membership::Remote(member) => member.wait_applied(Deadline::after(STORE_WAIT)),
            }
        }
        starts
    }

    /// Asks a remote broker about all partitions at once. That also gives the ends, so the lag is known before the first fetch.
    fn look_up(&self) {
        let (Some(lookups), Some(topic)) = (&self.lookups, self.subscription.topics().next()) else { return };
        let partitions =
            self.granted.iter().filter_map(|(topic, at)| self.subscription.topic(*topic)?.partition(*at).ok());
        topic.context().role().look_up(lookups, partitions.map(|partition| partition.log()));
        lookups.wait_for_punctual();
    }

    fn resolve_one(&self, place: TopicIdPartition, resume_points: &OnceCell<Result<ResumePoints>>) -> Result<Resolved> {
        let Some(topic) = self.subscription.topic(place.0) else { return Ok(Resolved::Deleted) };
        topic.partition(place.1)?;
        let found = match self.lookups.as_ref().map(|lookups| lookups.take(place)) {
            Some(None) => return Ok(Resolved::Pending),
            Some(Some(Err(Error::TopicDeleted { .. }))) if topic.check_open().is_err() => return Ok(Resolved::Deleted),
            found => found.flatten().transpose()?,
        };
        let offset = self.start_of(topic, place, found.map(|(offset, _)| offset), resume_points)?;
        Ok(Resolved::At((offset, found.filter(|found| found.0 == offset).and_then(|found| found.1))))
    }

    /// Makes the records durable in all newly assigned partitions in which the group is going to start at the end.
    /// [`JoinedGroup::begin_at`] needs that, and would otherwise wait for one partition after another.
    fn sync_latest_starts(&self) {
        let Some(joined) = self.joined.as_ref().filter(|_| self.start == Start::Latest && self.granted.len() > 1)
        else {
            return;
        };
        let uncommitted = self.granted.iter().filter(|place| joined.member().committed(**place).is_none());
        let partitions = uncommitted.filter_map(|(topic, at)| self.subscription.topic(*topic)?.partition(*at).ok());
        let ends: Vec<_> = partitions.map(|it| (it.log(), it.log().visible_end(self.fetcher.visibility()))).collect();
        // `begin_at` handles a partition that has failed.
        sync_all(&ends);
    }

    /// Returns the log start if a pattern has selected `topic`, and all records of the partition are newer than the group's position.
    /// A member that had stayed in the group would have read them.
    fn start_if_created_meanwhile(
        &self,
        topic: &Topic,
        place: TopicIdPartition,
        points: &ResumePoints,
    ) -> Result<Option<Start>> {
        let Some(since) = points.since().filter(|_| self.subscription.matches_pattern(topic)) else { return Ok(None) };
        let first_newer = topic.partition(place.1)?.log().offset_of(Start::Timestamp(since), Default::default())?;
        Ok((first_newer == 0).then_some(Start::Earliest))
    }

    fn start_of(
        &self,
        topic: &Topic,
        place: TopicIdPartition,
        looked_up: Option<Offset>,
        resume_points: &OnceCell<Result<ResumePoints>>,
    ) -> Result<Offset> {
        if self.joined.as_ref().is_none_or(|joined| joined.member().committed(place).is_none()) {
            topic.catch_up_for(place.1, self.start)?;
        }
        let partition = topic.partition(place.1)?;
        let log = partition.log();
        let wanted = match self.start {
            // The caller cannot have meant an offset in a partition that did not exist.
            Start::Offset(_) if self.subscription.is_new_partition(place) => Start::Earliest,
            start => start,
        };
        let start = || match wanted {
            // The first fetch checks the range, so the caller can recover from an error with `seek`.
            Start::Offset(offset) => Ok(offset),
            // The partition is newer than the consumer, so all of its records count as new.
            Start::Latest if self.subscription.is_new_partition(place) => Ok(log.start()),
            start => looked_up.map_or_else(|| self.fetcher.offset_of(partition, start), Ok),
        };
        Ok(match &self.joined {
            None => start()?,
            Some(joined) => match (joined.member().committed(place), wanted) {
                (Some(committed), _) => committed,
                // Do not record an out-of-range offset as the group's start.
                (None, Start::Offset(offset)) if log.check_offset(offset).is_err() => offset,
                (None, _) => {
                    let begin = || {
                        let read = || joined.groups.resume_points(&joined.spec.name, Duration::ZERO);
                        let resume = match resume_points.get_or_init(read) {
                            Ok(points) if points.are_starts && wanted != Start::Latest => None,
                            Ok(points) => match (points.of(place), wanted) {
                                (None, Start::Latest) => self.start_if_created_meanwhile(topic, place, points)?,
                                (resume, _) => resume,
                            },
                            // Starting at the end could skip records that a returning group has not read.
                            Err(error) if self.start == Start::Latest => return Err(error.clone()),
                            Err(_) => None,
                        };
                        joined.begin_at(topic, place, (wanted, start()?), resume)
                    };
                    let begun = joined.member().begin(place, begin)?;
                    let deleted = partition.transactions().skip_released(begun)..log.start();
                    joined.report_skip(topic, place, deleted, "they were deleted before the group read them");
                    begun.max(log.start())
                }
            },
        })
    }
}

impl JoinedGroup {
    /// Returns the offset at which the group starts in a partition without a committed offset. `offset` is the
    /// consumer's `start` resolved to an offset, and `resume` is the group's earlier position, if known.
    ///
    /// `Start::Latest` applies only to a new group; a returning group continues at its earlier position. Any other
    /// `start` is an explicit position, so the group starts there and an alert reports the skipped records.
    fn begin_at(
        &self,
        topic: &Topic,
        place: TopicIdPartition,
        (start, offset): (Start, Offset),
        resume: Option<Start>,
    ) -> Result<Offset> {
        if start != Start::Latest {
            if let Some(Start::Offset(was)) = resume {
                let was = topic.partition(place.1)?.transactions().skip_released(was);
                self.report_skip(
                    topic,
                    place,
                    was..offset,
                    "the group has no committed offset in this partition and starts after these records",
                );
            }
            return Ok(offset);
        }
        let offset = offset.min(match resume {
            None => offset,
            Some(Start::Offset(was)) => was,
            Some(since) => topic.partition(place.1)?.log().offset_of(since, Default::default())?,
        });
        if let Membership::Remote(member) = &**self.member() {
            member.start_at_latest();
        }
        // In a cluster, the coordinator records the start offset when the member reports it. As with a commit, the
        // records before that offset must be fsynced first.
        if let Membership::Local(member) = &**self.member()
            && topic.partition(place.1)?.log().sync_to(offset).is_ok()
        {
            member.offsets().record_start(&self.spec.name, place, offset, true);
        }
        Ok(offset)
    }

    fn report_skip(&self, topic: &Topic, place: TopicIdPartition, offsets: Range<Offset>, reason: &'static str) {
        if !offsets.is_empty() {
            let partition = TopicPartition { topic: topic.name().clone(), partition: place.1 };
            let group = self.spec.name.clone();
            let count = offsets.end - offsets.start;
            topic.context().alerts.raise(Alert::RecordsSkipped { group, partition, offsets, count, reason });
        }
    }
}
