//! Housekeeping for processes that end before their first periodic pass, such as cron jobs.
//!
//! An empty marker file records when the directory last had a pass (F-80). If that is more than an interval ago, a standalone
//! broker runs one before it closes or is dropped. That leaves the application time to read old records, or to change a retention.
//! A program may also exit without either, so the marker counts the runs that have missed the pass, and a later run does it when
//! it opens.

use std::time::Duration;

use crate::broker::topic::maintenance::Maintenance;
use crate::broker::topic::maintenance::erasure::Pass;
use crate::common::types::Timestamp;
use crate::log::disk_budget::WakeReason;
use crate::platform::fs::fork::Process;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, Deadline};
use crate::ring::Notify;

/// The start of the marker's name. The time in milliseconds and the number of missed runs follow.
const MARKER: &str = "housekeeping-";
/// The number of runs that may miss an overdue pass before the next runs it when it opens.
const MISSED_RUNS_MAX: u32 = 2;
/// How long opening, closing or dropping a broker waits for an overdue pass. Long work stores its progress, so the next pass goes on.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The state of this run's first pass.
pub(super) struct FirstPass {
    /// `None` once the pass has ended or has been waited for, and in a broker that keeps no marker. The lock is held while the
    /// marker is renamed.
    pending: Mutex<Option<Pending>>,
    ended: Notify,
}

struct Pending {
    marker: Option<Marker>,
    process: Process,
}

#[derive(Clone, Copy)]
struct Marker {
    /// The system time, because passes follow that even in a broker with a manual clock.
    time: Timestamp,
    missed_runs: u32,
}

impl Marker {
    fn now() -> Self {
        Self { time: Clock::system().now(), missed_runs: 0 }
    }

    fn parse(name: &str) -> Option<Self> {
        let (time, missed_runs) = name.strip_prefix(MARKER)?.rsplit_once('-')?;
        Some(Self { time: Timestamp(time.parse().ok()?), missed_runs: missed_runs.parse().ok()? })
    }

    fn name(self) -> String {
        format!("{MARKER}{}-{}", self.time.0, self.missed_runs)
    }
}

impl Default for FirstPass {
    fn default() -> Self {
        Self { pending: Mutex::new(None), ended: Notify::new() }
    }
}

impl Maintenance {
    /// Reads the marker of a standalone broker that is opening. Returns whether the caller should [catch up](Self::catch_up) now.
    pub(crate) fn read_marker(&self) -> bool {
        if self.worker.is_none() {
            return false;
        }
        let found = self.fs.list(&self.dir).unwrap_or_default().iter().find_map(|name| Marker::parse(name));
        let has_work = self.has_work();
        let marker = match found {
            None if has_work => self.replace_marker(None, Marker::now()),
            Some(last) if has_work && self.is_old(last) => {
                self.replace_marker(found, Marker { missed_runs: last.missed_runs.saturating_add(1), ..last })
            }
            _ => found,
        };
        *self.first_pass.pending.lock() = Some(Pending { marker, process: Process::current() });
        // Beyond a new or lower budget, every send would fail until the first pass.
        let is_over_budget = self.budget.limit().is_some_and(|limit| self.budget.used() > limit);
        has_work
            && (is_over_budget || found.is_some_and(|last| self.is_old(last) && last.missed_runs >= MISSED_RUNS_MAX))
    }

    /// Returns whether a broker that is ending should [catch up](Self::catch_up). Creates the marker if it is needed and missing.
    pub(crate) fn is_overdue(&self) -> bool {
        if !self.has_work() {
            return false;
        }
        let mut pending = self.first_pass.pending.lock();
        let Some(Pending { marker, .. }) = pending.as_mut().filter(|it| it.process.is_current()) else { return false };
        *marker = marker.or_else(|| self.replace_marker(None, Marker::now()));
        let is_old = marker.is_some_and(|last| self.is_old(last));
        drop(pending);
        is_old || self.has_overdue_eraser()
    }

    /// Starts a pass, and blocks until it ends, but at most until `deadline` and for its [limit](WAIT_MAX). Returns whether it has ended.
    pub(crate) fn catch_up(&self, deadline: Deadline) -> bool {
        // The lock keeps `end` from stopping the thread between the check and the submission.
        let next_tick = self.next_tick.lock();
        let is_started =
            !self.is_ended() && self.worker.as_ref().is_some_and(|it| it.submit(WakeReason::Overdue).is_ok());
        drop(next_tick);
        let FirstPass { pending, ended } = &self.first_pass;
        let limit = Deadline::after(WAIT_MAX);
        let has_ended =
            is_started && ended.wait(deadline.earlier(limit), || pending.lock().is_none().then_some(())).is_some();
        // A long pass must not delay every run, but only one in each interval.
        if limit.left().is_none() {
            self.note_whole_pass();
        }
        has_ended
    }

    /// Runs the pass that [`catch_up`](Self::catch_up) waits for. It compacts on this thread, which has the normal priority.
    pub(super) fn run_overdue_pass(&self) {
        let report = &mut Default::default();
        // As in a periodic pass, the next one retries what has failed.
        let _ = self.run_cleanup(report).and(self.begin_erasure(Pass::Overdue, report)).and(self.compact_all());
        // Their own timer has not fired either.
        super::space::delete_preallocated(&self.registered());
        self.note_whole_pass();
    }

    /// Records that a pass has ended with its compaction. Only the first of a run touches the disk.
    pub(super) fn note_whole_pass(&self) {
        let mut pending = self.first_pass.pending.lock();
        if let Some(Pending { marker: last @ Some(_), .. }) = pending.take().filter(|_| !self.is_ended()) {
            self.replace_marker(last, Marker::now());
        }
        drop(pending);
        self.first_pass.ended.notify_all();
    }

    /// Stops changing the marker, because the broker may give up its directory.
    pub(crate) fn release_marker(&self) {
        self.first_pass.pending.lock().take();
        self.first_pass.ended.notify_all();
    }

    fn has_work(&self) -> bool {
        self.next_tick.lock().is_some()
    }

    /// A time in the future counts as old, so that a clock that was once ahead does not put housekeeping off.
    fn is_old(&self, marker: Marker) -> bool {
        Duration::from_millis(Marker::now().time.0.abs_diff(marker.time.0)) >= self.interval
    }

    /// Returns the marker that the directory has afterwards. It needs no fsync, because an older one only causes another pass.
    fn replace_marker(&self, old: Option<Marker>, new: Marker) -> Option<Marker> {
        let path = self.dir.join(new.name());
        let replaced = match old {
            Some(old) => self.fs.rename(&self.dir.join(old.name()), &path),
            None => self.fs.create(&path).map(drop),
        };
        replaced.map_or(old, |()| Some(new))
    }
}
