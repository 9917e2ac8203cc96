//! The `--dir` backend of the commands that only read: a [`Follower`], which takes no lock and writes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use headwater::client::{Positions, Replicas, TopicSetting};
use headwater::{
    Alert, Error, Follower, FollowerConsumer, FollowerConsumerBuilder, IsolationLevel, Offset, PartitionId, Start,
    TopicConfig, TopicName, TopicPartition,
};

use crate::backend::reader::print_alert;
use crate::backend::{KnownRange, UnknownRange};
use crate::backend::{ReadBackend, Reader, RecordCallback};
use crate::exit::{Exit, Failure};

/// A data directory that is read without a broker, whether or not another process has it open.
pub(crate) struct FollowedDirectory {
    follower: Follower,
    isolation_level: IsolationLevel,
    skips_corruption: bool,
    /// The corrupt ranges that have been reported, by their end offsets. A command may read a range several times.
    reported: BTreeSet<(TopicPartition, Offset)>,
    /// The highest offset that a lookup has returned for each partition. The command may read until it gets there.
    looked_up: Positions,
}

impl FollowedDirectory {
    pub(crate) fn new(follower: Follower, skips_corruption: bool) -> Self {
        Self {
            follower,
            isolation_level: IsolationLevel::ReadUncommitted,
            skips_corruption,
            reported: BTreeSet::new(),
            looked_up: Positions::new(),
        }
    }

    fn builder(&self) -> FollowerConsumerBuilder {
        self.follower.consumer(Start::Earliest).isolation_level(self.isolation_level)
    }

    fn offset_at(&self, place: &TopicPartition, start: Start) -> Result<Offset, Error> {
        let (topic, partition) = (place.topic.as_str(), place.partition);
        match start {
            Start::Offset(offset) => Ok(offset),
            _ if start == Start::Earliest || self.isolation_level == IsolationLevel::ReadUncommitted => {
                self.follower.offset_at(topic, partition, start)
            }
            _ => self.builder().assign(topic, [partition]).build()?.seek_to(place, start),
        }
    }

    fn start_reading(
        &mut self,
        builder: FollowerConsumerBuilder,
        from: &Positions,
    ) -> Result<Box<dyn Reader + '_>, Failure> {
        let mut consumer = builder.build()?;
        from.iter().try_for_each(|(place, offset)| consumer.seek(place, *offset))?;
        Ok(Box::new(FollowerReader { consumer, directory: self }))
    }
}

/// Returns `None` in place of the error if the directory is that of a cluster node without a replica of the partition.
fn if_stored<T>(outcome: Result<T, Error>) -> Result<Option<T>, Error> {
    match outcome {
        Err(Error::NotOnThisNode { .. }) => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Converts the error of a poll. The library's advice is about offsets and handles, which the user has not given.
fn describe_read_error(error: Error) -> Failure {
    let message = match &error {
        Error::OffsetOutOfRange { partition, offset, first, .. } if offset < first => format!(
            "offsets {offset}..{first} of {partition} were deleted, by retention or on request, before the command read \
             them; pass `--from earliest` to read the records that remain"
        ),
        Error::TopicDeleted { topic } => format!("topic {topic} was deleted while the command was reading it"),
        _ => return error.into(),
    };
    Failure::new(Exit::Failed, error.kind(), message)
}

impl ReadBackend for FollowedDirectory {
    fn topics(&mut self) -> Result<Vec<TopicName>, Failure> {
        Ok(self.follower.topics()?)
    }

    fn partitions(&mut self, topic: &TopicName) -> Result<PartitionId, Failure> {
        Ok(self.follower.topic_config(topic.as_str())?.partitions)
    }

    fn config(&mut self, topic: &TopicName) -> Result<TopicConfig, Failure> {
        Ok(TopicConfig::clone(&*self.follower.topic_config(topic.as_str())?))
    }

    fn settings(&mut self, topic: &TopicName) -> Result<Vec<TopicSetting>, Failure> {
        Ok(TopicSetting::all_of(&self.config(topic)?))
    }

    fn replicas(&mut self, topic: &TopicName) -> Result<Vec<Replicas>, Failure> {
        // Only a running node knows the leaders and the in-sync replicas.
        let replicas = if self.follower.is_cluster_node() { Replicas::default() } else { Replicas::standalone() };
        Ok(vec![replicas; self.partitions(topic)? as usize])
    }

    fn offsets(&mut self, topic: &TopicName, start: Start) -> Result<Vec<Offset>, Failure> {
        let mut offsets = Vec::new();
        for partition in 0..self.partitions(topic)? {
            let place = TopicPartition { topic: topic.clone(), partition };
            // A partition that is stored elsewhere fails when it is read, so that `--partition` can select the others.
            let offset = if_stored(self.offset_at(&place, start))?.unwrap_or(0);
            if !matches!(start, Start::Offset(_)) {
                let highest = self.looked_up.entry(place).or_default();
                *highest = offset.max(*highest);
            }
            offsets.push(offset);
        }
        Ok(offsets)
    }

    fn known_ranges(&mut self, topic: &TopicName) -> Result<Vec<KnownRange>, Failure> {
        let range =
            |partition| Ok(if_stored(self.follower.offsets(topic.as_str(), partition))?.ok_or(UnknownRange::NotStored));
        let partitions = self.follower.topic_config(topic.as_str())?.partitions;
        Ok((0..partitions).map(range).collect::<Result<_, Error>>()?)
    }

    fn set_isolation_level(&mut self, level: IsolationLevel) {
        self.isolation_level = level;
    }

    fn reader(&mut self, from: Positions) -> Result<Box<dyn Reader + '_>, Failure> {
        let mut topics = BTreeMap::<_, Vec<_>>::new();
        for place in from.keys() {
            topics.entry(place.topic.as_str()).or_default().push(place.partition);
        }
        let builder =
            topics.into_iter().fold(self.builder(), |builder, (topic, numbers)| builder.assign(topic, numbers));
        self.start_reading(builder, &from)
    }

    fn topic_reader(&mut self, from: Positions) -> Result<Box<dyn Reader + '_>, Failure> {
        let topics: BTreeSet<&str> = from.keys().map(|place| place.topic.as_str()).collect();
        self.start_reading(self.builder().topics(topics), &from)
    }

    fn close(self: Box<Self>) -> Result<(), Failure> {
        Ok(())
    }
}

/// A [`Reader`] backed by a follower's consumer.
struct FollowerReader<'a> {
    consumer: FollowerConsumer,
    directory: &'a mut FollowedDirectory,
}

impl FollowerReader<'_> {
    /// Fails if recovery has removed unread records that existed when the command started. The consumer notices only the
    /// removal of records that it has read, and the command would wait forever for the others.
    fn check_not_truncated(&self) -> Result<(), Failure> {
        for (place, position) in self.consumer.positions() {
            let Some(was) = self.directory.looked_up.get(&place).filter(|was| position < **was) else { continue };
            let end = self.directory.follower.offset_at(place.topic.as_str(), place.partition, Start::Latest)?;
            if end < *was {
                let message = format!(
                    "offsets {end}..{was} of {place} were removed while the command was reading; see the alerts of the \
                     broker, and run the command again"
                );
                return Err(Failure::new(Exit::Failed, "diverged", message));
            }
        }
        Ok(())
    }
}

impl Reader for FollowerReader<'_> {
    fn poll(&mut self, wait: Duration, see: &mut RecordCallback<'_>) -> Result<(), Failure> {
        let damage = match self.consumer.poll(wait) {
            Ok(Some(batch)) => {
                return batch.iter().try_for_each(|record| see(record.topic(), record.partition(), *record));
            }
            Ok(None) => None,
            Err(Error::Damaged(damage)) if self.directory.skips_corruption => Some(damage),
            Err(error) => return Err(describe_read_error(error)),
        };
        let Some(damage) = damage else { return self.check_not_truncated() };
        if self.consumer.position(&damage.partition).is_none_or(|position| position >= damage.to) {
            return Err(Error::Damaged(damage).into());
        }
        self.consumer.seek(&damage.partition, damage.to)?;
        if self.directory.reported.insert((damage.partition.clone(), damage.to)) {
            print_alert(&Alert::CorruptionFound { damage });
        }
        Ok(())
    }

    fn positions(&self) -> Positions {
        self.consumer.positions().into_iter().collect()
    }

    fn commit(&mut self, _: &Positions) -> Result<(), Failure> {
        Err(Error::NoGroup.into())
    }
}
