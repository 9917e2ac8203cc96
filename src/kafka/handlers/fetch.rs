//! Handler for Fetch.
//!
//! A request that finds too little data waits for appends to its partitions, and then continues where it stopped. It is
//! answered as soon as it has enough data, hits an error, or times out. Records are not copied: the response holds
//! references to the segments that contain its batches.
//!
//! The partitions of a waiting request are watched in groups, and an append makes it read only that partition's group
//! again. A wake-up therefore costs the same for a request of any width.
//!
//! A request in a [fetch session](crate::kafka::fetch_session) is served as the full request that it stands for.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Wake, Waker};
use std::time::Duration;

use super::commit_check::RefusedFetches;
use crate::batch::header::{FILLER_OFFSETS_MAX, HEADER_LEN, filler, patch};
use crate::broker::auth::quota::{Meter, QuotaType};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::common::config::Visibility;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::common::types::{Offset, PartitionId, TopicId};
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::kafka::fetch_session::FetchContext;
use crate::kafka::resolve::{VISIBILITY, open_topic};
use crate::kafka::txn::coordinator::Transactions;
use crate::log::cursor::Committed;
use crate::log::{Cursor, Fetched, skipped};
use crate::platform::sync::plain::Mutex;
use crate::ring::{Notify, Waiting, arm_all};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::fetch::{
    AbortedTransaction, EpochEndOffset, FetchPartition, FetchRequest, FetchResponse, FetchTopic,
    FetchableTopicResponse, LeaderIdAndEpoch, NodeEndpoint, PartitionData,
};
use crate::wire::protocol::wire::{Lender, Records};

/// Maximum number of record batches in a Fetch response. It bounds the per-batch memory held for a client that is slow
/// to read.
const BATCHES_MAX: usize = 1 << 14;
/// Number of partitions that share a waker while a fetch waits. Each group costs a process-wide memory barrier when the
/// wait begins, and a wake-up reads a whole group.
const WATCHED_TOGETHER: usize = 128;

/// Handles Fetch: reads batches, and waits for more if there is too little data.
pub(crate) async fn fetch(
    session: &RequestContext,
    mut request: FetchRequest<'_>,
    version: i16,
) -> Option<FetchResponse<'static>> {
    remove_duplicates(&mut request.topics);
    let context = match FetchContext::open(session, &mut request, version) {
        Ok(context) => context,
        Err(error_code) => return Some(FetchResponse { error_code, ..Default::default() }),
    };
    // Only follower brokers send a replica ID, and replication does not use Fetch here (CVE-2018-1288).
    let follower_error = (request.replica_id.max(request.replica_state.replica_id) >= 0).then(|| {
        let allowed = check(session, Operation::ClusterAction, &Resource::CLUSTER);
        allowed.map_or(error_code::TOPIC_AUTHORIZATION_FAILED, |()| error_code::NOT_LEADER_OR_FOLLOWER)
    });
    let mut room = ResponseBudget {
        bytes: 0,
        batches: 0,
        unfilled: 0,
        withheld: 0,
        is_urgent: false,
        bytes_max: usize::try_from(request.max_bytes).unwrap_or(0).min(session.limits().fetch_bytes),
        bytes_min: usize::try_from(request.min_bytes).unwrap_or(0),
    };
    let is_committed = request.isolation_level == 1;
    let transactions = is_committed.then(|| Transactions::of(session.broker()));
    let settled = match &transactions {
        Some(transactions) if !transactions.are_settled(session.clock().now()) => {
            let settled = session.blocking(|| Transactions::settle(session.broker())).await;
            settled.map_err(|error| error_code::code(&error))
        }
        _ => Ok(()),
    };
    let rejection = settled.err();
    let mut topics = Vec::with_capacity(request.topics.len());
    for asked in request.topics {
        let indexes: Vec<_> = asked.partitions.iter().map(|partition| partition.partition).collect();
        let topic = match follower_error {
            Some(code) => Err(code),
            None => open_topic(session, Operation::Read, &asked.topic, asked.topic_id, indexes).await,
        };
        let open = || RequestedTopic::new(session, &asked, topic, transactions.as_ref());
        // Checking the epoch of the client's last batch may search the log.
        let may_search = asked.partitions.iter().any(|partition| partition.last_fetched_epoch >= 0);
        let topic = if may_search { session.blocking(open).await } else { open() };
        room.bytes_max = room.bytes_max.min(topic.meter.window_limit());
        topics.push(topic);
    }
    if topics.iter().any(|topic| !topic.meter.cached_throttle_time().is_zero()) {
        // As in Kafka, a throttled fetch gets an empty response with the throttle time.
        topics.iter().for_each(|topic| session.throttle(topic.meter.cached_throttle_time()));
        return Some(context.throttled());
    }
    if rejection.is_none() {
        let wait = Duration::from_millis(request.max_wait_ms.try_into().unwrap_or(0)).min(session.limits().wait);
        // Stop waiting when a transaction times out, so that the next fetch can abort it.
        let coordinator = transactions.as_ref().and_then(|transactions| transactions.coordinator().ok().flatten());
        let timeout = coordinator.and_then(|coordinator| coordinator.next_timeout(session.clock().now()));
        let wait = timeout.map_or(wait, |timeout| wait.min(timeout.max(TXN_WAIT_MIN)));
        read(session, &mut topics, &mut room, wait).await;
        topics.iter_mut().for_each(|topic| topic.refuse_if_revoked(session));
        for open in topics.iter().flat_map(RequestedTopic::open) {
            if open.error == Some(error_code::OFFSET_OUT_OF_RANGE) {
                RefusedFetches::record(session, &open.partition, open.fetch_offset);
            }
        }
        // Keep the segments open for the next request, which usually continues in them. Reopening, mapping and faulting
        // them in again would cost a third of the response time.
        let lenders = topics.iter().flat_map(RequestedTopic::open).filter_map(|open| open.lender.clone());
        session.keep(lenders.collect::<Vec<_>>());
        for topic in &mut topics {
            let bytes = topic.open().map(|open| open.records.len()).sum();
            session.charge(&mut topic.meter, bytes);
        }
    }
    let mut node_endpoints = Vec::new();
    let mut refuse = |topic_id, partition_index: i32, code| {
        let error_code = match error_code::for_fetch(code) {
            error_code::KAFKA_STORAGE_ERROR if version <= 5 => error_code::NOT_LEADER_OR_FOLLOWER,
            error_code::UNKNOWN_TOPIC_ID if version <= 12 => error_code::UNKNOWN_TOPIC_OR_PARTITION,
            code => code,
        };
        let is_redirected =
            version >= 16 && matches!(error_code, error_code::NOT_LEADER_OR_FOLLOWER | error_code::FENCED_LEADER_EPOCH);
        let partition = (TopicId(u128::from_be_bytes(topic_id)), partition_index.cast_unsigned());
        let current_leader =
            is_redirected.then(|| redirect(session, partition, &mut node_endpoints)).flatten().unwrap_or_default();
        PartitionData { partition_index, error_code, high_watermark: -1, current_leader, ..Default::default() }
    };
    // Versions before 7 have no top-level error code.
    let topics = topics.into_iter().filter(|_| rejection.is_none() || version < 7);
    let responses = topics.map(|RequestedTopic { name, id, places, .. }| {
        let partitions = places.into_iter().map(|place| match place {
            RequestedPartition::Open(open) => match rejection.or(open.error) {
                Some(code) => refuse(id, open.index, code),
                None => open.answer(is_committed),
            },
            RequestedPartition::Refused { index, code } => refuse(id, index, rejection.unwrap_or(code)),
        });
        FetchableTopicResponse {
            topic: Cow::Owned(name),
            topic_id: id,
            partitions: partitions.collect(),
            ..Default::default()
        }
    });
    let responses = responses.collect();
    let response =
        FetchResponse { error_code: rejection.unwrap_or(0), responses, node_endpoints, ..Default::default() };
    Some(context.finish(session, response))
}

/// Keeps only the last entry of each partition, as Kafka does. A small request can then not cause much work.
fn remove_duplicates(topics: &mut [FetchTopic<'_>]) {
    let mut seen: HashMap<_, HashSet<i32>> = HashMap::new();
    for topic in topics.iter_mut().rev() {
        let seen = seen.entry((topic.topic.clone(), topic.topic_id)).or_default();
        topic.partitions.reverse();
        topic.partitions.retain(|partition| seen.insert(partition.partition));
        topic.partitions.reverse();
    }
}

/// Returns the leader of `partition` and adds its address to `endpoints`, so that the client needs no Metadata request
/// to find it (KIP-951).
fn redirect(
    session: &RequestContext,
    partition: (TopicId, PartitionId),
    endpoints: &mut Vec<NodeEndpoint<'static>>,
) -> Option<LeaderIdAndEpoch<'static>> {
    let (leader, leader_epoch) = session.current_leader(partition)?;
    if endpoints.iter().all(|known| known.node_id != leader.id) {
        let (host, port) = (Cow::Owned(leader.host), i32::from(leader.port));
        endpoints.push(NodeEndpoint { node_id: leader.id, host, port, ..Default::default() });
    }
    Some(LeaderIdAndEpoch { leader_id: leader.id, leader_epoch, ..Default::default() })
}

/// Minimum wait of a long-polling fetch. Such a fetch ends early when an open transaction is due to time out and be
/// aborted. Without this minimum, clients would poll in a tight loop while that abort keeps failing.
const TXN_WAIT_MIN: Duration = Duration::from_secs(1);

/// Reads batches from the requested partitions until the Fetch response has its minimum size or `wait` has passed.
/// `room` tracks the response's size and limits.
async fn read(session: &RequestContext, topics: &mut [RequestedTopic], room: &mut ResponseBudget, wait: Duration) {
    let mut open = Vec::new();
    for place in topics.iter_mut().flat_map(|topic| &mut topic.places) {
        match place {
            RequestedPartition::Open(place) => open.push(&mut **place),
            RequestedPartition::Refused { .. } => room.is_urgent = true,
        }
    }
    room.unfilled = open.len();
    read_on(&mut open, room);
    if room.is_ready() || wait.is_zero() {
        return;
    }
    let partitions: Vec<_> = open.iter().map(|place| Arc::clone(&place.partition)).collect();
    let mut waiting: Vec<Waiting<&Notify>> =
        partitions.iter().map(|partition| Waiting::new(partition.visibility_notify(VISIBILITY))).collect();
    let mut groups: Vec<_> = open.chunks_mut(WATCHED_TOGETHER).zip(waiting.chunks_mut(WATCHED_TOGETHER)).collect();
    let changes = Arc::new(Mutex::new(Changes { groups: (0..groups.len()).collect(), task: None }));
    let waker = |group| Waker::from(Arc::new(GroupWaker { group, changes: Arc::clone(&changes) }));
    let wakers: Vec<_> = (0..groups.len()).map(waker).collect();
    let enough = poll_fn(|cx| {
        let armed = Changes { groups: SortedSet::new(), task: Some(cx.waker().clone()) };
        let changed = std::mem::replace(&mut *changes.lock(), armed);
        for group in changed.groups {
            let (open, waiting) = &mut groups[group];
            arm_all(waiting, &wakers[group]);
            read_on(open, room);
        }
        if room.is_ready() || session.is_hurried() { Poll::Ready(()) } else { Poll::Pending }
    });
    // On timeout, respond with the data read so far.
    let _ = session.timeout(wait, enough).await;
}

/// Adds the newly available batches of `partitions` to the Fetch response, within the size limits in `room`.
fn read_on(partitions: &mut [&mut Open], room: &mut ResponseBudget) {
    for open in partitions {
        let was_full = open.is_full;
        open.read_on(room);
        room.is_urgent |= open.error.is_some() || open.diverging_epoch.is_some();
        room.is_urgent = room.is_urgent || (!room.is_ready() && open.is_on_older_segment());
        room.unfilled -= usize::from(open.is_full && !was_full);
    }
}

/// The groups of partitions that have changed since a waiting fetch last read them, and the task to wake for them.
struct Changes {
    groups: SortedSet<usize>,
    task: Option<Waker>,
}

/// The waker of one group of a waiting fetch's partitions.
struct GroupWaker {
    group: usize,
    /// Leaf lock: no other lock is taken and no waker runs while it is held.
    changes: Arc<Mutex<Changes>>,
}

impl Wake for GroupWaker {
    fn wake(self: Arc<Self>) {
        let task = {
            let mut changes = self.changes.lock();
            changes.groups.insert(self.group);
            changes.task.take()
        };
        task.into_iter().for_each(Waker::wake);
    }
}

/// The minimum and maximum size of a Fetch response, and the bytes and batches that it has so far.
struct ResponseBudget {
    bytes: usize,
    batches: usize,
    bytes_max: usize,
    bytes_min: usize,
    /// The number of partitions that can still add batches to the response.
    unfilled: usize,
    /// The bytes that count towards `bytes_min` although they are not in the response. Kafka counts what a partition has
    /// available up to its size limit, and whole batches seldom fill that limit exactly.
    withheld: usize,
    /// Whether a partition has an error or a backlog of whole segments, so that the response must not wait.
    is_urgent: bool,
}

impl ResponseBudget {
    /// Returns whether the response should be sent now.
    fn is_ready(&self) -> bool {
        self.is_urgent
            || self.unfilled == 0
            || self.bytes + self.withheld >= self.bytes_min.min(self.bytes_max)
            || self.batches >= BATCHES_MAX
    }
}

/// A topic in a Fetch request.
struct RequestedTopic {
    name: String,
    id: [u8; 16],
    meter: Meter,
    places: Vec<RequestedPartition>,
}

/// A partition in a Fetch request, which is either being read or rejected.
enum RequestedPartition {
    Open(Box<Open>),
    Refused { index: i32, code: i16 },
}

/// The read state of one partition in a fetch.
struct Open {
    index: i32,
    topic: Topic,
    partition: Arc<Partition>,
    fetch_offset: Offset,
    cursor: Cursor,
    records: Records,
    /// The log segment that holds the batches most recently added to the response.
    lender: Option<Arc<Committed>>,
    bytes_max: usize,
    /// Whether no more batches of this partition will be added to the response.
    is_full: bool,
    /// The broker's transaction state, set only for `read_committed` fetches. It is kept even if there are no
    /// transactions yet, because the first one may begin while the fetch is waiting.
    transactions: Option<Arc<Transactions>>,
    /// The epoch and the offset at which the log ends or departs from what the client has read, if it does.
    diverging_epoch: Option<(i32, Offset)>,
    high_watermark: Offset,
    /// The offset up to which the client may read: the last stable offset for `read_committed`, else the high
    /// watermark.
    stable_end: Offset,
    /// First offset and producer ID of each aborted transaction among the fetched batches.
    aborted: SortedSet<(Offset, i64)>,
    /// Producer ID and base offset of each transactional batch that this fetch most recently read from the partition.
    transactional: SortedSet<(i64, Offset)>,
    /// Whether other nodes have copies of the partition.
    is_replicated: bool,
    /// The partition's Kafka error code, if any.
    error: Option<i16>,
}

impl RequestedTopic {
    fn new(
        session: &RequestContext,
        asked: &FetchTopic<'_>,
        topic: Result<Topic, i16>,
        transactions: Option<&Arc<Transactions>>,
    ) -> Self {
        let mut meter = session.meter(QuotaType::Fetch, topic.as_ref().ok().map(Topic::name));
        // Report a zero quota with this code, because clients surface it to the application.
        let allowed = meter.throttle_time().map_err(|_| error_code::TOPIC_AUTHORIZATION_FAILED);
        let topic = topic.and_then(|topic| allowed.map(|_| topic));
        let place = |partition: &FetchPartition<'_>| {
            let index = partition.partition;
            let opened = topic
                .as_ref()
                .map_err(|code| *code)
                .and_then(|topic| Open::new(session, topic, partition, transactions));
            opened.map_or_else(
                |code| RequestedPartition::Refused { index, code },
                |open| RequestedPartition::Open(Box::new(open)),
            )
        };
        Self {
            name: asked.topic.to_string(),
            id: asked.topic_id,
            meter,
            places: asked.partitions.iter().map(place).collect(),
        }
    }

    fn open(&self) -> impl Iterator<Item = &Open> {
        self.places.iter().filter_map(|place| match place {
            RequestedPartition::Open(open) => Some(&**open),
            RequestedPartition::Refused { .. } => None,
        })
    }

    /// Drops what was read if the client has lost its permission while the fetch waited.
    fn refuse_if_revoked(&mut self, session: &RequestContext) {
        let checked = self.open().next().map(|open| check(session, Operation::Read, &open.topic.resource()));
        let Some(Err(code)) = checked else { return };
        for partition in &mut self.places {
            if let RequestedPartition::Open(open) = partition {
                *partition = RequestedPartition::Refused { index: open.index, code };
            }
        }
    }
}

impl Open {
    fn new(
        session: &RequestContext,
        topic: &Topic,
        asked: &FetchPartition<'_>,
        transactions: Option<&Arc<Transactions>>,
    ) -> Result<Self, i16> {
        let partition = topic.partition(asked.partition.cast_unsigned()).map_err(|error| error_code::code(&error))?;
        let (log, leaders) = (partition.log(), session.leaders());
        let current = session.leader_epoch(log.partition_key(), asked.current_leader_epoch)?;
        let offset = Offset::try_from(asked.fetch_offset).map_err(|_| error_code::OFFSET_OUT_OF_RANGE)?;
        // A Kafka client has no other way to learn of this loss. ListOffsets sends it to the end of the range.
        if skipped::at_start(log).contains(&offset) {
            return Err(error_code::OFFSET_OUT_OF_RANGE);
        }
        let mut diverging_epoch = None;
        if asked.last_fetched_epoch >= 0 {
            let ended =
                leaders.epoch_end(log, log.visible_end(Visibility::APPENDED), asked.last_fetched_epoch, current)?;
            let (epoch, end) = ended.ok_or(error_code::OFFSET_OUT_OF_RANGE)?;
            let has_diverged = offset >= log.start() && (epoch < asked.last_fetched_epoch || end < offset);
            diverging_epoch = has_diverged.then_some((epoch, end));
        }
        let is_deleted = offset < partition.log().start();
        let offset = if is_deleted { partition.transactions().skip_released(offset) } else { offset };
        Ok(Self {
            index: asked.partition,
            topic: topic.clone(),
            partition: Arc::clone(partition),
            fetch_offset: offset,
            cursor: Cursor::mapped(Arc::clone(partition.log()), offset),
            records: Records::default(),
            lender: None,
            bytes_max: usize::try_from(asked.partition_max_bytes).unwrap_or(0),
            is_full: diverging_epoch.is_some(),
            transactions: transactions.cloned(),
            diverging_epoch,
            high_watermark: 0,
            stable_end: 0,
            aborted: SortedSet::new(),
            transactional: SortedSet::new(),
            is_replicated: !session.registry().context().role().is_standalone(),
            error: None,
        })
    }

    /// Adds newly available whole batches to the response, up to the size limits. The first batch of a response is
    /// added whatever its size, or the consumer could never get past it.
    fn read_on(&mut self, room: &mut ResponseBudget) {
        if let Err(error) = self.topic.check_open() {
            self.error = Some(error_code::code(&error));
            return;
        }
        self.high_watermark = self.partition.log().visible_end(VISIBILITY);
        let coordinator = match self.transactions.as_ref().map_or(Ok(None), |transactions| transactions.coordinator()) {
            Ok(coordinator) => coordinator,
            Err(error) => {
                self.error = self.records.is_empty().then(|| error_code::code(&error));
                (self.is_full, room.is_urgent) = (true, true);
                return;
            }
        };
        let (place, from) = (self.partition.log().partition_key(), self.cursor.position());
        self.stable_end = coordinator
            .as_ref()
            .map_or(self.high_watermark, |coordinator| coordinator.stable_end(place, self.high_watermark));
        self.lend_all(room);
        // The last batch may have grown since the high watermark was read.
        if self.cursor.position() > from.max(self.high_watermark) {
            self.high_watermark = self.cursor.position();
            self.stable_end = self.high_watermark;
        }
        // Use the same coordinator state as for the last stable offset: a reloaded one could be further behind.
        let lent = std::mem::take(&mut self.transactional);
        if let Some(coordinator) = coordinator.filter(|_| !lent.is_empty()) {
            // A client skips a producer's batches from the aborted transaction's first offset until the abort marker.
            // Compaction may remove that marker after the aborted batches. If the transaction were still listed then,
            // the client would also skip the producer's later, committed batches.
            let aborted = coordinator.aborted(place, from..self.cursor.position()).into_iter();
            let with_data = aborted
                .filter(|(its, id)| lent.range((*id, its.start)..(*id, its.end.max(its.start))).next().is_some());
            self.aborted.extend(with_data.map(|(its, id)| (its.start, id)));
        }
    }

    /// Returns whether the client may read records in a later segment than the one in which its fetch starts.
    fn is_on_older_segment(&self) -> bool {
        self.fetch_offset < self.stable_end
            && self.partition.log().has_segment_between(self.fetch_offset, self.stable_end)
    }

    fn lend_all(&mut self, room: &mut ResponseBudget) {
        while !self.is_full {
            let fetched = self.cursor.next(self.stable_end);
            let code = |error: Error| match error {
                // Only a cluster can repair the records. Clients would retry a storage error silently and forever.
                Error::Damaged(_) if !self.is_replicated => error_code::CORRUPT_MESSAGE,
                error => error_code::code(&error),
            };
            match fetched.map_err(code) {
                Ok(Some(fetched)) => {
                    let len = fetched.len();
                    let fits = self.records.len() + len <= self.bytes_max
                        && room.bytes + len <= room.bytes_max
                        && room.batches < BATCHES_MAX;
                    self.is_full = !fits;
                    if fits || room.bytes == 0 {
                        (room.bytes, room.batches) = (room.bytes + len, room.batches + 1);
                        self.lend(&fetched);
                    } else {
                        room.withheld += len.min(self.bytes_max.saturating_sub(self.records.len()));
                    }
                }
                Ok(None) => return self.span_final_gap(room),
                // Return the records read so far. The next request will hit the error again.
                Err(_) if !self.records.is_empty() => (self.is_full, room.is_urgent) = (true, true),
                Err(error) => {
                    self.error = Some(error);
                    return;
                }
            }
        }
    }

    /// Adds an empty batch that spans the skipped offsets if nothing follows them. A client passes a gap only with a batch,
    /// so one that reads to the end of the log would wait there for ever.
    fn span_final_gap(&mut self, room: &mut ResponseBudget) {
        // After other batches, the client's next fetch starts at the gap.
        if !self.records.is_empty() || self.cursor.take_skipped().is_empty() {
            return;
        }
        let count =
            self.cursor.position().min(self.stable_end).saturating_sub(self.fetch_offset).min(FILLER_OFFSETS_MAX);
        let fits = room.bytes + HEADER_LEN <= room.bytes_max && room.batches < BATCHES_MAX;
        if count > 0 && (fits || room.bytes == 0) {
            let mut batch = filler(count as u32);
            patch(&mut batch, self.fetch_offset, -1);
            self.partition.count_skipped(count);
            self.records.push_range(Arc::new(batch), 0..HEADER_LEN);
            (room.bytes, room.batches) = (room.bytes + HEADER_LEN, room.batches + 1);
            (self.is_full, room.is_urgent) = (true, true);
        }
    }

    fn lend(&mut self, fetched: &Fetched) {
        self.partition.count_skipped(self.cursor.take_skipped().iter().map(|damage| damage.to - damage.from).sum());
        self.partition.count_read(fetched.len());
        if self.transactions.is_some()
            && let Ok(batch) = fetched.batch()
            && batch.header().is_transactional()
            && !batch.header().is_control()
        {
            self.transactional.insert((batch.header().producer_id, fetched.base_offset()));
        }
        let known = self.lender.as_ref().and_then(|lender| fetched.range_in(lender).map(|at| (Arc::clone(lender), at)));
        let (lender, at) = known.unwrap_or_else(|| {
            let lender = Arc::new(fetched.committed());
            let at = fetched.range_in(&lender).expect("a fetched batch is within the segment's appended bytes");
            (lender, at)
        });
        self.records.push_range(Arc::clone(&lender) as Lender, at);
        self.lender = Some(lender);
    }

    fn answer(self, is_committed: bool) -> PartitionData<'static> {
        let diverging =
            |(epoch, end): (i32, Offset)| EpochEndOffset { epoch, end_offset: end.cast_signed(), ..Default::default() };
        let aborted = self.aborted.into_iter().map(|(first, producer_id)| AbortedTransaction {
            producer_id,
            first_offset: first.cast_signed(),
            ..Default::default()
        });
        // The first records of an open transaction may have been deleted, and so may all records since they were read.
        let start = self.partition.log().start();
        PartitionData {
            partition_index: self.index,
            high_watermark: self.high_watermark.max(start).cast_signed(),
            last_stable_offset: self.stable_end.max(start).cast_signed(),
            log_start_offset: start.cast_signed(),
            aborted_transactions: is_committed.then(|| aborted.collect()),
            records: self.records,
            diverging_epoch: self.diverging_epoch.map(diverging).unwrap_or_default(),
            ..Default::default()
        }
    }
}
