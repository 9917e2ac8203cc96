//! The time according to the members' clocks, so that one wrong clock does not make data expire early.
//!
//! - CLOCK-1: nothing is deleted for its age until the clocks of a majority of the members say that it is old enough.
//! - CLOCK-2: a node whose clock differs from one on which a majority agrees uses theirs for the entries that it proposes.
//!   A shard's logical clock never goes back, so one entry from the future would otherwise expire its producers.
//! - CLOCK-3: such a node also [corrects](crate::time::Clock::correct) its broker's clock, so its producers stamp no time that
//!   retention has passed. It never goes back before the last metadata entry, because the majority may have booted with an
//!   old time.
//! - CLOCK-4: a starting node compares its clock before it opens a topic for the application. Without a quorum it cannot, and
//!   later refuses the records that it has stamped wrongly meanwhile. The delay of a job counts from that timestamp.
//!
//! The members report their clocks in each [check](crate::cluster::tasks::isr_monitor). Between checks the monotonic clock
//! counts.

use std::time::Duration;

use tokio::time::Instant;

use crate::common::types::Timestamp;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::CLOCK_TOLERANCE_MS;

/// The clocks at the last checks. The lock guards only this state.
#[derive(Debug, Default)]
pub(crate) struct MajorityClock(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    own: Option<Reading>,
    /// The latest time that a majority has reached.
    reached: Option<Reading>,
    /// The last time on which a majority has agreed.
    agreed: Option<Reading>,
    /// Whether a majority has responded to the last check, and has not agreed.
    is_disputed: bool,
    /// The time of the first comparison, if that has changed the broker's clock.
    first_corrected_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    time: Timestamp,
    taken_at: Instant,
}

impl Reading {
    fn of(time: Timestamp) -> Self {
        Self { time, taken_at: Instant::now() }
    }

    /// Returns what the clock shows by now, or `own` if that agrees with it.
    fn or(self, own: Timestamp) -> Timestamp {
        let now = Timestamp(self.time.0.saturating_add(self.taken_at.elapsed().as_millis() as i64));
        if agree(now, own) { own } else { now }
    }
}

fn agree(one: Timestamp, other: Timestamp) -> bool {
    one.0.abs_diff(other.0) <= CLOCK_TOLERANCE_MS
}

impl MajorityClock {
    /// Records a check of a cluster with this many `members`. `times` has the clocks of those that have responded.
    /// Returns the time on which a majority agrees, if one does.
    pub(crate) fn record(&self, own: Timestamp, mut times: Vec<Timestamp>, members: usize) -> Option<Timestamp> {
        times.sort_unstable();
        let mut state = self.0.lock();
        state.own = Some(Reading::of(own));
        state.is_disputed = false;
        state.reached = Some(Reading::of(*times.iter().nth_back(members / 2)?));
        let majority = times.windows(members / 2 + 1).find(|majority| agree(majority[0], majority[members / 2]));
        let agreed = majority.map(|majority| majority[members / 4]);
        state.is_disputed = agreed.is_none();
        state.agreed = agreed.map(Reading::of).or(state.agreed);
        agreed
    }

    /// Returns whether a majority has responded to a check.
    pub(crate) fn is_compared(&self) -> bool {
        self.0.lock().reached.is_some()
    }

    /// Records the broker's time before and after the first comparison.
    pub(crate) fn record_first_correction(&self, before: Timestamp, after: Timestamp) {
        self.0.lock().first_corrected_at = (!agree(before, after)).then(Instant::now);
    }

    pub(crate) fn first_corrected_at(&self) -> Option<Instant> {
        self.0.lock().first_corrected_at
    }

    /// Returns whether this node's clock, which shows `own`, has jumped since the last check. Only the first call says so.
    pub(crate) fn take_jump(&self, own: Timestamp) -> bool {
        let mut state = self.0.lock();
        let has_jumped = state.own.is_some_and(|last| last.or(own) != own);
        state.own = if has_jumped { Some(Reading::of(own)) } else { state.own };
        has_jumped
    }

    /// Returns the time against which to measure the age of data, or `None` until a majority has responded (CLOCK-1).
    pub(crate) fn deletion_time(&self, own: Timestamp) -> Option<Timestamp> {
        self.0.lock().reached.map(|reached| reached.or(own))
    }

    /// Returns the time for a new entry (CLOCK-2).
    pub(crate) fn entry_time(&self, own: Timestamp) -> Timestamp {
        self.0.lock().agreed.map_or(own, |agreed| agreed.or(own))
    }

    /// Describes what is wrong with the clock of this node, which is called `name`.
    pub(crate) fn warning(&self, name: &str) -> Option<String> {
        let state = self.0.lock();
        if state.is_disputed {
            return Some(
                "no majority of the nodes' clocks agrees within 30 s, so retention may be late; synchronise them"
                    .into(),
            );
        }
        let own = state.own?.time;
        let agreed = Some(state.agreed?).filter(|agreed| agreed.taken_at.elapsed() < Duration::from_secs(10))?.or(own);
        let side = if own > agreed { "ahead of" } else { "behind" };
        let by = roughly(own.0.abs_diff(agreed.0));
        (own != agreed)
            .then(|| format!("the clock of node {name} is about {by} {side} the other nodes; synchronise it"))
    }
}

/// Returns the time to assume until the first check, if the clock shows `own` and the last metadata entry has the time
/// `last_entry`. Only a clock that was reset is replaced, because the log can have entries from the future.
pub(crate) fn time_at_start(own: Timestamp, last_entry: Timestamp) -> Timestamp {
    const YEAR_MS: i64 = 365 * 86_400_000;
    if own.0 < last_entry.0.saturating_sub(YEAR_MS) { last_entry } else { own }
}

/// Returns the time to which to correct a clock that shows `own` (CLOCK-3).
pub(crate) fn corrected_time(own: Timestamp, agreed: Timestamp, last_entry: Timestamp) -> Timestamp {
    if agreed < last_entry && !agree(agreed, last_entry) { own.max(agreed) } else { agreed }
}

/// Formats milliseconds so coarsely that the text stays the same from check to check.
fn roughly(millis: u64) -> String {
    const UNITS: [(u64, &str); 3] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min")];
    let (unit, name) = UNITS.into_iter().find(|(unit, _)| millis >= unit / 4 * 3).unwrap_or(UNITS[2]);
    format!("{} {name}", millis.saturating_add(unit / 2) / unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;

    fn clock(own: i64, others: &[i64], members: usize) -> MajorityClock {
        let clock = MajorityClock::default();
        clock.record(Timestamp(own), others.iter().chain([&own]).map(|time| Timestamp(*time)).collect(), members);
        clock
    }

    #[test]
    fn clock_is_not_corrected_to_a_time_before_the_last_entry() {
        let [reset, old, right, ahead] = [0, 970, 1000, 1030].map(|days| Timestamp(days * DAY));
        assert_eq!([old, ahead].map(|own| corrected_time(own, right, right)), [right; 2]);
        assert_eq!(corrected_time(right, old, right), right);
        assert_eq!([time_at_start(reset, right), time_at_start(right, ahead)], [right; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_clock_decides_nothing() {
        let (right, ahead, behind) = (Timestamp(100 * DAY), Timestamp(130 * DAY), Timestamp(70 * DAY));
        for own in [ahead, behind] {
            let wrong = clock(own.0, &[right.0; 2], 3);
            assert_eq!((wrong.deletion_time(own), wrong.entry_time(own)), (Some(right), right));
            assert!(wrong.warning("a").expect("it is skewed").contains("node a is about 30 d"));
            assert_eq!(clock(right.0, &[right.0, own.0], 3).warning("b"), None);
        }
        // With a node down, nobody can tell which of the two is right.
        assert_eq!(clock(ahead.0, &[right.0], 3).deletion_time(ahead), Some(right));
        assert!(clock(right.0, &[ahead.0], 3).warning("a").expect("disputed").starts_with("no majority"));
        assert_eq!(clock(ahead.0, &[], 3).deletion_time(ahead), None);
        assert_eq!(clock(ahead.0, &[], 1).deletion_time(ahead), Some(ahead));

        let jumped = clock(right.0, &[right.0; 2], 3);
        assert_eq!(jumped.deletion_time(ahead), Some(right));
        assert_eq!([right, ahead, ahead].map(|own| jumped.take_jump(own)), [false, true, false]);
    }
}
