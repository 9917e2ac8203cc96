//! The handle of a running pipeline, and the service that stops pipelines with their broker.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::pipeline_status::{PipelineState, PipelineStatus, PipelineStatuses, ReportsStatus};
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::connect::runtime::control::Control;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::ownership::check_name;
use crate::connect::runtime::state::PipelineStore;
use crate::connect::runtime::supervisor::{Settings, Supervisor, Task};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;

/// How long a broker that was dropped or has closed waits for the threads of its pipelines.
const END_WAIT: Duration = Duration::from_secs(5);
/// How long a failed pipeline has to end its latest attempt, when it is replaced, reset or dropped.
const RETIRE_WAIT: Duration = Duration::from_secs(30);

/// A handle to a running source or sink.
///
/// The pipeline runs on its own thread until it is [stopped](Self::stop), finds a gap in the data, or its broker is closed
/// or dropped. After any other error it keeps checking whether the cause has gone. Dropping the handle does not stop it.
/// The handle keeps the broker open, like a clone of the [`Broker`].
///
/// While the pipeline is retrying, the pause between attempts doubles from 100 ms to 10 seconds. After it has failed,
/// the pause doubles from 1 to 10 seconds, or to an hour for a database source that stores records in each failed
/// attempt. Both states raise alerts and appear in the metrics and the dashboard. Other pipelines go on. A panic in the
/// connector or in a transform ends the pipeline.
#[derive(Clone)]
pub struct Pipeline {
    control: Arc<Control>,
    takes_snapshots: bool,
    _broker: Broker,
}

impl Pipeline {
    /// Starts the thread of a pipeline.
    ///
    /// # Errors
    /// See [`SourceBuilder::start`](crate::connect::SourceBuilder::start).
    pub(in crate::connect) fn start<T: Task>(
        broker: Broker,
        name: &str,
        settings: Settings,
        mut task: T,
    ) -> Result<Self> {
        let Settings { on_bad_record, retained_bytes_max, starts_paused } = settings;
        let own = authorize(&broker, name)?;
        if let Some(topic) = on_bad_record.action.topic() {
            TopicName::new_for_users(topic)?;
        }
        let context = own.registry().context();
        let status = PipelineStatus::new(name, T::KIND, task.connector(), PipelineState::Starting);
        let control = Arc::new(Control::new(status, context, retained_bytes_max));
        let running = broker.extension(Running::default);
        broker.service(|| Stopper(Arc::clone(&running)));
        control.request_pause(starts_paused);
        retire(&broker, name, Control::is_replaceable);
        running.add(&control)?;
        // On a cluster node this could wait for a quorum, so it is left to the thread.
        let taken = context.role().is_standalone().then(|| task.take_over(&own, name));
        let ownership = match taken.transpose() {
            Err(error) if error.is_full() => Ok(None),
            taken => taken.map(|taken| taken.map(Arc::new)),
        };
        let takes_snapshots = task.takes_snapshots();
        let started = ownership.and_then(|ownership| {
            let control = Arc::clone(&control);
            let supervisor = Supervisor { broker: own, control, on_bad_record, task, ownership, is_probing: false };
            let spawned = std::thread::Builder::new().name("headwater-pipeline".into()).spawn(|| supervisor.run());
            let path = broker.data_dir().into();
            spawned.map_err(|error| Error::Io { what: "start a pipeline's thread for", path, source: Arc::new(error) })
        });
        broker.extension(PipelineStatuses::default).0.lock().insert(name.into(), Arc::clone(&control) as _);
        started.inspect_err(|error| control.ended(Some(error.to_string())))?;
        Ok(Self { control, takes_snapshots, _broker: broker })
    }

    /// Returns the pipeline's name.
    pub fn name(&self) -> &str {
        self.control.name()
    }

    /// Returns the pipeline's state and counters.
    pub fn status(&self) -> PipelineStatus {
        self.control.status()
    }

    /// Blocks until the pipeline has nothing to do and has committed. For a sink, that includes every record that was in
    /// its topics on this node at the call, unless it follows an open transaction. A source counts as caught up once it has had nothing to emit for 100 ms.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] if the pipeline has failed or stopped, and [`ConnectorError::Retry`] on timeout. Both
    /// include the pipeline's own error.
    pub fn wait_until_caught_up(&self, timeout: Duration) -> Result<(), ConnectorError> {
        self.control.wait_until_caught_up(timeout)
    }

    /// Asks a source to copy `table` again, while its other tables go on. The table is written as in the source's
    /// `tables`, and `*` stands for all of them. The source [refuses](Self::snapshot_refusal) a table that it does not capture.
    ///
    /// This does not block. The request survives a restart once it has left
    /// [`pending_snapshots`](Self::pending_snapshots). [`wait_until_caught_up`](Self::wait_until_caught_up) waits for
    /// the snapshot.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] if the pipeline has ended, or is neither a PostgreSQL source nor a SQLite source with
    /// `tables`. [`ConnectorError::Retry`] if another node runs it.
    pub fn snapshot(&self, table: &str) -> Result<(), ConnectorError> {
        self.request_snapshot(table, None)
    }

    /// Requests a [`snapshot`](Self::snapshot) that lets only the pipeline `sink` erase what others have added to its copy. Another
    /// sink with such additions sets the table aside.
    ///
    /// # Errors
    /// As [`snapshot`](Self::snapshot).
    pub fn snapshot_for(&self, table: &str, sink: &str) -> Result<(), ConnectorError> {
        self.request_snapshot(table, Some(sink))
    }

    fn request_snapshot(&self, table: &str, sink: Option<&str>) -> Result<(), ConnectorError> {
        let PipelineStatus { name, state, .. } = self.status();
        match state {
            _ if !self.takes_snapshots => Err(ConnectorError::fatal(format!(
                "pipeline {name:?} cannot take snapshots; only PostgreSQL sources and SQLite sources with `tables` can"
            ))),
            _ if self.control.has_ended() => {
                Err(ConnectorError::fatal(format!("pipeline {name:?} has {}; start it first", state.as_str())))
            }
            PipelineState::Standby => {
                Err(ConnectorError::retry(format!("pipeline {name:?} is running on another node; ask that one")))
            }
            _ => {
                self.control.request_for_user(table, sink);
                Ok(())
            }
        }
    }

    /// Returns the tables whose [snapshots](Self::snapshot) are requested, but not yet in the source's checkpoint.
    pub fn pending_snapshots(&self) -> Vec<String> {
        self.control.snapshot_requests().into_iter().map(|request| request.table).collect()
    }

    /// Returns the reason if the source has refused the latest request for a [snapshot](Self::snapshot) of `table`. That
    /// is known once the request is no longer [pending](Self::pending_snapshots).
    pub fn snapshot_refusal(&self, table: &str) -> Option<String> {
        self.control.snapshot_refusal(table)
    }

    /// Makes the pipeline commit what it has read, disconnect, and wait for [`resume`](Self::resume). Blocks until it has
    /// done so. A paused sink can be [reset](crate::connect::SinkBuilder::reset). In a cluster, another node takes the
    /// pipeline over unless it is paused there too.
    ///
    /// # Errors
    /// [`Error::Timeout`] if a call of the connector is still blocked. The pipeline pauses when that call returns.
    pub fn pause(&self, timeout: Duration) -> Result<()> {
        self.control.request_pause(true);
        if self.control.wait_paused(Deadline::after(timeout)) {
            return Ok(());
        }
        let way_out = "nothing is lost, and it pauses when its connector returns";
        Err(Error::Timeout { what: "pausing the pipeline", after: timeout, way_out })
    }

    /// Lets a paused pipeline continue. It does not block, and has no effect on a pipeline in another state.
    pub fn resume(&self) {
        self.control.request_pause(false);
    }

    /// Stops the pipeline, and blocks until it has committed what it had read. Starting a pipeline of the same name
    /// continues from there.
    ///
    /// # Errors
    /// [`Error::Timeout`] if a call of the connector is still blocked. The pipeline stops when that call returns.
    pub fn stop(&self, timeout: Duration) -> Result<()> {
        self.control.request_stop();
        if self.control.wait_ended(Deadline::after(timeout)) {
            return Ok(());
        }
        let way_out = "nothing is lost, and it stops when its connector returns";
        Err(Error::Timeout { what: "stopping the pipeline", after: timeout, way_out })
    }
}

impl fmt::Debug for Pipeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pipeline").field("name", &self.name()).finish_non_exhaustive()
    }
}

/// Checks that the caller may manage the pipeline `name`, and returns the handle with which the runtime acts.
///
/// # Errors
/// [`Error::Denied`], an invalid name, or the error from loading the state of pipelines.
pub(in crate::connect) fn authorize(broker: &Broker, name: &str) -> Result<Broker> {
    broker.caller().check_administrator()?;
    check_name(name)?;
    PipelineStore::of(broker)?;
    Ok(broker.detached())
}

/// Returns the pipeline `name`, if it runs on `broker`.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(in crate::connect) fn find_running(broker: &Broker, name: &str) -> Option<Arc<Control>> {
    let running = broker.extension(Running::default);
    running.0.lock().iter().find(|control| control.name() == name && !control.has_ended()).cloned()
}

/// Stops the pipeline `name` with its retention probe if it `is_meant`, and waits for its thread.
pub(in crate::connect) fn retire(broker: &Broker, name: &str, is_meant: impl Fn(&Control) -> bool) {
    let running = broker.extension(Running::default);
    let found = running.0.lock().iter().find(|control| control.name() == name).cloned();
    if let Some(old) = found.filter(|control| is_meant(control)) {
        old.request_stop();
        if old.wait_ended(Deadline::after(RETIRE_WAIT)) {
            running.0.lock().retain(|control| !Arc::ptr_eq(control, &old));
        }
    }
}

/// The pipelines of a broker whose threads may be running. One that has failed may still have a thread for its probe.
#[derive(Default)]
struct Running(Mutex<Vec<Arc<Control>>>);

impl Running {
    fn add(&self, control: &Arc<Control>) -> Result<()> {
        let mut all = self.0.lock();

        if all.iter().any(|other| other.name() == control.name()) {
            let limit = "a pipeline of this name is running; stop it first, or use another name".into();
            return Err(Error::InvalidConfig { setting: "pipeline name", value: control.name().into(), limit });
        }
        all.push(Arc::clone(control));
        Ok(())
    }
}

/// The service that stops the pipelines. It is separate from the list, because a connector's detached broker handle does
/// not share the services.
struct Stopper(Arc<Running>);

impl BrokerService for Stopper {
    fn stops_slowly(&self) -> bool {
        true
    }

    fn always_drains(&self) -> bool {
        true
    }

    fn drain(&self, deadline: Deadline) {
        self.end();
        let all = self.0.0.lock().clone();
        all.iter().for_each(|control| _ = control.wait_ended(deadline));
    }

    fn end(&self) {
        self.0.0.lock().iter().for_each(|control| control.request_stop());
    }

    fn wait_ended(&self) {
        self.drain(Deadline::after(END_WAIT));
        // A thread that is still blocked has had its time, and is not waited for again when the broker is dropped.
        self.0.0.lock().clear();
    }
}
