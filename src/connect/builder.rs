//! The builders of source and sink pipelines.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::common::config::{Start, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::record::OwnedRecord;
use crate::common::types::{Offset, TopicName, TopicPartition};
use crate::connect::runtime::admin::{forget, prepare_change, reset, take};
use crate::connect::runtime::dead_letter::{OnBadRecord, Policy};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::ownership::Ownership;
use crate::connect::runtime::pipeline::Pipeline;
use crate::connect::runtime::sink::Sink;
use crate::connect::runtime::sink_task::SinkTask;
use crate::connect::runtime::source::Source;
use crate::connect::runtime::source_task::SourceTask;
use crate::connect::runtime::source_topics::SourceTopics;
use crate::connect::runtime::subscription::Subscription;
use crate::connect::runtime::supervisor::{Settings, Task};
use crate::connect::runtime::transform::{TransformError, Transforms};

impl Broker {
    /// Returns a builder for a pipeline that writes the data of `source` to topics, exactly once. The broker stores the
    /// pipeline's progress under `name`. See [`Source`] for an example.
    ///
    /// Each record is stored once, also across crashes and power losses, and the other system may discard data only
    /// after it is fsynced. Each record gets the header `hw-seq`, a number of 8 big-endian bytes. When the disk or the
    /// disk budget is full, the source waits. The disk must hold the source's largest transaction.
    pub fn source(&self, name: &str, source: impl Source + 'static) -> SourceBuilder {
        let (source, linger) = (Box::new(source), Duration::from_millis(5));
        let task = SourceTask { source, topics: SourceTopics::new(name), linger, transforms: Transforms::default() };
        SourceBuilder { broker: self.clone(), name: name.into(), settings: Settings::default(), task }
    }

    /// Returns a builder for a pipeline that delivers topics to `sink`. It begins at `start` the first time, and
    /// afterwards continues where the pipeline `name` has committed. See [`Sink`] for an example.
    ///
    /// The sink gets only fsynced records, and none of aborted Kafka transactions. It fails if undelivered records were
    /// deleted, unless you [allow data loss](SinkBuilder::allow_data_loss).
    pub fn sink(&self, name: &str, start: Start, sink: impl Sink + 'static) -> SinkBuilder {
        let subscription = Subscription { names: [].into(), patterns: Vec::new(), excluded: None, start };
        let task = SinkTask::new(Box::new(sink), subscription);
        SinkBuilder { broker: self.clone(), name: name.into(), settings: Settings::default(), task }
    }
}

/// A builder for a pipeline from a [`Source`] to topics.
#[must_use = "a builder does nothing until `start`"]
pub struct SourceBuilder {
    broker: Broker,
    name: String,
    settings: Settings,
    task: SourceTask,
}

impl SourceBuilder {
    /// Sets the topic. It is created with the first record, unless it exists. Default: the pipeline's name.
    pub fn topic(mut self, name: &str) -> Self {
        self.task.topics.default = name.into();
        self
    }

    /// Sets the configuration of the topics that the source writes to, such as their retention, partitions and
    /// compression. `configure` changes the defaults of a new topic, and the settings of an existing one before the first write to it.
    /// A topic never loses partitions. It does not apply to the dead-letter topic.
    /// A setting stays on the topic when you remove it from `configure`, or its key from the pipeline file.
    ///
    /// ```
    /// # fn start(builder: headwater::connect::SourceBuilder) -> headwater::Result<()> {
    /// builder.topic_config(|config| config.retention = headwater::Retention::UNTIL_CONSUMED).start()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn topic_config(mut self, configure: impl Fn(&mut TopicConfig) + Send + Sync + 'static) -> Self {
        self.task.topics.configure = Some(Arc::new(configure));
        self
    }

    /// Sets whether the pipeline starts [paused](Pipeline::pause). Default: `false`.
    pub fn paused(mut self, is_paused: bool) -> Self {
        self.settings.starts_paused = is_paused;
        self
    }

    /// Sets how long records may wait, so that more of them share an fsync. Default: 5 ms.
    pub fn linger(mut self, linger: Duration) -> Self {
        self.task.linger = linger;
        self
    }

    /// Sets what happens to a record that cannot be stored. Default: [`OnBadRecord::Stop`], except that the tail source
    /// writes it to the dead-letter topic `TOPIC.dead` unless the pipeline has a transform. Dead letters are not transformed.
    pub fn on_bad_record(mut self, policy: OnBadRecord) -> Self {
        self.settings.on_bad_record = Policy { action: policy, is_chosen: true };
        self
    }

    /// Sets how many bytes the other system may keep for this source, such as the WAL of a replication slot, before
    /// [`Alert::SourceRetainsData`](crate::Alert::SourceRetainsData) is raised. Default: 1 GiB.
    pub fn alert_on_retained_bytes(mut self, bytes: u64) -> Self {
        self.settings.retained_bytes_max = bytes;
        self
    }

    /// Changes each record before it is stored. See [`transform`](Self::transform).
    pub fn map(self, mut change: impl FnMut(OwnedRecord) -> OwnedRecord + Send + 'static) -> Self {
        self.transform(move |_, record| Ok(Some(change(record))))
    }

    /// Adds a function that gets each record with its topic's name. It returns the record to store, `None` to leave it
    /// out, or an error to make it a bad record. Several transforms apply in order.
    ///
    /// After a restart the function may see a record again, and must give it the same key.
    pub fn transform(
        mut self,
        transform: impl FnMut(&str, OwnedRecord) -> Result<Option<OwnedRecord>, TransformError> + Send + 'static,
    ) -> Self {
        self.task.transforms.0.push(Box::new(transform));
        self
    }

    /// Starts the pipeline on its own thread. It does not wait for the connector, whose errors appear in the pipeline's
    /// [status](Pipeline::status) and as alerts.
    ///
    /// This replaces a pipeline of the same name that has failed, even if that has recovered since.
    ///
    /// In a cluster, start the same pipeline on several nodes. One runs it, and another takes over if that node fails.
    ///
    /// # Errors
    /// - [`Error::InvalidName`] for the name of the pipeline or of a topic.
    /// - [`Error::InvalidConfig`] if a pipeline of this name is running in this process or has the state of another
    ///   type of connector, or if the [topic configuration](Self::topic_config) is invalid.
    /// - [`Error::Denied`] without `Alter` on the cluster, [`Error::Unsupported`] on a remote broker,
    ///   [`Error::Closed`], or an error of the log.
    pub fn start(mut self) -> Result<Pipeline> {
        TopicName::new_for_users(&self.task.topics.default)?;
        // A dead letter is not transformed, so it could expose what a transform hides.
        if self.task.source.cannot_wait() && !self.settings.on_bad_record.is_chosen && self.task.transforms.is_empty() {
            self.settings.on_bad_record.action = OnBadRecord::DeadLetter(format!("{}.dead", self.task.topics.default));
        }
        self.task.topics.configured(TopicConfig::default()).check()?;
        check_distinct(&self.settings.on_bad_record.action, |dead| dead == self.task.topics.default)?;
        Pipeline::start(self.broker, &self.name, self.settings, self.task)
    }

    /// Deletes the pipeline's checkpoint, and what its source has created in the other system, such as a replication
    /// slot. The topics stay. If the pipeline is started again, it reads the source from the beginning.
    ///
    /// # Errors
    /// The errors of [`start`](Self::start) and of [`Source::remove`], and a [`ConnectorError::Retry`] while the
    /// pipeline runs.
    pub fn drop_pipeline(mut self) -> Result<(), ConnectorError> {
        let ownership = take_stopped(&self.broker, &self.name, &self.task)?;
        self.task.source.remove(&self.name, ownership.state().source.after.checkpoint.as_ref())?;
        Ok(forget(&ownership)?)
    }
}

/// A builder for a pipeline from topics to a [`Sink`].
#[must_use = "a builder does nothing until `start`"]
pub struct SinkBuilder {
    broker: Broker,
    name: String,
    settings: Settings,
    task: SinkTask,
}

impl SinkBuilder {
    /// Adds topics by name. The sink waits for one that does not exist, and then reads it from its beginning. It does
    /// the same if a topic is deleted and created again.
    pub fn topics<I: IntoIterator<Item: Into<String>>>(mut self, names: I) -> Self {
        self.task.subscription.names.extend(names.into_iter().map(Into::into));
        self
    }

    /// Adds all topics that match a pattern with `*` and `?`, including those created later. Internal topics and the
    /// sink's dead-letter topic never match.
    pub fn topics_matching(mut self, pattern: &str) -> Self {
        self.task.subscription.patterns.push(pattern.into());
        self
    }

    /// Sets what happens to a record that cannot be delivered. Default: [`OnBadRecord::Stop`].
    pub fn on_bad_record(mut self, policy: OnBadRecord) -> Self {
        self.task.subscription.excluded = policy.topic().map(Into::into);
        self.settings.on_bad_record = Policy { action: policy, is_chosen: true };
        self
    }

    /// Sets whether the sink passes a gap instead of failing. It then continues at the oldest record after undelivered ones
    /// were deleted, and at the end of a log that is shorter than what it has delivered. Each gap raises an alert, and
    /// counts in the [status](crate::connect::PipelineStatus::gaps). Default: `false`.
    pub fn allow_data_loss(mut self, allows: bool) -> Self {
        self.task.allows_data_loss = allows;
        self
    }

    /// Sets whether the pipeline starts [paused](Pipeline::pause). Default: `false`.
    pub fn paused(mut self, is_paused: bool) -> Self {
        self.settings.starts_paused = is_paused;
        self
    }

    /// Changes each record before the sink gets it. See [`transform`](Self::transform).
    pub fn map(self, mut change: impl FnMut(OwnedRecord) -> OwnedRecord + Send + 'static) -> Self {
        self.transform(move |_, record| Ok(Some(change(record))))
    }

    /// Adds a function that gets each record with its topic's name. It returns the record to deliver, `None` to leave
    /// it out, or an error to make it a bad record. Several transforms apply in order.
    ///
    /// After a retry or restart the function may see a record again.
    pub fn transform(
        mut self,
        transform: impl FnMut(&str, OwnedRecord) -> Result<Option<OwnedRecord>, TransformError> + Send + 'static,
    ) -> Self {
        self.task.transforms.0.push(Box::new(transform));
        self
    }

    /// Starts the pipeline on its own thread, like [`SourceBuilder::start`]. From now until the pipeline is dropped, its
    /// group `__pipeline.<name>` holds back [`until_consumed`](crate::Retention::until_consumed) retention.
    /// That group never expires. Do not delete it.
    ///
    /// # Errors
    /// Those of [`SourceBuilder::start`]. [`Error::InvalidConfig`] also if there is no topic, or if the dead-letter topic
    /// is one of them. [`Error::OffsetOutOfRange`] if the start offset is outside a log.
    pub fn start(self) -> Result<Pipeline> {
        self.check_topics()?;
        Pipeline::start(self.broker, &self.name, self.settings, self.task)
    }

    /// Makes the stopped, failed or paused pipeline continue at `to` in every partition, and returns those offsets. Records are then
    /// skipped or delivered again. Offsets in the target are overwritten at the next start.
    ///
    /// In a cluster, stop the pipeline on every node first. During an election, a running one may go unnoticed.
    ///
    /// # Errors
    /// [`Error::GroupInUse`] while the pipeline runs, [`Error::OffsetOutOfRange`], and the errors of
    /// [`start`](Self::start).
    pub fn reset(mut self, to: Start) -> Result<Vec<(TopicPartition, Offset)>> {
        self.check_topics()?;
        reset(&self.broker, &self.name, &mut self.task, None, to)
    }

    /// Resets one partition, for example to skip a bad record or to accept a gap. See [`reset`](Self::reset).
    ///
    /// # Errors
    /// Those of `reset`, and [`Error::NotAssigned`] if the sink does not read the partition.
    pub fn reset_partition(mut self, partition: &TopicPartition, to: Start) -> Result<Vec<(TopicPartition, Offset)>> {
        self.check_topics()?;
        reset(&self.broker, &self.name, &mut self.task, Some(partition), to)
    }

    /// Deletes the pipeline's offsets, in the broker and in the target, and ends its hold on retention. The delivered
    /// data stays.
    ///
    /// # Errors
    /// The errors of [`start`](Self::start) and of [`Sink::remove`], and a [`ConnectorError::Retry`] while the pipeline
    /// runs.
    pub fn drop_pipeline(mut self) -> Result<(), ConnectorError> {
        let ownership = take_stopped(&self.broker, &self.name, &self.task)?;
        self.task.sink.remove(&self.name, &Vec::from_iter(ownership.state().topics.into_values()))?;
        Ok(forget(&ownership)?)
    }

    fn check_topics(&self) -> Result<()> {
        let Subscription { names, patterns, .. } = &self.task.subscription;
        if names.is_empty() && patterns.is_empty() {
            let limit = "a sink needs at least 1 topic; call `topics` or `topics_matching`".into();
            return Err(Error::InvalidConfig { setting: "number of topics", value: "0".into(), limit });
        }
        names.iter().try_for_each(|name| TopicName::new_for_users(name).map(drop))?;
        check_distinct(&self.settings.on_bad_record.action, |dead| names.contains(dead))
    }
}

/// Rejects a dead-letter topic for which `is_own` returns `true`.
fn check_distinct(policy: &OnBadRecord, is_own: impl Fn(&str) -> bool) -> Result<()> {
    policy.topic().filter(|topic| is_own(topic)).map_or(Ok(()), |topic| {
        let limit = "it must differ from the pipeline's own topics".into();
        Err(Error::InvalidConfig { setting: "dead-letter topic", value: topic.into(), limit })
    })
}

fn take_stopped<T: Task>(broker: &Broker, name: &str, task: &T) -> Result<Ownership, ConnectorError> {
    let broker = prepare_change(broker, name)?;
    take(|| Ownership::take(&broker, name, T::KIND, task.connector()), &broker).map_err(|error| match error {
        Error::GroupInUse { .. } => ConnectorError::retry(format!("pipeline {name:?} is running; stop it first")),
        error => error.into(),
    })
}

impl fmt::Debug for SourceBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceBuilder")
            .field("name", &self.name)
            .field("topic", &self.task.topics.default)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for SinkBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topics = &self.task.subscription;
        f.debug_struct("SinkBuilder").field("name", &self.name).field("topics", topics).finish_non_exhaustive()
    }
}
