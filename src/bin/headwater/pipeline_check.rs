//! Finds out whether pipelines would work, for `pipelines check` and for a reload. It changes nothing.

use std::collections::HashMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use headwater::connect::ConnectorError;

use crate::exit::{Exit, Failure};
use crate::pipeline_file::{Definition, DefinitionText};

/// The interval at which a wait for the checks asks whether to give up.
const WAIT_STEP: Duration = Duration::from_millis(100);

type Check = Box<dyn FnOnce() -> Result<(), ConnectorError> + Send>;

/// Checks the pipelines that `is_chosen` selects, and the targets of the tables that they capture or copy. Returns an error
/// or `None` for each of `all`. Once `gives_up` returns true, the checks that have not ended count as passed.
pub(crate) fn check(
    all: &[Definition],
    is_chosen: impl Fn(&Definition) -> bool,
    gives_up: impl Fn() -> bool,
) -> Result<Vec<Option<ConnectorError>>, Failure> {
    let mut checks = Vec::<(usize, Check)>::new();
    for (index, pipeline) in all.iter().enumerate() {
        if is_chosen(pipeline) {
            let text = pipeline.text.clone();
            checks.push((index, Box::new(move || text.definition().check())));
        }
        let sources = all.iter().filter(|source| source.takes_snapshots() && pipeline.verifier(source).is_some());
        for source in sources.filter(|source| is_chosen(source) || is_chosen(pipeline)) {
            let (sink, source) = (pipeline.text.clone(), source.text.clone());
            checks.push((index, Box::new(move || check_targets(&sink.definition(), &source.definition()))));
        }
        let indexed = all.iter().filter(|source| pipeline.indexes_by_key(source));
        if indexed.clone().any(|source| is_chosen(source) || is_chosen(pipeline)) {
            let sink = pipeline.text.clone();
            let sources = Vec::from_iter(indexed.map(|source| source.text.clone()));
            checks.push((index, Box::new(move || check_keys(&sink.definition(), &sources))));
        }
    }

    // Each unreachable system costs a timeout, so all are checked at once.
    let (sender, receiver) = mpsc::channel();
    let count = checks.len();
    for (order, (index, check)) in checks.into_iter().enumerate() {
        let sender = sender.clone();
        let spawned = thread::Builder::new().spawn(move || drop(sender.send((order, index, check()))));
        spawned.map_err(|error| Failure::new(Exit::Failed, "io", format!("cannot start a thread: {error}")))?;
    }
    drop(sender);
    let mut outcomes = Vec::new();
    while outcomes.len() < count && !gives_up() {
        match receiver.recv_timeout(WAIT_STEP) {
            Ok(outcome) => outcomes.push(outcome),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(Failure::new(Exit::Failed, "panic", "a check has panicked"));
            }
        }
    }

    // A connector's own error comes first, because it may be the cause of the others.
    outcomes.sort_by_key(|(order, ..)| *order);
    let mut errors = vec![None; all.len()];
    for (_, index, outcome) in outcomes {
        errors[index] = errors[index].take().or(outcome.err());
    }
    Ok(errors)
}

/// Checks that `sink` would accept the snapshots of `source`.
fn check_targets(sink: &Definition, source: &Definition) -> Result<(), ConnectorError> {
    let Some((mut verifier, start)) = sink.verifier(source).zip(sink.start()) else { return Ok(()) };
    // The source's own check reports why its tables cannot be listed.
    let Ok(tables) = sink.copied_tables(source, &mut verifier) else { return Ok(()) };
    verifier.check_targets(&tables, start)
}

/// Checks that the keys of the change events that `sink` reads from `sources` tell all rows apart.
fn check_keys(sink: &Definition, sources: &[DefinitionText]) -> Result<(), ConnectorError> {
    let mut owners = HashMap::new();
    for source in sources.iter().map(DefinitionText::definition) {
        let Some((tables, topic)) = source.source_tables() else { continue };
        // The source's own check reports why its tables cannot be listed.
        for (table, mut key) in tables.keys(&source.name, topic, |topic| sink.reads(topic)).unwrap_or_default() {
            if matches!(&key[..], [(_, kind)] if kind == "uuid") {
                continue;
            }
            key.sort();
            let columns = Vec::from_iter(key.iter().map(|(name, _)| name.as_str())).join(", ");
            let table = format!("{table} of {}", source.name);
            let cause = match owners.insert(columns.clone(), table.clone()) {
                _ if key.is_empty() => format!("{table} has no key, so its rows would share one document; give it one"),
                Some(other) if !sink.has_unique_keys() => format!(
                    "{other} and {table} have the same key columns ({columns}), so their rows would replace each other; \
                     give each table its own topic, sink and index, or set `unique_keys = true` if no key is in two tables"
                ),
                _ => continue,
            };
            return Err(ConnectorError::fatal(format!("cannot index change events by key: {cause}")));
        }
    }
    Ok(())
}
