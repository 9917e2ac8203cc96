//! Hands jobs to the threads of a blocking worker.
//!
//! One idle thread waits on the queue, and takes jobs for all idle threads at once. The others sleep here. A new job
//! therefore wakes that thread and its successor, however many are idle.

use std::collections::VecDeque;

use crate::platform::sync::plain::{Condvar, Mutex};

pub(super) struct IdleThreads<J> {
    /// No other lock is taken while this one is held.
    state: Mutex<State<J>>,
    wake: Condvar,
}

struct State<J> {
    /// The jobs that have been taken for sleeping threads.
    taken: VecDeque<J>,
    sleeping: usize,
    is_taking: bool,
}

impl<J> IdleThreads<J> {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(State { taken: VecDeque::new(), sleeping: 0, is_taking: false }),
            wake: Condvar::new(),
        }
    }

    /// Blocks until there is a job for this thread, or returns `None` once the worker has ended.
    ///
    /// `take` gets the number of idle threads, and returns at most that many jobs, or `None` if the worker has ended.
    pub(super) fn next(&self, take: impl Fn(usize) -> Option<Vec<J>>) -> Option<J> {
        let mut state = self.state.lock();
        loop {
            if let Some(job) = state.taken.pop_front() {
                return Some(job);
            }
            if state.is_taking {
                state.sleeping += 1;
                self.wake.wait(&mut state);
                state.sleeping -= 1;
                continue;
            }
            state.is_taking = true;
            let idle = state.sleeping + 1;
            drop(state);
            let turn = Turn(self);
            let jobs = take(idle)?;
            std::mem::forget(turn);
            state = self.state.lock();
            state.is_taking = false;
            // This thread runs one of the jobs, so one of those that are woken takes over the wait.
            jobs.iter().for_each(|_| _ = self.wake.notify_one());
            state.taken.extend(jobs);
        }
    }
}

/// Passes on the turn of a thread that leaves, because the worker has ended or the take has panicked.
struct Turn<'a, J>(&'a IdleThreads<J>);

impl<J> Drop for Turn<'_, J> {
    fn drop(&mut self) {
        self.0.state.lock().is_taking = false;
        self.0.wake.notify_all();
    }
}
