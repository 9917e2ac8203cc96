//! The settings that a topic takes from its broker's defaults, and that follow those when they change (F-40).
//!
//! A topic stores every value, so it behaves the same in a program that opens it without defaults. It also notes which values were
//! the broker's. A setting has become the topic's own once its value differs from the noted one, however it was changed.

use crate::common::config::topic::{Inherited, TopicConfig};
use crate::common::config::topic_settings::{ATOMIC_BATCHES, PARTITIONS, SETTINGS, Setting};

/// Returns the settings that can follow a default. The others cannot be changed freely after a topic's creation.
fn inheritable() -> impl Iterator<Item = &'static Setting> {
    SETTINGS.iter().filter(|setting| ![PARTITIONS, ATOMIC_BATCHES].contains(&setting.name))
}

impl Setting {
    /// Returns the value that this setting has in `config`, in Kafka's notation.
    pub(crate) fn value_in(&self, config: &TopicConfig) -> String {
        self.override_in(config).unwrap_or_else(|| self.default_value())
    }

    /// Returns whether `config` takes this setting from the broker's defaults.
    pub(crate) fn is_inherited_in(&self, config: &TopicConfig) -> bool {
        match config.inherited.values.get(self.name) {
            Some(value) => *value == self.value_in(config),
            None => config.inherited.is_whole && self.override_in(config).is_none(),
        }
    }

    /// Returns whether `config` has inherited another value for this setting than that of `defaults`.
    fn lags_behind(&self, defaults: &TopicConfig, config: &TopicConfig) -> bool {
        self.is_inherited_in(config) && self.override_in(config) != self.override_in(defaults)
    }

    /// Returns the value that `config` has for this setting, if that is the topic's own choice.
    #[cfg(feature = "listener")]
    pub(crate) fn own_value_in(&self, config: &TopicConfig) -> Option<String> {
        let is_chosen = config.inherited.values.contains_key(self.name) || self.override_in(config).is_some();
        (is_chosen && !self.is_inherited_in(config)).then(|| self.value_in(config))
    }

    /// Gives `config` the value that this setting has in `defaults`, and lets it follow them from now on.
    pub(crate) fn inherit(&self, defaults: &TopicConfig, config: &mut TopicConfig) {
        self.copy(defaults, config);
        config.inherited.values.remove(self.name);
        let can_follow = defaults.inherited.is_whole && inheritable().any(|setting| setting.name == self.name);
        if can_follow && !self.is_inherited_in(config) {
            config.inherited.values.insert(self.name, self.value_in(config));
        }
    }
}

impl TopicConfig {
    /// Turns this configuration into a broker's defaults, so that the topics which start as copies of it follow them.
    #[doc(hidden)]
    #[must_use]
    pub fn into_defaults(mut self) -> Self {
        let values = inheritable().filter_map(|setting| Some((setting.name, setting.override_in(&self)?))).collect();
        self.inherited = Inherited { is_whole: true, values };
        self
    }

    /// Returns those of `names` that this configuration takes from the broker's defaults.
    pub(crate) fn inherited_among(&self, names: &[&str]) -> Vec<&'static str> {
        inheritable().filter(|it| names.contains(&it.name) && it.is_inherited_in(self)).map(|it| it.name).collect()
    }

    /// Returns whether [`follow`](Self::follow) would change nothing.
    pub(crate) fn has_followed(&self, defaults: &Self) -> bool {
        !inheritable().any(|setting| setting.lags_behind(defaults, self))
    }

    /// Brings the inherited settings up to date with a broker's `defaults`.
    pub(crate) fn follow(&mut self, defaults: &Self) {
        for setting in inheritable() {
            if setting.lags_behind(defaults, self) {
                setting.inherit(defaults, self);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults(retention_ms: Option<&str>) -> TopicConfig {
        let mut config = TopicConfig::default();
        retention_ms.iter().for_each(|value| config.set("retention.ms", value).unwrap());
        config.into_defaults()
    }

    /// Stores and loads `config`, and returns its retention after a start with `retention_ms` as the default.
    fn after_restart(config: &TopicConfig, retention_ms: Option<&str>) -> Option<u128> {
        let mut loaded = TopicConfig::default();
        config.stored().iter().rev().for_each(|(name, value)| loaded.load(name, value).unwrap());
        assert!(loaded.is_identical(config));
        loaded.follow(&defaults(retention_ms));
        loaded.retention.age.map(|age| age.as_millis())
    }

    #[test]
    fn only_inherited_values_follow_the_defaults() {
        assert_eq!(after_restart(&defaults(Some("5")), Some("9")), Some(9));
        assert_eq!(after_restart(&defaults(Some("5")), None), None);
        assert_eq!(after_restart(&defaults(None), Some("9")), Some(9));
        assert_eq!(after_restart(&TopicConfig::default(), Some("9")), None);

        let mut same = defaults(Some("5"));
        same.set("retention.ms", "5").unwrap();
        assert_eq!(after_restart(&same, Some("9")), Some(5));

        let mut assigned = defaults(Some("5"));
        assigned.retention.age = None;
        assert_eq!(after_restart(&assigned, Some("9")), None);

        // A client of an earlier release knows nothing of what is inherited.
        let mut remotely = defaults(Some("5"));
        remotely.apply_difference(&remotely.fields_only(), &TopicConfig::default());
        assert_eq!(after_restart(&remotely, Some("9")), None);
    }
}
