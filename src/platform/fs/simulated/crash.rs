//! The unsynced changes that a power loss may discard, and the seeded choice of which ones survive.

use std::path::PathBuf;

use crate::platform::fs::simulated::inode::{FileId, PAGE_SECTORS};
use crate::platform::fs::simulated::random::Random;

/// An unsynced change. A crash may keep or lose each such change independently of the others.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Unsynced {
    /// A file or directory was created.
    Added {
        /// The path of the new entry.
        path: PathBuf,
    },
    /// A file was renamed.
    Renamed {
        /// The old name.
        from: PathBuf,
        /// The new name.
        to: PathBuf,
    },
    /// A file or directory was removed.
    Removed {
        /// The path of the removed entry.
        path: PathBuf,
    },
    /// The length of a file changed.
    Length {
        /// The file.
        path: PathBuf,
    },
    /// A 512-byte sector of a file changed.
    Sector {
        /// The file.
        path: PathBuf,
        /// The byte position at which the sector starts.
        position: u64,
    },
}

/// The internal form of an [`Unsynced`] change. In a list of items, directory changes come first, followed by file
/// changes in file ID order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Item {
    /// A directory change. The nth `Name` item in a list stands for the nth entry of `Tree::pending_names`.
    Name,
    Length(FileId),
    Sector(FileId, u32),
}

impl Item {
    pub(super) fn file(self) -> Option<FileId> {
        match self {
            Self::Name => None,
            Self::Length(file) | Self::Sector(file, _) => Some(file),
        }
    }
}

/// A strategy for choosing the dirty sectors of a file that survive a crash.
#[derive(Clone, Copy, Debug)]
enum Choice {
    None,
    All,
    /// Each sector survives independently, with probability `n / 8`, where `n` is the field.
    Coin(u64),
    /// Each page survives or is lost as a whole. It survives with probability `n / 8`, where `n` is the field.
    Pages(u64),
    /// The sectors before a random point survive, as if they had been written in order.
    Early,
    /// The sectors after a random point survive, as if they had been written in reverse order.
    Late,
    /// Only the first sector of each contiguous dirty range survives. This can persist the marker that declares a batch
    /// complete, without the batch's data.
    Heads,
    /// Each contiguous dirty range survives except for its first sector. This can persist a batch's data without the
    /// marker that declares the batch complete.
    AllButHeads,
}

/// Returns, for each item, whether it survives a crash with this seed. Seed 0 keeps none, and seed 1 keeps all.
pub(super) fn survivors(seed: u64, items: &[Item]) -> Vec<bool> {
    if seed < 2 {
        return vec![seed == 1; items.len()];
    }
    let mut random = Random::new(seed);
    let names_in_eight = match random.below(4) {
        0 => 0,
        1 => 8,
        _ => random.below(9),
    };
    let choice = match random.below(12) {
        0 => Choice::None,
        1 => Choice::All,
        2..6 => Choice::Coin(1 + random.below(7)),
        6 => Choice::Pages(1 + random.below(7)),
        7 => Choice::Early,
        8 => Choice::Late,
        9 | 10 => Choice::Heads,
        _ => Choice::AllButHeads,
    };
    let mut kept = Vec::with_capacity(items.len());
    for of_one in items.chunk_by(|one, next| one.file() == next.file()) {
        // The split point for `Early` and `Late`.
        let border = random.below(of_one.len() as u64 + 1);
        let mut of_page = (u32::MAX, false);
        let mut previous = None;
        for (index, item) in of_one.iter().enumerate() {
            kept.push(match (*item, choice) {
                (Item::Name, _) => random.chance(names_in_eight),
                (_, Choice::None) => false,
                (_, Choice::All) => true,
                (Item::Length(_), _) => random.chance(6),
                (_, Choice::Coin(in_eight)) => random.chance(in_eight),
                (_, Choice::Early) => (index as u64) < border,
                (_, Choice::Late) => index as u64 >= border,
                (Item::Sector(_, sector), Choice::Pages(in_eight)) => {
                    let page = sector / PAGE_SECTORS as u32;
                    if of_page.0 != page {
                        of_page = (page, random.chance(in_eight));
                    }
                    of_page.1
                }
                (Item::Sector(_, sector), Choice::Heads | Choice::AllButHeads) => {
                    let is_head = previous != Some(sector.wrapping_sub(1));
                    is_head == matches!(choice, Choice::Heads)
                }
            });
            previous = match item {
                Item::Sector(_, sector) => Some(*sector),
                _ => None,
            };
        }
    }
    // In a quarter of the crashes, flip the outcome of one item, to cover cases such as "all but one sector".
    if !kept.is_empty() && random.below(4) == 0 {
        let odd = random.below(kept.len() as u64) as usize;
        kept[odd] = !kept[odd];
    }
    kept
}
