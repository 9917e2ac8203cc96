//! The keys of the PostgreSQL and SQLite connectors.

use std::path::Path;
#[cfg(feature = "sqlite")]
use std::path::PathBuf;

use headwater::connect::postgres::{PostgresConfig, PostgresSink, PostgresSource, Snapshot};
#[cfg(feature = "sqlite")]
use headwater::connect::sqlite::{SqliteSink, SqliteSource};
use headwater::connect::verify::{SourceTables, TargetTables};
use headwater::connect::{ConnectorError, Sink, Source};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use crate::pipeline_file::route::{Holds, Writes};
use crate::pipeline_file::section::{Pairs, Section, Validate, with};
use crate::pipeline_file::shared::{Url, tls};

impl Validate for PostgresConfig {
    fn validate(&self) -> Result<(), ConnectorError> {
        self.validate()
    }
}

impl Validate for PostgresSource {
    fn validate(&self) -> Result<(), ConnectorError> {
        self.validate()
    }
}

impl Validate for PostgresSink {}

#[cfg(feature = "sqlite")]
impl Validate for SqliteSource {}

#[cfg(feature = "sqlite")]
impl Validate for SqliteSink {}

fn postgres_config(section: &mut Section<'_>) -> PostgresConfig {
    let Url(url) = section.require("url");
    let config = PostgresConfig::new(resolve_certificates(&url, section.dir()));
    let config = with(config, section.secret("password"), PostgresConfig::password);
    let _tls = tls(section);
    #[cfg(feature = "client-tls")]
    let config = with(config, _tls, PostgresConfig::tls);
    section.validated("url", config)
}

/// Makes the relative paths in a URL's `sslrootcert`, `sslcert` and `sslkey` relative to `dir`, like all other paths.
fn resolve_certificates(url: &str, dir: &Path) -> String {
    let Some((address, parameters)) = url.split_once('?') else { return url.into() };
    let resolve = |parameter: &str| match parameter.split_once('=') {
        Some((name @ ("sslrootcert" | "sslcert" | "sslkey"), path)) if !matches!(path, "" | "system") => {
            let path = dir.join(&*percent_encoding::percent_decode_str(path).decode_utf8_lossy());
            format!("{name}={}", percent_encode(path.as_os_str().as_encoded_bytes(), NON_ALPHANUMERIC))
        }
        _ => parameter.into(),
    };
    format!("{address}?{}", parameters.split('&').map(resolve).collect::<Vec<_>>().join("&"))
}

/// Reads the source tables whose targets a SQL sink may empty.
fn replaced_tables(section: &mut Section<'_>) -> Vec<String> {
    if section.has("replace_tables") && section.has("append_to") {
        section.refuse("replace_tables", "is for change events, and cannot be combined with `append_to`");
    }
    section.get("replace_tables").unwrap_or_default()
}

/// Reads the pairs of source and target table of a SQL sink.
fn renamed_tables(section: &mut Section<'_>) -> Vec<(String, String)> {
    if section.has("rename_tables") && section.has("append_to") {
        section.refuse("rename_tables", "is for change events, and cannot be combined with `append_to`");
    }
    section.get("rename_tables").map_or(Vec::new(), |Pairs(names)| names)
}

/// Returns the database of the source that a PostgreSQL sink names in `schema_from`.
fn schema_source(section: &mut Section<'_>) -> Option<PostgresConfig> {
    let name: String = section.get("schema_from")?;
    if section.has("append_to") {
        section.refuse("schema_from", "is for change events, and cannot be combined with `append_to`");
    }
    let mut source = section.source(&name);
    let source = source.take_if(|source| source.get::<String>("type").as_deref() == Some("postgres"));
    if source.is_none() {
        section.refuse("schema_from", "must be the name of a PostgreSQL source in this file");
    }
    Some(postgres_config(&mut source?))
}

pub(super) fn postgres_source(section: &mut Section<'_>) -> (Box<dyn Source>, Holds) {
    let source = PostgresSource::new(postgres_config(section));
    section.expect("tables");
    let source = section.apply(source, "tables", |source, tables: Vec<String>| source.tables(tables));
    let source = section.apply(source, "exclude_columns", |source, names: Vec<String>| source.exclude_columns(names));
    let source = section.apply(source, "hold_similar_tables", PostgresSource::hold_similar_tables);
    let snapshot = section.choice("snapshot", &[("initial", Snapshot::Initial), ("never", Snapshot::Never)]);
    let source = with(source, snapshot, PostgresSource::snapshot);
    let source = section.apply(source, "topic_per_table", PostgresSource::topic_per_table);
    let source = section.apply(source, "slot", |source, name: String| source.slot(name));
    let source = section.apply(source, "publication", |source, name: String| source.publication(name));
    let source = section.apply(source, "timeout", PostgresSource::timeout);
    let holds =
        Holds::Changes { tables: SourceTables::from(&source), takes_snapshots: snapshot != Some(Snapshot::Never) };
    (Box::new(source), holds)
}

pub(super) fn postgres_sink(section: &mut Section<'_>) -> (Box<dyn Sink>, Writes) {
    let sink = PostgresSink::new(postgres_config(section));
    let sink = section.apply(sink, "schema", |sink, name: String| sink.schema(name));
    let sink = section.apply(sink, "replica_role", PostgresSink::replica_role);
    let sink = with(sink, schema_source(section), PostgresSink::schema_from);
    let sink = section.apply(sink, "append_to", |sink, table: String| sink.append_to(table));
    let sink = renamed_tables(section).into_iter().fold(sink, |sink, (from, to)| sink.rename_table(from, to));
    let sink = sink.replace_tables(replaced_tables(section));
    let writes = if section.has("append_to") { Writes::Rows } else { Writes::Copies(TargetTables::from(&sink)) };
    (Box::new(sink), writes)
}

#[cfg(feature = "sqlite")]
pub(super) fn sqlite_source(section: &mut Section<'_>) -> (Box<dyn Source>, Holds) {
    let source = SqliteSource::new(section.require::<PathBuf>("path"));
    if section.has("outbox") && section.has("tables") {
        section.refuse("tables", "cannot be combined with `outbox`; use one pipeline for each");
    }
    let source = section.apply(source, "outbox", |source, table: String| source.outbox(table));
    let source = section.apply(source, "tables", |source, tables: Vec<String>| source.tables(tables));
    let changes = Holds::Changes { tables: SourceTables::from(&source), takes_snapshots: true };
    (Box::new(source), if section.has("tables") { changes } else { Holds::Anything })
}

#[cfg(feature = "sqlite")]
pub(super) fn sqlite_sink(section: &mut Section<'_>) -> (Box<dyn Sink>, Writes) {
    let sink = SqliteSink::new(section.require::<PathBuf>("path"));
    let sink = section.apply(sink, "append_to", |sink, table: String| sink.append_to(table));
    let sink = renamed_tables(section).into_iter().fold(sink, |sink, (from, to)| sink.rename_table(from, to));
    let sink = sink.replace_tables(replaced_tables(section));
    let writes = if section.has("append_to") { Writes::Rows } else { Writes::Copies(TargetTables::from(&sink)) };
    (Box::new(sink), writes)
}
