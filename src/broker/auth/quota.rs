//! Quotas: per-second rate limits, and the throttle time of callers that exceed them.
//!
//! An operation that exceeds the quota is admitted, and later operations are throttled until the excess is paid off.
//! Otherwise a record larger than one second's quota could never be sent. A [`RateLimiter`] stores the time at which
//! its usage is paid off, and admits nothing before that time. An idle caller can burst up to one second's quota.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::principal::Principal;
use crate::common::config::OnThrottle;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::{Clock, ClockObserver, Deadline};
use crate::platform::timer::Timed;
use crate::ring::Notify;

/// Per-second rate limits. `None` means unlimited, and a limit of 0 rejects everything.
///
/// After an idle period, a client may send a burst of one second's quota. A request that exceeds the quota still
/// succeeds, and the client is then throttled until it has paid off the excess. A record larger than the quota is
/// therefore slow, but not rejected. In a cluster, each node enforces a quota separately.
///
/// - An in-process producer blocks (backpressure), or gets the record back with
///   [`Error::Throttled`]. Choose with [`on_throttle`](crate::ProducerBuilder::on_throttle).
/// - An in-process consumer's polls return no records until the throttle time has passed.
/// - A queue's takes return no jobs until then. The jobs count against the fetch quota, unless the application itself takes
///   them in the broker's process.
/// - A Kafka client gets `throttle_time_ms` in the response, and the broker does not read from the connection for that
///   long. A throttled fetch returns no records.
///
/// Kafka's admin clients use the keys `producer_byte_rate`, `consumer_byte_rate` and `request_rate`. The last is in
/// requests per second, and replaces Kafka's `request_percentage`. That key and the entity type `topic` are Headwater
/// extensions, which `kafka-configs` does not accept.
///
/// ```
/// use headwater::{Broker, Principal, Quota, QuotaEntity};
/// # let broker = Broker::in_memory()?;
/// let slow = Quota { produce_bytes: Some(1 << 20), ..Quota::default() };
/// broker.quotas().set(QuotaEntity::Principal(Some(Principal::user("import"))), slow)?;
/// # Ok::<(), headwater::Error>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Quota {
    /// Limit on produced bytes per second, measured as encoded records.
    #[doc(alias = "producer_byte_rate")]
    pub produce_bytes: Option<u64>,
    /// Limit on fetched bytes per second, measured as whole batches.
    #[doc(alias = "consumer_byte_rate")]
    pub fetch_bytes: Option<u64>,
    /// Limit on Kafka requests of any type per second. In-process calls do not count. Must be at least 1.
    pub requests: Option<u64>,
}

/// The principal, client ID or topic to which a [`Quota`] applies. `None` sets a default, which applies separately to
/// each entity that has no quota of its own.
///
/// For a client, the most specific quota that sets a limit applies, in Kafka's order: the named principal (with the
/// named client ID, the default client ID, then alone), the default principal (in the same three forms), the named
/// client ID, and the default client ID. A topic's quota applies in addition, even to the application itself, which has
/// no principal. In-process callers have an empty client ID.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[doc(alias = "ClientQuotaEntity")]
pub enum QuotaEntity {
    /// All traffic of a principal, across its connections and handles.
    Principal(Option<Principal>),
    /// All clients with this client ID.
    Client(Option<String>),
    /// All clients that have both this principal and this client ID.
    PrincipalClient(Option<Principal>, Option<String>),
    /// All traffic of a topic, from any caller.
    Topic(Option<TopicName>),
}

impl fmt::Display for QuotaEntity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let principal = |who: &Option<Principal>| who.as_ref().map_or("every principal".into(), Principal::to_string);
        let client = |name: &Option<String>| match name {
            Some(name) => format!("client {name:?}"),
            None => "every client".into(),
        };
        match self {
            Self::Principal(who) => f.write_str(&principal(who)),
            Self::Client(name) => f.write_str(&client(name)),
            Self::PrincipalClient(who, name) => write!(f, "{} of {}", client(name), principal(who)),
            Self::Topic(Some(name)) => write!(f, "topic {name}"),
            Self::Topic(None) => f.write_str("every topic"),
        }
    }
}

/// The quantity that a quota limits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum QuotaType {
    Produce,
    Fetch,
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    Requests,
}

impl QuotaType {
    fn of(self, quota: &Quota) -> Option<u64> {
        match self {
            Self::Produce => quota.produce_bytes,
            Self::Fetch => quota.fetch_bytes,
            Self::Requests => quota.requests,
        }
    }

    fn display_name(self) -> &'static str {
        match self {
            Self::Produce => "bytes sent",
            Self::Fetch => "bytes read",
            Self::Requests => "requests",
        }
    }
}

/// A broker's quotas and the current usage of each.
#[derive(Debug)]
pub(crate) struct QuotaManager {
    clock: Clock,
    /// Number of quota changes so far. It is 0 if no quota was ever set.
    version: AtomicU64,
    /// The quotas and rate limiters. A thread that holds this lock must not take another lock or do I/O.
    state: Mutex<State>,
    /// Notified when throttled callers should check again whether they can continue.
    wakeup: Notify,
}

#[derive(Debug, Default)]
struct State {
    quotas: SortedMap<QuotaEntity, Quota>,
    buckets: HashMap<(QuotaType, QuotaEntity), Arc<RateLimiter>>,
    /// Size of `buckets` at which the rate limiters that are neither in use nor throttling are removed.
    buckets_max: usize,
}

/// Number of rate limiters that can always be added between two removals of unused ones. The next removal runs when
/// their number reaches twice the number that survived the last one, plus this constant.
const CLEANUP_HEADROOM: usize = 1024;

impl QuotaManager {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { clock, version: AtomicU64::new(0), state: Mutex::default(), wakeup: Notify::new() }
    }

    /// Returns whether a quota has ever been set.
    pub(crate) fn is_on(&self) -> bool {
        self.version() != 0
    }

    pub(crate) fn version(&self) -> u64 {
        // Relaxed: a thread that sees the new version then reads the quotas under the lock that the writer held.
        self.version.load(Ordering::Relaxed)
    }

    /// Returns the notifier that wakes throttled callers when quotas change, a manual clock advances or the broker
    /// closes.
    pub(crate) fn wakeup(&self) -> &Notify {
        &self.wakeup
    }

    /// Changes the quotas atomically, resets all usage and wakes throttled callers.
    pub(crate) fn change(&self, change: impl FnOnce(&mut SortedMap<QuotaEntity, Quota>)) {
        {
            let mut state = self.state.lock();
            change(&mut state.quotas);
            state.buckets.clear();
            // Relaxed: readers of the quotas synchronize through the lock, which is held here.
            self.version.fetch_add(1, Ordering::Relaxed);
        }
        self.wakeup.notify_all();
    }

    /// Calls `look` with the quotas, under the lock.
    pub(crate) fn with_quotas<R>(&self, look: impl FnOnce(&SortedMap<QuotaEntity, Quota>) -> R) -> R {
        look(&self.state.lock().quotas)
    }

    /// Returns the current time for rate limiting: the clock's uptime plus one second (`BURST`). The extra second lets
    /// a client use a full second's quota at once right after startup.
    fn now(&self) -> Duration {
        self.clock.uptime().saturating_add(BURST)
    }
}

/// Wakes all throttled tasks when the earliest delay ends. A task that is still throttled must set the timer again.
impl Timed for QuotaManager {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        self.wakeup.notify_all();
        None
    }
}

impl ClockObserver for QuotaManager {
    fn on_advance(&self) {
        self.wakeup.notify_all();
    }
}

impl State {
    /// Returns up to two rate limiters for the quota type `measure`: one for the most specific quota of the client
    /// `payer`, and one for the quota of `topic`.
    fn buckets(
        &mut self,
        measure: QuotaType,
        payer: Option<&QuotaKey>,
        topic: Option<&TopicName>,
        now: Duration,
    ) -> Vec<Arc<RateLimiter>> {
        let who = payer.and_then(|payer| self.first(measure, payer.candidates()));
        let topic = topic.and_then(|topic| {
            let own = QuotaEntity::Topic(Some(topic.clone()));
            self.first(measure, [(own.clone(), own.clone()), (QuotaEntity::Topic(None), own)])
        });
        who.into_iter().chain(topic).map(|(pays, per_second)| self.bucket(measure, pays, per_second, now)).collect()
    }

    /// Finds the first of `candidates` that has a quota of type `measure`. Returns the entity to charge and the
    /// per-second limit.
    ///
    /// In each candidate pair, the first entity selects the quota and the second is charged for the usage. They differ
    /// for a default quota, which is charged to each client or topic separately.
    fn first(
        &self,
        measure: QuotaType,
        candidates: impl IntoIterator<Item = (QuotaEntity, QuotaEntity)>,
    ) -> Option<(QuotaEntity, u64)> {
        candidates.into_iter().find_map(|(quota, pays)| Some((pays, measure.of(self.quotas.get(&quota)?)?)))
    }

    fn bucket(&mut self, measure: QuotaType, pays: QuotaEntity, per_second: u64, now: Duration) -> Arc<RateLimiter> {
        if self.buckets.len() >= self.buckets_max {
            // Keep limiters that are still throttling, so that a client cannot reset its usage by reconnecting.
            self.buckets.retain(|_, bucket| Arc::strong_count(bucket) > 1 || !bucket.left(now).is_zero());
            self.buckets_max = 2 * self.buckets.len() + CLEANUP_HEADROOM;
        }
        let new =
            || Arc::new(RateLimiter { pays: pays.clone(), measure, per_second, throttled_until: AtomicU64::new(0) });
        Arc::clone(self.buckets.entry((measure, pays.clone())).or_insert_with(new))
    }
}

/// The principal and client ID to which usage is charged.
#[derive(Clone, Debug)]
pub(crate) struct QuotaKey {
    pub(crate) principal: Principal,
    pub(crate) client: Arc<str>,
}

impl QuotaKey {
    /// Returns the quota entities that can apply to this client, in Kafka's order of precedence. Each is paired with
    /// the entity to charge if it applies.
    fn candidates(&self) -> [(QuotaEntity, QuotaEntity); 8] {
        use QuotaEntity::{Client, Principal, PrincipalClient};
        let (who, name) = (Some(self.principal.clone()), Some(self.client.to_string()));
        let both = PrincipalClient(who.clone(), name.clone());
        let (principal, client) = (Principal(who.clone()), Client(name.clone()));
        [
            (both.clone(), both.clone()),
            (PrincipalClient(who, None), both.clone()),
            (principal.clone(), principal.clone()),
            (PrincipalClient(None, name), both.clone()),
            (PrincipalClient(None, None), both),
            (Principal(None), principal),
            (client.clone(), client.clone()),
            (Client(None), client),
        ]
    }
}

/// Tracks how much of one quota, such as produced bytes per second, a principal, client ID or topic has used.
#[derive(Debug)]
struct RateLimiter {
    pays: QuotaEntity,
    measure: QuotaType,
    per_second: u64,
    /// Time at which throttling ends, in nanoseconds on the time scale of `QuotaManager::now`.
    throttled_until: AtomicU64,
}

/// Burst allowance: an idle caller can use this much time's worth of quota at once.
const BURST: Duration = Duration::from_secs(1);

impl RateLimiter {
    /// Returns how long after `now` this rate limiter keeps throttling, or zero if it admits traffic.
    fn left(&self, now: Duration) -> Duration {
        // Relaxed: the value publishes no other data.
        Duration::from_nanos(self.throttled_until.load(Ordering::Relaxed)).saturating_sub(now)
    }

    fn charge(&self, amount: u64, now: Duration) {
        let cost = u128::from(amount) * 1_000_000_000 / u128::from(self.per_second.max(1));
        let cost = u64::try_from(cost).unwrap_or(u64::MAX);
        let idle_since = u64::try_from(now.saturating_sub(BURST).as_nanos()).unwrap_or(u64::MAX);
        let charged = |good_at: u64| Some(good_at.max(idle_since).saturating_add(cost));
        // Relaxed, twice: the value publishes no other data.
        let _ = self.throttled_until.fetch_update(Ordering::Relaxed, Ordering::Relaxed, charged);
    }
}

/// Charges one caller's traffic to its quotas and computes its throttle time. If no quota was ever set, a check costs
/// one atomic load.
#[derive(Clone, Debug)]
pub(crate) struct Meter {
    limiter: Arc<QuotaManager>,
    measure: QuotaType,
    /// The principal and client ID whose quota is charged, or `None` for the application that embeds the broker.
    payer: Option<QuotaKey>,
    topic: Option<TopicName>,
    /// The number of quota changes that had been made when `buckets` was looked up. Used to detect that `buckets` is
    /// outdated.
    seen: u64,
    buckets: Vec<Arc<RateLimiter>>,
}

impl Meter {
    pub(crate) fn new(
        limiter: &Arc<QuotaManager>,
        measure: QuotaType,
        payer: Option<QuotaKey>,
        topic: Option<TopicName>,
    ) -> Self {
        Self { limiter: Arc::clone(limiter), measure, payer, topic, seen: 0, buckets: Vec::new() }
    }

    /// Returns how long the client must wait before its quotas admit more traffic, which is usually zero. Looks up the
    /// applicable quotas again if any quota has changed.
    ///
    /// # Errors
    /// [`Error::NoQuota`] if a quota that applies is zero.
    pub(crate) fn throttle_time(&mut self) -> Result<Duration> {
        let version = self.limiter.version();
        if self.seen != version {
            let now = self.limiter.now();
            let mut state = self.limiter.state.lock();
            self.buckets = state.buckets(self.measure, self.payer.as_ref(), self.topic.as_ref(), now);
            self.seen = version;
        }
        if let Some(none) = self.buckets.iter().find(|bucket| bucket.per_second == 0) {
            return Err(Error::NoQuota { who: none.pays.to_string(), what: self.measure.display_name() });
        }
        Ok(self.slowest().map_or(Duration::ZERO, |(left, _)| left))
    }

    /// Returns the rate limiter that throttles this meter's client for the longest, with the remaining time. Returns
    /// `None` if no quota applies.
    fn slowest(&self) -> Option<(Duration, &RateLimiter)> {
        if self.buckets.is_empty() {
            return None;
        }
        let now = self.limiter.now();
        self.buckets.iter().map(|bucket| (bucket.left(now), &**bucket)).max_by_key(|(left, _)| *left)
    }

    /// Returns how long the client must still wait under the quotas that `throttle_time` last looked up, or zero if any
    /// quota has changed since then.
    pub(crate) fn cached_throttle_time(&self) -> Duration {
        let is_current = self.seen == self.limiter.version();
        self.slowest().filter(|_| is_current).map_or(Duration::ZERO, |(left, _)| left)
    }

    /// Returns the most that one response should carry under the quotas that `throttle_time` last looked up, so that the
    /// client is not throttled for much longer than ten seconds afterwards. That is the length of Kafka's quota window.
    #[allow(dead_code, reason = "only the Kafka listener limits its responses")]
    pub(crate) fn window_limit(&self) -> usize {
        const WINDOW_SECONDS: u64 = 10;
        let lowest = self.buckets.iter().map(|bucket| bucket.per_second).filter(|rate| *rate > 0).min();
        lowest.and_then(|rate| usize::try_from(rate.checked_mul(WINDOW_SECONDS)?).ok()).unwrap_or(usize::MAX)
    }

    /// Returns whether `throttle_time` last found any quota.
    pub(crate) fn has_quota(&self) -> bool {
        !self.buckets.is_empty()
    }

    /// Counts `amount` bytes or requests against the quotas that `throttle_time` last looked up.
    pub(crate) fn charge(&self, amount: usize) {
        if self.has_quota() {
            let now = self.limiter.now();
            self.buckets.iter().for_each(|bucket| bucket.charge(amount as u64, now));
        }
    }

    /// Blocks until the client is not throttled, then counts `amount` bytes or requests against its quotas.
    ///
    /// # Errors
    /// [`Error::Throttled`] instead of waiting if `on_throttle` is `Refuse`, [`Error::NoQuota`] if the quota is zero,
    /// and any error that `check_open` returns during the wait.
    #[inline]
    pub(crate) fn pass(
        &mut self,
        amount: impl FnOnce() -> usize,
        on_throttle: OnThrottle,
        check_open: impl Fn() -> Result<()>,
    ) -> Result<()> {
        if self.limiter.is_on() { self.wait_and_charge(amount, on_throttle, check_open) } else { Ok(()) }
    }

    #[inline(never)]
    fn wait_and_charge(
        &mut self,
        amount: impl FnOnce() -> usize,
        on_throttle: OnThrottle,
        check_open: impl Fn() -> Result<()>,
    ) -> Result<()> {
        loop {
            let left = self.throttle_time()?;
            if left.is_zero() {
                self.charge(amount());
                return Ok(());
            }
            if on_throttle == OnThrottle::Refuse {
                return Err(self.throttled());
            }
            check_open()?;
            let is_over = || self.cached_throttle_time().is_zero() || check_open().is_err();
            self.limiter.wakeup.wait(Deadline::after(left), || is_over().then_some(()));
        }
    }

    fn throttled(&self) -> Error {
        let (retry_after, bucket) = self.slowest().expect("a throttled meter has a rate limiter");
        let (who, what) = (bucket.pays.to_string(), bucket.measure.display_name());
        Error::Throttled { who, what, per_second: bucket.per_second, retry_after }
    }

    /// Returns the quota manager, whose notifier a throttled caller waits on.
    pub(crate) fn limiter(&self) -> &Arc<QuotaManager> {
        &self.limiter
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::types::Timestamp;

    fn limiter(quotas: &[(QuotaEntity, u64)]) -> (Clock, Arc<QuotaManager>) {
        let clock = Clock::manual(Timestamp(0));
        let limiter = Arc::new(QuotaManager::new(clock.clone()));
        let quota = |bytes: u64| Quota { produce_bytes: Some(bytes), ..Quota::default() };
        limiter.change(|all| all.extend(quotas.iter().map(|(entity, bytes)| (entity.clone(), quota(*bytes)))));
        (clock, limiter)
    }

    fn alice() -> Option<Principal> {
        Some(Principal::user("alice"))
    }

    fn meter(limiter: &Arc<QuotaManager>, who: &str, client: &str, topic: &str) -> Meter {
        let payer = QuotaKey { principal: Principal::user(who), client: client.into() };
        Meter::new(limiter, QuotaType::Produce, Some(payer), Some(TopicName::new(topic).expect("a good name")))
    }

    #[test]
    fn idle_caller_bursts_one_second_then_is_throttled() {
        let (clock, limiter) = limiter(&[(QuotaEntity::Principal(None), 100)]);
        let mut meter = meter(&limiter, "alice", "", "t");
        assert_eq!(meter.throttle_time().expect("the quota is not zero"), Duration::ZERO);
        meter.charge(100);
        assert_eq!(
            meter.throttle_time().expect("the quota is not zero"),
            Duration::ZERO,
            "one second's quota is not throttled"
        );
        meter.charge(250);
        assert_eq!(meter.throttle_time().expect("the quota is not zero"), Duration::from_millis(2500));
        clock.advance(Duration::from_secs(2));
        assert_eq!(meter.throttle_time().expect("the quota is not zero"), Duration::from_millis(500));
        clock.advance(Duration::from_secs(3600));
        meter.charge(200);
        assert_eq!(
            meter.throttle_time().expect("the quota is not zero"),
            Duration::from_secs(1),
            "the burst is capped at one second"
        );
    }

    #[test]
    fn most_specific_client_quota_and_topic_quota_apply() {
        use QuotaEntity::{Client, Principal, PrincipalClient, Topic};
        let app = || Some("app".to_owned());
        // In order of increasing precedence: each entry overrides the earlier ones.
        let order = [
            Client(None),
            Client(app()),
            Principal(None),
            PrincipalClient(None, None),
            PrincipalClient(None, app()),
            Principal(alice()),
            PrincipalClient(alice(), None),
            PrincipalClient(alice(), app()),
        ];
        for known in 1..=order.len() {
            let quotas: Vec<_> = order[..known].iter().cloned().zip((1..).map(|rank| 1000 * rank)).collect();
            let (_, limiter) = limiter(&quotas);
            let mut meter = meter(&limiter, "alice", "app", "t");
            meter.throttle_time().expect("the quota is not zero");
            let per_second: Vec<u64> = meter.buckets.iter().map(|bucket| bucket.per_second).collect();
            assert_eq!(per_second, [1000 * known as u64], "with {}", order[known - 1]);
        }
        let (_, limiter) = limiter(&[(Principal(alice()), 5), (Topic(None), 7)]);
        let mut meter = meter(&limiter, "alice", "app", "t");
        meter.throttle_time().expect("the quota is not zero");
        assert_eq!(meter.buckets.len(), 2);
    }

    #[test]
    fn default_quota_applies_to_each_principal_separately() {
        let (_, limiter) = limiter(&[(QuotaEntity::Principal(None), 100)]);
        let [mut alice, mut again, mut bob] =
            [("alice", "a"), ("alice", "b"), ("bob", "a")].map(|(who, client)| meter(&limiter, who, client, "t"));
        alice.throttle_time().expect("the quota is not zero");
        alice.charge(1000);
        assert!(
            !again.throttle_time().expect("the quota is not zero").is_zero(),
            "a principal's clients share its quota"
        );
        assert!(bob.throttle_time().expect("the quota is not zero").is_zero());
        // A throttled client that reconnects is still throttled.
        drop(alice);
        limiter.state.lock().buckets_max = 0;
        assert!(!meter(&limiter, "alice", "c", "t").throttle_time().expect("the quota is not zero").is_zero());
    }

    #[test]
    fn zero_quota_rejects_until_it_is_removed() {
        let (_, limiter) = limiter(&[(QuotaEntity::Topic(None), 0)]);
        let mut meter = meter(&limiter, "alice", "", "t");
        let refused = meter.pass(|| 1, OnThrottle::Wait, || Ok(())).expect_err("the quota is zero");
        assert!(matches!(refused, Error::NoQuota { .. }), "{refused}");
        limiter.change(SortedMap::clear);
        meter.pass(|| 1, OnThrottle::Refuse, || Ok(())).expect("there is no quota any more");
    }

    #[test]
    fn throttled_call_returns_retry_after() {
        let (clock, limiter) = limiter(&[(QuotaEntity::Principal(alice()), 100)]);
        let mut meter = meter(&limiter, "alice", "", "t");
        meter.pass(|| 300, OnThrottle::Refuse, || Ok(())).expect("the first excess is admitted");
        let refused = meter.pass(|| 1, OnThrottle::Refuse, || Ok(())).expect_err("the caller is throttled");
        assert!(
            matches!(&refused, Error::Throttled { retry_after, per_second: 100, .. } if retry_after.as_secs() == 2),
            "{refused}"
        );
        clock.advance(Duration::from_secs(2));
        meter.pass(|| 1, OnThrottle::Refuse, || Ok(())).expect("the throttle time has passed");
    }

    #[test]
    fn throttled_wait_ends_on_quota_change_or_close() {
        let (_, limiter) = limiter(&[(QuotaEntity::Principal(alice()), 1)]);
        let mut meter = meter(&limiter, "alice", "", "t");
        meter.pass(|| 1_000_000, OnThrottle::Wait, || Ok(())).expect("let through");
        let closed = || Err(Error::Closed { what: "the broker" });
        assert!(meter.pass(|| 1, OnThrottle::Wait, closed).is_err_and(|error| error.is_closed()));
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| meter.pass(|| 1, OnThrottle::Wait, || Ok(())));
            limiter.change(SortedMap::clear);
            waiting.join().expect("it does not panic").expect("there is no quota any more");
        });
    }
}
