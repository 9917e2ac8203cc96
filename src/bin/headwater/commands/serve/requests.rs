//! Carries out the requests that `headwater pipelines` leaves in the data directory.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use headwater::connect::verify::wait_until_delivered;
use headwater::connect::{ConnectorError, Pipeline, PipelineState};

use crate::exit::{escape_control_chars, print_stderr};

use crate::request_file::{self, Request, RequestFile};

/// How long an answer waits for the sender of its request.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(60);

/// The progress of a request.
enum Progress {
    /// The source has yet to put these tables into its checkpoint.
    Snapshot(Pipeline, Vec<String>),
    /// A thread waits for the pipelines.
    Delivery(JoinHandle<Result<(), ConnectorError>>),
    /// The request is answered, or is left for the next start.
    Idle,
}

/// The requests whose files exist.
pub(super) struct Requests {
    dir: PathBuf,

    known: HashMap<RequestFile, Progress>,
}

impl Requests {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.into(), known: HashMap::new() }
    }

    /// Starts new requests, and answers those that are done. It does not wait for a pipeline.
    pub(super) fn serve(&mut self, running: &[Pipeline]) {
        let mut before = std::mem::take(&mut self.known);
        for file in RequestFile::list(&self.dir) {
            let answer = |outcome| {
                file.answer(outcome);
                Progress::Idle
            };
            let progress = match before.remove(&file).map_or_else(|| self.start(&file, running), Ok) {
                Ok(Progress::Snapshot(source, tables))
                    if !source.pending_snapshots().iter().any(|it| tables.contains(it)) =>
                {
                    answer(check_accepted(&source, &tables))
                }
                Ok(Progress::Delivery(thread)) if thread.is_finished() => {
                    answer(thread.join().unwrap_or_else(|_| Err(ConnectorError::fatal("the wait has panicked"))))
                }
                Ok(progress) => progress,
                Err(error) => {
                    print_stderr(escape_control_chars(&format!("cannot serve a request of `pipelines`: {error}")));
                    answer(Err(error))
                }
            };
            self.known.insert(file, progress);
        }
        request_file::remove_old_answers(&self.dir, ANSWER_AGE_MAX);
    }

    fn start(&self, file: &RequestFile, running: &[Pipeline]) -> Result<Progress, ConnectorError> {
        let find = |name: &str| {
            let found = running.iter().find(|pipeline| pipeline.name() == name).cloned();
            found.ok_or_else(|| ConnectorError::fatal(format!("`serve` does not run a pipeline {name:?}")))
        };
        let request = match file.read() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Progress::Idle),
            request => request.map_err(|error| ConnectorError::fatal(format!("the request is unreadable: {error}")))?,
        };
        match request {
            Request::Snapshot { source, tables } => {
                let pipeline = find(&source)?;
                match tables.iter().try_for_each(|table| pipeline.snapshot(table)) {
                    Err(_) if pipeline.status().state == PipelineState::Failed => Ok(Progress::Idle),
                    requested => requested.map(|()| Progress::Snapshot(pipeline, tables)),
                }
            }
            Request::Delivery { source, sink, timeout } => {
                let (source, sink) = (find(&source)?, find(&sink)?);
                let spawned = thread::Builder::new().spawn(move || wait_until_delivered(&source, &sink, timeout));
                spawned.map(Progress::Delivery).map_err(|error| ConnectorError::retry(format!("no thread: {error}")))
            }
        }
    }
}

/// Fails if `source` has refused one of `tables`.
fn check_accepted(source: &Pipeline, tables: &[String]) -> Result<(), ConnectorError> {
    let mut reasons = Vec::from_iter(tables.iter().filter_map(|table| source.snapshot_refusal(table)));
    if reasons.is_empty() {
        return Ok(());
    }
    reasons.extend((reasons.len() < tables.len()).then(|| "the other tables were accepted".into()));
    Err(ConnectorError::fatal(reasons.join("; ")))
}
