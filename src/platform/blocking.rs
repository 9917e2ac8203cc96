//! A process-wide pool of threads that run the blocking parts of async calls, so that executors never block.
//!
//! A thread starts when a job finds none idle, and exits when it has been idle for [`KEEP_ALIVE`]. A program that makes
//! no async calls has no such threads.

use std::cell::Cell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use crate::platform::cooperative::{Pacer, cooperate, has_waker, runs_tasks};
use crate::platform::fs::Fs;
use crate::platform::fs::fork::Process;
use crate::platform::runtime_thread::assert_may_block;
use crate::platform::sync::plain::{Condvar, Mutex};

/// The most threads in the pool. Further jobs wait for one of them.
const THREADS_MAX: usize = 512;
const KEEP_ALIVE: Duration = Duration::from_secs(2);

type Job = Box<dyn FnOnce() + Send>;

/// The future of [`Threads::unblock`]. Its type hides the work, or the compiler would prove that to be `Send` again for each
/// future around it, which takes seconds.
pub(crate) type Unblocked<R> = Pin<Box<dyn Future<Output = R> + Send + Sync>>;

/// A handle that knows whether background threads may be used. A deterministic simulation forbids them, so that a seed
/// always gives the same run. Blocking work then runs on the caller's thread, and no task yields because of real time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Threads {
    are_allowed: bool,
    /// Whether blocking work runs on the caller's thread.
    is_inline: bool,
}

impl Threads {
    pub(crate) const ALLOWED: Self = Self { are_allowed: true, is_inline: false };
    pub(crate) const FORBIDDEN: Self = Self { are_allowed: false, is_inline: true };
    /// The handle of an in-memory broker. A runtime with paused time jumps to its next timer whenever its tasks wait for a thread.
    pub(crate) const INLINE: Self = Self { are_allowed: true, is_inline: true };

    /// Returns the handle for work on `fs`, which may forbid threads.
    pub(crate) fn on(self, fs: &dyn Fs) -> Self {
        if fs.allows_threads() { self } else { Self::FORBIDDEN }
    }

    pub(crate) fn are_allowed(self) -> bool {
        self.are_allowed
    }

    pub(crate) fn uses_pool(self) -> bool {
        !self.is_inline
    }

    /// Forbids threads if the current task has no waker, because no other thread could wake it.
    pub(crate) async fn if_task_has_waker(self) -> Self {
        if self.are_allowed && has_waker().await { self } else { Self::FORBIDDEN }
    }

    /// Starts `work` on the pool, or runs it on this thread if threads are forbidden.
    pub(crate) fn spawn<R: Send + 'static>(self, work: impl FnOnce() -> R + Send + 'static) -> BlockingTask<R> {
        BlockingTask::spawn(self, work)
    }

    /// Runs `work` like [`spawn`](Self::spawn) and waits for its result. The work starts at the first poll, and
    /// continues if the future is dropped.
    pub(crate) fn unblock<R: Send + 'static>(self, work: impl FnOnce() -> R + Send + 'static) -> Unblocked<R> {
        // The lock only makes the future `Sync`.
        let work = Mutex::new(Box::new(work) as Box<dyn FnOnce() -> R + Send>);
        self.unblock_boxed(work)
    }

    fn unblock_boxed<R: Send + 'static>(self, work: Mutex<Box<dyn FnOnce() -> R + Send>>) -> Unblocked<R> {
        Box::pin(async move {
            let task = self.spawn(work.into_inner());
            self.cooperate(task).await
        })
    }

    /// Calls `work` with a clone of `handle`, like [`unblock`](Self::unblock).
    pub(crate) fn unblock_with<H: Clone + Send + 'static, R: Send + 'static>(
        self,
        handle: &H,
        work: impl FnOnce(&H) -> R + Send + 'static,
    ) -> Unblocked<R> {
        let handle = handle.clone();
        self.unblock(move || work(&handle))
    }

    /// Runs the part of a `Drop` that waits for another host, and that must end by itself.
    ///
    /// On a thread that runs async tasks, the pool does the work, and the process [waits](wait_for_drops) for it when it
    /// exits. A program that returns from an async `main` therefore still sends its last records.
    pub(crate) fn finish_drop(self, work: impl FnOnce() + Send + 'static) {
        if self.is_inline || !runs_tasks() {
            return work();
        }
        let (task, mut drops) = (self.spawn(work), UNFINISHED_DROPS.lock());
        drops.retain(|(process, earlier)| process.is_current() && earlier.0.state.lock().0.is_none());
        drops.push((Process::current(), task));
    }

    /// Runs `future` like [`cooperate`], but never yields if threads are forbidden.
    #[inline]
    pub(crate) async fn cooperate<F: Future>(self, future: F) -> F::Output {
        let future = pin!(future);
        if self.are_allowed { cooperate(future).await } else { future.await }
    }

    /// Yields before a receive if the thread's budget is used up, unless threads are forbidden.
    #[inline]
    pub(crate) async fn yield_to_receive(self) {
        if self.are_allowed {
            Pacer::for_receive().run(std::future::ready(())).await;
        }
    }

    /// Runs `work` for an async call. Follow-up work that [`run_or_defer`] starts within it goes to the pool.
    pub(crate) fn on_executor<R>(self, work: impl FnOnce() -> R) -> R {
        struct Restore(bool);
        impl Drop for Restore {
            fn drop(&mut self) {
                IS_ON_EXECUTOR.set(self.0);
            }
        }
        let _restore = Restore(IS_ON_EXECUTOR.replace(!self.is_inline));
        work()
    }
}

/// The work that [`Threads::finish_drop`] has started, each with its process. Lock order: before a task's state.
static UNFINISHED_DROPS: Mutex<Vec<(Process, BlockingTask<()>)>> = Mutex::new(Vec::new());

/// An object that has work to do if the process exits while it is alive.
pub(crate) trait AtExit: Send + Sync {
    fn run(&self);
}

/// The objects that [`run_at_exit`] has got, each with its process.
static AT_EXIT: Mutex<Vec<(Process, Weak<dyn AtExit>)>> = Mutex::new(Vec::new());
/// The longest time for which they delay the exit.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(10);

/// Makes [`wait_for_drops`] run `object` unless it has been dropped.
#[cfg(feature = "queues")]
pub(crate) fn run_at_exit(object: Weak<dyn AtExit>) {
    let mut objects = AT_EXIT.lock();
    objects.retain(|(_, earlier)| earlier.strong_count() > 0);
    objects.push((Process::current(), object));
}

/// Runs the objects of [`run_at_exit`], and waits for the work of [`Threads::finish_drop`]. Their users register this with `atexit`.
#[cfg_attr(not(feature = "queues"), allow(dead_code))]
pub(crate) extern "C" fn wait_for_drops() {
    // A forked child has none of its parent's threads, which may have held the lock.
    let objects = AT_EXIT.try_lock_for(Duration::from_secs(1)).map(|mut objects| std::mem::take(&mut *objects));
    let own = objects.iter().flatten().filter(|(process, _)| process.is_current());
    let alive = Vec::from_iter(own.filter_map(|(_, object)| object.upgrade()));
    if !alive.is_empty() {
        // This thread has already lost its thread-local values.
        let task = Threads::ALLOWED.spawn(move || alive.iter().for_each(|object| object.run()));
        task.0.finished.wait_while_for(&mut task.0.state.lock(), |(result, _)| result.is_none(), EXIT_WAIT_MAX);
    }
    let drops = UNFINISHED_DROPS.try_lock_for(Duration::from_secs(1)).map(|mut drops| std::mem::take(&mut *drops));
    for (_, task) in drops.iter().flatten().filter(|(process, _)| process.is_current()) {
        task.0.finished.wait_while(&mut task.0.state.lock(), |(result, _)| result.is_none());
    }
}

/// The pool and the process that created it. A forked child inherits no threads, so it creates its own pool.
static POOL: Mutex<Option<(Process, Arc<Pool>)>> = Mutex::new(None);

#[derive(Default)]
struct Pool {
    /// No job runs and no other lock is taken while this lock is held.
    state: Mutex<PoolState>,
    job_added: Condvar,
}

#[derive(Default)]
struct PoolState {
    jobs: VecDeque<Job>,
    threads: usize,
    idle: usize,
}

impl Pool {
    fn current() -> Arc<Self> {
        let mut pool = POOL.lock();
        match &*pool {
            Some((process, pool)) if process.is_current() => Arc::clone(pool),
            _ => Arc::clone(&pool.insert((Process::current(), Arc::default())).1),
        }
    }

    fn submit(self: Arc<Self>, job: Job) {
        let mut state = self.state.lock();
        state.jobs.push_back(job);
        if state.jobs.len() <= state.idle || state.threads == THREADS_MAX {
            drop(state);
            self.job_added.notify_one();
            return;
        }
        state.threads += 1;
        drop(state);
        let pool = Arc::clone(&self);
        if thread::Builder::new().name("headwater-async".into()).spawn(move || pool.work(KEEP_ALIVE)).is_err() {
            // Blocking the caller is better than never running its job.
            self.work(Duration::ZERO);
        }
    }

    /// Runs jobs until none has arrived for `keep_alive`.
    fn work(&self, keep_alive: Duration) {
        let mut state = self.state.lock();
        loop {
            if let Some(job) = state.jobs.pop_front() {
                drop(state);
                // A waker or the destructor of an unclaimed result may panic. The panic hook has reported it.
                let _ = catch_unwind(AssertUnwindSafe(job));
                state = self.state.lock();
                continue;
            }
            state.idle += 1;
            let has_timed_out = self.job_added.wait_for(&mut state, keep_alive).timed_out();
            state.idle -= 1;
            if has_timed_out && state.jobs.is_empty() {
                state.threads -= 1;
                return;
            }
        }
    }
}

/// The result of a job on the pool. Dropping this does not cancel the job. If the job panics, so does the caller that
/// waits for it.
pub(crate) struct BlockingTask<R>(Arc<Outcome<R>>);

struct Outcome<R> {
    /// The job's result, and the waker of the task that awaits it. No other lock is taken while this one is held.
    state: Mutex<(Option<thread::Result<R>>, Option<Waker>)>,
    finished: Condvar,
}

impl<R: Send + 'static> BlockingTask<R> {
    fn spawn(threads: Threads, work: impl FnOnce() -> R + Send + 'static) -> Self {
        let outcome = Arc::new(Outcome { state: Mutex::new((None, None)), finished: Condvar::new() });
        let task = Self(Arc::clone(&outcome));
        let job = move || {
            let result = catch_unwind(AssertUnwindSafe(work));
            let (_, waker) = std::mem::replace(&mut *outcome.state.lock(), (Some(result), None));
            outcome.finished.notify_one();
            waker.into_iter().for_each(Waker::wake);
        };
        if !threads.is_inline {
            Pool::current().submit(Box::new(job));
        } else {
            job();
        }
        task
    }

    /// Blocks for up to `time`, and returns whether the job has finished.
    #[cfg(feature = "broker")]
    pub(crate) fn finishes_within(&self, time: Duration) -> bool {
        let mut state = self.0.state.lock();
        if state.0.is_none() {
            assert_may_block();
            self.0.finished.wait_for(&mut state, time);
        }
        state.0.is_some()
    }

    /// Blocks until the job has finished, and returns its result.
    pub(crate) fn join(self) -> R {
        let mut state = self.0.state.lock();
        loop {
            if let Some(result) = state.0.take() {
                return result.unwrap_or_else(|panic| resume_unwind(panic));
            }
            assert_may_block();
            self.0.finished.wait(&mut state);
        }
    }
}

/// Waits for the task in `slot`, if there is one, and empties the slot. If this future is cancelled, the task stays in the
/// slot for the next call.
pub(crate) async fn finish<R>(slot: &mut Option<BlockingTask<R>>) -> Option<R> {
    let result = std::future::poll_fn(|cx| slot.as_ref().map_or(Poll::Ready(None), |task| task.poll_job(cx).map(Some)));
    let result = result.await?;
    *slot = None;
    Some(result.unwrap_or_else(|panic| resume_unwind(panic)))
}

impl<R> BlockingTask<R> {
    fn poll_job(&self, cx: &mut Context<'_>) -> Poll<thread::Result<R>> {
        // Cloning and dropping a waker run user code, so both happen outside the lock.
        let waker = Some(cx.waker().clone());
        let (result, _previous_waker) = std::mem::replace(&mut *self.0.state.lock(), (None, waker));
        result.map_or(Poll::Pending, Poll::Ready)
    }
}

impl<R> Future for BlockingTask<R> {
    type Output = R;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<R> {
        self.poll_job(cx).map(|result| result.unwrap_or_else(|panic| resume_unwind(panic)))
    }
}

thread_local! {
    static IS_ON_EXECUTOR: Cell<bool> = const { Cell::new(false) };
}

/// Runs blocking `work` whose result the caller does not need: on the pool within [`Threads::on_executor`], and otherwise
/// at once.
#[cold]
pub(crate) fn run_or_defer(work: impl FnOnce() + Send + 'static) {
    if IS_ON_EXECUTOR.get() {
        Pool::current().submit(Box::new(work));
    } else {
        work();
    }
}
