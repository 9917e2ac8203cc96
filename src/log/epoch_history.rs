//! The leader epochs of the batches that one reader has taken from another broker.
//!
//! After an unclean election or a restore, a log can have other records at offsets that a reader has passed. The reader
//! therefore sends the epoch of its position with each fetch and commit, and the broker tells where that epoch ends in its
//! own log (KIP-320).

use crate::common::types::{LeaderEpoch, Offset};
use crate::platform::sync::plain::Mutex;

/// The most epochs that are remembered. Older ones matter only if a log loses all the later ones.
const EPOCHS_MAX: usize = 64;

/// The broker's answer to a position that is not in its log: the newest epoch that it has up to the reader's, and its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Divergence {
    pub(crate) epoch: LeaderEpoch,
    pub(crate) end: Offset,
}

/// Each epoch with the first offset at which the reader has met it, in the order of the offsets. No other lock is taken
/// while this one is held.
#[derive(Debug, Default)]
pub(crate) struct EpochHistory(Mutex<Vec<(LeaderEpoch, Offset)>>);

impl EpochHistory {
    /// Forgets everything, and notes that the reader is at `position`, whose epoch may be known.
    pub(crate) fn restart(&self, position: Offset, epoch: Option<LeaderEpoch>) {
        *self.0.lock() = epoch.map(|epoch| (epoch, position)).into_iter().collect();
    }

    /// Notes that the reader has taken a batch that starts at `base`. A negative epoch is unknown.
    pub(crate) fn add(&self, epoch: LeaderEpoch, base: Offset) {
        let mut epochs = self.0.lock();
        while epochs.pop_if(|(_, from)| *from >= base).is_some() {}
        if epochs.last().is_none_or(|(last, _)| *last != epoch) {
            let excess = epochs.len().saturating_sub(EPOCHS_MAX - 1);
            epochs.drain(..excess);
            epochs.push((epoch, base));
        }
    }

    /// Returns the epoch that belongs to `position`, which is that of the record before it.
    pub(crate) fn epoch_at(&self, position: Offset) -> Option<LeaderEpoch> {
        let epochs = self.0.lock();
        let found = epochs.iter().rfind(|(_, from)| *from < position);
        let found = found.or_else(|| epochs.first().filter(|(_, from)| *from == position));
        found.map(|(epoch, _)| *epoch).filter(|epoch| *epoch >= 0)
    }

    /// Returns the offset up to which the reader's records are those of the broker. The common epoch may end earlier for
    /// the reader than for the broker.
    pub(crate) fn common_end(&self, divergence: Divergence) -> Offset {
        let epochs = self.0.lock();
        let later = epochs.iter().find(|(epoch, _)| *epoch > divergence.epoch);
        later.map_or(divergence.end, |(_, from)| divergence.end.min(*from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cases of KIP-101 and KIP-279.
    #[test]
    fn common_end_is_the_lower_end_of_the_common_epoch() {
        let history = EpochHistory::default();
        [(3, 0), (3, 50), (5, 100), (5, 110)].into_iter().for_each(|(epoch, base)| history.add(epoch, base));
        assert_eq!([0, 100, 101, 120].map(|position| history.epoch_at(position)), [3, 3, 5, 5].map(Some));
        let common_end = |epoch, end| history.common_end(Divergence { epoch, end });
        assert_eq!([common_end(5, 110), common_end(3, 50), common_end(4, 150)], [110, 50, 100]);
        history.add(6, 50);
        assert_eq!([50, 120].map(|position| history.epoch_at(position)), [Some(3), Some(6)]);
        history.restart(70, None);
        assert_eq!(history.epoch_at(120), None);
    }
}
