//! The topics that a sink cannot deliver at present, while it goes on with its others.

use std::time::Duration;

use crate::common::sorted::SortedMap;
use crate::common::types::TopicId;
use crate::connect::runtime::control::Control;
use crate::platform::time::Deadline;

/// The time between two attempts at a stalled topic. Each failure interrupts the other topics for a moment.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The reason for each stalled topic, and the time of its next attempt unless that has begun.
#[derive(Default)]
pub(in crate::connect) struct StalledTopics(SortedMap<TopicId, (String, Option<Deadline>)>);

impl StalledTopics {
    pub(in crate::connect) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether `topic` must not be read now.
    pub(in crate::connect) fn is_waiting(&self, topic: TopicId) -> bool {
        self.0.get(&topic).is_some_and(|(_, retry_at)| retry_at.is_some())
    }

    pub(in crate::connect) fn add(&mut self, topic: TopicId, reason: String, control: &Control) {
        self.0.insert(topic, (reason, Some(Deadline::after(RETRY_INTERVAL))));
        self.report(control);
    }

    /// Begins the attempts that are due. Returns whether there are any.
    pub(in crate::connect) fn retry_due(&mut self) -> bool {
        self.0.values_mut().filter_map(|(_, retry_at)| retry_at.take_if(|at| at.left().is_none())).count() > 0
    }

    /// Forgets the topics for which `is_gone` returns `true`.
    pub(in crate::connect) fn remove(&mut self, is_gone: impl Fn(TopicId) -> bool, control: &Control) {
        if self.0.extract_if(.., |topic, _| is_gone(*topic)).count() > 0 {
            self.report(control);
        }
    }

    /// Forgets the topics that are being tried again, if `has_succeeded` returns `true`.
    pub(in crate::connect) fn end_attempts(&mut self, has_succeeded: impl Fn(TopicId) -> bool, control: &Control) {
        if self.0.extract_if(.., |topic, (_, retry_at)| retry_at.is_none() && has_succeeded(*topic)).count() > 0 {
            self.report(control);
        }
    }

    fn report(&self, control: &Control) {
        control.set_problems("stalled", self.0.values().map(|(reason, _)| reason.clone()));
    }
}
