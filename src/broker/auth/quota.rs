//! Quotas: how much may pass in a second, and how long whoever had more has to wait.
//!
//! What is too much is let through and has to be made good: a record that is larger than what a second allows would
//! otherwise never pass. A [`Bucket`] is the moment at which everything that it let through is made good. While that
//! lies ahead nothing more passes; who was idle may have up to a second's worth at once.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::principal::Principal;
use crate::common::config::OnThrottle;
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::{Clock, Deadline, Watcher};
use crate::ring::Notify;

/// How much may pass in a second; what is `None` has no limit, and of what is 0 nothing passes.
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
    /// Bytes of records that are sent, as they are encoded.
    #[doc(alias = "producer_byte_rate")]
    pub produce_bytes: Option<u64>,
    /// Bytes of batches that are read.
    #[doc(alias = "consumer_byte_rate")]
    pub fetch_bytes: Option<u64>,
    /// Requests of Kafka clients, of whatever kind; calls in this process are none. At least 1.
    pub requests: Option<u64>,
}

/// Whom a [`Quota`] is for. `None` is each that has no quota of its own, and each for itself.
///
/// For a client the first that says something counts: its principal and its client id together, where the principal is
/// named before the client id is; then the principal; then the client id. What a topic may have counts besides, also
/// for the program itself, which has no principal. Callers in this process have an empty client id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[doc(alias = "ClientQuotaEntity")]
pub enum QuotaEntity {
    /// All that a principal does, over all its connections and handles.
    Principal(Option<Principal>),
    /// All clients that call themselves so.
    Client(Option<String>),
    /// All clients of a principal that call themselves so.
    PrincipalClient(Option<Principal>, Option<String>),
    /// All that is done with a topic, by whomever.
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

/// What is counted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Measure {
    Produce,
    Fetch,
    Requests,
}

impl Measure {
    fn of(self, quota: &Quota) -> Option<u64> {
        match self {
            Self::Produce => quota.produce_bytes,
            Self::Fetch => quota.fetch_bytes,
            Self::Requests => quota.requests,
        }
    }

    fn in_words(self) -> &'static str {
        match self {
            Self::Produce => "bytes sent",
            Self::Fetch => "bytes read",
            Self::Requests => "requests",
        }
    }
}

/// The quotas of a broker, and who has used up how much of theirs.
#[derive(Debug)]
pub(crate) struct Limiter {
    clock: Clock,
    /// How often the quotas were changed; 0 while there was never one.
    version: AtomicU64,
    /// Nothing else is done while it is locked.
    state: Mutex<State>,
    /// Whenever somebody who waits may go on.
    news: Notify,
}

#[derive(Debug, Default)]
struct State {
    quotas: BTreeMap<QuotaEntity, Quota>,
    buckets: HashMap<(Measure, QuotaEntity), Arc<Bucket>>,
    /// With so many buckets, those that nobody needs are let go.
    buckets_max: usize,
}

/// Buckets that are kept before anybody looks whether they are needed.
const BUCKETS_SPARE: usize = 1024;

impl Limiter {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { clock, version: AtomicU64::new(0), state: Mutex::default(), news: Notify::new() }
    }

    /// Whether there has ever been a quota.
    pub(crate) fn is_on(&self) -> bool {
        self.version() != 0
    }

    fn version(&self) -> u64 {
        // Relaxed: whoever sees the new number looks under the lock, under which it was written.
        self.version.load(Ordering::Relaxed)
    }

    /// News for those who wait: quotas were changed, or somebody's time may have come.
    pub(crate) fn news(&self) -> &Notify {
        &self.news
    }

    /// Changes the quotas, at once for everybody. What anybody had used up is forgotten.
    pub(crate) fn change(&self, change: impl FnOnce(&mut BTreeMap<QuotaEntity, Quota>)) {
        {
            let mut state = self.state.lock();
            change(&mut state.quotas);
            state.buckets.clear();
            // Relaxed: as in `version`.
            self.version.fetch_add(1, Ordering::Relaxed);
        }
        self.news.notify_all();
    }

    /// Looks at the quotas.
    pub(crate) fn with_quotas<R>(&self, look: impl FnOnce(&BTreeMap<QuotaEntity, Quota>) -> R) -> R {
        look(&self.state.lock().quotas)
    }

    /// So that a time before the start is one, too.
    fn now(&self) -> Duration {
        self.clock.uptime().saturating_add(BURST)
    }
}

impl Watcher for Limiter {
    fn moved(&self) {
        self.news.notify_all();
    }
}

impl State {
    /// What limits this: the first quota that says something about who does it, and that of the topic.
    fn buckets(
        &mut self,
        measure: Measure,
        payer: Option<&Payer>,
        topic: Option<&TopicName>,
        now: Duration,
    ) -> Vec<Arc<Bucket>> {
        let who = payer.and_then(|payer| self.first(measure, payer.candidates()));
        let topic = topic.and_then(|topic| {
            let own = QuotaEntity::Topic(Some(topic.clone()));
            self.first(measure, [(own.clone(), own.clone()), (QuotaEntity::Topic(None), own)])
        });
        who.into_iter().chain(topic).map(|(pays, per_second)| self.bucket(measure, pays, per_second, now)).collect()
    }

    /// Who pays, and how much it may have: `candidates` are the quotas that may say so, each with who pays then.
    fn first(
        &self,
        measure: Measure,
        candidates: impl IntoIterator<Item = (QuotaEntity, QuotaEntity)>,
    ) -> Option<(QuotaEntity, u64)> {
        candidates.into_iter().find_map(|(quota, pays)| Some((pays, measure.of(self.quotas.get(&quota)?)?)))
    }

    fn bucket(&mut self, measure: Measure, pays: QuotaEntity, per_second: u64, now: Duration) -> Arc<Bucket> {
        if self.buckets.len() >= self.buckets_max {
            // What somebody has used up is not to be had anew by going and coming back.
            self.buckets.retain(|_, bucket| Arc::strong_count(bucket) > 1 || !bucket.left(now).is_zero());
            self.buckets_max = 2 * self.buckets.len() + BUCKETS_SPARE;
        }
        let new = || Arc::new(Bucket { pays: pays.clone(), measure, per_second, good_at: AtomicU64::new(0) });
        Arc::clone(self.buckets.entry((measure, pays.clone())).or_insert_with(new))
    }
}

/// Who uses something up.
#[derive(Clone, Debug)]
pub(crate) struct Payer {
    pub(crate) principal: Principal,
    pub(crate) client: Arc<str>,
}

impl Payer {
    /// The quotas that may be for it, in the order in which they count, as in Kafka, each with who pays then.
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

/// What one of those who pay has used up of one measure.
#[derive(Debug)]
struct Bucket {
    pays: QuotaEntity,
    measure: Measure,
    per_second: u64,
    /// When all that passed is made good, in ns of the limiter's clock.
    good_at: AtomicU64,
}

/// What whoever was idle may have at once: as much as passes in this time.
const BURST: Duration = Duration::from_secs(1);

impl Bucket {
    /// How long nothing passes.
    fn left(&self, now: Duration) -> Duration {
        // Relaxed: a sum orders nothing but itself.
        Duration::from_nanos(self.good_at.load(Ordering::Relaxed)).saturating_sub(now)
    }

    fn charge(&self, amount: u64, now: Duration) {
        let cost = u128::from(amount) * 1_000_000_000 / u128::from(self.per_second.max(1));
        let cost = u64::try_from(cost).unwrap_or(u64::MAX);
        let idle_since = u64::try_from(now.saturating_sub(BURST).as_nanos()).unwrap_or(u64::MAX);
        let charged = |good_at: u64| Some(good_at.max(idle_since).saturating_add(cost));
        // Relaxed, twice: as in `left`.
        let _ = self.good_at.fetch_update(Ordering::Relaxed, Ordering::Relaxed, charged);
    }
}

/// Counts what somebody sends or reads, and says when they may go on. Where there has never been a quota it costs one
/// load.
#[derive(Clone, Debug)]
pub(crate) struct Meter {
    limiter: Arc<Limiter>,
    measure: Measure,
    /// `None` for the program itself.
    payer: Option<Payer>,
    topic: Option<TopicName>,
    /// The limiter's version when the buckets were looked up.
    seen: u64,
    buckets: Vec<Arc<Bucket>>,
}

impl Meter {
    pub(crate) fn new(
        limiter: &Arc<Limiter>,
        measure: Measure,
        payer: Option<Payer>,
        topic: Option<TopicName>,
    ) -> Self {
        Self { limiter: Arc::clone(limiter), measure, payer, topic, seen: 0, buckets: Vec::new() }
    }

    /// How long nothing may pass: no time at all, mostly.
    ///
    /// # Errors
    /// [`Error::NoQuota`] if nothing ever may.
    pub(crate) fn left(&mut self) -> Result<Duration> {
        let version = self.limiter.version();
        if self.seen != version {
            let now = self.limiter.now();
            let mut state = self.limiter.state.lock();
            self.buckets = state.buckets(self.measure, self.payer.as_ref(), self.topic.as_ref(), now);
            self.seen = version;
        }
        if let Some(none) = self.buckets.iter().find(|bucket| bucket.per_second == 0) {
            return Err(Error::NoQuota { who: none.pays.to_string(), what: self.measure.in_words() });
        }
        Ok(self.slowest().map_or(Duration::ZERO, |(left, _)| left))
    }

    /// The bucket that takes longest to be made good.
    fn slowest(&self) -> Option<(Duration, &Bucket)> {
        if self.buckets.is_empty() {
            return None;
        }
        let now = self.limiter.now();
        self.buckets.iter().map(|bucket| (bucket.left(now), &**bucket)).max_by_key(|(left, _)| *left)
    }

    /// How long nothing may pass, as far as this has looked: no time where the quotas have changed since.
    pub(crate) fn left_as_seen(&self) -> Duration {
        let is_current = self.seen == self.limiter.version();
        self.slowest().filter(|_| is_current).map_or(Duration::ZERO, |(left, _)| left)
    }

    /// Counts something that passes.
    pub(crate) fn charge(&self, amount: usize) {
        if !self.buckets.is_empty() {
            let now = self.limiter.now();
            self.buckets.iter().for_each(|bucket| bucket.charge(amount as u64, now));
        }
    }

    /// Counts something that is to pass, as soon as it may.
    ///
    /// # Errors
    /// [`Error::Throttled`] for those who do not wait, [`Error::NoQuota`], and what `check_open` says while this waits.
    pub(crate) fn pass(
        &mut self,
        amount: impl FnOnce() -> usize,
        on_throttle: OnThrottle,
        check_open: impl Fn() -> Result<()>,
    ) -> Result<()> {
        if !self.limiter.is_on() {
            return Ok(());
        }
        loop {
            let left = self.left()?;
            if left.is_zero() {
                self.charge(amount());
                return Ok(());
            }
            if on_throttle == OnThrottle::Refuse {
                return Err(self.throttled());
            }
            check_open()?;
            let is_over = || self.left_as_seen().is_zero() || check_open().is_err();
            self.limiter.news.wait(Deadline::after(left), || is_over().then_some(()));
        }
    }

    fn throttled(&self) -> Error {
        let (retry_after, bucket) = self.slowest().expect("only a bucket makes anybody wait");
        let (who, what) = (bucket.pays.to_string(), bucket.measure.in_words());
        Error::Throttled { who, what, per_second: bucket.per_second, retry_after }
    }

    /// Whose news to listen to while nothing may pass.
    pub(crate) fn limiter(&self) -> &Arc<Limiter> {
        &self.limiter
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::types::Timestamp;

    fn limiter(quotas: &[(QuotaEntity, u64)]) -> (Clock, Arc<Limiter>) {
        let clock = Clock::manual(Timestamp(0));
        let limiter = Arc::new(Limiter::new(clock.clone()));
        let quota = |bytes: u64| Quota { produce_bytes: Some(bytes), ..Quota::default() };
        limiter.change(|all| all.extend(quotas.iter().map(|(entity, bytes)| (entity.clone(), quota(*bytes)))));
        (clock, limiter)
    }

    fn alice() -> Option<Principal> {
        Some(Principal::user("alice"))
    }

    fn meter(limiter: &Arc<Limiter>, who: &str, client: &str, topic: &str) -> Meter {
        let payer = Payer { principal: Principal::user(who), client: client.into() };
        Meter::new(limiter, Measure::Produce, Some(payer), Some(TopicName::new(topic).expect("a good name")))
    }

    #[test]
    fn who_was_idle_has_a_second_s_worth_and_then_waits_for_what_was_too_much() {
        let (clock, limiter) = limiter(&[(QuotaEntity::Principal(None), 100)]);
        let mut meter = meter(&limiter, "alice", "", "t");
        assert_eq!(meter.left().expect("some pass"), Duration::ZERO);
        meter.charge(100);
        assert_eq!(meter.left().expect("some pass"), Duration::ZERO, "what a second allows");
        meter.charge(250);
        assert_eq!(meter.left().expect("some pass"), Duration::from_millis(2500));
        clock.advance(Duration::from_secs(2));
        assert_eq!(meter.left().expect("some pass"), Duration::from_millis(500));
        clock.advance(Duration::from_secs(3600));
        meter.charge(200);
        assert_eq!(meter.left().expect("some pass"), Duration::from_secs(1), "an hour saves up no more than a second");
    }

    #[test]
    fn the_first_quota_that_says_something_counts_and_a_topic_s_besides() {
        use QuotaEntity::{Client, Principal, PrincipalClient, Topic};
        let app = || Some("app".to_owned());
        // From the last that counts to the first: each new one takes the place of those before.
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
            meter.left().expect("some pass");
            let per_second: Vec<u64> = meter.buckets.iter().map(|bucket| bucket.per_second).collect();
            assert_eq!(per_second, [1000 * known as u64], "with {}", order[known - 1]);
        }
        let (_, limiter) = limiter(&[(Principal(alice()), 5), (Topic(None), 7)]);
        let mut meter = meter(&limiter, "alice", "app", "t");
        meter.left().expect("some pass");
        assert_eq!(meter.buckets.len(), 2);
    }

    #[test]
    fn a_quota_for_everybody_is_one_for_each() {
        let (_, limiter) = limiter(&[(QuotaEntity::Principal(None), 100)]);
        let [mut alice, mut again, mut bob] =
            [("alice", "a"), ("alice", "b"), ("bob", "a")].map(|(who, client)| meter(&limiter, who, client, "t"));
        alice.left().expect("some pass");
        alice.charge(1000);
        assert!(!again.left().expect("some pass").is_zero(), "over all her clients");
        assert!(bob.left().expect("some pass").is_zero());
        // In the field: whoever is throttled connects anew.
        drop(alice);
        limiter.state.lock().buckets_max = 0;
        assert!(!meter(&limiter, "alice", "c", "t").left().expect("some pass").is_zero());
    }

    #[test]
    fn nothing_passes_of_a_quota_of_zero_and_a_change_counts_at_once() {
        let (_, limiter) = limiter(&[(QuotaEntity::Topic(None), 0)]);
        let mut meter = meter(&limiter, "alice", "", "t");
        let refused = meter.pass(|| 1, OnThrottle::Wait, || Ok(())).expect_err("it would never pass");
        assert!(matches!(refused, Error::NoQuota { .. }), "{refused}");
        limiter.change(BTreeMap::clear);
        meter.pass(|| 1, OnThrottle::Refuse, || Ok(())).expect("there is no quota any more");
    }

    #[test]
    fn who_does_not_wait_is_told_when_to_come_back() {
        let (clock, limiter) = limiter(&[(QuotaEntity::Principal(alice()), 100)]);
        let mut meter = meter(&limiter, "alice", "", "t");
        meter.pass(|| 300, OnThrottle::Refuse, || Ok(())).expect("too much, and let through");
        let refused = meter.pass(|| 1, OnThrottle::Refuse, || Ok(())).expect_err("now it is to be made good");
        assert!(
            matches!(&refused, Error::Throttled { retry_after, per_second: 100, .. } if retry_after.as_secs() == 2),
            "{refused}"
        );
        clock.advance(Duration::from_secs(2));
        meter.pass(|| 1, OnThrottle::Refuse, || Ok(())).expect("it was made good");
    }

    #[test]
    fn who_waits_goes_on_when_the_quota_is_raised_and_hears_of_an_end() {
        let (_, limiter) = limiter(&[(QuotaEntity::Principal(alice()), 1)]);
        let mut meter = meter(&limiter, "alice", "", "t");
        meter.pass(|| 1_000_000, OnThrottle::Wait, || Ok(())).expect("let through");
        let closed = || Err(Error::Closed { what: "the broker" });
        assert!(meter.pass(|| 1, OnThrottle::Wait, closed).is_err_and(|error| error.is_closed()));
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| meter.pass(|| 1, OnThrottle::Wait, || Ok(())));
            limiter.change(BTreeMap::clear);
            waiting.join().expect("it does not panic").expect("there is no quota any more");
        });
    }
}
