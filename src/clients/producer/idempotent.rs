//! Sending so that each record is stored once, however often it is sent: over retries, restarts and crashes.
//!
//! The user gives each record a number of its own (a line of a file, an offset upstream), and the producer a name. Of
//! what carries that name a partition takes only numbers above the last one; the rest is there already. The number
//! lies with the record, as its last header, so that a log that survived knows what it has.
//!
//! Below that are Kafka's own rules: batches have a producer id, an epoch and sequences, and an older instance of the
//! name is refused by its epoch.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::batch::{BatchBuilder, HEADER_LEN, ProducerStamp, encoded_len};
use crate::broker::auth::caller::Permit;
use crate::broker::auth::quota::{Measure, Meter};
use crate::broker::auth::resource::Operation;
use crate::broker::partition::Partition;
use crate::broker::partition::producer_state::ids::Identity;
use crate::broker::partition::producer_state::state::{SEQUENCE_HEADER, Standing, number_of, sequence_after};
use crate::broker::topic::handle::Topic;
use crate::clients::producer::accumulator::invalid;
use crate::clients::producer::partitioner::{Partitioner, ask};
use crate::clients::producer::{ProducerBuilder, RecordMetadata};
use crate::common::config::{Acks, OnThrottle, Visibility};
use crate::common::error::{Error, Result};
use crate::common::record::{Header, Record, SendError};
use crate::common::types::{Offset, PartitionId, Timestamp};
use crate::log::Cursor;
use crate::log::writer::Appending;

/// What has become of a record that was sent with its number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stored {
    /// It was stored by this call.
    Now(RecordMetadata),
    /// It was stored before, and was not stored again. The place is known for what this producer sent last.
    Before(Option<RecordMetadata>),
}

impl Stored {
    /// Whether this call has stored it.
    pub fn is_new(&self) -> bool {
        matches!(self, Self::Now(_))
    }

    /// Where it lies, if that is known.
    pub fn metadata(&self) -> Option<RecordMetadata> {
        match self {
            Self::Now(at) => Some(*at),
            Self::Before(at) => *at,
        }
    }
}

/// A producer that stores each record once, however often it is sent.
///
/// It has a name, which is to be the same after every restart, and each record has a number that the program gives it:
/// the line of a file, the offset in another log. In each partition the numbers must rise; gaps are fine. A number that
/// is not above the last one that the partition has under this name is taken as stored before. So a program that does
/// not know how far it had come sends again what it may have sent, from
/// [`stored_up_to`](Self::stored_up_to) or from the very beginning, and there is exactly one copy of each record.
///
/// - *After an error* send the same again, with the same number. Until then the partition is given no higher ones: that
///   is refused with [`Error::OutOfOrderSequence`], for the record that was refused would later be taken as stored.
///   Only a record that is refused for what it is, such as one that is too large, can be left out.
/// - *After a restart*, also after a power cut, the partitions know what they hold, no more and no less.
/// - *One at a time:* whoever opens the name again takes its place, and the older instance is refused with
///   [`Error::ProducerFenced`]. Names are a topic's own; what is known of them does not expire. A topic has up to 10,000.
/// - *The partition* of a record must be the same each time. It goes by its key, or where it says; a record with neither
///   goes by its number. A partitioner of your own must not depend on anything that changes. Nor must the number of
///   partitions change while records may have to be sent again: add some when all that was sent is known to be stored.
///
/// Records are stored with one header more, [`SEQUENCE_HEADER`]: 16 bytes.
///
/// ```
/// use headwater::{Broker, Error, Record};
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").open_or_create()?;
///
/// let mut loader = orders.producer_builder().build_idempotent("loader-1")?;
/// let lines = ["paid 19.90", "paid 4.50", "refunded 4.50"];
/// for (number, line) in (0..).zip(lines) {
///     loader.send(number, Record::new(line))?;
/// }
///
/// // After a restart: the same name, and all lines again.
/// let mut again = orders.producer_builder().build_idempotent("loader-1")?;
/// assert_eq!(again.last_sequence(0)?, Some(2));
/// for (number, line) in (0..).zip(lines) {
///     assert!(!again.send(number, Record::new(line))?.is_new());
/// }
/// assert_eq!(orders.offsets(0)?, 0..3);
///
/// let refused = loader.send(3, Record::new("late")).unwrap_err(); // another has taken its place
/// assert!(matches!(*refused.error, Error::ProducerFenced { epoch: 0, current: 1, .. }));
/// # Ok(())
/// # }
/// ```
#[doc(alias = "enable.idempotence")]
#[doc(alias = "transactional.id")]
pub struct IdempotentProducer {
    topic: Topic,
    /// To write to the topic.
    permit: Permit,
    meter: Meter,
    on_throttle: OnThrottle,
    name: String,
    identity: Identity,
    acks: Acks,
    partitioner: Arc<dyn Partitioner>,
    builder: BatchBuilder,
    /// Partitions that know of its epoch. The topic may have more by now.
    partitions: PartitionId,
    /// By partition, the lowest number that was refused and not stored since.
    owed: BTreeMap<PartitionId, u64>,
}

/// A record on its way: its place in what was given, and its number.
struct Numbered<'r, 'b> {
    at: usize,
    number: u64,
    record: &'r Record<'b>,
}

impl ProducerBuilder {
    /// Makes a producer that stores each record once: see [`IdempotentProducer`]. Takes the place of the one that has
    /// this name now, in this topic. Linger and batch size do not count: what is given together is sent together.
    ///
    /// Waits for the disk once: the name's new epoch must be there before it is used.
    ///
    /// # Errors
    /// [`Error::InvalidName`] for a name that is not one of a topic either; [`Error::InvalidConfig`] if the topic has
    /// 10,000 names; [`Error::Denied`]; [`Error::Closed`] once the broker is closed; [`Error::Io`],
    /// [`Error::StorageFull`]; [`Error::NoCluster`] for [`Acks::Replicated`] without one.
    pub fn build_idempotent(self, name: &str) -> Result<IdempotentProducer> {
        let Self { topic, acks, partitioner, on_throttle, .. } = self;
        let home = topic.home();
        home.check_acks(acks)?;
        let permit = topic.caller().permit([(Operation::Write, topic.resource())])?;
        home.check_open()?;
        let identity = home.producer_ids.open(topic.id(), name)?;
        let partitions = topic.partition_count();
        for partition in 0..partitions {
            topic.partition(partition)?.raise_epoch(&identity)?;
        }
        let (name, builder, owed) = (name.into(), BatchBuilder::new(), BTreeMap::new());
        let meter = topic.meter(Measure::Produce);
        Ok(IdempotentProducer {
            topic,
            permit,
            meter,
            on_throttle,
            name,
            identity,
            acks,
            partitioner,
            builder,
            partitions,
            owed,
        })
    }
}

impl IdempotentProducer {
    /// Stores a record unless it is stored already, and waits until it is as safe as the acks say, in either case.
    ///
    /// # Errors
    /// [`SendError`] gives the record back with the reason, among them [`Error::ProducerFenced`] and
    /// [`Error::OutOfOrderSequence`]. Send it again with the same number.
    pub fn send<'a>(&mut self, sequence: u64, record: Record<'a>) -> Result<Stored, SendError<'a>> {
        let sent = self.choose(sequence, &record).and_then(|partition| {
            let mut stored = [None];
            self.send_to(partition, &[Numbered { at: 0, number: sequence, record: &record }], &mut stored)?;
            let [stored] = stored;
            Ok(stored.expect("it was stored, now or before"))
        });
        sent.map_err(|error| SendError::new(record, error))
    }

    /// Stores many records, each unless it is stored already, and waits until all are as safe as the acks say. The
    /// numbers must rise. The result is in their order.
    ///
    /// Each partition gets its records as one batch, or as few as fit `max_message_bytes`.
    ///
    /// # Errors
    /// As [`send`](Self::send). Some of the records may be stored then; send the same again.
    ///
    /// ```
    /// # use headwater::{Broker, Record};
    /// # let broker = Broker::in_memory()?;
    /// # let orders = broker.topic("orders").open_or_create()?;
    /// let mut loader = orders.producer_builder().build_idempotent("loader-1")?;
    /// loader.send_batch(&[(10, Record::new("a")), (20, Record::new("b"))])?;
    /// let stored = loader.send_batch(&[(20, Record::new("b")), (30, Record::new("c"))])?;
    /// assert_eq!(stored.iter().map(|one| one.is_new()).collect::<Vec<_>>(), [false, true]);
    ///
    /// let refusal = loader.send_batch(&[(50, Record::new("e")), (40, Record::new("d"))]).unwrap_err();
    /// assert_eq!(refusal.kind(), "invalid_record");
    /// # Ok::<(), headwater::Error>(())
    /// ```
    pub fn send_batch(&mut self, records: &[(u64, Record<'_>)]) -> Result<Vec<Stored>> {
        if let Some([(before, _), (after, _)]) =
            records.array_windows().find(|[(before, _), (after, _)]| before >= after)
        {
            let what = format!("the numbers of a batch must rise, but {after} comes behind {before}; nothing was sent");
            return Err(Error::InvalidRecord { what });
        }
        let mut by_partition: BTreeMap<PartitionId, Vec<Numbered<'_, '_>>> = BTreeMap::new();
        for (at, (number, record)) in records.iter().enumerate() {
            let partition = self.choose(*number, record)?;
            // Before anything is sent: what can never be sent refuses them all.
            check_size(self.topic.partition(partition)?, self.limit(), encoded_len(&with_number(record, &[0; 8])))?;
            by_partition.entry(partition).or_default().push(Numbered { at, number: *number, record });
        }
        let mut stored = vec![None; records.len()];
        let mut partitions = by_partition.iter();
        while let Some((partition, some)) = partitions.next() {
            let sent = self.send_to(*partition, some, &mut stored);
            if sent.is_err() {
                // Those that were not tried are owed as well.
                partitions.for_each(|(partition, some)| self.owe(*partition, some[0].number));
                return sent.map(|()| Vec::new());
            }
        }
        Ok(stored.into_iter().map(|stored| stored.expect("all were stored, now or before")).collect())
    }

    /// The highest number that a partition has stored under this name, as safe as the acks say; `None` if it has none.
    /// Whoever knows where each record goes can go on right behind it.
    ///
    /// # Errors
    /// [`Error::UnknownPartition`]; [`Error::ProducerFenced`]; [`Error::Fenced`] if what it has cannot be synced.
    pub fn last_sequence(&self, partition: PartitionId) -> Result<Option<u64>> {
        self.permit.check()?;
        self.topic.home().check_open()?;
        let partition = self.topic.partition(partition)?;
        let standing = partition.standing(&self.identity)?;
        partition.wait_for(self.acks, standing.end)?;
        Ok(standing.last_number)
    }

    /// The number up to which everything that was ever sent is stored, whichever partition it went to: nothing up to it
    /// needs to be sent again. The least of the partitions' last numbers; `None` while one of them has none.
    ///
    /// # Errors
    /// As [`last_sequence`](Self::last_sequence).
    pub fn stored_up_to(&self) -> Result<Option<u64>> {
        let partitions = 0..self.topic.config().partitions;
        let last = partitions.map(|partition| self.last_sequence(partition)).collect::<Result<Option<Vec<_>>>>()?;
        Ok(last.and_then(|last| last.into_iter().min()))
    }

    /// The name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The topic.
    pub fn topic(&self) -> &Topic {
        &self.topic
    }

    fn choose(&self, number: u64, record: &Record<'_>) -> Result<PartitionId> {
        self.permit.check()?;
        self.topic.home().check_open()?;
        self.topic.check_record(record)?;
        if let Some(partition) = record.partition {
            return Ok(partition);
        }
        let chosen = ask(&*self.partitioner, self.topic.name(), record, self.topic.config().partitions)?;
        let by_number = || (number % u64::from(self.topic.config().partitions)) as PartitionId;
        Ok(chosen.unwrap_or_else(by_number))
    }

    fn limit(&self) -> usize {
        self.topic.config().max_message_bytes as usize
    }

    /// Stores what one partition gets: in order, as few batches as may be.
    fn send_to(
        &mut self,
        partition: PartitionId,
        some: &[Numbered<'_, '_>],
        stored: &mut [Option<Stored>],
    ) -> Result<()> {
        let opened = Arc::clone(self.topic.partition(partition)?);
        let size = || some.iter().map(|one| encoded_len(one.record)).sum();
        self.meter.pass(size, self.on_throttle, || self.topic.check_open())?;
        if partition >= self.partitions {
            self.meet_added()?;
        }
        let standing = opened.standing(&self.identity)?;
        let is_there = |one: &Numbered<'_, '_>| standing.last_number.is_some_and(|last| one.number <= last);
        let (before, new) = some.split_at(some.partition_point(is_there));
        self.check_owed(&opened, new, standing.last_number)?;
        let mut end = 0;
        if !before.is_empty() {
            let places = places(&opened, &standing);
            let metadata = |offset: &Offset| RecordMetadata { partition, offset: *offset };
            for Numbered { at, number, .. } in before {
                stored[*at] = Some(Stored::Before(places.get(number).map(metadata)));
            }
            // What was stored before is to be as safe as was asked for now.
            end = standing.end;
        }
        let mut sequence = standing.next;
        let mut rest = new;
        let mut sent = Ok(());
        while !rest.is_empty() && sent.is_ok() {
            sent = self.fill(&opened, rest).and_then(|count| {
                let base = self.append(&opened, sequence)?;
                sequence = sequence_after(sequence, count as u32);
                for (one, offset) in rest[..count].iter().zip(base..) {
                    stored[one.at] = Some(Stored::Now(RecordMetadata { partition, offset }));
                }
                end = base + count as u64;
                rest = &rest[count..];
                Ok(())
            });
        }
        opened.tell();
        if let (Err(error), Some(refused)) = (&sent, rest.first()) {
            self.note_refusal(partition, refused.number, error);
        }
        sent.and_then(|()| opened.wait_for(self.acks, end))
    }

    /// Partitions were added, and whoever had taken our place before is not known there. Who takes it from now on tells
    /// all that were counted before we asked.
    fn meet_added(&mut self) -> Result<()> {
        let partitions = self.topic.partition_count();
        self.topic.home().producer_ids.check(self.topic.id(), &self.name, &self.identity)?;
        self.partitions = partitions;
        Ok(())
    }

    /// Takes records into the next batch, as many as fit; returns how many.
    fn fill(&mut self, opened: &Partition, some: &[Numbered<'_, '_>]) -> Result<usize> {
        let (limit, now) = (self.limit(), self.topic.home().clock.now());
        self.builder.clear();
        for (count, Numbered { number, record, .. }) in some.iter().enumerate() {
            let number = number.to_be_bytes();
            let record = with_number(record, &number);
            let size = encoded_len(&record);
            check_size(opened, limit, size)?;
            if self.builder.len() + size - HEADER_LEN > limit {
                return Ok(count);
            }
            self.push(&record, now)?;
        }
        Ok(some.len())
    }

    fn push(&mut self, record: &Record<'_>, now: Timestamp) -> Result<()> {
        self.builder.push(record, now).map(drop).map_err(invalid)
    }

    fn append(&mut self, opened: &Partition, base_sequence: i32) -> Result<Offset> {
        let stamp = ProducerStamp { id: self.identity.id(), epoch: self.identity.epoch, base_sequence };
        let builder = &mut self.builder;
        builder.stamp(stamp);
        let (count, max_timestamp) = (builder.count(), builder.max_timestamp());
        opened.append(Appending { bytes: builder.seal(), count, max_timestamp })
    }

    /// Refuses numbers above one that was refused before and does not come again: it would later be taken as stored.
    fn check_owed(&mut self, opened: &Partition, new: &[Numbered<'_, '_>], last_number: Option<u64>) -> Result<()> {
        let partition = opened.name();
        let Some(&expected) = self.owed.get(&partition.partition) else { return Ok(()) };
        if last_number.is_some_and(|last| last >= expected) {
            self.owed.remove(&partition.partition);
            return Ok(());
        }
        let at = new.partition_point(|one| one.number < expected);
        match new.get(at) {
            Some(above) if above.number > expected => {
                let (partition, producer_id) = (partition.clone(), self.identity.id());
                Err(Error::OutOfOrderSequence { partition, producer_id, expected, found: above.number })
            }
            _ => Ok(()),
        }
    }

    /// A record was refused.
    fn note_refusal(&mut self, partition: PartitionId, number: u64, error: &Error) {
        if !error.is_invalid_input() {
            self.owe(partition, number);
        } else if self.owed.get(&partition) == Some(&number) {
            // It can never be stored, and the caller knows: what follows may be.
            self.owed.remove(&partition);
        }
    }

    fn owe(&mut self, partition: PartitionId, number: u64) {
        self.owed.entry(partition).and_modify(|owed| *owed = number.min(*owed)).or_insert(number);
    }
}

/// The record as it is stored. The slice holds the number.
fn with_number<'n>(record: &Record<'n>, number: &'n [u8; 8]) -> Record<'n> {
    let mut numbered = record.clone();
    numbered.headers.push(Header { name: SEQUENCE_HEADER, value: Some(number) });
    numbered
}

fn check_size(opened: &Partition, limit: usize, size: usize) -> Result<()> {
    if size > limit {
        return Err(Error::RecordTooLarge { topic: opened.name().topic.to_string(), size, limit });
    }
    Ok(())
}

/// Where the producer's last records lie, by number. What cannot be read is left out: that it is stored is known.
fn places(opened: &Partition, standing: &Standing) -> BTreeMap<u64, Offset> {
    let log = opened.log();
    let mut places = BTreeMap::new();
    for base in &standing.recent {
        let Ok(Some(fetched)) = Cursor::new(Arc::clone(log), *base).next(log.visible_end(Visibility::Committed)) else {
            continue;
        };
        let Ok(batch) = fetched.batch() else { continue };
        let records = batch.records().filter_map(std::result::Result::ok);
        places.extend(records.filter_map(|record| Some((number_of(&record)?, record.offset()))));
    }
    places
}

impl fmt::Debug for IdempotentProducer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotentProducer")
            .field("topic", self.topic.name())
            .field("name", &self.name)
            .field("epoch", &self.identity.epoch)
            .finish_non_exhaustive()
    }
}
