//! The threads that send the calls of a worker session. Calls that are submitted during a request share the next one.

use crate::common::error::{Error, Result};
use crate::common::queue_metrics::QueueMetrics;
use crate::common::types::TopicPartition;
use crate::platform::time::Deadline;
use crate::queue::partition::records::Records;
use crate::queue::resume::Resumed;
use crate::ring::stop::StopHandle;
use crate::wire::native::queue::{
    CALLS_MAX, DeliveredJob, WorkerAnswer, WorkerCall, WorkerOperation, WorkerReply, take_id,
};
use crate::worker_session::call::{Answer, Call, DeliveryKey, RemoteJob};
use crate::worker_session::state::{Kind, Session, Stage, Submitted};
use crate::worker_session::transport::{CLOSED, Channel, Failure, RETRY_DELAY};

/// The most quick calls in a request. Each may have the text of an error, and all must fit into an RPC frame.
const QUICK_CALLS_MAX: usize = CALLS_MAX / 2;

struct Lane<'a> {
    session: &'a Session,
    index: usize,
    sequence: u64,
    channel: Channel,
}

/// The result of a request, after any retries.
enum Outcome {
    Answers(Vec<WorkerAnswer>),
    /// The session has ended. Unless that `is_certain` to have happened first, the calls may have taken effect.
    Lost {
        is_certain: bool,
    },
}

/// Sends the calls of `kind` in the lane `index`, until the link closes.
pub(super) fn run(session: &Session, kind: Kind, index: usize) {
    let mut lane =
        Lane { session, index, sequence: 0, channel: (session.transport.channel)(session.transport.attempt_timeout) };
    let calls_max = match kind {
        Kind::Quick => QUICK_CALLS_MAX,
        Kind::Ack => CALLS_MAX,
        Kind::Slow => 1,
    };
    let mut state = session.state.lock();
    while state.stage < Stage::Ending {
        let backlog = &mut state.backlogs[kind as usize];
        if backlog.calls.is_empty() {
            session.submitted[kind as usize].wait(&mut state);
            continue;
        }
        let calls = Vec::from_iter(backlog.calls.drain(..calls_max.min(backlog.calls.len())));
        backlog.busy += 1;
        drop(state);
        lane.answer(calls);
        state = session.state.lock();
        state.backlogs[kind as usize].busy -= 1;
        state.received[index] = lane.sequence;
        if state.stage > Stage::Open {
            session.changed.notify_all();
        }
    }
    let is_lost = state.is_lost;
    drop(state);
    if kind == Kind::Quick {
        if !is_lost {
            // If this fails, the session ends with the connection of its heartbeats.
            let end = session.request(WorkerOperation::End { session: session.id, is_orderly: true });
            let _ = (lane.channel)(&end);
        }
        session.state.lock().stage = Stage::Closed;
        session.changed.notify_all();
    }
}

impl Lane<'_> {
    /// Sends `calls` until each has an answer or an error.
    fn answer(&mut self, mut calls: Vec<Submitted>) {
        let session = self.session;
        let mut deadline = calls.last().map_or_else(Deadline::never, |latest| latest.deadline);
        let fail =
            |calls: Vec<Submitted>, error: Error| calls.iter().for_each(|it| it.pending.complete(Err(error.clone())));
        loop {
            if session.state.lock().is_lost {
                let settlements = calls.extract_if(.., |it| matches!(it.call, Call::Settle(..)));
                settlements.for_each(|it| it.pending.complete(Ok(Answer::Expired)));
                return fail(calls, session.no_owner());
            }
            if calls.is_empty() {
                return;
            }
            match self.exchange(&calls, deadline) {
                Ok(Outcome::Answers(answers)) => {
                    let is_late = has_take(&calls) && !self.accept_jobs();
                    let answered = std::mem::take(&mut calls).into_iter().zip(answers);
                    for (submitted, answer) in answered {
                        match self.convert(&submitted.call, answer, is_late) {
                            Some(answer) => submitted.pending.complete(answer),
                            None if submitted.deadline.left().is_none() => {
                                submitted.pending.complete(Err(session.timed_out()))
                            }
                            None => calls.push(submitted),
                        }
                    }
                    if !calls.is_empty() {
                        // Only quick calls are postponed. The broker may be waiting for a settlement that is queued behind them.
                        let queued = &mut session.state.lock().backlogs[Kind::Quick as usize].calls;
                        calls.extend(queued.drain(..QUICK_CALLS_MAX.saturating_sub(calls.len()).min(queued.len())));
                        deadline = calls.last().map_or(deadline, |latest| latest.deadline);
                    }
                }
                Ok(Outcome::Lost { is_certain }) => {
                    session.give_up("its session with the broker has ended");
                    // The jobs of a take return with the session, so it can be repeated.
                    let is_unknown = |it: &mut Submitted| matches!(it.call, Call::Settle(..) | Call::Redrive(_));
                    if !is_certain {
                        let error = Error::Timeout {
                            what: "a call to a remote queue",
                            after: session
                                .transport
                                .request_timeout
                                .saturating_sub(deadline.left().unwrap_or_default()),
                            way_out: "its session with the broker has ended; the call may have taken effect, and any job \
                                      that is not finished is delivered again",
                        };
                        fail(calls.extract_if(.., is_unknown).collect(), error);
                    }
                }
                Err(error) => {
                    // The broker may hold jobs that no caller knows of, or that no caller will settle.
                    session.give_up(&format!("a call has failed: {error}"));
                    return fail(calls, error);
                }
            }
        }
    }

    /// Sends one request, and repeats it until it has a reply or `deadline` passes.
    fn exchange(&mut self, calls: &[Submitted], deadline: Deadline) -> Result<Outcome> {
        let session = self.session;
        let encode = |it: &Submitted| match &it.call {
            Call::Take(want) => match want.ahead {
                Some(ahead) => WorkerCall::Lease { max: want.max as u64, ahead: ahead as u64 },
                None => WorkerCall::Take { max: want.max as u64, lock: want.lock },
            },
            Call::Settle(key, settlement) => match key.part {
                Some((start, end)) => WorkerCall::SettleLeased(key.number, start..end, settlement.clone()),
                None => WorkerCall::Settle(key.number, settlement.clone()),
            },
            Call::Redrive(max) => WorkerCall::Redrive(*max),
            Call::Metrics => WorkerCall::Metrics,
            Call::CatchUp => WorkerCall::CatchUp,
            Call::Resume(jobs) => WorkerCall::Resume(jobs.iter().map(|(request, _)| *request).collect()),
            Call::UndoTake(take) => WorkerCall::UndoTake(*take),
            Call::Watch => unreachable!("the heartbeats serve watches"),
        };
        self.sequence += 1;
        if has_take(calls) {
            let mut state = session.state.lock();
            if state.is_lost {
                return Ok(Outcome::Lost { is_certain: true });
            }
            state.unanswered_take = Some(take_id(session.id, self.index, self.sequence));
        }
        let (lane, sequence, count, calls) = (self.index as u8, self.sequence, calls.len(), calls.iter().map(encode));
        let request =
            session.request(WorkerOperation::Calls { session: session.id, lane, sequence, calls: calls.collect() });
        let mut is_first_arrival = true;
        loop {
            match (self.channel)(&request) {
                Ok(WorkerReply::Answers(answers)) if answers.len() == count => return Ok(Outcome::Answers(answers)),
                Ok(WorkerReply::Lost { is_certain }) => {
                    return Ok(Outcome::Lost { is_certain: is_certain && is_first_arrival });
                }
                Ok(_) => return Err(unreadable("a reply that does not match the request")),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Passing { may_have_arrived, .. }) => is_first_arrival &= !may_have_arrived,
            }
            let pause = Deadline::after(RETRY_DELAY).earlier(deadline);
            let state = session.wait(pause, |it| it.is_lost || it.stage == Stage::Closed);
            match state.stage {
                Stage::Closed => return Err(CLOSED),
                _ if state.is_lost => return Ok(Outcome::Lost { is_certain: is_first_arrival }),
                _ if deadline.left().is_none() => return Err(session.timed_out()),
                _ => {}
            }
        }
    }

    /// Returns whether the callers may get the jobs of the answers that have just arrived. Those may have waited in a socket while this
    /// process was paused, and others have run the jobs.
    fn accept_jobs(&self) -> bool {
        let mut state = self.session.state.lock();
        let is_current = !state.is_lost && !state.has_expired();
        if is_current {
            state.unanswered_take = None;
        }
        is_current
    }

    /// Returns the key of the delivery with this `number`, and makes a cancellation of its job use `signal`.
    fn hold(&self, number: u64, signal: &StopHandle) -> DeliveryKey {
        let key = DeliveryKey { session: self.session.id, number, part: None };
        let mut state = self.session.state.lock();
        // A lease is settled in parts, and none of them is known to be the last.
        if state.cancellations.len() >= state.prune_at {
            state.cancellations.retain(|_, signal| signal.is_shared());
            state.prune_at = 2 * state.cancellations.len() + 16;
        }
        state.cancellations.insert(key, signal.clone());
        key
    }

    /// Converts the answer to `call`, or returns `None` if the call has to be sent again. Its jobs are not used if it `is_late`.
    fn convert(&self, call: &Call, answer: WorkerAnswer, is_late: bool) -> Option<Result<Answer>> {
        let are_leases = matches!(answer, WorkerAnswer::Leases(_));
        let job = |DeliveredJob { number, topic, partition, delivery, batch }| {
            let partition = TopicPartition { topic: self.session.topics.get(topic)?.clone(), partition };
            let records = Records::of_batch(Vec::from(batch))?;
            let record = records.get(records.len() - 1);
            let signal = StopHandle::new();
            let part = are_leases.then(|| (records.offset(0), record.offset() + 1));
            let key = DeliveryKey { part, ..self.hold(number, &signal) };
            Some(RemoteJob {
                key,
                partition,
                record,
                run: are_leases.then_some(records),
                delivery,
                cancellation: Some(signal),
            })
        };
        Some(match answer {
            WorkerAnswer::Done => Ok(Answer::Done),
            WorkerAnswer::Expired => Ok(Answer::Expired),
            _ if !answer.delivered().is_empty() && is_late => {
                self.session.give_up("its session has timed out");
                return None;
            }
            WorkerAnswer::Jobs(jobs) | WorkerAnswer::Leases(jobs) => {
                jobs.into_iter().map(job).collect::<Option<_>>().map(Answer::Jobs).ok_or_else(|| {
                    self.session.give_up("the broker has sent a job that cannot be decoded");
                    unreadable("a job that cannot be decoded")
                })
            }
            WorkerAnswer::Redriven(count) => Ok(Answer::Redriven(count)),
            WorkerAnswer::Metrics(values) => Ok(Answer::Metrics(Box::new(values.metrics()))),
            WorkerAnswer::AllMetrics { values, failed, cancelled, is_paused } => {
                Ok(Answer::Metrics(Box::new(QueueMetrics { failed, cancelled, is_paused, ..values.metrics() })))
            }
            WorkerAnswer::ChannelMetrics { values, failed, cancelled, is_paused, backlog } => {
                let metrics =
                    QueueMetrics { failed, cancelled, is_paused, backlog: Some(*backlog), ..values.metrics() };
                Ok(Answer::Metrics(Box::new(metrics)))
            }
            WorkerAnswer::Resumed(results) => match call {
                Call::Resume(jobs) if jobs.len() == results.len() => {
                    let hold = |(result, (_, signal)): (Resumed<u64>, &(_, _))| result.map(|it| self.hold(it, signal));
                    Ok(Answer::Resumed(results.into_iter().zip(jobs).map(hold).collect()))
                }
                // The previous release gets an empty `Resume` in its place.
                Call::UndoTake(_) => Ok(Answer::Done),
                _ => Err(unreadable("a reply that does not match the request")),
            },
            WorkerAnswer::Postponed => return None,
            WorkerAnswer::Failed(error) => Err(error.into_error()),
        })
    }
}

fn has_take(calls: &[Submitted]) -> bool {
    calls.iter().any(|submitted| matches!(submitted.call, Call::Take(_)))
}

fn unreadable(what: &str) -> Error {
    Error::Unsupported { what: format!("the broker has sent {what}; use the same release of Headwater on both sides") }
}
