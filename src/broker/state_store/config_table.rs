//! The tables of group and broker settings, and their changelog records (format rule F-40).

use crate::broker::state_store::changelog::{Change, RecordDecodeError, after_version};
use crate::broker::state_store::table::{StateStore, Table};
use crate::common::config::resource::{Overrides, ResourceConfig};
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::platform::sync::plain::RwLock;

const VERSION: u16 = 1; // F-40
const MALFORMED: RecordDecodeError = RecordDecodeError::Malformed("the record does not hold valid settings");
/// The maximum number of rows in a table. Every node keeps them all in memory.
const ROWS_MAX: usize = 100_000;
/// The maximum size in bytes of a resource's name and values together.
const ROW_BYTES_MAX: usize = 2048;

/// The settings of every group, or every broker, that overrides any. As in Kafka, they are independent of the resource:
/// they can be set before a group exists, and remain when it is deleted.
#[derive(Debug)]
pub(crate) struct ConfigTable<C> {
    /// The lock guards only this field.
    rows: RwLock<SortedMap<String, (Overrides, C)>>,
    default: C,
}

impl<C: ResourceConfig> ConfigTable<C> {
    pub(crate) fn new() -> Self {
        Self { rows: RwLock::default(), default: C::new(&Overrides::new()) }
    }

    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn config(&self, name: &str) -> C {
        self.rows.read().get(name).map_or(self.default, |(_, config)| *config)
    }

    pub(crate) fn overrides(&self, name: &str) -> Overrides {
        self.rows.read().get(name).map(|(overrides, _)| overrides.clone()).unwrap_or_default()
    }

    /// Returns the names of the resources that override any setting.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn names(&self) -> Vec<String> {
        self.rows.read().keys().cloned().collect()
    }

    /// Returns the row that results when `change` is applied to the overrides of `resource`, without storing it.
    ///
    /// # Errors
    /// The error of `change`, or [`Error::InvalidConfig`] if the row or the table would be too large.
    pub(crate) fn changed(&self, resource: &str, change: impl Fn(&mut Overrides) -> Result<()>) -> Result<Overrides> {
        let mut overrides = self.overrides(resource);
        let is_new = overrides.is_empty();
        change(&mut overrides)?;
        let limit = match resource.len() + overrides.values().map(String::len).sum::<usize>() {
            _ if overrides.is_empty() => return Ok(overrides),
            bytes if bytes > ROW_BYTES_MAX => format!("the name and the values may take at most {ROW_BYTES_MAX} bytes"),
            _ if is_new && self.len() >= ROWS_MAX => {
                format!("at most {ROWS_MAX} resources of one type can have settings")
            }
            _ => return Ok(overrides),
        };
        Err(Error::InvalidConfig { setting: "resource", value: resource.chars().take(100).collect(), limit })
    }
}

impl<C: ResourceConfig> StateStore<ConfigTable<C>> {
    /// Applies `change` to the overrides of `resource`, and blocks until the result is durable.
    ///
    /// # Errors
    /// See [`ConfigTable::changed`] and [`StateStore::change`].
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn alter(&self, resource: &str, change: impl Fn(&mut Overrides) -> Result<()>) -> Result<()> {
        // An unchanged row is written too: in a cluster, only the conditional append shows that it was up to date.
        self.change(|table| Ok(vec![(resource.to_owned(), table.changed(resource, &change)?)]))
    }
}

impl<C: ResourceConfig> Table for ConfigTable<C> {
    /// A resource with all its overrides. Without any, the entry removes the row.
    type Entry = (String, Overrides);
    const TOPIC: &str = C::TOPIC;

    /// The key is the version and the resource's name. The value is the version and one line `name=value` per setting.
    fn encode((resource, overrides): &Self::Entry) -> Change {
        let versioned = |text: &str| [&VERSION.to_le_bytes()[..], text.as_bytes()].concat();
        let lines: Vec<_> = overrides.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        Change { key: versioned(resource), value: (!lines.is_empty()).then(|| versioned(&lines.concat())) }
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self::Entry, RecordDecodeError> {
        let text = |bytes| after_version(bytes, VERSION, MALFORMED)?.rest_text().ok_or(MALFORMED);
        let (resource, mut overrides) = (text(key)?, Overrides::new());
        for line in value.map_or(Ok(""), text)?.lines() {
            let (name, value) = line.split_once('=').ok_or(MALFORMED)?;
            C::setting(name).ok_or(MALFORMED)?.set(&mut overrides, value).map_err(|_| MALFORMED)?;
        }
        Ok((resource.into(), overrides))
    }

    fn apply(&self, entries: Vec<Self::Entry>) {
        let mut rows = self.rows.write();
        for (resource, overrides) in entries {
            let config = C::new(&overrides);
            if overrides.is_empty() {
                rows.remove(&resource);
            } else {
                rows.insert(resource, (overrides, config));
            }
        }
    }

    fn entries(&self) -> Vec<Self::Entry> {
        self.rows.read().iter().map(|(resource, (overrides, _))| (resource.clone(), overrides.clone())).collect()
    }

    fn len(&self) -> usize {
        self.rows.read().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::config::group::GroupConfig;

    type GroupTable = ConfigTable<GroupConfig>;

    #[test]
    fn group_settings_encoding_matches_format_spec() {
        // The expected bytes are taken from F-40, not from the encoder.
        let (key, value) = (b"\x01\0jobs", b"\x01\0share.auto.offset.reset=earliest\nshare.delivery.count.limit=3\n");
        let overrides = [("share.delivery.count.limit", "3".into()), ("share.auto.offset.reset", "earliest".into())];
        let entry = ("jobs".to_owned(), Overrides::from(overrides));
        assert_eq!(GroupTable::encode(&entry), Change { key: key.to_vec(), value: Some(value.to_vec()) });
        assert_eq!(GroupTable::decode(key, Some(value)), Ok(entry));
        assert_eq!(GroupTable::decode(key, None), Ok(("jobs".into(), Overrides::new())));
        assert_eq!(GroupTable::decode(key, Some(b"\x01\0share.delivery.count.limit=x\n")), Err(MALFORMED));
        assert_eq!(GroupTable::decode(b"\x02\0", None), Err(RecordDecodeError::Version { found: 2, supported: 1 }));
    }
}
