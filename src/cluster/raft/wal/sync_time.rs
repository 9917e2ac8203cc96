//! Measures how long this node's disk needs for an fsync of the WAL.

use std::time::Duration;

use crate::platform::sync::plain::Mutex;

/// The durations of the last three fsyncs, oldest first. No other lock is taken while this one is held.
#[derive(Debug, Default)]
pub(super) struct SyncTime(Mutex<[Duration; 3]>);

impl SyncTime {
    pub(super) fn record(&self, time: Duration) {
        let mut times = self.0.lock();
        *times = [times[1], times[2], time];
    }

    /// Returns the median, so that a single stall does not make the disk look slow for as long as it stays idle.
    pub(super) fn usual(&self) -> Duration {
        let [oldest, middle, newest] = *self.0.lock();
        newest.clamp(oldest.min(middle), oldest.max(middle))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_time_follows_the_disk_and_ignores_one_stall() {
        let time = SyncTime::default();
        let usual = [1, 1, 5000, 1, 1, 300, 400, 350, 2, 2].map(|millis| {
            time.record(Duration::from_millis(millis));
            time.usual().as_millis()
        });
        assert_eq!(usual, [0, 1, 1, 1, 1, 1, 300, 350, 350, 2]);
    }
}
