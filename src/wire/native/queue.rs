//! The messages of a *worker session*, through which a queue's handle in another process takes and settles jobs.
//!
//! The session lives on the node that has the queue open, and any other node forwards to it. The client keeps it alive
//! with heartbeats, which also wait for jobs. It sends its calls in *lanes*. A lane has one request in flight, and the
//! session remembers the lane's last answers, so a request that is sent again takes effect once.
//!
//! The messages are encoded with postcard, so variants may only be added at the end.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use crate::broker::Broker;
use crate::common::backlog::Backlog;
use crate::common::config::Acks;
use crate::common::error::Error;
use crate::common::queue_metrics::QueueMetrics;
use crate::common::types::{Offset, PartitionId};
use crate::queue::backoff::Backoff;
use crate::queue::builder::QueueBuilder;
use crate::queue::partition::state::IN_FLIGHT_DEFAULT;
use crate::queue::resume::{Resumed, Resumption};
use crate::queue::settlement::{Settlement, bounded};
use crate::queue::shared::Settings;
use crate::queue::store::offers::TakeId;
use crate::wire::native::error::RemoteError;
use crate::wire::native::intern::TextPool;
use crate::wire::protocol::error_code;

/// The number of lanes in a session.
pub(crate) const LANES: usize = 6;
/// The most calls in one request.
pub(crate) const CALLS_MAX: usize = 4096;
/// The most typed workers that a session lists.
pub(crate) const WORKERS_MAX: usize = 256;
/// The most topics of a queue.
const TOPICS_MAX: usize = 100_000;
/// How long a session lasts without a heartbeat.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval between heartbeats, and the longest time for which one waits for a job.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The subject of the [`Error::NotCoordinator`] with which a node without a quorum refuses to steer a queue. It has changed nothing.
pub(crate) const NOT_STEERED: &str = "any queue, because it reaches no quorum";

/// A random number that identifies a session.
pub(crate) type SessionId = u128;

/// Returns the ID of the takes in a session's request.
pub(crate) fn take_id(session: SessionId, lane: usize, sequence: u64) -> TakeId {
    TakeId((session as u64).wrapping_add(sequence.wrapping_mul(LANES as u64)).wrapping_add(lane as u64))
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct WorkerRequest {
    pub(crate) queue: String,
    /// The settings of the session. The node that gets the request authorizes it against their topics.
    pub(crate) settings: WorkerSettings,
    pub(crate) operation: WorkerOperation,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum WorkerOperation {
    /// The form of `Open` in [version 0](super::previous). A client that is too old for it is refused.
    PreviousOpen { client: u64 },
    /// The form of `Heartbeat` in version 0.
    PreviousHeartbeat { session: SessionId, beat: Beat },
    /// Runs calls in their order, unless the lane has seen this sequence number. Reply: `Answers`.
    Calls {
        session: SessionId,
        lane: u8,
        sequence: u64,
        #[serde(deserialize_with = "calls")]
        calls: Vec<WorkerCall>,
    },
    /// Ends a session. Unless the end `is_orderly`, its deliveries count, and the client resumes them in another session. Reply: `Ended`.
    End { session: SessionId, is_orderly: bool },
    /// Opens the queue if needed, and starts a session that ends with this connection. Reply: `Opened`.
    Open {
        /// A random number that the sessions of one `Broker::connect` share. Suspects run alone among their jobs.
        client: u64,
        /// Whether the handle is on a node of the cluster.
        is_node: bool,
        is_channel: bool,
        /// A random number that the sessions of one handle share. The earlier ones end before this one starts. Version 0 has none.
        handle: Option<u64>,
    },
    /// Keeps a session alive, and moves it to this connection. Reply: `Alive`.
    Heartbeat {
        session: SessionId,
        /// Grows whenever the client gives up on a connection.
        generation: u64,
        beat: Beat,
    },
    /// Says that the connection with the heartbeats of this generation has closed. That ends the session, unless it has moved on
    /// to a later one. Reply: `Ended`.
    Disconnected { session: SessionId, generation: u64 },
}

/// The content of a heartbeat.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Beat {
    /// Whether to delay the reply until a take may find a job.
    pub(crate) waits: bool,
    #[serde(deserialize_with = "workers")]
    pub(crate) workers: Vec<RunningWorker>,
    /// The last sequence number in each lane whose answers have arrived.
    pub(crate) received: [u64; LANES],
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WorkerReply {
    Opened(SessionId),
    Alive {
        has_work: bool,
    },
    Answers(Vec<WorkerAnswer>),
    Ended,
    /// The session has ended. Unless that `is_certain` to have happened earlier, the request may have taken effect.
    Lost {
        is_certain: bool,
    },
    /// The request should be sent again, preferably to another node. The text gives the reason.
    Unavailable(String),
    Failed(CallError),
    /// As `Alive`, while the session holds deliveries whose jobs are cancelled.
    Cancelled {
        has_work: bool,
        numbers: Vec<u64>,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum WorkerCall {
    Take {
        max: u64,
        lock: Duration,
    },
    /// Settles the delivery with this number.
    Settle(u64, Settlement),
    Redrive(u64),
    Metrics,
    /// Stands for a call that the client may not make. Its answer is the error.
    Refused(CallError),
    /// Waits for the jobs that were sent before the call. Only nodes send this.
    CatchUp,
    /// Reserved. It is refused.
    AckMoved,
    /// Holds or acks the jobs that an earlier session has delivered.
    Resume(#[serde(deserialize_with = "resumptions")] Vec<Resumption>),
    /// Takes up to `max` jobs and `ahead` further ones as [leases](crate::queue::partition::lease). While a node of the previous
    /// release is left, it takes only up to `max` single jobs.
    Lease {
        max: u64,
        ahead: u64,
    },
    /// Settles the jobs at these offsets of the lease with this number.
    SettleLeased(u64, Range<Offset>, Settlement),
    /// Takes back the deliveries of an earlier session's request whose answers have not arrived.
    UndoTake(TakeId),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum WorkerAnswer {
    Done,
    Expired,
    Jobs(Vec<DeliveredJob>),
    Redriven(u64),
    /// A broker of the previous release may send this in place of `AllMetrics` just after its start.
    Metrics(Box<MetricValues>),
    /// The take was not run, because the reply is full or the node is catching up.
    Postponed,
    Failed(CallError),
    /// The answer to `Metrics`.
    AllMetrics {
        values: Box<MetricValues>,
        failed: u64,
        cancelled: u64,
        is_paused: bool,
    },
    /// The result for each job of a `Resume`, with the number of its new delivery.
    Resumed(Vec<Resumed<u64>>),
    Leases(Vec<DeliveredJob>),
    /// The answer to `Metrics` in the session of a channel, which a client of the previous release never opens.
    ChannelMetrics {
        values: Box<MetricValues>,
        failed: u64,
        cancelled: u64,
        is_paused: bool,
        backlog: Box<Backlog>,
    },
}

#[cfg(feature = "listener")]
impl WorkerCall {
    pub(crate) fn is_take(&self) -> bool {
        matches!(self, Self::Take { .. } | Self::Lease { .. })
    }
}

impl WorkerAnswer {
    /// Returns the jobs or leases that a take has delivered.
    pub(crate) fn delivered(&self) -> &[DeliveredJob] {
        if let Self::Jobs(jobs) | Self::Leases(jobs) = self { jobs } else { &[] }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct DeliveredJob {
    /// The number of the delivery in its session.
    pub(crate) number: u64,
    /// The index of the job's topic in [`WorkerSettings::topics`].
    pub(crate) topic: usize,
    pub(crate) partition: PartitionId,
    pub(crate) delivery: u32,
    /// A record batch with only the job's record, or with those of a lease.
    pub(crate) batch: Bytes,
}

/// An error of the broker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CallError {
    /// The error, if it has a form that can travel.
    typed: Option<Box<RemoteError>>,
    code: i16,
    message: String,
    /// Whether a later call may succeed, here or on another node.
    may_pass: bool,
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        Self {
            typed: RemoteError::of(&error).map(Box::new),
            code: error_code::code(&error),
            message: error.to_string(),
            may_pass: error.is_retriable() || error.is_closed() || matches!(error, Error::NotAMember),
        }
    }
}

impl CallError {
    pub(crate) fn into_error(self) -> Error {
        self.typed.and_then(|typed| typed.into_error()).unwrap_or_else(|| {
            if !self.may_pass {
                return Error::Rejected { code: self.code, what: self.message };
            }
            static CAUSES: TextPool = TextPool::new();
            let way_out = CAUSES.intern(&format!("the broker has reported: {}", self.message)).unwrap_or("try again");
            Error::Timeout { what: "a call to a remote queue", after: Duration::ZERO, way_out }
        })
    }
}

/// A typed worker, for `headwater queues describe`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RunningWorker {
    pub(crate) name: String,
    pub(crate) concurrency: usize,
    pub(crate) running: usize,
}

/// The arguments of a [`QueueBuilder`]. The broker validates them like those of its own application.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct WorkerSettings {
    #[serde(deserialize_with = "topics")]
    pub(crate) topics: Vec<String>,
    pub(crate) dead_letter: Option<String>,
    max_deliveries: Option<u32>,
    visibility_timeout: Duration,
    /// The first delay, the longest delay and the jitter.
    backoff: (Duration, Duration, u8),
    ack_durability: AckDurability,
    max_in_flight: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum AckDurability {
    Appended,
    Synced,
    Replicated,
}

impl WorkerSettings {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            topics: settings.topics.iter().map(ToString::to_string).collect(),
            dead_letter: settings.dead_letter.as_ref().map(ToString::to_string),
            max_deliveries: settings.max_deliveries,
            visibility_timeout: settings.visibility_timeout,
            backoff: settings.backoff.parts(),
            ack_durability: match settings.ack_acks {
                Acks::Appended => AckDurability::Appended,
                Acks::Synced => AckDurability::Synced,
                Acks::Replicated => AckDurability::Replicated,
            },
            max_in_flight: settings.max_in_flight.unwrap_or(IN_FLIGHT_DEFAULT),
        }
    }

    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn builder(&self, broker: &Broker, queue: &str) -> QueueBuilder {
        let (first, max, jitter) = self.backoff;
        let builder = broker
            .queue(queue)
            .visibility_timeout(self.visibility_timeout)
            .backoff(Backoff::exponential(first, max).jitter(jitter))
            .ack_durability(match self.ack_durability {
                AckDurability::Appended => Acks::Appended,
                AckDurability::Synced => Acks::Synced,
                AckDurability::Replicated => Acks::Replicated,
            });
        // The message cannot say that the handle has not set this rule.
        let builder =
            if self.max_in_flight == IN_FLIGHT_DEFAULT { builder } else { builder.max_in_flight(self.max_in_flight) };
        let builder = self.topics.iter().fold(builder, |builder, topic| builder.topic(topic));
        let builder = self.dead_letter.iter().fold(builder, |builder, topic| builder.dead_letter(topic));
        self.max_deliveries.into_iter().fold(builder, QueueBuilder::max_deliveries)
    }
}

fn topics<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    bounded::list(from, TOPICS_MAX, |_| 1)
}

fn workers<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<RunningWorker>, D::Error> {
    bounded::list(from, WORKERS_MAX, |_| 1)
}

fn resumptions<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Resumption>, D::Error> {
    bounded::list(from, CALLS_MAX, |_| 1)
}

fn calls<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<WorkerCall>, D::Error> {
    bounded::list(from, CALLS_MAX + bounded::BATCHES_MAX, |call| match call {
        WorkerCall::Settle(_, Settlement::AckWith(batches))
        | WorkerCall::SettleLeased(.., Settlement::AckWith(batches)) => 1 + batches.len(),
        WorkerCall::Resume(jobs) => 1 + jobs.len(),
        _ => 1,
    })
}

/// Defines [`MetricValues`] with the given fields of [`QueueMetrics`], and the conversions between the two.
macro_rules! metric_values {
    ($($field:ident: $type:ty),* $(,)?) => {
        /// [`QueueMetrics`] in a layout that stays the same when that type gains fields.
        #[derive(Clone, Debug, Serialize, Deserialize)]
        pub(crate) struct MetricValues {
            $($field: $type),*
        }

        impl MetricValues {
            #[cfg_attr(not(feature = "listener"), allow(dead_code))]
            pub(crate) fn new(metrics: &QueueMetrics) -> Self {
                Self { $($field: metrics.$field),* }
            }

            pub(crate) fn metrics(&self) -> QueueMetrics {
                QueueMetrics { $($field: self.$field,)* ..QueueMetrics::default() }
            }
        }
    };
}

metric_values! {
    ready: u64,
    in_flight: u64,
    delayed: u64,
    dead_waiting: u64,
    done_beyond_prefix: u64,
    oldest_age: Option<Duration>,
    partitions_full: usize,
    delivered: u64,
    acked: u64,
    expired: u64,
    skipped: u64,
    dead_lettered: u64,
    dead_letters_refused: u64,
    archived: u64,
    duplicates: u64,
}
