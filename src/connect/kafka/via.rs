//! The header `hw-via`, which a copy of a record gets each time that it passes from one broker to another.
//!
//! Its value is three big-endian numbers of 8 bytes: the low half of the ID of the topic that the record was read from, a
//! hash that identifies the pipeline, and the offset at which it was read. The first two keep records from circling, and
//! the last translates the offsets of consumer groups.
//!
//! Applications pass headers on to the records that they make of a copy. So each copy also gets a *seal*, a header of the same
//! name with 12 bytes: the low half of the ID of the topic that it goes to, and the CRC-32 of its key and value. It counts only
//! directly before the last of the others, because earlier releases pass it on and add none. Nor does a source with transforms.

use std::hash::Hasher;

use siphasher::sip::SipHasher13;

use crate::common::error::Result;
use crate::common::record::{Header, Record, RecordView};
use crate::common::types::{Offset, TopicId};
use crate::connect::runtime::context::Context;

const VIA_HEADER: &str = "hw-via";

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

    /// Returns the seal of a copy with this key and value.
    pub(super) fn seal(self, key: Option<&[u8]>, value: Option<&[u8]>) -> [u8; 12] {
        let mut seal = [0; 12];
        seal[..8].copy_from_slice(&self.to.to_be_bytes());
        seal[8..].copy_from_slice(&checksum(key, value));
        seal
    }

    /// Decides what the record that was `read` is.
    pub(super) fn judge(self, read: &RecordView<'_>) -> Kind {
        let last_two =
            read.headers().filter(|it| it.name == VIA_HEADER).fold([None; 2], |[_, last], it| [last, Some(it)]);
        let seal = last_two[0].and_then(decode_seal);
        if seal.is_some_and(|(_, crc)| crc != checksum(read.key, read.value)) {
            return Kind::Original;
        }
        // Otherwise an application or another mirror has moved it to this topic, unchanged.
        let is_direct = seal.is_none_or(|(to, _)| to == self.from);
        let circles = |[from, pipeline, _]: [u64; 3]| {
            from != 0 && from == self.to || pipeline == self.pipeline && (is_direct || from == self.from)
        };
        match read.headers().filter_map(decode).any(circles) {
            true => Kind::Circling,
            false if is_direct => Kind::Copy,
            false => Kind::Original,
        }
    }

    /// Returns the offset of a record's original, if the record is a copy that has come this way.
    pub(super) fn original_offset<'a>(self, headers: impl Iterator<Item = Header<'a>>) -> Option<Offset> {
        headers.filter_map(decode).last().filter(|[from, ..]| *from == self.from).map(|[.., offset]| offset)
    }
}

/// What a record is to a pipeline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Its headers `hw-via` are inherited.
    Original,
    /// Its headers `hw-via`, if any, tell the way that it has come.
    Copy,
    /// It has come from the topic that it would go to, or has passed this pipeline before.
    Circling,
}

impl Kind {
    /// Replaces the old seal and the inherited headers of a copy with this hop's `seal` and `via`.
    pub(super) fn stamp<'a>(self, copy: &mut Record<'a>, seal: Option<&'a [u8; 12]>, via: &'a [u8; 24]) {
        copy.headers.retain(|it| decode_seal(*it).is_none() && (self == Self::Copy || decode(*it).is_none()));
        let values = seal.map(|seal| &seal[..]).into_iter().chain([&via[..]]);
        copy.headers.extend(values.map(|value| Header { name: VIA_HEADER, value: Some(value) }));
    }
}

fn checksum(key: Option<&[u8]>, value: Option<&[u8]>) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    for part in [key, value] {
        hasher.update(&part.map_or(u64::MAX, |part| part.len() as u64).to_be_bytes());
        hasher.update(part.unwrap_or_default());
    }
    hasher.finalize().to_be_bytes()
}

fn decode_seal(header: Header<'_>) -> Option<(u64, [u8; 4])> {
    let (to, crc) = header.value.filter(|_| header.name == VIA_HEADER)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*to), crc.try_into().ok()?))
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
