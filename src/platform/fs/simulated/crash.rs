//! The unsynced changes that a power loss may discard, and the seeded choice of which ones survive.

use std::path::PathBuf;

use crate::platform::fs::simulated::inode::{FileId, PAGE_SECTORS};
use crate::platform::fs::simulated::random::Random;

/// A file system change that has not been fsynced. A simulated crash may keep or lose each such change independently of
/// the others.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Unsynced {
    /// A file or directory was created.
    Added {
        /// The path of the created file or directory.
        path: PathBuf,
    },
    /// A file was renamed.
    Renamed {
        /// The file's path before the rename.
        from: PathBuf,
        /// The file's path after the rename.
        to: PathBuf,
    },
    /// A file or directory was removed.
    Removed {
        /// The path of the removed file or directory.
        path: PathBuf,
    },
    /// The length of a file changed.
    Length {
        /// The file whose length changed.
        path: PathBuf,
    },
    /// A 512-byte sector of a file changed.
    Sector {
        /// The file that contains the changed sector.
        path: PathBuf,
        /// The byte position at which the sector starts.
        position: u64,
    },
}

/// The internal form of an [`Unsynced`] change. In a list of items, directory changes come first, followed by file
/// changes in file ID order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Item {
    /// An unsynced create, rename or remove. It carries no details: the nth `Name` in a list of changes stands for the
    /// nth entry of `Tree::pending_names`.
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
    /// Each unsynced sector survives the crash independently, with probability `n / 8`, where `n` is this variant's
    /// value.
    Coin(u64),
    /// Each 4 KiB page of unsynced data survives the crash or is lost as a whole. It survives with probability `n / 8`,
    /// where `n` is this variant's value.
    Pages(u64),
    /// A file's unsynced sectors before a random point survive the crash, as if the disk had written them in order.
    Early,
    /// A file's unsynced sectors after a random point survive the crash, as if the disk had written them in reverse
    /// order.
    Late,
    /// Only the first sector of each contiguous unsynced range survives the crash. This can persist the word that marks
    /// a record batch in a log segment as complete, without the batch's data.
    Heads,
    /// Each contiguous unsynced range survives the crash, except for its first sector. This can persist a record
    /// batch's data without the word that marks the batch as complete.
    AllButHeads,
}

/// Returns, for each unsynced change in `items`, whether it survives a simulated crash with this seed. Seed 0 keeps
/// none, and seed 1 keeps all.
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
