//! The entries with which DescribeConfigs describes topics, groups and telemetry subscriptions.

use std::borrow::Cow;

use crate::common::config::TopicConfig;
use crate::common::config::group::GroupConfig;
use crate::common::config::resource::{Overrides, ResourceConfig, ResourceSetting};
use crate::common::config::syntax::ValueType;
use crate::common::config::topic_settings::{PARTITIONS, SETTINGS, Setting};
use crate::common::sorted::CompactSort;
use crate::wire::protocol::messages::configs::{DescribeConfigsResourceResult, DescribeConfigsSynonym};

pub(super) type Entry = DescribeConfigsResourceResult<'static>;

/// Where a value comes from, with Kafka's wire code.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    Topic = 1,
    DynamicBroker = 2,
    DynamicCluster = 3,
    StaticBroker = 4,
    Default = 5,
    Group = 8,
}

/// Returns the value that one source has for a setting, under the name that it has there.
pub(super) fn synonym(
    name: impl Into<Cow<'static, str>>,
    value: impl Into<Cow<'static, str>>,
    source: Source,
) -> DescribeConfigsSynonym<'static> {
    DescribeConfigsSynonym { name: name.into(), value: Some(value.into()), source: source as i8, ..Default::default() }
}

/// Returns the entry of a setting whose sources are `synonyms`, in the order of precedence. Without any, the setting
/// has the value `default`.
pub(super) fn entry(
    (name, value_type, doc): (&'static str, ValueType, &'static str),
    default: impl Into<Cow<'static, str>>,
    synonyms: impl IntoIterator<Item = Option<DescribeConfigsSynonym<'static>>>,
) -> Entry {
    let synonyms: Vec<_> = synonyms.into_iter().flatten().collect();
    Entry {
        name: name.into(),
        value: synonyms.first().map_or_else(|| Some(default.into()), |first| first.value.clone()),
        config_source: synonyms.first().map_or(Source::Default as i8, |first| first.source),
        config_type: value_type as i8,
        documentation: Some(doc.into()),
        synonyms,
        ..Default::default()
    }
}

/// Returns the settings of a topic, sorted by name.
pub(super) fn of_topic(config: &TopicConfig) -> Vec<Entry> {
    let describe = |setting: &Setting| {
        let own = setting.own_value_in(config).map(|value| synonym(setting.name, value, Source::Topic));
        let inherited = setting.override_in(config).filter(|_| own.is_none());
        if setting.name == PARTITIONS || setting.is_hidden && own.is_none() && inherited.is_none() {
            return None;
        }
        let inherited =
            inherited.map(|value| synonym(setting.broker_name.unwrap_or(setting.name), value, Source::StaticBroker));
        let default = setting.default_value();
        let built_in = setting.broker_name.map(|name| synonym(name, default.clone(), Source::Default));
        Some(entry((setting.name, setting.syntax.value_type(), setting.doc), default, [own, inherited, built_in]))
    };
    let mut entries: Vec<_> = SETTINGS.iter().filter_map(describe).collect();
    entries.compact_sort_by(|a, b| a.name.cmp(&b.name));
    entries
}

pub(super) fn of_group(overrides: &Overrides) -> Vec<Entry> {
    let describe = |setting: &ResourceSetting| {
        let own = overrides.get(setting.name).map(|value| synonym(setting.name, value.clone(), Source::Group));
        let inherited = broker_name(setting).map_or(Cow::Borrowed(setting.name), Cow::Owned);
        let inherited = Some(synonym(inherited, setting.default, Source::Default));
        entry((setting.name, setting.syntax.value_type(), setting.doc), setting.default, [own, inherited])
    };
    GroupConfig::SETTINGS.iter().map(describe).collect()
}

/// Returns the name of Kafka's broker setting that holds the default of a group setting. Only the numbers have one.
pub(super) fn broker_name(setting: &ResourceSetting) -> Option<String> {
    (setting.syntax.value_type() == ValueType::Int).then(|| format!("group.{}", setting.name))
}

/// Returns what Kafka describes for a telemetry subscription that does not exist. None can exist here.
pub(super) fn of_client_metrics() -> Vec<Entry> {
    let settings =
        [("interval.ms", ValueType::Int, "300000"), ("match", ValueType::List, ""), ("metrics", ValueType::List, "")];
    let doc = "Cannot be set: client telemetry is not supported.";
    settings.map(|(name, value_type, default)| entry((name, value_type, doc), default, [])).into()
}
