//! The methods of a queue's handle that steer its jobs.

use crate::common::error::Result;
use crate::common::types::TopicName;
use crate::queue::access::Access;
use crate::queue::control::Redrive;
use crate::queue::job_info::{JobAction, JobInfo, JobKey, Steering};
use crate::queue::{Backend, Queue};

impl Queue {
    /// Looks up, cancels, reschedules or redrives one job, which `key` names by its ID or by the position that its send
    /// returned. Returns the job as it is afterwards, once any change is durable. Returns `None` if no such job is known.
    /// [`JobOutcome`](crate::JobOutcome) says how long the queue remembers a finished job.
    ///
    /// The time to find a job hardly depends on the size of the queue.
    ///
    /// ```
    /// use headwater::{Broker, JobAction, JobOptions, JobState, Record};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::in_memory()?;
    /// let mut mails = broker.topic("mails").create()?.producer()?;
    /// let queue = broker.queue("mailers").topic("mails").dead_letter("mails.dead").build()?;
    /// let tomorrow = JobOptions::new().id("reminder-7").delay(Duration::from_secs(86_400));
    /// let position = mails.produce(Record::new("reminder").job(&tomorrow))?;
    ///
    /// assert_eq!(queue.job(position, JobAction::LookUp)?.map(|job| job.state), Some(JobState::Waiting));
    /// assert_eq!(queue.job("reminder-7", JobAction::Cancel)?.map(|job| job.state), Some(JobState::Cancelled));
    /// assert_eq!(queue.metrics()?.unfinished(), 0);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::InvalidConfig`](crate::Error::InvalidConfig) if several unfinished jobs have the ID, or the position does
    ///   not name one of the queue's topics, or another job has the ID of a job to redrive.
    /// - [`Error::Denied`](crate::Error::Denied) without `Read` on the dead-letter topic. A redrive also needs `Write` on
    ///   the queue's topics.
    /// - [`Error::Unsupported`](crate::Error::Unsupported) on Apache Kafka.
    /// - Any error from reading or writing the queue. After a timeout, the action may have taken effect.
    #[doc(alias = "cancel", alias = "look_up", alias = "reschedule")]
    pub fn job(&self, key: impl Into<JobKey>, action: JobAction) -> Result<Option<JobInfo>> {
        let mut key = key.into();
        if let (JobKey::Position { topic: topic @ None, .. }, [only]) = (&mut key, &self.settings().topics[..]) {
            *topic = Some(only.to_string());
        }
        let shared = match &self.backend {
            Backend::Local(shared) => shared,
            Backend::Elsewhere(queue) => return Ok(queue.steer(self, Steering::Job(key, action))?.pop()),
        };
        let accesses = Access::of_action(action);
        let job = shared.control(self.broker.caller(), |control| {
            let dead_letters = Vec::from_iter(control.dead_letters.iter().map(|topic| topic.name().as_str()));
            accesses.iter().try_for_each(|access| self.authorize(*access, &dead_letters))?;
            self.wait_for_quota(accesses[0])?;
            control.job(&key, action)
        })?;
        self.charge(accesses[0], job.as_slice());
        Ok(job)
    }

    /// Async version of [`job`](Self::job). If the future is cancelled after its first poll, the action continues.
    ///
    /// # Errors
    /// As [`job`](Self::job).
    pub async fn job_async(&self, key: impl Into<JobKey>, action: JobAction) -> Result<Option<JobInfo>> {
        let queue = self.clone();
        let key = key.into();
        self.context().threads().unblock(move || queue.job(key, action)).await
    }

    /// Pauses or resumes a queue that is open in this process, without checking any permission.
    pub(crate) fn store_paused(&self, is_paused: bool) -> Result<()> {
        if let Backend::Local(shared) = &self.backend { shared.queue.set_paused(is_paused) } else { Ok(()) }
    }

    /// Brings back up to `max` of this queue's dead jobs, oldest first, and returns the count. Each keeps its position, ID,
    /// priority and timestamp, and its delivery count starts again. No other queue or group sees it. A job with an invalid
    /// option does not run, and dies again. A job whose ID now belongs to another stays dead, and the
    /// call raises an alert. That includes any job sent before the call, so a job with an ID also stays dead while a partition of
    /// its topic cannot be read. The dead jobs of the queue's other topics are left for a handle that names those.
    ///
    /// If the job's topic has been replaced, the job is sent as a new record that other queues skip. If the topic has been
    /// deleted, the record goes to the queue's first topic.
    ///
    /// The queue remembers which dead letters it has redriven. They stay in the dead-letter topic until its retention
    /// deletes them. A crash during the call neither loses nor repeats a job.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`](crate::Error::InvalidConfig) if the queue's
    /// [state limit](crate::BrokerBuilder::queue_state_limit) leaves room for no job.
    /// [`Error::StorageFull`](crate::Error::StorageFull) if the disk or its budget has room for no job. If it has room for some,
    /// the call brings those back, and raises an alert.
    /// [`Error::Denied`](crate::Error::Denied) without `Read` on
    /// the dead-letter topic and `Write` on the queue's topics. Any error from reading or storing the jobs.
    pub fn redrive(&self, max: u64) -> Result<u64> {
        self.bring_back(max, Redrive::InPlace)
    }

    /// Sends up to `max` dead letters to their topics as new records, oldest first, and returns the count.
    ///
    /// The records get the current timestamp, and keep only the priority among their options. Other queues and groups see them
    /// too. Each has the header `headwater.job.letter`, so that a crash cannot make the queue send it twice. The job of a topic that no consumer
    /// reads goes to the handle's first topic, or from a remote handle to its own.
    ///
    /// # Errors
    /// As [`redrive`](Self::redrive). [`Error::InvalidConfig`](crate::Error::InvalidConfig) if the queue has no dead-letter topic.
    pub fn redrive_as_new(&self, max: u64) -> Result<u64> {
        self.bring_back(max, Redrive::AsNew)
    }

    /// Async version of [`redrive_as_new`](Self::redrive_as_new). If the future is cancelled, the redrive continues.
    ///
    /// # Errors
    /// As [`redrive_as_new`](Self::redrive_as_new).
    pub async fn redrive_as_new_async(&self, max: u64) -> Result<u64> {
        self.context().threads().unblock_with(self, move |queue| queue.redrive_as_new(max)).await
    }

    pub(crate) fn bring_back(&self, max: u64, how: Redrive) -> Result<u64> {
        self.permit.check()?;
        self.authorize(Access::Redrive, self.settings().dead_letter.as_ref().map(TopicName::as_str).as_slice())?;
        self.state().bring_back(self, max, how)
    }

    /// Async version of [`redrive`](Self::redrive). If the future is cancelled, the redrive continues in the background.
    ///
    /// # Errors
    /// As [`redrive`](Self::redrive).
    pub async fn redrive_async(&self, max: u64) -> Result<u64> {
        self.context().threads().unblock_with(self, move |queue| queue.redrive(max)).await
    }

    /// Runs `steering` through the queue's owner, or returns `None` if this handle is local.
    pub(crate) fn steer_elsewhere(&self, steering: impl FnOnce() -> Steering) -> Option<Result<Vec<JobInfo>>> {
        if let Backend::Elsewhere(queue) = &self.backend { Some(queue.steer(self, steering())) } else { None }
    }

    fn authorize(&self, access: Access, dead_letters: &[&str]) -> Result<()> {
        let topics = Vec::from_iter(self.settings().topics.iter().map(TopicName::as_str));
        access.check(self.broker.caller(), self.name(), &topics, dead_letters)
    }

    /// Blocks while this handle has used up its quota for `access`.
    pub(crate) fn wait_for_quota(&self, access: Access) -> Result<()> {
        access.wait_for_quota(self.context(), self.broker.caller(), &self.settings().topics)
    }

    /// Counts the records of `jobs` against this handle's quota for `access`.
    pub(crate) fn charge(&self, access: Access, jobs: &[JobInfo]) {
        for job in jobs {
            let topics = &self.settings().topics;
            let topic = topics.iter().find(|topic| topic.as_str() == job.topic).unwrap_or(&topics[0]);
            let bytes = [&job.key, &job.value].into_iter().flatten().map(Vec::len).sum();
            access.charge(self.context(), self.broker.caller(), topic, bytes);
        }
    }
}
