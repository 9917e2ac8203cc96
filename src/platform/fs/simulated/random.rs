//! A seeded generator (splitmix64): the same seed gives the same run.

/// A splitmix64 random number generator.
#[derive(Clone, Debug)]
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GAMMA);
        mix(self.0)
    }

    /// Returns a number in `0..end`. The modulo bias is negligible for the small ranges used here.
    pub(super) fn below(&mut self, end: u64) -> u64 {
        assert!(end > 0, "cannot draw from an empty range");
        self.next() % end
    }

    /// Returns true with a probability of `in_eight` / 8.
    pub(super) fn chance(&mut self, in_eight: u64) -> bool {
        self.below(8) < in_eight
    }
}

/// Applies the splitmix64 finalizer, which spreads each input bit over all 64 output bits.
pub(super) fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// The increment of the splitmix64 state.
pub(super) const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;
