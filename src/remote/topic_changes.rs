//! Creates, alters and deletes the topics of a remote broker. A change is in the local topic list when its call returns.

use std::time::Duration;

use super::connector::{Target, ask};
use super::topics::{Scope, TopicMirror};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::builder::ReplicatedTopics;
use crate::broker::topic::metadata::Entry;
use crate::common::config::TopicConfig;
use crate::common::config::topic_settings::{AGE_FROM_APPEND, DELETION_SETTINGS, PARTITIONS, SETTINGS};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicId, TopicIdPartition, TopicName, TopicPartition};
use crate::platform::time::Deadline;
use crate::remote::client::Client;
use crate::remote::client::error::ClientError;
use crate::remote::client::place::Place;
use crate::wire::native::NativeRequest;
use crate::wire::native::topics::{StoredConfig, TopicRequest};
use crate::wire::protocol::error_code;

/// The topic settings that Apache Kafka does not have.
const HEADWATER_SETTINGS: [&str; 5] =
    ["retention.records", "retention.consumed", AGE_FROM_APPEND, "disk.priority", "atomic.batches"];
const LOOKUP_PAUSE: Duration = Duration::from_millis(20);

impl ReplicatedTopics for TopicMirror {
    fn create_with_replicas(&self, name: &TopicName, config: &TopicConfig, replicas: i16) -> Result<()> {
        self.create(name, 0, config, Some(replicas))
    }
}

impl TopicMirror {
    /// Creates a topic. Headwater gets the random number `token`, and other brokers get `replicas`.
    pub(super) fn create(
        &self,
        name: &TopicName,
        token: u128,
        config: &TopicConfig,
        replicas: Option<i16>,
    ) -> Result<()> {
        const WHAT: &str = "creating the topic";
        let created = if self.connector.is_headwater() {
            let request = TopicRequest::Create { name: name.to_string(), token, config: StoredConfig::of(config) };
            self.connector.native(WHAT, Target::Coordinator, &NativeRequest::Topic(request))
        } else {
            let settings = self.kafka_settings(config.overrides())?;
            self.request(WHAT, Operation::Create, name, |client| {
                client.request_creation(name.as_str(), (Some(config.partitions), replicas), &settings, false)
            })
        };
        if matches!(created, Ok(()) | Err(Error::TopicExists { .. })) {
            self.connector.await_nodes(|client| Ok(partitions_of(client, name)? > 0));
            let found = self.await_topic(name, |_| true);
            return created.and(found);
        }
        created
    }

    /// Changes the settings of a topic that differ between `before` and `after`.
    pub(super) fn alter(&self, name: &TopicName, id: TopicId, before: &TopicConfig, after: &TopicConfig) -> Result<()> {
        const WHAT: &str = "altering the topic";
        let deleted = |error| match error {
            Error::UnknownTopic { .. } => Error::TopicDeleted { topic: name.to_string() },
            error => error,
        };
        if self.connector.is_headwater() {
            let request = TopicRequest::Alter { id, before: StoredConfig::of(before), after: StoredConfig::of(after) };
            self.connector.native::<()>(WHAT, Target::Coordinator, &NativeRequest::Topic(request)).map_err(deleted)?;
            return self.refresh(Scope::One(name));
        }
        let (mut set, mut unset) = (Vec::new(), Vec::new());
        for setting in
            SETTINGS.iter().filter(|it| it.name != PARTITIONS && it.override_in(before) != it.override_in(after))
        {
            // Without a value of its own, the topic would get the other broker's default, and not the one that `after` has.
            let value = setting.field_value(after);
            let is_chosen = value != setting.field_value(before) || DELETION_SETTINGS.contains(&setting.name);
            match setting.override_in(after).or(is_chosen.then_some(value)) {
                Some(value) => set.push((setting.name, value)),
                None => unset.push(setting.name.to_owned()),
            }
        }
        let set = self.kafka_settings(set)?;
        if !set.is_empty() || !unset.is_empty() {
            let change = |client: &mut Client| client.change_settings(name.as_str(), &set, &unset);
            self.request(WHAT, Operation::AlterConfigs, name, change).map_err(deleted)?;
            self.connector.await_nodes(|client| {
                let described = client.describe_settings(name.as_str())?;
                let own = |name: &String| described.iter().find(|it| it.is_own && it.name == *name).map(|it| &it.value);
                Ok(set.iter().all(|(name, value)| own(name) == Some(value))
                    && unset.iter().all(|name| own(name).is_none()))
            });
        }
        if after.partitions > before.partitions {
            let change = |client: &mut Client| client.add_partitions(name.as_str(), after.partitions);
            self.request(WHAT, Operation::Alter, name, change).map_err(deleted)?;
            self.connector.await_nodes(|client| Ok(partitions_of(client, name)? >= after.partitions));
            self.await_topic(name, |it| it.config.partitions >= after.partitions)?;
        }
        self.refresh(Scope::One(name))
    }

    pub(super) fn delete(&self, name: &TopicName, id: TopicId) -> Result<()> {
        let (request, mut attempts) = (NativeRequest::Topic(TopicRequest::Delete { name: name.to_string(), id }), 0);
        let deleted = self.connector.call("deleting the topic", |client| {
            attempts += 1;
            match self.connector.is_headwater() {
                true => ask(client, Target::Coordinator, &request),
                false => self.typed(Operation::Delete, name, client.delete_topic(name.as_str())),
            }
        })?;
        self.connector.await_nodes(|client| Ok(deleted.is_err() || partitions_of(client, name)? == 0));
        match deleted {
            // An attempt whose response was lost has deleted it.
            Err(Error::UnknownTopic { .. }) if attempts > 1 => self.remove(name, id),
            Ok(()) | Err(Error::UnknownTopic { .. }) => self.remove(name, id).and(deleted),
            failed => failed,
        }
    }

    /// Deletes the records of a partition before an offset.
    pub(super) fn delete_records(&self, (id, partition): TopicIdPartition, before: Offset) -> Result<()> {
        let topic = self.name_of(id).ok_or_else(|| Error::TopicDeleted { topic: id.to_string() })?;
        // DeleteRecords has only the name, which another client may have given to a new topic.
        self.refresh(Scope::One(&topic))?;
        let place = Place { topic_id: id, name: TopicPartition { topic, partition } };
        if self.id_of(&place.name.topic) != Some(id) {
            return Err(place.deleted());
        }
        self.ask_leader(&place, "deleting records", Operation::Delete, |client, _| {
            client.delete_records(&place.name, before)
        })
    }

    /// Returns `settings` for a request to a broker other than Headwater.
    fn kafka_settings(
        &self,
        settings: impl IntoIterator<Item = (&'static str, String)>,
    ) -> Result<Vec<(String, String)>> {
        let convert = |(name, value): (&str, String)| {
            if HEADWATER_SETTINGS.contains(&name) {
                self.connector.require_headwater(&format!("the topic setting {name}"))?;
            }
            Ok((name.into(), value))
        };
        settings.into_iter().map(convert).collect()
    }

    /// Sends a Kafka request that needs `operation` on the topic `name`.
    pub(super) fn request(
        &self,
        what: &'static str,
        operation: Operation,
        name: &TopicName,
        mut send: impl FnMut(&mut Client) -> Result<(), ClientError>,
    ) -> Result<()> {
        self.connector.call(what, |client| self.typed(operation, name, send(client)))?
    }

    /// Gives the errors of a request about the topic `name` the types that a local broker would return.
    pub(super) fn typed<T>(
        &self,
        operation: Operation,
        name: &TopicName,
        outcome: Result<T, ClientError>,
    ) -> Result<Result<T>, ClientError> {
        let error = match outcome {
            Ok(done) => return Ok(Ok(done)),
            Err(error) => error,
        };
        let topic = name.to_string();
        Ok(Err(match error.code() {
            Some(error_code::TOPIC_ALREADY_EXISTS) => Error::TopicExists { topic },
            Some(error_code::UNKNOWN_TOPIC_OR_PARTITION | error_code::UNKNOWN_TOPIC_ID) => {
                Error::UnknownTopic { topic }
            }
            Some(error_code::TOPIC_AUTHORIZATION_FAILED) => self.connector.denied(operation, &Resource::topic(topic)),
            Some(
                error_code::INVALID_CONFIG | error_code::INVALID_PARTITIONS | error_code::INVALID_REPLICATION_FACTOR,
            ) => Error::InvalidConfig { setting: "topic", value: topic, limit: error.to_string() },
            _ => return Err(error),
        }))
    }

    /// Reloads a topic until it exists and `is_done` accepts it, or for the request timeout. The nodes of a Kafka cluster
    /// learn of a change one by one.
    fn await_topic(&self, name: &TopicName, is_done: impl Fn(&Entry) -> bool) -> Result<()> {
        let deadline = Deadline::after(self.connector.request_timeout());
        loop {
            self.refresh(Scope::One(name))?;
            let is_final = self.connector.is_headwater() || self.find(name).is_some_and(|entry| is_done(&entry));
            if is_final || deadline.left().is_none() || !self.connector.pause(LOOKUP_PAUSE) {
                return Ok(());
            }
        }
    }
}

/// Returns the number of partitions that the client's node lists for a topic, which is 0 if it does not know the topic.
fn partitions_of(client: &mut Client, name: &TopicName) -> Result<u32, ClientError> {
    match client.partitions(name) {
        Err(error) if error.is_unknown_topic() => Ok(0),
        counted => counted,
    }
}
