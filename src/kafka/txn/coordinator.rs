//! The transactions of a broker: who writes where, what was decided, and what readers of committed records may see.
//!
//! - T-1: a partition is noted, durably, before a transaction writes to it, with the log's end at that time. So after a
//!   crash it is known which offsets are open, without a look into any log.
//! - T-2: an end is noted, durably, before any of it is carried out. From then on it will be, if need be by the next
//!   session: carrying it out twice does no harm.
//! - T-3: a batch is appended while the table is held, so none comes behind the end of its transaction. In a cluster,
//!   where the table is another node's, the partition itself [knows](crate::broker::partition::producer_state::transactions) what is open in it:
//!   a producer is admitted there after T-1 and before it is told so, and the marker ends that for all replicas.
//! - T-4: a transaction counts as ended when its markers are on the disk, and not before: a reader that was told of an
//!   aborted one waits for the marker to believe the same producer again.
//!
//! A producer whose transaction times out is fenced and the transaction aborted: by the timer (`transaction_timer`), or by
//! a request that would have to wait for it, whichever comes first.
//!
//! In a cluster the node that coordinates the groups keeps the book, and the others read along: they know from it what
//! readers of committed records may see. A partition's records come to a node behind the note of their transaction (T-1),
//! since their producer was admitted behind it. Where another node begins to keep the book, what its predecessor still has
//! under way is refused, by the journal and by the partitions. The keeper ends by itself what nobody else ends.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::batch::txn_marker::{Outcome, marker};
use crate::broker::Broker;
use crate::broker::group::offsets::{Commit, Note};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::{Completion, Submission};
use crate::broker::partition::replication;
use crate::broker::state_store::changelog::{CaughtUp, Journal};
use crate::broker::state_store::writer_fence::catch_up;
use crate::broker::topic::registry::Registry;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::isolation::TRANSACTION_TOPIC as TOPIC;
use crate::log::{Cursor, Log};
use crate::platform::sync::plain::{Mutex, RwLock};
use crate::platform::time::Deadline;

use super::metadata::{Claim, PendingCommit, Producer, Stage};
use super::state_store::{Line, Table, noted};
use crate::kafka::protocol::error_code;

/// The transactions of a broker, if there have ever been any.
#[derive(Debug)]
pub(crate) struct Transactions {
    registry: Weak<Registry>,
    /// Whether it was found that there were none; in a cluster nobody knows for long. Held while they are read.
    are_none: Mutex<bool>,
    /// Set before the first one can begin: who first looks where a log ends, and then finds none here, has missed none.
    /// Another when this node begins to coordinate, or ceases to.
    book: RwLock<Option<Arc<Book>>>,
}

/// The transactions, and their journal.
#[derive(Debug)]
pub(crate) struct Book {
    journal: Journal,
    /// Since which election this node keeps it: 0 where it is alone, `None` where another does.
    term: Option<u64>,
    /// Partitions that are here as far as the last one who kept it had written to them. Guards only itself.
    level: Mutex<BTreeSet<TopicIdPartition>>,
    /// Guards the table, and the order of table and journal (J-1). The pens of all partitions are taken under it.
    table: RwLock<Table>,
}

/// What has come of carrying out a decision.
enum Carried {
    Out,
    /// It was done before, as far as this node knows.
    Before,
}

impl Transactions {
    /// The transactions, where there have ever been any.
    ///
    /// # Errors
    /// Why they cannot be read.
    pub(crate) fn if_any(broker: &Broker) -> Result<Option<Arc<Book>>> {
        let this = Self::of(broker);
        if let Some(book) = this.current()? {
            return Ok(Some(book));
        }
        let mut are_none = this.are_none.lock();
        if *are_none || !Journal::exists(broker.registry(), TOPIC) {
            *are_none = !is_shared(broker.registry());
            return Ok(None);
        }
        this.read(broker).map(Some)
    }

    /// The transactions, from now on.
    ///
    /// # Errors
    /// As [`if_any`](Self::if_any).
    pub(crate) fn open(broker: &Broker) -> Result<Arc<Book>> {
        let this = Self::of(broker);
        if let Some(book) = this.current()? {
            return Ok(book);
        }
        let _reading = this.are_none.lock();
        this.read(broker)
    }

    /// Those of the broker, whether there are any or not.
    pub(crate) fn of(broker: &Broker) -> Arc<Self> {
        broker.extension(|| Self {
            registry: Arc::downgrade(broker.registry()),
            are_none: Mutex::default(),
            book: RwLock::default(),
        })
    }

    /// What is known of them; `None` while there are none, or nobody has [asked](Self::if_any) whether there are.
    ///
    /// # Errors
    /// Why it cannot be read on: what was known before may not hold any more.
    pub(crate) fn book(&self) -> Result<Option<Arc<Book>>> {
        let registry = self.registry.upgrade().ok_or(Error::Closed { what: "the broker" })?;
        let known = self.book.read().clone();
        let book = match known {
            Some(book) if book.tells(&registry) => Some(book),
            known if !is_shared(&registry) => known,
            _ => self.follow(&registry)?,
        };
        book.iter().try_for_each(|book| book.catch_up(&registry))?;
        Ok(book)
    }

    /// Another node has begun to keep the book while somebody here waits for records.
    fn follow(&self, registry: &Registry) -> Result<Option<Arc<Book>>> {
        if !Journal::exists(registry, TOPIC) {
            return Ok(None);
        }
        let mut book = self.book.write();
        if !book.as_ref().is_some_and(|known| known.tells(registry)) {
            *book = Some(Book::follow(registry)?);
        }
        Ok(book.clone())
    }

    /// The same, if whoever is to keep it by now does.
    fn current(&self) -> Result<Option<Arc<Book>>> {
        let Some(registry) = self.registry.upgrade() else { return Ok(None) };
        Ok(self.book()?.filter(|book| book.is_kept(&registry)))
    }

    /// Whether the [book](Self::book) has to be read from its beginning, which waits for the disk: another node keeps it now.
    pub(crate) fn is_old(&self) -> bool {
        let Some(registry) = self.registry.upgrade().filter(|registry| is_shared(registry)) else { return false };
        let tells = self.book.read().as_ref().is_some_and(|book| book.tells(&registry));
        !tells && Journal::exists(&registry, TOPIC)
    }

    /// Whether it is known what there is, and nothing is to be given up yet: then nobody has to wait for the disk.
    pub(crate) fn are_settled(&self, now: Timestamp) -> bool {
        if self.is_old() {
            return false;
        }
        match self.book() {
            Ok(Some(book)) => book.patience(now) != Some(Duration::ZERO),
            Ok(None) => {
                let is_shared = self.registry.upgrade().is_some_and(|registry| is_shared(&registry));
                is_shared || self.are_none.try_lock().is_some_and(|are_none| *are_none)
            }
            Err(_) => false,
        }
    }

    /// Reads them for somebody who only looks at them, if that was not done, and gives up those whose time is up.
    ///
    /// # Errors
    /// As [`if_any`](Self::if_any).
    pub(crate) fn settle(broker: &Broker) -> Result<()> {
        // In a cluster they are read as they come, and somebody sees to the rest.
        if is_shared(broker.registry()) {
            return Self::of(broker).book().map(drop);
        }
        Self::if_any(broker)?.iter().for_each(|book| book.expire(broker));
        Ok(())
    }

    /// Reads them, unless that was done. To be called under the lock.
    fn read(&self, broker: &Broker) -> Result<Arc<Book>> {
        if let Some(book) = self.current()? {
            return Ok(book);
        }
        let Some(term) = term(broker.registry()) else {
            let book = Book::follow(broker.registry())?;
            *self.book.write() = Some(Arc::clone(&book));
            return Ok(book);
        };
        let book = Book::open(broker, term)?;
        *self.book.write() = Some(Arc::clone(&book));
        if book.is_alone() {
            book.carry_out_all(broker);
            broker.registry().home().transaction_coordinator().inspect(|coordinator| coordinator.start_timer());
        }
        Ok(book)
    }

    /// Has done what a cluster's keeper of the book does by itself: what was decided is carried out, and whoever is late given
    /// up. It waits for the disk and for other nodes.
    pub(crate) fn look_after(broker: &Broker) {
        // What fails is tried again the next time.
        if let Ok(Some(book)) = Self::if_any(broker) {
            book.carry_out_all(broker);
            book.give_up(broker);
            book.clean_up(broker);
        }
    }

    /// Whether there is something to [look after](Self::look_after).
    pub(crate) fn is_work(&self) -> bool {
        let Some(registry) = self.registry.upgrade().filter(|registry| term(registry).is_some()) else { return false };
        let known = self.book.read().clone();
        match known.filter(|book| book.is_kept(&registry)) {
            Some(book) => {
                let now = registry.home().clock.now();
                let table = book.table.read();
                table.deadlines.iter().any(|(name, deadline)| *deadline <= now || table.is_left(name))
                    || table.expired_ids(now).next().is_some()
            }
            // They are to be taken over.
            None => Journal::exists(&registry, TOPIC),
        }
    }

    /// Whether there is more to be read than [was](Self::book).
    pub(crate) fn has_news(&self) -> bool {
        self.is_old() || self.book.read().as_ref().is_some_and(|book| book.journal.is_behind())
    }
}

/// Whether other nodes have them too.
fn is_shared(registry: &Registry) -> bool {
    registry.home().replication.get().is_some()
}

/// Since which election this node keeps the book for all: 0 where it is alone, `None` where another does.
fn term(registry: &Registry) -> Option<u64> {
    registry.home().replication.get().map_or(Some(0), |replication| replication.term())
}

/// What a client is told of an error here: to try again, unless that cannot help.
pub(crate) fn failed(error: Error) -> i16 {
    match error {
        Error::RecordTooLarge { .. } => error_code::INVALID_REQUEST,
        Error::NotCoordinator { .. } => error_code::NOT_COORDINATOR,
        _ => error_code::COORDINATOR_NOT_AVAILABLE,
    }
}

impl Book {
    fn open(broker: &Broker, term: u64) -> Result<Arc<Self>> {
        let registry = broker.registry();
        let mut table = Table::default();
        let journal = Journal::open(registry, TOPIC, |key, value| {
            table.apply(Line::decode(key, value)?);
            Ok(())
        })?;
        let book = Self::new(journal, Some(term), table);
        if !book.is_kept(registry) {
            return Err(Error::NotCoordinator { what: "the transactions".into() });
        }
        book.table.write().forget(registry);
        // What most nodes have no power cut takes.
        if book.is_alone() {
            book.correct(registry)?;
        }
        // Before anybody else commits for these groups, or they would be taken back.
        let names: Vec<_> = book.table.read().deadlines.keys().cloned().collect();
        for name in names {
            book.commit(broker, &name)?;
        }
        Ok(book)
    }

    /// As another node keeps it.
    fn follow(registry: &Registry) -> Result<Arc<Self>> {
        let mut table = Table::default();
        let journal = Journal::follow(registry, TOPIC, |key, value| {
            table.apply(Line::decode(key, value)?);
            Ok(())
        })?;
        Ok(Self::new(journal, None, table))
    }

    fn new(journal: Journal, term: Option<u64>, table: Table) -> Arc<Self> {
        Arc::new(Self { journal, term, level: Mutex::default(), table: RwLock::new(table) })
    }

    fn is_alone(&self) -> bool {
        self.term == Some(0)
    }

    /// Whether whoever keeps it is who did when it was opened.
    fn is_kept(&self, registry: &Registry) -> bool {
        self.term == term(registry) && !self.journal.is_lost()
    }

    /// Whether it says how transactions stand.
    fn tells(&self, registry: &Registry) -> bool {
        self.journal.follows() || self.is_kept(registry)
    }

    /// What a client is told that is refused: a node that was succeeded, and has not heard of it, may be wrong.
    pub(crate) fn refuse(&self, code: i16) -> i16 {
        match code {
            error_code::PRODUCER_FENCED | error_code::INVALID_PRODUCER_ID_MAPPING | error_code::INVALID_TXN_STATE => {
                self.journal.confirm().map_or_else(failed, |()| code)
            }
            code => code,
        }
    }

    /// Reads what another node has noted since, if one keeps the book.
    fn catch_up(&self, registry: &Registry) -> Result<()> {
        if !self.journal.is_behind() {
            return Ok(());
        }
        let mut ended = Vec::new();
        {
            let mut table = self.table.write();
            let mut lines = Vec::new();
            let caught_up = self.journal.catch_up(|key, value| {
                lines.push(Line::decode(key, value)?);
                Ok(())
            })?;
            if caught_up == CaughtUp::Anew {
                ended = table.open_places();
                *table = Table::default();
            }
            ended.extend(lines.into_iter().flat_map(|line| table.apply(line)));
        }
        // Readers of committed records see more now.
        ended.into_iter().filter_map(|place| registry.partition(place).ok()).for_each(|partition| partition.tell());
        Ok(())
    }

    /// Does all that was decided and is not done, unless somebody is at it.
    fn carry_out_all(&self, broker: &Broker) {
        let left: Vec<_> = {
            let table = self.table.read();
            table.deadlines.keys().filter(|name| table.is_left(name)).cloned().collect()
        };
        for name in left {
            // What fails is tried again: where the broker is alone, when its time is up.
            let _ = self.carry_out(broker, &name);
        }
    }

    /// A power cut may have taken from a log what others had written before a transaction, so that it ends before the
    /// offset noted for that (T-1). From now on whatever comes may be the transaction's.
    fn correct(&self, registry: &Registry) -> Result<()> {
        let end_of = |place: &TopicIdPartition| registry.partition(*place).ok().map(|partition| partition.log().end());
        let mut table = self.table.write();
        let mut changed = Vec::new();
        for (name, producer) in table.producers.iter().filter(|(_, producer)| producer.is_under_way()) {
            let mut corrected = producer.clone();
            for (place, from) in &mut corrected.partitions {
                *from = end_of(place).map_or(*from, |end| end.min(*from));
            }
            if corrected.partitions != producer.partitions {
                changed.push((name.clone(), corrected));
            }
        }
        if changed.is_empty() {
            return Ok(());
        }
        let end = self.journal.append(changed.iter().map(|(name, producer)| noted(name, producer)))?;
        changed.into_iter().for_each(|(name, producer)| table.put(&name, Some(producer)));
        drop(table);
        self.journal.sync_to(end)
    }

    /// A producer begins, under a name that may have been another's: that one is fenced, and its transaction aborted.
    /// Its id and epoch.
    ///
    /// # Errors
    /// Kafka's code.
    pub(crate) fn begin(&self, broker: &Broker, claim: Claim<'_>, timeout: Duration) -> Result<(i64, i16), i16> {
        let fresh = broker.registry().home().producer_ids.unnamed().map_err(failed)?;
        // One that was there before says who it was.
        let before = (claim.id >= 0).then_some((claim.id, claim.epoch));
        let check = |producer: &Producer| match before {
            Some(before) if before != (producer.id, producer.epoch) && Some(before) != producer.before => {
                Err(error_code::PRODUCER_FENCED)
            }
            _ => Ok(true),
        };
        self.fence(broker, claim.name, before, check)?;
        let (end, id, epoch) = {
            let mut table = self.table.write();
            let known = table.producers.get(claim.name);
            known.map_or(Ok(true), check)?;
            let (id, epoch) = match known {
                Some(producer) if producer.is_under_way() => return Err(error_code::CONCURRENT_TRANSACTIONS),
                // It has had no answer.
                Some(Producer { id, epoch, stage: Stage::Fresh, before: Some(known), .. })
                    if Some(*known) == before =>
                {
                    (*id, *epoch)
                }
                Some(producer) if producer.epoch < i16::MAX - 1 => (producer.id, producer.epoch + 1),
                _ => (fresh, 0),
            };
            let began = broker.registry().home().clock.now();
            let producer = Producer { began, before, ..Producer::new(id, epoch, timeout) };
            (self.note(&mut table, claim.name, producer).map_err(failed)?, id, epoch)
        };
        self.journal.sync_to(end).map_err(failed)?;
        Ok((id, epoch))
    }

    /// Aborts a transaction that is open, with a new epoch, so that its producer can do no more; `wants` has a last word.
    /// What was decided before, and not carried out, is. `before` is who asks, if it is that producer itself.
    fn fence(
        &self,
        broker: &Broker,
        name: &str,
        before: Option<(i64, i16)>,
        wants: impl FnOnce(&Producer) -> Result<bool, i16>,
    ) -> Result<(), i16> {
        {
            let mut table = self.table.write();
            let Some(producer) = table.producers.get(name) else { return Ok(()) };
            if !wants(producer)? || !producer.is_under_way() {
                return Ok(());
            }
            if producer.stage == Stage::Open {
                let epoch = producer.epoch.saturating_add(1);
                let fenced = Producer { stage: Stage::Aborting, epoch, before, ..producer.clone() };
                self.note(&mut table, name, fenced).map_err(failed)?;
            }
        }
        self.carry_out(broker, name).map(drop).map_err(failed)
    }

    /// Notes a producer in table and journal, in the page cache.
    fn note(&self, table: &mut Table, name: &str, producer: Producer) -> Result<Offset> {
        let end = self.journal.append([noted(name, &producer)])?;
        table.put(name, Some(producer));
        Ok(end)
    }

    /// Changes a transaction that is open, or opens one, and waits until that is on the disk (T-1).
    ///
    /// # Errors
    /// Kafka's code.
    fn change(&self, broker: &Broker, claim: Claim<'_>, change: impl FnOnce(&mut Producer)) -> Result<(), i16> {
        let end = {
            let mut table = self.table.write();
            let known = table.find(claim)?;
            let mut producer = known.clone();
            match producer.stage {
                Stage::Open => {}
                Stage::Committing | Stage::Aborting => return Err(error_code::CONCURRENT_TRANSACTIONS),
                Stage::Fresh | Stage::Committed | Stage::Aborted => {
                    (producer.stage, producer.began) = (Stage::Open, broker.registry().home().clock.now());
                    producer.before = None;
                }
            }
            change(&mut producer);
            let is_same = known.stage == producer.stage
                && known.partitions == producer.partitions
                && known.commits == producer.commits;
            match is_same {
                // Whoever has noted it may still wait for the disk.
                true => self.journal.end(),
                false => self.note(&mut table, claim.name, producer).map_err(failed)?,
            }
        };
        self.journal.sync_to(end).map_err(failed)
    }

    /// A transaction is about to write to these partitions.
    ///
    /// # Errors
    /// As [`change`](Self::change).
    pub(crate) fn add(&self, broker: &Broker, claim: Claim<'_>, partitions: &[Arc<Partition>]) -> Result<(), i16> {
        let replicated: Vec<_> = partitions.iter().filter(|partition| partition.is_replicated()).collect();
        self.level_with(&replicated).map_err(failed)?;
        self.change(broker, claim, |producer| {
            for partition in partitions {
                let log = partition.log();
                producer.partitions.entry(log.place()).or_insert_with(|| log.known_end());
            }
        })?;
        if replicated.is_empty() { Ok(()) } else { self.admit(claim, &replicated) }
    }

    /// Has partitions be here as far as the last one who kept the book had written to them: or a producer's last marker might
    /// come behind the offset that is noted for its next transaction.
    fn level_with(&self, partitions: &[&Arc<Partition>]) -> Result<()> {
        let is_level = |partition: &Partition| self.level.lock().contains(&partition.log().place());
        let behind: Vec<_> = partitions.iter().copied().filter(|partition| !is_level(partition)).collect();
        catch_up(&behind)?;
        self.level.lock().extend(behind.iter().map(|partition| partition.log().place()));
        Ok(())
    }

    /// Has the replicas of partitions take what a transaction writes (T-3). Who ends it meanwhile waits, so that the markers
    /// come behind.
    fn admit(&self, claim: Claim<'_>, partitions: &[&Arc<Partition>]) -> Result<(), i16> {
        let ending = Arc::clone(&self.table.read().find(claim)?.ending);
        let _ending = ending.lock();
        for partition in partitions {
            drop(self.writing(claim, partition.log().place())?);
        }
        let replicated: Vec<_> = partitions.iter().filter_map(|partition| partition.replicated()).collect();
        replication::admit(&replicated, claim.id, claim.epoch, self.election()).map_err(failed)
    }

    /// What partitions know its keeper by.
    fn election(&self) -> i32 {
        i32::try_from(self.term.unwrap_or(0)).unwrap_or(i32::MAX)
    }

    /// Offsets of a group are to be committed with the transaction.
    ///
    /// # Errors
    /// As [`change`](Self::change).
    pub(crate) fn commit_later(
        &self,
        broker: &Broker,
        claim: Claim<'_>,
        group: &str,
        commits: Vec<(TopicIdPartition, PendingCommit)>,
    ) -> Result<(), i16> {
        // An offset that outlived its records in a power cut would make the group skip the next ones at those offsets.
        for (place, commit) in &commits {
            let partition = broker.registry().partition(*place).map_err(failed)?;
            partition.log().sync_to(commit.offset.min(partition.log().end())).map_err(failed)?;
        }
        let commits = commits.into_iter().map(|(place, commit)| ((group.to_owned(), place), commit));
        self.change(broker, claim, |producer| producer.commits.extend(commits))
    }

    /// Lets a transaction write to a partition for as long as the answer is held (T-3).
    ///
    /// # Errors
    /// Kafka's code.
    pub(crate) fn writing(&self, claim: Claim<'_>, place: TopicIdPartition) -> Result<impl Drop + '_, i16> {
        let table = self.table.read();
        let producer = table.find(claim).map_err(|code| match code {
            error_code::PRODUCER_FENCED => error_code::INVALID_PRODUCER_EPOCH,
            code => code,
        })?;
        if producer.stage != Stage::Open || !producer.partitions.contains_key(&place) {
            return Err(error_code::INVALID_TXN_STATE);
        }
        Ok(table)
    }

    /// Whether a producer may have a name, as far as is known here: what is open, the replicas of the partition know.
    ///
    /// # Errors
    /// Kafka's code, if it has another.
    pub(crate) fn check_name(&self, name: &str, id: i64) -> Result<(), i16> {
        let table = self.table.read();
        let is_known = table.producers.get(name).is_some_and(|producer| producer.id == id);
        if is_known || table.producers.values().all(|producer| producer.id != id) {
            return Ok(());
        }
        Err(error_code::INVALID_PRODUCER_ID_MAPPING)
    }

    /// Ends a transaction. Asked again, it says the same.
    ///
    /// # Errors
    /// Kafka's code.
    pub(crate) fn end(&self, broker: &Broker, claim: Claim<'_>, outcome: Outcome) -> Result<(), i16> {
        let (stage, done) = match outcome {
            Outcome::Committed => (Stage::Committing, Stage::Committed),
            Outcome::Aborted => (Stage::Aborting, Stage::Aborted),
        };
        {
            let mut table = self.table.write();
            let producer = table.find(claim)?.clone();
            match producer.stage {
                Stage::Open => _ = self.note(&mut table, claim.name, Producer { stage, ..producer }).map_err(failed)?,
                // An earlier try has failed on the way, or is at it.
                known if known == stage || known == done => {}
                Stage::Committing | Stage::Aborting => return Err(error_code::CONCURRENT_TRANSACTIONS),
                Stage::Fresh | Stage::Committed | Stage::Aborted => return Err(error_code::INVALID_TXN_STATE),
            }
        }
        match self.carry_out(broker, claim.name).map_err(failed)? {
            Carried::Out => Ok(()),
            // It was the last transaction that has ended so, unless a successor of this node knows of another.
            Carried::Before => self.journal.confirm().map_err(failed),
        }
    }

    /// Whoever holds this keeps others from carrying out what was decided about a producer's transaction.
    #[cfg(test)]
    pub(crate) fn ending(&self, name: &str) -> Arc<Mutex<()>> {
        Arc::clone(&self.table.read().producers.get(name).expect("it is known").ending)
    }

    /// Notes a decision, and does nothing about it: as if the process ended there.
    #[cfg(test)]
    pub(crate) fn decide(&self, name: &str, stage: Stage) {
        let mut table = self.table.write();
        let producer = table.producers.get(name).cloned().expect("it is known");
        let end = self.note(&mut table, name, Producer { stage, ..producer }).expect("noted");
        drop(table); // J-5
        self.journal.sync_to(end).expect("synced");
    }

    /// Does what was decided about a transaction.
    fn carry_out(&self, broker: &Broker, name: &str) -> Result<Carried> {
        let Some(ending) = self.table.read().producers.get(name).map(|producer| Arc::clone(&producer.ending)) else {
            return Ok(Carried::Before);
        };
        let _ending = ending.lock();
        let (producer, noted_to) = {
            let table = self.table.read();
            let Some(producer) = table.producers.get(name).cloned() else { return Ok(Carried::Before) };
            (producer, self.journal.end())
        };
        let (outcome, stage) = match producer.stage {
            Stage::Committing => (Outcome::Committed, Stage::Committed),
            Stage::Aborting => (Outcome::Aborted, Stage::Aborted),
            // Another was quicker.
            _ => return Ok(Carried::Before),
        };
        self.journal.sync_to(noted_to)?; // T-2
        self.commit(broker, name)?;
        let marked = self.mark(broker.registry(), &producer, outcome)?;
        let ended = Producer { stage, partitions: BTreeMap::new(), commits: BTreeMap::new(), ..producer.clone() };
        let end = {
            let mut table = self.table.write();
            let mut changes = Vec::new();
            for (partition, offset) in marked.iter().filter(|_| outcome == Outcome::Aborted) {
                let (place, start) = (partition.log().place(), partition.log().start());
                changes.extend(table.abort(place, *offset, (producer.id, producer.partitions[&place]), start));
            }
            changes.push(noted(name, &ended));
            let end = self.journal.append(changes)?;
            table.put(name, Some(ended));
            end
        };
        self.journal.sync_to(end)?;
        // Readers of committed records see more now.
        marked.iter().for_each(|(partition, _)| partition.tell());
        self.keep_short(broker);
        Ok(Carried::Out)
    }

    /// Commits the offsets of a transaction if it was decided that they count.
    fn commit(&self, broker: &Broker, name: &str) -> Result<()> {
        let Some(producer) = self.table.read().producers.get(name).cloned() else { return Ok(()) };
        if producer.stage != Stage::Committing || producer.commits.is_empty() {
            return Ok(());
        }
        commit_offsets(broker, &producer)?;
        // Who does the rest once more does not do this again: the group may have come further.
        let committed = Producer { commits: BTreeMap::new(), ..producer };
        self.note(&mut self.table.write(), name, committed).map(drop)
    }

    /// Has the markers of a transaction on the disk (T-4): the partitions that are still there, each with the marker's offset.
    fn mark(
        &self,
        registry: &Registry,
        producer: &Producer,
        outcome: Outcome,
    ) -> Result<Vec<(Arc<Partition>, Offset)>> {
        let is_gone = |error: &Error| matches!(error, Error::UnknownTopic { .. } | Error::TopicDeleted { .. });
        let mut asked = Vec::new();
        for place in producer.partitions.keys() {
            let partition = match registry.partition(*place) {
                Err(error) if is_gone(&error) => continue,
                // One that cannot be opened now has its marker later, or aborted records would count there.
                partition => partition?,
            };
            let bytes = marker(producer.id, producer.epoch, self.election(), outcome);
            let (completion, max_timestamp) = (Arc::new(Completion::new()), Timestamp(-1));
            let theirs = Arc::clone(&completion);
            partition.submit(Submission { bytes, count: 1, max_timestamp, completion: theirs });
            partition.tell();
            asked.push((partition, completion));
        }
        let mut marked = Vec::new();
        for (partition, completion) in asked {
            let end = completion.done().wait(Deadline::never(), || completion.end()).expect("there is no deadline");
            if end.as_ref().is_err_and(is_gone) {
                continue;
            }
            let end = partition.when_here(end?, 0)?;
            partition.wait_for(Acks::Synced, end)?;
            marked.push((partition, end - 1));
        }
        Ok(marked)
    }

    fn keep_short(&self, broker: &Broker) {
        let live = self.table.read().len();
        if self.journal.is_mostly_old(live) {
            // If it fails the journal is as good as before, and longer.
            let _ = self.journal.rewrite(|| {
                let mut table = self.table.write();
                table.forget(broker.registry());
                self.journal.append(table.changes()).map(|_| ControlFlow::Break(()))
            });
        }
    }

    /// Removes the transactional ids that have expired, and the aborted transactions whose markers have left the log.
    pub(crate) fn clean_up(&self, broker: &Broker) {
        if self.term.is_none() {
            return;
        }
        let home = broker.registry().home();
        let obsolete = home.housekeeper.open().into_iter().filter_map(|partition| {
            let log = partition.log();
            Some((log.place(), self.oldest_needed_marker(log)?))
        });
        let obsolete: Vec<_> = obsolete.collect();
        let end = {
            let mut table = self.table.write();
            let mut changes = table.remove_expired_ids(home.clock.now());
            obsolete.into_iter().for_each(|(place, before)| changes.extend(table.prune_aborted(place, before)));
            if changes.is_empty() {
                return;
            }
            self.journal.append(changes)
        };
        // After a failure the entries return with the next restart, and are removed again.
        let _ = end.and_then(|end| self.journal.sync_to(end));
        self.keep_short(broker);
    }

    /// Returns the offset below which no abort marker is left in a log; `None` if the table has none for it.
    ///
    /// Compaction removes a marker only after the records of its transaction. In a cluster only the log start counts:
    /// each replica compacts on its own, and another may still have the records.
    fn oldest_needed_marker(&self, log: &Arc<Log>) -> Option<Offset> {
        let next_marker = |from| self.table.read().next_abort_marker(log.place(), from);
        next_marker(0)?;
        let mut needed = log.start();
        while self.is_alone()
            && log.settings().compacts()
            && let Some(marker) = next_marker(needed).filter(|marker| !may_have_marker(log, *marker))
        {
            needed = marker + 1;
        }
        Some(needed)
    }

    /// Gives up transactions whose time is up, where the broker is alone: in a cluster [somebody](Transactions::look_after)
    /// does by himself. Waits for the disk if there are any.
    pub(crate) fn expire(&self, broker: &Broker) {
        if self.is_alone() {
            self.give_up(broker);
        }
    }

    fn give_up(&self, broker: &Broker) {
        let now = broker.registry().home().clock.now();
        let late: Vec<_> = {
            let table = self.table.read();
            table.deadlines.iter().filter(|(_, deadline)| **deadline <= now).map(|(name, _)| name.clone()).collect()
        };
        for name in late {
            // What fails is tried by the next one.
            let _ = self.fence(broker, &name, None, |producer| Ok(producer.deadline() <= now));
        }
    }

    /// How long until somebody is to [give up](Self::expire) the next one.
    pub(crate) fn patience(&self, now: Timestamp) -> Option<Duration> {
        let next = self.table.read().deadlines.values().min().copied().filter(|_| self.is_alone())?;
        Some(Duration::from_millis(u64::try_from(next.0.saturating_sub(now.0)).unwrap_or(0)))
    }

    /// The end of what readers of committed records may see: `visible` where no transaction is under way before it. That must
    /// have been looked up before the [book](Transactions::book).
    pub(crate) fn stable_end(&self, place: TopicIdPartition, visible: Offset) -> Offset {
        self.table.read().stable_end(place, visible)
    }

    /// The transactions that were aborted among these offsets: the offsets up to its marker and the producer id of each.
    pub(crate) fn aborted(&self, place: TopicIdPartition, offsets: Range<Offset>) -> Vec<(Range<Offset>, i64)> {
        self.table.read().aborted(place, offsets)
    }

    /// Where a group's offsets may be others soon.
    pub(crate) fn unstable(&self, group: &str) -> BTreeSet<TopicIdPartition> {
        let table = self.table.read();
        let under_way = table.producers.values().filter(|producer| producer.is_under_way());
        let theirs = under_way.flat_map(|producer| producer.commits.keys()).filter(|(of, _)| of == group);
        theirs.map(|(_, place)| *place).collect()
    }
}

/// Returns false only if the log can be read at `offset` and has no marker there.
fn may_have_marker(log: &Arc<Log>, offset: Offset) -> bool {
    let mut cursor = Cursor::new(Arc::clone(log), offset);
    let Ok(fetched) = cursor.next(log.end()) else { return true };
    let at_offset = fetched.filter(|fetched| fetched.base_offset() == offset);
    let is_marker = at_offset.is_some_and(|fetched| fetched.batch().ok().is_none_or(|it| it.header().is_control()));
    is_marker || !cursor.take_skipped().is_empty()
}

fn commit_offsets(broker: &Broker, producer: &Producer) -> Result<()> {
    let offsets = broker.all_groups().offsets()?;
    let groups: BTreeSet<_> = producer.commits.keys().map(|(group, _)| group).collect();
    let mut end = 0;
    for group in groups {
        let theirs = producer.commits.iter().filter(|((of, _), _)| of == group);
        let note = |((_, place), commit): (&(String, TopicIdPartition), &'_ PendingCommit)| (*place, commit.clone());
        let theirs: Vec<_> = theirs.map(note).collect();
        let notes: Vec<_> = theirs
            .iter()
            .map(|((topic, partition), commit)| Note {
                commit: Commit { topic: *topic, partition: *partition, offset: commit.offset },
                leader_epoch: commit.leader_epoch,
                metadata: &commit.metadata,
            })
            .collect();
        end = offsets.note(group, &notes)?;
    }
    offsets.keep_short_soon();
    offsets.journal().sync_to(end)
}
