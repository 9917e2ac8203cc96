//! Finds out whether pipelines would work, for `pipelines check` and for a reload. It changes nothing.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use headwater::connect::ConnectorError;

use crate::exit::{Exit, Failure};
use crate::pipeline_file::Definition;
use crate::pipeline_routes::{self, Finding};

/// The interval at which a wait for the checks asks whether to give up.
const WAIT_STEP: Duration = Duration::from_millis(100);

/// What the checks have found about one pipeline.
#[derive(Clone, Default)]
pub(crate) struct Report {
    pub(crate) error: Option<ConnectorError>,
    pub(crate) cautions: Vec<String>,
}

/// The result of one check.
enum Outcome {
    /// That of the pipeline with this index, and its cautions.
    Pipeline(usize, Result<(), ConnectorError>, Vec<String>),
    Routes(Vec<Finding>),
}

/// Checks the pipelines that `is_chosen` selects, and the routes that they are part of. `all` are those of one file. Returns a report
/// for each. Once `gives_up` returns true, the checks that have not ended count as passed.
pub(crate) fn check(
    all: &[Definition],
    is_chosen: impl Fn(&Definition) -> bool,
    gives_up: impl Fn() -> bool,
) -> Result<Vec<Report>, Failure> {
    let mut checks = Vec::<Box<dyn FnOnce() -> Outcome + Send>>::new();
    for (index, pipeline) in all.iter().enumerate().filter(|(_, pipeline)| is_chosen(pipeline)) {
        let text = pipeline.text.clone();
        checks.push(Box::new(move || {
            let mut definition = text.definition();
            Outcome::Pipeline(index, definition.check(), definition.cautions())
        }));
    }
    if let Some(text) = all.iter().find(|pipeline| is_chosen(pipeline)).map(|pipeline| pipeline.text.clone()) {
        checks.push(Box::new(move || Outcome::Routes(pipeline_routes::judge(&text.all()))));
    }
    for (index, pipeline) in all.iter().enumerate() {
        let sources = all.iter().filter(|source| source.takes_snapshots() && pipeline.verifier(source).is_some());
        for source in sources.filter(|source| is_chosen(source) || is_chosen(pipeline)) {
            let (sink, source) = (pipeline.text.clone(), source.text.clone());
            checks.push(Box::new(move || {
                Outcome::Pipeline(index, check_targets(&sink.definition(), &source.definition()), Vec::new())
            }));
        }
    }

    // Each unreachable system costs a timeout, so all are checked at once.
    let (sender, receiver) = mpsc::channel();
    let count = checks.len();
    for (order, check) in checks.into_iter().enumerate() {
        let sender = sender.clone();
        let spawned = thread::Builder::new().spawn(move || drop(sender.send((order, check()))));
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
    let mut reports = vec![Report::default(); all.len()];
    for (_, outcome) in outcomes {
        match outcome {
            Outcome::Pipeline(index, result, cautions) => {
                reports[index].error = reports[index].error.take().or(result.err());
                reports[index].cautions.extend(cautions);
            }
            Outcome::Routes(findings) => {
                for Finding { sink, sources, is_refusal, text } in findings {
                    if !is_refusal {
                        reports[sink].cautions.push(text);
                    } else if sources.iter().chain([&sink]).any(|index| is_chosen(&all[*index])) {
                        reports[sink].error.get_or_insert(ConnectorError::Fatal(text));
                    }
                }
            }
        }
    }
    Ok(reports)
}

/// Checks that `sink` would accept the snapshots of `source`.
fn check_targets(sink: &Definition, source: &Definition) -> Result<(), ConnectorError> {
    let Some((mut verifier, start)) = sink.verifier(source).zip(sink.start()) else { return Ok(()) };
    // The source's own check reports why its tables cannot be listed.
    let Ok(tables) = sink.copied_tables(source, &mut verifier) else { return Ok(()) };
    verifier.check_targets(&tables, start)
}
