//! The data directory and the pipeline file that a subcommand of `headwater pipelines` works on.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::Args;
use headwater::connect::{PipelineState, PipelineStatus};
use headwater::{Broker, GroupState};

use crate::args::node::NodeOptions;
use crate::args::storage::{Storage, warn_if_foreign};
use crate::backend::embedded::Warnings;
use crate::backend::target::{DEFAULT_DIR, without_housekeeping};
use crate::exit::{Exit, Failure};
use crate::output::COMMON_HEADING;
use crate::pause_file;
use crate::pipeline_change::{self, Change, Outcome, group_of, running_elsewhere};
use crate::request_file::{Request, RequestFile};
use crate::status_file::{self, Holder};

/// The pipeline file used when none is given.
pub(super) const DEFAULT_FILE: &str = "pipelines.toml";
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often, and at what interval, a cluster node looks whether a pipeline is running on another node.
const WATCH_ROUNDS: u32 = 30;
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args)]
pub(crate) struct Directory {
    /// Data directory. For that of a stopped cluster node, also pass the cluster options of its `serve`
    #[arg(long, alias = "data-dir", default_value = DEFAULT_DIR, help_heading = COMMON_HEADING)]
    pub(super) dir: PathBuf,
    #[command(flatten)]
    storage: Storage,
    #[command(flatten)]
    node: NodeOptions,
}

impl Directory {
    /// Returns the status of all pipelines, from `serve` if that is running.
    pub(super) fn pipelines(&self) -> Result<Vec<PipelineStatus>, Failure> {
        match status_file::read(&self.dir) {
            Holder::Serve(pipelines) => Ok(pipelines),
            Holder::Nobody => self.with_broker(|broker| {
                let mut all = broker.stored_pipelines()?;
                let paused = all.iter_mut().filter(|status| pause_file::is_paused(&self.dir, &status.name));
                paused.for_each(|status| status.state = PipelineState::Paused);
                Ok(all)
            }),
            Holder::Other => Err(self.unpublished()),
        }
    }

    /// Returns the status of all pipelines if `serve` runs them, and `None` if the directory is not in use.
    pub(super) fn served(&self) -> Result<Option<Vec<PipelineStatus>>, Failure> {
        match status_file::read(&self.dir) {
            Holder::Serve(pipelines) => Ok(Some(pipelines)),
            Holder::Nobody => Ok(None),
            Holder::Other => {
                let dir = self.dir.display();
                let message =
                    format!("{dir} is in use by a running broker other than `serve --pipelines`; stop it first");
                Err(Failure::new(Exit::Conflict, "locked", message))
            }
        }
    }

    /// Has the running `serve` make a change, and waits for the outcome.
    pub(super) fn request(&self, change: Change) -> Result<Outcome, Failure> {
        let request = RequestFile::send(&self.dir, &Request::Change { change });
        let request = request.map_err(|error| Failure::file(self.dir.display(), &error))?;
        request.wait_for_outcome(|| !status_file::is_locked(&self.dir)).unwrap_or_else(|| {
            request.withdraw();
            let message = "`serve` has not answered, because it has ended or its disk is full; see `headwater pipelines status`, and try again";
            Err(Failure::new(Exit::Unreachable, "unreachable", message))
        })
    }

    /// Opens the directory for the duration of `work`, without starting any pipeline.
    pub(super) fn with_broker<T>(&self, work: impl FnOnce(&Broker) -> Result<T, Failure>) -> Result<T, Failure> {
        // Opening would initialize a new directory, which a `serve` may be about to make a cluster node's.
        if ["meta", "topics"].iter().all(|name| self.dir.join(name).try_exists().is_ok_and(|exists| !exists)) {
            let message = format!("{} is not a data directory; pass `--dir DIR`", self.dir.display());
            return Err(Failure::new(Exit::NotFound, "not_a_data_directory", message));
        }
        warn_if_foreign(&self.dir);
        // Where locks do not reach every process, a running `serve` looks like none.
        let builder = without_housekeeping(self.storage.builder(&self.dir)).without_takeover();
        let broker = self.node.open(builder).map_err(|failure| match failure {
            Failure::Error { kind: kind @ "member_directory", exit, .. } => {
                let dir = self.dir.display();
                let message =
                    format!("{dir} belongs to a stopped cluster node; add the cluster options of its `serve`");
                Failure::new(exit, kind, message)
            }
            failure => failure,
        })?;
        let _warnings = Warnings(broker.alerts()?);
        let result = work(&broker);
        let closed = broker.close(CLOSE_TIMEOUT);
        result.and_then(|value| Ok(closed.map(|()| value)?))
    }

    /// Opens the directory for a change of the pipeline `name`, which must not be running on another node.
    ///
    /// The library refuses a running pipeline too. But a node that has just started can become the group coordinator,
    /// and a pipeline then loses its reservation for a moment. So this watches the pipeline's group for longer than that.
    pub(super) fn with_stopped<T>(
        &self,
        name: &str,
        work: impl FnOnce(&Broker) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let group = group_of(name);
        self.with_broker(|broker| {
            for _ in 0..if broker.cluster().is_ok() { WATCH_ROUNDS } else { 0 } {
                if broker.groups()?.iter().any(|it| it.group == group && it.state != GroupState::Empty) {
                    return Err(running_elsewhere(name));
                }
                thread::sleep(WATCH_INTERVAL);
            }
            work(broker)
        })
    }

    pub(super) fn unknown(&self, name: &str) -> Failure {
        pipeline_change::unknown(&self.dir, name)
    }

    /// Returns the error for a directory that is in use by another process than `serve --pipelines`.
    fn unpublished(&self) -> Failure {
        let message = format!(
            "{} is in use by a process that publishes no status of pipelines; only `headwater serve --pipelines` \
                 does, unless the disk has been full since it started; if it is still starting, try again, or else read the metrics",
            self.dir.display()
        );
        Failure::new(Exit::Conflict, "locked", message)
    }
}
