//! Waiters that share one target of the wake timer, which keeps only the earliest deadline of each target.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::common::types::Timestamp;
use crate::platform::time::Clock;
use crate::platform::timer::Timed;

#[test]
fn registry_keeps_a_later_wake_time_when_an_earlier_one_fires() {
    let clock = Clock::manual(Timestamp(0));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().unwrap();
    let (registry, seconds) = (broker.registry(), Duration::from_secs);
    for delay in [13, 10] {
        registry.wake_after(seconds(delay));
    }
    clock.advance(seconds(10));
    assert_eq!(Arc::clone(registry).fire(), Some(seconds(13)));
    clock.advance(seconds(3));
    assert_eq!(Arc::clone(registry).fire(), None);
}
