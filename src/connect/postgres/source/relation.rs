//! Checks the stream's description of a table against the catalog, and makes the layout of its changes.
//!
//! A description has the columns that the table had at that point of the WAL. It also reveals DDL that was undone before
//! the catalog was read.

use std::collections::HashSet;

use crate::common::sorted::CompactSort;
use crate::connect::postgres::source::captured::Captured;
use crate::connect::postgres::source::checkpoint::{Anchor, Phase};
use crate::connect::postgres::source::event::{Encoder, Layout, Shape, ShapeColumn};
use crate::connect::postgres::source::names::TableName;
use crate::connect::postgres::source::options::Snapshot;
use crate::connect::postgres::source::pgoutput::{Cell, Change, RelationColumn, decode_description};
use crate::connect::postgres::source::row::unexpected;
use crate::connect::postgres::source::screen::Verdict;
use crate::connect::postgres::source::table::{Column, Table, type_family};
use crate::connect::postgres::source::watch::Watch;
use crate::connect::runtime::error::ConnectorError;

/// A table that the stream has described.
pub(super) struct Relation {
    description: Vec<u8>,
    /// Whether the catalog was read after the description, for a table that may have excluded columns.
    is_seen: bool,
    /// The generation of the watch for which `prepared` was made.
    generation: Option<u64>,
    /// It is `None` if the table's changes are skipped.
    prepared: Option<Prepared>,
}

/// The state with which the stream encodes the changes of a table.
pub(super) struct Prepared {
    pub(super) layout: Layout,
    pub(super) has_uniform_identity: bool,
    pub(super) is_copying: bool,
    /// The index of each column of an enum type or of an array of one, with the labels in the catalog.
    labels: Vec<(usize, Labels)>,
}

struct Labels {
    all: HashSet<Vec<u8>>,
    is_array: bool,
}

impl Labels {
    /// Returns the labels of a column, unless its values cannot be checked against them.
    fn of(column: &Column) -> Option<Self> {
        let labels = column.labels().iter().chain(column.element_labels());
        let all = HashSet::from_iter(labels.map(|(.., label)| label.clone().into_bytes()));
        let is_array = !column.element_labels().is_empty();
        (!all.is_empty() && !all.contains(&b""[..])).then_some(Self { all, is_array })
    }

    /// Returns whether a value has only these labels. An array may start with its bounds.
    fn cover(&self, text: &[u8]) -> bool {
        if !self.is_array {
            return self.all.contains(text) || str::from_utf8(text).is_err();
        }
        let mut elements = text.split(|byte| b"{,}".contains(byte)).skip(1);
        elements.all(|element| matches!(element, b"" | b"NULL") || self.all.contains(element))
    }
}

/// The columns in a description. One that was [screened](Self::screened) out has an empty name.
#[derive(Clone)]
struct Described {
    name: TableName,
    is_full: bool,
    columns: Vec<(String, RelationColumn)>,
}

/// How a description compares with the catalog.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fit {
    Exact,
    /// It is from before columns were added, dropped or widened.
    Earlier,
    Other,
}

impl Relation {
    pub(super) fn new(description: &[u8]) -> Self {
        Self { description: description.into(), is_seen: false, generation: None, prepared: None }
    }

    /// Prepares for a change in the transaction `commit`. Returns `None` if the change is skipped.
    #[inline]
    pub(super) fn prepare(
        &mut self,
        (oid, commit): (u32, Anchor),
        change: Option<&Change<'_>>,
        watch: &mut Watch,
        encoder: &mut Encoder,
    ) -> Result<Option<&Prepared>, ConnectorError> {
        self.refresh(oid, commit, watch, encoder)?;
        // The catalog cannot tell a label that was added and renamed from one that was only added.
        if self.has_unknown_label(change) {
            watch.read_after(commit)?;
            self.refresh(oid, commit, watch, encoder)?;
            if self.has_unknown_label(change) {
                watch.invalidate(oid, "a label of an enum was renamed");
                self.refresh(oid, commit, watch, encoder)?;
            }
        }
        Ok(self.prepared.as_ref())
    }

    #[inline]
    fn has_unknown_label(&self, change: Option<&Change<'_>>) -> bool {
        let (Some(prepared), Some(Change { new: Some(row), .. })) = (&self.prepared, change) else { return false };
        let is_unknown = |(index, labels): &(usize, Labels)| matches!(row.clone().nth(*index), Some(Cell::Text(text)) if !labels.cover(text));
        prepared.labels.iter().any(is_unknown)
    }

    #[inline]
    fn refresh(
        &mut self,
        oid: u32,
        commit: Anchor,
        watch: &mut Watch,
        encoder: &mut Encoder,
    ) -> Result<(), ConnectorError> {
        if self.generation != Some(watch.generation()) {
            self.prepared = self.make(oid, commit, watch, encoder)?;
            self.generation = Some(watch.generation());
        }
        Ok(())
    }

    fn make(
        &mut self,
        oid: u32,
        commit: Anchor,
        watch: &mut Watch,
        encoder: &mut Encoder,
    ) -> Result<Option<Prepared>, ConnectorError> {
        if watch.streamed(oid).is_none() {
            return Ok(None);
        }
        let (described, snapshot) = (self.decode(watch, encoder)?, watch.options.snapshot);
        // Even a description that fits may have an excluded column under another's name, or name a table that has one.
        let may_exclude = |table: &Table| !table.places.is_empty() || table.name != described.name;
        if !self.is_seen && !watch.screen.notes.is_empty() && watch.get(oid).is_some_and(|it| may_exclude(&it.table)) {
            watch.read_after(commit)?;
            self.is_seen = watch.has_seen(commit);
        }
        let names = Vec::from_iter(described.columns.iter().map(|(name, _)| name.as_str()));
        let judge = |watch: &Watch| watch.judge(oid, &names, commit, self.is_seen);
        let fit = |watch: &Watch| {
            let captured = watch.get(oid).filter(|it| it.is_trusted())?;
            Some(described.screened(&judge(watch)).renamed(captured).fit(captured, snapshot))
        };
        // With REPLICA IDENTITY FULL, a description does not show that the key has changed. A sink could fail on a row
        // that only fits the new key, unless the header tells it that a snapshot will follow.
        let hides_key = described.is_full && self.generation.is_none();
        if fit(watch).is_some_and(|fit| fit != Fit::Exact || hides_key) {
            watch.read_after(commit)?;
        }
        let verdicts = judge(watch);
        if watch.hold_back(oid, &names, &verdicts)? {
            return Ok(None);
        }
        let is_doubtful = verdicts.contains(&Verdict::Doubtful);
        match fit(watch) {
            Some(_) if is_doubtful => watch.invalidate(oid, "its changes could not be told from an excluded column's"),
            Some(Fit::Other) => watch.invalidate(oid, "its columns or its key were changed"),
            Some(Fit::Exact) if watch.get(oid).is_some_and(|it| it.owes_header) => {
                watch.change(oid, Captured::header_sent)
            }
            _ => {}
        }

        let Some((captured, is_leaving, sql)) = watch.streamed(oid) else { return Ok(None) };
        let described = described.screened(&verdicts).renamed(captured);
        // A snapshot makes up for these changes. Without one, they are still of use if they have their key.
        let has_key =
            captured.table.key.columns.iter().all(|key| described.columns.iter().any(|(name, _)| name == key));
        if is_doubtful && (snapshot == Snapshot::Initial || !has_key || captured.table.key.columns.is_empty()) {
            return Ok(None);
        }
        // No snapshot follows for a table that has left, and another table may have its name by now.
        if is_leaving && (described.name != captured.table.name || described.fit(captured, snapshot) == Fit::Other) {
            return Ok(None);
        }
        let (table, is_copying) = (&captured.table, matches!(captured.phase, Phase::Copying(_)));
        let known = |name: &str| table.columns.iter().chain(&captured.dropped).find(|column| column.name == name);
        // A column that the catalog does not have may be an excluded one under another name.
        let is_excluded = |name: &str| !table.places.is_empty() && known(name).is_none();
        let columns = described.columns.iter().map(|(name, column)| ShapeColumn {
            name,
            type_oid: column.type_oid,
            type_modifier: column.type_modifier,
            is_excluded: is_excluded(name),
            is_generated: known(name).is_some_and(|column| column.is_generated),
            fill: captured.fill(name, snapshot),
        });
        let mut key = described.key(table).unwrap_or_default();
        key.retain(|index| !is_excluded(&described.columns[*index].0));
        let is_stale = captured.phase == Phase::Stale;
        let shape = Shape {
            table: &table.name,
            columns: columns.collect(),
            key,
            parents: &table.parents,
            is_copying,
            is_stale,
            renames: captured.renames.clone(),
        };
        let labels = described.columns.iter().enumerate().filter_map(|(index, (name, _))| {
            let column = table.columns.iter().find(|column| column.name == *name && captured.is_trusted())?;
            Some((index, Labels::of(column)?))
        });
        Ok(Some(Prepared {
            labels: labels.collect(),
            layout: encoder.layout(sql, shape)?,
            has_uniform_identity: table.has_uniform_identity,
            is_copying,
        }))
    }

    fn decode(&self, watch: &mut Watch, encoder: &mut Encoder) -> Result<Described, ConnectorError> {
        let raw = decode_description(&self.description).ok_or_else(|| unexpected("a malformed table description"))?;
        let mut text = |bytes: &[u8]| {
            let mut text = Vec::new();
            match &mut encoder.charset {
                Some(charset) => charset.decode(&mut watch.sql, bytes, &mut text)?,
                None => text.extend(bytes),
            }
            Ok::<_, ConnectorError>(String::from_utf8_lossy(&text).into_owned())
        };
        let name = TableName { schema: text(raw.name[0])?, table: text(raw.name[1])? };
        let columns = raw.columns.into_iter().map(|(name, column)| text(name).map(|name| (name, column)));
        Ok(Described { name, is_full: raw.is_full, columns: columns.collect::<Result<_, _>>()? })
    }
}

impl Described {
    /// Returns the description without the names of the columns that must be left out. No rename can then bring one back.
    fn screened(&self, verdicts: &[Verdict]) -> Self {
        let mut this = self.clone();
        let left_out = this.columns.iter_mut().zip(verdicts).filter(|(_, verdict)| **verdict != Verdict::Sent);
        left_out.for_each(|((name, _), _)| name.clear());
        this
    }

    /// Returns the description with the present names of the columns that were renamed after it.
    fn renamed(&self, captured: &Captured) -> Self {
        let mut this = self.clone();
        for (old, new) in &captured.renames.columns {
            if this.columns.iter().all(|(name, _)| name != new) {
                this.columns.iter_mut().filter(|(name, _)| name == old).for_each(|(name, _)| name.clone_from(new));
            }
        }
        this
    }

    fn fit(&self, captured: &Captured, snapshot: Snapshot) -> Fit {
        let table = &captured.table;
        let key = self.key(table).unwrap_or_default().into_iter().map(|index| &self.columns[index].0);
        // An index has no lasting identity without a constraint, and the table may have had duplicates while it had none.
        let may_have_lacked_index = self.is_full && table.key.constraint == 0 && !table.key.columns.is_empty();
        if !key.eq(&table.key.columns) || may_have_lacked_index {
            return Fit::Other;
        }
        let mut known = Vec::from_iter(table.columns.iter().map(|column| (column, true)));
        known.extend(captured.dropped.iter().map(|column| (column, false)));
        known.compact_sort_by_key(|(column, _)| column.number);
        let (mut known, mut fit) = (known.into_iter(), Fit::Exact);
        for (name, sent) in self.columns.iter().filter(|(name, _)| !name.is_empty()) {
            // Only a dropped column can be absent from the middle.
            match known.find(|(column, is_present)| *is_present || column.name == *name) {
                Some((Column { name: expected, type_oid, type_modifier, .. }, is_present))
                    if expected == name
                        && type_family(*type_oid, *type_modifier) == type_family(sent.type_oid, sent.type_modifier) =>
                {
                    if !is_present || (*type_oid, *type_modifier) != (sent.type_oid, sent.type_modifier) {
                        fit = Fit::Earlier;
                    }
                }
                _ => return Fit::Other,
            }
        }
        match known.any(|(_, is_present)| is_present) {
            // Once an event has had a column, only DDL that the catalog no longer shows can take it away. Without
            // snapshots, a checkpoint does not tell whether an event has had it.
            true if !captured.owes_header && snapshot == Snapshot::Initial => Fit::Other,
            true => Fit::Earlier,
            false => fit,
        }
    }

    /// Returns the indexes of the key's columns, or `None` if the table did not have the catalog's key.
    fn key(&self, table: &Table) -> Option<Vec<usize>> {
        let (columns, key) = (&self.columns, &table.key.columns);
        if !self.is_full {
            let mut indexes = Vec::from_iter((0..columns.len()).filter(|index| columns[*index].1.is_key));
            indexes.compact_sort_by_key(|index| key.iter().position(|name| *name == columns[*index].0));
            return Some(indexes);
        }
        // Only the catalog tells the key. A column of it is found by name, or by position and type if it was renamed.
        let find = |name: &String| {
            columns.iter().position(|(earlier, _)| earlier == name).or_else(|| {
                let index = table.columns.iter().position(|column| column.name == *name)?;
                let (earlier, column) = columns.get(index)?;
                let is_renamed = table.columns.iter().all(|column| column.name != *earlier);
                (is_renamed && column.type_oid == table.columns[index].type_oid).then_some(index)
            })
        };
        key.iter().map(find).collect()
    }
}
