//! Prints the state changes of pipelines and the progress of their snapshots during `headwater serve`.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use headwater::connect::{PipelineState, PipelineStatus, SnapshotProgress};
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use serde::Serialize;

use crate::args::position::format_time;
use crate::commands::pipelines::{StatusRow, describe_snapshot};
use crate::exit::{Exit, Failure, escape_control_chars};
use crate::output::Output;

/// The interval between the lines about a snapshot where there is no progress bar.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The handle of the printing thread. A thread does the printing, so that a blocked stdout delays nothing else.
pub(super) struct Reporter {
    updates: Option<(SyncSender<Vec<PipelineStatus>>, JoinHandle<()>)>,
    last: Vec<PipelineStatus>,
}

impl Reporter {
    pub(super) fn spawn(is_json: bool, bars: MultiProgress) -> Result<Self, Failure> {
        let (sender, updates) = sync_channel::<Vec<PipelineStatus>>(1);
        let print = move || {
            let mut printer = Printer { output: Output::new(is_json), bars, shown: BTreeMap::new() };
            updates.iter().flatten().for_each(|status| printer.show(&status));
        };
        let thread = thread::Builder::new().name("progress".into()).spawn(print).map_err(|error| {
            Failure::new(Exit::Failed, "io", format!("cannot start the thread that reports on pipelines: {error}"))
        })?;
        Ok(Self { updates: Some((sender, thread)), last: Vec::new() })
    }

    /// Passes the current statuses to the thread, unless it is still busy with earlier ones.
    pub(super) fn update(&self, pipelines: Vec<PipelineStatus>) {
        if let Some((sender, _)) = &self.updates {
            let _ = sender.try_send(pipelines);
        }
    }

    /// Sets the statuses that are printed when the reporter is dropped.
    pub(super) fn ending_with(mut self, pipelines: Vec<PipelineStatus>) -> Self {
        self.last = pipelines;
        self
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.updates.take() {
            let _ = sender.send(std::mem::take(&mut self.last));
            drop(sender);
            let _ = thread.join();
        }
    }
}

/// An output line about a pipeline, as a JSON object.
#[derive(Serialize)]
struct Event<'a> {
    event: &'static str,
    time: String,
    #[serde(flatten)]
    status: StatusRow<'a>,
}

struct Printer {
    output: Output,
    bars: MultiProgress,
    shown: BTreeMap<String, Shown>,
}

/// What was last printed about a pipeline.
#[derive(Default)]
struct Shown {
    state: Option<PipelineState>,
    snapshot: Option<ShownSnapshot>,
}

struct ShownSnapshot {
    /// The progress bar, on a terminal.
    bar: Option<ProgressBar>,
    last_line: Option<Instant>,
    /// The pipeline's error count when the snapshot began. If it has changed at the end, the snapshot was interrupted.
    errors: u64,
}

impl Printer {
    fn show(&mut self, status: &PipelineStatus) {
        let mut shown = self.shown.remove(&status.name).unwrap_or_default();
        if shown.state.replace(status.state) != Some(status.state) {
            self.line("state", status, status.state.as_str());
        }
        match &status.snapshot {
            Some(progress) => {
                let snapshot = shown.snapshot.get_or_insert_with(|| {
                    let has_bar = !self.output.is_json() && !self.bars.is_hidden();
                    let bar = has_bar.then(|| self.bars.add(ProgressBar::no_length().with_prefix(status.name.clone())));
                    ShownSnapshot { bar, last_line: None, errors: status.errors }
                });
                if let Some(bar) = &snapshot.bar {
                    draw(bar, progress);
                } else if snapshot.last_line.is_none_or(|line| line.elapsed() >= LINE_INTERVAL) {
                    snapshot.last_line = Some(Instant::now());
                    self.line("snapshot", status, &describe_snapshot(progress));
                }
            }
            None => {
                let ended = shown.snapshot.take();
                ended.iter().filter_map(|snapshot| snapshot.bar.as_ref()).for_each(ProgressBar::finish_and_clear);
                if ended.is_some_and(|it| it.errors == status.errors) && status.state == PipelineState::Running {
                    self.line("snapshot_finished", status, "snapshot finished");
                }
            }
        }
        self.shown.insert(status.name.clone(), shown);
    }

    fn line(&mut self, event: &'static str, status: &PipelineStatus, text: &str) {
        let object = Event { event, time: format_time(SystemTime::now().into()), status: status.into() };
        let (name, text) = (&status.name, escape_control_chars(text));
        // A closed stdout must not stop the broker.
        self.bars.suspend(|| {
            let _ = self.output.print(&object, format_args!("pipeline {name} {text}"));
            let _ = self.output.flush();
        });
    }
}

/// Draws a bar while the source's estimate of the rows holds, and otherwise only the count.
fn draw(bar: &ProgressBar, SnapshotProgress { table, rows, estimated_rows }: &SnapshotProgress) {
    let estimate = estimated_rows.filter(|estimate| estimate > rows);
    let template = match estimate {
        Some(_) => "{prefix} {bar:30} {human_pos} of about {human_len} rows, {eta} left: {wide_msg}",
        None => "{prefix} snapshot, {human_pos} rows: {wide_msg}",
    };
    bar.set_style(ProgressStyle::with_template(template).expect("the progress bar template is valid"));
    bar.update(|state| {
        state.set_len(estimate.unwrap_or(*rows));
        state.set_pos(*rows);
    });
    bar.set_message(escape_control_chars(table));
}
