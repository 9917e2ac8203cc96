//! The table of group settings, and its changelog records (format rule F-40).

use std::collections::BTreeMap;

use crate::broker::state_store::changelog::{Change, RecordDecodeError, after_version};
use crate::broker::state_store::table::{StateStore, Table};
use crate::common::config::group::{GroupConfig, GroupOverrides, GroupSetting};
use crate::common::error::{Error, Result};
use crate::platform::sync::plain::RwLock;

const VERSION: u16 = 1; // F-40
const MALFORMED: RecordDecodeError = RecordDecodeError::Malformed("the record does not hold valid group settings");
/// The maximum number of groups with settings of their own. Every node keeps them all in memory.
const GROUPS_MAX: usize = 100_000;
/// The maximum size in bytes of a group's ID and values together.
const ROW_BYTES_MAX: usize = 2048;

/// The settings of every group that overrides any. As in Kafka, they are independent of the group: they can be set
/// before it exists, and remain when it is deleted.
#[derive(Debug, Default)]
pub(crate) struct GroupConfigTable {
    /// The lock guards only this field.
    groups: RwLock<BTreeMap<String, (GroupOverrides, GroupConfig)>>,
    default: GroupConfig,
}

impl GroupConfigTable {
    pub(crate) fn config(&self, group: &str) -> GroupConfig {
        self.groups.read().get(group).map_or(self.default, |(_, config)| *config)
    }

    pub(crate) fn overrides(&self, group: &str) -> GroupOverrides {
        self.groups.read().get(group).map(|(overrides, _)| overrides.clone()).unwrap_or_default()
    }

    /// Returns the IDs of the groups that override any setting.
    pub(crate) fn groups(&self) -> Vec<String> {
        self.groups.read().keys().cloned().collect()
    }

    /// Returns the row that results when `change` is applied to the overrides of `group`, without storing it.
    ///
    /// # Errors
    /// The error of `change`, or [`Error::InvalidConfig`] if the row or the table would be too large.
    pub(crate) fn changed(
        &self,
        group: &str,
        change: impl Fn(&mut GroupOverrides) -> Result<()>,
    ) -> Result<GroupOverrides> {
        let mut overrides = self.overrides(group);
        let is_new = overrides.is_empty();
        change(&mut overrides)?;
        let limit = match group.len() + overrides.values().map(String::len).sum::<usize>() {
            _ if overrides.is_empty() => return Ok(overrides),
            bytes if bytes > ROW_BYTES_MAX => format!("a group's ID and values may take at most {ROW_BYTES_MAX} bytes"),
            _ if is_new && self.len() >= GROUPS_MAX => format!("at most {GROUPS_MAX} groups can have settings"),
            _ => return Ok(overrides),
        };
        Err(Error::InvalidConfig { setting: "group", value: group.chars().take(100).collect(), limit })
    }
}

impl StateStore<GroupConfigTable> {
    /// Applies `change` to the overrides of `group`, and blocks until the result is durable.
    ///
    /// # Errors
    /// See [`GroupConfigTable::changed`] and [`StateStore::change`].
    pub(crate) fn alter(&self, group: &str, change: impl Fn(&mut GroupOverrides) -> Result<()>) -> Result<()> {
        // An unchanged row is written too: in a cluster, only the conditional append shows that it was up to date.
        self.change(|table| Ok(vec![(group.to_owned(), table.changed(group, &change)?)]))
    }
}

impl Table for GroupConfigTable {
    /// A group with all its overrides. Without any, the entry removes the group's row.
    type Entry = (String, GroupOverrides);
    const TOPIC: &str = "__headwater_group_configs";

    /// The key is the version and the group ID. The value is the version and one line `name=value` per setting.
    fn encode((group, overrides): &Self::Entry) -> Change {
        let versioned = |text: &str| [&VERSION.to_le_bytes()[..], text.as_bytes()].concat();
        let lines: Vec<_> = overrides.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        Change { key: versioned(group), value: (!lines.is_empty()).then(|| versioned(&lines.concat())) }
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self::Entry, RecordDecodeError> {
        let text = |bytes| after_version(bytes, VERSION, MALFORMED)?.rest_text().ok_or(MALFORMED);
        let (group, mut overrides) = (text(key)?, GroupOverrides::new());
        for line in value.map_or(Ok(""), text)?.lines() {
            let (name, value) = line.split_once('=').ok_or(MALFORMED)?;
            GroupSetting::find(name).and_then(|setting| setting.set(&mut overrides, value)).map_err(|_| MALFORMED)?;
        }
        Ok((group.into(), overrides))
    }

    fn apply(&self, entries: Vec<Self::Entry>) {
        let mut groups = self.groups.write();
        for (group, overrides) in entries {
            let config = GroupConfig::new(&overrides);
            if overrides.is_empty() {
                groups.remove(&group);
            } else {
                groups.insert(group, (overrides, config));
            }
        }
    }

    fn entries(&self) -> Vec<Self::Entry> {
        self.groups.read().iter().map(|(group, (overrides, _))| (group.clone(), overrides.clone())).collect()
    }

    fn len(&self) -> usize {
        self.groups.read().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_settings_encoding_matches_format_spec() {
        // The expected bytes are taken from F-40, not from the encoder.
        let (key, value) = (b"\x01\0jobs", b"\x01\0share.auto.offset.reset=earliest\nshare.delivery.count.limit=3\n");
        let overrides = [("share.delivery.count.limit", "3".into()), ("share.auto.offset.reset", "earliest".into())];
        let entry = ("jobs".to_owned(), GroupOverrides::from(overrides));
        assert_eq!(GroupConfigTable::encode(&entry), Change { key: key.to_vec(), value: Some(value.to_vec()) });
        assert_eq!(GroupConfigTable::decode(key, Some(value)), Ok(entry));
        assert_eq!(GroupConfigTable::decode(key, None), Ok(("jobs".into(), GroupOverrides::new())));
        assert_eq!(GroupConfigTable::decode(key, Some(b"\x01\0share.delivery.count.limit=x\n")), Err(MALFORMED));
        assert_eq!(
            GroupConfigTable::decode(b"\x02\0", None),
            Err(RecordDecodeError::Version { found: 2, supported: 1 })
        );
    }
}
