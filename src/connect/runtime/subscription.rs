//! The topics of a sink, and the offset at which it starts in each partition.

use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::fetcher::Fetcher;
use crate::clients::consumer::subscription::glob_matches;
use crate::clients::reader::Limits;
use crate::common::config::{Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, TopicId, TopicIdPartition, TopicPartition};
use crate::connect::runtime::ownership::{Ownership, group_of};
use crate::connect::runtime::state::PipelineStore;
use crate::log::sync_many::sync_all;

/// The size of one read, and so of one [`Sink::write`](crate::connect::Sink::write).
const READ_LIMITS: Limits = Limits { records: 16 << 10, bytes: 4 << 20 };
/// The ID that a pipeline's row has for a named topic that did not exist.
const MISSING: TopicId = TopicId(0);

/// Returns a reader of committed records, without any partitions.
pub(in crate::connect) fn new_fetcher(broker: &Broker) -> Fetcher {
    let mut fetcher = Fetcher::new(Visibility::APPENDED, READ_LIMITS);
    fetcher.read_committed(broker.registry().context().transaction_coordinator());
    fetcher
}

/// Returns the partitions of `topics`.
pub(in crate::connect) fn places(topics: &[Topic]) -> impl Iterator<Item = (&Topic, TopicIdPartition)> {
    topics.iter().flat_map(|topic| (0..topic.partition_count()).map(move |partition| (topic, (topic.id(), partition))))
}

/// Resolves `start` in each of `places`. The records before the offsets are made durable, or a power loss could let
/// new records take their offsets.
///
/// # Errors
/// [`Error::OffsetOutOfRange`], or an error of the log.
pub(in crate::connect) fn resolve<'t>(
    broker: &Broker,
    places: impl Iterator<Item = (&'t Topic, TopicIdPartition)>,
    start: Start,
) -> Result<SortedMap<TopicIdPartition, Offset>> {
    let (fetcher, mut offsets, mut ends) = (new_fetcher(broker), SortedMap::new(), Vec::new());
    for (topic, place) in places {
        let partition = topic.partition(place.1)?;
        let offset = fetcher.offset_of(partition, start)?;
        offsets.insert(place, offset);
        ends.push((partition.log(), offset));
    }
    sync_all(&ends).into_iter().collect::<Result<()>>().map(|()| offsets)
}

/// Makes a sink continue at `offsets`. It overwrites the target's offsets when it is next opened.
///
/// # Errors
/// An error of the log.
pub(in crate::connect) fn move_to(ownership: &Ownership, offsets: &SortedMap<TopicIdPartition, Offset>) -> Result<()> {
    ownership.update(|row| {
        row.sink.resets.extend(offsets.keys());
        row.sink.starts.extend(offsets);
    })?;
    ownership.commit(offsets, true)
}

/// The topics that a sink reads.
#[derive(Clone, Debug)]
pub(in crate::connect) struct Subscription {
    pub(in crate::connect) names: SortedSet<String>,
    pub(in crate::connect) patterns: Vec<String>,
    /// The sink's dead-letter topic, which no pattern matches.
    pub(in crate::connect) excluded: Option<String>,
    pub(in crate::connect) start: Start,
}

impl Subscription {
    fn includes(&self, name: &str) -> bool {
        let matches = || self.patterns.iter().any(|pattern| glob_matches(pattern, name));
        self.names.contains(name) || self.excluded.as_deref() != Some(name) && matches()
    }

    /// Opens the subscribed topics that exist, sorted by name.
    ///
    /// # Errors
    /// The error from opening one.
    pub(in crate::connect) fn open(&self, broker: &Broker) -> Result<Vec<Topic>> {
        let names =
            broker.known_topics().into_iter().filter(|name| !name.is_internal() && self.includes(name.as_str()));
        let opened = names.map(|name| broker.topic(name.as_str()).open());
        opened.filter(|opened| !matches!(opened, Err(Error::UnknownTopic { .. }))).collect()
    }

    /// Returns the named topics that are not in `topics`.
    pub(in crate::connect) fn missing(&self, topics: &[Topic]) -> impl Iterator<Item = &str> {
        self.names.iter().map(String::as_str).filter(move |name| topics.iter().all(|it| it.name().as_str() != *name))
    }

    /// Deletes the group's offsets in topics that the sink no longer reads, which would hold their retention forever.
    /// That is possible only while no instance owns the pipeline.
    ///
    /// # Errors
    /// [`Error::GroupInUse`] if one does, or an error of the log.
    pub(in crate::connect) fn release_former_topics(&self, broker: &Broker, pipeline: &str) -> Result<()> {
        let stored = PipelineStore::of(broker)?.rows()?.remove(pipeline);
        if stored.is_none_or(|row| !row.sink.has_started || row.topics.keys().all(|name| self.includes(name))) {
            return Ok(());
        }
        let group = broker.group(&group_of(pipeline));
        let partitions = group.offsets()?.into_iter().map(|offset| offset.partition);
        let former: Vec<TopicPartition> = partitions.filter(|it| !self.includes(it.topic.as_str())).collect();
        match group.delete_offsets(&former) {
            Ok(_) | Err(Error::UnknownGroup { .. }) => Ok(()),
            Err(Error::GroupNotEmpty { group, .. }) => Err(Error::GroupInUse { group }),
            Err(error) => Err(error),
        }
    }

    /// Stores the start offsets of those `topics` that are new to the sink, and gives the group an offset in every
    /// partition, which holds retention from then on.
    ///
    /// The pipeline's start position applies to the topics that exist when they are first subscribed to. A topic that
    /// is created later, or created again, is read from its beginning.
    ///
    /// # Errors
    /// An error of the log.
    pub(in crate::connect) fn register(&self, ownership: &Ownership, topics: &[Topic]) -> Result<()> {
        let (broker, before) = (ownership.broker(), ownership.state());
        let mut row = before.clone();
        for topic in topics {
            let start = match before.topics.get(topic.name().as_str()) {
                Some(id) if *id == topic.id() => continue,
                None if !before.sink.has_started || self.names.contains(topic.name().as_str()) => self.start,
                _ => Start::Earliest,
            };
            row.sink.starts.extend(resolve(broker, places(std::slice::from_ref(topic)), start)?);
        }
        row.topics = topics.iter().map(|topic| (topic.name().to_string(), topic.id())).collect();
        row.topics.extend(self.missing(topics).map(|name| (name.into(), MISSING)));
        let ids: SortedSet<TopicId> = topics.iter().map(Topic::id).collect();
        row.sink.starts.retain(|(topic, _), offset| *offset > 0 && ids.contains(topic));
        row.sink.resets.retain(|(topic, _)| ids.contains(topic));
        row.sink.has_started = true;

        let committed = ownership.committed();
        // Offsets in a topic that the row does not know are left over from an earlier pipeline of this name.
        let is_known = |topic: &Topic| before.topics.get(topic.name().as_str()) == Some(&topic.id());
        let is_set =
            |topic, place| is_known(topic) && committed.contains_key(&place) && !row.sink.resets.contains(&place);
        let unset = places(topics).filter(|(topic, place)| !is_set(topic, *place));
        ownership.commit(&unset.map(|(_, place)| (place, row.sink.start_of(place))).collect(), true)?;
        if row != before {
            ownership.update(|stored| *stored = row)?;
        }
        Ok(())
    }
}
