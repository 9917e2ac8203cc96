//! The steps that the async sends of all producers share: waiting for the quota, and copying records for another thread.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use crate::broker::auth::quota::Meter;
use crate::broker::topic::handle::Topic;
use crate::common::config::OnThrottle;
use crate::common::error::Result;
use crate::common::record::{OwnedRecord, Record};
use crate::common::types::{PartitionId, Timestamp};
use crate::ring::Waiting;

/// Waits until the quota of a producer to `topic` admits more records. Does not wait if `on_throttle` is `Refuse`.
///
/// # Errors
/// [`Error::NoQuota`](crate::Error::NoQuota), or the error of a topic that is closed or deleted during the wait.
pub(super) async fn until_unthrottled(topic: &Topic, meter: &mut Meter, on_throttle: OnThrottle) -> Result<()> {
    if !meter.limiter().is_on() || on_throttle == OnThrottle::Refuse || meter.throttle_time()?.is_zero() {
        return Ok(());
    }
    let limiter = Arc::clone(meter.limiter());
    let mut waiting = Waiting::new(limiter.wakeup());
    poll_fn(|cx| {
        waiting.arm(cx.waker());
        let left = meter.throttle_time()?;
        if left.is_zero() {
            return Poll::Ready(Ok(()));
        }
        topic.check_open()?;
        // Without a timer, the next notification wakes the task instead.
        topic.context().wake_timer.after(left, &limiter);
        Poll::Pending
    })
    .await
}

/// A copy of a record that a thread of the blocking pool can send after the caller's borrow has ended.
pub(super) struct DetachedRecord {
    record: OwnedRecord,
    timestamp: Option<Timestamp>,
    partition: Option<PartitionId>,
}

impl DetachedRecord {
    pub(super) fn new(record: &Record<'_>) -> Self {
        let Record { key, value, ref headers, timestamp, partition } = *record;
        let copy = |bytes: Option<&[u8]>| bytes.map(<[u8]>::to_vec);
        let headers = headers.iter().map(|header| (header.name.to_owned(), copy(header.value))).collect();
        let record = OwnedRecord { key: copy(key), value: copy(value), headers, timestamp: Timestamp::default() };
        Self { record, timestamp, partition }
    }

    pub(super) fn as_record(&self) -> Record<'_> {
        Record { timestamp: self.timestamp, partition: self.partition, ..self.record.as_record() }
    }
}
