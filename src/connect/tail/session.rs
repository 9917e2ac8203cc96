//! An open tail source: decides when to scan, and reports checkpoints and problems.

use std::time::Duration;

use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::tail::file::Interruption;
use crate::connect::tail::file_set::FileSet;
use crate::connect::tail::options::{Options, TailStart};
use crate::connect::tail::patterns::Patterns;
use crate::connect::tail::view::View;
use crate::platform::time::{Deadline, Stopwatch};

/// The shortest pause between two scans: after one that has found something, and otherwise.
const BUSY_PAUSE: Duration = Duration::from_millis(10);
const IDLE_PAUSE: Duration = Duration::from_millis(100);
/// The pause as a multiple of the time that listing the files takes, and its limit. It bounds the cost of many files.
const PAUSE_FACTOR: u32 = 30;
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The pause before a scan is repeated because files were changing.
const SETTLE: Duration = Duration::from_millis(20);
/// How often a scan is repeated before that counts as a failure.
const ATTEMPTS: u32 = 500;

pub(super) struct Session {
    patterns: Patterns,
    files: FileSet,
    /// The checkpoint that the runtime has.
    reported: Option<Checkpoint>,
    next_scan: Deadline,
    /// The time that the last scan took to list the files, and the first one that it could not read.
    last_scan: (Duration, Option<ConnectorError>),
    /// The last request to catch up that a scan has followed.
    request: Option<u64>,
}

impl Session {
    pub(super) fn open(
        options: &Options,
        context: &Context,
        from: Option<&Checkpoint>,
    ) -> Result<Self, ConnectorError> {
        let patterns = Patterns::new(options)?;
        patterns.check_kinds()?;
        let mut files = FileSet::open(options, context, from)?;
        if from.is_none() && options.start == TailStart::End {
            settle(context, || files.start_at_end(&patterns))?;
        }
        let (next_scan, last_scan) = (Deadline::after(Duration::ZERO), Default::default());
        Ok(Self { patterns, files, reported: from.cloned(), next_scan, last_scan, request: None })
    }

    pub(super) fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        let context = out.context().clone();
        let request = context.control.catch_up_request().or(self.request);
        let is_asked = std::mem::replace(&mut self.request, request) != request;
        let pause = self.next_scan.left().filter(|_| !is_asked);
        if let Some(pause) = pause.filter(|_| !self.files.is_in_round()) {
            context.wait(pause.min(wait));
            return Ok(None);
        }
        // Every line would become a dead letter.
        if !out.has_transforms() && out.is_topic_compacted()? {
            return Err(ConnectorError::fatal(
                "lines have no keys, which a compacted topic needs; change its `cleanup.policy`",
            ));
        }
        let mut is_scan_due = pause.is_none();
        settle(&context, || {
            if std::mem::replace(&mut is_scan_due, true) {
                let (timer, mut view) = (Stopwatch::start(), View::new(&self.patterns));
                let cost = Duration::from_nanos(timer.elapsed_ns());
                self.files.scan(&mut view)?;
                self.last_scan = (cost, view.error);
            }
            self.files.read(out)
        })?;
        self.files.report_lag();
        let checkpoint = self.files.checkpoint(out)?;
        let is_new = self.reported.as_ref() != Some(&checkpoint);
        if pause.is_none() {
            let shortest = if is_new && !self.files.is_in_round() { BUSY_PAUSE } else { IDLE_PAUSE };
            self.next_scan = Deadline::after(self.last_scan.0.saturating_mul(PAUSE_FACTOR).clamp(shortest, PAUSE_MAX));
        }
        if let Some(problem) = self.files.is_stuck().then(|| self.files.problem()).flatten() {
            // The next attempt must know which files may be corrected or removed.
            return out.commit(checkpoint).and(Err(problem));
        } else if !self.files.is_in_round() {
            self.report(&context);
        }
        Ok(is_new.then(|| self.reported.insert(checkpoint).clone()))
    }

    pub(super) fn is_behind(&self) -> bool {
        self.files.is_behind()
    }

    fn report(&self, context: &Context) {
        context
            .control
            .set_warning(self.last_scan.1.clone().or_else(|| self.files.problem()).map(|error| error.to_string()));
        let missing =
            self.patterns.missing_directories().next().map(|it| format!("waiting for the directory {}", it.display()));
        let unfinished = || {
            let path = self.files.unfinished()?.display();
            Some(format!(
                "the last line of {path} is waiting for its end; if the file is complete, set `last_line_wait`"
            ))
        };
        context.control.set_notice(missing.or_else(unfinished));
    }
}

/// Repeats `step` while files change under it.
fn settle<T>(context: &Context, mut step: impl FnMut() -> Result<T, Interruption>) -> Result<T, ConnectorError> {
    let mut attempts = 0..ATTEMPTS;
    loop {
        match step() {
            Ok(result) => return Ok(result),
            Err(Interruption::Failed(error) | Interruption::Unreadable(error)) => return Err(error),
            Err(Interruption::Changed(_)) if attempts.next().is_some() && context.wait(SETTLE) => {}
            Err(Interruption::Changed(path)) => {
                let path = path.display();
                return Err(ConnectorError::retry(format!(
                    "{path} is replaced or shrinks whenever it is read; add it to `exclude` if it is not a log"
                )));
            }
        }
    }
}
