//! Counts the deaths of a queue's jobs for [`Alert::JobsDied`], which is raised at most once a minute.

use std::time::Duration;

use crate::alert::Alert;
use crate::platform::sync::plain::Mutex;
use crate::queue::store::failure::Reason;

const ALERT_INTERVAL: Duration = Duration::from_secs(60);

/// The deaths that no alert has reported. No other lock is taken while its lock is held.
#[derive(Default)]
pub(crate) struct DeathAlerts(Mutex<Unreported>);

#[derive(Default)]
struct Unreported {
    count: u64,
    last_reason: Option<Reason>,
    /// The uptime before which no alert is due.
    quiet_until: Duration,
}

impl DeathAlerts {
    pub(super) fn note_death(&self, reason: Reason) {
        let mut unreported = self.0.lock();
        unreported.count += 1;
        unreported.last_reason = Some(reason);
    }

    /// Returns the uptime at which the next alert is due, if there is a death to report.
    pub(super) fn next_due(&self) -> Option<Duration> {
        let unreported = self.0.lock();
        unreported.last_reason.map(|_| unreported.quiet_until)
    }

    /// Returns the alert for the unreported deaths, if that is due at the uptime `now`.
    pub(super) fn take_due(&self, queue: &str, now: Duration) -> Option<Alert> {
        let mut unreported = self.0.lock();
        let reason = unreported.last_reason.filter(|_| unreported.quiet_until <= now)?;
        let count = unreported.count;
        *unreported = Unreported { quiet_until: now.saturating_add(ALERT_INTERVAL), ..Unreported::default() };
        Some(Alert::JobsDied { queue: queue.into(), count, last_reason: reason.as_str() })
    }
}
