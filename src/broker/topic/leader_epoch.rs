//! The leader epoch of a standalone broker, which all its partitions share (format rule F-41).
//!
//! Consumers can read records before they are fsynced. After a power loss or the restore of a backup, new records may
//! therefore get offsets that a consumer has already passed. A Kafka consumer notices that only if the leader epoch has
//! risen, so it rises whenever a broker that has served Kafka clients is opened again.
//!
//! A counter alone would repeat itself after a restore, and clients ignore metadata with an epoch below one that they
//! have seen. The epoch is therefore at least the time in seconds. The counter covers a clock that goes back.

use std::path::Path;

use crate::common::types::{LeaderEpoch, Timestamp};
use crate::platform::fs::Fs;

/// The name prefix of the empty file that records the last epoch. Renaming it needs no free space.
pub(crate) const EPOCH_MARKER: &str = "leader-epoch-";
/// The time from which seconds are counted: 2025-01-01 UTC.
const ORIGIN_SECONDS: i64 = 1_735_689_600;
/// The highest epoch that the clock can cause, so that a wrong clock cannot use up all epochs.
const CLOCK_EPOCH_MAX: i64 = 1 << 30;

/// Returns a new epoch for the data directory `dir`, and records it. The caller must fsync `dir`.
///
/// I/O errors are ignored, because the broker must open on a full disk. The clock alone then keeps the epoch rising.
pub(super) fn advance(fs: &dyn Fs, dir: &Path, now: Timestamp) -> LeaderEpoch {
    let names = fs.list(dir).unwrap_or_default();
    let last = names
        .iter()
        .filter_map(|name| Some((name.strip_prefix(EPOCH_MARKER)?.parse::<LeaderEpoch>().ok()?, name)))
        .max();
    let by_clock = (now.0 / 1000 - ORIGIN_SECONDS).clamp(1, CLOCK_EPOCH_MAX) as LeaderEpoch;
    let epoch = last.map_or(by_clock, |(last, _)| by_clock.max(last.saturating_add(1)));
    let marker = dir.join(format!("{EPOCH_MARKER}{epoch}"));
    let _ = match last {
        Some((_, name)) => fs.rename(&dir.join(name), &marker),
        None => fs.create(&marker).map(drop),
    };
    epoch
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::Simulated;

    #[test]
    fn epoch_follows_clock_and_rises_if_clock_does_not() {
        let (fs, dir) = (Simulated::memory(), Path::new("/data"));
        fs.create_dir(dir).unwrap();
        let seconds = [0, 1_735_689_700, 1_735_689_700, 5, 1 << 40, 1 << 40];
        let epochs = seconds.map(|seconds| advance(&fs, dir, Timestamp(seconds * 1000)));
        assert_eq!(epochs, [1, 100, 101, 102, 1_073_741_824, 1_073_741_825]);
        assert_eq!(fs.list(dir).unwrap(), ["leader-epoch-1073741825"]); // F-41
    }
}
