//! The keys with which a source configures its topics.

use std::path::Path;
use std::time::Duration;

use headwater::TopicConfig;
use toml::de::DeValue;

use crate::args::units::parse_duration;
use crate::pipeline_file::section::{Pairs, Section, Size, Value, expected};

const CODECS: [(&str, &str); 5] =
    [("none", "uncompressed"), ("gzip", "gzip"), ("snappy", "snappy"), ("lz4", "lz4"), ("zstd", "zstd")];

/// The value of `retention`.
enum Retention {
    Forever,
    UntilConsumed,
    Age(Duration),
}

impl Value for Retention {
    fn read(value: &DeValue<'_>, _: &Path) -> Result<Self, String> {
        let age = |text| parse_duration(text).ok().filter(|age| !age.is_zero()).map(Self::Age);
        let retention = value.as_str().and_then(|text| match text {
            "forever" => Some(Self::Forever),
            "consumed" => Some(Self::UntilConsumed),
            text => age(text),
        });
        retention.ok_or("must be \"consumed\", \"forever\", or an age in s, m, h or d, such as \"7d\"".into())
    }
}

/// The value of a topic setting, in Kafka's notation.
struct SettingText(String);

impl Value for SettingText {
    fn read(value: &DeValue<'_>, _: &Path) -> Result<Self, String> {
        match value {
            DeValue::String(text) => Ok(Self(text.to_string())),
            DeValue::Integer(number) => Ok(Self(number.to_string())),
            DeValue::Float(number) => Ok(Self(number.to_string())),
            DeValue::Boolean(flag) => Ok(Self(flag.to_string())),
            DeValue::Table(_) => Err("is a table; put a name with dots in quotes, as in \"segment.ms\"".into()),
            _ => Err(expected("a string or a number", value)),
        }
    }
}

/// Valid topic settings by their names in Kafka, in the order in which they apply.
#[derive(Default)]
pub(super) struct TopicSettings(Vec<(String, String)>);

impl TopicSettings {
    /// Reads the keys. A mirror `has_own_partitions`, and so lacks the key `partitions`.
    pub(super) fn read(section: &mut Section<'_>, has_own_partitions: bool) -> Self {
        let mut this = Self::default();
        if !has_own_partitions && let Some(count) = section.get::<u32>("partitions") {
            this.add(section, "partitions", [("partitions".into(), count.to_string())]);
        }
        if let Some(retention) = section.get("retention") {
            let age = if let Retention::Age(age) = retention { age.as_millis().to_string() } else { "-1".into() };
            let until_consumed = matches!(retention, Retention::UntilConsumed).to_string();
            this.add(
                section,
                "retention",
                [("retention.ms".into(), age), ("retention.consumed".into(), until_consumed)],
            );
            if matches!(retention, Retention::Forever) {
                this.add(section, "retention", [("retention.bytes".into(), "-1".into())]);
            }
        }
        if let Some(Size(bytes)) = section.get("retention_bytes") {
            this.add(section, "retention_bytes", [("retention.bytes".into(), bytes.to_string())]);
        }
        if let Some(codec) = section.choice("compression", &CODECS) {
            this.add(section, "compression", [("compression.type".into(), codec.into())]);
        }
        if let Some(Pairs(settings)) = section.get("topic_settings") {
            if let Some((name, _)) = settings.iter().find(|(name, _)| this.0.iter().any(|(set, _)| set == name)) {
                section.refuse("topic_settings", format!("has {name}, which another key sets; remove one"));
            }
            this.add(section, "topic_settings", settings.into_iter().map(|(name, SettingText(text))| (name, text)));
        }
        this
    }

    fn add(&mut self, section: &mut Section<'_>, key: &str, settings: impl IntoIterator<Item = (String, String)>) {
        self.0.extend(settings);
        let mut config = TopicConfig::default();
        if let Err(error) = self.apply(&mut config).and_then(|()| config.check()) {
            section.refuse(key, format!("is wrong: {error}"));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the file has decided on the retention, even if that is to keep everything.
    pub(super) fn has_retention(&self) -> bool {
        self.0
            .iter()
            .any(|(name, value)| name.starts_with("retention.") || name == "cleanup.policy" && value != "delete")
    }

    pub(super) fn compacts(&self) -> bool {
        self.0.iter().any(|(name, value)| name == "cleanup.policy" && value.contains("compact"))
    }

    /// Returns whether records are deleted only after they were consumed.
    pub(super) fn needs_consumer(&self) -> bool {
        let mut config = TopicConfig::default();
        self.apply(&mut config).is_ok() && config.retention == headwater::Retention::UNTIL_CONSUMED
    }

    pub(super) fn apply(&self, config: &mut TopicConfig) -> headwater::Result<()> {
        self.0.iter().try_for_each(|(name, value)| config.set(name, value))
    }
}
