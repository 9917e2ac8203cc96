//! The API endpoints for work queues: the list of queues, one queue's figures and workers, and a sample of its jobs.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use crate::admin::queues::local::{self, AuthorizedCommand};
use crate::admin::queues::messages::{
    JobCounts, JobStatus, PeekedJob, QueueCommand, QueueDescription, QueueReply, QueueRequest, WorkerDescription,
};
use crate::broker::Broker;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId};
use crate::dashboard::Dashboard;
use crate::dashboard::query::{Query, invalid_parameter, page};
use crate::dashboard::record_json::{Bytes, PREVIEW};
use crate::dashboard::sampler::CACHE_TIME_FACTOR;
use crate::platform::sync::plain::Mutex;

/// The maximum number of workers listed for one queue.
const WORKERS_MAX: usize = 200;
/// The number of jobs that the page shows.
const JOBS_MAX: u32 = 20;

/// Recent replies, each with the broker uptime at which it expires. Counting a large backlog takes a while, and every
/// open page asks again and again.
#[derive(Debug, Default)]
pub(super) struct QueueCache(Mutex<SortedMap<(String, Option<JobStatus>), CachedReply>>);

type CachedReply = (Duration, Arc<QueueReply>);

impl QueueCache {
    /// Returns the jobs of `queue` in a state, or its description if that is `None`. Authorizes a cached reply too.
    fn reply(&self, broker: &Broker, queue: &str, status: Option<JobStatus>) -> Result<Arc<QueueReply>> {
        let command = status.map_or(QueueCommand::Describe, |status| QueueCommand::Peek(status, JOBS_MAX));
        let (clock, key) = (&broker.registry().context().clock, (queue.to_owned(), status));
        let began = clock.uptime();
        self.0.lock().retain(|_, (expires, _)| began < *expires);
        let cached = self.0.lock().get(&key).cloned();
        if let Some((_, reply)) = cached {
            return AuthorizedCommand::new(broker, queue, command.into()).map(|_| reply);
        }
        let reply = Arc::new(QueueRequest::Queue(queue.into(), command).run(broker)?);
        let now = clock.uptime();
        self.0.lock().insert(key, (now + now.saturating_sub(began) * CACHE_TIME_FACTOR, Arc::clone(&reply)));
        Ok(reply)
    }

    fn describe(&self, broker: &Broker, queue: &str) -> Result<QueueDescription> {
        match &*self.reply(broker, queue, None)? {
            QueueReply::Description(description) => Ok(description.clone()),
            _ => Err(unexpected_reply()),
        }
    }
}

fn unexpected_reply() -> Error {
    Error::Unsupported { what: "the node that has the queue open sent an unexpected reply".into() }
}

#[derive(Serialize)]
pub(super) struct Queues {
    /// The number of queues whose name matches the request's `filter` parameter, across all pages.
    matching: usize,
    queues: Vec<Row>,
}

/// A queue's figures. An unknown one is null.
#[derive(Serialize)]
struct Row {
    name: String,
    #[serde(flatten)]
    jobs: JobCounts,
    dead: Option<u64>,
    paused: bool,
    worker_count: Option<usize>,
    topics: Vec<String>,
    warnings: Vec<String>,
}

impl Row {
    fn unreadable(name: String, error: &Error) -> Self {
        let (jobs, dead, paused, worker_count, topics) = Default::default();
        Self { name, jobs, dead, paused, worker_count, topics, warnings: vec![format!("cannot be read: {error}")] }
    }

    fn new(queue: &QueueDescription) -> Self {
        Self {
            name: queue.queue.clone(),
            jobs: queue.jobs,
            dead: queue.dead,
            paused: queue.is_paused(),
            worker_count: queue.workers.as_ref().map(Vec::len),
            topics: queue.topics.clone(),
            warnings: queue.warnings.clone(),
        }
    }
}

#[derive(Serialize)]
pub(super) struct Queue {
    #[serde(flatten)]
    row: Row,
    dead_letter_topics: Vec<String>,
    workers: Vec<WorkerDescription>,
    partition_count: usize,
    partitions: Vec<Partition>,
}

#[derive(Serialize)]
struct Partition {
    topic: String,
    partition: PartitionId,
    #[serde(flatten)]
    jobs: JobCounts,
}

#[derive(Serialize)]
pub(super) struct Jobs {
    jobs: Vec<Job>,
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct Job {
    state: Option<JobStatus>,
    topic: String,
    partition: PartitionId,
    offset: Offset,
    /// The position that names the job in commands.
    position: String,
    timestamp: i64,
    deliveries: u32,
    priority: i8,
    due: Option<i64>,
    reason: Option<String>,
    reason_text: Option<String>,
    error: Option<String>,
    id: Option<String>,
    value: Option<Bytes>,
}

impl Job {
    fn new(job: &PeekedJob) -> Self {
        let PeekedJob { status: state, partition, offset, timestamp, deliveries, priority, due, .. } = *job;
        let (topic, reason, error) = (job.topic.clone(), job.reason.clone(), job.error.clone());
        let value = job.value.as_ref().map(|value| Bytes::new(value, PREVIEW.bytes));
        let (reason_text, position) = (job.reason_text().map(Into::into), job.position());
        Self {
            state,
            topic,
            partition,
            offset,
            position: format!("{}:{}:{}", position.0, position.1, position.2),
            timestamp,
            deliveries,
            priority,
            due,
            reason,
            reason_text,
            error,
            id: job.id().map(|id| String::from_utf8_lossy(id).into_owned()),
            value,
        }
    }
}

impl Dashboard {
    /// Returns one page of the list of queues, sorted by name. Omits those whose topics the user may not describe.
    pub(super) fn queues(&self, broker: &Broker, query: &Query<'_>) -> Result<Queues> {
        let (mut names, matches) = (local::list(broker)?, query.name_filter());
        names.retain(|name| matches(name));
        let (matching, mut queues) = (names.len(), Vec::new());
        for name in page(names, query.rows()?) {
            match self.queue_cache.describe(broker, &name) {
                Err(Error::Denied { .. } | Error::UnknownGroup { .. }) => {}
                Err(error) if !error.is_closed() => queues.push(Row::unreadable(name, &error)),
                described => queues.push(Row::new(&described?)),
            }
        }
        Ok(Queues { matching, queues })
    }

    /// Returns the queue named in `query`, with one page of its partitions.
    pub(super) fn queue(&self, broker: &Broker, query: &Query<'_>) -> Result<Queue> {
        let queue = self.queue_cache.describe(broker, query.required("name")?)?;
        let partition = |(topic, partition, jobs)| Partition { topic, partition, jobs };
        Ok(Queue {
            row: Row::new(&queue),
            dead_letter_topics: queue.dead_letter_topics,
            workers: queue.workers.into_iter().flatten().take(WORKERS_MAX).collect(),
            partition_count: queue.partitions.len(),
            partitions: page(queue.partitions, query.rows()?).into_iter().map(partition).collect(),
        })
    }

    /// Returns the first jobs of the queue named in `query` that are in its `state`, by default the ready ones.
    pub(super) fn jobs(&self, broker: &Broker, query: &Query<'_>) -> Result<Jobs> {
        let state = query.text("state").unwrap_or("ready");
        let status = JobStatus::ALL.into_iter().find(|status| status.as_str() == state);
        let status = status
            .ok_or_else(|| invalid_parameter("state", state, "the states are ready, running, waiting and dead"))?;
        match &*self.queue_cache.reply(broker, query.required("name")?, Some(status))? {
            QueueReply::Jobs(jobs, warnings) => {
                Ok(Jobs { jobs: jobs.iter().map(Job::new).collect(), warnings: warnings.clone() })
            }
            _ => Err(unexpected_reply()),
        }
    }
}
