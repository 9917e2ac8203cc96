//! Prints the state changes of pipelines and the progress of their snapshots during `headwater serve`.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use headwater::connect::{PipelineState, PipelineStatus, SnapshotProgress};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use crate::args::position::format_time;
use crate::commands::pipelines::{StatusRow, describe_snapshot};
use crate::commands::serve::log::{self, BARS, DRAIN_TIMEOUT, Priority};
use crate::exit::{Exit, Failure, escape_control_chars};

/// The interval between the lines about a snapshot where there is no progress bar.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The handle of the printing thread. A thread draws the progress bars, so that a stopped terminal delays nothing else.
pub(super) struct Reporter {
    /// The sender of updates, and the sender of the final statuses.
    senders: Option<[SyncSender<Vec<PipelineStatus>>; 2]>,
    /// Disconnects when the thread has ended.
    ended: Receiver<()>,
    last: Vec<PipelineStatus>,
}

impl Reporter {
    pub(super) fn spawn(is_json: bool) -> Result<Self, Failure> {
        let [(update, updates), (finish, last)] = [(); 2].map(|()| sync_channel::<Vec<PipelineStatus>>(1));
        let (running, ended) = sync_channel(0);
        let print = move || {
            let mut printer = Printer { is_json, shown: BTreeMap::new() };
            updates.iter().chain(last).flatten().for_each(|status| printer.show(&status));
            drop(running);
        };
        thread::Builder::new().name("progress".into()).spawn(print).map_err(|error| {
            Failure::new(Exit::Failed, "io", format!("cannot start the thread that reports on pipelines: {error}"))
        })?;
        Ok(Self { senders: Some([update, finish]), ended, last: Vec::new() })
    }

    /// Passes the current statuses to the thread, unless it is still busy with earlier ones.
    pub(super) fn update(&self, pipelines: Vec<PipelineStatus>) {
        if let Some([update, _]) = &self.senders {
            let _ = update.try_send(pipelines);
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
        if let Some([_, finish]) = self.senders.take() {
            let _ = finish.try_send(std::mem::take(&mut self.last));
        }
        let _ = self.ended.recv_timeout(DRAIN_TIMEOUT);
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
    is_json: bool,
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
            print_line("state", status, status.state.as_str());
        }
        match &status.snapshot {
            Some(progress) => {
                let snapshot = shown.snapshot.get_or_insert_with(|| {
                    let has_bar = !self.is_json && !BARS.is_hidden();
                    let bar = has_bar.then(|| BARS.add(ProgressBar::no_length().with_prefix(status.name.clone())));
                    ShownSnapshot { bar, last_line: None, errors: status.errors }
                });
                if let Some(bar) = &snapshot.bar {
                    draw(bar, progress);
                } else if snapshot.last_line.is_none_or(|line| line.elapsed() >= LINE_INTERVAL) {
                    snapshot.last_line = Some(Instant::now());
                    print_line("snapshot", status, &describe_snapshot(progress));
                }
            }
            None => {
                let ended = shown.snapshot.take();
                ended.iter().filter_map(|snapshot| snapshot.bar.as_ref()).for_each(ProgressBar::finish_and_clear);
                if ended.is_some_and(|it| it.errors == status.errors) && status.state == PipelineState::Running {
                    print_line("snapshot_finished", status, "snapshot finished");
                }
            }
        }
        self.shown.insert(status.name.clone(), shown);
    }
}

fn print_line(event: &'static str, status: &PipelineStatus, text: &str) {
    let object = Event { event, time: format_time(SystemTime::now().into()), status: status.into() };
    log::print(Priority::Info, &object, format_args!("pipeline {} {}", status.name, escape_control_chars(text)));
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
