//! The size of a file that a target is expected to take.

/// A limit that falls when the target refuses a file, and rises again, ever more slowly, while it takes them.
#[derive(Clone, Copy, Debug)]
pub(super) struct SizeLimit {
    pub(super) bytes: u64,
    /// The number of files after which the limit doubles, and how many of them were taken.
    patience: u32,
    taken: u32,
    has_risen: bool,
}

impl SizeLimit {
    pub(super) const NONE: Self = Self { bytes: u64::MAX, patience: 2, taken: 0, has_risen: false };

    pub(super) fn refused(&mut self, file_bytes: u64) {
        let patience = self.patience.saturating_mul(if self.has_risen { 8 } else { 1 });
        *self = Self { bytes: self.bytes.min(file_bytes / 2).max(1), patience, ..Self::NONE };
    }

    pub(super) fn accepted(&mut self) {
        self.taken += 1;
        if self.taken >= self.patience {
            *self = match self.bytes.checked_mul(2) {
                Some(bytes) => Self { bytes, taken: 0, has_risen: true, ..*self },
                None => Self::NONE,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_recovers_from_a_brief_refusal_and_seldom_tests_a_lasting_one() {
        let mut limit = SizeLimit::NONE;
        (0..30).for_each(|_| limit.refused(limit.bytes.min(1 << 26)));
        (0..52).for_each(|_| limit.accepted());
        assert_eq!(limit.bytes, 1 << 26);
        let mut refusals = 0;
        for _ in 0..10_000 {
            let bytes = limit.bytes.min(1 << 26);
            refusals += u32::from(bytes > 1 << 25);
            if bytes > 1 << 25 { limit.refused(bytes) } else { limit.accepted() }
        }
        assert_eq!(refusals, 5);
    }
}
