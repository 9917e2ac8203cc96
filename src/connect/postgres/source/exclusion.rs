//! Follows the entries of `exclude_columns` through migrations.
//!
//! An entry excludes the column that has its name. That column then stays excluded under any name, because the source notes
//! its table's OID and its number. So does a column that takes one of its names, in the same table or in a table that takes
//! that table's name. Exclusions pass down to the tables that inherit, and up from a partition.
//!
//! A column that is generated from an excluded one is excluded with it.
//!
//! A copy of a table has no link to the original in the catalog. It can only be recognised by its columns. A migration
//! may end the resemblance while the values stay, so the notes keep the table held back until it is listed, gets an
//! excluded column or is dropped. The partitions of a table with an excluded column are noted in the same way, which takes effect
//! when one is detached.
//!
//! A table that is cleared of that suspicion may keep the excluded names that it has, but gain no other.

use std::collections::{HashMap, HashSet};

use crate::common::sorted::SortedSet;
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::source::columns::Attribute;
use crate::connect::postgres::source::names::{Selector, TableName, show};
use crate::connect::postgres::source::table::Column;
use crate::connect::sql::table_state::{ExcludedColumn, ExclusionNotes, TableIdentity, Trail};

/// The most columns of dropped tables whose names one entry keeps.
const DROPPED_MAX: usize = 16;
/// How many other columns a longer table must share with a table to look like its copy.
const SHARED_MIN: usize = 3;
/// How many unrelated tables must have a column's name for it to be no sign of a copy.
const COMMON_MIN: usize = 2;
/// `timestamp` and `timestamptz`. Frameworks give every table the same such columns, so they are no sign of a copy either.
const TIMESTAMP_TYPES: [u32; 2] = [1114, 1184];

/// An entry of `exclude_columns`.
pub(super) type Entry = (TableName, String);

/// A selected table or one of its partitions.
pub(super) struct Relative<'a> {
    pub(super) oid: u32,
    pub(super) name: &'a TableName,
    pub(super) parents: &'a [u32],
    /// The names of its key columns.
    pub(super) key: &'a [String],
    /// Whether `tables` names the table itself.
    pub(super) is_listed: bool,
    /// The selected table that it is a partition of.
    pub(super) root: Option<u32>,
}

/// The result for one table.
#[derive(Default)]
pub(super) struct Excluded {
    /// The numbers of the excluded columns, including dropped ones.
    pub(super) numbers: Vec<i16>,
    /// A column that an entry names, but that the table has under no name.
    pub(super) missing: Option<String>,
    /// The reason not to capture the table, if it may be a copy with an excluded column's values.
    pub(super) disclosure: Option<String>,
}

/// The result for one read of the catalog.
#[derive(Default)]
pub(super) struct Resolution {
    pub(super) notes: ExclusionNotes,
    pub(super) tables: HashMap<u32, Excluded>,
    /// The entries that exclude no column of a selected table.
    pub(super) unmatched: Vec<Entry>,
    /// A message for each excluded column that no entry names.
    pub(super) moved: Vec<String>,
}

/// The selected tables of one read, by OID.
struct Tables<'a> {
    relatives: &'a [Relative<'a>],
    /// Each of `relatives`, with the checksum of its name.
    by_oid: HashMap<u32, (&'a Relative<'a>, u32)>,
    /// The columns of the selected tables, and of the tables in the notes that still exist.
    attributes: &'a HashMap<u32, Vec<Attribute>>,
    /// Whether a table can be a copy without a column of an excluded name.
    holds_similar: bool,
}

fn key((table, column): &Entry) -> String {
    format!("{}.{}", table.quoted(), identifier(column))
}

/// Returns the OIDs of the tables that have, or had, an excluded column.
pub(super) fn followed(notes: &ExclusionNotes) -> impl Iterator<Item = u32> {
    notes.entries.values().flat_map(|trail| &trail.columns).map(|column| column.oid).filter(|oid| *oid != 0)
}

/// Returns the OIDs of the tables that are held back.
pub(super) fn held(notes: &ExclusionNotes) -> impl Iterator<Item = u32> {
    notes.entries.values().flat_map(|trail| &trail.held).copied()
}

/// Returns the names that a trail excludes, unless it follows the table `oid` itself.
fn foreign_names(trail: &Trail, oid: u32) -> impl Iterator<Item = &str> {
    let is_foreign = trail.columns.iter().all(|column| column.oid != oid);
    trail.names().filter(move |_| is_foreign)
}

fn is_excluded(results: &HashMap<u32, Excluded>, oid: u32, column: &Column) -> bool {
    results.get(&oid).is_some_and(|result| result.numbers.contains(&column.number))
}

fn is_permitted(notes: &ExclusionNotes, oid: u32, name: &str) -> bool {
    notes.cleared.contains(&oid) && notes.permitted.get(&oid).is_none_or(|names| names.iter().any(|it| it == name))
}

/// Returns the key of an entry that excludes `name` in another table, unless the table `oid` may have that name.
pub(super) fn forbidding_entry<'a>(notes: &'a ExclusionNotes, oid: u32, name: &str) -> Option<&'a String> {
    let (key, _) = notes.entries.iter().find(|(_, trail)| foreign_names(trail, oid).any(|it| it == name))?;
    (!is_permitted(notes, oid, name)).then_some(key)
}

/// Clears a table of the suspicion of being a copy, and permits it the excluded names that `has_name` accepts.
pub(super) fn clear(notes: &mut ExclusionNotes, oid: u32, has_name: impl Fn(&str) -> bool) {
    notes.entries.values_mut().for_each(|trail| trail.held.retain(|held| *held != oid));
    let names = SortedSet::from_iter(notes.entries.values().flat_map(|trail| foreign_names(trail, oid)));
    notes.permitted.insert(oid, names.into_iter().filter(|name| has_name(name)).map(String::from).collect());
    if !notes.cleared.contains(&oid) {
        notes.cleared.push(oid);
    }
}

/// Returns the part of stored notes that applies to `entries` on the server with the identifier `system`.
pub(super) fn recall(mut notes: ExclusionNotes, entries: &[Entry], system: u64) -> ExclusionNotes {
    let keys = HashSet::<String>::from_iter(entries.iter().map(key));
    let removed = notes.entries.iter().filter(|(key, _)| !keys.contains(*key));
    let held = Vec::from_iter(removed.flat_map(|(_, trail)| trail.held.iter().copied()));
    notes.entries.retain(|key, _| keys.contains(key));
    // An entry that replaces another may name the same column after a rename, so the copies stay held back.
    if let Some(new) = entries.iter().map(key).find(|key| !held.is_empty() && !notes.entries.contains_key(key)) {
        notes.entries.insert(new, Trail { held, ..Trail::default() });
    }
    if notes.system != system || notes.is_empty() {
        // After a dump and a restore, only the names still mean the same.
        notes.entries.values_mut().flat_map(|trail| &mut trail.columns).for_each(|column| column.oid = 0);
        notes.has_moved = true;
        notes.numbers.clear();
        notes.system = system;
        if notes.is_empty() {
            notes = ExclusionNotes { system, schemas: notes.schemas, ..ExclusionNotes::default() };
        }
    }
    notes
}

/// Returns notes in which neither an entry nor a schema is new, and which know nothing else.
pub(super) fn presume_known(entries: &[Entry], selectors: &[Selector], system: u64) -> ExclusionNotes {
    resolve(entries, selectors, &ExclusionNotes { system, ..ExclusionNotes::default() }, &[], &HashMap::new(), true)
        .notes
}

/// Finds the columns that `entries` exclude now. `attributes` must include those of the [followed] and [held] tables.
pub(super) fn resolve(
    entries: &[Entry],
    selectors: &[Selector],
    known: &ExclusionNotes,
    relatives: &[Relative<'_>],
    attributes: &HashMap<u32, Vec<Attribute>>,
    holds_similar: bool,
) -> Resolution {
    let mut result = Resolution { notes: known.clone(), ..Resolution::default() };
    if entries.is_empty() {
        return result;
    }
    let by_oid = relatives.iter().map(|relative| (relative.oid, (relative, relative.name.checksum()))).collect();
    let tables = Tables { relatives, by_oid, attributes, holds_similar };
    let known = &tables.relocate(known);
    result.notes.clone_from(known);
    let named = HashSet::<(&TableName, &str)>::from_iter(entries.iter().map(|(table, column)| (table, &**column)));
    for entry in entries {
        let trail = result.notes.entries.entry(key(entry)).or_default();
        tables.extend_trail(entry, trail);
        let mut matched = HashSet::new();
        for ExcludedColumn { oid, number, name, .. } in &trail.columns {
            let Some(table) = tables.selected(*oid) else { continue };
            result.tables.entry(*oid).or_default().numbers.push(*number);
            if tables.columns(*oid).any(|column| column.number == *number) {
                matched.insert(*oid);
                if !tables.lineage(*oid).iter().any(|it| named.contains(&(it.name, &**name))) {
                    let (now, was) =
                        (format!("{}.{}", table.name, show(name)), format!("{}.{}", entry.0, show(&entry.1)));
                    result.moved.push(format!(
                        "{now} is excluded because of the entry {was}; add it to `exclude_columns` before you remove that entry"
                    ));
                }
            }
        }
        for table in tables.all_selected().filter(|table| !matched.contains(&table.oid)) {
            if tables.lineage(table.oid).iter().any(|it| *it.name == entry.0) {
                result.tables.entry(table.oid).or_default().missing = Some(entry.1.clone());
            }
        }
        result.unmatched.extend(matched.is_empty().then(|| entry.clone()));
    }
    let schemas = selectors.iter().filter_map(|selector| match selector {
        Selector::Schema(schema) => Some(schema.clone()),
        Selector::Table(_) => None,
    });
    result.notes.schemas = schemas.collect();
    tables.hold_copies(entries, known, &mut result);
    let followed = HashSet::<u32>::from_iter(followed(&result.notes));
    result.notes.numbers.retain(|oid, _| followed.contains(oid));
    // The source may clear any table that is held.
    let judged = Vec::from_iter(held(&result.notes).chain(result.notes.cleared.iter().copied()));
    result.notes.identities = judged.into_iter().filter_map(|oid| Some((oid, tables.identity(oid)?))).collect();
    result
}

impl<'a> Tables<'a> {
    fn all_selected(&self) -> impl Iterator<Item = &'a Relative<'a>> {
        self.relatives.iter().filter(|relative| relative.root.is_none())
    }

    fn selected(&self, oid: u32) -> Option<&'a Relative<'a>> {
        self.by_oid.get(&oid).map(|(relative, _)| *relative).filter(|relative| relative.root.is_none())
    }

    /// Returns the columns of a table that are not dropped.
    fn columns(&self, oid: u32) -> impl Iterator<Item = &'a Column> + Clone {
        self.attributes.get(&oid).into_iter().flatten().filter(|it| !it.is_dropped).map(|it| &it.column)
    }

    /// Returns a selected table and the selected tables that it inherits from.
    fn lineage(&self, oid: u32) -> Vec<&'a Relative<'a>> {
        let Some(table) = self.selected(oid) else { return Vec::new() };
        std::iter::once(table).chain(table.parents.iter().flat_map(|parent| self.lineage(*parent))).collect()
    }

    fn identity(&self, oid: u32) -> Option<TableIdentity> {
        let (width, (_, name)) = (self.columns(oid).count(), self.by_oid.get(&oid)?);
        Some(TableIdentity { name: *name, width, columns: self.checksum_of_columns(oid, width) })
    }

    /// Returns the checksum of the names of a table's first `count` columns.
    fn checksum_of_columns(&self, oid: u32, count: usize) -> u32 {
        crc32fast::hash(String::from_iter(self.columns(oid).take(count).flat_map(|it| [&*it.name, "\0"])).as_bytes())
    }

    /// Returns `notes` with the OIDs that its cleared and held tables have now. A dump and a restore give a table another one.
    ///
    /// A table is known again by its name and its earlier columns, because a copy of another table can take the name. On a new
    /// server, the name alone keeps a table held back.
    fn relocate(&self, notes: &ExclusionNotes) -> ExclusionNotes {
        let by_name = HashMap::<u32, u32>::from_iter(self.by_oid.iter().map(|(oid, (_, name))| (*name, *oid)));
        let find = |oid: u32, needs_columns: bool| {
            if !notes.has_moved && (self.by_oid.contains_key(&oid) || self.attributes.contains_key(&oid)) {
                return Some(oid);
            }
            let known = notes.identities.get(&oid)?;
            let has_columns = |now: &u32| self.checksum_of_columns(*now, known.width) == known.columns;
            by_name.get(&known.name).copied().filter(|now| !needs_columns || has_columns(now))
        };
        let mut moved = ExclusionNotes { has_moved: false, ..notes.clone() };
        for trail in moved.entries.values_mut() {
            trail.held = trail.held.iter().filter_map(|oid| find(*oid, !notes.has_moved)).collect();
        }
        moved.cleared = notes.cleared.iter().filter_map(|oid| find(*oid, true)).collect();
        moved.permitted =
            notes.permitted.iter().filter_map(|(oid, names)| Some((find(*oid, true)?, names.clone()))).collect();
        moved
    }

    /// Brings the names in a trail up to date, and adds the columns that have one of them.
    fn extend_trail(&self, (table, column): &Entry, trail: &mut Trail) {
        // A table that has one of the trail's columns, or the name of such a table, excludes all of the trail's names.
        let (mut names, mut derived_names) = (HashSet::from([column.clone()]), HashSet::new());
        let (mut oids, mut tables) = (HashSet::new(), HashSet::from([table.checksum()]));
        for known in &mut trail.columns {
            let present = self.columns(known.oid).find(|it| it.number == known.number).map(|it| it.name.clone());
            let names = if known.is_derived { &mut derived_names } else { &mut names };
            names.extend(present.iter().chain([&known.name]).cloned());
            oids.insert(known.oid);
            tables.insert(known.table);
            known.name = present.unwrap_or(std::mem::take(&mut known.name));
            known.table = self.by_oid.get(&known.oid).map_or(known.table, |(_, checksum)| *checksum);
            if !self.attributes.contains_key(&known.oid) {
                known.oid = 0;
            }
        }
        let concerned =
            self.by_oid.iter().filter(|(oid, (_, checksum))| oids.contains(oid) || tables.contains(checksum));
        let concerned = HashSet::<u32>::from_iter(concerned.map(|(oid, (relative, _))| relative.root.unwrap_or(*oid)));
        let known = HashSet::<(u32, i16)>::from_iter(trail.columns.iter().map(|it| (it.oid, it.number)));
        for &Relative { oid, .. } in
            self.all_selected().filter(|it| self.lineage(it.oid).iter().any(|it| concerned.contains(&it.oid)))
        {
            let has_name = |it: &Column| names.contains(&it.name) || derived_names.contains(&it.name);
            let new = self.columns(oid).filter(|it| has_name(it) && !known.contains(&(oid, it.number)));
            let table = self.by_oid[&oid].1;
            let note = |Column { number, name, .. }: &Column| ExcludedColumn {
                oid,
                number: *number,
                table,
                name: name.clone(),
                is_derived: !names.contains(name),
            };
            trail.columns.extend(new.map(note));
            let has = |number: &i16| trail.columns.iter().any(|it| (it.oid, it.number) == (oid, *number));
            let derived = self.attributes.get(&oid).into_iter().flatten();
            let derived = derived.filter(|it| it.inputs.iter().any(has) && !has(&it.column.number));
            let derived = Vec::from_iter(derived.map(|it| note(&it.column)));
            trail.columns.extend(derived);
        }
        let mut excess = trail.columns.iter().filter(|it| it.oid == 0).count().saturating_sub(DROPPED_MAX);
        trail.columns.retain(|it| {
            let is_forgotten = it.oid == 0 && excess > 0;
            excess -= usize::from(is_forgotten);
            !is_forgotten
        });
    }

    /// Returns the partitions that store the values of a trail's columns, unless the trail follows them too.
    fn partitions_of(&self, trail: &Trail) -> impl Iterator<Item = u32> + use<'a> {
        let exists = |it: &&ExcludedColumn| self.columns(it.oid).any(|column| column.number == it.number);
        let followed = HashSet::<u32>::from_iter(trail.columns.iter().filter(exists).map(|it| it.oid));
        let is_part = move |it: &&Relative<'_>| {
            it.root.is_some_and(|root| followed.contains(&root)) && !followed.contains(&it.oid)
        };
        self.relatives.iter().filter(is_part).map(|it| it.oid)
    }

    /// Returns whether the table `oid` is in a trail, or excludes a column that has one of its names.
    fn excludes_name_of(&self, trail: &Trail, oid: u32, results: &HashMap<u32, Excluded>) -> bool {
        let has_name = |name: &str| self.columns(oid).any(|it| it.name == name && is_excluded(results, oid, it));
        trail.columns.iter().any(|known| known.oid == oid) || trail.names().any(has_name)
    }

    /// Returns the tables that may have the values of an entry's column in a column that is not excluded.
    fn find_copies(
        &self,
        (original, column): &Entry,
        trail: &mut Trail,
        results: &HashMap<u32, Excluded>,
    ) -> Vec<&'a Relative<'a>> {
        let shape = |oid: u32| {
            let name = |it: &'a Column| if is_excluded(results, oid, it) { "" } else { &*it.name };
            Vec::from_iter(self.columns(oid).map(|it| (name(it), it.type_oid)))
        };
        let followed = HashSet::<u32>::from_iter(trail.columns.iter().map(|it| it.oid));
        let former_tables = HashSet::<u32>::from_iter(trail.columns.iter().map(|it| it.table));
        let names = HashSet::<&str>::from_iter(trail.names().chain([&**column]));
        let originals = Vec::from_iter(self.all_selected().filter(|it| followed.contains(&it.oid)));
        let present = originals.iter().find(|it| it.name == original).or(originals.first());
        let present = present.map(|it| Vec::from_iter(shape(it.oid).iter().map(|it| (it.0.to_owned(), it.1))));

        // Only unrelated tables make a name common. Otherwise several copies would clear each other.
        let (mut copies, mut similar, mut uses) = (Vec::new(), Vec::new(), HashMap::<&str, usize>::new());
        for table in self.all_selected().filter(|it| !followed.contains(&it.oid)) {
            let own = shape(table.oid);
            if own.iter().any(|(name, _)| names.contains(name)) || former_tables.contains(&self.by_oid[&table.oid].1) {
                copies.push(table);
            } else if let Some(original) = present.iter().chain([&trail.shape]).find(|it| is_renamed_copy(&own, it)) {
                similar.push((table, original));
            } else if !trail.held.contains(&table.oid) {
                own.iter().for_each(|(name, _)| *uses.entry(name).or_default() += 1);
            }
        }
        for (table, original) in similar.into_iter().filter(|_| self.holds_similar) {
            let is_distinctive = |(name, kind): &(String, u32)| {
                !name.is_empty()
                    && !TIMESTAMP_TYPES.contains(kind)
                    && !originals.iter().chain([&table]).any(|it| it.key.contains(name))
                    && uses.get(&**name).is_none_or(|uses| *uses < COMMON_MIN)
            };
            copies.extend(original.iter().any(is_distinctive).then_some(table));
        }
        if let Some(present) = present.filter(|shape| shape.iter().any(|(name, _)| name.is_empty())) {
            trail.shape = present;
        }
        copies
    }

    /// Brings the tables that are held back up to date in `result`. `known` has the notes of the previous read.
    fn hold_copies(&self, entries: &[Entry], known: &ExclusionNotes, result: &mut Resolution) {
        let Resolution { notes, tables: results, .. } = result;
        let columns = |notes: &ExclusionNotes| {
            HashSet::<(u32, i16)>::from_iter(
                notes.entries.values().flat_map(|it| &it.columns).map(|it| (it.oid, it.number)),
            )
        };
        let newly_followed = HashSet::<u32>::from_iter(columns(notes).difference(&columns(known)).map(|(oid, _)| *oid));
        let is_allowed = |oid: u32| known.cleared.contains(&oid) || self.selected(oid).is_some_and(|it| it.is_listed);
        let mut preexisting = Vec::new();
        for entry in entries {
            let is_heir = |trail: &Trail| trail.columns.is_empty() && !trail.held.is_empty();
            let is_new_entry = known.entries.get(&key(entry)).is_none_or(is_heir);
            let trail = notes.entries.entry(key(entry)).or_default();
            // A table gets the values of a partition that is attached to it. A new exclusion in that table answers for both.
            let root_of = |oid: &u32| self.by_oid.get(oid)?.0.root;
            trail.held.retain(|oid| !newly_followed.contains(&root_of(oid).unwrap_or(*oid)));
            let is_unguarded = |oid: &u32| {
                self.selected(*oid).is_some_and(|it| !it.is_listed) && !self.excludes_name_of(trail, *oid, results)
            };
            let roots = Vec::from_iter(trail.held.iter().filter_map(root_of).filter(is_unguarded));
            trail.held.retain(|oid| self.attributes.contains_key(oid) && !is_allowed(*oid));
            for Relative { oid, name, is_listed, .. } in self.find_copies(entry, trail, results) {
                let is_sent = |it: &&Column| !is_excluded(results, *oid, it);
                let has_gained_name = self.columns(*oid).filter(is_sent).any(|Column { name, .. }| {
                    foreign_names(trail, *oid).any(|it| it == name) && !is_permitted(known, *oid, name)
                });
                if *is_listed || is_allowed(*oid) && !has_gained_name || trail.held.contains(oid) {
                    continue;
                }
                // The tables that were there when the user wrote the options are not suspected.
                let is_new_schema = notes.schemas.contains(&name.schema) && !known.schemas.contains(&name.schema);
                if is_new_entry || is_new_schema { &mut preexisting } else { &mut trail.held }.push(*oid);
            }
            let mut held = SortedSet::from_iter(self.partitions_of(trail));
            held.extend(trail.held.iter().copied().chain(roots));
            trail.held = Vec::from_iter(held);
            let (original, column) = entry;
            for table in trail.held.iter().filter_map(|oid| self.selected(*oid)) {
                let is_excluded_name = |it: &&Column| trail.names().any(|name| name == it.name);
                let own = self.columns(table.oid).find(is_excluded_name).map(|it| format!(" {:?}", it.name));
                results.entry(table.oid).or_default().disclosure = Some(format!(
                    "{} is not captured, because it may be a copy with the excluded column {column:?} of {original}; \
                     exclude its column{} too, or list it in `tables` to capture all of it",
                    table.name,
                    own.unwrap_or_default()
                ));
            }
        }
        (notes.cleared, notes.permitted) = Default::default();
        for oid in SortedSet::from_iter(known.cleared.iter().copied().chain(preexisting)) {
            if self.selected(oid).is_some() && !held(notes).any(|held| held == oid) {
                // A name stays permitted without its column, which the stream may still send.
                clear(notes, oid, |name| {
                    known.permitted.get(&oid).into_iter().flatten().any(|it| it == name)
                        || self.columns(oid).any(|it| it.name == name)
                });
            }
        }
    }
}

/// Returns whether a table has the columns of `original`, with one that is not excluded in the place of one that is.
fn is_renamed_copy(own: &[(&str, u32)], original: &[(String, u32)]) -> bool {
    let (pairs, shared) = (own.iter().zip(original), original.iter().filter(|(name, _)| !name.is_empty()).count());
    (own.len() == original.len() || own.len() > original.len() && shared >= SHARED_MIN)
        && pairs.clone().all(|(own, (name, kind))| if name.is_empty() { own.1 == *kind } else { own.0 == name })
        && pairs.clone().any(|(own, (name, _))| name.is_empty() && !own.0.is_empty())
}
