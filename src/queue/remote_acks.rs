//! The acks of a remote handle. A call waits for the broker's answers, unless the handle's acks may be in the background.

use std::sync::Arc;

use crate::clients::consumer::keyed::stop::StopHandle;
use crate::common::error::Error;
use crate::platform::time::Deadline;
use crate::queue::delivery::{Delivery, Failures, Origin, RemoteOrigin};
use crate::queue::remote::call::{Call, Pending, Settlement};
use crate::queue::remote::handle::RemoteQueue;

/// What a call that acks has to do next.
enum Step {
    /// Wait for this earlier ack, and try again.
    MakeRoom(Arc<Pending>),
    /// Wait for these answers, one for each job. Acks in the background have none.
    Await(Vec<Arc<Pending>>),
    /// Fail with the error of an earlier ack. The new ones are not submitted.
    Fail(Error),
}

impl RemoteQueue {
    /// Acks `jobs`, which come from this handle. Blocks.
    pub(super) fn ack(&self, jobs: &mut [Delivery]) -> Failures {
        let answers = loop {
            match self.start_acks(jobs) {
                Step::MakeRoom(earlier) => {
                    earlier.arrived.wait_without_spinning(Deadline::never(), || earlier.is_complete().then_some(()));
                }
                Step::Await(answers) => break answers,
                Step::Fail(error) => return all_failed(jobs, &error),
            }
        };
        let outcomes = jobs.iter().zip(answers).map(|(job, answer)| origin(job).outcome(answer.wait()));
        outcomes.enumerate().filter_map(|(index, outcome)| Some((index, outcome.err()?))).collect()
    }

    /// Async form of [`ack`](Self::ack).
    pub(super) async fn ack_async(&self, jobs: &mut [Delivery]) -> Failures {
        let answers = loop {
            match self.start_acks(jobs) {
                Step::MakeRoom(earlier) => earlier.arrived.until(|| earlier.is_complete().then_some(())).await,
                Step::Await(answers) => break answers,
                Step::Fail(error) => return all_failed(jobs, &error),
            }
        };
        let mut failures = Vec::new();
        for (index, answer) in answers.into_iter().enumerate() {
            let answer = answer.until_answered().await;
            failures.extend(origin(&jobs[index]).outcome(answer).err().map(|error| (index, error)));
        }
        failures
    }

    fn start_acks(&self, jobs: &mut [Delivery]) -> Step {
        // The caller must learn that the ack of a lost job fails.
        let is_lost = |job: &Delivery| job.taken.cancellation.as_ref().is_some_and(StopHandle::is_stopped);
        let max = self.settings.unsynced_acks_max.filter(|max| jobs.len() <= *max && !jobs.iter().any(is_lost));
        let Some(max) = max else { return Step::Await(self.submit_acks(jobs)) };

        let mut unsynced = self.unsynced_acks.lock();
        // An ack that has expired needs no report here: its job was cancelled, or the link has raised an alert.
        let mut error = None;
        while let Some(answered) = unsynced.pop_front_if(|ack| ack.is_complete()) {
            error = error.or(answered.error());
        }
        if let Some(error) = error {
            return Step::Fail(error);
        }
        if unsynced.len() + jobs.len() > max {
            return Step::MakeRoom(Arc::clone(&unsynced[0]));
        }
        unsynced.extend(self.submit_acks(jobs));
        Step::Await(Vec::new())
    }

    /// Submits the acks together, so that the link can send them in one request.
    fn submit_acks(&self, jobs: &mut [Delivery]) -> Vec<Arc<Pending>> {
        // If the call is cancelled, no drop must overtake its ack.
        jobs.iter_mut().for_each(Delivery::set_settled);
        let calls =
            Vec::from_iter(jobs.iter().map(|job| (Call::Settle(origin(job).key, Settlement::Ack), Pending::new())));
        let answers = calls.iter().map(|(_, answer)| Arc::clone(answer)).collect();
        self.link.submit(calls);
        answers
    }
}

fn origin(job: &Delivery) -> &RemoteOrigin {
    let Origin::Remote(origin) = &job.origin else { unreachable!("the job comes from a remote handle") };
    origin
}

fn all_failed(jobs: &[Delivery], error: &Error) -> Failures {
    (0..jobs.len()).map(|index| (index, error.clone())).collect()
}
