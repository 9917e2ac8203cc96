//! The TOML file that describes pipelines, as `[source.NAME]` and `[sink.NAME]` tables.
//!
//! Loading reads only this file. It creates nothing, connects nowhere and reads no secret. `section` and `shared` convert
//! values, and the other modules have the keys of the connectors.

mod section;
mod shared;
mod topic_keys;
pub(crate) mod route;
mod databases;
mod kafka;
mod http;
mod files;

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use headwater::connect::verify::{SourceTables, Table, Verifier};
use headwater::connect::{
    ConnectorError, OnBadRecord, Pipeline, PipelineKind, Sink, SinkBuilder, Source, SourceBuilder,
};
use headwater::{Broker, Start, TopicName};
use toml::de::{DeTable, DeValue};

use crate::exit::{Exit, Failure};
use crate::pipeline_file::route::{Holds, Writes};
use crate::pipeline_file::section::{Mistake, OrZero, Section, Size, entries, expected, with};
use crate::pipeline_file::shared::{Topic, missing_feature};
use crate::pipeline_file::topic_keys::TopicSettings;

/// The largest pipeline file. The limit keeps a wrong path, such as a database's, from filling the memory.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// The longest name of a pipeline that the library accepts.
const NAME_LEN_MAX: usize = 200;

/// The function that reads a connector's keys, or `None` if this build lacks the Cargo feature named like the type.
type Reader<C> = Option<fn(&mut Section<'_>) -> C>;
type ReadSource = (Box<dyn Source>, Holds);
type ReadSink = (Box<dyn Sink>, Writes);

const SOURCES: &[(&str, Reader<ReadSource>)] = &[
    ("postgres", Some(databases::postgres_source)),
    #[cfg(feature = "sqlite")]
    ("sqlite", Some(databases::sqlite_source)),
    #[cfg(not(feature = "sqlite"))]
    ("sqlite", None),
    ("kafka", Some(|section| (kafka::source(section), Holds::Anything))),
    ("tail", Some(files::tail_source)),
];

const SINKS: &[(&str, Reader<ReadSink>)] = &[
    ("postgres", Some(databases::postgres_sink)),
    #[cfg(feature = "sqlite")]
    ("sqlite", Some(databases::sqlite_sink)),
    #[cfg(not(feature = "sqlite"))]
    ("sqlite", None),
    ("kafka", Some(|section| (kafka::sink(section), Writes::Messages))),
    ("http", Some(|section| (http::sink(section), http::writes(section)))),
    ("files", Some(files::directory_sink)),
    #[cfg(feature = "s3")]
    ("s3", Some(files::s3_sink)),
    #[cfg(not(feature = "s3"))]
    ("s3", None),
];

/// One pipeline of the file.
pub(crate) struct Definition {
    pub(crate) name: String,
    pub(crate) text: DefinitionText,
    on_bad_record: Option<OnBadRecord>,
    role: Role,
}

/// What a pipeline was read from. Starting a pipeline uses its definition up, and this makes another.
#[derive(Clone)]
pub(crate) struct DefinitionText {
    /// The content of the file, and its directory.
    file: Arc<(Vec<u8>, PathBuf)>,
    name: String,
    /// The keys and values, without layout and comments.
    settings: String,
}

impl DefinitionText {
    pub(crate) fn has_same_settings(&self, other: &Self) -> bool {
        (&self.settings, &self.file.1) == (&other.settings, &other.file.1)
    }

    /// Returns all pipelines of the same file.
    pub(crate) fn all(&self) -> Vec<Definition> {
        parse(&self.file).unwrap_or_default()
    }

    pub(crate) fn definition(&self) -> Definition {
        self.all().into_iter().find(|definition| definition.name == self.name).expect("the same text was parsed before")
    }
}

enum Role {
    Source {
        source: Box<dyn Source>,
        holds: Holds,
        topic: Option<String>,
        topic_settings: TopicSettings,
        linger: Option<Duration>,
        retained_bytes_max: Option<u64>,
    },
    Sink {
        sink: Box<dyn Sink>,
        writes: Writes,
        topics: Vec<String>,
        patterns: Vec<String>,
        start: Start,
        allows_data_loss: bool,
    },
}

/// The library's builder for a pipeline of the file.
pub(crate) enum Builder {
    Source(SourceBuilder),
    Sink(SinkBuilder),
}

impl Definition {
    pub(crate) fn kind(&self) -> PipelineKind {
        match self.role {
            Role::Source { .. } => PipelineKind::Source,
            Role::Sink { .. } => PipelineKind::Sink,
        }
    }

    pub(crate) fn connector(&self) -> &'static str {
        match &self.role {
            Role::Source { source, .. } => source.connector(),
            Role::Sink { sink, .. } => sink.connector(),
        }
    }

    /// Returns what a source's topics hold, and its topic.
    pub(crate) fn holds(&self) -> Option<(&Holds, &str)> {
        let Role::Source { holds, topic, .. } = &self.role else { return None };
        Some((holds, topic.as_ref().unwrap_or(&self.name)))
    }

    pub(crate) fn writes(&self) -> Option<&Writes> {
        if let Role::Sink { writes, .. } = &self.role { Some(writes) } else { None }
    }

    /// Returns the tables and the topic of a source that captures tables.
    pub(crate) fn source_tables(&self) -> Option<(&SourceTables, &str)> {
        if let (Holds::Changes { tables, .. }, topic) = self.holds()? { Some((tables, topic)) } else { None }
    }

    /// Returns whether this is a source that copies the existing rows of its tables.
    pub(crate) fn takes_snapshots(&self) -> bool {
        matches!(self.role, Role::Source { holds: Holds::Changes { takes_snapshots: true, .. }, .. })
    }

    /// Returns what the owner of the other system should know before the pipeline starts.
    pub(crate) fn cautions(&self) -> Vec<String> {
        match &self.role {
            Role::Source { source, .. } => source.cautions(),
            Role::Sink { sink, .. } => sink.cautions(),
        }
    }

    /// Returns the position at which a sink starts.
    pub(crate) fn start(&self) -> Option<Start> {
        match self.role {
            Role::Source { .. } => None,
            Role::Sink { start, .. } => Some(start),
        }
    }

    /// Returns a verifier if this is a sink that may apply the change events of `source` to a database.
    pub(crate) fn verifier(&self, source: &Self) -> Option<Verifier> {
        let Writes::Copies(target) = self.writes()? else { return None };
        let (original, topic) = source.source_tables()?;
        self.may_read_below(topic).then(|| Verifier::new(&source.name, original.clone(), target.clone()))
    }

    /// Lists the tables of `source` whose topics this sink reads, through their [verifier](Self::verifier).
    pub(crate) fn copied_tables(&self, source: &Self, verifier: &mut Verifier) -> Result<Vec<Table>, ConnectorError> {
        let mut tables = verifier.tables()?;
        tables.retain(|table| {
            source.source_tables().is_some_and(|(_, topic)| self.reads(&verifier.topic_of(table, topic)))
        });
        Ok(tables)
    }

    /// Returns whether this is a sink that reads `topic`.
    pub(crate) fn reads(&self, topic: &str) -> bool {
        let Role::Sink { topics, patterns, .. } = &self.role else { return false };
        // The library's patterns have no recursive wildcard.
        let glob = |pattern: &str| {
            let mut characters = Vec::from_iter(pattern.chars());
            characters.dedup_by(|next, previous| [*previous, *next] == ['*', '*']);
            glob::Pattern::new(&String::from_iter(characters))
        };
        topics.iter().any(|name| name == topic) || patterns.iter().any(|it| glob(it).is_ok_and(|it| it.matches(topic)))
    }

    /// Returns whether this is a sink that may read `topic`, or the topic of one table, `topic.schema.table`.
    pub(crate) fn may_read_below(&self, topic: &str) -> bool {
        let Role::Sink { topics, patterns, .. } = &self.role else { return false };
        let prefix = format!("{topic}.");
        let mut starts = patterns.iter().map(|pattern| pattern.split(['*', '?']).next().unwrap_or_default());
        self.reads(topic)
            || topics.iter().any(|name| name.starts_with(&prefix))
            || starts.any(|start| start.starts_with(&prefix) || prefix.starts_with(start))
    }

    /// Returns a warning if nothing will be deleted from this source's topics. `all` are the pipelines of its file.
    pub(crate) fn retention_warning(&self, all: &[Self]) -> Option<String> {
        let Role::Source { topic, topic_settings, .. } = &self.role else { return None };
        let (topic, is_mirror) = (topic.as_ref().unwrap_or(&self.name), self.connector() == "kafka");
        let is_reader = |other: &Self| is_mirror && other.kind() == PipelineKind::Sink || other.may_read_below(topic);
        let (topics, unless) = match is_mirror {
            true => ("its topics".into(), "they or the remote ones have a retention of their own"),
            false => (format!("the topic {topic}"), "it has a retention of its own"),
        };
        if !topic_settings.has_retention() {
            let remedy = "set `retention` to an age, \"consumed\" or \"forever\"";
            Some(format!("nothing will ever be deleted from {topics}, unless {unless}; {remedy}"))
        } else if topic_settings.needs_consumer() && !all.iter().any(is_reader) {
            Some(format!("no sink in this file reads {topics}, so nothing will be deleted until a consumer group does"))
        } else {
            None
        }
    }

    /// Has the connector check its secrets, its connection and its privileges.
    pub(crate) fn check(&mut self) -> Result<(), ConnectorError> {
        match &mut self.role {
            Role::Source { holds: Holds::Lines { .. }, topic_settings, .. } if topic_settings.compacts() => {
                Err(ConnectorError::fatal(
                    "lines have no keys, which a compacted topic needs; remove `cleanup.policy` from `topic_settings`",
                ))
            }
            Role::Source { source, .. } => source.check(&self.name),
            Role::Sink { sink, .. } => sink.check(&self.name),
        }
    }

    pub(crate) fn into_builder(self, broker: &Broker) -> Builder {
        match self.role {
            Role::Source { source, topic, topic_settings, linger, retained_bytes_max, .. } => {
                let mut builder =
                    with(broker.source(&self.name, source), self.on_bad_record, SourceBuilder::on_bad_record);
                if !topic_settings.is_empty() {
                    // Loading has shown that each setting is valid.
                    builder = builder.topic_config(move |config| _ = topic_settings.apply(config));
                }
                let builder = with(builder, topic.as_deref(), SourceBuilder::topic);
                let builder = with(builder, linger, SourceBuilder::linger);
                Builder::Source(with(builder, retained_bytes_max, SourceBuilder::alert_on_retained_bytes))
            }
            Role::Sink { sink, topics, patterns, start, allows_data_loss, .. } => {
                let builder = broker.sink(&self.name, start, sink).topics(topics);
                let builder = with(builder, self.on_bad_record, SinkBuilder::on_bad_record);
                let builder = builder.allow_data_loss(allows_data_loss);
                Builder::Sink(patterns.iter().fold(builder, |builder, pattern| builder.topics_matching(pattern)))
            }
        }
    }
}

impl Builder {
    pub(crate) fn start(self, is_paused: bool) -> headwater::Result<Pipeline> {
        match self {
            Self::Source(builder) => builder.paused(is_paused).start(),
            Self::Sink(builder) => builder.paused(is_paused).start(),
        }
    }

    pub(crate) fn drop_pipeline(self) -> Result<(), ConnectorError> {
        match self {
            Self::Source(builder) => builder.drop_pipeline(),
            Self::Sink(builder) => builder.drop_pipeline(),
        }
    }
}

/// Reads the pipelines in the file at `path`, in the file's order.
///
/// # Errors
/// Exit code 2 with the line and the cause of the first mistake, or the error from reading the file.
pub(crate) fn load(path: &Path) -> Result<Vec<Definition>, Failure> {
    let unreadable = |error| Failure::file(path.display(), &error);
    let mut bytes = Vec::new();
    File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)).map_err(unreadable)?;
    // Paths appear in records and checkpoints, so they must not depend on how the file was named on the command line.
    let absolute = std::path::absolute(path).map_err(unreadable)?;
    let dir = absolute.parent().unwrap_or(&absolute);
    let dir = if cfg!(unix) { dir.canonicalize().map_err(unreadable)? } else { dir.into() };
    let file = Arc::new((bytes, dir));
    parse(&file).map_err(|Mistake { at, cause }| {
        let message = format!("{}:{}: {cause}", path.display(), line_of(&file.0, at));
        Failure::new(Exit::Usage, "invalid_pipeline_file", message)
    })
}

fn line_of(bytes: &[u8], at: usize) -> usize {
    1 + bytes.iter().take(at).filter(|byte| **byte == b'\n').count()
}

fn parse(file: &Arc<(Vec<u8>, PathBuf)>) -> Result<Vec<Definition>, Mistake> {
    let (bytes, dir) = &**file;
    let mistake = |at, cause: String| Mistake { at, cause };
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(mistake(0, format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    let text = str::from_utf8(bytes)
        .map_err(|error| mistake(error.valid_up_to(), "the file is not UTF-8; save it in that encoding".into()))?;
    // The error's `Display` would quote the line, which may have a password.
    let root = DeTable::parse(text).map_err(|error| {
        mistake(error.span().map_or(0, |span| span.start), format!("invalid TOML: {}", error.message().trim_end()))
    })?;

    let mut tables = Vec::new();
    for (at, kind, value) in entries(root.get_ref()) {
        let shape = "each pipeline is a table [source.NAME] or [sink.NAME]";
        match (kind, value.as_table()) {
            ("source" | "sink", Some(table)) => tables.extend(entries(table).into_iter().map(|entry| (kind, entry))),
            ("source" | "sink", None) => {
                return Err(mistake(at, format!("`{kind}` {}; {shape}", expected("a table", value))));
            }
            _ => return Err(mistake(at, format!("unknown key `{kind}`; {shape}"))),
        }
    }
    tables.sort_by_key(|(_, (at, ..))| *at);

    let mut definitions = Vec::new();
    for (index, &(kind, (at, name, value))) in tables.iter().enumerate() {
        if let Some((other, (first, ..))) = tables[..index].iter().find(|(_, (_, earlier, _))| *earlier == name) {
            let line = line_of(bytes, *first);
            return Err(mistake(at, format!("the {other} in line {line} is also called {name:?}; rename one of them")));
        }
        let table = check_header(kind, name, value).map_err(|cause| mistake(at, cause))?;
        let mut section = Section::new(format!("{kind}.{name}"), at, table, root.get_ref(), dir);
        let role = if kind == "source" { source(&mut section, name)? } else { sink(&mut section)? };
        let on_bad_record = on_bad_record(&mut section, name, &role);
        let text = DefinitionText { file: Arc::clone(file), name: name.into(), settings: section.settings() };
        section.finish()?;
        definitions.push(Definition { name: name.into(), text, on_bad_record, role });
    }
    Ok(definitions)
}

/// Checks that `value` is the table of a pipeline with a valid name.
fn check_header<'a>(kind: &str, name: &str, value: &'a DeValue<'a>) -> Result<&'a DeTable<'a>, String> {
    let Some(table) = value.as_table() else {
        return Err(format!(
            "`{name}` in [{kind}] {}; start each pipeline with [{kind}.NAME]",
            expected("a table", value)
        ));
    };
    if TopicName::new(name).is_err() || name.len() > NAME_LEN_MAX {
        return Err(format!(
            "{name:?} is not a valid name; use 1 to {NAME_LEN_MAX} ASCII letters, digits, `.`, `_` and `-`"
        ));
    }
    match entries(table)[..] {
        [(_, inner, DeValue::Table(nested))] if nested.contains_key("type") => {
            Err(format!("a name with a dot needs quotes: [{kind}.\"{name}.{inner}\"]"))
        }
        _ => Ok(table),
    }
}

/// Reads `type`, and then the keys of that connector.
fn connector<C>(section: &mut Section<'_>, types: &[(&str, Reader<C>)]) -> Result<C, Mistake> {
    let named: Vec<_> = types.iter().map(|(name, reader)| (*name, (*name, *reader))).collect();
    Err(match section.choice("type", &named) {
        Some((_, Some(reader))) => return Ok(reader(section)),
        Some((name, None)) => section.mistake("type", missing_feature(name)),
        None => {
            let problem = if section.has("type") { "is unknown" } else { "is missing" };
            let names: Vec<_> = types.iter().map(|(name, _)| format!("{name:?}")).collect();
            section.mistake("type", format!("{problem}; the types are {}", names.join(", ")))
        }
    })
}

fn source(section: &mut Section<'_>, name: &str) -> Result<Role, Mistake> {
    let (source, holds) = connector(section, SOURCES)?;
    // The Kafka source names its topics after the remote ones.
    let has_topic = source.connector() != "kafka";
    let topic = if has_topic { section.get("topic").map(|Topic(topic)| topic) } else { None };
    if topic.is_none() && headwater::TopicName::new(name).is_ok_and(|name| name.is_internal()) {
        section.refuse("topic", "is missing, and the name of an internal topic cannot serve as the topic");
    }
    let topic_settings = TopicSettings::read(section, !has_topic);
    let linger = section.get("linger").map(|OrZero(linger)| linger);
    let retained_bytes_max = section.get("alert_on_retained_bytes").map(|Size(bytes)| bytes);
    Ok(Role::Source { source, holds, topic, topic_settings, linger, retained_bytes_max })
}

fn sink(section: &mut Section<'_>) -> Result<Role, Mistake> {
    let (sink, writes) = connector(section, SINKS)?;
    let topics = section.get::<Vec<Topic>>("topics").into_iter().flatten().map(|Topic(topic)| topic).collect();
    let patterns: Vec<String> = section.get("topics_matching").unwrap_or_default();
    if patterns.iter().any(|pattern| TopicName::new(&pattern.replace(['*', '?'], "x")).is_err()) {
        section.refuse("topics_matching", "has a pattern that no topic can match; the wildcards are `*` and `?`");
    }
    if !section.has("topics_matching") {
        section.expect("topics");
    }
    let start = section.get("start").unwrap_or(Start::Earliest);
    let allows_data_loss = section.get("allow_data_loss").unwrap_or_default();
    Ok(Role::Sink { sink, writes, topics, patterns, start, allows_data_loss })
}

fn on_bad_record(section: &mut Section<'_>, name: &str, role: &Role) -> Option<OnBadRecord> {
    let policy = section.get("on_bad_record");
    if let Some(OnBadRecord::DeadLetter(dead)) = &policy {
        // A sink's patterns never match its dead-letter topic.
        let (is_own, verb) = match role {
            Role::Source { topic, .. } => (topic.as_deref().unwrap_or(name) == dead, "source writes its records to"),
            Role::Sink { topics, .. } => (topics.contains(dead), "sink reads"),
        };
        if is_own {
            section.refuse(
                "on_bad_record",
                format!("has the dead-letter topic {dead:?}, which this {verb}; choose another"),
            );
        }
    }
    policy
}
