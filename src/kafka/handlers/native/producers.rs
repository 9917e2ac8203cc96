//! Native requests of producers: named producers, expected offsets and atomic batches.

use std::sync::Arc;

use crate::batch::header::BatchHeader;
use crate::batch::{BatchView, validate};
use crate::broker::atomic::redo_log::RedoLog;
use crate::broker::auth::quota::QuotaType;
use crate::broker::auth::resource::{Operation, Resource, ResourceKind};
use crate::broker::group::state_machine::UNKNOWN;
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::Completion;
use crate::broker::partition::atomic_batch::{ATOMIC_BYTES_MAX, ATOMIC_COMMITS_MAX, PartitionBatch};
use crate::broker::partition::producer_state::ids::ProducerIdAndEpoch;
use crate::broker::topic::handle::Topic;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::{Offset, Timestamp, TopicId, TopicIdPartition};
use crate::kafka::context::RequestContext;
use crate::kafka::group::classic::Caller;
use crate::kafka::group::registry::ClientGroups;
use crate::kafka::resolve::check_leader;
use crate::log::sync_many::sync_all;
use crate::log::writer::EncodedBatch;
use crate::platform::time::Deadline;
use crate::wire::native::encode;
use crate::wire::native::producers::{AtomicCommit, ProducerRequest};

/// Runs a request. This blocks.
pub(super) fn run(session: &RequestContext, request: ProducerRequest) -> Result<Vec<u8>> {
    let ids = &session.registry().context().producer_ids;
    match request {
        ProducerRequest::Open { topic, name } => {
            let topic = coordinated(session, topic)?;
            let identity = ids.open(topic.id(), &name)?;
            (0..topic.partition_count())
                .try_for_each(|partition| topic.partition(partition)?.raise_epoch(&identity))?;
            Ok(encode(&(identity.ids, identity.epoch)))
        }
        ProducerRequest::Check { topic, name, ids: known, epoch } => {
            let (topic, identity) = (coordinated(session, topic)?, identity(known, epoch)?);
            ids.check(topic.id(), &name, &identity).map(|()| encode(&()))
        }
        ProducerRequest::Entry { place, ids, epoch, is_durable } => {
            let (_, partition) = led(session, place)?;
            let entry = match partition.producer_entry(&identity(ids, epoch)?) {
                Err(Error::ProducerFenced { current, .. }) => Err(current),
                entry => Ok(entry?),
            };
            partition.wait_for(acks(is_durable), entry.as_ref().map_or(0, |entry| entry.end))?;
            Ok(encode(&entry))
        }
        ProducerRequest::AppendAt { batch, expected, is_durable } => {
            append_at(session, &batch, expected, acks(is_durable)).map(|()| encode(&()))
        }
        ProducerRequest::AtomicCommit(request) => commit_atomic(session, &request).map(|()| encode(&())),
        ProducerRequest::Atomic { batches } => send_atomic(session, batches).map(|()| encode(&())),
        ProducerRequest::Names { topic } => {
            session.topic_by_id(topic)?.for_caller(session.caller()).producer_names().map(|names| encode(&names))
        }
        ProducerRequest::DeleteName { topic, name } => {
            let topic = session.topic_by_id(topic)?.for_caller(session.caller());
            topic.delete_producer_name(&name).map(|has_existed| encode(&has_existed))
        }
        ProducerRequest::NewId => {
            if !session.caller().may_with_any(Operation::Write, ResourceKind::Topic) {
                session.caller().check(Operation::IdempotentWrite, &Resource::CLUSTER)?;
            }
            if session.cluster().is_some() {
                return Err(Error::Unsupported { what: "a cluster allocates producer IDs with InitProducerId".into() });
            }
            ids.unnamed().map(|id| encode(&id))
        }
    }
}

fn acks(is_durable: bool) -> Acks {
    if is_durable { Acks::Synced } else { Acks::Appended }
}

fn invalid(what: &str) -> Error {
    Error::InvalidRecord { what: what.into() }
}

fn identity(ids: Vec<i64>, epoch: i16) -> Result<ProducerIdAndEpoch> {
    if ids.is_empty() { Err(invalid("a named producer needs an ID")) } else { Ok(ProducerIdAndEpoch { ids, epoch }) }
}

/// Opens a topic to which the client may write.
fn writable(session: &RequestContext, id: TopicId) -> Result<Topic> {
    let topic = session.topic_by_id(id)?;
    session.caller().check(Operation::Write, &topic.resource())?;
    topic.check_open().map(|()| topic)
}

/// Opens a topic on the coordinator, which has every topic that a client knows.
fn coordinated(session: &RequestContext, id: TopicId) -> Result<Topic> {
    if !session.coordinates() {
        return Err(Error::NotCoordinator { what: "the producers".into() });
    }
    writable(session, id).map_err(|error| match error {
        Error::UnknownTopic { topic } => Error::TopicDeleted { topic },
        error => error,
    })
}

/// Opens a partition that this node leads.
fn led(session: &RequestContext, (id, index): TopicIdPartition) -> Result<(Topic, Arc<Partition>)> {
    let topic = writable(session, id)?;
    let partition = Arc::clone(topic.partition(index)?);
    let elsewhere = |_| Error::NotCoordinator { what: partition.name().to_string() };
    check_leader(session, &topic, index.cast_signed(), -1).map_err(elsewhere)?;
    Ok((topic, partition))
}

/// Checks a client's batch as a local producer checks its records, and charges it to the client's quota.
fn admit(session: &RequestContext, topic: &Topic, batch: &PartitionBatch, acks: Acks) -> Result<BatchHeader> {
    let partition = topic.partition(batch.place.1)?;
    let (size, limit) = (batch.batch.len(), partition.log().settings().max_message_bytes());
    if size > limit {
        return Err(Error::RecordTooLarge { topic: topic.name().to_string(), size, limit });
    }
    let mut bytes = batch.batch.to_vec();
    // Allow no decompression, because this crate's producers do not compress.
    let checked = validate::check(&mut bytes, &mut 0).map_err(|error| invalid(&error.to_string()))?;
    let is_described = (checked.count, checked.max_timestamp.0) == (batch.count, batch.max_timestamp);
    if !is_described || checked.transaction.is_some() || bytes[..] != batch.batch[..] {
        return Err(invalid("the batch is not a plain record batch"));
    }
    let view = BatchView::parse(&bytes).map_err(|error| invalid(&error.to_string()))?;
    for record in view.records() {
        let record = record.map_err(|error| invalid(&error.to_string()))?;
        topic.check_content(&Record { key: record.key, timestamp: Some(record.timestamp), ..Record::new(b"") })?;
    }
    topic.check_budget(|| size)?;
    partition.check_in_sync(acks)?;
    let mut meter = session.meter(QuotaType::Produce, Some(topic.name()));
    // Only a zero quota rejects the batch. An exceeded quota throttles the client afterwards.
    meter.throttle_time()?;
    session.charge(&mut meter, size);
    Ok(*view.header())
}

fn append_at(session: &RequestContext, batch: &PartitionBatch, expected: Offset, acks: Acks) -> Result<()> {
    let (topic, partition) = led(session, batch.place)?;
    let sent = admit(session, &topic, batch, acks)?;
    partition.check_outside_transaction(sent.producer_id, sent.producer_epoch)?;
    let (count, max_timestamp) = (batch.count, Timestamp(batch.max_timestamp));
    let encoded = EncodedBatch { bytes: &mut batch.batch.to_vec(), count, max_timestamp };
    let stamp = |header: &BatchHeader| (header.producer_id, header.producer_epoch, header.base_sequence);
    let is_stored = |end| {
        let stored = partition.wait_until_applied(end).map(|()| partition.header_at(expected));
        stored.map(|stored| stored.is_some_and(|stored| stamp(&stored) == stamp(&sent)))
    };
    match partition.start_append(encoded, Some(expected), acks).and_then(|append| append.wait_for_ack(&partition)) {
        // An earlier attempt has stored it.
        Err(Error::UnexpectedOffset { end, .. }) if end > expected && sent.producer_id >= 0 && is_stored(end)? => {}
        appended => drop(appended?),
    }
    partition.wait_for(acks, expected + u64::from(count))
}

/// Checks that the client may store `batches` as an atomic batch, and charges them to its quota.
///
/// # Errors
/// The errors that [`AtomicBatch::produce`](crate::AtomicBatch::produce) has for a local producer.
pub(super) fn admit_atomic(session: &RequestContext, batches: &[PartitionBatch]) -> Result<()> {
    admit_parts(session, batches, coordinated)
}

/// Checks the output of a job like [`admit_atomic`], on any node.
pub(super) fn admit_output(session: &RequestContext, batches: &[PartitionBatch]) -> Result<()> {
    admit_parts(session, batches, writable)
}

fn admit_parts(
    session: &RequestContext,
    batches: &[PartitionBatch],
    open: fn(&RequestContext, TopicId) -> Result<Topic>,
) -> Result<()> {
    let bytes: usize = batches.iter().map(|batch| batch.batch.len()).sum();
    if bytes > ATOMIC_BYTES_MAX {
        return Err(invalid(&format!("an atomic batch has at most {ATOMIC_BYTES_MAX} bytes, not {bytes}")));
    }
    batches.iter().try_for_each(|batch| {
        let topic = open(session, batch.place.0)?;
        if session.cluster().is_some() && !topic.id().is_in_first_shard() {
            return Err(Error::NotAtomic { topic: topic.name().to_string() });
        }
        let has_producer = admit(session, &topic, batch, Acks::Synced)?.producer_id >= 0;
        if has_producer { Err(invalid("a part of an atomic batch has a producer ID")) } else { Ok(()) }
    })
}

fn send_atomic(session: &RequestContext, batches: Vec<PartitionBatch>) -> Result<()> {
    admit_atomic(session, &batches)?;
    let context = session.registry().context();
    match context.role().replication() {
        _ if batches.is_empty() => Ok(()),
        None => RedoLog::of(context).ok_or(Error::Closed { what: "the broker" })?.send(batches),
        Some(cluster) => {
            let sent = Arc::new(Completion::new());
            cluster.submit_atomic(None, batches, Arc::clone(&sent));
            let end = sent.done().wait_without_spinning(Deadline::never(), || sent.end());
            end.expect("a wait without a deadline cannot time out").map(drop)
        }
    }
}

/// Commits a member's offsets together with its output, and blocks until both are durable.
fn commit_atomic(session: &RequestContext, request: &AtomicCommit) -> Result<()> {
    let AtomicCommit { group, member, epoch, commits, batches } = request;
    session.caller().check(Operation::Read, &Resource::group(group.as_str()))?;
    if commits.len() > ATOMIC_COMMITS_MAX {
        let what = format!("an atomic batch can commit at most {ATOMIC_COMMITS_MAX} partitions");
        return Err(Error::InvalidRecord { what });
    }
    let mut inputs = Vec::new();
    for commit in commits {
        let topic = session.topic_by_id(commit.topic).map_err(|error| match error {
            Error::UnknownTopic { topic } => Error::TopicDeleted { topic },
            error => error,
        })?;
        session.caller().check(Operation::Read, &topic.resource())?;
        inputs.push((Arc::clone(topic.partition(commit.partition)?), commit.offset));
    }
    admit_atomic(session, batches)?;
    let offsets = session.groups().offsets()?;
    let evicted = || Error::Evicted { group: group.clone(), reason: UNKNOWN, may_rejoin: true };
    let clients = ClientGroups::of(session).find(group).ok_or_else(evicted)?;
    if session.registry().context().role().is_standalone() {
        // The commit must not survive a crash that loses its input, because other records would reuse those offsets.
        let ends = Vec::from_iter(inputs.iter().map(|(input, offset)| (input.log(), input.log().end().min(*offset))));
        sync_all(&ends).into_iter().collect::<Result<()>>()?;
    }
    let write = offsets.changelog().prepare(batches.clone())?;
    let caller = Caller { member, instance: None, generation: *epoch };
    let end = clients.commit_prepared(caller, commits, &write)?.ok_or_else(evicted)?;
    offsets.changelog().finish(write, end)?;
    offsets.schedule_rewrite_if_due();
    Ok(())
}
