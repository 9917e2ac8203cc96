//! The files in the data directory through which `headwater pipelines` sends requests to `serve`.
//!
//! A request is a file `pipeline-request-ID` with one JSON object. It appears whole, by a rename. When `serve` has carried
//! it out or refused it, it writes `pipeline-answer-ID` and then deletes the request. A crash in between repeats a
//! request for snapshots. The sender deletes the answer. The broker, `backup` and `verify` ignore these files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use headwater::connect::ConnectorError;
use headwater::fs::disk::{create_file, sync_file};
use headwater::fs::{Disk, Fs};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};
use crate::pipeline_change::{Change, Outcome};

const REQUEST_PREFIX: &str = "pipeline-request-";
const ANSWER_PREFIX: &str = "pipeline-answer-";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub(crate) enum Request {
    /// Answered when the source has the snapshots in its checkpoint. The request outlasts a stop of `serve`.
    Snapshot {
        source: String,
        tables: Vec<String>,
        /// The only sinks that may erase what others have added, by table. All may for a table without an entry.
        #[serde(default)]
        sinks: BTreeMap<String, Vec<String>>,
    },
    /// Answered with the result of `wait_until_delivered`.
    Delivery { source: String, sink: String, timeout: Duration },
    /// Answered when the change is made. A `serve` that starts discards it, because nobody waits for it any more.
    Change { change: Change },
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "answer", rename_all = "snake_case")]
enum Answer {
    Done,
    Retry { reason: String },
    Refused { reason: String },
    Changed { outcome: Outcome },
    Failed { exit: Exit, kind: String, reason: String },
}

/// The files of one request.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct RequestFile {
    dir: PathBuf,
    id: String,
}

impl RequestFile {
    /// Writes a request. One for snapshots is durable when this returns.
    pub(crate) fn send(dir: &Path, request: &Request) -> io::Result<Self> {
        let (is_durable, file) = (matches!(request, Request::Snapshot { .. }), write_temporary(dir, request)?);
        let id = file.path().extension().unwrap_or_default().to_string_lossy();
        let this = Self { dir: dir.into(), id: format!("{}-{id}", std::process::id()) };
        if is_durable {
            sync_file(file.as_file())?;
        }
        file.persist_noclobber(this.path(REQUEST_PREFIX))?;
        if is_durable {
            Disk.sync_dir(dir)?;
        }
        Ok(this)
    }

    /// Returns the requests in `dir`.
    pub(crate) fn list(dir: &Path) -> Vec<Self> {
        Self::with_prefix(dir, REQUEST_PREFIX)
    }

    fn with_prefix(dir: &Path, prefix: &str) -> Vec<Self> {
        let names = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
        names
            .filter_map(|name| Some(Self { dir: dir.into(), id: name.to_str()?.strip_prefix(prefix)?.into() }))
            .collect()
    }

    fn path(&self, prefix: &str) -> PathBuf {
        self.dir.join(format!("{prefix}{}", self.id))
    }

    pub(crate) fn read(&self) -> io::Result<Request> {
        read_json(&self.path(REQUEST_PREFIX))
    }

    pub(crate) fn withdraw(&self) {
        let _ = fs::remove_file(self.path(REQUEST_PREFIX));
    }

    pub(crate) fn answer(&self, outcome: Result<(), ConnectorError>) {
        self.write_answer(&match outcome {
            Ok(()) => Answer::Done,
            Err(ConnectorError::Retry { reason, .. }) => Answer::Retry { reason },
            Err(error) => Answer::Refused { reason: error.to_string() },
        });
    }

    pub(crate) fn answer_change(&self, outcome: Result<Outcome, Failure>) {
        self.write_answer(&match outcome {
            Ok(outcome) => Answer::Changed { outcome },
            Err(Failure::Error { exit, kind, message }) => Answer::Failed { exit, kind: kind.into(), reason: message },
            Err(Failure::BrokenPipe) => Answer::Done,
        });
    }

    /// Writes the answer if there is space for it, and deletes the request.
    fn write_answer(&self, answer: &Answer) {
        let _ = write_temporary(&self.dir, answer).map(|file| file.persist(self.path(ANSWER_PREFIX)));
        self.withdraw();
    }

    /// Blocks until the answer arrives, or returns `None` as soon as `gives_up` returns `true`.
    pub(crate) fn wait(&self, gives_up: impl FnMut() -> bool) -> Option<Result<(), ConnectorError>> {
        Some(match self.wait_for_answer(gives_up)? {
            Answer::Done | Answer::Changed { .. } => Ok(()),
            Answer::Retry { reason } => Err(ConnectorError::retry(reason)),
            Answer::Refused { reason } | Answer::Failed { reason, .. } => Err(ConnectorError::fatal(reason)),
        })
    }

    /// Waits like [`wait`](Self::wait), for the answer to a change.
    pub(crate) fn wait_for_outcome(&self, mut gives_up: impl FnMut() -> bool) -> Option<Result<Outcome, Failure>> {
        // A request that is gone without an answer was discarded, or the disk is full.
        Some(match self.wait_for_answer(|| gives_up() || !self.path(REQUEST_PREFIX).exists())? {
            Answer::Changed { outcome } => Ok(outcome),
            Answer::Done => Ok(Outcome::Done(Vec::new())),
            Answer::Failed { exit, kind, reason } => Err(Failure::new(exit, kind.leak(), reason)),
            Answer::Retry { reason } | Answer::Refused { reason } => Err(Failure::new(Exit::Failed, "refused", reason)),
        })
    }

    fn wait_for_answer(&self, mut gives_up: impl FnMut() -> bool) -> Option<Answer> {
        loop {
            let is_over = gives_up();
            if let Ok(answer) = read_json(&self.path(ANSWER_PREFIX)) {
                let _ = fs::remove_file(self.path(ANSWER_PREFIX));
                return Some(answer);
            } else if is_over {
                return None;
            }
            sleep(POLL_INTERVAL);
        }
    }
}

/// Deletes the answers that were not collected within `age`.
pub(crate) fn remove_old_answers(dir: &Path, age: Duration) {
    for path in RequestFile::with_prefix(dir, ANSWER_PREFIX).iter().map(|file| file.path(ANSWER_PREFIX)) {
        let written = path.metadata().and_then(|metadata| metadata.modified());
        if written.is_ok_and(|written| written.elapsed().is_ok_and(|elapsed| elapsed > age)) {
            let _ = fs::remove_file(path);
        }
    }
}

/// Deletes the requests for changes that an earlier `serve` has left.
pub(crate) fn withdraw_changes(dir: &Path) {
    let is_change = |file: &RequestFile| matches!(file.read(), Ok(Request::Change { .. }));
    RequestFile::list(dir).into_iter().filter(is_change).for_each(|file| file.withdraw());
}

/// Deletes the requests for snapshots of the source `name`.
pub(crate) fn withdraw_snapshots(dir: &Path, name: &str) {
    let is_own = |file: &RequestFile| matches!(file.read(), Ok(Request::Snapshot { source, .. }) if source == name);
    RequestFile::list(dir).into_iter().filter(is_own).for_each(|file| file.withdraw());
}

fn write_temporary(dir: &Path, object: &impl Serialize) -> io::Result<tempfile::NamedTempFile> {
    let mut file = tempfile::Builder::new().prefix("pipeline-temporary.").rand_bytes(12).make_in(dir, create_file)?;
    // Root's request is for a `serve` that runs as another user. Nobody else can give a file away, or needs to.
    #[cfg(unix)]
    if let Ok(lock) = dir.join(crate::status_file::LOCK).metadata()
        && rustix::process::geteuid().is_root()
    {
        let _ = std::os::unix::fs::fchown(file.as_file(), Some(std::os::unix::fs::MetadataExt::uid(&lock)), None);
    }
    file.write_all(&serde_json::to_vec(object)?)?;
    Ok(file)
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_reader(io::BufReader::new(File::open(path)?))?)
}

/// Returns the answer to a request for snapshots of a pipeline that captures no tables.
pub(crate) fn takes_no_snapshots(name: &str) -> ConnectorError {
    ConnectorError::fatal(format!(
        "pipeline {name:?} cannot take snapshots; only PostgreSQL sources and SQLite sources with `tables` can"
    ))
}
