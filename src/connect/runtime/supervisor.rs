//! A pipeline's thread: takes the ownership, runs the task, and starts it again after errors.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::pipeline_status::PipelineKind;
use crate::common::error::{Error, Result};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::control::Control;
use crate::connect::runtime::dead_letter::{Policy, Rejects};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::ownership::Ownership;
use crate::connect::runtime::source::RetentionProbe;

/// The pause after the first failure. It doubles with each further one, until the pipeline makes progress.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The first pause before a failed pipeline checks whether the cause has gone. It doubles up to [`BACKOFF_MAX`].
const RECHECK_MIN: Duration = Duration::from_secs(1);
/// The longest such pause for a source that stores records before it fails again. They may be the same ones each time,
/// such as the start of a snapshot.
const RECHECK_MAX: Duration = Duration::from_secs(3600);
/// The longest pause that the other system can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// The interval at which a node in standby tries to take over.
const STANDBY_PAUSE: Duration = Duration::from_millis(500);
/// The interval at which a source that is not running is probed for the data that it retains.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The longest error text that is stored and shown, in bytes.
const ERROR_BYTES_MAX: usize = 8192;

/// The work of a source or sink.
pub(in crate::connect) trait Task: Send + 'static {
    const KIND: PipelineKind;

    /// Returns the connector's type.
    fn connector(&self) -> &'static str;

    /// Takes the ownership, and does what must not wait for the connector.
    ///
    /// # Errors
    /// Those of [`Ownership::take`], or an error of the log.
    fn take_over(&mut self, broker: &Broker, name: &str) -> Result<Ownership>;

    /// Returns the source's [probe](crate::connect::Source::retention_probe).
    fn retention_probe(&self, _name: &str) -> Option<RetentionProbe> {
        None
    }

    /// Returns whether the connector is a source that answers requests for snapshots.
    fn takes_snapshots(&self) -> bool {
        false
    }

    /// Gives the status what it needs to show the lag while the connector is closed.
    fn publish_lag(&self, _ownership: &Ownership, _control: &Control) {}

    /// Opens the connector, moves records, and closes it. Returns `Ok` if the pipeline is stopping or should start again
    /// at once.
    ///
    /// # Errors
    /// The error that ended the attempt.
    fn run(&mut self, context: &Context) -> Result<(), ConnectorError>;
}

/// The settings that sources and sinks share.
pub(in crate::connect) struct Settings {
    pub(in crate::connect) on_bad_record: Policy,
    /// The size above which the data that a source retains raises an alert.
    pub(in crate::connect) retained_bytes_max: u64,
    pub(in crate::connect) starts_paused: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self { on_bad_record: Policy::default(), retained_bytes_max: 1 << 30, starts_paused: false }
    }
}

/// Runs a task until it is stopped, finds a gap in the data, or panics.
pub(in crate::connect) struct Supervisor<T> {
    pub(in crate::connect) broker: Broker,
    pub(in crate::connect) control: Arc<Control>,
    pub(in crate::connect) on_bad_record: Policy,
    pub(in crate::connect) task: T,
    pub(in crate::connect) ownership: Option<Arc<Ownership>>,
    /// Whether the thread for the source's retention probe has started.
    pub(in crate::connect) is_probing: bool,
}

impl<T: Task> Supervisor<T> {
    pub(in crate::connect) fn run(mut self) {
        let outcome = catch_unwind(AssertUnwindSafe(|| self.run_attempts())).unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            Err(format!("the connector or a transform panicked: {}", text.unwrap_or("no message")))
        });
        let failure = outcome.err().map(|reason| shorten(&reason).to_owned());
        if failure.is_some() {
            let _ = catch_unwind(AssertUnwindSafe(|| self.probe_retention()));
        }
        self.release(failure.clone().or_else(|| self.control.failure()));
        // Whoever waits for the end may reopen the directory next, so nothing of the broker may be held by then.
        let control = Arc::clone(&self.control);
        let _ = catch_unwind(AssertUnwindSafe(|| drop(self)));
        control.ended(failure);
    }

    fn run_attempts(&mut self) -> Result<(), String> {
        let broker = Arc::clone(self.broker.registry().context());
        let (mut backoff, mut recheck) = (BACKOFF_MIN, Duration::ZERO);
        while !self.control.is_stop_requested() && broker.check_open().is_ok() {
            if self.control.is_interrupted() {
                self.pause();
                continue;
            }
            let records = self.control.records();
            match self.attempt() {
                Ok(()) => {}
                Err(ConnectorError::Retry { .. }) if self.control.is_stopping() || broker.check_open().is_err() => {}
                Err(ConnectorError::Retry { after, reason }) => {
                    self.probe_retention();
                    let is_first = self.control.retrying(shorten(&reason));
                    backoff = if is_first { BACKOFF_MIN } else { (2 * backoff).min(BACKOFF_MAX) };
                    // The jitter keeps many gateways from returning to their hub at the same moment.
                    let pause = backoff - backoff / 1024 * (broker.fs.random() % 256) as u32;
                    self.control.wait(pause.max(after.unwrap_or_default().min(RETRY_AFTER_MAX)));
                }
                Err(ConnectorError::Fatal(reason) | ConnectorError::BadRecord(reason)) => {
                    self.probe_retention();
                    self.release(Some(shorten(&reason).into()));
                    let was_idle = self.control.failed(shorten(&reason));
                    let may_repeat = self.task.takes_snapshots() && self.control.records() > records;
                    let longest = if may_repeat { RECHECK_MAX } else { BACKOFF_MAX };
                    recheck = if was_idle { RECHECK_MIN } else { (2 * recheck).clamp(RECHECK_MIN, longest) };
                    self.control.wait(recheck);
                }
                Err(ConnectorError::Gap(reason)) => return Err(reason),
            }
        }
        Ok(())
    }

    /// Gives up the ownership, so that the pipeline can be reset, or run by another node.
    fn release(&mut self, failure: Option<String>) {
        let Some(ownership) = self.ownership.take() else { return };
        // The status has the failure in any case. The stored copy is for a look at a closed directory.
        let _ = failure.map(|reason| ownership.update(|row| row.failure = reason));
        ownership.release();
    }

    fn pause(&mut self) {
        self.ownership.iter().for_each(|ownership| self.task.publish_lag(ownership, &self.control));
        self.release(None);
        self.probe_retention();
        self.control.stay_paused();
    }

    fn attempt(&mut self) -> Result<(), ConnectorError> {
        self.ownership.take_if(|ownership| ownership.is_in_doubt()).iter().for_each(|lost| lost.release());
        let ownership = match &self.ownership {
            Some(ownership) => ownership,
            None => match self.task.take_over(&self.broker, self.control.name()) {
                Err(Error::GroupInUse { .. }) => return self.stand_by(),
                taken => self.ownership.insert(Arc::new(taken?)),
            },
        };
        let rejects = Arc::new(Rejects::new(&self.broker, &self.control, &self.on_bad_record));
        let context = Context { control: Arc::clone(&self.control), ownership: Arc::clone(ownership), rejects };
        match self.task.run(&context) {
            // Losing the ownership is no outage. This node or another takes it anew.
            Err(ConnectorError::Retry { .. }) if context.ownership.group().is_err() => self.stand_by(),
            outcome => outcome,
        }
    }

    /// Discards the size that the source has last reported, and has it measured during this outage and all later ones.
    ///
    /// The probe gets a detached thread, because it may block on a server that is down. That thread holds
    /// nothing of the broker.
    fn probe_retention(&mut self) {
        if self.is_probing {
            return;
        }
        self.control.update(|status| status.retained_bytes = None);
        let Some(mut probe) = self.task.retention_probe(self.control.name()) else { return };
        let control = Arc::clone(&self.control);
        let measure = move || {
            let mut pause = Duration::ZERO;
            while control.wait_for_outage(std::mem::replace(&mut pause, PROBE_INTERVAL)) {
                control.set_probed_bytes(catch_unwind(AssertUnwindSafe(&mut probe)).unwrap_or(None));
            }
        };
        self.is_probing = std::thread::Builder::new().name("headwater-probe".into()).spawn(measure).is_ok();
    }

    fn stand_by(&self) -> Result<(), ConnectorError> {
        self.control.standing_by();
        self.control.wait(STANDBY_PAUSE);
        Ok(())
    }
}

fn shorten(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(ERROR_BYTES_MAX)]
}
