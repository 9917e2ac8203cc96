//! One topic that a source writes to: its producer, and the batches that are not appended yet.

use crate::batch::numbering::SEQUENCE_HEADER;
use crate::batch::{BatchBuilder, HEADER_LEN, encoded_len};
use crate::broker::topic::handle::Topic;
use crate::clients::producer::{IdempotentProducer, KeyPartitioner, Partitioner};
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::record::{OwnedRecord, Record};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::connect::runtime::position::{CONTINUES_HEADER, SourcePosition};
use crate::connect::runtime::state::{Mark, Marks, PlannedBatch};
use crate::log::sync_many::{request_sync, sync_all};

/// The size at which a batch ends, unless the topic's limit is lower.
const BATCH_BYTES: usize = 512 << 10;
/// The most bytes that the runtime's headers and a record's deltas add to its encoded size.
const OVERHEAD_BYTES: usize = 48;

/// One topic that a source writes to.
pub(in crate::connect) struct Destination {
    producer: IdempotentProducer,
    /// The partition count by which records are routed.
    partitions: u32,
    /// The sequence number of the next record. It is above every number that the topic has from this pipeline.
    next_number: u64,
    /// The batches that are not appended yet, by partition.
    batches: SortedMap<PartitionId, Vec<PendingBatch>>,
    /// The latest record of the open source transaction in each partition. Only the next one shows whether it is the last.
    held: SortedMap<PartitionId, (Route, Option<SourcePosition>, OwnedRecord)>,
    /// The partitions with appended batches that may not be durable.
    unsynced: SortedSet<PartitionId>,
    /// The topic's `max.message.bytes`, which is read again for the first record of each partition in a flush.
    limit: usize,
    /// The lowest timestamp that was given to [`push`](Self::push) since the last append.
    pub(in crate::connect) oldest: Option<Timestamp>,
    /// Empty builders from the last flush. Fresh memory would cost a page fault for every few records.
    spare: Vec<BatchBuilder>,
}

/// A record's partition, and an upper bound on the size of a batch that has only this record.
#[derive(Clone, Copy)]
pub(in crate::connect) struct Route {
    pub(in crate::connect) partition: PartitionId,
    pub(in crate::connect) size: usize,
}

struct PendingBatch {
    builder: BatchBuilder,
    last_number: u64,
    /// The position of the last record of each stream.
    positions: SortedMap<u64, u128>,
}

impl PendingBatch {
    #[inline]
    fn has_room(&self, size: usize, limit: usize) -> bool {
        self.builder.len() + size - HEADER_LEN <= limit
    }
}

impl Destination {
    /// Opens the pipeline's producer on `topic`, which fences that of an earlier instance.
    ///
    /// # Errors
    /// Those of [`build_idempotent`](crate::ProducerBuilder::build_idempotent).
    pub(in crate::connect) fn open(topic: &Topic, producer: &str) -> Result<Self> {
        let producer =
            topic.producer_builder().acks(Acks::Appended).trust_sequence_numbers().build_idempotent(producer)?;
        let partitions = topic.partition_count();
        let highest =
            (0..partitions).try_fold(None, |highest, id| Ok::<_, Error>(producer.last_sequence(id)?.max(highest)))?;
        let (next_number, limit) =
            (highest.map_or(0, |last| last + 1), topic.known_config().max_message_bytes as usize);
        let (batches, held, unsynced, spare) = Default::default();
        Ok(Self { producer, partitions, next_number, batches, held, unsynced, limit, oldest: None, spare })
    }

    pub(in crate::connect) fn topic(&self) -> &Topic {
        self.producer.topic()
    }

    /// Returns whether an earlier instance has stored `batch`. If so, the next [`sync`](Self::sync) makes it durable.
    ///
    /// # Errors
    /// Those of [`IdempotentProducer::last_sequence`].
    pub(in crate::connect) fn has(&mut self, batch: &PlannedBatch) -> Result<bool> {
        self.unsynced.insert(batch.place.1);
        Ok(self.producer.last_sequence(batch.place.1)? >= Some(batch.number))
    }

    /// Chooses the partition count for routing. While records may still be repeated, it stays what it was for them.
    pub(in crate::connect) fn update_routing(&mut self, marks: &Marks) {
        let id = self.topic().id();
        let mark = marks.range((id, 0, 0)..=(id, u64::MAX, PartitionId::MAX)).next();
        if !self.holds_records() {
            self.partitions = mark.map_or(self.topic().partition_count(), |(_, mark)| mark.partitions);
        }
    }

    /// Checks that the topic accepts `record`, and returns where it goes.
    ///
    /// # Errors
    /// An error that [is invalid input](Error::is_invalid_input) if the record is at fault.
    pub(in crate::connect) fn route(&mut self, position: Option<SourcePosition>, record: &Record<'_>) -> Result<Route> {
        let topic = self.producer.topic();
        topic.check_content(record)?;
        let by_key = || KeyPartitioner.partition(topic.name(), record, self.partitions);
        let by_stream = || position.map_or(0, |position| (position.stream % u64::from(self.partitions)) as PartitionId);
        let partition = record.partition.or_else(by_key).unwrap_or_else(by_stream);
        let size = encoded_len(record) + OVERHEAD_BYTES;
        if size > self.limit || !self.batches.contains_key(&partition) {
            self.limit = topic.partition(partition)?.log().settings().max_message_bytes();
        }
        if size > self.limit {
            return Err(Error::RecordTooLarge { topic: topic.name().to_string(), size, limit: self.limit });
        }
        Ok(Route { partition, size })
    }

    /// Adds a [routed](Self::route) record to the batches of its partition.
    ///
    /// # Errors
    /// [`Error::InvalidRecord`] if it cannot be encoded.
    pub(in crate::connect) fn push(
        &mut self,
        Route { partition, size }: Route,
        position: Option<SourcePosition>,
        record: Record<'_>,
        now: Timestamp,
    ) -> Result<()> {
        let number = self.next_number.to_be_bytes();
        self.next_number += 1;
        self.oldest = self.oldest.into_iter().chain(record.timestamp).min();
        let (batch, _) = self.batch_with_room(partition, size);
        let pushed = batch.builder.push(&record.header(SEQUENCE_HEADER, &number), now);
        pushed.map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
        batch.positions.extend(position.map(|position| (position.stream, position.at)));
        batch.last_number = u64::from_be_bytes(number);
        Ok(())
    }

    /// Adds a record like `model`, which has no key, for each position and value. The size in `route` is that of one without its value.
    ///
    /// # Errors
    /// Those of [`push`](Self::push).
    #[cfg(feature = "files")]
    pub(in crate::connect) fn push_run<'a>(
        &mut self,
        Route { partition, size }: Route,
        stream: u64,
        model: &Record<'a>,
        run: &[(u128, &'a [u8])],
        now: Timestamp,
    ) -> Result<()> {
        let mut headers = crate::batch::encode_headers(&model.clone().header(SEQUENCE_HEADER, &[0; 8]).headers);
        let (number_at, timestamp) = (headers.len() - 8, model.timestamp.unwrap_or(now));
        let mut rest = run.iter().zip(self.next_number..).peekable();
        self.next_number += run.len() as u64;
        while let Some(((_, first), _)) = rest.peek() {
            let (batch, limit) = self.batch_with_room(partition, size + first.len());
            let mut last = None;
            while let Some(((at, value), number)) =
                rest.next_if(|((_, value), _)| last.is_none() || batch.has_room(size + value.len(), limit))
            {
                headers[number_at..].copy_from_slice(&number.to_be_bytes());
                let pushed = batch.builder.push_value(value, &headers, timestamp);
                pushed.map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
                (last, batch.last_number) = (Some((stream, *at)), number);
            }
            batch.positions.extend(last);
        }
        Ok(())
    }

    /// Returns the batch that takes a record of `size` bytes, and the size at which batches end.
    #[inline]
    fn batch_with_room(&mut self, partition: PartitionId, size: usize) -> (&mut PendingBatch, usize) {
        let (limit, batches) = (self.limit.min(BATCH_BYTES), self.batches.entry(partition).or_default());
        if !batches.last().is_some_and(|batch| batch.has_room(size, limit)) {
            let builder = self.spare.pop().unwrap_or_else(BatchBuilder::new);
            batches.push(PendingBatch { builder, last_number: 0, positions: SortedMap::new() });
        }
        (batches.last_mut().expect("the partition has a batch with room"), limit)
    }

    /// Adds a routed record of the open source transaction.
    ///
    /// # Errors
    /// Those of [`push`](Self::push).
    pub(in crate::connect) fn hold(
        &mut self,
        route: Route,
        position: Option<SourcePosition>,
        record: OwnedRecord,
    ) -> Result<()> {
        let Some((route, position, record)) = self.held.insert(route.partition, (route, position, record)) else {
            return Ok(());
        };
        self.push(route, position, record.as_record().header(CONTINUES_HEADER, ""), record.timestamp)
    }

    pub(in crate::connect) fn holds_records(&self) -> bool {
        !self.held.is_empty()
    }

    /// Adds the last records of the source transaction, which has ended.
    ///
    /// # Errors
    /// Those of [`push`](Self::push).
    pub(in crate::connect) fn release_held(&mut self) -> Result<()> {
        std::mem::take(&mut self.held)
            .into_values()
            .try_for_each(|(route, position, record)| self.push(route, position, record.as_record(), record.timestamp))
    }

    /// Describes the pending batches, in order within each partition.
    pub(in crate::connect) fn plan(&self) -> impl Iterator<Item = PlannedBatch> {
        let (topic, partitions) = (self.topic().id(), self.partitions);
        self.batches.iter().flat_map(move |(partition, batches)| {
            batches.iter().map(move |batch| {
                let mark = |(stream, at): (&u64, &u128)| ((topic, *stream, *partition), Mark { at: *at, partitions });
                let marks = batch.positions.iter().map(mark).collect();
                PlannedBatch { place: (topic, *partition), number: batch.last_number, marks }
            })
        })
    }

    /// Appends the pending batches. After an error the call can be repeated, and skips those that are stored.
    ///
    /// # Errors
    /// An append error.
    pub(in crate::connect) fn append(&mut self) -> Result<()> {
        self.unsynced.extend(self.batches.keys());
        for round in 0..self.batches.values().map(Vec::len).max().unwrap_or(0) {
            let batches = self.batches.iter_mut().filter_map(|(partition, batches)| {
                batches.get_mut(round).map(|batch| (*partition, batch.last_number, &mut batch.builder))
            });
            self.producer.append_encoded(batches)?;
            if round % 2 == 1 {
                // The disk writes each MiB while the next is appended.
                Self::start_sync(std::slice::from_ref(self));
            }
        }
        self.oldest = None;
        let used = std::mem::take(&mut self.batches).into_values().flatten().map(|batch| batch.builder);
        self.spare = used.filter(|builder| (BATCH_BYTES / 2..=BATCH_BYTES).contains(&builder.len())).collect();
        self.spare.iter_mut().for_each(BatchBuilder::clear);
        Ok(())
    }

    /// Starts in the background what [`sync`](Self::sync) waits for.
    pub(in crate::connect) fn start_sync(destinations: &[Self]) {
        let unsynced =
            destinations.iter().flat_map(|it| it.unsynced.iter().filter_map(|id| it.topic().partition(*id).ok()));
        request_sync(unsynced.map(|partition| partition.log()));
    }

    /// Blocks until everything appended to `destinations` is durable. They share the wait.
    ///
    /// # Errors
    /// An fsync error.
    pub(in crate::connect) fn sync(destinations: &mut [Self]) -> Result<()> {
        let mut ends: Vec<(_, Offset)> = Vec::new();
        for destination in &*destinations {
            for partition in &destination.unsynced {
                let log = destination.topic().partition(*partition)?.log();
                ends.push((log, log.end()));
            }
        }
        sync_all(&ends).into_iter().collect::<Result<()>>()?;
        destinations.iter_mut().for_each(|destination| destination.unsynced.clear());
        Ok(())
    }
}
