//! Connects the pipelines of `headwater serve --pipelines` to the main loop: their status, requests and reloads.

use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use headwater::Broker;

use crate::commands::serve::progress::Reporter;
use crate::commands::serve::requests::Requests;
use crate::commands::serve::runner::Runner;
use crate::exit::{Failure, escape_control_chars, print_stderr};
use crate::pipeline_change::Change;
use crate::pipeline_file::Definition;
use crate::status_file::StatusFile;

/// The interval at which [`Pipelines::publish`] should be called.
pub(super) const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);

/// The pipelines that `serve` has started.
pub(super) struct Pipelines {
    broker: Broker,
    runner: Arc<Runner>,
    file: StatusFile,
    requests: Requests,
    reporter: Reporter,
}

impl Pipelines {
    /// Starts the pipelines that were read from `file`.
    pub(super) fn start(
        broker: &Broker,
        dir: &Path,
        (file, definitions): (&Path, Vec<Definition>),
        is_json: bool,
    ) -> Result<Self, Failure> {
        let reporter = Reporter::spawn(is_json)?;
        let runner = Arc::new(Runner::start(broker, dir, file, definitions));
        let requests = Requests::new(dir, &runner);
        let mut pipelines = Self { broker: broker.clone(), runner, file: StatusFile::new(dir), requests, reporter };
        pipelines.publish();
        Ok(pipelines)
    }

    /// Updates the status file, serves requests, and has changes printed. It does not wait for stdout.
    pub(super) fn publish(&mut self) {
        let mut publish = || {
            let mut all = self.broker.pipelines();
            self.reporter.update(all.clone());
            all.extend(self.runner.abandoned());
            all.sort_by(|a, b| a.name.cmp(&b.name));
            self.file.publish(&all);
        };
        publish();
        self.requests.serve(publish);
    }

    /// Has another thread read the pipeline file again.
    pub(super) fn reload(&self) {
        let report =
            |cause: String| print_stderr(escape_control_chars(&format!("cannot reload the pipelines: {cause}")));
        let runner = Arc::clone(&self.runner);
        let spawned = thread::Builder::new().spawn(move || {
            if let Err(Failure::Error { message, .. }) = runner.change(Change::Reload) {
                report(message);
            }
        });
        spawned.map_or_else(|error| report(error.to_string()), drop);
    }

    /// Stops all pipelines at once, and waits up to `timeout` for their last commits. The result prints their final
    /// states when it is dropped.
    pub(super) fn stop(self, timeout: Duration) -> Reporter {
        let (since, running) = (Instant::now(), self.runner.pipelines());
        running.iter().for_each(|pipeline| _ = pipeline.stop(Duration::ZERO));
        for pipeline in &running {
            if pipeline.stop(timeout.saturating_sub(since.elapsed())).is_err() {
                let name = pipeline.name();
                print_stderr(format_args!("pipeline {name:?} did not stop in time; it resumes at its last commit"));
            }
        }
        self.reporter.ending_with(self.broker.pipelines())
    }
}
