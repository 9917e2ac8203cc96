//! Listing, resetting and dropping pipelines that are not running.

use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::pipeline_status::{PipelineKind, PipelineState, PipelineStatus, PipelineStatuses};
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicPartition};
use crate::connect::runtime::control::Control;
use crate::connect::runtime::ownership::{Ownership, group_of};
use crate::connect::runtime::pages::Pages;
use crate::connect::runtime::pipeline::{authorize, retire};
#[cfg(any(feature = "postgres", feature = "sqlite"))]
use crate::connect::runtime::position::Checkpoint;
use crate::connect::runtime::sink_task::SinkTask;
use crate::connect::runtime::state::PipelineStore;
use crate::connect::runtime::subscription::{move_to, places, resolve};
use crate::connect::runtime::supervisor::Task;
use crate::platform::time::Deadline;
use crate::ring::pause_between_polls;

/// The end of the name of the row with a pipeline's [lasting state](lasting_state). No pipeline's name has a slash.
const LASTING_SUFFIX: &str = "/lasting"; // F-39
/// How long a cluster's coordinator may take to notice that a pipeline's group was released.
const RELEASE_WAIT: Duration = Duration::from_secs(10);

impl Broker {
    /// Returns every [pipeline](crate::connect) that has state in the data directory, sorted by name. One that does not
    /// run in this process is listed as stopped, or as failed with its last error. Its counters are zero.
    ///
    /// # Errors
    /// [`Error::Denied`] without `Describe` on the cluster, [`Error::Closed`], or an error from reading the state.
    pub fn stored_pipelines(&self) -> Result<Vec<PipelineStatus>> {
        self.caller().check(Operation::Describe, &Resource::CLUSTER)?;
        let (running, mut all) = (self.pipelines(), Vec::new());
        for (name, row) in
            PipelineStore::of(self)?.rows()?.into_iter().filter(|(name, _)| !name.ends_with(LASTING_SUFFIX))
        {
            let state = if row.failure.is_empty() { PipelineState::Stopped } else { PipelineState::Failed };
            let mut stored = PipelineStatus::new(&name, row.kind, &row.connector, state);
            stored.error = Some(row.failure).filter(|failure| !failure.is_empty());
            if row.kind == PipelineKind::Sink {
                let mut lag = 0;
                self.detached().group(&group_of(&name)).visit_positions(Some(Vec::new()), |at, _| {
                    lag += at.lag()?.0;
                    Ok(())
                })?;
                stored.lag = Some(lag).filter(|lag| *lag > 0 || state != PipelineState::Failed);
            }
            all.push(running.iter().find(|status| status.name == name).cloned().unwrap_or(stored));
        }
        Ok(all)
    }

    /// Deletes a pipeline's checkpoint or offsets, and ends its hold on retention. Returns `false` if it had none.
    ///
    /// This does not contact the other system, so a replication slot stays there and keeps its WAL. Prefer
    /// [`drop_pipeline`](crate::connect::SourceBuilder::drop_pipeline) if that system still exists.
    ///
    /// # Errors
    /// [`Error::GroupInUse`] while the pipeline runs, [`Error::Denied`] without `Alter` on the cluster, or an error of
    /// the log.
    pub fn forget_pipeline(&self, name: &str) -> Result<bool> {
        let broker = prepare_change(self, name)?;
        match PipelineStore::of(&broker)?.rows()?.remove(name) {
            Some(row) => {
                forget(&take(|| Ownership::take(&broker, name, row.kind, &row.connector), &broker)?).map(|()| true)
            }
            // An interrupted call may have left the group.
            None => delete_group(&broker, name),
        }
    }
}

/// Checks that the caller may change the pipeline `name`, and stops it if it has failed. Returns the handle with which the
/// runtime acts.
///
/// # Errors
/// Those of [`authorize`].
pub(in crate::connect) fn prepare_change(broker: &Broker, name: &str) -> Result<Broker> {
    authorize(broker, name).inspect(|broker| retire(broker, name, Control::is_replaceable))
}

/// Takes the ownership of a pipeline through `attempt`, waiting for a cluster to notice that it was just stopped.
///
/// # Errors
/// Those of `attempt`.
pub(in crate::connect) fn take<T>(mut attempt: impl FnMut() -> Result<T>, broker: &Broker) -> Result<T> {
    let is_clustered = !broker.registry().context().role().is_standalone();
    let deadline = Deadline::after(if is_clustered { RELEASE_WAIT } else { Duration::ZERO });
    loop {
        match attempt() {
            Err(Error::GroupInUse { .. } | Error::GroupNotEmpty { .. }) if deadline.left().is_some() => {
                pause_between_polls(Duration::from_millis(50));
            }
            outcome => return outcome,
        }
    }
}

/// Deletes the row, the pages, the group and the status of a pipeline.
///
/// # Errors
/// An error of the log.
pub(in crate::connect) fn forget(ownership: &Ownership) -> Result<()> {
    let (broker, name) = (ownership.broker(), ownership.name());
    ownership.delete()?;
    let pages = Pages::of(broker, name)?;
    pages.delete(&Vec::from_iter(pages.all()?.into_keys()))?;
    ownership.release();
    retire(broker, name, |control| control.is_replaceable() || control.is_interrupted());
    let _status = broker.extension(PipelineStatuses::default).0.lock().remove(name);
    delete_group(broker, name).map(drop)
}

/// Returns the state that a source keeps even when its pipeline is reset or dropped.
///
/// # Errors
/// An error of the log.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(in crate::connect) fn lasting_state(ownership: &Ownership) -> Result<Option<Checkpoint>> {
    let row = PipelineStore::of(ownership.broker())?.rows()?.remove(&format!("{}{LASTING_SUFFIX}", ownership.name()));
    Ok(row.and_then(|row| row.source.after.checkpoint))
}

/// Replaces or deletes a source's [lasting state](lasting_state), and blocks until that is durable.
///
/// # Errors
/// Those of [`Ownership::group`], or an error of the log.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(in crate::connect) fn set_lasting_state(ownership: &Ownership, state: Option<Checkpoint>) -> Result<()> {
    ownership.group()?;
    let row = state.map(|state| {
        let mut row = ownership.state();
        (row.connector, row.failure, row.topics, row.source) = Default::default();
        row.source.after.checkpoint = Some(state);
        row
    });
    PipelineStore::of(ownership.broker())?.change(&format!("{}{LASTING_SUFFIX}", ownership.name()), |_| Ok(row.clone()))
}

fn delete_group(broker: &Broker, pipeline: &str) -> Result<bool> {
    match take(|| broker.group(&group_of(pipeline)).delete(), broker) {
        Err(Error::UnknownGroup { .. }) => Ok(false),
        deleted => deleted.map(|()| true),
    }
}

/// Moves a sink to `to` in `only`, or in all its partitions, and returns the new offsets. The target's offsets are
/// overwritten when the sink next starts.
///
/// # Errors
/// See [`SinkBuilder::reset`](crate::connect::SinkBuilder::reset).
pub(in crate::connect) fn reset(
    broker: &Broker,
    name: &str,
    task: &mut SinkTask,
    only: Option<&TopicPartition>,
    to: Start,
) -> Result<Vec<(TopicPartition, Offset)>> {
    let broker = prepare_change(broker, name)?;
    let ownership = take(|| task.take_over(&broker, name), &broker)?;
    let topics = task.subscription.open(&broker)?;
    let named = places(&topics)
        .map(|(topic, place)| (TopicPartition { topic: topic.name().clone(), partition: place.1 }, (topic, place)));
    let (names, chosen): (Vec<_>, Vec<_>) = named.filter(|(name, _)| only.is_none_or(|only| only == name)).unzip();
    if let Some(partition) = only.filter(|_| chosen.is_empty()) {
        return Err(Error::NotAssigned { partition: partition.clone() });
    }
    let offsets = resolve(&broker, chosen.iter().copied(), to)?;
    move_to(&ownership, &offsets)?;
    Ok(names.into_iter().zip(chosen).map(|(name, (_, place))| (name, offsets[&place])).collect())
}
