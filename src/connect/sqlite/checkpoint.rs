//! The checkpoint of a SQLite source.
//!
//! Version 1 has the outbox's identity, the last row's ID and the number of rows. Version 2 adds the digest of the
//! unclaimed rows and the progress of the snapshots, and is written only if there is one of them. The notes about the
//! tables go around either.

use crate::connect::runtime::position::Checkpoint;
use crate::connect::sql::table_state::SourceNotes;
use crate::connect::sqlite::database::Failure;
use crate::connect::sqlite::outbox::{Progress, START_AGAIN};
use crate::connect::sqlite::snapshot::Copied;

/// The longest key that is stored. After a longer one, a restart repeats the table's rows.
const KEY_BYTES_MAX: usize = 64 << 10;

/// The point at which the source resumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Resume {
    pub(super) read: Progress,
    pub(super) copied: Copied,
    pub(super) notes: SourceNotes,
}

impl Resume {
    pub(super) fn at(read: Progress) -> Self {
        Self { read, copied: Copied::default(), notes: SourceNotes::default() }
    }

    pub(super) fn encode(&self) -> Checkpoint {
        let Self { read, copied, notes } = self;
        let is_short = read.digest == 0 && *copied == Copied::default();
        let mut bytes = vec![if is_short { 1 } else { 2 }];
        bytes.extend([read.identity, read.id, read.rows].into_iter().flat_map(i64::to_le_bytes));
        if !is_short {
            bytes.extend([read.digest, copied.layout].into_iter().flat_map(i64::to_le_bytes));
            bytes.push(copied.key.is_some().into());
            bytes.extend(copied.key.as_deref().filter(|key| key.len() <= KEY_BYTES_MAX).unwrap_or_default());
        }
        notes.join(bytes)
    }

    pub(super) fn decode(checkpoint: &Checkpoint) -> Result<Self, Failure> {
        let (notes, bytes) = SourceNotes::split(checkpoint);
        let decode = || {
            let (&version, mut rest) = bytes.split_first()?;
            let mut number = || rest.split_off(..8)?.try_into().ok().map(i64::from_le_bytes);
            let read = Progress { identity: number()?, id: number()?, rows: number()?, digest: 0 };
            if version == 1 {
                return rest.is_empty().then_some((read, Copied::default()));
            }
            let (digest, layout) = (number()?, number()?);
            let key = match (version, rest) {
                (2, [0]) => None,
                (2, [1, key @ ..]) => Some(key.to_vec()),
                _ => return None,
            };
            Some((Progress { digest, ..read }, Copied { layout, key }))
        };
        let unknown = || Failure::Setup(format!("the pipeline's checkpoint has an unknown format; {START_AGAIN}"));
        decode().map(|(read, copied)| Self { read, copied, notes }).ok_or_else(unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_formats_are_stable() {
        let numbers = |numbers: &[i64]| Vec::from_iter(numbers.iter().flat_map(|number| number.to_le_bytes()));
        let first = Resume::at(Progress { identity: -7, id: 9, rows: 8, digest: 0 });
        let copied = Copied { layout: 3, key: Some(b"key".into()) };
        let second = Resume { copied, ..Resume::at(Progress { digest: 5, ..first.read }) };
        for (resume, stored) in [
            (first, [&[1][..], &numbers(&[-7, 9, 8])].concat()),
            (second, [&[2][..], &numbers(&[-7, 9, 8, 5, 3]), b"\x01key"].concat()),
        ] {
            assert_eq!(resume.encode().0, stored);
            assert!(Resume::decode(&Checkpoint(stored[..20].into())).is_err());
            assert_eq!(Resume::decode(&Checkpoint(stored)).unwrap(), resume);
        }
    }
}
