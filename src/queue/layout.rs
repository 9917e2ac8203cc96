//! Moves the stored state of queues between its two layouts (F-21, F-52).
//!
//! A standalone broker has one changelog and one job store for all queues, and a cluster has one of each per queue. Both
//! functions work on a standalone broker that has no queue open. Neither changes its source or fsyncs the changelogs.
//! Both stop the broker's erasers, which would take copies that no state refers to yet for those of finished jobs.

use std::time::Duration;

use crate::broker::Broker;
use crate::broker::group::offsets::Commit;
use crate::broker::state_store::changelog::Changelog;
use crate::broker::topic::registry::Registry;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{JOB_STORE_TOPIC, Offset, QUEUE_TOPIC, Timestamp, TopicName};
use crate::queue::partition::commit::BY_QUEUE;
use crate::queue::store::ack_log::{self, ACK_LOG_TOPIC};
use crate::queue::store::job_store::JobStore;
use crate::queue::store::state_copy::CopyCursor;
use crate::queue::store::state_record::{Key, StateUpdate};
use crate::queue::store::state_store::{changes, replicated_topic_of};
use crate::queue::store::stored_state::StoredState;

/// The size of the copies of parked jobs that are read before they are written.
const ROUND_BYTES: usize = 4 << 20;
/// What stands for a copy that the source has lost: a batch of length 0, which the queue treats as lost too.
const LOST_COPY: [u8; 12] = [0; 12];

/// A function that returns the name of a queue's topic, given the topic's base name and the queue.
type Layout = fn(&str, &str) -> String;

fn shared_topic_of(base: &str, _queue: &str) -> String {
    base.into()
}

/// Returns whether `topic` is the changelog or the job store of all queues of a standalone broker.
pub(crate) fn is_shared(topic: &TopicName) -> bool {
    [QUEUE_TOPIC, JOB_STORE_TOPIC].contains(&topic.as_str())
}

/// Returns whether `topic` is the changelog, the job store or the ack log of one queue in a cluster.
pub(crate) fn is_per_queue(topic: &TopicName) -> bool {
    let has_suffix = |base: &&str| topic.as_str().strip_prefix(base).is_some_and(|rest| rest.starts_with('.'));
    [QUEUE_TOPIC, JOB_STORE_TOPIC, ACK_LOG_TOPIC].iter().any(has_suffix)
}

/// Gives each queue a changelog and a job store of its own, replacing those of an earlier call.
///
/// # Errors
/// Any error from reading, creating or writing these topics.
pub(crate) fn split(registry: &Registry) -> Result<()> {
    registry.context().maintenance.stop_erasers();
    if !Changelog::exists(registry, QUEUE_TOPIC) {
        return Ok(());
    }
    delete_per_queue(registry)?;
    copy_state(registry, QUEUE_TOPIC, shared_topic_of, replicated_topic_of)
}

/// Moves the state of all queues into one changelog and one job store, which must not exist yet.
///
/// # Errors
/// Any error from reading, creating, writing or deleting these topics.
pub(crate) fn merge(registry: &Registry) -> Result<()> {
    registry.context().maintenance.stop_erasers();
    for topic in registry.names().iter().filter(|topic| is_per_queue(topic)) {
        if topic.as_str().starts_with(QUEUE_TOPIC) {
            copy_state(registry, topic.as_str(), replicated_topic_of, shared_topic_of)?;
        }
    }
    delete_per_queue(registry)
}

fn delete_per_queue(registry: &Registry) -> Result<()> {
    registry.names().iter().filter(|topic| is_per_queue(topic)).try_for_each(|topic| registry.delete(topic))
}

/// Returns the state in the changelog `source`, with the acks that only its ack log has.
fn replay(registry: &Registry, source: &str) -> Result<StoredState> {
    let mut state = StoredState::default();
    Changelog::follow(registry, source, Duration::ZERO, |key, value| state.apply(key, value).map(drop))?;
    for ack in ack_log::read(registry, &ack_log::name_for(source))? {
        ack.missing_updates(&mut state).iter().for_each(|(row, update)| state.update(*row, update));
    }
    state.retain_topics(&registry.ids());
    Ok(state)
}

/// Returns the commits that lower the offsets of `queue` to what its state shows, if that was outside the metadata shard. After a
/// backup or a forced recovery, the state may be older than the offsets, which may then have passed jobs that were parked in between.
///
/// # Errors
/// Any error from reading the state.
pub(crate) fn commits_to_roll_back(broker: &Broker, queue: &str) -> Result<Vec<Commit>> {
    let registry = broker.registry();
    let source = replicated_topic_of(QUEUE_TOPIC, queue);
    if !registry.context().meta.find(&TopicName::new(&source)?).is_some_and(|entry| entry.id.is_spread()) {
        return Ok(Vec::new());
    }
    let state = replay(registry, &source)?;
    let offsets = broker.all_groups().offsets()?;
    let mut commits = Vec::new();
    for (topic, partition, committed) in offsets.of_group(queue).into_iter().filter(|it| &*it.2.metadata == BY_QUEUE) {
        let Ok(stored) = registry.partition((topic, partition)) else { continue };
        let needed = state.row(&Key { queue: queue.into(), topic, partition }).map_or(0, |row| {
            let uncopied = row.parked.iter().find(|job| job.copy().is_none());
            uncopied.map_or(Offset::MAX, |job| job.offset).min(row.saved.base())
        });
        let offset = needed.max(stored.log().start());
        commits.extend((offset < committed.offset).then_some(Commit { topic, partition, offset }));
    }
    Ok(commits)
}

/// Copies the state in the changelog `source`, with the copies of its parked jobs, from one layout to the other.
fn copy_state(registry: &Registry, source: &str, from: Layout, to: Layout) -> Result<()> {
    let state = replay(registry, source)?;
    let mut changelogs = SortedMap::new();
    let mut next = Some(CopyCursor::default());
    while let Some(cursor) = next {
        let part;
        (part, next) = state.copy(cursor);
        for (row, mut updates) in part.into_iter().filter(|(_, updates)| !updates.is_empty()) {
            let queue = state.at(row).key.queue_name();
            if updates.iter().any(|update| matches!(update, StateUpdate::Parked(job) if job.copy().is_some())) {
                let store = |layout: Layout| JobStore::open(registry, &layout(JOB_STORE_TOPIC, queue));
                move_copies(&store(from)?, &store(to)?, &mut updates, registry.context().clock.now())?;
            }
            let target = to(QUEUE_TOPIC, queue);
            if !changelogs.contains_key(&target) {
                changelogs.insert(target.clone(), Changelog::open(registry, &target, |_, _| Ok(()))?);
            }
            changelogs[&target].append(changes(&state, row, &updates))?;
        }
    }
    Ok(())
}

/// Appends the copies of the parked jobs in `updates` to the store `to`, and makes the jobs refer to them.
fn move_copies(from: &JobStore, to: &JobStore, updates: &mut [StateUpdate], now: Timestamp) -> Result<()> {
    let copied = updates.iter_mut().filter_map(|update| match update {
        StateUpdate::Parked(job) => Some((job.copy()?.position, job)),
        _ => None,
    });
    let mut copied = copied.peekable();
    while copied.peek().is_some() {
        let mut jobs = Vec::new();
        let mut copies = Vec::new();
        let mut bytes = 0;
        while bytes < ROUND_BYTES
            && let Some((position, job)) = copied.next()
        {
            let copy = from.read(position)?.unwrap_or_else(|| LOST_COPY.into());
            bytes += copy.len();
            copies.push(copy);
            jobs.push(job);
        }
        for (job, copy) in jobs.into_iter().zip(to.append(&copies, now)?) {
            *job = job.with_copy(copy);
        }
    }
    Ok(())
}
