//! A consumer's place in a group that another host coordinates: what it has to say, and what there is to hear.
//!
//! The consumer takes and leaves it here, and waits for nobody but where it commits. A [`Carrier`] brings it to the
//! coordinator and back, and says with it whether the consumer is alive: whoever neither polls nor waits for records is
//! silent, and evicted in time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::{Arc, OnceLock};

use crate::broker::group::member::{JoinSpec, MemberId};
use crate::broker::group::offsets::Commit;
use crate::broker::group::remote::admin_messages::{Findings, Inquiry};
use crate::broker::group::remote::member_messages::{Answer, Call};
use crate::broker::group::remote::member_messages::{Arrival, Errand, Granted};
use crate::broker::group::state_machine::Heartbeat;
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicId};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// Carries what members have to say to whoever coordinates their groups.
pub(crate) trait Carrier: Send + Sync + fmt::Debug {
    /// Sees to a post until its consumer has left it, or it has ended.
    fn carry(&self, post: Arc<Post>);

    /// Has whoever coordinates look into something, and waits for it.
    ///
    /// # Errors
    /// Why that is refused, or that nobody coordinates.
    fn ask(&self, inquiry: Inquiry) -> Result<Findings>;
}

/// The consumer's end. When it is dropped the member leaves.
#[derive(Debug)]
pub(crate) struct Away(Arc<Post>);

/// What the two ends share.
#[derive(Debug)]
pub(crate) struct Post {
    pub(crate) group: String,
    pub(crate) spec: JoinSpec,
    pub(crate) arrival: Arrival,
    /// Rises with what there is to hear.
    version: AtomicU64,
    /// For the consumer: there is something to hear.
    news: Notify,
    /// For the carrier: there is something to say.
    calls: Notify,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    standing: Standing,
    generation: u32,
    assigned: Vec<TopicIdPartition>,
    revoke: Vec<TopicIdPartition>,
    /// What is known of the partitions that are the member's.
    granted: BTreeMap<TopicIdPartition, Granted>,
    /// The last answer.
    heard: u64,
    /// Those that the coordinator has not done, as far as is known.
    errands: VecDeque<Errand>,
    /// The number of the first of them.
    first: u64,
    /// Who waits for a commit, by the errand's number.
    commits: BTreeMap<u64, Arc<Outcome>>,
    has_polled: bool,
    /// How many waits for records there are.
    waits: usize,
    /// The coordinator was told last that the consumer does not poll.
    is_silent: bool,
    has_left: bool,
}

#[derive(Debug)]
enum Standing {
    Joining,
    Member(MemberId),
    /// It is none any more, or never was.
    Ended(Error),
}

/// What came of a commit.
#[derive(Debug)]
pub(crate) struct Outcome {
    known: OnceLock<Result<()>>,
    news: Notify,
}

impl Outcome {
    fn tell(&self, outcome: Result<()>) {
        // Told twice if an answer was lost, and then the same.
        let _ = self.known.set(outcome);
        self.news.notify_all();
    }

    /// Waits for it as a thread.
    ///
    /// # Errors
    /// Why it was not done; with [`Error::Evicted`] it may have been, where the coordinator was lost.
    pub(crate) fn wait(&self) -> Result<()> {
        self.news.wait(Deadline::never(), || self.known.get().cloned()).expect("there is no deadline")
    }

    /// Waits for it as a task.
    ///
    /// # Errors
    /// As [`wait`](Self::wait).
    pub(crate) async fn until(&self) -> Result<()> {
        self.news.until(|| self.known.get().cloned()).await
    }
}

impl Away {
    /// A place that is still to be taken, by a carrier.
    pub(crate) fn new(group: &str, spec: JoinSpec, arrival: Arrival, carrier: &dyn Carrier) -> Self {
        let state = State {
            standing: Standing::Joining,
            generation: 0,
            assigned: Vec::new(),
            revoke: Vec::new(),
            granted: BTreeMap::new(),
            heard: 0,
            errands: VecDeque::new(),
            first: 0,
            commits: BTreeMap::new(),
            has_polled: true,
            waits: 0,
            is_silent: false,
            has_left: false,
        };
        let (version, news, calls) = (AtomicU64::new(0), Notify::new(), Notify::new());
        let post = Post { group: group.into(), spec, arrival, version, news, calls, state: Mutex::new(state) };
        let this = Self(Arc::new(post));
        carrier.carry(Arc::clone(&this.0));
        this
    }

    /// Waits until it is a member and knows what it has.
    ///
    /// # Errors
    /// Why it never will be one.
    pub(crate) fn wait_joined(&self) -> Result<()> {
        let joined = || match &self.0.state.lock().standing {
            Standing::Joining => None,
            Standing::Member(_) => Some(Ok(())),
            Standing::Ended(error) => Some(Err(error.clone())),
        };
        self.0.news.wait(Deadline::never(), joined).expect("there is no deadline")
    }

    /// The group's name.
    pub(crate) fn group(&self) -> &str {
        &self.0.group
    }

    /// How the coordinator calls it; 0 until it is a member.
    pub(crate) fn id(&self) -> MemberId {
        match self.0.state.lock().standing {
            Standing::Member(id) => id,
            Standing::Joining | Standing::Ended(_) => MemberId(0),
        }
    }

    /// News, for whoever waits.
    pub(crate) fn news(&self) -> &Notify {
        &self.0.news
    }

    /// Rises with the news.
    pub(crate) fn version(&self) -> u64 {
        // Relaxed: asked after `news` was armed, whose fences order it.
        self.0.version.load(Ordering::Relaxed)
    }

    /// A sign of life; says what the coordinator has said since.
    ///
    /// # Errors
    /// [`Error::Evicted`], or why it was not let in.
    pub(crate) fn sync(&self) -> Result<Heartbeat> {
        let mut state = self.0.state.lock();
        if let Standing::Ended(error) = &state.standing {
            return Err(error.clone());
        }
        state.has_polled = true;
        let was_silent = std::mem::take(&mut state.is_silent);
        let (assigned, revoke) = (std::mem::take(&mut state.assigned), std::mem::take(&mut state.revoke));
        let heartbeat = Heartbeat { generation: state.generation, assigned, revoke };
        drop(state);
        if was_silent {
            self.0.calls.notify_all();
        }
        Ok(heartbeat)
    }

    /// Wants other topics.
    ///
    /// # Errors
    /// As [`sync`](Self::sync).
    pub(crate) fn subscribe(&self, topics: BTreeSet<TopicId>) -> Result<()> {
        self.send(|_| Errand::Subscribe(topics)).map(drop)
    }

    /// Gives partitions up.
    pub(crate) fn release(&self, partitions: &[TopicIdPartition]) {
        if !partitions.is_empty() {
            // Who was evicted has nothing left to give.
            let _ = self.send(|state| {
                partitions.iter().for_each(|place| _ = state.granted.remove(place));
                // A new coordinator may have repeated the revocation.
                state.revoke.retain(|place| !partitions.contains(place));
                Errand::Release(partitions.to_vec())
            });
        }
    }

    /// Where the group goes on in a partition of this member's, if it has committed there.
    pub(crate) fn committed(&self, place: TopicIdPartition) -> Option<Offset> {
        self.0.state.lock().granted.get(&place)?.committed
    }

    /// As [`Membership::begin`](crate::broker::group::active::Membership::begin).
    ///
    /// # Errors
    /// Those of `start`.
    pub(crate) fn begin(&self, place: TopicIdPartition, start: impl FnOnce() -> Result<Offset>) -> Result<Offset> {
        let known = self.0.state.lock().granted.get(&place).cloned();
        if let Some(offset) = known.and_then(|granted| granted.committed.or(granted.begun)) {
            return Ok(offset);
        }
        let offset = start()?;
        // Who was evicted begins nothing.
        let _ = self.send(|state| {
            state.granted.entry(place).and_modify(|granted| granted.begun = Some(offset));
            Errand::Begin(place, offset)
        });
        Ok(offset)
    }

    /// All that the group had committed when a sole reader took it.
    pub(crate) fn all_committed(&self) -> Vec<Granted> {
        self.0.state.lock().granted.values().cloned().collect()
    }

    /// Has the coordinator commit, and note something beside.
    ///
    /// # Errors
    /// As [`sync`](Self::sync).
    pub(crate) fn commit(&self, commits: &[Commit], metadata: &'static str) -> Result<Arc<Outcome>> {
        self.send_commit(Errand::Commit(commits.to_vec(), metadata.into()))
    }

    /// Sends an errand that commits.
    ///
    /// # Errors
    /// As [`sync`](Self::sync).
    pub(crate) fn send_commit(&self, errand: Errand) -> Result<Arc<Outcome>> {
        let outcome = Arc::new(Outcome { known: OnceLock::new(), news: Notify::new() });
        let theirs = Arc::clone(&outcome);
        self.send(|state| {
            let number = state.first + state.errands.len() as u64;
            state.commits.insert(number, theirs);
            errand
        })?;
        Ok(outcome)
    }

    fn send(&self, errand: impl FnOnce(&mut State) -> Errand) -> Result<()> {
        let mut state = self.0.state.lock();
        if let Standing::Ended(error) = &state.standing {
            return Err(error.clone());
        }
        let errand = errand(&mut state);
        state.errands.push_back(errand);
        drop(state);
        self.0.calls.notify_all();
        Ok(())
    }

    /// Waits from now on, until the guard is dropped: it counts as alive meanwhile.
    pub(crate) fn wait(&self) -> Waits {
        self.0.state.lock().waits += 1;
        Waits(Arc::clone(&self.0))
    }
}

/// A member that waits for records.
#[derive(Debug)]
pub(crate) struct Waits(Arc<Post>);

impl Drop for Waits {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.waits -= 1;
        // It was alive up to now.
        state.has_polled = true;
    }
}

impl Drop for Away {
    fn drop(&mut self) {
        self.0.leave();
    }
}

impl Post {
    /// The consumer is gone, or is to be.
    pub(crate) fn leave(&self) {
        self.state.lock().has_left = true;
        self.calls.notify_all();
    }
}

/// The carrier's end.
impl Post {
    pub(crate) fn has_left(&self) -> bool {
        self.state.lock().has_left
    }

    /// Another coordinator is told, which has answered nothing yet.
    pub(crate) fn begin_anew(&self) {
        self.state.lock().heard = 0;
    }

    /// What there is to say now.
    pub(crate) fn call(&self) -> Call {
        let mut state = self.state.lock();
        let is_alive = std::mem::take(&mut state.has_polled) || state.waits > 0;
        state.is_silent = !is_alive;
        let errands = state.errands.iter().cloned().collect();
        Call { heard: state.heard, first: state.first, errands, is_alive }
    }

    /// Waits until there is something to say that does not have time.
    pub(crate) async fn until_call(&self) {
        let has_news = || {
            let state = self.state.lock();
            let is_back = state.is_silent && (state.has_polled || state.waits > 0);
            (!state.errands.is_empty() || is_back || state.has_left).then_some(())
        };
        self.calls.until(has_news).await;
    }

    /// The coordinator has answered.
    pub(crate) fn hear(&self, member: MemberId, answer: Answer) {
        let Answer { number, done, generation, mut assigned, mut revoke, commits } = answer;
        let mut outcomes = Vec::new();
        {
            let mut state = self.state.lock();
            if number <= state.heard || matches!(state.standing, Standing::Ended(_)) {
                return;
            }
            (state.heard, state.standing) = (number, Standing::Member(member));
            state.generation = generation;
            // A new coordinator repeats what the member has, including what it has released since its call.
            let released = state.released_from(done);
            assigned.retain(|granted| !released.contains(&granted.place));
            revoke.retain(|place| !released.contains(place));
            let new = assigned.iter().map(|granted| granted.place).filter(|place| !state.granted.contains_key(place));
            let new: Vec<_> = new.collect();
            state.assigned.extend(new);
            state.granted.extend(assigned.into_iter().map(|granted| (granted.place, granted)));
            state.revoke.extend(revoke);
            for (number, outcome) in commits {
                let at = number.checked_sub(state.first).and_then(|at| usize::try_from(at).ok());
                if let (Some(Errand::Commit(commits, _) | Errand::CommitWith(commits, _)), Ok(())) =
                    (at.and_then(|at| state.errands.get(at)), &outcome)
                {
                    for Commit { topic, partition, offset } in commits.clone() {
                        let granted = state.granted.entry((topic, partition));
                        granted.and_modify(|granted| granted.committed = Some(offset));
                    }
                }
                outcomes.extend(state.commits.remove(&number).map(|waits| (waits, outcome)));
            }
            while state.first < done && state.errands.pop_front().is_some() {
                state.first += 1;
            }
        }
        for (waits, outcome) in outcomes {
            waits.tell(outcome.map_err(|refused| refused.explain(&self.group)));
        }
        self.tell();
    }

    /// The member is none any more, or never was. Whoever waits for a commit is told, too.
    pub(crate) fn end(&self, error: Error) {
        let commits = {
            let mut state = self.state.lock();
            if matches!(state.standing, Standing::Ended(_)) {
                return;
            }
            state.standing = Standing::Ended(error.clone());
            std::mem::take(&mut state.commits)
        };
        commits.into_values().for_each(|waits| waits.tell(Err(error.clone())));
        self.tell();
    }

    fn tell(&self) {
        // Relaxed: who reads it has armed `news`, whose fences order it.
        self.version.fetch_add(1, Ordering::Relaxed);
        self.news.notify_all();
    }
}

impl State {
    /// Returns the partitions that are released by the errands numbered `number` and higher.
    fn released_from(&self, number: u64) -> BTreeSet<TopicIdPartition> {
        let pending = (self.first..).zip(&self.errands).filter(|(at, _)| *at >= number);
        let released = pending.filter_map(|(_, errand)| match errand {
            Errand::Release(places) => Some(places),
            _ => None,
        });
        released.flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Leaves everything to the test.
    #[derive(Debug, Default)]
    struct Idle(Mutex<Option<Arc<Post>>>);

    impl Carrier for Idle {
        fn ask(&self, _: Inquiry) -> Result<Findings> {
            Err(Error::Closed { what: "the broker" })
        }

        fn carry(&self, post: Arc<Post>) {
            *self.0.lock() = Some(post);
        }
    }

    fn member() -> (Away, Arc<Post>) {
        let carrier = Idle::default();
        let away = Away::new("g", JoinSpec::alone(), Arrival::First, &carrier);
        let post = carrier.0.lock().take().expect("it was carried");
        (away, post)
    }

    fn answer(number: u64, done: u64) -> Answer {
        Answer { number, done, generation: 1, assigned: Vec::new(), revoke: Vec::new(), commits: Vec::new() }
    }

    #[test]
    fn what_was_not_heard_of_is_said_again_and_what_was_is_not() {
        let (away, post) = member();
        let place = (TopicId(1), 0);
        away.release(&[place]);
        assert_eq!(post.call().errands, [Errand::Release(vec![place])]);
        away.release(&[(TopicId(1), 1)]);
        let Call { first, errands, .. } = post.call();
        assert_eq!((first, errands.len()), (0, 2), "nothing was answered");
        post.hear(MemberId(1), answer(1, 1));
        let Call { first, errands, heard, .. } = post.call();
        assert_eq!((first, errands.len(), heard), (1, 1, 1));
        post.hear(MemberId(1), answer(1, 2));
        assert_eq!(post.call().errands.len(), 1, "an old answer was taken for a new one");
    }

    #[test]
    fn a_consumer_that_neither_polls_nor_waits_is_silent() {
        let (away, post) = member();
        assert!(post.call().is_alive, "it has just joined");
        assert!(!post.call().is_alive);
        let waits = away.wait();
        assert!(post.call().is_alive && post.call().is_alive);
        drop(waits);
        assert!(post.call().is_alive, "it was alive up to now");
        assert!(!post.call().is_alive);
        away.sync().expect("a member to be");
        assert!(post.call().is_alive);
    }

    #[test]
    fn whoever_waits_for_a_commit_hears_of_the_end() {
        let (away, post) = member();
        let outcome = away.commit(&[Commit { topic: TopicId(1), partition: 0, offset: 7 }], "").expect("taken");
        post.end(Error::Closed { what: "the broker" });
        assert!(matches!(outcome.wait(), Err(Error::Closed { .. })));
        assert!(matches!(away.sync(), Err(Error::Closed { .. })));
        drop(away);
        assert!(post.has_left());
    }
}
