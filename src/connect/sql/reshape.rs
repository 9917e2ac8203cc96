//! How a target table follows the columns, the types and the key of its source.
//!
//! A table that has rows only gains columns, loses columns, and has types widened. Any other change needs values that
//! only the source has, so it waits for a `t`, which empties the table.

use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::columns::Columns;
use crate::connect::sql::entry::{Entry, Gap};
use crate::connect::sql::row::{Row, Value};
use crate::connect::sql::store::{Problem, Rebuild, Store};

/// Renames the columns that the header `new` says were renamed, in the table and in its entry. Returns the reason if it cannot.
pub(super) fn rename_columns<S: Store>(
    store: &mut S,
    table: &mut S::Table,
    entry: &mut Entry,
    new: &Columns,
) -> Result<Option<String>, Problem> {
    let Some(known) = &mut entry.columns else { return Ok(None) };
    for (old, name) in &new.renamed {
        if known.type_of(old).is_none() || known.type_of(name).is_some() || new.type_of(name).is_none() {
            continue;
        }
        // A user may have made the same change.
        let is_done = S::has_column(table, name) && !S::has_column(table, old);
        if !is_done && !store.rename_column(table, old, name)? {
            return Ok(Some(format!(
                "the source has renamed the column {old:?} to {name:?}, which the sink cannot repeat in the target"
            )));
        }
        let names = known.columns.iter_mut().map(|(column, _)| column).chain(&mut known.key);
        names.filter(|column| *column == old).for_each(|column| column.clone_from(name));
    }
    Ok(None)
}

/// Returns why the rows of a table would not be exact under the header `new`.
pub(super) fn obstacle<S: Store>(table: &S::Table, entry: &Entry, new: &Columns) -> Option<String> {
    if new.stale && entry.columns.as_ref().is_some_and(|old| !old.has_shape_of(new)) {
        return Some("the source's table was changed in a way that sends no rows".into());
    }
    key_obstacle::<S>(table, entry, &new.key).or_else(|| {
        retyped(entry, new)
            .filter(|(name, old, new)| !is_widening(old, new) && S::has_column(table, name))
            .find(|(name, old, kind)| !S::is_converted(table, name, old, kind, new.snapshot))
            .map(|(name, old, new)| format!("the source's column {name:?} has changed from {old} to {new}"))
    })
}

/// Returns why the rows of a table would not be found by the key `new`.
pub(super) fn key_obstacle<S: Store>(table: &S::Table, entry: &Entry, new: &[String]) -> Option<String> {
    let old = entry.key()?;
    let is_same = old.len() == new.len() && old.iter().all(|name| new.contains(name));
    (!is_same && !S::has_key(table, new)).then(|| format!("the source's key has changed from {old:?} to {new:?}"))
}

/// Returns the name, the old type and the new type of each column whose type has changed.
fn retyped<'a>(entry: &'a Entry, new: &'a Columns) -> impl Iterator<Item = (&'a str, &'a str, &'a str)> {
    let common = entry.source_columns().filter_map(|(name, old)| Some((&**name, &**old, new.type_of(name)?)));
    common.filter(|(_, old, new)| old != new)
}

/// Returns the [retyped] columns whose new types hold all of their values.
fn widened<'a>(entry: &'a Entry, new: &'a Columns) -> impl Iterator<Item = (&'a str, &'a str, &'a str)> {
    retyped(entry, new).filter(|(_, old, new)| is_widening(old, new))
}

/// Gives the columns those of their new types that hold all of their values.
pub(super) fn widen<S: Store>(
    store: &mut S,
    table: &mut S::Table,
    entry: &Entry,
    new: &Columns,
) -> Result<(), Problem> {
    widened(entry, new).try_for_each(|(name, old, new)| store.widen(table, name, old, new))
}

/// Widens the types of a table that foreign keys refer to.
///
/// A change of type makes the database check those keys again. While the table waits for a snapshot, other tables can get rows
/// that refer to rows which it lacks, and the check would then fail. So the sink calls this as soon as it knows the new types.
///
/// Returns the name and the new type of each column that it has widened.
pub(super) fn widen_referenced<S: Store>(
    store: &mut S,
    table: &mut S::Table,
    entry: &Entry,
    new: &Columns,
) -> Result<Vec<(String, String)>, Problem> {
    let wider = Vec::from_iter(widened(entry, new).map(|(name, _, new)| (name.to_owned(), new.to_owned())));
    if wider.is_empty() || entry.state.table_id.is_none() || !store.is_referenced(table)? {
        return Ok(Vec::new());
    }
    widen(store, table, entry, new)?;
    Ok(wider)
}

/// Follows a header that has no [`obstacle`], in a table that may have rows. `fill` is the header's field of that name.
pub(super) fn alter<S: Store>(
    store: &mut S,
    table: &mut S::Table,
    entry: &mut Entry,
    new: &Columns,
    fill: &Row<'_>,
) -> Result<(), Problem> {
    let Some(old) = &entry.columns else { return store.extend(table, new, &[]) };
    let (added, dropped): (Vec<_>, Vec<_>) = (new.names_not_in(old).collect(), old.names_not_in(new).collect());
    // Only a source that took snapshots at the time of the change tells a rename from a new column, and sends a new
    // column's default. Otherwise the old column has the only values.
    let is_watched = old.snapshot && new.snapshot;
    let is_exact = is_watched || !new.snapshot && new.origin.is_some() && added.is_empty();
    if new.snapshot && !old.snapshot && old.columns != new.columns {
        entry.state.open_gap(Gap::EarlierMigration);
    } else if !is_exact && !dropped.is_empty() && added.iter().any(|name| !S::has_column(table, name)) {
        entry.state.open_gap(Gap::ReplacedColumn);
    }
    for name in dropped.iter().filter(|_| is_exact && entry.state.is_created) {
        store.drop_column(table, name)?;
    }
    widen(store, table, entry, new)?;
    // A column that the table has already is a former one, or a user has added it and may have filled it.
    let is_former = |name| entry.state.former_columns.iter().any(|(former, _)| former == name);
    let is_null = |name| (is_watched || is_former(name)) && !new.key.iter().any(|key| key == name);
    let value = |name| fill.get(name).or(is_null(name).then_some(&Value::Null));
    store.extend(table, new, &added.iter().filter_map(|&name| Some((name, value(name)?))).collect::<Vec<_>>())
}

/// Returns whether a `t` with the header `new` changes the definition of a table that exists.
pub(super) fn needs_rebuild(entry: &Entry, new: &Columns) -> bool {
    let Entry { columns, state, .. } = entry;
    columns.as_ref().is_none_or(|old| !old.has_shape_of(new))
        || state.is_created && (state.is_guessed || !state.former_columns.is_empty())
}

/// Follows the header of a `t`, in a table that exists and has been truncated.
pub(super) fn rebuild<S: Store>(
    store: &mut S,
    table: &mut S::Table,
    entry: &mut Entry,
    new: &Columns,
) -> Result<(), Problem> {
    let (is_created, is_guessed) = (entry.state.is_created, entry.state.is_created && entry.state.is_guessed);
    if let Some(reason) = key_obstacle::<S>(table, entry, &new.key)
        && !is_created
        && entry.key().is_some_and(|old| !old.is_empty() && S::has_key(table, old))
    {
        return Err(Problem::Failed(ConnectorError::fatal(format!(
            "{reason}, and the sink drops no key of the table {}, which it has not created; give the table the new key, \
             or drop the table",
            entry.target
        ))));
    }
    if needs_rebuild(entry, new) {
        let (previous, known) = (entry.columns.as_ref(), entry.source_columns().collect());
        store.rebuild(table, &Rebuild { source: new, previous, known, is_created, is_guessed })?;
    }
    entry.state.is_guessed = false;
    store.extend(table, new, &[])
}

/// Records that a table has followed the header `new`.
pub(super) fn adopt<S: Store>(table: &S::Table, entry: &mut Entry, new: Columns) {
    let former = entry.source_columns().filter(|(name, _)| new.type_of(name).is_none() && S::has_column(table, name));
    entry.state.former_columns = former.cloned().collect();
    entry.columns = Some(new);
}

/// Returns an alert for each column that the sink could not drop from its own table, between the entries `old` and `new`.
pub(super) fn kept_columns(old: &Entry, Entry { target, columns, state, .. }: &Entry) -> Vec<String> {
    // In SQLite, a name in another case is the same column.
    let is_current = |name: &str| columns.iter().flat_map(|it| &it.columns).any(|it| it.0.eq_ignore_ascii_case(name));
    let kept = state.former_columns.iter().filter(|it| !old.state.former_columns.contains(it) && !is_current(&it.0));
    let alert = |(name, _): &(String, String)| {
        format!(
            "the table {target} keeps the column {name:?}, which its source no longer has; drop it, together with any view \
             that uses it"
        )
    };
    kept.filter(|_| state.is_created && state.takes_snapshots).map(alert).collect()
}

/// Returns whether the type `new` holds every value of `old`, and a cast changes none of them.
fn is_widening(old: &str, new: &str) -> bool {
    /// Splits `timestamp(3) with time zone` into `timestamp with time zone` and its modifiers.
    fn split(name: &str) -> Option<(String, Vec<i64>)> {
        let Some((start, rest)) = name.split_once('(') else { return Some((name.into(), Vec::new())) };
        let (modifiers, end) = rest.split_once(')')?;
        let modifiers = modifiers.split(',').map(|number| number.parse::<i32>().ok().map(i64::from));
        Some((format!("{start}{end}"), modifiers.collect::<Option<_>>()?))
    }
    let elements = old.strip_suffix("[]").zip(new.strip_suffix("[]")).unwrap_or((old, new));
    let Some(((old, from), (new, to))) = split(elements.0).zip(split(elements.1)) else { return false };
    let is_text = |name: &str| matches!(name, "text" | "character varying");
    let is_time = old.starts_with("time") || old.starts_with("interval");
    match (&*old, &*new, &from[..], &to[..]) {
        ("smallint", "integer" | "bigint", ..) | ("integer", "bigint", ..) => true,
        _ if old != new && !(is_text(&old) && is_text(&new)) => false,
        ("numeric" | "text" | "character varying" | "bit varying", _, _, []) => true,
        ("numeric", _, [digits, scale], [new_digits, new_scale]) => {
            new_scale >= scale && new_digits - new_scale >= digits - scale
        }
        ("character varying" | "bit varying", _, [length], [new_length]) => new_length >= length,
        _ => is_time && to.first().unwrap_or(&6) >= from.first().unwrap_or(&6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_type_that_holds_every_value_is_wider() {
        for (narrow, wide) in [
            ("smallint", "bigint"),
            ("character varying(3)", "character varying(4)"),
            ("character varying(3)[]", "text[]"),
            ("numeric(5,1)", "numeric(8,3)"),
            ("numeric(5,1)", "numeric"),
            ("timestamp(3) with time zone", "timestamp with time zone"),
            ("interval day to second(1)", "interval day to second(2)"),
        ] {
            assert!(is_widening(narrow, wide) && !is_widening(wide, narrow), "{narrow}, {wide}");
        }
        assert!(is_widening("text", "character varying"));
        for (old, new) in [
            ("numeric(5,1)", "numeric(5,2)"),
            ("timestamp without time zone", "timestamp with time zone"),
            ("character(3)", "character(4)"),
            ("real", "double precision"),
            ("integer", "bigint[]"),
            ("numeric(", "numeric"),
        ] {
            assert!(!is_widening(old, new), "{old}, {new}");
        }
    }
}
