//! Counts records and latencies within a measurement window that all clients of a cell share.

use std::time::{Duration, Instant};

/// The time interval in which results are counted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    from: Instant,
    to: Instant,
}

impl Window {
    /// Creates a window that opens after `warm_up` and lasts for `time`.
    pub(crate) fn new(warm_up: Duration, time: Duration) -> Self {
        let from = Instant::now() + warm_up;
        Self { from, to: from + time }
    }
}

/// Counter of the records that one client gets acked or receives within the window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Meter {
    window: Window,
    pub(crate) records: u64,
}

impl Meter {
    pub(crate) fn new(window: Window) -> Self {
        Self { window, records: 0 }
    }

    /// Counts `records` if the window is open. Returns false once the window has closed.
    pub(crate) fn add(&mut self, records: u64) -> bool {
        let now = Instant::now();
        if now >= self.window.from && now < self.window.to {
            self.records += records;
        }
        now < self.window.to
    }
}

/// The latencies of the requests made within the window.
#[derive(Debug)]
pub(crate) struct Stopwatch {
    window: Window,
    times: Vec<Duration>,
}

impl Stopwatch {
    pub(crate) fn new(window: Window) -> Self {
        Self { window, times: Vec::new() }
    }

    /// Records the latency of a request that started at `since` and has just completed. Returns false once the window
    /// has closed.
    pub(crate) fn note(&mut self, since: Instant) -> bool {
        let now = Instant::now();
        if since >= self.window.from && now < self.window.to {
            self.times.push(now - since);
        }
        now < self.window.to
    }

    /// Returns the latency in seconds at the quantile `share`, or `None` if there are no samples.
    pub(crate) fn quantile(&mut self, share: f64) -> Option<f64> {
        self.times.sort_unstable();
        let rank = (share * self.times.len() as f64).ceil() as usize;
        self.times.get(rank.saturating_sub(1)).map(Duration::as_secs_f64)
    }
}
