//! Decides from two definitions of a table whether DDL has changed its content without sending rows.
//!
//! A few changes are known to be harmless. Every other one counts as a change of content, and so does any doubt: a
//! needless snapshot costs time, but a missed one leaves a wrong copy.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::connect::postgres::source::bounds::Removal;
use crate::connect::postgres::source::options::Snapshot;
use crate::connect::postgres::source::table::{Column, Fill, Member, Table, type_family};

/// The change of a table between two reads of the catalog.
#[derive(Debug)]
pub(super) enum Difference {
    /// The existing rows are the same, apart from this.
    Known(Known),
    /// The table needs a new snapshot, for this reason.
    Content(String),
}

/// The changes of a table that need no snapshot.
#[derive(Debug, Default)]
pub(super) struct Known {
    pub(super) added: Vec<Column>,
    pub(super) dropped: Vec<Column>,
    /// The former and the present name of each column that was renamed.
    pub(super) renamed: Vec<(String, String)>,
    pub(super) removed: Vec<Removal>,
}

/// Checksums of a definition, which stand for it in checkpoints.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Signature {
    /// The parts whose change is a change of content.
    pub(super) shape: u32,
    pub(super) files: u32,
    pub(super) column_versions: u32,
    pub(super) last_column: i16,
}

impl Signature {
    pub(super) fn of(table: &Table) -> Self {
        let mut shape = Checksum::default();
        shape.numbers([table.membership.version, table.membership.has_filter.into(), table.key.constraint]);
        table.key.columns.iter().for_each(|name| shape.text(name));
        table.parents.iter().for_each(|(oid, name)| shape.numbers([*oid, name.checksum()]));
        table.members.iter().for_each(|member| shape.numbers([member.oid, member.link]));
        for column in &table.columns {
            let (kind, modifier) = type_family(column.type_oid, column.type_modifier);
            shape.numbers([column.number.cast_unsigned().into(), kind, modifier.cast_unsigned(), parts(column)]);
            shape.text(&column.name);
            shape.numbers(column.is_generated.then_some(1));
            column.labels().iter().for_each(|(oid, version, _)| shape.numbers([*oid, *version]));
        }
        Self {
            shape: shape.0.finalize(),
            files: files(table.members.iter()),
            column_versions: crc32fast::hash(&table.column_versions.to_le_bytes()),
            last_column: table.last_column,
        }
    }

    /// Returns the definition that had this signature, if `now` has only gained columns, partitions and a label since.
    /// `newest_oid` is the highest OID of that time.
    pub(super) fn recall(self, now: &Table, newest_oid: u32) -> Option<Table> {
        let mut earlier = Table { last_column: self.last_column, ..now.clone() };
        earlier.members.retain(|member| member.oid <= newest_oid || member.oid == now.oid);
        earlier.columns.retain(|column| column.number <= self.last_column);
        for kind in earlier.columns.iter_mut().filter_map(|column| column.user_type.as_mut()) {
            let (count, labels) = (kind.labels.len(), &mut Arc::make_mut(kind).labels);
            labels.retain(|label| label.0 <= newest_oid);
            // Rows may have used one new label before it was renamed and another took its old name.
            if count > labels.len() + 1 {
                return None;
            }
        }
        Some(earlier).filter(|earlier| Self::of(earlier).shape == self.shape)
    }
}

/// Compares the definition `earlier`, which had `signature`, with the present one. `is_streamed` tells whether a new
/// partition has no rows that the stream lacks.
pub(super) fn compare<E>(
    (earlier, signature): (&Table, Signature),
    now: &Table,
    snapshot: Snapshot,
    mut is_streamed: impl FnMut(&Member) -> Result<bool, E>,
) -> Result<Difference, E> {
    let content = |reason: &str| Ok(Difference::Content(reason.into()));
    if earlier.membership != now.membership {
        return content("the publication was changed");
    }
    let key = |table: &Table| {
        let number =
            |name: &String| table.columns.iter().find(|column| column.name == *name).map(|column| column.number);
        (Vec::from_iter(table.key.columns.iter().map(number)), table.key.constraint)
    };
    if key(earlier) != key(now) {
        return content("its key was changed");
    }
    if earlier.parents != now.parents {
        return content("its parents were changed");
    }
    let links: HashMap<_, _> = earlier.members.iter().map(|member| (member.oid, member.link)).collect();
    let (kept, new): (Vec<_>, Vec<_>) = now.members.iter().partition(|it| links.get(&it.oid) == Some(&it.link));
    let is_kept = HashSet::<u32>::from_iter(kept.iter().map(|member| member.oid));
    let (stayed, left): (Vec<_>, Vec<_>) = earlier.members.iter().partition(|member| is_kept.contains(&member.oid));
    let topmost = left.iter().filter(|member| is_kept.contains(&member.parent));
    let removed: Option<Vec<_>> = topmost.map(|member| Removal::of(earlier, member)).collect();
    let is_whole = |removed: &Vec<Removal>| removed.iter().map(|it| it.members.len()).sum::<usize>() == left.len();
    let Some(removed) = removed.filter(is_whole) else {
        return content("a partition or a parent was dropped, detached or attached");
    };
    for member in new.into_iter().filter(|member| member.file != 0 || !member.is_born_partition) {
        // A table's first file has the table's OID. With another, it may have lost rows that the stream has sent.
        if member.file != member.oid || !is_streamed(member)? {
            return content(&format!("the partition {} was attached or truncated", member.name));
        }
    }
    // `VACUUM FULL` and `TRUNCATE` leave the columns alone. But the truncation of a partition is not published, and
    // neither are the changes of a table while it is unlogged. Without snapshots, the second doubt would turn each
    // `TRUNCATE` into a lasting warning.
    let may_be_rewritten = now.is_partitioned()
        || !now.membership.is_direct && snapshot == Snapshot::Initial
        || Signature::of(now).column_versions != signature.column_versions;
    let files_before = if left.is_empty() { signature.files } else { files(stayed.into_iter()) };
    if may_be_rewritten && files(kept.into_iter()) != files_before {
        return content("it was rewritten or truncated");
    }
    Ok(compare_columns(earlier, now)
        .map_or_else(Difference::Content, |known| Difference::Known(Known { removed, ..known })))
}

fn compare_columns(earlier: &Table, now: &Table) -> Result<Known, String> {
    let find = |table: &Table, number| table.columns.binary_search_by_key(&number, |column| column.number).ok();
    let (mut dropped, mut renamed) = (Vec::new(), Vec::new());
    for old in &earlier.columns {
        match find(now, old.number).map(|index| &now.columns[index]) {
            Some(new) if has_same_values(old, new) && old.name == new.name => {}
            // The stream tells columns apart only by their names.
            Some(new) if has_same_values(old, new) && earlier.columns.iter().all(|other| other.name != new.name) => {
                renamed.push((old.name.clone(), new.name.clone()));
            }
            None if now.dropped.contains(&old.number) => dropped.push(old.clone()),
            _ => return Err(format!("the column {:?} or its type was changed", old.name)),
        }
    }
    let added = Vec::from_iter(now.columns.iter().filter(|new| find(earlier, new.number).is_none()).cloned());
    // A type that has parts may have changed since the stream sent the column's first values. The stream checks only labels.
    let has_unknown_values = |new: &&Column| {
        new.number <= earlier.last_column
            || new.fill == Fill::Unknown
            || new.is_generated
            || parts(new) != 0 && new.element_labels().is_empty()
    };
    if let Some(new) = added.iter().find(has_unknown_values) {
        return Err(format!("the column {:?} was added", new.name));
    }
    // The stream tells columns apart only by their names.
    if now.dropped.iter().any(|number| *number > earlier.last_column) {
        return Err("a column was added and dropped".into());
    }
    Ok(Known { added, dropped, renamed, removed: Vec::new() })
}

fn has_same_values(old: &Column, new: &Column) -> bool {
    let family = |column: &Column| type_family(column.type_oid, column.type_modifier);
    let keeps = |old: &[(u32, u32, String)], new: &[(u32, u32, String)]| {
        old.iter().all(|label| new.binary_search_by_key(&label.0, |it| it.0).is_ok_and(|index| new[index] == *label))
    };
    let keeps_elements = !old.element_labels().is_empty() && keeps(old.element_labels(), new.element_labels());
    // A copy may compute a generated column itself, and then needs its values once it is an ordinary one.
    old.is_generated == new.is_generated
        && family(old) == family(new)
        && (parts(old) == parts(new) || keeps_elements)
        && keeps(old.labels(), new.labels())
}

fn parts(column: &Column) -> u32 {
    column.user_type.as_ref().map_or(0, |kind| kind.parts)
}

fn files<'a>(members: impl Iterator<Item = &'a Member>) -> u32 {
    let mut checksum = Checksum::default();
    checksum.numbers(members.map(|member| member.file));
    checksum.0.finalize()
}

/// A checksum that is the same in every release.
#[derive(Default)]
struct Checksum(crc32fast::Hasher);

impl Checksum {
    fn numbers(&mut self, numbers: impl IntoIterator<Item = u32>) {
        numbers.into_iter().for_each(|number| self.0.update(&number.to_le_bytes()));
    }

    fn text(&mut self, text: &str) {
        self.0.update(text.as_bytes());
        self.0.update(&[0]);
    }
}
