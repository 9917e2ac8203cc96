//! Keeps a direct handle to the owner of a queue, and replaces it when it is lost. This is the only place that waits for an owner.
//!
//! A thread of its own does the search, so a caller's wait ends at its deadline or its stop. The search runs while a call waits
//! or the application holds jobs. It [resumes](crate::queue::resume) those before any call gets the new handle.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::knowledge::{FRESHNESS_CHECK, Freshness};
use crate::common::error::{Error, Result};
use crate::platform::blocking::Threads;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::{Clock, Deadline};
use crate::platform::timer::{Timed, Timer};
use crate::queue::open_queue::WorkerStatus;
use crate::queue::partition::parking::TAKEOVER_GRACE;
use crate::queue::pause;
use crate::queue::resume::{Resumed, Resumption};
use crate::ring::stop::StopHandle;
use crate::ring::{Notify, wait_any};
use crate::wire::native::queue::SESSION_TIMEOUT;
use crate::worker_session::call::Call;
use crate::worker_session::direct::{Direct, DirectDelivery};
use crate::worker_session::handle::pause_on;
use crate::worker_session::held::HeldJobs;
use crate::worker_session::transport::{CLOSED, RETRY_DELAY, RETRY_DELAY_MAX, THREAD, spawn};

/// The interval at which the direct handle is checked while the application holds jobs.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The way in which a broker gets a direct handle to one queue.
pub(crate) trait OwnerSearch: Send + Sync {
    /// Makes one attempt. Blocks.
    fn attempt(&self) -> Result<Direct, Miss>;

    fn context(&self) -> &Arc<BrokerContext>;

    fn request_timeout(&self) -> Duration;

    /// Returns a number that grows whenever a write of this node is acknowledged. It is 0 if the broker is no node.
    fn write_mark(&self) -> u64 {
        0
    }
}

/// The reason why an attempt has given no handle.
pub(crate) enum Miss {
    /// The queue is on its way to another owner.
    Moving,
    /// No owner or no quorum responds. An alert gives the `cause`.
    Unreachable {
        error: Error,
        cause: String,
    },
    Refused(Error),
}

impl From<Error> for Miss {
    fn from(error: Error) -> Self {
        match error {
            Error::GroupInUse { .. } => Self::Moving,
            _ if may_be_moving(&error) => Self::Unreachable { cause: error.to_string(), error },
            _ => Self::Refused(error),
        }
    }
}

fn may_be_moving(error: &Error) -> bool {
    matches!(
        error,
        Error::GroupInUse { .. } | Error::Evicted { .. } | Error::NotCoordinator { .. } | Error::Timeout { .. }
    )
}

/// The follower of one handle, its clones and their deliveries. Dropping it closes the direct handle.
pub(super) struct Follower {
    pub(super) search: Arc<dyn OwnerSearch>,
    following: Arc<Following>,
    /// The [write mark](OwnerSearch::write_mark) up to which the owner is known to have this node's records.
    shown_writes: AtomicU64,
}

/// What the search and the timer share with the follower. It keeps neither the queue nor the broker open.
struct Following {
    queue: String,
    search: Weak<dyn OwnerSearch>,
    /// No delivery and no direct handle is dropped while this lock is held.
    state: Mutex<State>,
    /// Wakes the calls that wait for a direct handle.
    changed: Notify,
    /// Each such call has a clone.
    waiters: Arc<()>,
    /// Runs in real time, also after the broker is closed.
    timer: Timer,
}

#[derive(Default)]
struct State {
    /// `None` once the follower is dropped.
    direct: Option<Arc<Direct>>,
    held: Vec<Weak<HeldJobs>>,
    /// The requests for the jobs that a lost handle has taken, but that the application has never seen.
    unseen: Vec<Resumption>,
    /// The typed workers, which each new owner has to list.
    workers: Vec<Weak<WorkerStatus>>,
    is_watched: bool,
    is_searching: bool,
    /// The number of searches that were refused, and the last error.
    refusals: u64,
    refusal: Option<Error>,
    /// Set from the loss of the direct handle until its replacement.
    outage: Option<Outage>,
}

struct Outage {
    /// The time from which other workers may get the jobs that are held, so that their handlers have to be told.
    jobs_lost_at: Deadline,
    /// The kind of the error that the last alert has given.
    reported_kind: Option<&'static str>,
}

/// A call that waits for a direct handle.
struct Waiter {
    _count: Arc<()>,
    refusals_before: u64,
}

impl Drop for Follower {
    fn drop(&mut self) {
        let direct = self.following.state.lock().direct.take();
        self.following.timer.stop();
        drop(direct);
    }
}

impl Follower {
    /// Blocks until `search` has given a direct handle to `queue`.
    ///
    /// # Errors
    /// As [`QueueBuilder::build`](crate::QueueBuilder::build).
    pub(super) fn open(queue: &str, search: Arc<dyn OwnerSearch>) -> Result<Self> {
        let deadline = Deadline::after(search.request_timeout());
        let direct = loop {
            match search.attempt() {
                Ok(direct) => break direct,
                Err(Miss::Refused(error)) => return Err(error),
                Err(_) if deadline.left().is_some() => pause(RETRY_DELAY, &[]),
                Err(Miss::Moving) => return Err(timed_out(&*search)),
                Err(Miss::Unreachable { error, cause }) => {
                    report(search.context(), queue, format!("this process cannot open the queue: {cause}"));
                    return Err(error);
                }
            }
        };
        let following = Following {
            queue: queue.into(),
            search: Arc::downgrade(&search),
            state: Mutex::new(State { direct: Some(Arc::new(direct)), ..State::default() }),
            changed: Notify::new(),
            waiters: Arc::default(),
            timer: Timer::new("headwater-queue", &Clock::system(), Threads::ALLOWED),
        };
        Ok(Self { search, following: Arc::new(following), shown_writes: AtomicU64::new(0) })
    }

    pub(super) fn queue(&self) -> &str {
        &self.following.queue
    }

    /// Returns the last direct handle, which may be lost.
    pub(super) fn last(&self) -> Arc<Direct> {
        self.following.state.lock().direct.clone().expect("only the drop removes the handle")
    }

    /// Returns the time at which a call that starts now gives up.
    pub(super) fn deadline(&self) -> Deadline {
        Deadline::after(self.search.request_timeout())
    }

    pub(super) fn timed_out(&self) -> Error {
        timed_out(&*self.search)
    }

    pub(super) fn add_worker(&self, worker: Weak<WorkerStatus>) {
        let mut state = self.following.state.lock();
        state.workers.retain(|worker| worker.strong_count() > 0);
        state.workers.push(worker.clone());
        state.direct.iter().for_each(|direct| direct.add_worker(worker.clone()));
    }

    /// Makes `jobs` follow the queue. The caller must check afterwards that their direct handle is not lost.
    pub(super) fn hold<'a>(&self, jobs: impl Iterator<Item = &'a Arc<HeldJobs>>) {
        let mut state = self.following.state.lock();
        if state.held.len() == state.held.capacity() {
            state.held.retain(|jobs| jobs.strong_count() > 0);
        }
        state.held.extend(jobs.map(Arc::downgrade));
        self.following.watch(&mut state);
    }

    /// Gives `jobs` back to the next owner, because their direct handle was lost before the application has seen them.
    pub(super) fn return_unseen(&self, jobs: &HeldJobs) {
        let requests = jobs.resumptions();
        self.following.state.lock().unseen.extend(requests);
    }

    /// Blocks until there is a direct handle that is not lost. Returns `None` if one of `stops` is used first.
    ///
    /// # Errors
    /// The owner's refusal, [`Error::Closed`], or [`Error::Timeout`] at `deadline`.
    pub(super) fn direct(&self, deadline: Deadline, stops: &[&StopHandle]) -> Result<Option<Arc<Direct>>> {
        let direct = self.last();
        if !direct.is_lost() {
            return Ok(Some(direct));
        }
        drop(direct);
        let waiter = self.following.waiter();
        let notifiers = Vec::from_iter(stops.iter().map(|stop| stop.notifier()).chain([&self.following.changed]));
        let poll = || match stops.iter().any(|stop| stop.is_stopped()) {
            true => Some(Ok(None)),
            false => self.poll(&waiter, deadline).map(|direct| direct.map(Some)),
        };
        wait_any(&notifiers, deadline, poll).unwrap_or_else(|| Err(self.timed_out()))
    }

    /// Async form of [`direct`](Self::direct). It notices `deadline` within [`WATCH_INTERVAL`].
    pub(super) async fn direct_async(&self, deadline: Deadline) -> Result<Arc<Direct>> {
        let waiter = self.following.waiter();
        self.following.changed.until(|| self.poll(&waiter, deadline)).await
    }

    /// Returns the end of a wait, or else makes sure that a search runs.
    fn poll(&self, waiter: &Waiter, deadline: Deadline) -> Option<Result<Arc<Direct>>> {
        let mut state = self.following.state.lock();
        if let Some(direct) = state.direct.as_ref().filter(|direct| !direct.is_lost()) {
            return Some(Ok(Arc::clone(direct)));
        }
        let refusal = state.refusal.clone().filter(|_| state.refusals > waiter.refusals_before);
        let error = refusal.or_else(|| self.search.context().check_open().err());
        let error = error.or_else(|| self.following.start_search(&mut state).err());
        error.or_else(|| deadline.left().is_none().then(|| self.timed_out())).map(Err)
    }

    /// Runs `call` on a direct handle that is current. If the queue moves during the call, runs it again if it `may_repeat`.
    pub(super) fn call<R>(
        &self,
        deadline: Deadline,
        may_repeat: bool,
        call: impl Fn(&Direct) -> Result<R>,
    ) -> Result<R> {
        while let Some(direct) = self.direct(deadline, &[])? {
            let delay = match self.show_own_writes(&direct) {
                Err(error) if may_be_moving(&error) => RETRY_DELAY,
                Err(error) => return Err(error),
                Ok(_) if direct.freshness() == Freshness::CatchingUp => FRESHNESS_CHECK,
                Ok(_) => match call(&direct) {
                    // With this error, the call has found no owner.
                    Err(Error::GroupInUse { .. }) => RETRY_DELAY,
                    Err(error) if may_repeat && may_be_moving(&error) && deadline.left().is_some() => RETRY_DELAY,
                    result => return result,
                },
            };
            drop(direct);
            pause(delay, &[]);
            if deadline.left().is_none() {
                break;
            }
        }
        Err(self.timed_out())
    }

    /// Blocks until another node that owns the queue has the records that this one has sent. Returns whether it had to ask.
    pub(super) fn show_own_writes(&self, direct: &Direct) -> Result<bool> {
        let Some(remote) = direct.remote() else { return Ok(false) };
        let mark = self.search.write_mark();
        // Relaxed: an outdated value only repeats the request.
        if mark <= self.shown_writes.load(Ordering::Relaxed) {
            return Ok(false);
        }
        remote.start(Call::CatchUp).wait()?;
        self.shown_writes.fetch_max(mark, Ordering::Relaxed); // Relaxed: as above.
        Ok(true)
    }

    pub(super) async fn pause_async(&self, time: Duration) {
        pause_on(&self.following.timer, time).await;
    }
}

impl State {
    /// Returns whether the application holds jobs, has acks in the background, or has to give back jobs that it has missed.
    fn has_jobs(&mut self) -> bool {
        self.held.retain(|jobs| jobs.strong_count() > 0);
        let has_news = |direct: &Arc<Direct>| !direct.unconfirmed_acks().is_empty() || direct.missed_take().is_some();
        !self.held.is_empty() || !self.unseen.is_empty() || self.direct.as_ref().is_some_and(has_news)
    }
}

impl Following {
    fn waiter(&self) -> Waiter {
        Waiter { _count: Arc::clone(&self.waiters), refusals_before: self.state.lock().refusals }
    }

    fn watch(self: &Arc<Self>, state: &mut State) {
        state.is_watched = state.is_watched || self.timer.after(WATCH_INTERVAL, self);
    }

    fn start_search(self: &Arc<Self>, state: &mut State) -> Result<()> {
        if !state.is_searching {
            let this = Arc::clone(self);
            spawn(THREAD, move || this.search())?;
            state.is_searching = true;
        }
        self.watch(state);
        Ok(())
    }

    /// Makes attempts until one succeeds or is refused, or nothing needs the owner any more.
    fn search(&self) {
        let mut delay = RETRY_DELAY;
        let refusal = loop {
            match self.search.upgrade().map_or(Err(Miss::Refused(CLOSED)), |search| self.replace_direct(&*search)) {
                Ok(()) => break None,
                Err(Miss::Refused(error)) => break Some(error),
                Err(Miss::Moving) => delay = RETRY_DELAY,
                Err(Miss::Unreachable { .. }) => delay = RETRY_DELAY_MAX.min(delay * 3 / 2),
            }
            pause(delay, &[]);
            if Arc::strong_count(&self.waiters) == 1 && !self.state.lock().has_jobs() {
                break None;
            }
        };
        if refusal.is_some() {
            self.tell_handlers();
        }
        let mut state = self.state.lock();
        state.is_searching = false;
        state.refusals += u64::from(refusal.is_some());
        state.refusal = refusal.or(state.refusal.take());
        drop(state);
        self.changed.notify_all();
    }

    /// Makes one attempt to replace the lost direct handle. Blocks.
    fn replace_direct(&self, search: &dyn OwnerSearch) -> Result<(), Miss> {
        let context = search.context();
        context.check_open()?;
        let current = self.state.lock().direct.clone().filter(|direct| !direct.is_lost());
        if let Some(current) = current {
            // An earlier search has ended before a take has left its jobs here.
            return self.return_missed_jobs(context, &current);
        }
        self.begin_outage(context);
        let connected = context.knowledge.check_connected().map_err(Miss::from);
        let direct = connected.and_then(|()| search.attempt()).inspect_err(|miss| self.report_miss(context, miss))?;
        let mut direct = Some(Arc::new(direct));
        direct.iter().try_for_each(|direct| self.resume_jobs(context, direct))?;
        direct.iter().try_for_each(|direct| self.return_missed_jobs(context, direct))?;

        let mut state = self.state.lock();
        if state.direct.is_some() {
            direct.iter().for_each(|direct| state.workers.iter().for_each(|worker| direct.add_worker(worker.clone())));
            std::mem::swap(&mut state.direct, &mut direct);
        }
        state.outage = None;
        drop(state);
        self.changed.notify_all();
        Ok(())
    }

    fn begin_outage(&self, context: &BrokerContext) {
        let mut state = self.state.lock();
        let Some(lost) = state.direct.clone().filter(|_| state.outage.is_none()) else { return };
        let time_left = match lost.shared() {
            // The other nodes have not waited for this one to notice its loss.
            Some(_) if context.role().is_cut_off() => Duration::ZERO,
            Some(_) => TAKEOVER_GRACE,
            None => SESSION_TIMEOUT.saturating_sub(lost.silence()),
        };
        state.outage = Some(Outage { jobs_lost_at: Deadline::after(time_left), reported_kind: None });
        drop(state);
        if let Some(shared) = lost.shared() {
            report(context, &self.queue, "this node has lost the queue, and is opening it again".into());
            // The jobs that still run would keep the queue's name reserved.
            shared.queue.give_up();
        }
    }

    fn report_miss(&self, context: &BrokerContext, miss: &Miss) {
        let Miss::Unreachable { error, cause } = miss else { return };
        let before = self.state.lock().outage.as_mut().and_then(|outage| outage.reported_kind.replace(error.kind()));
        if before != Some(error.kind()) {
            let who = if context.knowledge.is_of_node() { "this node" } else { "this process" };
            report(context, &self.queue, format!("{who} cannot open the queue again, and keeps trying: {cause}"));
        }
    }

    fn held(&self) -> Vec<Arc<HeldJobs>> {
        self.state.lock().held.iter().filter_map(Weak::upgrade).collect()
    }

    /// Brings the held jobs and the acks in the background to the new handle `direct`. Blocks.
    fn resume_jobs(&self, context: &BrokerContext, direct: &Arc<Direct>) -> Result<(), Miss> {
        let acks = self.state.lock().direct.as_ref().map(|lost| lost.unconfirmed_acks()).unwrap_or_default();
        let held = self.held();
        let holds =
            held.iter().flat_map(|jobs| jobs.resumptions().into_iter().map(move |request| (request, Some(jobs))));
        let jobs = Vec::from_iter(acks.into_iter().map(|jobs| (jobs.ack(), None)).chain(holds));
        if jobs.is_empty() {
            return Ok(());
        }
        let signal = |jobs: Option<&Arc<HeldJobs>>| jobs.map(|jobs| jobs.signal.clone()).unwrap_or_default();
        let (results, cause) = match direct.resume(&Vec::from_iter(jobs.iter().map(|(it, jobs)| (*it, signal(*jobs)))))
        {
            Ok(results) => (results, "the queue's owner has not kept them for this process".into()),
            Err(_) if direct.is_lost() => return Err(Miss::Moving),
            Err(error) => (Vec::new(), error.to_string()),
        };
        let (mut results, mut lost) = (results.into_iter(), 0);
        for (request, jobs) in jobs {
            match (results.next(), jobs) {
                (Some(Resumed::Acked), _) => {}
                (Some(Resumed::Held(job)), Some(jobs)) => _ = jobs.move_to(direct, request.jobs().offsets(), Some(job)),
                (_, Some(jobs)) => {
                    // The answer to a settlement on its way is for its caller to report.
                    let was_held = jobs.has_delivery();
                    let count = jobs.move_to(direct, request.jobs().offsets(), None);
                    lost += if was_held { count } else { 0 };
                    jobs.signal.stop();
                }
                (_, None) => lost += request.jobs().count(),
            }
        }
        if lost > 0 {
            let problem = format!("{lost} jobs that this process has taken may be delivered again, because {cause}");
            report(context, &self.queue, problem);
        }
        Ok(())
    }

    /// Gives the jobs that the application has never seen back to the new handle `direct` (RESUME-3). Blocks.
    fn return_missed_jobs(&self, context: &BrokerContext, direct: &Direct) -> Result<(), Miss> {
        let state = self.state.lock();
        let take = state.direct.as_ref().and_then(|lost| lost.missed_take());
        let unseen = Vec::from_iter(state.unseen.iter().map(|request| (*request, StopHandle::new())));
        drop(state);
        let undone = take.map_or(Ok(()), |take| direct.undo_take(take));
        match undone.and_then(|()| if unseen.is_empty() { Ok(Vec::new()) } else { direct.resume(&unseen) }) {
            Ok(results) => results.into_iter().for_each(|result| _ = result.map(DirectDelivery::give_back)),
            Err(_) if direct.is_lost() => return Err(Miss::Moving),
            Err(error) => {
                report(context, &self.queue, format!("jobs that this process has missed may lose a delivery: {error}"));
            }
        }
        self.state.lock().unseen.drain(..unseen.len());
        Ok(())
    }

    /// Tells the handlers of all held jobs to stop.
    fn tell_handlers(&self) {
        self.held().iter().for_each(|jobs| jobs.signal.stop());
    }
}

impl Timed for Following {
    /// Starts a search if the application has jobs from a lost handle, and lets the waiting calls check their deadlines.
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let mut state = self.state.lock();
        let has_jobs = state.has_jobs();
        if has_jobs && state.direct.as_ref().is_some_and(|direct| direct.is_lost() || !state.unseen.is_empty()) {
            // If no thread can be started, the next round tries again.
            let _ = self.start_search(&mut state);
        }
        let are_jobs_lost = state.outage.as_ref().is_some_and(|outage| outage.jobs_lost_at.left().is_none());
        state.is_watched = has_jobs || state.is_searching;
        let next = state.is_watched.then(|| self.timer.due_in(WATCH_INTERVAL));
        drop(state);
        if are_jobs_lost {
            self.tell_handlers();
        }
        self.changed.notify_all();
        next
    }
}

fn timed_out(search: &dyn OwnerSearch) -> Error {
    let way_out = if search.context().knowledge.is_of_node() {
        "try again, and check that a majority of the cluster's nodes is running and reachable"
    } else {
        "the broker that has the queue open does not respond, and `Alert::QueueProblem` gives the cause"
    };
    Error::Timeout { what: "waiting for the queue's owner", after: search.request_timeout(), way_out }
}

fn report(context: &BrokerContext, queue: &str, problem: String) {
    context.alerts.raise(Alert::QueueProblem { queue: queue.into(), problem });
}
