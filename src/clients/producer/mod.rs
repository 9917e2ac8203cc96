//! Sending: one record and wait, one and go on, or many at once; each exactly once, or only behind a certain offset.

pub(crate) mod partitioner;
pub(crate) mod accumulator;
pub(crate) mod send_future;
pub(crate) mod idempotent;
#[cfg(feature = "network")]
pub(crate) mod atomic;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use idempotent::{IdempotentProducer, Stored};
pub use partitioner::{KeyPartitioner, Partitioner};
pub use send_future::Ticket;

use crate::batch::encoded_len;
use crate::broker::auth::caller::Permit;
use crate::broker::auth::quota::{Measure, Meter};
use crate::broker::auth::resource::Operation;
use crate::broker::topic::handle::Topic;
use crate::clients::producer::accumulator::{Accumulator, Collected, Collecting, Receipt};
use crate::clients::producer::partitioner::ask;
use crate::common::config::{Acks, OnThrottle};
use crate::common::error::{Error, Result};
use crate::common::record::{Record, SendError};
use crate::common::types::{Offset, PartitionId};
use crate::platform::time::Deadline;

/// Where a record has come to lie.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RecordMetadata {
    /// The partition.
    pub partition: PartitionId,
    /// The offset in it.
    pub offset: Offset,
}

/// Sends records to a topic.
///
/// Records of one producer to one partition keep their order, whichever of the ways to send they took. A clone is
/// cheap, collects batches of its own, and is how several threads send: each takes one.
///
/// Dropping a producer never blocks: what [`send_nowait`](Self::send_nowait) took is appended, nothing waits for the
/// disk.
///
/// ```
/// use headwater::{Broker, Record};
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").max_message_bytes(2048).open_or_create()?;
/// let mut producer = orders.producer()?;
/// assert_eq!(producer.send(Record::new(b"paid 19.90").key(b"customer-9"))?.offset, 0);
///
/// let too_large = vec![0; 4096];
/// let refused = producer.send(Record::new(&too_large)).unwrap_err();
/// assert_eq!(refused.error.kind(), "record_too_large");
/// assert_eq!(refused.into_inner().value_bytes(), Some(&too_large[..])); // the record comes back
/// # Ok(())
/// # }
/// ```
pub struct Producer {
    topic: Topic,
    /// To write to the topic.
    permit: Permit,
    meter: Meter,
    on_throttle: OnThrottle,
    partitioner: Arc<dyn Partitioner>,
    collecting: Collecting,
    /// By partition, made when first needed.
    accumulators: Vec<Option<Arc<Accumulator>>>,
    /// Where records without a key go for now.
    sticky: PartitionId,
}

impl Topic {
    /// A producer with the defaults: [`Acks::Synced`], a linger of 5 ms, batches of 64 KiB, [`KeyPartitioner`].
    ///
    /// # Errors
    /// [`Error::Denied`]; [`Error::Closed`] once the broker is closed.
    pub fn producer(&self) -> Result<Producer> {
        self.producer_builder().build()
    }

    /// A producer to be set up.
    pub fn producer_builder(&self) -> ProducerBuilder {
        ProducerBuilder {
            topic: self.clone(),
            acks: Acks::default(),
            linger: Duration::from_millis(5),
            batch_bytes: 64 << 10,
            partitioner: Arc::new(KeyPartitioner),
            on_throttle: OnThrottle::default(),
        }
    }
}

/// Sets up a [`Producer`].
///
/// ```
/// use headwater::{Acks, Broker, Record};
/// # fn main() -> headwater::Result<()> {
/// let ticks = Broker::in_memory()?.topic("ticks").open_or_create()?;
/// let mut producer = ticks.producer_builder().acks(Acks::Appended).batch_bytes(1 << 20).build()?;
/// producer.send(Record::new(b"101.5"))?;
/// let refusal = ticks.producer_builder().batch_bytes(10).build().unwrap_err();
/// assert_eq!(refusal.kind(), "invalid_config");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `build`"]
pub struct ProducerBuilder {
    topic: Topic,
    acks: Acks,
    linger: Duration,
    batch_bytes: u32,
    partitioner: Arc<dyn Partitioner>,
    on_throttle: OnThrottle,
}

impl ProducerBuilder {
    /// When a send counts as done. Default: [`Acks::Synced`].
    pub fn acks(mut self, acks: Acks) -> Self {
        self.acks = acks;
        self
    }

    /// How long [`send_nowait`](Producer::send_nowait) may hold a record back to send more with it. Default: 5 ms;
    /// zero sends each at once. Whoever waits for a ticket, flushes or sends otherwise ends the holding back.
    #[doc(alias = "linger.ms")]
    pub fn linger(mut self, linger: Duration) -> Self {
        self.linger = linger;
        self
    }

    /// The size of a batch that is sent without waiting for more, in bytes. At least 512, and no more than the topic's
    /// `max_message_bytes`, which counts where more is asked for; default 64 KiB.
    #[doc(alias = "batch.size")]
    pub fn batch_bytes(mut self, bytes: u32) -> Self {
        self.batch_bytes = bytes;
        self
    }

    /// Who chooses partitions. Default: [`KeyPartitioner`].
    #[doc(alias = "partitioner.class")]
    pub fn partitioner(mut self, partitioner: impl Partitioner) -> Self {
        self.partitioner = Arc::new(partitioner);
        self
    }

    /// What happens once the producer, or the topic, has used up its [quota](crate::Broker::quotas). Default:
    /// [`OnThrottle::Wait`].
    pub fn on_throttle(mut self, on_throttle: OnThrottle) -> Self {
        self.on_throttle = on_throttle;
        self
    }

    /// Makes the producer.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a batch size outside its limits, [`Error::Denied`], [`Error::Closed`] once the
    /// broker is closed; [`Error::NoCluster`] for [`Acks::Replicated`] without one.
    pub fn build(self) -> Result<Producer> {
        const BATCH_BYTES_MIN: u32 = 512;
        if self.batch_bytes < BATCH_BYTES_MIN {
            return Err(Error::InvalidConfig {
                setting: "batch.size",
                value: self.batch_bytes.to_string(),
                limit: format!("at least {BATCH_BYTES_MIN} is allowed"),
            });
        }
        let home = self.topic.home();
        home.check_acks(self.acks)?;
        let permit = self.topic.caller().permit([(Operation::Write, self.topic.resource())])?;
        self.topic.check_open()?;
        let collecting = Collecting {
            acks: self.acks,
            linger: self.linger,
            batch_bytes: self.batch_bytes as usize,
            clock: home.clock.clone(),
            lingerer: Arc::clone(&home.lingerer),
            allows_threads: home.fs.allows_threads(),
        };
        let partitions = self.topic.partition_count();
        // Producers begin at different partitions, so that many short-lived ones do not all fill the first.
        let sticky = (home.fs.random() % u64::from(partitions)) as PartitionId;
        let accumulators = vec![None; partitions as usize];
        let meter = self.topic.meter(Measure::Produce);
        let Self { topic, partitioner, on_throttle, .. } = self;
        Ok(Producer { topic, permit, meter, on_throttle, partitioner, collecting, accumulators, sticky })
    }
}

impl Producer {
    /// Sends one record and waits until it is as safe as the acks say.
    ///
    /// # Errors
    /// [`SendError`] gives the record back with the reason, [`Error::Denied`] among them as soon as the producer may no
    /// longer write, and [`Error::Throttled`] if it is not to [wait](ProducerBuilder::on_throttle) for its quota. With
    /// [`Error::Fenced`] the record may be in the log all the same: it was appended, and the sync failed. The same
    /// holds for [`Error::StorageFull`] and [`Error::Io`] if it is the sync that lacks space or a file descriptor.
    pub fn send<'a>(&mut self, record: Record<'a>) -> Result<RecordMetadata, SendError<'a>> {
        let acks = self.collecting.acks;
        let sent = self.choose(&record).and_then(|partition| {
            self.pass(std::slice::from_ref(&record))?;
            let accumulator = self.accumulator(partition)?;
            let offset = accumulator.send(&record)?;
            accumulator.partition().wait_for(acks, offset + 1)?;
            Ok(RecordMetadata { partition, offset })
        });
        if record.key.is_none() {
            self.unstick();
        }
        sent.map_err(|error| SendError::new(record, error))
    }

    /// Takes one record to be sent with others, and returns at once with a ticket for it.
    ///
    /// The batch is sent when it is full, when its linger has passed, when somebody waits for one of its tickets, and
    /// before anything else this producer sends to the same partition. A full queue makes this call append by itself:
    /// it slows down to what the partition takes, and never drops.
    ///
    /// This is also the way to send from a task: `producer.send_nowait(record)?.await`.
    ///
    /// # Errors
    /// [`SendError`] gives the record back if it cannot be taken. What happens to it later the ticket tells.
    pub fn send_nowait<'a>(&mut self, record: Record<'a>) -> Result<Ticket, SendError<'a>> {
        let acks = self.collecting.acks;
        let taken = self.choose(&record).and_then(|partition| {
            self.pass(std::slice::from_ref(&record))?;
            let accumulator = Arc::clone(self.accumulator(partition)?);
            let Collected { completion, index, has_sent } = accumulator.collect(&record)?;
            if has_sent && record.key.is_none() {
                self.unstick();
            }
            Ok(Ticket::new(Receipt { accumulator, completion, index, acks }))
        });
        taken.map_err(|error| SendError::new(record, error))
    }

    /// Sends many records at once and waits until they are as safe as the acks say. The result is in their order.
    ///
    /// Each partition gets its records as one batch, or as few as fit `max_message_bytes`; a batch is in the log
    /// whole or not at all, also after a crash.
    ///
    /// # Errors
    /// [`SendBatchError`] says which records are in the log and why the others are not.
    pub fn send_batch(&mut self, records: &[Record<'_>]) -> Result<Vec<RecordMetadata>, SendBatchError> {
        let mut sent = vec![None; records.len()];
        match self.try_send_batch(records, &mut sent) {
            Ok(()) => Ok(sent.into_iter().map(|metadata| metadata.expect("all were sent")).collect()),
            Err(error) => Err(SendBatchError { sent, error: Box::new(error) }),
        }
    }

    fn try_send_batch(&mut self, records: &[Record<'_>], sent: &mut [Option<RecordMetadata>]) -> Result<()> {
        let chosen = records.iter().map(|record| self.choose(record)).collect::<Result<Vec<_>>>()?;
        let mut partitions = chosen.clone();
        partitions.sort_unstable();
        partitions.dedup();
        // Before anything is sent: a partition that is not there refuses them all.
        partitions.iter().try_for_each(|partition| self.topic.partition(*partition).map(drop))?;
        self.pass(records)?;
        let acks = self.collecting.acks;
        let mut ends = Vec::with_capacity(partitions.len());
        let mut refusal = None;
        for partition in partitions {
            let accumulator = self.accumulator(partition)?;
            let mine = (0..records.len()).filter(|at| chosen[*at] == partition);
            let (end, sent_all) = accumulator.send_batches(mine.map(|at| (at, &records[at])), |at, offset| {
                sent[at] = Some(RecordMetadata { partition, offset });
            });
            ends.extend(end.map(|end| (Arc::clone(accumulator.partition()), end)));
            if let Err(error) = sent_all {
                refusal = Some(error);
                break;
            }
        }
        self.unstick();
        // Those that are in the log are to be as safe as was asked for, also where others were refused.
        ends.iter().try_for_each(|(partition, end)| partition.wait_for(acks, *end))?;
        refusal.map_or(Ok(()), Err)
    }

    /// Sends one record to a partition if its log ends at `expected`, and waits until it is as safe as the acks say:
    /// for whoever has read up to there, and decided by what was read. Of several who expect the same offset one
    /// succeeds.
    ///
    /// What [`send_nowait`](Self::send_nowait) holds back for the partition is sent before, and counts. The partition
    /// that the record names, and the partitioner, do not.
    ///
    /// # Errors
    /// [`SendError`] gives the record back; with [`Error::UnexpectedOffset`], which says where the log ends, nothing
    /// was appended. Otherwise as [`send`](Self::send).
    ///
    /// ```
    /// # use headwater::{Broker, Error, Record};
    /// # fn main() -> headwater::Result<()> {
    /// # let accounts = Broker::in_memory()?.topic("accounts").open_or_create()?;
    /// let mut producer = accounts.producer()?;
    /// let read_up_to = accounts.offsets(0)?.end;
    /// producer.send_if_next_offset(0, read_up_to, Record::new("withdraw 50"))?;
    ///
    /// // Somebody else decided by the same state: it has to read on first.
    /// let refused = producer.send_if_next_offset(0, read_up_to, Record::new("withdraw 60")).unwrap_err();
    /// assert!(matches!(*refused.error, Error::UnexpectedOffset { expected: 0, end: 1, .. }));
    /// # Ok(())
    /// # }
    /// ```
    pub fn send_if_next_offset<'a>(
        &mut self,
        partition: PartitionId,
        expected: Offset,
        record: Record<'a>,
    ) -> Result<RecordMetadata, SendError<'a>> {
        let sent = self.send_if(partition, expected, std::slice::from_ref(&record));
        match sent.map(|offset| RecordMetadata { partition, offset }) {
            Ok(metadata) => Ok(metadata),
            Err(error) => Err(SendError::new(record, error)),
        }
    }

    /// As [`send_if_next_offset`](Self::send_if_next_offset), with many records: all of them, as one batch, which is in
    /// the log whole or not at all, also after a crash. Returns their offsets, which begin with `expected`.
    ///
    /// # Errors
    /// As there, and [`Error::RecordTooLarge`] if they do not fit one batch of `max_message_bytes`,
    /// [`Error::InvalidRecord`] if there is none.
    pub fn send_batch_if_next_offset(
        &mut self,
        partition: PartitionId,
        expected: Offset,
        records: &[Record<'_>],
    ) -> Result<std::ops::Range<Offset>> {
        let base = self.send_if(partition, expected, records)?;
        Ok(base..base + records.len() as u64)
    }

    fn send_if(&mut self, partition: PartitionId, expected: Offset, records: &[Record<'_>]) -> Result<Offset> {
        self.permit.check()?;
        self.topic.home().check_open()?;
        records.iter().try_for_each(|record| self.topic.check_record(record))?;
        self.pass(records)?;
        let acks = self.collecting.acks;
        let accumulator = self.accumulator(partition)?;
        let base = accumulator.send_at(expected, records)?;
        accumulator.partition().wait_for(acks, base + records.len() as u64)?;
        Ok(base)
    }

    /// Sends what is held back and waits until everything sent so far is as safe as the acks say.
    ///
    /// # Errors
    /// The first error since the last flush that a `send_nowait` met later, if any.
    pub fn flush(&mut self) -> Result<()> {
        self.flush_until(Deadline::never(), Duration::MAX)
    }

    /// As [`flush`](Self::flush), waiting at most so long for being appended; the sync takes as long as the disk.
    ///
    /// # Errors
    /// [`Error::Timeout`], and as [`flush`](Self::flush).
    pub fn flush_timeout(&mut self, timeout: Duration) -> Result<()> {
        self.flush_until(Deadline::after(timeout), timeout)
    }

    fn flush_until(&mut self, deadline: Deadline, timeout: Duration) -> Result<()> {
        // All are sent before any is waited for: their syncs then run one after the other on full batches.
        self.accumulators.iter().flatten().for_each(|accumulator| accumulator.submit_now());
        let flushed: Vec<_> =
            self.accumulators.iter().flatten().map(|accumulator| accumulator.flush(deadline, timeout)).collect();
        flushed.into_iter().collect()
    }

    /// As [`flush`](Self::flush), for tasks. Cancel-safe: what was sent stays sent.
    ///
    /// # Errors
    /// As [`flush`](Self::flush).
    pub async fn flush_async(&mut self) -> Result<()> {
        let receipts: Vec<_> = self.accumulators.iter().flatten().flat_map(|all| all.receipts()).collect();
        for receipt in receipts {
            // Told below, in order.
            let _ = Ticket::new(receipt).await;
        }
        self.flush_until(Deadline::never(), Duration::MAX)
    }

    /// Flushes within `timeout` and ends the producer. Dropping it does the same without waiting.
    ///
    /// # Errors
    /// As [`flush_timeout`](Self::flush_timeout).
    pub fn close(mut self, timeout: Duration) -> Result<()> {
        self.flush_timeout(timeout)
    }

    /// The topic.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    /// The partition of a record: its own wish, the partitioner's word, or the one that is being filled.
    fn choose(&self, record: &Record<'_>) -> Result<PartitionId> {
        self.permit.check()?;
        self.topic.check_open()?;
        self.topic.check_record(record)?;
        if let Some(partition) = record.partition {
            return Ok(partition);
        }
        let chosen = ask(&*self.partitioner, self.topic.name(), record, self.topic.partition_count())?;
        Ok(chosen.unwrap_or(self.sticky))
    }

    /// Counts records that are to be sent, as soon as the quotas allow it.
    fn pass(&mut self, records: &[Record<'_>]) -> Result<()> {
        let Self { topic, meter, on_throttle, .. } = self;
        meter.pass(|| records.iter().map(encoded_len).sum(), *on_throttle, || topic.check_open())
    }

    /// Has records without a key go to the next partition.
    fn unstick(&mut self) {
        self.sticky = (self.sticky + 1) % self.topic.partition_count();
    }

    fn accumulator(&mut self, partition: PartitionId) -> Result<&Arc<Accumulator>> {
        let opened = self.topic.partition(partition)?;
        let at = partition as usize;
        if at >= self.accumulators.len() {
            self.accumulators.resize(at + 1, None); // partitions were added
        }
        let slot = &mut self.accumulators[at];
        Ok(slot.get_or_insert_with(|| {
            opened.expect_appends();
            Accumulator::new(Arc::clone(opened), self.collecting.clone())
        }))
    }
}

/// Some of many records were refused.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{} of {} records were not sent: {error}", sent.iter().filter(|sent| sent.is_none()).count(), sent.len())]
pub struct SendBatchError {
    /// For each record, in order, where it lies; `None` for those that are not in the log. After
    /// [`Error::Fenced`] those that are may not be on the disk.
    pub sent: Vec<Option<RecordMetadata>>,
    /// Why the others were refused.
    #[source]
    pub error: Box<Error>,
}

impl From<SendBatchError> for Error {
    fn from(refused: SendBatchError) -> Self {
        *refused.error
    }
}

impl Drop for Producer {
    /// What was taken is appended, also while tickets are out. Nothing waits for the disk here.
    fn drop(&mut self) {
        self.accumulators.iter().flatten().for_each(|accumulator| accumulator.submit_now());
    }
}

impl Clone for Producer {
    /// A producer with the same settings and batches of its own.
    fn clone(&self) -> Self {
        Self {
            topic: self.topic.clone(),
            permit: self.permit.clone(),
            meter: self.meter.clone(),
            on_throttle: self.on_throttle,
            partitioner: Arc::clone(&self.partitioner),
            collecting: self.collecting.clone(),
            accumulators: vec![None; self.accumulators.len()],
            sticky: self.sticky,
        }
    }
}

impl fmt::Debug for Producer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer")
            .field("topic", self.topic.name())
            .field("acks", &self.collecting.acks)
            .finish_non_exhaustive()
    }
}
