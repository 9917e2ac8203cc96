//! The header `hw-via`, which a copy of a record gets each time that it passes from one broker to another.
//!
//! Its value is three big-endian numbers of 8 bytes: the low half of the ID of the topic that the record was read from, a
//! hash that identifies the pipeline, and the offset at which it was read. The first two keep records from circling, and
//! the last translates the offsets of consumer groups.

use std::hash::Hasher;

use siphasher::sip::SipHasher13;

use crate::common::error::Result;
use crate::common::record::Header;
use crate::common::types::{Offset, TopicId};
use crate::connect::runtime::context::Context;

pub(super) const VIA_HEADER: &str = "hw-via";

/// A pipeline's way from one topic to its copy. An ID is zero if its broker has none, as before Kafka 2.8.
#[derive(Clone, Copy)]
pub(super) struct Hop {
    from: u64,
    pipeline: u64,
    to: u64,
}

impl Hop {
    pub(super) fn new(context: &Context, from: TopicId, to: TopicId) -> Result<Self> {
        let mut hasher = SipHasher13::new();
        hasher.write(&context.ownership.broker().registry().context().meta.cluster_id()?.to_be_bytes());
        hasher.write(context.pipeline().as_bytes());
        Ok(Self { from: from.0 as u64, pipeline: hasher.finish(), to: to.0 as u64 })
    }

    /// Returns the header's value for the record at `offset`.
    pub(super) fn value(self, offset: Offset) -> [u8; 24] {
        let mut value = [0; 24];
        value.as_chunks_mut().0.copy_from_slice(&[self.from, self.pipeline, offset].map(u64::to_be_bytes));
        value
    }

    /// Returns whether a record has come from the topic that it would go to, or has passed this pipeline before.
    pub(super) fn would_circle<'a>(self, headers: impl Iterator<Item = Header<'a>>) -> bool {
        headers.filter_map(decode).any(|[from, pipeline, _]| from != 0 && from == self.to || pipeline == self.pipeline)
    }

    /// Returns the offset of a record's original, if the record is a copy that has come this way.
    pub(super) fn original_offset<'a>(self, headers: impl Iterator<Item = Header<'a>>) -> Option<Offset> {
        headers.filter_map(decode).last().filter(|[from, ..]| *from == self.from).map(|[.., offset]| offset)
    }
}

fn decode(header: Header<'_>) -> Option<[u64; 3]> {
    match header.value.filter(|_| header.name == VIA_HEADER)?.as_chunks() {
        (&[from, pipeline, offset], []) => Some([from, pipeline, offset].map(u64::from_be_bytes)),
        _ => None,
    }
}

/// Returns the warning for the first record of `topic` that is left out.
pub(super) fn circle_warning(topic: &str) -> String {
    format!(
        "records of {topic} that have come from the topic they would be copied to, or have passed this pipeline before, \
         are left out; to copy them back, as after a restore, set `via_header` to false"
    )
}
