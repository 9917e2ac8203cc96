//! Compares a table with the layout of its triggers, and decides what the sinks need.
//!
//! The text of the triggers does not show that they have run all the time: SQLite's documented way to rebuild a table saves
//! them and creates them again. The order of the rows of `sqlite_schema` does. A table precedes the tables of its layout, and
//! its triggers precede the layout's view `seal`. `VACUUM` keeps the order among tables, and that among triggers and views.
//!
//! SQLite rewrites the triggers when it renames a table or a column. If they now read like those for the new names, each
//! column is certain to be the one that was in its place.

use rusqlite::OptionalExtension;

use crate::connect::sql::identifier::Quoted;
use crate::connect::sqlite::database::Database;
use crate::connect::sqlite::layout::{Layout, Renames};
use crate::connect::sqlite::own_triggers::OwnTriggers;
use crate::connect::sqlite::triggers::Statements;

/// The events that sinks need when a table gets new triggers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Resend {
    Nothing,
    /// Sinks have all values, and one repeated row tells them the new names.
    OneRow,
    /// Sinks have no wrong rows, but lack some rows or columns.
    Rows,
    TruncateAndRows,
}

/// What must be done about a table's triggers.
#[derive(Debug)]
pub(super) enum Step {
    /// The layout with this ID stays.
    Keep(i64),
    /// The table gets a new layout, after the `suspects` of the old one [are checked](Statements::check_suspects).
    Replace { layout: Box<Layout>, resend: Resend, suspects: Option<[String; 2]> },
}

impl Step {
    pub(super) fn snapshot(layout: Layout) -> Self {
        let layout = Box::new(Layout { renames: Renames::default(), ..layout });
        Self::Replace { layout, resend: Resend::TruncateAndRows, suspects: None }
    }

    /// Returns the step from the `old` triggers to those for `layout`. `may_rename` says that the sinks can follow a rename.
    pub(super) fn between(
        database: &Database,
        old: &Statements<'_>,
        mut layout: Layout,
        triggers: &OwnTriggers,
        may_rename: bool,
    ) -> rusqlite::Result<Self> {
        let is_copying = database.has_table(&old.name("cursor"))?;
        let is_renamed = layout.table != old.layout.table || !layout.extends(old.layout);
        let expected = match is_renamed {
            false => Some(old.layout.clone()),
            true if may_rename && !is_copying => renamed(old, &layout, database.integer("PRAGMA schema_version")?),
            true => None,
        };
        let Some(expected) = expected else { return Ok(Self::snapshot(layout)) };
        let present = Statements { layout: &expected, ..*old };
        if position_in_schema(database, &present)?.is_none_or(|position| triggers.run_before(&layout.table, position)) {
            return Ok(Self::snapshot(layout));
        }
        layout.renames = expected.renames.clone();
        let has_all_values = layout.columns.len() == expected.columns.len() && !is_copying;
        let has_rows = || database.connection.prepare(&format!("SELECT 1 FROM {}", Quoted(&layout.table)))?.exists([]);
        let resend = match () {
            () if layout == *old.layout => return Ok(Self::Keep(old.id)),
            () if has_all_values && !is_renamed => Resend::Nothing,
            // No row would bring the new columns to the sinks.
            () if !has_rows()? => Resend::TruncateAndRows,
            () if has_all_values => Resend::OneRow,
            () => Resend::Rows,
        };
        Ok(Self::Replace { layout: Box::new(layout), resend, suspects: Some(present.check_suspects()) })
    }
}

/// Returns what renames would have made of the `old` layout if they have led to `new`, or `None` if they cannot have, or
/// if a sink could mistake one column for another.
fn renamed(old: &Statements<'_>, new: &Layout, schema_version: i64) -> Option<Layout> {
    let (id, old) = (old.id, old.layout);
    let columns = new.columns.get(..old.columns.len())?;
    let pairs = || old.columns.iter().zip(columns);
    let fresh =
        Vec::from_iter(pairs().map(|(old, new)| (old.0.clone(), new.0.clone())).filter(|(old, new)| old != new));
    let has_same_types = old.version == new.version && pairs().all(|(old, new)| old.1 == new.1);
    if !has_same_types || fresh.is_empty() && old.table == new.table {
        return None;
    }
    // A sink may have missed the earlier renames, if a transform has dropped their events.
    let mut renames = old.renames.clone();
    for (_, name) in &mut renames.columns {
        fresh.iter().find(|(old, _)| old == name).into_iter().for_each(|(_, new)| name.clone_from(new));
    }
    renames.columns.retain(|(old, new)| old != new);
    renames.columns.extend(fresh);
    if old.table != new.table {
        renames.table = Some((old.table.clone(), format!("{id}:{schema_version}")));
    }
    let reuses_name = renames.columns.iter().any(|(old, _)| new.columns.iter().any(|(name, _)| name == old));
    (!reuses_name).then(|| Layout {
        table: new.table.clone(),
        columns: columns.to_vec(),
        key: new.key.clone(),
        uniqueness: new.uniqueness.clone(),
        renames,
        ..old.clone()
    })
}

/// Returns the row ID in `sqlite_schema` of the last trigger of `statements`. Returns `None` if any part is missing or
/// changed, or if the table or a trigger was created again.
fn position_in_schema(database: &Database, statements: &Statements<'_>) -> rusqlite::Result<Option<i64>> {
    let position_by = |condition: &str, value: &str| {
        let mut query =
            database.connection.prepare_cached(&format!("SELECT rowid FROM sqlite_schema WHERE {condition}"))?;
        query.query_row([value], |row| row.get::<_, i64>(0)).optional()
    };
    let mut last = None;
    for sql in statements.definitions() {
        let Some(position) = position_by("sql = ?", &sql)? else { return Ok(None) };
        last = last.max(sql.starts_with("CREATE TRIGGER").then_some(position));
    }
    let (layout, position_of) = (statements.layout, |name: &str| position_by("type <> 'trigger' AND name = ?", name));
    let is_intact = position_of(&layout.table)? < position_of(&statements.name("suspects"))?
        && (!layout.is_sealed || last < position_of(&statements.name("seal"))?)
        && (layout.optional.is_empty() || database.has_table(&statements.name("nulls"))?);
    Ok(last.filter(|_| is_intact))
}
