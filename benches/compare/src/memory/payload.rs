//! The value types that the in-memory workloads send.

use std::sync::Arc;

use crate::harness::Result;
use crate::memory::peers;

/// A value that carries a number, which the reader sums to prove that it received the value.
///
/// The adapter traits among the bounds let a peer use calls that exist only for `Copy` types.
pub(crate) trait Payload: Clone + Send + Sync + Unpin + 'static + peers::CopiesInto + OwnPayload {
    /// The result of [`sum`](Payload::sum) for the value with number 1.
    const WEIGHT: u64;

    fn of(number: u64) -> Self;

    /// Returns `number * WEIGHT`. Reads the whole value, so that no peer gets credit for untouched bytes.
    fn sum(&self) -> u64;
}

#[cfg(feature = "memory")]
pub(crate) use crate::memory::headwater::SendsAll as OwnPayload;

/// Placeholder for the bound of Headwater's adapter when the `memory` feature is off.
#[cfg(not(feature = "memory"))]
pub(crate) trait OwnPayload {}
#[cfg(not(feature = "memory"))]
impl<T> OwnPayload for T {}

/// A cache line of plain data.
pub(crate) type Line = [u64; 8];
/// A kilobyte on the heap. Only the pointer passes through the ring.
pub(crate) type Page = Arc<[u8; 1024]>;

impl Payload for u64 {
    const WEIGHT: u64 = 1;

    #[inline]
    fn of(number: u64) -> Self {
        number
    }

    #[inline]
    fn sum(&self) -> u64 {
        *self
    }
}

impl Payload for Line {
    const WEIGHT: u64 = 8;

    #[inline]
    fn of(number: u64) -> Self {
        [number; 8]
    }

    #[inline]
    fn sum(&self) -> u64 {
        self.iter().fold(0, |sum, word| sum.wrapping_add(*word))
    }
}

impl Payload for Page {
    const WEIGHT: u64 = 1;

    #[inline]
    fn of(number: u64) -> Self {
        let mut bytes = [0; 1024];
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        Arc::new(bytes)
    }

    #[inline]
    fn sum(&self) -> u64 {
        self.as_chunks::<8>().0.iter().fold(0, |sum, word| sum.wrapping_add(u64::from_le_bytes(*word)))
    }
}

/// The payload type that a cell uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PayloadKind {
    Word,
    Line,
    Page,
}

impl PayloadKind {
    const ALL: [PayloadKind; 3] = [PayloadKind::Word, PayloadKind::Line, PayloadKind::Page];

    /// Returns the name used on a child's command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            PayloadKind::Word => "word",
            PayloadKind::Line => "line",
            PayloadKind::Page => "page",
        }
    }

    /// Returns the name used in the tables.
    pub(crate) fn title(self) -> &'static str {
        match self {
            PayloadKind::Word => "u64",
            PayloadKind::Line => "64 B",
            PayloadKind::Page => "Arc of 1 KiB",
        }
    }

    pub(crate) fn parse(name: &str) -> Result<Self> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.name() == name)
            .ok_or_else(|| format!("unknown payload `{name}`; choose word, line or page").into())
    }
}

#[cfg(test)]
mod tests {
    use super::{Line, Page, Payload};

    #[test]
    fn payload_sum_equals_number_times_weight() {
        fn check<T: Payload>() {
            for number in [0, 1, 7 << 40 | 12_345, u64::MAX] {
                assert_eq!(T::of(number).sum(), number.wrapping_mul(T::WEIGHT), "number {number}");
            }
        }
        check::<u64>();
        check::<Line>();
        check::<Page>();
    }
}
