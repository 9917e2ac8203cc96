//! Applies the Raft entry that alters a topic.
//!
//! The entry has the settings that its proposer has seen. A stored entry may come from a proposer that saw only some of them, and
//! must replay with the same verdict, so this decodes those views too.

use crate::common::config::topic_settings::{FIRST_RELEASE_COUNT, SETTINGS};
use crate::common::config::{CleanupPolicy, PAGE, TopicConfig};
use crate::common::error::Result;

/// The lowest `max.message.bytes` in a [rounded view](TopicConfig::rounded_view).
const ROUNDED_MESSAGE_BYTES_MIN: u32 = 1024;

impl TopicConfig {
    /// Applies a request to alter the topic from `seen` to `wanted`, and returns the new configuration. Returns `None`
    /// if the request is based on outdated settings. What the view `seen` lacks is kept.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`](crate::Error::InvalidConfig) if `wanted` conflicts with a setting that the view lacks.
    pub(crate) fn altered(&self, seen: &Self, wanted: &Self) -> Result<Option<Self>> {
        if self != seen && self.rounded_view() != *seen && self.client_view() != *seen {
            return Ok(None);
        }
        let mut after = wanted.clone();
        // A client's view has no notes of what is inherited.
        if seen.inherited.is_empty() && wanted.inherited.is_empty() {
            after.inherited.clone_from(&self.inherited);
        }
        let untouched = SETTINGS.iter().filter(|setting| !setting.differs(seen, wanted));
        untouched.for_each(|setting| setting.copy(self, &mut after));
        // The proposer of a rounded view has kept the rounded size, so this node must take it too.
        after.segment_bytes = wanted.segment_bytes;
        after.check().map(|()| Some(after))
    }

    /// Returns whether both configurations are equal, or differ only by the [rounding](Self::rounded_view) of `segment_bytes`.
    pub(crate) fn equals_after_rounding(&self, other: &Self) -> bool {
        let rounded = |config: &Self| Self { segment_bytes: config.rounded_view().segment_bytes, ..config.clone() };
        rounded(self) == rounded(other)
    }

    /// Returns the view of a node of release 0.1.0. It lacks the newer settings, and `segment_bytes` is rounded up to whole
    /// pages, and to at least four batches of `max_message_bytes`.
    fn rounded_view(&self) -> Self {
        let mut view = self.fields_only();
        SETTINGS[FIRST_RELEASE_COUNT..].iter().for_each(|setting| setting.reset(&mut view));
        view.max_message_bytes = self.max_message_bytes.max(ROUNDED_MESSAGE_BYTES_MIN);
        if self.cleanup_policy == CleanupPolicy::None {
            view.cleanup_policy = CleanupPolicy::Delete;
        }
        let least = self.segment_bytes.max((u64::from(self.max_message_bytes) + 64) * 4);
        view.segment_bytes = least.checked_next_multiple_of(PAGE).unwrap_or(least);
        view
    }

    /// Returns the view of an application that was connected to a cluster port, up to release 0.1.5.
    fn client_view(&self) -> Self {
        Self { age_from_append: false, ..self.fields_only() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_segment_size_does_not_match_current_settings() {
        let [old, now] = [1 << 20, 2 << 20].map(|segment_bytes| TopicConfig { segment_bytes, ..Default::default() });
        let applies = |seen: &TopicConfig| now.altered(seen, seen).expect("valid").is_some();
        assert_eq!([&old, &now, &now.rounded_view()].map(applies), [false, true, true]);
    }

    #[test]
    fn alteration_keeps_what_its_proposer_did_not_see() {
        let mut current = TopicConfig { age_from_append: true, ..TopicConfig::default() };
        for (name, value) in [("retention.ms", "-1"), ("min.insync.replicas", "2"), ("preallocate", "true")] {
            current.set(name, value).expect("valid");
        }
        for seen in [current.fields_only(), current.client_view(), current.rounded_view()] {
            let wanted = TopicConfig { partitions: 4, ..seen.clone() };
            let after = current.altered(&seen, &wanted).expect("valid").expect("not outdated");
            assert_eq!((after.partitions, after.overrides()), (4, current.overrides()));
        }
        let emptied = current.altered(&current, &TopicConfig::default()).expect("valid").expect("not outdated");
        assert_eq!(emptied.overrides(), []);
    }
}
