//! Fetch sessions (KIP-227): the broker remembers a client's partitions, so that requests and responses name only those
//! that have changed.
//!
//! A session only shortens messages. An incremental request is expanded to the full request that it stands for, which
//! is then authorized and served like any other. What the client already knows is removed from the response afterwards.
//! A session holds no topic, segment or permission, so nothing in it can become outdated.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::auth::principal::Principal;
use crate::common::sorted::{CompactSort, SortedMap};
use crate::kafka::context::RequestContext;
use crate::kafka::context::connection_state::ConnectionState;
use crate::platform::sync::plain::Mutex;
use crate::wire::protocol::error_code;
use crate::wire::protocol::fetch_session::{FINAL_EPOCH, next_epoch};
use crate::wire::protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, FetchableTopicResponse, PartitionData,
};

/// Maximum number of sessions. Kafka's `max.incremental.fetch.session.cache.slots`.
pub(crate) const SESSIONS_MAX: usize = if cfg!(test) { 8 } else { 1000 };
/// Maximum number of partitions in one session. It bounds the work that a small request can cause.
pub(crate) const SESSION_PARTITIONS_MAX: usize = if cfg!(test) { 1000 } else { 100_000 };
/// Maximum number of partitions in all sessions. A partition takes about 90 bytes, and each topic of a session its name.
pub(crate) const PARTITIONS_MAX: usize = 5 * SESSION_PARTITIONS_MAX;
/// How long a session cannot be evicted after its last use, or by a larger session after its creation. Kafka uses the
/// same value.
pub(crate) const EVICTION_AGE: Duration = Duration::from_secs(120);
/// Length of the longest valid topic name. A request with a longer one gets no session.
const NAME_BYTES_MAX: usize = 249;
/// The epoch of a full request that asks for a session.
const INITIAL_EPOCH: i32 = 0;
/// The first version of Fetch that names topics by ID.
const TOPIC_IDS_FROM: i16 = 13;

/// Returns whether a request lists all its partitions, instead of continuing a session.
pub(crate) fn is_full(request: &FetchRequest<'_>) -> bool {
    matches!(request.session_epoch, INITIAL_EPOCH | FINAL_EPOCH)
}

/// The part that a session has in one Fetch request.
pub(crate) struct FetchContext(Kind);

enum Kind {
    Sessionless,
    /// A full request, whose response starts this session if the cache has room.
    New(Session),
    /// An incremental request. `epoch` is the one that the session expects next.
    Incremental {
        id: i32,
        epoch: i32,
        session: Arc<Mutex<Session>>,
    },
}

impl FetchContext {
    /// Closes or advances the session that `request` names. If the request is incremental, replaces its topics with all
    /// partitions of the session. The request must name each partition only once.
    ///
    /// # Errors
    /// The Kafka error code if the session cannot continue. The client then sends a full request.
    pub(crate) fn open(context: &RequestContext, request: &mut FetchRequest<'_>, version: i16) -> Result<Self, i16> {
        let (id, has_ids) = (request.session_id, version >= TOPIC_IDS_FROM);
        if is_full(request) {
            if id != 0 {
                context.of_broker(SessionCache::default).remove(context, id);
            }
            let mut session = Session { epoch: next_epoch(INITIAL_EPOCH), has_ids, partitions: Vec::new() };
            let is_wanted = request.session_epoch == INITIAL_EPOCH && session.update(request);
            let is_new = is_wanted && !session.partitions.is_empty();
            return Ok(Self(if is_new { Kind::New(session) } else { Kind::Sessionless }));
        }
        let cache = context.of_broker(SessionCache::default);
        let shared = cache.find(context, id).ok_or(error_code::FETCH_SESSION_ID_NOT_FOUND)?;
        let mut session = shared.lock();
        if session.epoch != request.session_epoch {
            return Err(error_code::INVALID_FETCH_SESSION_EPOCH);
        }
        if session.has_ids != has_ids {
            return Err(error_code::FETCH_SESSION_TOPIC_ID_ERROR);
        }
        let epoch = next_epoch(session.epoch);
        session.epoch = epoch;
        if !(session.update(request) && cache.touch(context, id, session.partitions.len())) {
            cache.remove(context, id);
            return Err(error_code::FETCH_SESSION_ID_NOT_FOUND);
        }
        if session.partitions.is_empty() {
            cache.remove(context, id);
            return Ok(Self(Kind::Sessionless));
        }
        request.topics = session.topics();
        drop(session);
        Ok(Self(Kind::Incremental { id, epoch, session: shared }))
    }

    /// Returns the response for a request that was not served because its client is throttled.
    pub(crate) fn throttled(self) -> FetchResponse<'static> {
        let session_id = if let Kind::Incremental { id, .. } = self.0 { id } else { 0 };
        FetchResponse { session_id, ..Default::default() }
    }

    /// Records what `response` tells the client, and removes the partitions without news if the request was
    /// incremental. `response` must have the partitions of the expanded request, in the same order.
    pub(crate) fn finish(
        self,
        context: &RequestContext,
        mut response: FetchResponse<'static>,
    ) -> FetchResponse<'static> {
        // After a top-level error, clients start a new session.
        if response.error_code != 0 {
            return response;
        }
        match self.0 {
            Kind::Sessionless => {}
            Kind::New(mut session) => {
                session.record(&response.responses);
                response.session_id = context.of_broker(SessionCache::default).insert(context, session).unwrap_or(0);
            }
            Kind::Incremental { id, epoch, session } => {
                let mut session = session.lock();
                if session.epoch != epoch {
                    // The client has given up on this request and sent the next one.
                    let error_code = error_code::INVALID_FETCH_SESSION_EPOCH;
                    return FetchResponse { error_code, session_id: id, ..Default::default() };
                }
                let mut is_news = session.record(&response.responses).into_iter();
                drop(session);
                response.responses.retain_mut(|topic| {
                    topic.partitions.retain(|_| is_news.next().unwrap_or(true));
                    !topic.partitions.is_empty()
                });
                response.session_id = id;
            }
        }
        response
    }
}

/// The partitions that one client fetches.
struct Session {
    /// The epoch that the next request must have.
    epoch: i32,
    /// Whether the client names topics by ID.
    has_ids: bool,
    /// The partitions in the order in which they are read.
    partitions: Vec<CachedPartition>,
}

/// A topic as requests name it: by name or by ID, with the other one empty.
type TopicKey = (Arc<str>, [u8; 16]);

struct CachedPartition {
    topic: TopicKey,
    index: i32,
    current_leader_epoch: i32,
    fetch_offset: i64,
    last_fetched_epoch: i32,
    max_bytes: i32,
    /// The high watermark, last stable offset and log start offset that the client was last sent. They are -1 at first
    /// and after an error.
    sent: [i64; 3],
}

impl CachedPartition {
    fn new(topic: TopicKey, asked: &FetchPartition<'_>, sent: [i64; 3]) -> Self {
        let FetchPartition { partition: index, current_leader_epoch, fetch_offset, last_fetched_epoch, .. } = *asked;
        let max_bytes = asked.partition_max_bytes;
        Self { topic, index, current_leader_epoch, fetch_offset, last_fetched_epoch, max_bytes, sent }
    }

    fn request(&self) -> FetchPartition<'static> {
        FetchPartition {
            partition: self.index,
            current_leader_epoch: self.current_leader_epoch,
            fetch_offset: self.fetch_offset,
            last_fetched_epoch: self.last_fetched_epoch,
            partition_max_bytes: self.max_bytes,
            ..Default::default()
        }
    }

    /// Records the partition's part of a response, and returns whether the client must be sent it.
    fn record(&mut self, data: &PartitionData<'_>) -> bool {
        let offsets = [data.high_watermark, data.last_stable_offset, data.log_start_offset];
        let is_unusual = data.error_code != 0 || data.diverging_epoch.epoch >= 0;
        let before = std::mem::replace(&mut self.sent, if is_unusual { [-1; 3] } else { offsets });
        is_unusual || before != offsets || !data.records.is_empty()
    }
}

impl Session {
    /// Updates or adds the partitions that `request` names, and then removes those that it forgets. Returns `false` if
    /// the session exceeds a limit, and must not be used any more.
    fn update(&mut self, request: &FetchRequest<'_>) -> bool {
        let count: usize = request.topics.iter().map(|topic| topic.partitions.len()).sum();
        if count > SESSION_PARTITIONS_MAX || request.topics.iter().any(|topic| topic.topic.len() > NAME_BYTES_MAX) {
            return false;
        }
        // Each named partition has a flag that says whether the session has it already.
        let mut named: HashMap<TopicKey, HashMap<i32, _>> = HashMap::new();
        let key_of = |topic: &FetchTopic<'_>| (Arc::from(&*topic.topic), topic.topic_id);
        for topic in &request.topics {
            let partitions = topic.partitions.iter().map(|asked| (asked.partition, (asked, false)));
            named.entry(key_of(topic)).or_default().extend(partitions);
        }
        for cached in &mut self.partitions {
            if let Some((asked, is_known)) = named.get_mut(&cached.topic).and_then(|it| it.get_mut(&cached.index)) {
                (*cached, *is_known) = (CachedPartition::new(cached.topic.clone(), asked, cached.sent), true);
            }
        }
        for topic in &request.topics {
            let Some((key, named)) = named.get_key_value(&key_of(topic)) else { continue };
            let new = topic.partitions.iter().filter(|asked| !named[&asked.partition].1);
            self.partitions.extend(new.map(|asked| CachedPartition::new(key.clone(), asked, [-1; 3])));
        }
        if !is_full(request) && !request.forgotten_topics_data.is_empty() {
            let mut forgotten: HashMap<TopicKey, HashSet<i32>> = HashMap::new();
            for topic in &request.forgotten_topics_data {
                forgotten.entry((Arc::from(&*topic.topic), topic.topic_id)).or_default().extend(&topic.partitions);
            }
            self.partitions.retain(|it| !forgotten.get(&it.topic).is_some_and(|gone| gone.contains(&it.index)));
            self.partitions.shrink_to(2 * self.partitions.len());
        }
        self.partitions.len() <= SESSION_PARTITIONS_MAX
    }

    /// Returns the topics of the full request that the session stands for.
    fn topics(&self) -> Vec<FetchTopic<'static>> {
        let topic = |run: &[CachedPartition]| FetchTopic {
            topic: Cow::Owned(run[0].topic.0.to_string()),
            topic_id: run[0].topic.1,
            partitions: run.iter().map(CachedPartition::request).collect(),
            ..Default::default()
        };
        self.partitions.chunk_by(|one, next| one.topic == next.topic).map(topic).collect()
    }

    /// Records a response, and returns for each of its partitions whether the client must be sent it. Partitions with
    /// records move to the end, so that all get their turn when responses are full.
    fn record(&mut self, topics: &[FetchableTopicResponse<'_>]) -> Vec<bool> {
        let all = || topics.iter().flat_map(|topic| &topic.partitions);
        let is_news = self.partitions.iter_mut().zip(all()).map(|(cached, data)| cached.record(data)).collect();
        let mut has_records = all().map(|data| !data.records.is_empty());
        let served: Vec<_> = self.partitions.extract_if(.., |_| has_records.next() == Some(true)).collect();
        self.partitions.extend(served);
        is_news
    }
}

/// The sessions of all listeners of a broker, by ID. Lock order: a session's lock, then this one.
#[derive(Default)]
struct SessionCache(Mutex<SortedMap<i32, Entry>>);

struct Entry {
    session: Arc<Mutex<Session>>,
    /// The creator of the session. For anybody else it does not exist.
    principal: Option<Principal>,
    /// The connection that last used the session.
    connection: Weak<ConnectionState>,
    partitions: usize,
    created: Duration,
    last_used: Duration,
}

impl Entry {
    fn is_owned_by(&self, context: &RequestContext) -> bool {
        self.principal.as_ref() == context.caller().principal()
    }
}

impl SessionCache {
    fn find(&self, context: &RequestContext, id: i32) -> Option<Arc<Mutex<Session>>> {
        self.0.lock().get(&id).filter(|entry| entry.is_owned_by(context)).map(|entry| Arc::clone(&entry.session))
    }

    fn remove(&self, context: &RequestContext, id: i32) {
        let mut entries = self.0.lock();
        if entries.get(&id).is_some_and(|entry| entry.is_owned_by(context)) {
            entries.remove(&id);
        }
    }

    /// Adds a session and returns its ID, or `None` if there is no room.
    fn insert(&self, context: &RequestContext, session: Session) -> Option<i32> {
        let (now, partitions) = (context.clock().uptime(), session.partitions.len());
        let random = context.registry().context().fs.random();
        let mut entries = self.0.lock();
        make_room(&mut entries, now, partitions).then_some(())?;
        // A random ID is unlikely to be one that a client has from before a restart.
        let first = i32::try_from(random >> 33).unwrap_or(1).max(1);
        let id = (first..=i32::MAX).chain(1..first).find(|id| !entries.contains_key(id))?;
        let (principal, connection) = (context.caller().principal().cloned(), context.connection());
        let session = Arc::new(Mutex::new(session));
        entries.insert(id, Entry { session, principal, connection, partitions, created: now, last_used: now });
        Some(id)
    }

    /// Records that a session was used, and now has `partitions`. Returns `false` if it is gone or has no room to grow.
    fn touch(&self, context: &RequestContext, id: i32, partitions: usize) -> bool {
        let (now, mut entries) = (context.clock().uptime(), self.0.lock());
        let Some(entry) = entries.remove(&id) else { return false };
        let has_room = partitions <= entry.partitions || make_room(&mut entries, now, partitions);
        if has_room {
            entries.insert(id, Entry { connection: context.connection(), partitions, last_used: now, ..entry });
        }
        has_room
    }
}

/// Evicts sessions until there is room for one with `partitions`. Evicts none, and returns `false`, if that is not
/// possible.
///
/// Sessions that are idle or have lost their connection go first. Then the smallest go, if they are no longer new and
/// smaller than the new one. Sessions that are in use therefore cannot keep evicting each other.
fn make_room(entries: &mut SortedMap<i32, Entry>, now: Duration, partitions: usize) -> bool {
    let (mut count, mut total) = (entries.len(), entries.values().map(|entry| entry.partitions).sum::<usize>());
    let fits = |count: usize, total: usize| count < SESSIONS_MAX && total + partitions <= PARTITIONS_MAX;
    if fits(count, total) {
        return true;
    }
    let is_old = |since: Duration| now.saturating_sub(since) > EVICTION_AGE;
    let rank = |(id, entry): (&i32, &Entry)| {
        let is_stale = is_old(entry.last_used) || entry.connection.strong_count() == 0;
        let is_outranked = is_old(entry.created) && entry.partitions < partitions;
        (is_stale || is_outranked).then_some((!is_stale, entry.partitions, *id))
    };
    let mut candidates: Vec<_> = entries.iter().filter_map(rank).collect();
    candidates.compact_sort();
    let last = candidates.iter().position(|(_, size, _)| {
        (count, total) = (count - 1, total - size);
        fits(count, total)
    });
    let Some(last) = last else { return false };
    candidates[..=last].iter().for_each(|(_, _, id)| _ = entries.remove(id));
    true
}
