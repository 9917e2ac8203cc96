//! A topic's settings as text: setting them by name, describing them, and storing them (format rule F-40).
//!
//! The fields of [`TopicConfig`] decide how a topic behaves. Tools also expect to read back what they have set, even if
//! it is the default or has no effect. [`Given`] keeps the values that the fields cannot tell. Such a value counts only
//! while it agrees with its field, so assigning the field in Rust replaces it.

use crate::common::config::syntax::{Syntax, trim};
use crate::common::config::topic::Inherited;
use crate::common::config::topic::{Given, Retention, TopicConfig, millis};
use crate::common::config::topic_settings::{
    AGE_FROM_APPEND, ATOMIC_BATCHES, Effect, FIRST_RELEASE_COUNT, LONG_MAX, NEVER, PARTITIONS, SETTINGS, Setting,
};
use crate::common::error::{Error, Result};

/// The prefix of the stored name of a [`Given`] value.
const GIVEN: &str = "given."; // F-40
/// The prefix of the stored names of the values that came from the broker's defaults.
const INHERITED: &str = "inherited."; // F-40
/// The stored name that marks a topic as created from the broker's defaults.
const INHERITS: &str = "inherits"; // F-40

impl Setting {
    /// Returns the value that a topic has unless it overrides this setting, in Kafka's notation.
    pub(crate) fn default_value(&self) -> String {
        self.field_value(&TopicConfig::default())
    }

    /// Returns the value with which `config` overrides this setting, in Kafka's notation.
    pub(crate) fn override_in(&self, config: &TopicConfig) -> Option<String> {
        self.given_in(config).cloned().or_else(|| self.is_changed_in(config).then(|| self.field_value(config)))
    }

    /// Makes `config` override this setting with `text`, which is parsed as Kafka parses it.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`].
    pub(crate) fn set(&self, config: &mut TopicConfig, text: &str) -> Result<()> {
        let value = self.syntax.parse(self.name, self.unlimited.filter(|_| trim(text) == NEVER).unwrap_or(text))?;
        self.assign(config, &value).ok_or_else(|| self.unreadable(text))?;
        config.given.0.remove(self.name);
        config.inherited.values.remove(self.name);
        if self.name != PARTITIONS && self.override_in(config).as_ref() != Some(&value) {
            config.given.0.insert(self.name, value);
        }
        Ok(())
    }

    /// Removes the override of this setting from `config`.
    pub(crate) fn reset(&self, config: &mut TopicConfig) {
        self.copy(&TopicConfig::default(), config);
        config.inherited.values.remove(self.name);
    }

    /// Returns whether this setting has another value or another origin in the two configurations.
    pub(crate) fn differs(&self, one: &TopicConfig, other: &TopicConfig) -> bool {
        self.override_in(one) != self.override_in(other)
            || one.inherited.values.get(self.name) != other.inherited.values.get(self.name)
    }

    pub(crate) fn copy(&self, from: &TopicConfig, to: &mut TopicConfig) {
        match from.inherited.values.get(self.name) {
            Some(value) => drop(to.inherited.values.insert(self.name, value.clone())),
            // The note stays beside another value, which it marks as the topic's own even if that is Headwater's default.
            None => to.inherited.values.retain(|name, noted| *name != self.name || *noted != self.value_in(from)),
        }
        if let Effect::Field { read, write } = self.effect {
            write(to, &read(from)).expect("a field's own text should parse");
        }
        match self.given_in(from) {
            Some(value) => to.given.0.insert(self.name, value.clone()),
            None => to.given.0.remove(self.name),
        };
    }

    /// Assigns a valid value to the setting's field, if it has one.
    fn assign(&self, config: &mut TopicConfig, value: &str) -> Option<()> {
        let Effect::Field { write, .. } = self.effect else { return Some(()) };
        match self.usable.zip(value.parse::<u64>().ok()) {
            Some(((min, max), number)) => write(config, &number.clamp(min, max).to_string()),
            None => write(config, value),
        }
    }

    /// Returns the stored text of the setting's field.
    fn field_text(&self, config: &TopicConfig) -> String {
        match self.effect {
            Effect::Field { read, .. } => read(config),
            Effect::Inert { default } => default.into(),
        }
    }

    /// Returns the value of the setting's field in Kafka's notation.
    pub(crate) fn field_value(&self, config: &TopicConfig) -> String {
        let text = self.field_text(config);
        match (self.syntax, self.unlimited) {
            (_, Some(unlimited)) if text == NEVER => unlimited.into(),
            (Syntax::Long(_), _) if exceeds_long(&text) => LONG_MAX.into(),
            (syntax, _) => syntax.parse(self.name, &text).unwrap_or(text),
        }
    }

    fn is_changed_in(&self, config: &TopicConfig) -> bool {
        self.field_text(config) != self.field_text(&TopicConfig::default())
    }

    /// Returns the value that was given for this setting, unless its field has been changed since.
    pub(crate) fn given_in<'a>(&self, config: &'a TopicConfig) -> Option<&'a String> {
        config.given.0.get(self.name).filter(|value| {
            let mut probe = TopicConfig::default();
            self.assign(&mut probe, value).is_some() && self.field_text(&probe) == self.field_text(config)
        })
    }

    fn unreadable(&self, text: &str) -> Error {
        let value = text.chars().take(100).collect();
        Error::InvalidConfig { setting: self.name, value, limit: "this release cannot read the value".into() }
    }
}

fn exceeds_long(text: &str) -> bool {
    text.parse().is_ok_and(|number: u64| i64::try_from(number).is_err())
}

fn find(name: &str) -> Result<&'static Setting> {
    Setting::find(name).ok_or_else(|| {
        let known: Vec<_> = SETTINGS.iter().map(|setting| setting.name).collect();
        let limit = format!("the known settings are {}", known.join(", "));
        Error::InvalidConfig { setting: "setting", value: name.chars().take(100).collect(), limit }
    })
}

/// Returns whether a setting is listed even while it has its default value.
fn is_always_listed(index: usize) -> bool {
    index < FIRST_RELEASE_COUNT && SETTINGS[index].name != ATOMIC_BATCHES
}

impl TopicConfig {
    /// Parses `value` and assigns it to the setting called `name`. This accepts every topic setting of Kafka 4.4, parsed
    /// as Kafka parses it, and Headwater's own. A limit also accepts `never`.
    ///
    /// Kafka clients then see the setting as the topic's own, even if the value is the default.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the name is unknown or the setting does not accept the value. Some limits depend on
    /// one another, so [`check`](Self::check) validates them separately.
    pub fn set(&mut self, name: &str, value: &str) -> Result<()> {
        let setting = find(name)?;
        // Kafka refuses these spellings of "no limit", but this method has always accepted them.
        let is_unlimited = (value == "-1" && name.starts_with("flush."))
            || (matches!(setting.syntax, Syntax::Long(_)) && exceeds_long(value));
        setting.set(self, if is_unlimited { LONG_MAX } else { value })
    }

    /// Returns Kafka's names of the broker settings that are defaults for topics, each with the name of the topic's
    /// setting, such as `("log.retention.ms", "retention.ms")`.
    #[doc(hidden)]
    pub fn broker_names() -> impl Iterator<Item = (&'static str, &'static str)> {
        SETTINGS.iter().filter_map(|setting| Some((setting.broker_name?, setting.name)))
    }

    /// Returns the setting called `name` to its default. Kafka clients no longer see it as the topic's own.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the name is unknown, or is `partitions`.
    pub fn unset(&mut self, name: &str) -> Result<()> {
        if name == PARTITIONS {
            let limit = "the partition count cannot be unset, because it can only increase".into();
            return Err(Error::InvalidConfig { setting: "setting", value: name.into(), limit });
        }
        find(name).map(|setting| setting.reset(self))
    }

    /// Returns the settings as name-value pairs that [`set`](Self::set) accepts. Settings that older Headwater releases
    /// do not know are included only if they are set.
    pub fn entries(&self) -> Vec<(&'static str, String)> {
        let entry = |(index, setting): (usize, &'static Setting)| {
            let (text, given) = (setting.field_text(self), setting.given_in(self));
            let is_listed = is_always_listed(index) || given.is_some() || setting.is_changed_in(self);
            is_listed.then(|| (setting.name, given.filter(|_| text != NEVER).cloned().unwrap_or(text)))
        };
        SETTINGS.iter().enumerate().filter_map(entry).collect()
    }

    /// Returns the settings that this configuration overrides, with their values in Kafka's notation. Leaves out the
    /// partition count, which is not a setting in Kafka.
    pub fn overrides(&self) -> Vec<(&'static str, String)> {
        let settings = SETTINGS.iter().filter(|setting| setting.name != PARTITIONS);
        settings.filter_map(|setting| Some((setting.name, setting.override_in(self)?))).collect()
    }

    /// Returns whether this configuration overrides the setting called `name`, even if only with its default.
    #[allow(dead_code, reason = "only pipelines and clusters ask")]
    pub(crate) fn has_override(&self, name: &str) -> bool {
        Setting::find(name).is_some_and(|setting| setting.override_in(self).is_some())
    }

    /// Returns a copy that overrides the settings `names`, even where they have their default.
    pub(crate) fn with_explicit(&self, names: &[&str]) -> Self {
        let mut config = self.clone();
        config.inherited.values.retain(|name, _| !names.contains(name));
        for setting in SETTINGS.iter().filter(|it| names.contains(&it.name) && it.override_in(self).is_none()) {
            config.given.0.insert(setting.name, setting.field_value(self));
        }
        config
    }

    /// Takes from `after` every setting in which it differs from `before`. The partition count never decreases.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn apply_difference(&mut self, before: &Self, after: &Self) {
        let partitions = self.partitions.max(after.partitions);
        let changed = SETTINGS.iter().filter(|setting| setting.differs(before, after));
        changed.for_each(|setting| setting.copy(after, self));
        self.partitions = partitions;
    }

    /// Returns the first setting that differs between the two configurations, with its values in `self` and in `other`.
    pub(crate) fn first_difference(&self, other: &Self) -> Option<(&'static str, String, String)> {
        let setting = SETTINGS.iter().find(|setting| setting.field_text(self) != setting.field_text(other))?;
        Some((setting.name, setting.field_value(self), setting.field_value(other)))
    }

    /// Fails if the `stored` settings of `topic` delete records that this configuration keeps.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`], with the setting and both its values.
    #[doc(hidden)]
    pub fn check_kept_by(&self, topic: &str, stored: &Self) -> Result<()> {
        let Some(setting) = self.first_shorter_in(stored).and_then(Setting::find) else { return Ok(()) };
        let (name, stored) = (setting.name, setting.field_value(stored));
        let limit = format!(
            "the topic {topic} exists with {name} = {stored}, which deletes records that this value keeps; change the topic \
             with `create_or_alter` or `headwater topics alter`, or omit the setting"
        );
        Err(Error::InvalidConfig { setting: name, value: setting.field_value(self), limit })
    }

    /// Returns the first setting by which `stored` deletes records that this configuration keeps.
    fn first_shorter_in(&self, stored: &Self) -> Option<&'static str> {
        let (own, theirs) =
            (self.retention, if stored.has_retention() { stored.retention } else { Retention::forever() });
        let is_lower =
            |theirs: Option<u64>, own: Option<u64>| theirs.is_some_and(|limit| own.is_none_or(|own| limit < own));
        let compacts = stored.cleanup_policy.compacts();
        // Durations are stored in whole milliseconds.
        let is_shorter = [
            ("cleanup.policy", compacts && !self.cleanup_policy.compacts()),
            ("cleanup.policy", stored.has_retention() && !self.cleanup_policy.deletes()),
            ("retention.ms", is_lower(theirs.age.map(millis), own.age.map(millis))),
            ("retention.bytes", is_lower(theirs.bytes, own.bytes)),
            ("retention.records", is_lower(theirs.records, own.records)),
            ("retention.consumed", theirs.until_consumed && !own.until_consumed),
            (AGE_FROM_APPEND, theirs.age.is_some() && self.age_from_append && !stored.age_from_append),
            ("min.compaction.lag.ms", compacts && millis(stored.min_compaction_lag) < millis(self.min_compaction_lag)),
            ("delete.retention.ms", compacts && millis(stored.delete_retention) < millis(self.delete_retention)),
        ];
        is_shorter.into_iter().find_map(|(name, is_shorter)| is_shorter.then_some(name))
    }

    /// Returns whether both configurations behave alike and are also described alike.
    pub(crate) fn is_identical(&self, other: &Self) -> bool {
        self == other
            && (self.given.0 == other.given.0 || self.overrides() == other.overrides())
            && (self.inherited.is_whole, &self.inherited.values) == (other.inherited.is_whole, &other.inherited.values)
    }

    /// Returns the name-value pairs that are stored in `meta` and in the Raft log. No value contains white space.
    pub(crate) fn stored(&self) -> Vec<(String, String)> {
        let fields =
            SETTINGS.iter().enumerate().filter(|(index, it)| is_always_listed(*index) || it.is_changed_in(self));
        let fields = fields.map(|(_, setting)| (setting.name.to_owned(), setting.field_text(self)));
        let given = SETTINGS.iter().filter_map(|it| Some((format!("{GIVEN}{}", it.name), it.given_in(self)?.clone())));
        let inherits = self.inherited.is_whole.then(|| (INHERITS.to_owned(), "true".to_owned()));
        let inherited = self.inherited.values.iter().map(|(name, value)| (format!("{INHERITED}{name}"), value.clone()));
        fields.chain(given).chain(inherits).chain(inherited).collect()
    }

    /// Reads one of the pairs that [`stored`](Self::stored) returns. Their order does not matter.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the pair is corrupt or comes from a newer release.
    pub(crate) fn load(&mut self, name: &str, text: &str) -> Result<()> {
        if let Some(name) = name.strip_prefix(GIVEN) {
            let setting = find(name)?;
            self.given.0.insert(setting.name, setting.syntax.parse(setting.name, text)?);
            return Ok(());
        }
        if let Some(name) = name.strip_prefix(INHERITED) {
            self.inherited.values.insert(find(name)?.name, text.into());
            return Ok(());
        }
        if (name, text) == (INHERITS, "true") {
            self.inherited.is_whole = true;
            return Ok(());
        }
        let setting = find(name)?;
        let Effect::Field { write, .. } = setting.effect else { return Err(setting.unreadable(text)) };
        write(self, text).ok_or_else(|| setting.unreadable(text))
    }

    /// Returns this configuration without the values that only matter for describing it.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn fields_only(&self) -> Self {
        Self { given: Given::default(), inherited: Inherited::default(), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn with(settings: &[(&str, &str)]) -> TopicConfig {
        let mut config = TopicConfig::default();
        settings.iter().for_each(|(name, value)| config.set(name, value).expect("a valid setting"));
        config
    }

    #[test]
    fn assigned_field_replaces_given_value() {
        let mut config = with(&[("retention.ms", "never"), ("min.cleanable.dirty.ratio", "0.005")]);
        assert_eq!(config.overrides(), [("retention.ms", "-1".into()), ("min.cleanable.dirty.ratio", "0.005".into())]);
        (config.retention.age, config.min_dirty_percent) = (Some(Duration::from_secs(1)), 50);
        assert_eq!(config.overrides(), [("retention.ms", "1000".into())]);
        assert!(config.stored().iter().all(|(name, _)| !name.starts_with(GIVEN)), "{:?}", config.stored());
    }

    #[test]
    fn value_beyond_field_acts_as_nearest() {
        let config = with(&[
            ("flush.ms", "0"),
            ("segment.bytes", "2147483647"),
            ("max.message.bytes", "2147483647"),
            ("min.cleanable.dirty.ratio", "0.299"),
            ("retention.bytes", "-7"),
            ("internal.segment.bytes", "100"),
        ]);
        config.check().expect("the nearest values are valid");
        assert_eq!((config.flush_interval, config.retention.bytes), (Some(Duration::from_millis(1)), None));
        assert_eq!((config.segment_bytes, config.max_message_bytes), (1 << 30, (256 << 20) - 64));
        assert_eq!((config.min_dirty_percent, config.segment_file_bytes()), (29, 64 << 10));
    }
}
