//! Version 0 of Native and QueueAdmin, which release 0.1.5 speaks.
//!
//! It has no variants for some values, and hides them in other fields. The rest of the crate sees only the newest version.

use std::time::Duration;

use crate::admin::queues::messages::QueueReply;
use crate::common::error::{Error, Result};
use crate::common::release::PREVIOUS_RELEASE;
use crate::queue::delivery::WHILE_HELD;
use crate::queue::job_info::{JobInfo, JobState};
use crate::queue::settlement::Settlement;
use crate::queue::store::endings::JobOutcome;
use crate::wire::native::queue::{SessionId, WorkerCall, WorkerOperation, WorkerRequest};

/// The upper half of a client's number. Releases up to 0.1.2 send a random one.
const CLIENT_MARK: u64 = 0x4857_0003 << 32;
/// The bits that are all set in the number of a node, and in no other client's.
const NODE_MARK: u64 = 0xfff << 20;
/// The first 32 bits of a session in which jobs can be resumed. Releases up to 0.1.4 send random ones.
const SESSION_MARK: u128 = 0x4857_0005;
/// The delay of a `Release` that keeps the job's place.
const IN_PLACE: Duration = Duration::from_nanos(1);
/// The start of the error of a `Reject` with the reason `undecodable`.
const UNDECODABLE: &str = "headwater.undecodable: ";

/// Converts a request to version 0.
pub(crate) fn encode_request(request: &mut WorkerRequest) {
    match request.operation {
        WorkerOperation::Open { client, is_node, .. } => {
            let client = CLIENT_MARK | (client >> 33) | if is_node { NODE_MARK } else { 0 };
            request.operation = WorkerOperation::PreviousOpen { client };
        }
        WorkerOperation::Heartbeat { session, ref mut beat, .. } => {
            request.operation = WorkerOperation::PreviousHeartbeat { session, beat: std::mem::take(beat) };
        }
        WorkerOperation::Disconnected { session, .. } => {
            request.operation = WorkerOperation::End { session, is_orderly: false };
        }
        _ => {}
    }
    for call in calls(request) {
        match *call {
            WorkerCall::Lease { max, .. } => *call = WorkerCall::Take { max, lock: WHILE_HELD },
            // That release stores no takes.
            WorkerCall::UndoTake(_) => *call = WorkerCall::Resume(Vec::new()),
            _ => {}
        }
    }
    for settlement in settlements(request) {
        match settlement {
            Settlement::ReleaseInPlace => *settlement = Settlement::Release(IN_PLACE),
            Settlement::RejectUndecodable { error } => {
                let error = error.as_ref().map(|text| format!("{UNDECODABLE}{text}"));
                *settlement = Settlement::Reject { is_undecodable: false, error };
            }
            _ => {}
        }
    }
}

/// Converts a request from version 0. The `PreviousOpen` of a client that is too old stays as it is.
#[cfg(feature = "listener")]
pub(crate) fn decode_request(request: &mut WorkerRequest) {
    match request.operation {
        WorkerOperation::PreviousOpen { client } if client >> 32 << 32 == CLIENT_MARK => {
            let is_node = client & NODE_MARK == NODE_MARK;
            request.operation = WorkerOperation::Open { client, is_node, is_channel: false, handle: None };
        }
        WorkerOperation::PreviousHeartbeat { session, ref mut beat } => {
            request.operation = WorkerOperation::Heartbeat { session, generation: 0, beat: std::mem::take(beat) };
        }
        _ => {}
    }
    for settlement in settlements(request) {
        match settlement {
            Settlement::Release(IN_PLACE) => *settlement = Settlement::ReleaseInPlace,
            Settlement::Reject { is_undecodable: false, error: Some(error) } => {
                if let Some(text) = error.strip_prefix(UNDECODABLE) {
                    *settlement = Settlement::RejectUndecodable { error: Some(text.into()) };
                }
            }
            _ => {}
        }
    }
}

fn calls(request: &mut WorkerRequest) -> &mut [WorkerCall] {
    if let WorkerOperation::Calls { calls, .. } = &mut request.operation { calls } else { &mut [] }
}

fn settlements(request: &mut WorkerRequest) -> impl Iterator<Item = &mut Settlement> {
    calls(request)
        .iter_mut()
        .filter_map(|call| if let WorkerCall::Settle(_, settlement) = call { Some(settlement) } else { None })
}

/// Converts a reply to version 0, which sends the outcome of a finished job as its `reason`.
#[cfg(feature = "listener")]
pub(crate) fn encode_reply(reply: QueueReply) -> QueueReply {
    let QueueReply::Job(job) = reply else { return reply };
    QueueReply::PreviousJob(job.map(|job| match job.outcome {
        Some(outcome) => JobInfo { reason: Some(outcome.as_str().into()), ..job },
        None => job,
    }))
}

/// Converts a reply from version 0.
pub(crate) fn decode_reply(reply: QueueReply) -> QueueReply {
    let QueueReply::PreviousJob(job) = reply else { return reply };
    QueueReply::Job(job.map(|job| {
        if job.state != JobState::Finished {
            return job;
        }
        let outcome = JobOutcome::ALL.into_iter().find(|outcome| job.reason.as_deref() == Some(outcome.as_str()));
        JobInfo { reason: None, outcome, ..job }
    }))
}

/// Returns the ID of a new session, given a random one. A client of version 0 resumes its jobs only in such a session.
#[cfg(feature = "listener")]
pub(crate) fn session_id(random: SessionId) -> SessionId {
    (SESSION_MARK << 96) | (random >> 32)
}

/// Fails if the broker that has opened `session` is older than the previous release.
pub(crate) fn check_session(session: SessionId) -> Result<()> {
    if session >> 96 == SESSION_MARK { Ok(()) } else { Err(too_old("the broker, or a node of its cluster,")) }
}

/// Returns the error for a `peer` that is older than the previous release.
pub(crate) fn too_old(peer: &str) -> Error {
    let what = format!(
        "{peer} runs a release of Headwater before {PREVIOUS_RELEASE}, with which release {} cannot share a queue; upgrade it",
        env!("CARGO_PKG_VERSION")
    );
    Error::Unsupported { what }
}

#[cfg(all(test, feature = "listener"))]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::wire::native::encode;
    use crate::wire::native::queue::WorkerSettings;

    /// Returns the bytes of `operation` in version 0, after checking that they convert back.
    fn in_version_0(operation: WorkerOperation) -> Vec<u8> {
        let broker = Broker::in_memory().expect("a broker");
        let settings = WorkerSettings::new(&broker.queue("q").topic("t").settings().expect("valid settings"));
        let mut request = WorkerRequest { queue: "q".into(), settings, operation: operation.clone() };
        encode_request(&mut request);
        let bytes = encode(&request.operation);
        decode_request(&mut request);
        match (operation, request.operation) {
            (WorkerOperation::Open { is_node, .. }, WorkerOperation::Open { is_node: decoded, .. }) => {
                assert_eq!(decoded, is_node)
            }
            (operation, decoded) => assert_eq!(encode(&decoded), encode(&operation)),
        }
        bytes
    }

    /// The expected bytes follow from the declarations of release 0.1.5.
    #[test]
    fn requests_have_the_bytes_of_the_previous_release() {
        let settle = |settlement| {
            let calls = vec![WorkerCall::Settle(7, settlement)];
            in_version_0(WorkerOperation::Calls { session: 0, lane: 0, sequence: 0, calls })[5..].to_vec()
        };
        assert_eq!(settle(Settlement::ReleaseInPlace), [1, 7, 3, 0, 1]);
        let rejected = settle(Settlement::RejectUndecodable { error: Some("x".into()) });
        assert_eq!(rejected, [&[1, 7, 4, 0, 1, 24][..], b"headwater.undecodable: x"].concat());
        let beat = crate::wire::native::queue::Beat { waits: true, workers: Vec::new(), received: [1, 2, 3, 4, 5, 6] };
        let heartbeat = in_version_0(WorkerOperation::Heartbeat { session: 9, generation: 0, beat });
        assert_eq!(heartbeat, [1, 9, 1, 0, 1, 2, 3, 4, 5, 6]);
        for (is_node, number) in [(false, 0x4857_0003_7fff_ffff_u64), (true, 0x4857_0003_ffff_ffff)] {
            assert_eq!(
                in_version_0(WorkerOperation::Open { client: u64::MAX, is_node, is_channel: false, handle: None }),
                encode(&(0_u8, number))
            );
        }
    }

    #[test]
    fn outcome_of_a_job_arrives_in_both_versions() {
        let job = JobInfo { outcome: Some(JobOutcome::Cancelled), ..JobInfo::new(JobState::Finished, "t", 0, 7) };
        let reply = QueueReply::Job(Some(job));
        for sent in [reply.clone(), encode_reply(reply.clone())] {
            assert_eq!(decode_reply(postcard::from_bytes(&encode(&sent)).unwrap()), reply);
        }
    }

    #[test]
    fn session_of_an_older_broker_is_refused() {
        assert!(check_session(session_id(SessionId::MAX)).is_ok());
        assert!(check_session(SessionId::MAX).unwrap_err().to_string().contains("before 0.1.5"));
    }
}
