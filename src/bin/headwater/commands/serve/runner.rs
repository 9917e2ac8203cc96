//! The pipelines of `serve`: starts them, and changes them while the broker runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use headwater::Broker;
use headwater::connect::{ConnectorError, Pipeline, PipelineState, PipelineStatus};
use parking_lot::Mutex;

use crate::exit::{Exit, Failure, escape_control_chars, print_stderr};
use crate::pause_file;
use crate::pipeline_change::{self, Change, Done, Outcome};
use crate::pipeline_check;
use crate::pipeline_file::{self, Definition, DefinitionText};
use crate::pipeline_routes::{self, Finding};
use crate::signal::is_stop_requested;

/// The interval at which a change that waits for a pipeline looks whether `serve` is stopping.
const WAIT_STEP: Duration = Duration::from_millis(100);
/// How long a reload waits for its checks. A system that takes longer counts as unreachable.
const CHECK_WAIT: Duration = Duration::from_secs(5);

pub(super) struct Runner {
    broker: Broker,
    dir: PathBuf,
    file: PathBuf,
    /// Held for the whole of a change, which can wait for another system.
    turn: Mutex<()>,
    /// Held only briefly.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<String, Entry>,
    /// The pipelines that had state in the data directory at the start, but were not in the file, and those that cannot start.
    abandoned: Vec<PipelineStatus>,
}

#[derive(Clone)]
struct Entry {
    text: DefinitionText,
    /// `None` if the pipeline is being changed, could not start, or has left the file.
    pipeline: Option<Arc<Pipeline>>,
    /// A pipeline that has left the file is remembered, so that it can be dropped.
    is_in_file: bool,
}

impl Runner {
    /// Starts all pipelines. One that cannot start does not affect the others.
    pub(super) fn start(broker: &Broker, dir: &Path, file: &Path, definitions: Vec<Definition>) -> Self {
        let state = State { abandoned: find_abandoned(broker, &definitions), ..State::default() };
        let this = Self {
            broker: broker.clone(),
            dir: dir.into(),
            file: file.into(),
            turn: Mutex::new(()),
            state: Mutex::new(state),
        };
        if let Some(text) = definitions.first().map(|definition| definition.text.clone()) {
            // A database may be down. Without the thread, only an early warning is missing.
            let _ = std::thread::Builder::new().spawn(move || warn_of_routes(&text.all()));
        }
        for definition in definitions {
            if let Err(Failure::Error { message, .. }) = this.start_one(definition) {
                print_stderr(escape_control_chars(&message));
            }
        }
        this
    }

    pub(super) fn pipeline(&self, name: &str) -> Option<Arc<Pipeline>> {
        self.state.lock().entries.get(name)?.pipeline.clone()
    }

    /// Returns whether a change is being made, during which a pipeline can be absent.
    pub(super) fn is_changing(&self) -> bool {
        self.turn.is_locked()
    }

    pub(super) fn pipelines(&self) -> Vec<Arc<Pipeline>> {
        self.state.lock().entries.values().filter_map(|entry| entry.pipeline.clone()).collect()
    }

    pub(super) fn abandoned(&self) -> Vec<PipelineStatus> {
        self.state.lock().abandoned.clone()
    }

    /// Makes a change, after any earlier one. It blocks until the pipelines that it concerns have committed.
    pub(super) fn change(&self, change: Change) -> Result<Outcome, Failure> {
        let _turn = self.turn.lock();
        match change {
            Change::Reload => self.reload(),
            Change::Pause { name } => {
                let entry = self.entry(&name)?;
                pause_file::set_paused(&self.dir, &name, true)?;
                entry.pipeline.map_or(Ok(()), |pipeline| wait_for(|| pipeline.pause(WAIT_STEP)))?;
                Ok(Outcome::done(&name, "paused"))
            }
            Change::Resume { name } => {
                let entry = self.entry(&name)?;
                pause_file::set_paused(&self.dir, &name, false)?;
                match entry.pipeline.filter(|pipeline| pipeline.status().state != PipelineState::Failed) {
                    Some(pipeline) => pipeline.resume(),
                    None => self.stop(&name).and_then(|()| self.start_one(entry.text.definition()))?,
                }
                Ok(Outcome::done(&name, "resumed"))
            }
            Change::Reset { name, to, only } => {
                let text = self.entry(&name)?.text;
                self.stop(&name)?;
                let outcome = pipeline_change::reset(&self.broker, text.definition(), to, only.as_ref());
                let started = self.start_one(text.definition());
                outcome.and_then(|outcome| started.map(|()| outcome))
            }
            Change::Drop { name, file } => {
                let known = self.state.lock().entries.get(&name).map(|entry| entry.text.clone());
                let definition =
                    known.map_or_else(|| pipeline_change::find_for_drop(&file, &name), |it| Ok(it.definition()))?;
                self.drop_pipeline(&name, Some(definition))
            }
            Change::Forget { name } => self.drop_pipeline(&name, None),
        }
    }

    fn reload(&self) -> Result<Outcome, Failure> {
        let before = self.state.lock().entries.clone();
        let effect = |definition: &Definition| match before.get(&definition.name).filter(|it| it.pipeline.is_some()) {
            Some(entry) if entry.text.has_same_settings(&definition.text) => "unchanged",
            Some(_) => "changed",
            None => "started",
        };
        let checked = pipeline_file::load(&self.file).and_then(|all| {
            self.check_types(&all)?;
            check_changes(&all, |definition| effect(definition) != "unchanged").map(|()| all)
        });
        let definitions = checked.map_err(|error| error.with_detail("the pipelines are unchanged"))?;
        let (mut report, mut failures) = (Vec::new(), Vec::new());
        // A new pipeline may need what a removed one has, such as its replication slot.
        for (name, _) in
            before.iter().filter(|(name, it)| it.is_in_file && definitions.iter().all(|it| it.name != **name))
        {
            self.stop(name)?;
            self.state.lock().entries.entry(name.clone()).and_modify(|entry| entry.is_in_file = false);
            self.state.lock().abandoned.retain(|status| status.name != *name);
            warn_of_abandoned(name);
            report.push(Done { pipeline: name.clone(), done: "stopped".into() });
        }
        for definition in definitions {
            let (name, done) = (definition.name.clone(), effect(&definition));
            if done != "unchanged"
                && let Err(Failure::Error { message, .. }) = self.stop(&name).and_then(|()| self.start_one(definition))
            {
                failures.push(message);
            }
            report.push(Done { pipeline: name, done: done.into() });
        }
        if failures.is_empty() {
            return Ok(Outcome::Done(report));
        }
        Err(Failure::new(
            Exit::Failed,
            "connector",
            format!("{}; the rest of the file is in effect", failures.join("; ")),
        ))
    }

    /// Refuses a pipeline whose name has the state of another type of connector, before the present one is stopped.
    fn check_types(&self, definitions: &[Definition]) -> Result<(), Failure> {
        for PipelineStatus { name, kind, connector, .. } in self.broker.stored_pipelines()? {
            if definitions.iter().any(|it| it.name == name && (it.kind(), it.connector()) != (kind, &connector)) {
                let (file, kind) = (self.file.display(), kind.as_str());
                let message = format!(
                    "{file}: {name:?} has the state of a {connector} {kind}; drop that pipeline, or use another name"
                );
                return Err(Failure::new(Exit::Usage, "invalid_pipeline_file", message));
            }
        }
        Ok(())
    }

    fn drop_pipeline(&self, name: &str, definition: Option<Definition>) -> Result<Outcome, Failure> {
        self.stop(name)?;
        let outcome = pipeline_change::drop_pipeline(&self.broker, &self.dir, name, definition);
        if outcome.is_ok() {
            let mut state = self.state.lock();
            state.entries.remove(name);
            state.abandoned.retain(|status| status.name != name);
        } else if let Ok(entry) = self.entry(name) {
            // The status shows it if this fails too.
            let _ = self.start_one(entry.text.definition());
        }
        outcome
    }

    /// Returns a pipeline that is in the file.
    fn entry(&self, name: &str) -> Result<Entry, Failure> {
        self.state.lock().entries.get(name).filter(|entry| entry.is_in_file).cloned().ok_or_else(|| {
            let message =
                format!("`serve` does not run a pipeline {name:?}; add it to {}, and reload", self.file.display());
            Failure::new(Exit::NotFound, "unknown_pipeline", message)
        })
    }

    fn stop(&self, name: &str) -> Result<(), Failure> {
        self.pipeline(name).map_or(Ok(()), |pipeline| wait_for(|| pipeline.stop(WAIT_STEP)))?;
        self.state.lock().entries.get_mut(name).into_iter().for_each(|entry| entry.pipeline = None);
        Ok(())
    }

    fn start_one(&self, definition: Definition) -> Result<(), Failure> {
        let (name, text) = (definition.name.clone(), definition.text.clone());
        let mut status = PipelineStatus::new(&name, definition.kind(), definition.connector(), PipelineState::Failed);
        let started = definition.into_builder(&self.broker).start(pause_file::is_paused(&self.dir, &name));
        let mut state = self.state.lock();
        state.abandoned.retain(|status| status.name != name);
        if let Err(error) = &started
            && self.broker.pipelines().iter().all(|it| it.name != name)
        {
            (status.errors, status.error) = (1, Some(error.to_string()));
            state.abandoned.push(status);
        }
        let pipeline = started.as_ref().ok().cloned().map(Arc::new);
        state.entries.insert(name.clone(), Entry { text, pipeline, is_in_file: true });
        let failed =
            |error| Failure::new(Exit::Failed, "connector", format!("pipeline {name:?} cannot start: {error}"));
        started.map(drop).map_err(failed)
    }
}

/// Prints the first reason for which `pipelines check` would refuse the route of each sink. The pipelines start all the same, because
/// they may have run before, and a sink stops by itself before it destroys data.
fn warn_of_routes(all: &[Definition]) {
    let mut warned = BTreeSet::new();
    for Finding { sink, is_refusal, text, .. } in pipeline_routes::judge(all) {
        if is_refusal && warned.insert(sink) {
            print_stderr(escape_control_chars(&format!(
                "warning: pipeline {:?} does not pass the check: {text}",
                all[sink].name
            )));
        }
    }
}

/// Fails if `pipelines check` would, for a pipeline that `is_changed` selects. One whose system is unreachable passes, because
/// it retries after its start.
fn check_changes(all: &[Definition], is_changed: impl Fn(&Definition) -> bool) -> Result<(), Failure> {
    let since = Instant::now();
    let reports = pipeline_check::check(all, is_changed, || since.elapsed() > CHECK_WAIT || is_stop_requested())?;
    if is_stop_requested() {
        return Err(Failure::interrupted());
    }
    let refusals =
        Vec::from_iter(all.iter().zip(reports).filter_map(|(Definition { name, .. }, report)| match report.error? {
            ConnectorError::Retry { .. } => None,
            error => Some(format!("pipeline {name:?} does not pass the check: {error}")),
        }));
    if refusals.is_empty() { Ok(()) } else { Err(Failure::new(Exit::Failed, "connector", refusals.join("; "))) }
}

/// Repeats `step` for as long as it times out, unless `serve` is stopping.
fn wait_for(step: impl Fn() -> headwater::Result<()>) -> Result<(), Failure> {
    while !is_stop_requested() {
        if step().is_ok() {
            return Ok(());
        }
    }
    Err(Failure::interrupted())
}

/// Returns the pipelines that have state but no definition, and warns of each.
fn find_abandoned(broker: &Broker, definitions: &[Definition]) -> Vec<PipelineStatus> {
    // Another node may run such a pipeline from its own file.
    if broker.cluster().is_ok() {
        return Vec::new();
    }
    // If the state cannot be read, the pipelines report that when they start.
    let mut stored = broker.stored_pipelines().unwrap_or_default();
    stored.retain(|status| definitions.iter().all(|definition| definition.name != status.name));
    for PipelineStatus { name, lag, .. } in &mut stored {
        warn_of_abandoned(name);
        // The lag would not be kept up to date.
        *lag = None;
    }
    stored
}

fn warn_of_abandoned(name: &str) {
    print_stderr(format_args!(
        "pipeline {name:?} is not in the pipeline file, but may still hold a replication slot or retention; see \
         `headwater pipelines drop --help`"
    ));
}
