//! Changes the target's definitions until they equal the source's.
//!
//! Each change is a transaction of its own, so one that fails holds up no other. A pass reads the target and works
//! through the stages. Once a stage has changed something, the next pass starts, because a change can affect any other
//! definition.

use crate::common::sorted::SortedMap;
use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::switch::catalog::Catalog;
use crate::connect::postgres::switch::definition::{
    CopiedTable, Definition, Definitions, Id, Kind, mentions, schema_of,
};
use crate::connect::postgres::switch::handover::Handover;
use crate::connect::postgres::switch::ledger::{Entry, Ledger};

/// A limit that only a target that keeps changing reaches. Each level of nested types takes two passes.
const PASSES_MAX: usize = 32;

/// The result of [`reconcile`].
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) problems: SortedMap<Id, String>,
    pub(super) has_changed: bool,
}

struct Pass<'a> {
    sql: &'a mut Connection,
    ledger: &'a Ledger,
    handover: &'a mut Handover,
    tables: SortedMap<String, &'a CopiedTable>,
    wanted: &'a Definitions,
    present: Definitions,
    owned: SortedMap<Id, Entry>,
    outcome: &'a mut Outcome,
    has_changed: bool,
}

/// Gives `tables` the `wanted` definitions, and removes the sink's other ones.
pub(super) fn reconcile(
    sql: &mut Connection,
    ledger: &Ledger,
    handover: &mut Handover,
    tables: &[CopiedTable],
    wanted: &Definitions,
    outcome: &mut Outcome,
) -> Result<(), PostgresError> {
    for _ in 0..PASSES_MAX {
        // The functions in an index or a constraint may rely on the usual path.
        sql.query("SET search_path = pg_catalog")?;
        let present = Catalog::read(sql, tables, false)?.with_types(sql)?.with_sequences(sql, None)?.definitions;
        sql.query("RESET search_path")?;
        let (owned, tables) =
            (ledger.read(sql, &[])?, tables.iter().map(|table| (table.target.clone(), table)).collect());
        let mut pass = Pass { sql, ledger, handover, tables, wanted, present, owned, outcome, has_changed: false };
        pass.update_ledger()?;
        let stages = [Pass::replace_types, Pass::create_types, Pass::convert_columns, Pass::remove, Pass::create];
        stages.into_iter().try_for_each(|stage| if pass.has_changed { Ok(()) } else { stage(&mut pass) })?;
        if !pass.has_changed {
            // A change of a table also changes those that inherit from it.
            let mut problems = std::mem::take(&mut pass.outcome.problems);
            problems.retain(|id, _| !pass.is_in_line(id) && (wanted.contains_key(id) || pass.owned.contains_key(id)));
            pass.outcome.problems = problems;
            return Ok(());
        }
        outcome.has_changed = true;
    }
    let id = Id::new(Kind::Refusal, "", "");
    outcome.problems.insert(id, "the target's definitions keep changing; check for event triggers there".into());
    Ok(())
}

/// Returns the statements that add the labels that an enum lacks, each at its place.
pub(super) fn add_labels(id: &Id, wanted: &Definition, present: &Definition) -> String {
    let [labels, known] =
        [wanted, present].map(|it| serde_json::from_str::<Vec<String>>(&it.detail).unwrap_or_default());
    let add = |(index, label): (usize, &String)| {
        let place = match index.checked_sub(1) {
            Some(previous) => format!("AFTER {}", literal(&labels[previous])),
            None => format!("BEFORE {}", literal(&known[0])),
        };
        format!("ALTER TYPE {} ADD VALUE {} {place}; ", id.name, literal(label))
    };
    labels.iter().enumerate().filter(|(_, label)| !known.is_empty() && !known.contains(label)).map(add).collect()
}

impl<'a> Pass<'a> {
    /// Forgets the definitions that are gone, and notes how the target prints the new ones.
    fn update_ledger(&mut self) -> Result<(), PostgresError> {
        let Self { ledger, tables, present, owned, .. } = self;
        let mut changes = Vec::new();
        owned.retain(|id, _| id.table.is_empty() || tables.contains_key(&id.table));
        owned.retain(|id, entry| {
            match present.get(id) {
                None => changes.push(ledger.forget(id)),
                Some(present) if entry.result.is_empty() => {
                    entry.result.clone_from(&present.text);
                    changes.push(ledger.record(id, &entry.definition, &entry.result));
                }
                Some(_) => {}
            }
            present.contains_key(id)
        });
        self.sql.query(&changes.join("; ")).map(drop)
    }

    fn is_in_line(&self, id: &Id) -> bool {
        let (Some(wanted), Some(present)) = (self.wanted.get(id), self.present.get(id)) else { return false };
        let is_result = |entry: &Entry| entry.definition.text == wanted.text && entry.result == present.text;
        let is_same = present.text == wanted.text || self.owned.get(id).is_some_and(is_result);
        id.kind <= Kind::Collation || is_same && (id.kind != Kind::Index || present.detail == wanted.detail)
    }

    /// Returns the wanted definitions of some kinds that the target lacks or has in another form.
    fn differing(&self, is_chosen: impl Fn(Kind) -> bool) -> Vec<(&'a Id, &'a Definition)> {
        self.wanted.iter().filter(|(id, _)| is_chosen(id.kind) && !self.is_in_line(id)).collect()
    }

    fn report(&mut self, id: &Id, cause: impl std::fmt::Display) {
        self.outcome.problems.insert(id.clone(), format!("cannot copy {id}: {cause}"));
    }

    /// Runs statements for a definition in one transaction. Returns whether they have succeeded. A failure is a
    /// problem unless its SQLSTATE is `expected`.
    fn attempt(&mut self, id: &Id, statements: &str, expected: &str) -> Result<bool, PostgresError> {
        // A failure in a table may have cost a scan of it, so it is not repeated.
        if !id.table.is_empty() && self.outcome.problems.contains_key(id) {
            return Ok(false);
        }
        match self.handover.transact(self.sql, statements) {
            Ok(()) => {
                self.outcome.problems.remove(id);
                self.has_changed = true;
                return Ok(true);
            }
            Err(error @ PostgresError::Client(_)) => return Err(error),
            Err(error) if error.code() == expected => {}
            Err(error) if self.wanted.contains_key(id) => self.report(id, error),
            Err(error) => _ = self.outcome.problems.insert(id.clone(), format!("cannot drop {id}: {error}")),
        }
        Ok(false)
    }

    fn creation(&self, id: &Id, wanted: &Definition) -> String {
        format!("{}; {}", id.create(wanted, self.present.get(id)), self.ledger.record(id, wanted, ""))
    }

    /// Returns the statements that remove some of the sink's definitions, the dependent ones first.
    fn removal(&self, is_chosen: impl Fn(&Id, &Definition) -> bool) -> String {
        let chosen = self.owned.keys().rev().filter_map(|id| self.present.get_key_value(id));
        let remove =
            |(id, present): (&Id, &Definition)| format!("{}; {}; ", id.remove(present), self.ledger.forget(id));
        chosen.filter(|(id, present)| is_chosen(id, present)).map(remove).collect()
    }

    /// Adds labels to enums. Any other changed type gets another name. The later stages then create the new type, convert
    /// the columns to it and drop the old one.
    fn replace_types(&mut self) -> Result<(), PostgresError> {
        for (id, wanted) in self.differing(|kind| kind == Kind::Type) {
            let Some(present) = self.present.get(id) else { continue };
            let labels = add_labels(id, wanted, present);
            if !labels.is_empty() {
                self.attempt(id, &labels, "")?;
            } else if self.owned.contains_key(id) {
                let qualified = |name: &str| format!("{}.{}", schema_of(&id.name), identifier(name));
                let names = (1..=self.present.len() + 1).map(|number| format!("headwater_old_{number}"));
                let mut names = names.map(|name| (Id::new(Kind::Type, "", &qualified(&name)), name));
                let Some((old, name)) = names.find(|(old, _)| !self.present.contains_key(old)) else { continue };
                let ledger = format!("{}; {}", self.ledger.forget(id), self.ledger.record(&old, present, ""));
                self.attempt(id, &format!("ALTER TYPE {} RENAME TO {name}; {ledger}", id.name), "")?;
                self.present.insert(old, Definition::default());
            } else {
                self.report(id, format_args!("the target has another type of that name; change it to {}", wanted.text));
            }
        }
        Ok(())
    }

    fn create_types(&mut self) -> Result<(), PostgresError> {
        for (id, wanted) in self.differing(|kind| kind <= Kind::Type) {
            match id.kind {
                Kind::Type if self.present.contains_key(id) => continue,
                Kind::Sequence if self.present.contains_key(id) => {
                    self.attempt(id, &format!("ALTER SEQUENCE {} {}", id.name, wanted.text), "")?
                }
                // The user may come to rely on these, so they are never removed.
                Kind::Schema | Kind::Extension | Kind::Collation => self.attempt(id, &wanted.text, "")?,
                _ => self.attempt(id, &self.creation(id, wanted), "")?,
            };
        }
        Ok(())
    }

    /// Gives columns their real types.
    fn convert_columns(&mut self) -> Result<(), PostgresError> {
        for (id, wanted) in self.differing(|kind| kind == Kind::ColumnType) {
            let Some(present) = self.present.get(id) else { continue };
            let in_events = self.tables.get(&id.table).and_then(|table| table.header.type_of(&id.name));
            if in_events != Some(&wanted.detail) {
                self.report(id, "the source has changed it, and no change event has the new type yet");
            } else if present.detail != wanted.detail && !holds_text_form(&present.detail, &wanted.detail) {
                let cause = format!("it is {} in the target; change it to {}", present.text, wanted.text);
                self.report(id, cause);
            } else {
                // These may compare the column with a value of its old type.
                let is_dependent = |other: &Id, its: &Definition| match other.kind {
                    Kind::Default => other.table == id.table && other.name == id.name,
                    Kind::GeneratedColumn | Kind::Index | Kind::Constraint | Kind::ForeignKey => {
                        [&other.table, &its.detail].contains(&&id.table)
                            && mentions(&its.text, &id.name.replace('"', "\"\""))
                    }
                    _ => false,
                };
                if self.attempt(id, &format!("{}{}", self.removal(is_dependent), self.creation(id, wanted)), "")? {
                    self.owned.retain(|other, entry| !is_dependent(other, &entry.definition));
                }
            }
        }
        Ok(())
    }

    /// Removes the sink's definitions that the source has dropped or changed.
    fn remove(&mut self) -> Result<(), PostgresError> {
        let is_stale = |id: &&Id| match id.kind {
            Kind::ColumnType => false,
            Kind::Sequence | Kind::Type => !self.wanted.contains_key(id),
            _ => !self.is_in_line(id),
        };
        for id in self.owned.keys().rev().filter(is_stale).cloned().collect::<Vec<_>>() {
            let Some(present) = self.present.get(&id) else { continue };
            let is_unique =
                present.detail == "UNIQUE" || present.is_primary_key() || present.text.starts_with("UNIQUE");
            let statements = self.removal(|other, its| *other == id || is_unique && its.detail == id.table);
            // A table that the source has dropped stays in the target, and may still use a type.
            self.attempt(&id, &statements, if id.table.is_empty() { "2BP01" } else { "" })?;
        }
        Ok(())
    }

    fn has_copy_of_generated(&self, id: &Id) -> bool {
        self.tables.get(&id.table).is_some_and(|table| table.header.generated.contains(&id.name))
            && self.present.contains_key(&Id { kind: Kind::ColumnType, ..id.clone() })
    }

    fn create(&mut self) -> Result<(), PostgresError> {
        for (id, wanted) in self.differing(|kind| kind > Kind::ColumnType) {
            let sequence = || Id::new(Kind::Sequence, "", &id.name);
            if id.kind == Kind::SequenceOwner && !self.owned.contains_key(&sequence()) {
                continue;
            }
            // The sink has created the table with a primary key on the key of the events.
            let constraints = self.present.range(Id::new(Kind::Constraint, &id.table, "")..);
            let mut constraints =
                constraints.take_while(|(other, _)| (other.kind, &other.table) == (id.kind, &id.table));
            let key = constraints.find(|(other, it)| wanted.is_primary_key() && it.is_primary_key() && *other != id);
            let (statements, expected) = match key {
                // Its name may be taken by a table that has left the source.
                Some((key, present)) if present.text == wanted.text => {
                    let [from, to] = [key, id].map(|it| identifier(&it.name));
                    (format!("ALTER TABLE {} RENAME CONSTRAINT {from} TO {to}", id.table), "42P07")
                }
                // The sink has added an ordinary column for the values that the source sends.
                _ if id.kind == Kind::GeneratedColumn && self.has_copy_of_generated(id) => {
                    (format!("{}; {}", id.remove(wanted), self.creation(id, wanted)), "42703")
                }
                // A definition that names an excluded column is left out with it.
                _ => {
                    let replaced = key.map(|(key, present)| key.remove(present)).unwrap_or_default();
                    (format!("{replaced}; {}", self.creation(id, wanted)), "42703")
                }
            };
            self.attempt(id, &statements, expected)?;
        }
        Ok(())
    }
}

/// Returns whether a column of the type `present` has values of the type `wanted` as PostgreSQL writes them. Events have
/// another form for some built-in types, such as base64 for `bytea`.
fn holds_text_form(present: &str, wanted: &str) -> bool {
    present.starts_with("text") && !wanted.starts_with("bytea")
}
