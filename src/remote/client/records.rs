//! Client calls that send a list of records, and that fetch records.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Client;
use super::error::ClientError;
use super::fetched::VisitError;
use super::place::Place;
use super::send::blocking::{Producer, Until};
use crate::batch::Compression;
use crate::clients::producer::{KeyPartitioner, Partitioner, RecordMetadata};
use crate::common::config::Acks;
use crate::common::record::{Record, RecordView};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicName, TopicPartition};
use crate::platform::time::Clock;
use crate::wire::protocol::error_code;

/// The next offset to fetch in each partition.
pub type Positions = BTreeMap<TopicPartition, Offset>;

/// The progress of one send of several records to a topic. If `Client::send` fails, pass it the same `Sending` again to
/// retry without storing duplicates.
#[derive(Debug)]
pub struct Sending<'a> {
    topic: &'a TopicName,
    acks: Acks,
    records: &'a [Record<'a>],
    /// Whether the client's producer has the records.
    is_queued: bool,
    sent: Vec<Option<RecordMetadata>>,
    is_settled: bool,
}

impl<'a> Sending<'a> {
    /// Prepares `records` for [`Client::send`], with the given acks level.
    pub fn new(topic: &'a TopicName, acks: Acks, records: &'a [Record<'a>]) -> Self {
        Self { topic, acks, records, is_queued: false, sent: vec![None; records.len()], is_settled: true }
    }

    /// Returns the highest partition number that a record asks for.
    pub fn highest_partition(&self) -> Option<PartitionId> {
        self.records.iter().filter_map(|record| record.partition).max()
    }

    /// Returns whether the broker has acknowledged each record, in input order.
    pub fn acknowledged(&self) -> Vec<bool> {
        self.sent.iter().map(Option::is_some).collect()
    }

    /// Returns whether the records that are not acknowledged are known not to be stored.
    pub fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Returns the partition and offset of each record, in input order. Valid only after a successful send.
    pub fn into_metadata(self) -> Vec<RecordMetadata> {
        self.sent.into_iter().map(|sent| sent.unwrap_or(RecordMetadata { partition: 0, offset: 0 })).collect()
    }
}

impl Client {
    /// Sends records and blocks until the broker has acknowledged all of them.
    ///
    /// # Errors
    /// [`ClientError`]; some records may have been stored. If the error is [retriable](ClientError::may_pass), pass the
    /// same [`Sending`] again, and each record is stored exactly once.
    pub fn send(&mut self, sending: &mut Sending<'_>) -> Result<(), ClientError> {
        let mut producer = self.producer.take().unwrap_or_else(|| Producer::new(Compression::None, None));
        let sent = self.send_with(&mut producer, sending);
        sending.is_settled = !sending.is_queued || producer.is_settled();
        self.producer = Some(producer);
        sent
    }

    fn send_with(&mut self, producer: &mut Producer, sending: &mut Sending<'_>) -> Result<(), ClientError> {
        let Sending { topic, acks, records, .. } = *sending;
        if acks == Acks::Replicated {
            self.check_cluster()?;
        }
        if records.iter().any(Record::has_empty_job_id) {
            return Err(ClientError::refused(
                error_code::INVALID_RECORD,
                Some(Record::EMPTY_JOB_ID),
                format!("topic {topic}"),
            ));
        }
        if !sending.is_queued {
            // Records of an earlier send that failed must not be stored now.
            producer.discard(None, |_| ());
            if self.topic_metadata(topic)?.expires.left().is_none() {
                self.refresh_metadata(Some(&[topic]))?;
            }
            let partitions = self.topic_metadata(topic)?.leaders.len().max(1) as PartitionId;
            let (sticky, now, mut queues) = (self.sent % partitions, Clock::system().now(), SortedMap::new());
            self.sent = self.sent.wrapping_add(1);
            for (index, record) in records.iter().enumerate() {
                let chosen = record.partition.or_else(|| KeyPartitioner.partition(topic, record, partitions));
                let queue = queues.entry(chosen.unwrap_or(sticky));
                let queue = queue.or_insert_with_key(|partition| producer.queue(topic, *partition));
                producer.push(*queue, record, now, (index, 0));
            }
            sending.is_queued = true;
        }
        producer.is_idempotence_optional = true;
        producer.is_durable = acks != Acks::Appended;
        producer.send(self, Until::Acknowledged, &mut |partition, base_offset, tags| {
            for (offset, (index, _)) in (base_offset..).zip(tags) {
                sending.sent[*index] = Some(RecordMetadata { partition, offset });
            }
        })?;
        producer.rejected.front().map_or(Ok(()), |(_, error)| Err(error.duplicate()))
    }

    /// Fetches the records at `positions`, calls `see` for each one, and advances the positions. Waits up to `wait` if
    /// no records are available.
    ///
    /// # Errors
    /// [`ClientError`], or the error from `see`. The positions are then just after the last record that `see` accepted.
    pub fn fetch<E: From<ClientError>>(
        &mut self,
        positions: &mut Positions,
        wait: Duration,
        see: &mut dyn FnMut(&TopicPartition, RecordView<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let wanted: Vec<_> = positions.iter().map(|(place, offset)| (Place::named(place.clone()), *offset)).collect();
        for ((place, position), fetched) in positions.iter_mut().zip(self.fetch_partitions(&wanted, wait)) {
            let Some(mut fetched) = fetched.transpose()? else { continue };
            let explain = |error| match error {
                VisitError::Visitor(error) => error,
                VisitError::Unreadable(error) => {
                    ClientError::Strange { address: self.seed.clone(), what: error.to_string() }.into()
                }
            };
            while fetched.visit_batch(position, &mut |record, _| see(place, record)).map_err(explain)? {}
        }
        Ok(())
    }
}
