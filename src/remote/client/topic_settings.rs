//! Client calls that read and change the settings of topics.

use std::borrow::Cow;

use super::Client;
use super::error::ClientError;
use crate::common::config::TopicConfig;
use crate::common::config::topic_settings::Setting;
use crate::common::sorted::SortedMap;
use crate::common::types::TopicName;
use crate::wire::protocol::messages::configs::{
    AlterConfigsRequest, AlterConfigsResource, AlterConfigsResourceResponse, AlterConfigsResponse, AlterableConfig,
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource, IncrementalAlterConfigsResponse,
    IncrementalAlterableConfig,
};

/// Kafka's resource type code for topics in the config APIs.
const TOPIC: i8 = 2;
/// Kafka's code for the operation that removes a topic's own value.
const DELETE: i8 = 1;
/// Kafka's code for the source of a value that a topic overrides.
const SET_ON_TOPIC: i8 = 1;

/// One setting of a topic.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopicSetting {
    /// The setting's name in Kafka.
    pub name: String,
    /// The value in Kafka's notation.
    pub value: String,
    /// Whether the value was set on the topic, and is not the broker's default.
    pub is_own: bool,
}

impl Client {
    /// Returns a topic's configuration, with Kafka's setting names and value formats.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn settings(&mut self, topic: &str) -> Result<Vec<(String, String)>, ClientError> {
        Ok(self.describe_settings(topic)?.into_iter().map(|it| (it.name, it.value)).collect())
    }

    /// Returns a topic's partition count and settings. Leaves out the settings and values that Headwater does not know,
    /// which Apache Kafka may report.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn topic_config(&mut self, topic: &TopicName) -> Result<TopicConfig, ClientError> {
        let mut config = TopicConfig { partitions: self.partitions(topic)?, ..TopicConfig::default() };
        for TopicSetting { name, value, is_own } in self.describe_settings(topic.as_str())? {
            if let Some(setting) = Setting::find(&name).filter(|setting| is_own || setting.default_value() != value) {
                let _ = setting.set(&mut config, &value);
            }
        }
        Ok(config)
    }

    /// Returns the name and value of each setting of a topic, and whether the topic overrides it.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn describe_settings(&mut self, topic: &str) -> Result<Vec<TopicSetting>, ClientError> {
        self.describe_each(&[topic])?.remove(0)
    }

    /// Describes the settings of several topics with one request, and returns a result for each.
    pub(crate) fn describe_each(
        &mut self,
        topics: &[&str],
    ) -> Result<Vec<Result<Vec<TopicSetting>, ClientError>>, ClientError> {
        let resource = |topic: &&str| DescribeConfigsResource {
            resource_type: TOPIC,
            resource_name: (*topic).to_owned().into(),
            configuration_keys: None,
            ..Default::default()
        };
        let request = DescribeConfigsRequest { resources: topics.iter().map(resource).collect(), ..Default::default() };
        let answer = self.request(None, &request, 4)?;
        let response: DescribeConfigsResponse<'_> = answer.read()?;
        let results = SortedMap::from_iter(response.results.iter().map(|it| (&*it.resource_name, it)));
        let entry = |config: &DescribeConfigsResourceResult<'_>| TopicSetting {
            name: config.name.to_string(),
            value: config.value.clone().map_or_else(String::new, Cow::into_owned),
            is_own: config.config_source == SET_ON_TOPIC,
        };
        let settings = |topic: &&str| {
            let described = results.get(topic).ok_or_else(|| answer.unexpected(format!("no settings for {topic}")))?;
            ClientError::check(described.error_code, described.error_message.as_deref(), || format!("topic {topic}"))?;
            Ok(described.configs.iter().map(entry).collect())
        };
        Ok(topics.iter().map(settings).collect())
    }

    /// Changes `settings` of a topic and returns those named in `unset` to their defaults, all or nothing.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn change_settings(
        &mut self,
        topic: &str,
        settings: &[(String, String)],
        unset: &[String],
    ) -> Result<(), ClientError> {
        let deletion = |name: &String| IncrementalAlterableConfig {
            name: name.clone().into(),
            config_operation: DELETE,
            value: None,
            ..Default::default()
        };
        // The default `config_operation`, 0, means SET.
        let config = |(name, value): &(String, String)| IncrementalAlterableConfig {
            name: name.clone().into(),
            value: Some(value.clone().into()),
            ..Default::default()
        };
        let resource = IncrementalAlterConfigsResource {
            resource_type: TOPIC,
            resource_name: topic.into(),
            configs: settings.iter().map(config).chain(unset.iter().map(deletion)).collect(),
            ..Default::default()
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        match self.request(None, &request, 1) {
            Err(error) if error.is_unsupported() => self.replace_settings(topic, settings, unset),
            answer => check_altered(topic, &answer?.read::<IncrementalAlterConfigsResponse<'_>>()?.responses),
        }
    }

    /// Changes settings on a broker before Kafka 2.3, which can only replace all of a topic's own settings. A change that
    /// another client makes at the same moment may be overwritten.
    fn replace_settings(
        &mut self,
        topic: &str,
        settings: &[(String, String)],
        unset: &[String],
    ) -> Result<(), ClientError> {
        let kept = self.describe_settings(topic)?.into_iter().filter(|it| it.is_own && !unset.contains(&it.name));
        let all: SortedMap<_, _> = kept.map(|it| (it.name, it.value)).chain(settings.iter().cloned()).collect();
        let config = |(name, value): (String, String)| AlterableConfig {
            name: name.into(),
            value: Some(value.into()),
            ..Default::default()
        };
        let resource = AlterConfigsResource {
            resource_type: TOPIC,
            resource_name: topic.into(),
            configs: all.into_iter().map(config).collect(),
            ..Default::default()
        };
        let answer = self.request(None, &AlterConfigsRequest { resources: vec![resource], ..Default::default() }, 2)?;
        check_altered(topic, &answer.read::<AlterConfigsResponse<'_>>()?.responses)
    }

    /// Returns one setting of a topic, or `None` if the broker does not tell it to this client.
    ///
    /// # Errors
    /// A retriable [`ClientError`].
    pub(crate) fn setting(&mut self, topic: &TopicName, name: &str) -> Result<Option<String>, ClientError> {
        match self.settings(topic.as_str()) {
            Ok(settings) => Ok(settings.into_iter().find(|(setting, _)| setting == name).map(|(_, value)| value)),
            Err(error) if error.is_retriable() => Err(error),
            Err(_) => Ok(None),
        }
    }
}

fn check_altered(topic: &str, results: &[AlterConfigsResourceResponse<'_>]) -> Result<(), ClientError> {
    results.iter().try_for_each(|altered| {
        ClientError::check(altered.error_code, altered.error_message.as_deref(), || format!("topic {topic}"))
    })
}
