//! The operations with which a request changes settings.

use std::collections::HashSet;
use std::hash::Hash;

use crate::common::config::TopicConfig;
use crate::common::config::resource::{Overrides, ResourceConfig};
use crate::common::config::syntax::{ValueType, list_items};
use crate::common::config::topic_settings::{PARTITIONS, Setting};
use crate::common::error::{Error, Result};
use crate::wire::protocol::api_error::ApiError;
use crate::wire::protocol::error_code;

/// Kafka's codes for the operations of IncrementalAlterConfigs.
pub(crate) const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// A change to one setting.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change<'a> {
    pub(crate) name: &'a str,
    operation: Operation<'a>,
}

#[derive(Clone, Copy, Debug)]
enum Operation<'a> {
    Set(&'a str),
    Reset,
    /// Adds items to a list.
    Append(&'a str),
    /// Removes items from a list.
    Subtract(&'a str),
}

impl<'a> Change<'a> {
    pub(crate) fn set(name: &'a str, value: &'a str) -> Self {
        Self { name, operation: Operation::Set(value) }
    }

    /// Returns the change that a request asks for with Kafka's operation `code`.
    pub(super) fn new(name: &'a str, code: i8, value: Option<&'a str>) -> Result<Self, ApiError> {
        let invalid = |what| Err(ApiError::new(error_code::INVALID_REQUEST, format!("{what} for {name:.100}")));
        let operation = match (code, value) {
            (DELETE, _) => Operation::Reset,
            (_, None) => return invalid("Null value not supported"),
            (SET, Some(value)) => Operation::Set(value),
            (APPEND, Some(items)) => Operation::Append(items),
            (SUBTRACT, Some(items)) => Operation::Subtract(items),
            _ => return invalid("Unknown operation"),
        };
        Ok(Self { name, operation })
    }

    pub(super) fn is_reset(&self) -> bool {
        matches!(self.operation, Operation::Reset)
    }

    /// Returns the new value of `setting`, whose value is `current`, or `None` if it is reset.
    fn apply(&self, setting: &'static str, value_type: ValueType, current: &str) -> Result<Option<String>> {
        let mut items = list_items(current);
        match self.operation {
            Operation::Set(value) => return Ok(Some(value.into())),
            Operation::Reset => return Ok(None),
            Operation::Append(text) | Operation::Subtract(text) if value_type != ValueType::List => {
                let limit = "only a list can be appended to or subtracted from".into();
                return Err(Error::InvalidConfig { setting, value: text.chars().take(100).collect(), limit });
            }
            // Parsing the list removes the duplicates.
            Operation::Append(more) => return Ok(Some([items, list_items(more)].concat().join(","))),
            Operation::Subtract(less) => {
                let less: HashSet<_> = list_items(less).into_iter().collect();
                items.retain(|item| !less.contains(item));
            }
        }
        Ok(Some(items.join(",")))
    }
}

/// Returns the topic configuration that results from applying `changes` to `before`, after validating it. A setting that
/// is reset takes the broker's `defaults`.
pub(crate) fn changed(
    before: &TopicConfig,
    changes: &[Change<'_>],
    defaults: &TopicConfig,
) -> Result<TopicConfig, ApiError> {
    let mut config = before.clone();
    for change in changes {
        let setting = match Setting::find(change.name).filter(|setting| setting.name != PARTITIONS) {
            Some(setting) => setting,
            None if change.is_reset() => continue,
            None => {
                let message = format!("Unknown topic config name: {:.100}", change.name);
                return Err(ApiError::new(error_code::INVALID_CONFIG, message));
            }
        };
        let current = setting.value_in(&config);
        match change.apply(setting.name, setting.syntax.value_type(), &current)? {
            Some(value) => setting.set(&mut config, &value)?,
            None => setting.inherit(defaults, &mut config),
        }
    }
    config.check()?;
    Ok(config)
}

/// Applies `changes` to the overrides of a group or broker.
pub(super) fn change_overrides<C: ResourceConfig>(overrides: &mut Overrides, changes: &[Change<'_>]) -> Result<()> {
    for change in changes {
        let setting = match C::setting(change.name) {
            Some(setting) => setting,
            None if change.is_reset() => continue,
            None => {
                let known: Vec<_> = C::SETTINGS.iter().map(|setting| setting.name).collect();
                let limit = format!("the known settings are {}", known.join(", "));
                return Err(Error::InvalidConfig { setting: "setting", value: format!("{:.100}", change.name), limit });
            }
        };
        let current = overrides.get(setting.name).map_or(setting.default, String::as_str);
        match change.apply(setting.name, setting.syntax.value_type(), current)? {
            Some(value) => setting.set(overrides, &value)?,
            None => drop(overrides.remove(setting.name)),
        }
    }
    Ok(())
}

/// Returns the items that occur more than once.
pub(crate) fn repeated<T: Eq + Hash + Clone>(items: impl Iterator<Item = T>) -> HashSet<T> {
    let mut seen = HashSet::new();
    items.filter(|item| !seen.insert(item.clone())).collect()
}
