//! The `--dir` backend of the commands that need a broker: opens the data directory, and locks it, in this process.

use std::time::Duration;

use headwater::client::{
    GroupSummary, Positions, QueueReply, QueueRequest, Replicas, ShareOffset, TopicSetting, TransactionDescription,
};
use headwater::memory;
use headwater::{
    Acks, Acl, Alert, Broker, BrokerBuilder, Error, GroupMember, IsolationLevel, Offset, PartitionId, Producer, Quota,
    QuotaEntity, Record, RecordMetadata, Start, TopicConfig, TopicName, TopicPartition, User,
};

use crate::backend::reader::{ConsumerReader, of_partitions, print_alert};
use crate::backend::{Backend, PartialSend, ReadBackend, Reader, Settings, invalid_replicas};
use crate::exit::{Exit, Failure, print_stderr};

/// The timeout for closing the broker. Acknowledged records are safe even if it expires.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The `--dir` implementation of the commands' operations: it opens the data directory with a broker in this process.
pub(crate) struct Embedded {
    broker: Broker,
    _warnings: Warnings,
    /// The most recently used producer, which is reused while the topic and acks stay the same.
    producer: Option<(TopicName, Acks, Producer)>,
    isolation_level: IsolationLevel,
}

/// A guard that prints the broker's alerts to stderr when dropped, even if the command failed. The alerts report data
/// that recovery truncated and corrupt records that were skipped.
pub(crate) struct Warnings(pub(crate) memory::Consumer<Alert>);

impl Drop for Warnings {
    fn drop(&mut self) {
        loop {
            match self.0.try_recv() {
                Ok(Some(alert)) => print_alert(&alert),
                Err(memory::RecvError::Lagged(lag)) => {
                    print_stderr(format_args!("alert {} more not shown", lag.missed))
                }
                Ok(None) | Err(_) => return,
            }
        }
    }
}

impl Embedded {
    /// Opens an in-process broker on the data directory that `builder` specifies, creating the directory if needed.
    pub(crate) fn open(builder: BrokerBuilder) -> Result<Self, Failure> {
        Self::new(builder.open()?)
    }

    pub(crate) fn new(broker: Broker) -> Result<Self, Failure> {
        let warnings = Warnings(broker.alerts()?);
        Ok(Self { broker, _warnings: warnings, producer: None, isolation_level: IsolationLevel::ReadUncommitted })
    }

    fn open_topic(&self, topic: &TopicName) -> Result<headwater::Topic, Failure> {
        Ok(self.broker.topic(topic.as_str()).open()?)
    }

    fn open_producer(&self, topic: &TopicName, acks: Acks) -> Result<Producer, Failure> {
        match self.open_topic(topic)?.producer_builder().acks(acks).build() {
            Err(error @ Error::NoCluster { .. }) => {
                let words = "sending with `--acks replicated`: the broker is not in a cluster; use `--acks synced`, the \
                             strongest level for one broker";
                Err(Failure::new(Exit::Failed, error.kind(), words))
            }
            built => Ok(built?),
        }
    }
}

impl ReadBackend for Embedded {
    fn topics(&mut self) -> Result<Vec<TopicName>, Failure> {
        Ok(self.broker.topics()?.into_iter().filter(|name| !name.is_internal()).collect())
    }

    fn partitions(&mut self, topic: &TopicName) -> Result<PartitionId, Failure> {
        Ok(self.open_topic(topic)?.config()?.partitions)
    }

    fn config(&mut self, topic: &TopicName) -> Result<TopicConfig, Failure> {
        Ok(TopicConfig::clone(&*self.open_topic(topic)?.config()?))
    }

    fn settings(&mut self, topic: &TopicName) -> Result<Vec<TopicSetting>, Failure> {
        Ok(TopicSetting::all_of(&*self.open_topic(topic)?.config()?))
    }

    fn replicas(&mut self, topic: &TopicName) -> Result<Vec<Replicas>, Failure> {
        Ok((0..self.partitions(topic)?).map(|_| Replicas::standalone()).collect())
    }

    fn offsets(&mut self, topic: &TopicName, place: Start) -> Result<Vec<Offset>, Failure> {
        let topic = self.open_topic(topic)?;
        let partitions = 0..topic.config()?.partitions;
        if let Start::Offset(offset) = place {
            return Ok(partitions.map(|_| offset).collect());
        }
        let mut reader = topic.consumer(Start::Earliest).isolation_level(self.isolation_level).build()?;
        let named = |partition| TopicPartition { topic: topic.name().clone(), partition };
        Ok(partitions.map(|partition| reader.seek_to(&named(partition), place)).collect::<Result<_, Error>>()?)
    }

    fn set_isolation_level(&mut self, level: IsolationLevel) {
        self.isolation_level = level;
    }

    fn reader(&mut self, from: Positions) -> Result<Box<dyn Reader + '_>, Failure> {
        let builder = of_partitions(&self.broker, &from).isolation_level(self.isolation_level);
        Ok(ConsumerReader::open(builder.build()?, from, None)?)
    }

    fn close(self: Box<Self>) -> Result<(), Failure> {
        drop(self.producer);
        Ok(self.broker.close(CLOSE_TIMEOUT)?)
    }
}

impl Backend for Embedded {
    fn create_replicated(
        &mut self,
        topic: &TopicName,
        partitions: Option<PartitionId>,
        replicas: Option<i16>,
        settings: &Settings,
    ) -> Result<(), Failure> {
        if let Some(replicas) = replicas.filter(|replicas| *replicas > 1) {
            return Err(invalid_replicas(replicas));
        }
        let mut config = TopicConfig::default();
        set(&mut config, partitions, settings)?;
        self.broker.topic(topic.as_str()).config(config).create()?;
        Ok(())
    }

    fn alter(
        &mut self,
        topic: &TopicName,
        partitions: Option<PartitionId>,
        settings: &Settings,
        unset: &[String],
    ) -> Result<(), Failure> {
        let topic = self.open_topic(topic)?;
        let change = |config: &mut TopicConfig| -> Result<(), Error> {
            unset.iter().try_for_each(|name| config.unset(name))?;
            set(config, partitions, settings)
        };
        // Validate on a copy first, because the closure passed to `alter` cannot return an error.
        change(&mut TopicConfig::clone(&*topic.config()?))?;
        Ok(topic.alter(|config| {
            let _ = change(config);
        })?)
    }

    fn delete(&mut self, topic: &TopicName) -> Result<(), Failure> {
        Ok(self.broker.delete_topic(topic.as_str())?)
    }

    fn delete_records(&mut self, partition: &TopicPartition, offset: Offset) -> Result<(), Failure> {
        Ok(self.open_topic(&partition.topic)?.delete_records_before(partition.partition, offset).map(drop)?)
    }

    fn send_tracked(
        &mut self,
        topic: &TopicName,
        acks: Acks,
        records: &[Record<'_>],
    ) -> Result<Vec<RecordMetadata>, PartialSend> {
        let last = self.producer.take().filter(|(name, theirs, _)| name == topic && *theirs == acks);
        let producer = match last {
            Some((.., producer)) => producer,
            None => {
                let built = self.open_producer(topic, acks);
                built.map_err(|failure| PartialSend {
                    failure,
                    stored: vec![false; records.len()],
                    is_certain: true,
                })?
            }
        };
        let (.., producer) = self.producer.insert((topic.clone(), acks, producer));
        producer.send_batch(records).map_err(|refused| {
            // After a failed fsync, the records that were appended may not be on disk.
            let is_certain = !matches!(*refused.error, Error::Fenced { .. });
            let stored = refused.sent.iter().map(|sent| is_certain && sent.is_some()).collect();
            PartialSend { failure: Error::from(refused).into(), stored, is_certain }
        })
    }

    fn join(&mut self, group: &str, topics: &[TopicName], start: Start) -> Result<Box<dyn Reader + '_>, Failure> {
        self.broker.group(group).evict_unreachable_members()?;
        // A consumer has one start offset for all partitions, so the clamped ones are committed for it instead. A share
        // group is left alone, because the consumer will be refused.
        if matches!(start, Start::Offset(_)) && self.share_offsets(group)?.is_none() {
            let mut starts = Positions::new();
            for topic in topics {
                starts.extend(self.positions(topic, start)?);
            }
            for (place, _) in self.committed(group)? {
                starts.remove(&place);
            }
            if !starts.is_empty() {
                self.set_offsets(group, &Vec::from_iter(starts))?;
            }
        }
        let member = self.broker.consumer(group, start).topics(topics.iter().map(TopicName::as_str));
        Ok(ConsumerReader::open(member.isolation_level(self.isolation_level).build()?, Positions::new(), None)?)
    }

    fn groups(&mut self) -> Result<Vec<GroupSummary>, Failure> {
        Ok(GroupSummary::all_of(&self.broker)?)
    }

    fn members(&mut self, group: &str) -> Result<Vec<GroupMember>, Failure> {
        match self.broker.group(group).describe() {
            Err(Error::UnknownGroup { .. }) => Ok(Vec::new()),
            described => Ok(described?.members),
        }
    }

    fn committed(&mut self, group: &str) -> Result<Vec<(TopicPartition, Offset)>, Failure> {
        let offsets = self.broker.group(group).offsets()?;
        Ok(offsets.into_iter().map(|committed| (committed.partition, committed.offset)).collect())
    }

    fn share_offsets(&mut self, group: &str) -> Result<Option<Vec<ShareOffset>>, Failure> {
        Ok(ShareOffset::all_of(&self.broker, group)?)
    }

    fn set_offsets(&mut self, group: &str, places: &[(TopicPartition, Offset)]) -> Result<(), Failure> {
        Ok(self.broker.group(group).set_offsets(places, "")?)
    }

    fn delete_group(&mut self, group: &str) -> Result<(), Failure> {
        let is_listed = self.groups()?.iter().any(|it| it.group == group);
        match self.broker.group(group).delete() {
            // The library deletes a group of Kafka clients that has no offsets, but reports it as unknown.
            Err(Error::UnknownGroup { .. }) if is_listed => Ok(()),
            deleted => Ok(deleted?),
        }
    }

    fn delete_offsets(&mut self, group: &str, partitions: &[TopicPartition]) -> Result<(), Failure> {
        Ok(self.broker.group(group).delete_offsets(partitions).map(drop)?)
    }

    fn queue_admin(&mut self, request: &QueueRequest) -> Result<QueueReply, Failure> {
        Ok(request.run(&self.broker)?)
    }

    fn transactions(&mut self) -> Result<Vec<TransactionDescription>, Failure> {
        Ok(self.broker.transactions()?)
    }

    fn transaction(&mut self, id: &str) -> Result<Option<TransactionDescription>, Failure> {
        Ok(self.broker.transactions()?.into_iter().find(|it| it.transactional_id == id))
    }

    fn abort_transaction(&mut self, open: &TransactionDescription) -> Result<bool, Failure> {
        Ok(self.broker.abort_transaction(&open.transactional_id)?)
    }

    fn acls(&mut self) -> Result<Vec<Acl>, Failure> {
        Ok(self.broker.acls().list()?)
    }

    fn add_acls(&mut self, acls: &[Acl]) -> Result<(), Failure> {
        Ok(self.broker.acls().add(acls.iter().cloned())?)
    }

    fn remove_acls(&mut self, acls: &[Acl]) -> Result<(), Failure> {
        self.broker.acls().remove(|acl| acls.contains(acl))?;
        Ok(())
    }

    fn users(&mut self) -> Result<Vec<User>, Failure> {
        Ok(self.broker.users().list()?)
    }

    fn set_password(&mut self, user: &str, password: &str) -> Result<(), Failure> {
        Ok(self.broker.users().add(user, password)?)
    }

    fn remove_user(&mut self, user: &str) -> Result<bool, Failure> {
        Ok(self.broker.users().remove(user)?)
    }

    fn quotas(&mut self) -> Result<Vec<(QuotaEntity, Quota)>, Failure> {
        Ok(self.broker.quotas().list()?)
    }

    fn set_quota(&mut self, entity: &QuotaEntity, quota: Quota) -> Result<(), Failure> {
        Ok(self.broker.quotas().set(entity.clone(), quota)?)
    }
}

fn set(config: &mut TopicConfig, partitions: Option<PartitionId>, settings: &Settings) -> Result<(), Error> {
    config.partitions = partitions.unwrap_or(config.partitions);
    settings.iter().try_for_each(|(name, value)| config.set(name, value))
}
