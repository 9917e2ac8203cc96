//! A summary of the keys in a table, which a sink can keep up to date without reading the table.

use std::hash::Hasher;
use std::ops::{Add, AddAssign, Sub};

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// The number of some rows and the sum of the hashes of their keys, or the difference between two such tallies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) rows: i64,
    checksum: u32,
}

impl Tally {
    pub(crate) const ZERO: Self = Self { rows: 0, checksum: 0 };

    /// Returns the tally of `count` times these rows.
    pub(crate) fn times(self, count: u32) -> Self {
        Self { rows: self.rows.wrapping_mul(count.into()), checksum: self.checksum.wrapping_mul(count) }
    }
}

impl Add for Tally {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { rows: self.rows.wrapping_add(other.rows), checksum: self.checksum.wrapping_add(other.checksum) }
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sub for Tally {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { rows: self.rows.wrapping_sub(other.rows), checksum: self.checksum.wrapping_sub(other.checksum) }
    }
}

/// The hash of one row's key. Tallies are stored, so it must not change.
#[derive(Default)]
pub(crate) struct KeyHasher(SipHasher13);

impl KeyHasher {
    /// Adds the next value, which must have the same bytes in an event and in the table.
    #[inline]
    pub(crate) fn push(&mut self, value: &[u8]) {
        self.0.write(value);
        self.0.write_u8(0xff);
    }

    /// Adds NULL as the next value.
    #[inline]
    pub(crate) fn push_null(&mut self) {
        self.0.write_u8(0xfe);
    }

    /// Returns the tally of the row.
    #[inline]
    pub(crate) fn finish(&self) -> Tally {
        Tally { rows: 1, checksum: self.0.finish() as u32 }
    }
}
