//! The loop of a sink pipeline: read, fsync, transform, write, commit.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::partition::Partition;
use crate::broker::pipeline_status::PipelineKind;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::fetcher::Fetcher;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicId, TopicIdPartition, TopicPartition};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::control::Control;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::fingerprint::{Finding, Fingerprint};
use crate::connect::runtime::gap::Gap;
use crate::connect::runtime::ownership::Ownership;
use crate::connect::runtime::position::{CONTINUES_HEADER, SinkOffset, TABLE_HEADER, notice_record};
use crate::connect::runtime::reader::{fetched, wait_for_records};
use crate::connect::runtime::sink::{Sink, SinkRecord, Uncommitted};
use crate::connect::runtime::stalled::StalledTopics;
use crate::connect::runtime::subscription::{Subscription, move_to, new_fetcher, places};
use crate::connect::runtime::supervisor::Task;
use crate::connect::runtime::transform::Transforms;
use crate::log::sync_many::sync_all;
use crate::platform::time::{Deadline, Stopwatch};

/// The longest wait for records, and so the time that an idle sink needs to notice a stop or a new topic.
const IDLE_WAIT: Duration = Duration::from_millis(100);
/// The same, while the rest of a source transaction is expected.
const TRANSACTION_WAIT: Duration = Duration::from_millis(5);
/// The interval at which a sink that waits for a full batch looks at its lag.
const FILL_WAIT: Duration = Duration::from_millis(10);
/// The time between two calls of [`Sink::idle`].
const IDLE_CALL_INTERVAL: Duration = Duration::from_secs(5);
/// The time without news after which an unfinished source transaction raises an alert. If it is partly written, it is
/// rolled back, so that it holds up neither other partitions nor the target's users.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(30);

/// A sink with its settings.
pub(in crate::connect) struct SinkTask {
    pub(in crate::connect) sink: Box<dyn Sink>,
    pub(in crate::connect) subscription: Subscription,
    pub(in crate::connect) transforms: Transforms,
    pub(in crate::connect) allows_data_loss: bool,
    /// The partitions that end in the middle of a source transaction. Each is paused until its log grows.
    unfinished: Vec<Unfinished>,
    stalled: StalledTopics,
}

/// A partition that ends in the middle of a source transaction.
struct Unfinished {
    partition: Arc<Partition>,
    end: Offset,
    /// The broker's uptime when the partition last had new records.
    since: Duration,
    /// The time before which no other node is asked for the end of the log.
    refresh_at: Deadline,
}

impl Unfinished {
    fn has_grown(&self) -> bool {
        self.partition.log().end() > self.end
    }

    /// Updates the known end of a log that only other nodes store. If none answers, a later call tries again.
    fn refresh_end(&mut self) {
        if self.refresh_at.left().is_none() {
            let _ = self.partition.log().offsets();
            self.refresh_at = Deadline::after(IDLE_WAIT);
        }
    }
}

/// The first bad record of each partition, with its message, for a pipeline that stops at bad records.
type BadRecords = SortedMap<TopicIdPartition, (Offset, String)>;

impl Task for SinkTask {
    const KIND: PipelineKind = PipelineKind::Sink;

    fn connector(&self) -> &'static str {
        self.sink.connector()
    }

    fn take_over(&mut self, broker: &Broker, name: &str) -> Result<Ownership> {
        self.unfinished.clear();
        self.subscription.release_former_topics(broker, name)?;
        let ownership = Ownership::take(broker, name, Self::KIND, self.connector())?;
        self.subscription.register(&ownership, &self.subscription.open(broker)?)?;
        Ok(ownership)
    }

    fn publish_lag(&self, ownership: &Ownership, control: &Control) {
        if let Ok(topics) = self.subscription.open(ownership.broker()) {
            publish_offsets(&topics, &ownership.committed(), control);
        }
    }

    fn run(&mut self, context: &Context) -> Result<(), ConnectorError> {
        let mut bad = BadRecords::new();
        loop {
            // After an error, a paused partition may have complete transactions that are not committed.
            let outcome = self.run_session(context, &bad).inspect_err(|_| self.unfinished.clear());
            if let (Some(topic), Err(error)) = (self.sink.take_failed_topic(), &outcome)
                && self.stall(topic, error, context)
            {
                continue;
            }
            // The sink has discarded its uncommitted records. Deliver them again, this time only up to the bad one.
            let Some((at, message)) = context.rejects.take_stopped_by().filter(|_| outcome.is_err()) else {
                return outcome;
            };
            context.control.block_at((at.topic_id, at.partition), at.offset);
            let earlier = bad.insert((at.topic_id, at.partition), (at.offset, message));
            if earlier.is_some_and(|(earlier, _)| earlier <= at.offset) {
                return outcome;
            }
        }
    }
}

impl SinkTask {
    pub(in crate::connect) fn new(sink: Box<dyn Sink>, subscription: Subscription) -> Self {
        let (transforms, unfinished, stalled) = Default::default();
        Self { sink, subscription, transforms, allows_data_loss: false, unfinished, stalled }
    }

    /// Leaves out `failed` for a while. Returns `false` if no other topic could go on instead.
    fn stall(&mut self, failed: TopicId, error: &ConnectorError, context: &Context) -> bool {
        let topics = self.subscription.open(context.ownership.broker()).unwrap_or_default();
        let has_others = topics.iter().any(|it| it.id() != failed && !self.stalled.is_waiting(it.id()));
        let can_go_on = has_others && !self.stalled.is_waiting(failed) && !context.is_stopping();
        let Some(topic) = topics.iter().find(|topic| can_go_on && topic.id() == failed) else { return false };
        self.stalled.add(failed, format!("cannot deliver {}: {error}", topic.name()), &context.control);
        true
    }

    fn run_session(&mut self, context: &Context, bad: &BadRecords) -> Result<(), ConnectorError> {
        let (ownership, broker) = (&context.ownership, context.ownership.broker());
        let topics_version = broker.registry().version();
        let topics = self.subscription.open(broker)?;
        self.subscription.register(ownership, &topics)?;
        self.stalled.remove(|id| topics.iter().all(|topic| topic.id() != id), &context.control);
        let missing: Vec<_> = self.subscription.missing(&topics).collect();
        let notice = format!("waiting for topics that do not exist: {}", missing.join(", "));
        context.control.set_notice((!missing.is_empty()).then_some(notice));
        let mut session = Session {
            task: self,
            context,
            bad,
            fetcher: new_fetcher(broker),
            committed: ownership.committed(),
            topics,
            topics_version,
            partitions: SortedMap::new(),
            stores_offsets: false,
            uncommitted: None,
            open_transaction: None,
            delivered_at: Duration::ZERO,
            fill_deadline: None,
            gap: None,
        };
        session.publish_offsets();
        let outcome = session.open().and_then(|is_open| if is_open { session.pump() } else { Ok(()) });
        self.sink.close();
        outcome
    }
}

/// A sink between `open` and `close`.
struct Session<'a> {
    task: &'a mut SinkTask,
    context: &'a Context,
    bad: &'a BadRecords,
    topics: Vec<Topic>,
    /// The version of the broker's topic list from which `topics` was taken.
    topics_version: u64,
    partitions: SortedMap<TopicPartition, (TopicIdPartition, Arc<Partition>)>,
    fetcher: Fetcher,
    /// The offsets of the last commit.
    committed: SortedMap<TopicIdPartition, Offset>,
    /// Whether the target has the offsets, so that the group's are only a copy.
    stores_offsets: bool,
    /// What was read since the last commit, and since when.
    uncommitted: Option<(Uncommitted, Stopwatch)>,
    /// The partition of a source transaction that is partly written. All others are paused until it ends.
    open_transaction: Option<TopicPartition>,
    /// The broker's uptime at the last read that found records.
    delivered_at: Duration,
    /// The time at which a batch is written although it is not full.
    fill_deadline: Option<Deadline>,
    /// The gap that the last read has found, if the sink may pass it.
    gap: Option<Gap>,
}

/// What the records of one partition in a read allow.
struct Cut {
    partition: TopicPartition,
    /// The offset of the first record that is not written now, if any.
    rest: Option<Offset>,
    /// Whether a source transaction ends among the records, or the sink does not care.
    has_end: bool,
}

impl Session<'_> {
    /// Opens the sink, and positions the reader where the sink continues. Returns `false` if it has passed a gap, and must be opened again.
    fn open(&mut self) -> Result<bool, ConnectorError> {
        let fingerprints = &self.context.ownership.fingerprints;
        let known = std::mem::take(&mut *fingerprints.lock());
        let opened = self.task.sink.open(self.context);
        let expected = std::mem::take(&mut *fingerprints.lock());
        let stored = opened?;
        self.stores_offsets = stored.is_some();
        let in_group = self.context.ownership.committed();
        let stored = stored.map(|all| all.iter().map(|it| ((it.topic_id, it.partition), it.offset)).collect());
        let (stored, state) = (stored.unwrap_or_else(|| in_group.clone()), self.context.ownership.state().sink);
        self.committed.clear();
        for (topic, place) in places(&self.topics) {
            let offset = stored.get(&place).copied().filter(|_| !state.resets.contains(&place));
            let offset = offset.unwrap_or(state.start_of(place));
            let partition = topic.partition(place.1)?;
            if let Some(&last) = expected.get(&place).filter(|_| !state.resets.contains(&place)) {
                let own = in_group.get(&place).copied().unwrap_or(0);
                if known.get(&place) != Some(&last) && !self.confirm(topic, place, last, own..offset)? {
                    return Ok(false);
                }
                fingerprints.lock().insert(place, last);
            }
            self.fetcher.resume(topic, place.1, offset)?;
            self.partitions.insert(partition.name().clone(), (place, Arc::clone(partition)));
            // A reset partition counts as changed, so the first commit overwrites the target's offset.
            self.committed.extend((!state.resets.contains(&place)).then_some((place, offset)));
        }
        let differing = self.committed.iter().filter(|(place, offset)| in_group.get(place) != Some(offset));
        self.context.ownership.commit(&differing.map(|(place, offset)| (*place, *offset)).collect(), false)?;
        if !state.resets.is_empty() {
            self.commit()?;
            self.context.ownership.update(|row| row.sink.resets.clear())?;
        }
        let is_current = |it: &Unfinished| {
            self.partitions.get(it.partition.name()).is_some_and(|(_, now)| Arc::ptr_eq(now, &it.partition))
        };
        self.task.unfinished.retain(is_current);
        self.set_open_transaction(None)?;
        self.unblock(!state.resets.is_empty());
        self.publish_offsets();
        self.context.control.opened();
        Ok(true)
    }

    /// Checks that the log has the `last` record that the target has got from a partition. `ahead` leads from the broker's
    /// offset to the target's. Returns `false` if it does not, and the sink was moved back.
    fn confirm(
        &self,
        topic: &Topic,
        place: TopicIdPartition,
        last: Fingerprint,
        ahead: Range<Offset>,
    ) -> Result<bool, ConnectorError> {
        let name = topic.partition(place.1)?.name();
        match last.look_up(topic, place.1)? {
            Finding::Unknown if last.offset >= ahead.start => self.context.control.count_gap(format!(
                "the target claims to have offsets {ahead:?} of {name}, which the log can no longer confirm; if the broker was \
                 restored from a backup, reset the pipeline to offset {}",
                ahead.start
            )),
            Finding::Same | Finding::Unknown => {}
            Finding::Absent if last.offset < ahead.start => {}
            Finding::Absent | Finding::Other => {
                let gap = Gap::after_restore(name.clone(), ahead.end, ahead.start.min(topic.offsets(place.1)?.end));
                if !self.task.allows_data_loss {
                    return Err(gap.into_error());
                }
                self.context.control.passed_gap(gap.loss);
                move_to(&self.context.ownership, &[(place, gap.next)].into())?;
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn pump(&mut self) -> Result<(), ConnectorError> {
        let Context { control, ownership, .. } = self.context;
        let mut next_idle_call: Option<Deadline> = None;
        loop {
            ownership.group()?;
            let request = control.catch_up_request();
            let is_ending = control.is_stopping() || self.open_transaction.is_none() && self.have_topics_changed()?;
            let is_filling = !is_ending && request.is_none() && self.is_filling();
            let is_caught_up = is_ending || is_filling || !self.deliver()?;
            if let Some(gap) = self.gap.take() {
                return self.pass(gap);
            }
            if self.open_transaction.is_none() {
                let is_due = self.uncommitted.map_or(is_caught_up, |(uncommitted, since)| {
                    let age = Duration::from_nanos(since.elapsed_ns());
                    self.task.sink.wants_commit(&Uncommitted { age, is_caught_up, ..uncommitted })
                });
                let is_done = is_caught_up && !is_ending && self.task.stalled.is_empty();
                let request = request.filter(|_| is_done && !self.awaits_other_nodes());
                if is_due || is_ending || request.is_some() {
                    self.commit()?;
                }
                let is_idle = is_caught_up && !is_ending && !is_filling && self.uncommitted.is_none();
                if is_idle && (request.is_some() || next_idle_call.is_none_or(|at| at.left().is_none())) {
                    self.task.sink.idle(self.task.subscription.start)?;
                    next_idle_call = Some(Deadline::after(IDLE_CALL_INTERVAL));
                }
                if is_idle {
                    self.task.stalled.end_attempts(|_| true, control);
                    self.unblock(true);
                    control.progressed(0, 0);
                }
                request.into_iter().for_each(|request| control.caught_up(request));
                // A failure then discards nothing of the other topics.
                if !is_ending && self.task.stalled.retry_due() {
                    self.commit()?;
                    self.set_open_transaction(None)?;
                    continue;
                }
            }
            if is_ending {
                return Ok(());
            }
            let (now, is_stalled) = (self.uptime(), |since| self.uptime() > since + TRANSACTION_TIMEOUT);
            if let Some(open) = self.open_transaction.clone().filter(|_| is_caught_up && is_stalled(self.delivered_at))
            {
                self.await_rest(&open, self.fetcher.position(&open).unwrap_or_default(), self.delivered_at)?;
                return Ok(());
            }
            let stalled = self.task.unfinished.iter().find(|it| is_stalled(it.since) && !it.has_grown());
            control.set_warning(stalled.map(|it| {
                format!(
                    "{} ends in the middle of a source transaction; check the source that writes it",
                    it.partition.name()
                )
            }));
            if is_filling {
                control.wait(FILL_WAIT);
            } else if is_caught_up {
                let is_expecting = self.task.unfinished.iter().any(|it| now <= it.since + TRANSACTION_TIMEOUT);
                wait_for_records(
                    &self.fetcher,
                    Deadline::after(if is_expecting { TRANSACTION_WAIT } else { IDLE_WAIT }),
                );
            }
        }
    }

    /// Returns whether the unread records should wait for more.
    fn is_filling(&mut self) -> bool {
        let Some((records, wait)) = self.task.sink.fill_wait() else { return false };
        let lag = self.partitions.keys().filter_map(|name| self.fetcher.partition_lag(name)).max().unwrap_or(0);
        let deadline = self.fill_deadline.unwrap_or_else(|| Deadline::after(wait));
        self.fill_deadline = Some(deadline).filter(|deadline| (1..records).contains(&lag) && deadline.left().is_some());
        self.fill_deadline.is_some()
    }

    /// Reports a gap, and moves the sink past it as a reset would. The sink must then be opened again.
    fn pass(&mut self, Gap { partition, next, loss, .. }: Gap) -> Result<(), ConnectorError> {
        if self.open_transaction.is_none() {
            self.commit()?;
        }
        self.context.control.passed_gap(loss);
        self.task.unfinished.clear();
        let (place, partition) = &self.partitions[&partition];
        partition.log().sync_to(next)?;
        Ok(move_to(&self.context.ownership, &[(*place, next)].into())?)
    }

    fn uptime(&self) -> Duration {
        self.context.ownership.broker().registry().context().clock.uptime()
    }

    /// Returns whether records are on their way from a partition that only other nodes store.
    fn awaits_other_nodes(&self) -> bool {
        let paused = self.fetcher.paused();
        let mut remote =
            self.partitions.iter().filter(|(name, (_, it))| it.log().remote().is_some() && !paused.contains(name));
        remote.any(|(name, (_, it))| it.log().offsets().is_err() || self.fetcher.partition_lag(name) > Some(0))
    }

    /// Pauses a partition until its log grows beyond `end`.
    fn await_rest(&mut self, name: &TopicPartition, end: Offset, since: Duration) -> Result<()> {
        let (partition, refresh_at) = (Arc::clone(&self.partitions[name].1), Deadline::after(IDLE_WAIT));
        self.task.unfinished.push(Unfinished { partition, end, since, refresh_at });
        self.fetcher.pause(name, true)
    }

    /// Returns whether a subscribed topic was created, deleted or given more partitions.
    fn have_topics_changed(&mut self) -> Result<bool> {
        let broker = self.context.ownership.broker();
        let version = broker.registry().version();
        if std::mem::replace(&mut self.topics_version, version) == version {
            return Ok(false);
        }
        let topics = self.task.subscription.open(broker)?;
        let is_same = topics.iter().map(Topic::id).eq(self.topics.iter().map(Topic::id));
        Ok(!is_same || places(&topics).count() != self.partitions.len())
    }

    /// Reads the next records and writes them to the sink. Returns whether there were any.
    fn deliver(&mut self) -> Result<bool, ConnectorError> {
        if self.open_transaction.is_none() {
            self.task.unfinished.iter_mut().for_each(Unfinished::refresh_end);
            for Unfinished { partition, .. } in self.task.unfinished.extract_if(.., |it| it.has_grown()) {
                self.fetcher.pause(partition.name(), false)?;
            }
        }
        match self.fetcher.fetch_at_most(self.task.sink.write_records_max()).map_err(Gap::of) {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(Ok(gap)) if self.task.allows_data_loss => {
                self.gap = Some(gap);
                return Ok(false);
            }
            Err(Ok(gap)) => return Err(gap.into_error()),
            Err(Err(error)) => return Err(error.into()),
        }
        self.delivered_at = self.uptime();
        // A power loss must not take back what the target has seen.
        let ends = self.fetcher.fetched_offsets();
        let synced = sync_all(&ends.iter().map(|end| (end.partition.log(), end.offset)).collect::<Vec<_>>());
        synced.into_iter().collect::<Result<()>>()?;

        let (cuts, stop) = self.write_fetched()?;
        let mut too_large = None;
        for Cut { partition, rest, has_end } in cuts {
            let end = self.fetcher.position(&partition).unwrap_or_default();
            rest.into_iter().for_each(|rest| self.fetcher.rewind_to(&partition, rest));
            match self.open_transaction {
                Some(_) if has_end => self.set_open_transaction(None)?,
                None if !has_end && end < self.partitions[&partition].1.log().end() => too_large = Some(partition),
                // Do not hold the target's locks while the source may be away.
                None if !has_end => self.await_rest(&partition, end, self.delivered_at)?,
                _ => {}
            }
        }
        // The complete transactions must not wait for a large one, nor be discarded because of a bad record.
        if self.open_transaction.is_none() && (too_large.is_some() || stop.is_some()) {
            self.commit()?;
            self.set_open_transaction(too_large)?;
        }
        stop.map_or(Ok(true), |message| Err(ConnectorError::BadRecord(message)))
    }

    /// Writes the fetched records, in each partition up to a bad record and then to the end of the last source
    /// transaction. Returns where each partition was cut, and the message if a bad record was reached.
    fn write_fetched(&mut self) -> Result<(Vec<Cut>, Option<String>), ConnectorError> {
        let mut all = Vec::with_capacity(self.fetcher.len());
        all.extend(fetched(&self.fetcher).map(|(run, stored)| {
            let TopicPartition { topic, partition } = run.partition.name();
            SinkRecord { topic, topic_id: run.topic.id(), partition: *partition, stored, transformed: None }
        }));
        let keeps_transactions = self.task.sink.keeps_transactions();
        let is_end = |record: &SinkRecord<'_>| !keeps_transactions || record.header(CONTINUES_HEADER).is_none();
        let (mut taken, mut cuts, mut stop) = (Vec::with_capacity(all.len()), Vec::new(), None);
        for records in all.chunk_by(|one, next| (one.topic_id, one.partition) == (next.topic_id, next.partition)) {
            let SinkRecord { topic, topic_id, partition, .. } = records[0];
            let bad = self.bad.get(&(topic_id, partition));
            let good = bad.map_or(records.len(), |(bad, _)| records.partition_point(|it| it.offset() < *bad));
            let end = records[..good].iter().rposition(is_end).map(|last| last + 1);
            let count = end.unwrap_or(if self.open_transaction.is_some() { good } else { 0 });
            taken.extend_from_slice(&records[..count]);
            if let Some(last) = records[..count].last().filter(|_| self.stores_offsets) {
                self.context.ownership.fingerprints.lock().insert((topic_id, partition), Fingerprint::of(&last.stored));
            }
            if let Some((_, message)) = bad.filter(|_| good < records.len()) {
                // Without an end among these records, an open transaction began at the last commit.
                let began = self
                    .committed
                    .get(&(topic_id, partition))
                    .filter(|_| end.is_none() && self.open_transaction.is_some());
                stop = Some(match began.copied().or(records[count..good].first().map(SinkRecord::offset)) {
                    Some(first) => format!(
                        "{message}; its source transaction is undelivered from offset {first} on, so a reset past the bad record would skip good ones too"
                    ),
                    None => message.clone(),
                });
            }
            let (partition, rest) = (TopicPartition { topic: topic.clone(), partition }, records.get(count));
            cuts.push(Cut { partition, rest: rest.map(SinkRecord::offset), has_end: end.is_some() });
        }
        if taken.is_empty() {
            return Ok((cuts, stop));
        }

        let (uncommitted, _) = self.uncommitted.get_or_insert_with(|| (Uncommitted::default(), Stopwatch::start()));
        let size = |record: &SinkRecord<'_>| (record.key().map_or(0, <[u8]>::len) + record.stored.value().len()) as u64;
        uncommitted.records += taken.len() as u64;
        uncommitted.bytes += taken.iter().map(size).sum::<u64>();
        let SinkTask { sink, transforms, .. } = &mut *self.task;
        let (mut transformed, wants_notices) = (Vec::new(), sink.wants_table_notices());
        let is_notice = |record: &SinkRecord<'_>| record.value().is_none() && record.header(TABLE_HEADER).is_some();
        if !wants_notices {
            taken.retain(|record| !is_notice(record));
        }
        if !transforms.is_empty() {
            for record in std::mem::take(&mut taken) {
                let mut notice = record.header(TABLE_HEADER).filter(|_| wants_notices);
                match (!is_notice(&record))
                    .then(|| transforms.apply(record.topic.as_str(), record.stored.to_owned_record()))
                {
                    Some(Ok(Some(changed))) => {
                        notice.take_if(|_| changed.headers.iter().any(|(name, _)| name == TABLE_HEADER));
                        transformed.push((record, changed));
                    }
                    Some(Err(reason)) => self.context.reject(&record.position(), reason)?,
                    Some(Ok(None)) | None => {}
                }
                transformed.extend(notice.map(|notice| (record, notice_record(notice, record.timestamp()))));
            }
            taken.extend(transformed.iter().map(|(record, it)| SinkRecord { transformed: Some(it), ..*record }));
        }
        if !taken.is_empty() {
            sink.write(&taken)?;
        }
        Ok((cuts, stop))
    }

    /// Reads only `partition` from now on, or with `None` all that are not waiting for the rest of a transaction.
    fn set_open_transaction(&mut self, partition: Option<TopicPartition>) -> Result<()> {
        for (name, ((topic, _), _)) in &self.partitions {
            let is_paused = partition.as_ref().is_some_and(|open| open != name) || self.task.stalled.is_waiting(*topic);
            self.fetcher.pause(name, is_paused)?;
        }
        self.task.unfinished.iter().try_for_each(|it| self.fetcher.pause(it.partition.name(), true))?;
        self.open_transaction = partition;
        Ok(())
    }

    /// Commits the reader's positions to the sink and then to the group, if any has changed.
    fn commit(&mut self) -> Result<(), ConnectorError> {
        let (mut next, mut changed, mut ends) = (Vec::new(), SortedMap::new(), Vec::new());
        for (name, offset) in self.fetcher.positions() {
            let (place, partition) = &self.partitions[&name];
            if self.committed.get(place) != Some(&offset) {
                changed.insert(*place, offset);
                ends.push((partition.log(), offset));
                next.push(SinkOffset { topic: name.topic, topic_id: place.0, partition: place.1, offset });
            }
        }
        if !next.is_empty() {
            // A position can be past the last record that was read: after transaction markers and aborted records.
            sync_all(&ends).into_iter().collect::<Result<()>>()?;
            self.task.sink.commit(&next)?;
            // Retention acts on the group's offsets. If they are the only ones, they must not go back in a power loss.
            self.context.ownership.commit(&changed, !self.stores_offsets)?;
            self.task.stalled.end_attempts(|topic| next.iter().any(|it| it.topic_id == topic), &self.context.control);
            self.committed.extend(changed);
            self.unblock(false);
            self.publish_offsets();
        }
        if let Some((Uncommitted { records, bytes, .. }, _)) = self.uncommitted.take() {
            self.context.control.progressed(records, bytes);
        }
        Ok(())
    }

    /// Lets the pipeline recover if it has passed its bad record, or in any case if that `is_gone`.
    fn unblock(&self, is_gone: bool) {
        self.context
            .control
            .unblock_if(|place, bad| is_gone || self.committed.get(place).is_none_or(|next| *next > bad));
    }

    fn publish_offsets(&self) {
        publish_offsets(&self.topics, &self.committed, &self.context.control);
    }
}

/// Gives the status the committed offsets, from which it computes the lag.
fn publish_offsets(topics: &[Topic], committed: &SortedMap<TopicIdPartition, Offset>, control: &Control) {
    let delivered = |topic: &Topic| {
        let committed = committed.range((topic.id(), 0)..=(topic.id(), u32::MAX));
        (topic.clone(), committed.map(|((_, partition), at)| (*partition, *at)).collect())
    };
    control.set_delivered(topics.iter().map(delivered).collect());
}
