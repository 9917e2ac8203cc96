//! Authorizes the requests of [worker sessions](crate::wire::native::queue), and charges their quotas.

use std::time::Duration;

use super::producers::admit_output;
use crate::broker::auth::quota::Meter;
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::kafka::context::RequestContext;
use crate::kafka::share::service::ShareService;
use crate::queue::access::{Access, check_create};
use crate::queue::settlement::Settlement;
use crate::wire::native::queue::{
    CALLS_MAX, CallError, WorkerAnswer, WorkerCall, WorkerOperation, WorkerReply, WorkerRequest,
};

/// How long a node waits for a topic that the client names. Another node may just have created it.
const NEW_TOPIC_WAIT: Duration = Duration::from_secs(2);

/// Runs a request on the node that has its queue open.
///
/// A client that loses its permissions keeps its session, so that it can finish the jobs that it holds.
pub(super) async fn serve(session: &RequestContext, mut request: WorkerRequest) -> Result<WorkerReply> {
    let builder = request.settings.builder(session.broker(), &request.queue);
    let may = |access| session.caller().permit(builder.needs(access)).map(drop);
    let may_take = may(Access::Work);
    let topics = request.settings.topics.iter().map(|topic| TopicName::new_for_users(topic));
    let topics = topics.collect::<Result<Vec<_>, _>>()?;
    let (meta, mut is_denied) = (&session.registry().context().meta, false);
    let topic_wait = if session.cluster().is_some() { NEW_TOPIC_WAIT } else { Duration::ZERO };
    match &mut request.operation {
        WorkerOperation::PreviousOpen { .. } | WorkerOperation::PreviousHeartbeat { .. } => {
            return Err(crate::wire::native::previous::too_old("the client"));
        }
        WorkerOperation::Open { .. } => {
            may_take?;
            if let Some(name) = &request.settings.dead_letter {
                let (name, caller) = (TopicName::new_for_users(name)?, session.caller());
                // Opening the queue creates a missing dead-letter topic.
                if meta.find(&name).is_none()
                    && let Err(denied) = check_create(caller, &name)
                {
                    session.poll_until(topic_wait, || meta.find(&name).is_some()).await;
                    meta.find(&name).ok_or(denied)?;
                }
            }
            session.poll_until(topic_wait, || topics.iter().all(|topic| meta.find(topic).is_some())).await;
        }
        WorkerOperation::Heartbeat { beat, .. } => is_denied = may_take.is_err() && std::mem::take(&mut beat.waits),
        WorkerOperation::Calls { calls, .. } if calls.len() > CALLS_MAX => {
            let limit = format!("a request has at most {CALLS_MAX}");
            return Err(Error::InvalidConfig { setting: "calls", value: calls.len().to_string(), limit });
        }
        WorkerOperation::Calls { calls, .. } => {
            let output_topics = Vec::from_iter(calls.iter().flat_map(output_of).map(|batch| batch.place.0));
            if output_topics.is_empty() {
                authorize(session, &topics, &may_take, || may(Access::Redrive), calls);
            } else {
                session.poll_until(topic_wait, || output_topics.iter().all(|id| meta.name_of(*id).is_some())).await;
                session.blocking(|| authorize(session, &topics, &may_take, || may(Access::Redrive), calls)).await;
            }
        }
        WorkerOperation::End { .. } | WorkerOperation::Disconnected { .. } => {}
    }
    Ok(match ShareService::of(session.broker()).call_worker(session, request).await {
        // The client's next take gets the error.
        WorkerReply::Alive { .. } if is_denied => WorkerReply::Alive { has_work: true },
        WorkerReply::Answers(answers) => {
            charge_fetches(session, &topics, &answers);
            WorkerReply::Answers(answers)
        }
        reply => reply,
    })
}

fn output_of(call: &WorkerCall) -> &[PartitionBatch] {
    if let WorkerCall::Settle(_, Settlement::AckWith(batches)) = call { batches } else { &[] }
}

/// Replaces the calls that the client may not make with their errors.
fn authorize(
    session: &RequestContext,
    topics: &[TopicName],
    may_take: &Result<()>,
    may_redrive: impl Fn() -> Result<()>,
    calls: &mut [WorkerCall],
) {
    let has_quota = |topic| take_meter(session, topic).map_or(Ok(()), |mut meter| meter.throttle_time().map(drop));
    let has_take = calls.iter().any(WorkerCall::is_take);
    let may_fetch = may_take.clone().and_then(|()| topics.iter().filter(|_| has_take).try_for_each(has_quota));
    for call in calls {
        let allowed = match call {
            WorkerCall::Take { .. } | WorkerCall::Lease { .. } => may_fetch.clone(),
            WorkerCall::Metrics | WorkerCall::Resume(_) | WorkerCall::UndoTake(_) => may_take.clone(),
            WorkerCall::Redrive(_) => may_take.clone().and_then(|()| may_redrive()),
            WorkerCall::Settle(_, Settlement::AckWith(batches)) => admit_output(session, batches),
            WorkerCall::Settle(..) | WorkerCall::SettleLeased(..) | WorkerCall::Refused(_) => Ok(()),
            WorkerCall::CatchUp | WorkerCall::AckMoved => {
                Err(Error::Unsupported { what: "only a node of the cluster may make this call".into() })
            }
        };
        if let Err(error) = allowed {
            *call = WorkerCall::Refused(CallError::from(error));
        }
    }
}

fn charge_fetches(session: &RequestContext, topics: &[TopicName], answers: &[WorkerAnswer]) {
    let mut bytes = vec![0; topics.len()];
    for job in answers.iter().flat_map(WorkerAnswer::delivered) {
        bytes.get_mut(job.topic).into_iter().for_each(|sum| *sum += job.batch.len());
    }
    for (topic, bytes) in topics.iter().zip(bytes).filter(|(_, bytes)| *bytes > 0) {
        take_meter(session, topic).into_iter().for_each(|mut meter| session.charge(&mut meter, bytes));
    }
}

fn take_meter(session: &RequestContext, topic: &TopicName) -> Option<Meter> {
    Access::Work.quota().map(|quota| session.meter(quota, Some(topic)))
}
