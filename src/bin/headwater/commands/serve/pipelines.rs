//! Runs the pipelines of `headwater serve --pipelines`, publishes their status, and passes requests on to them.

use std::path::Path;
use std::time::{Duration, Instant};

use headwater::Broker;
use headwater::connect::{Pipeline, PipelineStatus};

use crate::commands::serve::progress::Reporter;
use crate::commands::serve::requests::Requests;
use crate::exit::{Failure, escape_control_chars, print_stderr};
use crate::pipeline_file::Definition;
use crate::status_file::StatusFile;

/// The interval at which [`Pipelines::publish`] should be called.
pub(super) const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);

/// The pipelines that `serve` has started.
pub(super) struct Pipelines {
    broker: Broker,
    running: Vec<Pipeline>,
    /// The pipelines that have state in the data directory, but are not in the file.
    abandoned: Vec<PipelineStatus>,
    file: StatusFile,
    requests: Requests,
    reporter: Reporter,
}

impl Pipelines {
    /// Starts all pipelines. One that cannot start does not affect the others.
    pub(super) fn start(
        broker: &Broker,
        dir: &Path,
        definitions: Vec<Definition>,
        is_json: bool,
    ) -> Result<Self, Failure> {
        let reporter = Reporter::spawn(is_json)?;
        let abandoned = find_abandoned(broker, &definitions);
        let requests = Requests::new(dir);
        let mut running = Vec::new();
        for definition in definitions {
            let name = definition.name.clone();
            match definition.into_builder(broker).start() {
                Ok(pipeline) => running.push(pipeline),
                Err(error) => {
                    print_stderr(escape_control_chars(&format!("pipeline {name:?} cannot start: {error}")));
                }
            }
        }
        let (broker, file) = (broker.clone(), StatusFile::new(dir));
        let mut pipelines = Self { broker, running, abandoned, file, requests, reporter };
        pipelines.publish();
        Ok(pipelines)
    }

    /// Updates the status file, serves requests, and has changes printed. It does not wait for stdout.
    pub(super) fn publish(&mut self) {
        let mut all = self.broker.pipelines();
        self.reporter.update(all.clone());
        all.extend(self.abandoned.iter().cloned());
        all.sort_by(|a, b| a.name.cmp(&b.name));
        self.file.publish(&all);
        self.requests.serve(&self.running);
    }

    /// Stops all pipelines at once, and waits up to `timeout` for their last commits. The result prints their final
    /// states when it is dropped.
    pub(super) fn stop(self, timeout: Duration) -> Reporter {
        let since = Instant::now();
        self.running.iter().for_each(|pipeline| _ = pipeline.stop(Duration::ZERO));
        for pipeline in &self.running {
            if pipeline.stop(timeout.saturating_sub(since.elapsed())).is_err() {
                let name = pipeline.name();
                print_stderr(format_args!("pipeline {name:?} did not stop in time; it resumes at its last commit"));
            }
        }
        self.reporter.ending_with(self.broker.pipelines())
    }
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
        print_stderr(format_args!(
            "pipeline {name:?} is not in the pipeline file, but may still hold a replication slot or retention; see \
             `headwater pipelines drop --help`"
        ));
        // The lag would not be kept up to date.
        *lag = None;
    }
    stored
}
