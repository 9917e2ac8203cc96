//! The topic settings that pass from an original to its copy.

use crate::common::config::TopicConfig;
use crate::common::config::topic_settings::AGE_FROM_APPEND;
use crate::common::sorted::SortedMap;

/// The settings without which a copy would refuse records or keep other ones.
const ESSENTIAL: [&str; 2] = ["cleanup.policy", MESSAGE_BYTES];
/// The others. Those about timestamps would change or refuse old records, and those about replicas belong to a cluster.
const OPTIONAL: [&str; 10] = [
    "segment.bytes",
    "segment.ms",
    "retention.ms",
    "retention.bytes",
    AGE_FROM_APPEND,
    "delete.retention.ms",
    "min.compaction.lag.ms",
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
    "compression.type",
];
const MESSAGE_BYTES: &str = "max.message.bytes";

/// Settings by their names in Kafka.
pub(super) type Settings = SortedMap<String, String>;

/// Chooses among a topic's settings, each given with its value and whether the topic overrides it. As in MirrorMaker, a
/// broker's defaults stay behind, unless they are essential.
pub(super) fn to_copy<S: Into<String>>(
    all: impl IntoIterator<Item = (S, String, bool)>,
    copies_optional: bool,
) -> Settings {
    let limit = u64::from(TopicConfig::default().max_message_bytes);
    let all = all.into_iter().map(|(name, value, is_own)| (name.into(), value, is_own));
    let is_copied = |(name, value, is_own): &(String, String, bool)| match &**name {
        // A copy has more headers, so it never gets a lower limit.
        MESSAGE_BYTES => value.parse().is_ok_and(|bytes: u64| bytes > limit),
        "cleanup.policy" => value != "delete",
        name => copies_optional && *is_own && OPTIONAL.contains(&name),
    };
    all.filter(is_copied).map(|(name, value, _)| (name, value)).collect()
}

/// Gives `config` the settings `now` in place of `before`. It leaves out a value that Headwater cannot have.
pub(super) fn apply(config: &mut TopicConfig, before: &Settings, now: &Settings) {
    for name in OPTIONAL.into_iter().chain(ESSENTIAL) {
        let mut changed = config.clone();
        let outcome = match now.get(name) {
            Some(value) if name == MESSAGE_BYTES => {
                value.parse().into_iter().for_each(|bytes| raise_message_bytes(config, bytes));
                continue;
            }
            Some(value) => changed.set(name, value),
            None if before.contains_key(name) && name != MESSAGE_BYTES => changed.unset(name),
            None => continue,
        };
        if outcome.and_then(|()| changed.check()).is_ok() {
            *config = changed;
        }
    }
}

/// Raises the limit of a batch to `bytes`, as far as the segment size allows.
pub(super) fn raise_message_bytes(config: &mut TopicConfig, bytes: u32) {
    let bytes = bytes.min(TopicConfig::batch_bytes_limit(config.segment_bytes));
    config.max_message_bytes = config.max_message_bytes.max(bytes);
}
