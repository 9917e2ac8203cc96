//! The API endpoints for work queues: the list of queues, one queue's figures and workers, and a sample of its jobs.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use crate::admin::queues::backlog::StoredQueue;
use crate::admin::queues::local::{self, AuthorizedCommand};
use crate::admin::queues::messages::{
    JobCounts, JobStatus, PeekedJob, QueueCommand, QueueDescription, QueueOwner, QueueReply, WorkerDescription,
};
use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::backlog::Backlog;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicName};
use crate::dashboard::Dashboard;
use crate::dashboard::query::{Query, invalid_parameter, page};
use crate::dashboard::record_json::{Bytes, PREVIEW};
use crate::dashboard::sampler::cache_time;
use crate::platform::sync::plain::Mutex;
use crate::queue::access::Access;

/// The maximum number of workers listed for one queue.
const WORKERS_MAX: usize = 200;
/// The number of jobs that the page shows.
const JOBS_MAX: u32 = 20;

/// Recent replies. Counting a large backlog takes a while, and every open page asks again and again.
#[derive(Debug, Default)]
pub(super) struct QueueCache(Mutex<SortedMap<(String, Option<JobStatus>), CachedReply>>);

#[derive(Debug)]
struct CachedReply {
    /// The broker uptime at which the reply expires.
    expires: Duration,
    /// The command that gave the reply. It names the topics from which the reply can have jobs and figures.
    command: AuthorizedCommand,
    reply: Arc<QueueReply>,
}

impl QueueCache {
    /// Returns the jobs of `queue` in a state, or its description if that is `None`. A cached reply serves only a caller
    /// that is authorized for the same topics, because the queue may have lost one since.
    fn reply(&self, broker: &Broker, queue: &str, status: Option<JobStatus>) -> Result<Arc<QueueReply>> {
        let command = status.map_or(QueueCommand::Describe, |status| QueueCommand::Peek(status, JOBS_MAX));
        let command = AuthorizedCommand::within_quota(broker, queue, command.into())?;
        let (clock, key) = (&broker.registry().context().clock, (queue.to_owned(), status));
        let began = clock.uptime();
        self.0.lock().retain(|_, cached| began < cached.expires);
        if let Some(cached) = self.0.lock().get(&key).filter(|cached| cached.command == command) {
            return Ok(Arc::clone(&cached.reply));
        }
        let reply = Arc::new(command.route(broker, queue)?);
        let now = clock.uptime();
        let expires = now + cache_time(now.saturating_sub(began));
        self.0.lock().insert(key, CachedReply { expires, command, reply: Arc::clone(&reply) });
        Ok(reply)
    }

    fn describe(&self, broker: &Broker, queue: &str) -> Result<QueueDescription> {
        match &*self.reply(broker, queue, None)? {
            QueueReply::Description(description) => Ok(description.clone()),
            _ => Err(unexpected_reply()),
        }
    }
}

/// Removes the queues that read a topic which the caller may not describe. A queue whose state cannot be read stays, so
/// that the page shows the error.
fn retain_describable(broker: &Broker, queues: &mut Vec<String>) {
    let mut hidden = broker.registry().context().meta.topics();
    hidden.retain(|(topic, _)| !broker.caller().may(Operation::Describe, &Resource::topic(topic.as_str())));
    // Most users see all topics, and then only the queues of one page have to be read.
    if !hidden.is_empty() {
        let reads_hidden = |(queue, _): (StoredQueue, _)| hidden.iter().any(|(_, topic)| queue.reads(topic.id));
        queues.retain(|name| !StoredQueue::read_available(broker, name).is_ok_and(reads_hidden));
    }
}

/// Counts the records of `jobs` against the caller's quota for `access`. A dead letter counts for its job's topic.
fn charge(broker: &Broker, access: Access, jobs: &[PeekedJob]) {
    for job in jobs {
        let bytes = [&job.key, &job.value].into_iter().flatten().map(Vec::len).sum();
        if let Ok(topic) = TopicName::new(job.position().0).or_else(|_| TopicName::new(&job.topic)) {
            access.charge(broker.registry().context(), broker.caller(), &topic, bytes);
        }
    }
}

fn unexpected_reply() -> Error {
    Error::Unsupported { what: "the node that has the queue open sent an unexpected reply".into() }
}

#[derive(Serialize)]
pub(super) struct Queues {
    /// The number of queues that the user may see and whose name matches the request's `filter` parameter, across all
    /// pages.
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
    open: Option<bool>,
    /// The name of the node that has the queue open.
    owner: Option<String>,
    topics: Vec<String>,
    warnings: Vec<String>,
}

impl Row {
    fn unreadable(name: String, error: &Error) -> Self {
        let (jobs, dead, paused, worker_count, open, owner, topics) = Default::default();
        Self {
            name,
            jobs,
            dead,
            paused,
            worker_count,
            open,
            owner,
            topics,
            warnings: vec![format!("cannot be read: {error}")],
        }
    }

    fn new(queue: &QueueDescription, owner: &QueueOwner) -> Self {
        Self {
            name: queue.queue.clone(),
            jobs: queue.jobs,
            dead: queue.dead,
            paused: queue.is_paused(),
            worker_count: queue.workers.as_ref().map(Vec::len),
            open: owner.is_open(),
            owner: owner.node().map(Into::into),
            topics: queue.topics.clone(),
            warnings: queue.warnings.clone(),
        }
    }
}

#[derive(Serialize)]
pub(super) struct Queue {
    #[serde(flatten)]
    row: Row,
    /// Null unless a channel has the queue open.
    backlog: Option<Backlog>,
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
        retain_describable(broker, &mut names);
        let (matching, mut queues) = (names.len(), Vec::new());
        for name in page(names, query.rows()?) {
            match self.queue_cache.describe(broker, &name) {
                Err(Error::Denied { .. } | Error::UnknownGroup { .. }) => {}
                Err(error) if !error.is_closed() => queues.push(Row::unreadable(name, &error)),
                described => queues.push(Row::new(&described?, &local::owner(broker, &name)?)),
            }
        }
        Ok(Queues { matching, queues })
    }

    /// Returns the queue named in `query`, with one page of its partitions.
    pub(super) fn queue(&self, broker: &Broker, query: &Query<'_>) -> Result<Queue> {
        let mut queue = self.queue_cache.describe(broker, query.required("name")?)?;
        queue
            .dead_letter_topics
            .retain(|name| broker.caller().may(Operation::Describe, &Resource::topic(name.as_str())));
        let partition = |(topic, partition, jobs)| Partition { topic, partition, jobs };
        let measure = AuthorizedCommand::within_quota(broker, &queue.queue, QueueCommand::Backlog.into())?;
        let QueueReply::Backlog(backlog) = measure.route(broker, &queue.queue)? else { return Err(unexpected_reply()) };
        Ok(Queue {
            backlog,
            row: Row::new(&queue, &local::owner(broker, &queue.queue)?),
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
                charge(broker, Access::of_peek(status.state()), jobs);
                Ok(Jobs { jobs: jobs.iter().map(Job::new).collect(), warnings: warnings.clone() })
            }
            _ => Err(unexpected_reply()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::auth::acl::Acl;
    use crate::broker::auth::principal::Principal;
    use crate::common::record::Record;

    /// A reply stays cached for a multiple of the time that it took, so only a unit test can make sure that it does.
    #[test]
    fn cached_jobs_of_a_deleted_topic_are_not_shown() {
        let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
        for name in ["open", "secret"] {
            broker.topic(name).create().unwrap().producer().unwrap().produce(Record::new(name)).unwrap();
            drop(broker.queue("q").topic(name).build().unwrap());
        }
        let user = Principal::user("ann");
        let grants = [(Operation::Describe, Resource::group("q")), (Operation::Read, Resource::topic("open"))];
        broker.acls().add(grants.map(|(operation, on)| Acl::allow(user.clone(), operation, on))).unwrap();
        let (restricted, cache) = (broker.as_principal(user).unwrap(), QueueCache::default());
        let ready = |broker| cache.reply(broker, "q", Some(JobStatus::Ready));
        let topics = |reply: &QueueReply| Vec::from_iter(reply.clone().into_jobs().into_iter().map(|job| job.topic));

        let first = ready(&broker).unwrap();
        assert_eq!(topics(&first), ["open", "secret"]);
        cache.0.lock().values_mut().for_each(|cached| cached.expires = Duration::MAX);
        assert!(Arc::ptr_eq(&first, &ready(&broker).unwrap()), "the reply is not cached");
        assert_eq!(ready(&restricted).unwrap_err().kind(), "denied");
        broker.delete_topic("secret").unwrap();
        assert_eq!(topics(&ready(&restricted).unwrap()), ["open"]);
    }
}
