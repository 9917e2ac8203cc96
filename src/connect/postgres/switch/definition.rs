//! The definitions that the target gets from the source, and the statements that create and remove each.

use std::fmt;

use crate::common::sorted::SortedMap;
use crate::connect::postgres::quote::identifier;
use crate::connect::sql::columns::Columns;

/// A table that the sink writes, with the quoted names of its source and of itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct CopiedTable {
    pub(super) source: String,
    pub(super) target: String,
    /// The last `hw-columns` header. Its types are unchecked input, and are only compared.
    pub(super) header: Columns,
}

/// The kinds of definitions, in the order in which they are created. The ledger stores their names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Schema,
    Extension,
    Collation,
    Sequence,
    Type,
    ColumnType,
    GeneratedColumn,
    NotNull,
    Default,
    Identity,
    SequenceOwner,
    Index,
    Constraint,
    ForeignKey,
    /// The sink links a table to its parent itself, but that fails until both have the same definitions.
    Parent,
    /// A note that the table has refused a row, so that it is created with the types of the events.
    Refusal,
}

impl Kind {
    pub(super) fn parse(name: &str) -> Option<Self> {
        serde_json::from_value(name.into()).ok()
    }

    pub(super) fn name(self) -> String {
        serde_json::json!(self).as_str().unwrap_or_default().into()
    }
}

/// The identity of a definition in the target.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Id {
    pub(super) kind: Kind,
    /// The quoted name of the table, or nothing for a definition outside tables.
    pub(super) table: String,
    /// The plain name of a column, index or constraint. Any other name is quoted and qualified.
    pub(super) name: String,
}

/// A definition as SQL.
#[derive(Clone, Debug, Default)]
pub(super) struct Definition {
    /// The clause that describes it. For a schema, extension, collation or type it is the whole statement.
    pub(super) text: String,
    /// A column's type in change events, the table that a foreign key refers to, `UNIQUE` for such an index, or an enum's
    /// labels as a JSON array.
    pub(super) detail: String,
    /// A column's place in its table.
    pub(super) place: u32,
}

pub(super) type Definitions = SortedMap<Id, Definition>;

impl Definition {
    pub(super) fn new(text: String) -> Self {
        Self { text, ..Self::default() }
    }

    pub(super) fn is_primary_key(&self) -> bool {
        self.text.starts_with("PRIMARY KEY")
    }
}

impl Id {
    pub(super) fn new(kind: Kind, table: &str, name: &str) -> Self {
        Self { kind, table: table.into(), name: name.into() }
    }

    /// Returns the statement that creates the definition. `present` is the one that it replaces, if any.
    pub(super) fn create(&self, wanted: &Definition, present: Option<&Definition>) -> String {
        let (Self { kind, table, name }, quoted, Definition { text, detail, .. }) =
            (self, identifier(&self.name), wanted);
        let sql = match kind {
            Kind::Sequence => format!("CREATE SEQUENCE {name} {text}"),
            // Text is what the source's type has written, so reading it invents no value. Any other column only changes
            // its domain or its collation.
            Kind::ColumnType if present.is_some_and(|present| present.detail.starts_with("text")) => {
                return format!("ALTER TABLE {table} ALTER {quoted} TYPE {text} USING {quoted}::text::{text}");
            }
            Kind::ColumnType => return format!("ALTER TABLE {table} ALTER {quoted} TYPE {text}"),
            Kind::GeneratedColumn => format!("ALTER TABLE {table} ADD {quoted} {text}"),
            Kind::NotNull => format!("ALTER TABLE {table} ALTER {quoted} SET NOT NULL"),
            Kind::Default => format!("ALTER TABLE ONLY {table} ALTER {quoted} SET DEFAULT {text}"),
            Kind::Identity => format!("ALTER TABLE {table} ALTER {quoted} ADD {text}"),
            Kind::SequenceOwner => format!("ALTER SEQUENCE {name} OWNED BY {table}.{text}"),
            Kind::Index => format!("CREATE {detail} INDEX {quoted} ON {table} {text}"),
            Kind::Constraint | Kind::ForeignKey => format!("ALTER TABLE {table} ADD CONSTRAINT {quoted} {text}"),
            Kind::Parent => format!("ALTER TABLE {table} INHERIT {name}"),
            Kind::Schema | Kind::Extension | Kind::Collation | Kind::Type | Kind::Refusal => text.clone(),
        };
        format!("{}; {sql}", present.map(|present| self.remove(present)).unwrap_or_default())
    }

    /// Returns the statement that removes the definition. It never cascades, so it cannot remove anything of the user's.
    pub(super) fn remove(&self, present: &Definition) -> String {
        let (Self { kind, table, name }, quoted, plain) = (self, identifier(&self.name), &present.detail);
        match kind {
            Kind::Sequence => format!("DROP SEQUENCE {name}"),
            Kind::Type => format!("DROP TYPE {name}"),
            Kind::ColumnType => format!("ALTER TABLE {table} ALTER {quoted} TYPE {plain} USING {quoted}::{plain}"),
            Kind::GeneratedColumn => format!("ALTER TABLE {table} DROP {quoted}"),
            Kind::NotNull => format!("ALTER TABLE {table} ALTER {quoted} DROP NOT NULL"),
            Kind::Default => format!("ALTER TABLE ONLY {table} ALTER {quoted} DROP DEFAULT"),
            Kind::Identity => format!("ALTER TABLE {table} ALTER {quoted} DROP IDENTITY"),
            Kind::SequenceOwner => format!("ALTER SEQUENCE {name} OWNED BY NONE"),
            Kind::Index => format!("DROP INDEX IF EXISTS {}.{quoted}", schema_of(table)),
            Kind::Constraint | Kind::ForeignKey => format!("ALTER TABLE {table} DROP CONSTRAINT IF EXISTS {quoted}"),
            Kind::Parent => format!("ALTER TABLE {table} NO INHERIT {name}"),
            Kind::Schema | Kind::Extension | Kind::Collation | Kind::Refusal => String::new(),
        }
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self { kind, table, name }, quoted) = (self, identifier(&self.name));
        let words = kind.name().replace('_', " ");
        match kind {
            _ if table.is_empty() => write!(f, "the {words} {name}"),
            Kind::SequenceOwner | Kind::Parent => write!(f, "the link between {table} and {name}"),
            Kind::NotNull => write!(f, "the NOT NULL constraint of {table}.{quoted}"),
            Kind::ColumnType | Kind::Default | Kind::Identity => write!(f, "the {words} of {table}.{quoted}"),
            _ => write!(f, "the {words} {quoted} of {table}"),
        }
    }
}

pub(super) fn qualified(schema: &str, name: &str) -> String {
    format!("{}.{}", identifier(schema), identifier(name))
}

/// Returns the quoted schema of a quoted name. It ends at the first dot outside quotes.
pub(super) fn schema_of(name: &str) -> &str {
    let mut dots = name.match_indices('.').map(|(at, _)| &name[..at]);
    dots.find(|start| start.matches('"').count().is_multiple_of(2)).unwrap_or_default()
}

/// Returns whether `name` occurs in `text` other than as a part of a longer word.
pub(super) fn mentions(text: &str, name: &str) -> bool {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    text.match_indices(name)
        .any(|(at, _)| !text[..at].ends_with(is_word) && !text[at + name.len()..].starts_with(is_word))
}
