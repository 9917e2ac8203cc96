//! `serve --set`: Kafka's names for the settings of the broker and its listeners.

use std::time::Duration;

use headwater::{BrokerBuilder, ListenerBuilder, TopicConfig};

use crate::args::units::parse_setting;

/// One `--set NAME=VALUE`, with a value that has the right type.
#[derive(Clone)]
pub(super) enum Setting {
    Broker(fn(BrokerBuilder, u64) -> BrokerBuilder, u64),
    Listener(fn(ListenerBuilder, u64) -> ListenerBuilder, u64),
    AutoCreate(bool),
    /// The default of a topic setting. If Kafka has names with several units for it, the smallest `unit_ms` counts.
    TopicDefault {
        name: &'static str,
        value: String,
        unit_ms: u64,
    },
}

/// What a name sets.
#[derive(Clone, Copy)]
enum Target {
    /// A number of the broker, with its minimum.
    Broker(u64, fn(BrokerBuilder, u64) -> BrokerBuilder),
    /// A number of each Kafka listener, with its maximum.
    Listener(u64, fn(ListenerBuilder, u64) -> ListenerBuilder),
    AutoCreate,
    /// A topic setting, and the milliseconds in one unit of the value. That is 1 if the value needs no conversion.
    TopicDefault(&'static str, u64),
}

/// The limits of Kafka's types `int` and `long`.
const INT: u64 = i32::MAX as u64;
const LONG: u64 = i64::MAX as u64;

/// A request memory that no machine reaches.
const UNLIMITED_BYTES: u64 = 1 << 40;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;

/// The lowest limit on the memory for requests. With less, the produce requests of typical clients would not fit and would
/// be retried forever.
pub(super) const REQUEST_MEMORY_MIN: u64 = 16 << 20;

/// The settings besides those of [`TopicConfig::broker_names`].
#[rustfmt::skip]
const TARGETS: [(&str, Target); 17] = [
    ("auto.create.topics.enable", Target::AutoCreate),
    ("broker.id", Target::Listener(INT, |port, id| port.broker_id(id as i32))),
    ("connections.max.idle.ms", Target::Listener(LONG, |port, ms| port.idle_timeout(millis(ms)))),
    ("group.initial.rebalance.delay.ms", Target::Listener(INT, |port, ms| port.group_initial_rebalance_delay(millis(ms)))),
    ("group.max.session.timeout.ms", Target::Listener(INT, |port, ms| port.max_session_timeout(millis(ms)))),
    ("group.min.session.timeout.ms", Target::Listener(INT, |port, ms| port.min_session_timeout(millis(ms)))),
    ("log.retention.check.interval.ms", Target::Broker(1, |broker, ms| broker.housekeeping_interval(millis(ms)))),
    ("log.retention.hours", Target::TopicDefault("retention.ms", HOUR_MS)),
    ("log.retention.minutes", Target::TopicDefault("retention.ms", MINUTE_MS)),
    ("log.roll.hours", Target::TopicDefault("segment.ms", HOUR_MS)),
    ("max.connections", Target::Listener(INT, |port, count| port.max_connections(size(count)))),
    ("max.connections.per.ip", Target::Listener(INT, |port, count| port.max_connections_per_address(size(count)))),
    ("node.id", Target::Listener(INT, |port, id| port.broker_id(id as i32))),
    ("num.partitions", Target::TopicDefault("partitions", 1)),
    ("offsets.retention.minutes", Target::Broker(1, |broker, count| broker.offsets_retention(millis(count.saturating_mul(MINUTE_MS))))),
    ("queued.max.request.bytes", Target::Broker(REQUEST_MEMORY_MIN, |broker, bytes| broker.request_memory(size(bytes)))),
    ("socket.request.max.bytes", Target::Listener(INT, |port, bytes| port.max_request_bytes(size(bytes)))),
];

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn size(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn targets() -> impl Iterator<Item = (&'static str, Target)> {
    let topic_defaults = TopicConfig::broker_names().map(|(name, own)| (name, Target::TopicDefault(own, 1)));
    TARGETS.into_iter().chain(topic_defaults)
}

/// Returns the section of `serve --help` that lists the names.
pub(super) fn help() -> String {
    let mut names = Vec::from_iter(targets().map(|(name, _)| name));
    names.sort_unstable();
    format!("Names for --set:\n  {}", names.join(", "))
}

/// Parses the value of `--set`.
pub(super) fn parse(text: &str) -> Result<Setting, String> {
    let (name, value) = parse_setting(text)?;
    let (_, target) = targets().find(|(known, _)| *known == name).ok_or_else(|| unknown(&name))?;
    let number = |min: u64, max: u64| {
        let number = value.parse().ok().filter(|number| (min..=max).contains(number));
        number.ok_or_else(|| format!("{name} must be a number from {min} to {max}"))
    };
    Ok(match target {
        // Kafka takes -1 for no limit.
        Target::Broker(_, set) if name == "queued.max.request.bytes" && value == "-1" => {
            Setting::Broker(set, UNLIMITED_BYTES)
        }
        Target::Listener(_, set) if name == "connections.max.idle.ms" => {
            Setting::Listener(set, if value == "-1" { LONG } else { number(1, LONG)? })
        }
        Target::Broker(min, set) => Setting::Broker(set, number(min, LONG)?),
        Target::Listener(max, set) => Setting::Listener(set, number(0, max)?),
        Target::AutoCreate => {
            Setting::AutoCreate(value.to_lowercase().parse().map_err(|_| format!("{name} must be true or false"))?)
        }
        Target::TopicDefault(own, unit_ms) => {
            let value = match own {
                "partitions" => number(1, INT)?.to_string(),
                _ if unit_ms == 1 || value == "-1" => value,
                _ => (number(0, INT).map_err(|error| format!("{error}, or -1"))? * unit_ms).to_string(),
            };
            TopicConfig::default().set(own, &value).map_err(|error| error.to_string())?;
            Setting::TopicDefault { name: own, value, unit_ms }
        }
    })
}

fn unknown(name: &str) -> String {
    let replaced = [
        ("listeners", "use --listen and --advertise"),
        ("default.replication.factor", "use --any-replication-factor"),
        (".replication.factor", "internal topics need no such setting, so leave it out"),
        (".min.isr", "internal topics need no such setting, so leave it out"),
        ("delete.topic.enable", "topics can always be deleted"),
        ("log.dirs", "use --dir or --in-memory"),
    ];
    if let Some((_, advice)) = replaced.iter().find(|(end, _)| name.ends_with(end)) {
        return format!("Headwater has no setting {name:?}; {advice}");
    }
    // A topic's own name for a setting is the most common mistake, and can be spelled quite differently.
    let for_topics = TopicConfig::broker_names().find(|(_, own)| *own == name);
    let spelled = name.to_lowercase().replace('_', ".");
    let by_spelling = || targets().map(|(known, _)| known).min_by_key(|known| edit_distance(&spelled, known));
    let nearest = for_topics.map(|(known, _)| known).or_else(by_spelling).unwrap_or_default();
    format!("unknown setting {name:?}; the nearest known one is {nearest}, and `headwater serve --help` lists all")
}

/// Returns the Levenshtein distance between the bytes of two strings.
fn edit_distance(from: &str, to: &str) -> usize {
    let mut row = Vec::from_iter(0..=to.len());
    for letter in from.bytes() {
        let mut diagonal = row[0];
        row[0] += 1;
        for (at, other) in to.bytes().enumerate() {
            let replaced = diagonal + usize::from(letter != other);
            diagonal = row[at + 1];
            row[at + 1] = replaced.min(row[at] + 1).min(diagonal + 1);
        }
    }
    row[to.len()]
}

/// Returns the defaults of topics, which have `partitions` unless a setting says otherwise.
pub(super) fn topic_defaults(settings: &[Setting], partitions: u32) -> headwater::Result<TopicConfig> {
    let mut defaults = Vec::new();
    for setting in settings {
        if let Setting::TopicDefault { name, value, unit_ms } = setting {
            defaults.push((unit_ms, name, value));
        }
    }
    defaults.sort_by_key(|(unit_ms, ..)| std::cmp::Reverse(**unit_ms));
    let mut config = TopicConfig::default();
    config.partitions = partitions;
    for (_, name, value) in defaults {
        config.set(name, value)?;
    }
    config.check()?;
    Ok(config.into_defaults())
}

/// Returns the last value of `auto.create.topics.enable`.
pub(super) fn auto_create(settings: &[Setting]) -> Option<bool> {
    settings.iter().rev().find_map(|setting| if let Setting::AutoCreate(is_on) = setting { Some(*is_on) } else { None })
}

pub(super) fn apply_to_broker(settings: &[Setting], builder: BrokerBuilder) -> BrokerBuilder {
    settings.iter().fold(builder, |builder, setting| match setting {
        Setting::Broker(set, value) => set(builder, *value),
        _ => builder,
    })
}

pub(super) fn apply_to_listener(settings: &[Setting], builder: ListenerBuilder) -> ListenerBuilder {
    settings.iter().fold(builder, |builder, setting| match setting {
        Setting::Listener(set, value) => set(builder, *value),
        _ => builder,
    })
}
