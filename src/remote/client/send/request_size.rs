//! The size of Produce requests, which falls after a timeout so that the next ones can succeed on a slow link.

use std::time::Duration;

use crate::platform::time::Deadline;

/// The size beyond which a request takes no further batches. It is below the 1 MiB of Kafka's `max.request.size`.
const BYTES_MAX: usize = 1_000_000;
/// The size after a timeout. It takes 4 s at 64 kbit/s.
const BYTES_MIN: usize = 32 << 10;
/// The size doubles after a full request has been answered within this time.
const QUICK: Duration = Duration::from_secs(1);
/// The lowest rate, in bytes per second, at which a batch that cannot be split any more still arrives.
const RATE_MIN: usize = 4000;

/// The limit that a timeout has caused, if it still applies.
#[derive(Debug, Default)]
pub(crate) struct RequestSize(Option<usize>);

/// A request in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    bytes: usize,
    quick_until: Deadline,
}

impl Sent {
    pub(crate) fn now(bytes: usize) -> Self {
        Self { bytes, quick_until: Deadline::after(QUICK) }
    }
}

impl RequestSize {
    /// Returns the size above which a batch is split before its first attempt.
    pub(crate) fn batch_max(&self) -> usize {
        self.0.unwrap_or(usize::MAX)
    }

    /// Returns the size up to which batches share a request, for a broker that accepts `limit` bytes. The margin is for headers,
    /// so that only a request with a single batch can be too large.
    pub(crate) fn shared_max(&self, limit: usize) -> usize {
        self.0.unwrap_or(BYTES_MAX).min(limit / 2)
    }

    /// Returns the time that a batch of `bytes` may need in addition to the timeout. A batch that the broker may have stored has
    /// to be sent again whole.
    pub(crate) fn extra_time(&self, bytes: usize) -> Duration {
        Duration::from_secs(if bytes > self.batch_max() { (bytes.next_power_of_two() / RATE_MIN) as u64 } else { 0 })
    }

    pub(crate) fn note_response(&mut self, sent: Sent) {
        if let Some(bytes) = self.0.filter(|bytes| sent.bytes > bytes / 4 && sent.quick_until.left().is_some()) {
            self.0 = Some(2 * bytes).filter(|bytes| *bytes < BYTES_MAX);
        }
    }

    pub(crate) fn note_timeout(&mut self, sent: Sent) {
        if sent.bytes > BYTES_MIN {
            self.0 = Some(BYTES_MIN);
        }
    }
}
