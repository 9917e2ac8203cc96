//! A seeded random number generator (splitmix64). A seed gives the same sequence on every machine.

use std::io::Write;

/// Prints a seed past the test harness, whose captured output is lost if a test hangs and is killed.
#[allow(dead_code, reason = "only tests that choose a new seed in each run need it")]
pub(crate) fn show_seed(line: &str) {
    writeln!(std::io::stderr(), "\n{line}").expect("cannot write to standard error");
}

/// The generator's state.
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let x = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    /// Returns a number in `0..end`. The modulo bias is negligible for the small ranges used here.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        assert!(end > 0, "the range must not be empty");
        self.next() % end
    }

    /// Returns an index in `0..end`.
    pub(crate) fn index(&mut self, end: usize) -> usize {
        self.below(end as u64) as usize
    }

    /// Returns true with probability 1/`n`.
    pub(crate) fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Returns a random element of `from`.
    pub(crate) fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.index(from.len())]
    }
}
