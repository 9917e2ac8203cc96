//! The settings of a group: Kafka's config resource of type `GROUP`.

use std::time::Duration;

use crate::common::config::resource::{Overrides, ResourceConfig, ResourceSetting};
use crate::common::config::syntax::{Syntax, ValueType};

/// The settings of one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GroupConfig {
    /// `None` unless the group overrides the coordinator's value. So is the next.
    pub(crate) consumer_session_timeout: Option<Duration>,
    pub(crate) consumer_heartbeat_interval: Option<Duration>,
    pub(crate) share_session_timeout: Duration,
    pub(crate) share_heartbeat_interval: Duration,
    pub(crate) share_record_lock_duration: Duration,
    pub(crate) share_delivery_count_limit: u32,
    pub(crate) share_partition_max_record_locks: u32,
    pub(crate) share_auto_offset_reset: ShareOffsetReset,
    pub(crate) share_read_committed: bool,
    pub(crate) share_renew_acknowledge: bool,
}

/// Where a share group starts in a partition for which it has no state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ShareOffsetReset {
    Earliest,
    Latest,
    /// At the first record that is at most this old.
    ByDuration(Duration),
}

// The bounds are the defaults of Kafka's `group.*.min.*` and `group.*.max.*` broker settings, except that a
// heartbeat interval or a record lock may be as short as a second. They keep every heartbeat interval below every
// session timeout.
const SESSION: Syntax = Syntax::Int(45_000, 60_000);
const HEARTBEAT: Syntax = Syntax::Int(1000, 15_000);
const ASSIGNMENT: Syntax = Syntax::Int(0, 15_000);
const OFFSET_RESET: Syntax = Syntax::Checked {
    value_type: ValueType::String,
    expected: "`earliest`, `latest` or `by_duration:PnDTnHnMn.nS`",
    is_valid: |text| ShareOffsetReset::parse(text).is_some(),
};

const SESSION_DOC: &str = "The time without a heartbeat after which a member is removed.";
const HEARTBEAT_DOC: &str = "The heartbeat interval that members are told to use.";
const ASSIGNMENT_DOC: &str = "Has no effect: a new assignment is always computed at once.";
const STREAMS_DOC: &str = "Has no effect: Streams groups are not supported.";

#[rustfmt::skip]
const GROUP_SETTINGS: &[ResourceSetting] = &[
    ResourceSetting::new("consumer.session.timeout.ms", SESSION, "45000", SESSION_DOC),
    ResourceSetting::new("consumer.heartbeat.interval.ms", HEARTBEAT, "1000", HEARTBEAT_DOC),
    ResourceSetting::new("consumer.assignment.interval.ms", ASSIGNMENT, "0", ASSIGNMENT_DOC),
    ResourceSetting::new("share.session.timeout.ms", SESSION, "45000", SESSION_DOC),
    ResourceSetting::new("share.heartbeat.interval.ms", HEARTBEAT, "5000", HEARTBEAT_DOC),
    ResourceSetting::new("share.assignment.interval.ms", ASSIGNMENT, "0", ASSIGNMENT_DOC),
    ResourceSetting::new("share.record.lock.duration.ms", Syntax::Int(1000, 60_000), "30000",
        "How long a member holds a record before it is delivered again."),
    // The default is that of a queue's workers. It cannot be stored, because release 0.1.5 reads no value above 10.
    ResourceSetting::new("share.delivery.count.limit", Syntax::Int(2, 10), "25",
        "How often a record is delivered before it becomes a dead job."),
    ResourceSetting::new("share.partition.max.record.locks", Syntax::Int(100, 4000), "2000",
        "The most records of one partition that members may hold at a time."),
    ResourceSetting::new("share.auto.offset.reset", OFFSET_RESET, "latest",
        "Where the group starts in a partition that is new to it."),
    ResourceSetting::new("share.isolation.level", Syntax::OneOf(&["read_committed", "read_uncommitted"]), "read_committed",
        "Whether the records of open and aborted transactions are delivered."),
    ResourceSetting::new("share.renew.acknowledge.enable", Syntax::Boolean, "true",
        "Whether a member may renew its lock on a record."),
    ResourceSetting::new("streams.session.timeout.ms", SESSION, "45000", STREAMS_DOC),
    ResourceSetting::new("streams.heartbeat.interval.ms", HEARTBEAT, "5000", STREAMS_DOC),
    ResourceSetting::new("streams.assignment.interval.ms", ASSIGNMENT, "1000", STREAMS_DOC),
    ResourceSetting::new("streams.num.standby.replicas", Syntax::Int(0, 2), "0", STREAMS_DOC),
    ResourceSetting::new("streams.initial.rebalance.delay.ms", Syntax::Int(0, i32::MAX), "3000", STREAMS_DOC),
];

impl ResourceConfig for GroupConfig {
    const TOPIC: &str = "__headwater_group_configs";
    const SETTINGS: &[ResourceSetting] = GROUP_SETTINGS;

    fn new(overrides: &Overrides) -> Self {
        let text = |name: &str| {
            let default = || Self::setting(name).expect("the setting is in the table").default;
            overrides.get(name).map_or_else(default, String::as_str)
        };
        let number = |name: &str| text(name).parse::<u32>().expect("the value was validated");
        let time = |name: &str| Duration::from_millis(number(name).into());
        let own_time = |name: &str| overrides.contains_key(name).then(|| time(name));
        Self {
            consumer_session_timeout: own_time("consumer.session.timeout.ms"),
            consumer_heartbeat_interval: own_time("consumer.heartbeat.interval.ms"),
            share_session_timeout: time("share.session.timeout.ms"),
            share_heartbeat_interval: time("share.heartbeat.interval.ms"),
            share_record_lock_duration: time("share.record.lock.duration.ms"),
            share_delivery_count_limit: number("share.delivery.count.limit"),
            share_partition_max_record_locks: number("share.partition.max.record.locks"),
            share_auto_offset_reset: ShareOffsetReset::parse(text("share.auto.offset.reset"))
                .expect("the value was validated"),
            share_read_committed: text("share.isolation.level") == "read_committed",
            share_renew_acknowledge: text("share.renew.acknowledge.enable") == "true",
        }
    }
}

impl Default for GroupConfig {
    fn default() -> Self {
        Self::new(&Overrides::new())
    }
}

impl ShareOffsetReset {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "earliest" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            _ => parse_iso_duration(text.strip_prefix("by_duration:")?).map(Self::ByDuration),
        }
    }
}

/// Parses `PnDTnHnMn.nS` as Java's `Duration.parse` does: in any case, and with a sign on the whole and on each part.
/// Returns `None` for a negative total.
fn parse_iso_duration(text: &str) -> Option<Duration> {
    const NANOS: i128 = 1_000_000_000;
    let text = text.to_ascii_uppercase();
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let body = text.strip_prefix(['+', '-']).unwrap_or(&text).strip_prefix('P')?;
    if body.is_empty() || body.ends_with('T') {
        return None;
    }
    let (days, mut time) = body.split_once('T').unwrap_or((body, ""));
    let whole = |number: &str, seconds: i128| Some(i128::from(number.parse::<i64>().ok()?) * seconds * NANOS);
    let mut nanos = if days.is_empty() { 0 } else { whole(days.strip_suffix('D')?, 86_400)? };
    for (unit, seconds) in [('H', 3600), ('M', 60)] {
        if let Some((number, rest)) = time.split_once(unit) {
            (nanos, time) = (nanos + whole(number, seconds)?, rest);
        }
    }
    if !time.is_empty() {
        let number = time.strip_suffix('S')?;
        let (seconds, fraction) = number.split_once(['.', ',']).unwrap_or((number, ""));
        if fraction.len() > 9 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let fraction: i128 = format!("{fraction:0<9}").parse().ok()?;
        nanos += whole(seconds, 1)? + if seconds.starts_with('-') { -fraction } else { fraction };
    }
    let nanos = Some(sign * nanos).filter(|nanos| *nanos >= 0)?;
    let seconds = i64::try_from(nanos / NANOS).ok()?;
    Some(Duration::new(seconds.unsigned_abs(), u32::try_from(nanos % NANOS).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cases are the examples in the documentation of Java's `Duration.parse`, and their neighbours.
    #[test]
    fn durations_are_parsed_as_in_java() {
        let valid = [
            ("PT20.345S", 20_345),
            ("PT15M", 900_000),
            ("pt10h", 36_000_000),
            ("P2D", 172_800_000),
            ("P2DT3H4M", 183_840_000),
            ("-PT-6H+3M", 21_420_000),
            ("PT0S", 0),
        ];
        for (text, millis) in valid {
            assert_eq!(parse_iso_duration(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "P", "PT", "P1DT", "P1M", "PT1M1H", "PT-6H3M", "-PT6H3M", "PT1.5H", "1H", "PT1.0123456789S"] {
            assert_eq!(parse_iso_duration(text), None, "{text}");
        }
    }
}
