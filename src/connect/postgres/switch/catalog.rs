//! Reads definitions from the catalog of the source or of the target, with the names that they have in the target.
//!
//! The session's `search_path` must be `pg_catalog`, so that the server qualifies every other name.

use serde_json::{Value, json};

use crate::common::sorted::SortedMap;
use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::switch::definition::{
    CopiedTable, Definition, Definitions, Id, Kind, qualified, schema_of,
};

/// The number of tables or sequences in one transaction. Reading a definition or a value takes a lock.
pub(super) const LOCKS_MAX: usize = 50;

/// Returns a text that changes with any definition outside temporary tables. It locks no table of the user's.
pub(super) const FINGERPRINT: &str = "
    WITH r AS (SELECT oid, xmin, relkind FROM pg_class WHERE oid >= 16384 AND relpersistence <> 't')
    SELECT concat(count(*), ' ', sum(hashtext(xmin::text))) FROM (SELECT xmin FROM r
        UNION ALL SELECT xmin FROM pg_attribute WHERE attrelid IN (SELECT oid FROM r)
        UNION ALL SELECT xmin FROM pg_attrdef WHERE adrelid IN (SELECT oid FROM r)
        UNION ALL SELECT xmin FROM pg_index WHERE indrelid IN (SELECT oid FROM r)
        UNION ALL SELECT xmin FROM pg_sequence WHERE seqrelid IN (SELECT oid FROM r)
        UNION ALL SELECT xmin FROM pg_constraint WHERE conrelid = 0 OR conrelid IN (SELECT oid FROM r)
        UNION ALL SELECT xmin FROM pg_depend
            WHERE classid = 'pg_class'::regclass AND objid IN (SELECT oid FROM r WHERE relkind = 'S')
        UNION ALL SELECT xmin FROM pg_type WHERE typrelid = 0 AND typelem = 0
        UNION ALL SELECT xmin FROM pg_proc WHERE oid >= 16384
        UNION ALL SELECT xmin FROM pg_enum UNION ALL SELECT xmin FROM pg_namespace) AS versions";

/// The view `collated`, with the `COLLATE` clause for each collation.
const COLLATED: &str = "collated (id, clause) AS (
    SELECT oid, format(' COLLATE %s.%I', collnamespace::regnamespace, collname) FROM pg_collation)";

/// Lists the definitions in the tables `$1`, except those that involve a sequence. `chain` leads through domains and
/// array elements to the type that a column has in change events.
const IN_TABLES: &str = "
    columns AS (SELECT attrelid, attnum, attname::text, attnotnull, attgenerated, atttypid, atttypmod,
            pg_get_expr(adbin, adrelid) AS expression, concat(format_type(atttypid, atttypmod),
            (SELECT clause FROM collated WHERE id = attcollation AND id <> typcollation)) AS type
        FROM pg_attribute JOIN pg_type t ON t.oid = atttypid LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
        WHERE attrelid = ANY($1::oid[]) AND attnum > 0 AND NOT attisdropped)
    SELECT attrelid, kind, attname, text, detail, attnum FROM columns, LATERAL (VALUES
        ('column_type', attgenerated = '', type, (
            WITH RECURSIVE chain (id, modifier, depth, arrays) AS (SELECT atttypid, atttypmod, 0, 0 UNION ALL
                SELECT CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
                    CASE typtype WHEN 'd' THEN typtypmod ELSE modifier END, depth + 1, arrays + (typtype <> 'd')::int
                FROM chain JOIN pg_type ON oid = id WHERE typtype = 'd' OR typinput = 'array_in'::regproc)
            SELECT CASE WHEN arrays < 2 AND typnamespace = 'pg_catalog'::regnamespace THEN format_type(id, modifier)
                ELSE 'text' END || repeat('[]', least(arrays, 1))
            FROM chain JOIN pg_type ON oid = id ORDER BY depth DESC LIMIT 1)),
        ('generated_column', attgenerated <> '', type || ' GENERATED ALWAYS AS (' || expression || ') '
            || CASE attgenerated WHEN 's' THEN 'STORED' ELSE 'VIRTUAL' END, ''),
        ('not_null', attnotnull, 'NOT NULL', ''),
        ('default', attgenerated = '', expression, '')) AS parts (kind, applies, text, detail) WHERE applies
    UNION ALL SELECT conrelid, CASE contype WHEN 'f' THEN 'foreign_key' ELSE 'constraint' END, conname,
            pg_get_constraintdef(oid), nullif(confrelid, 0)::regclass::text, confrelid::int8
        FROM pg_constraint c WHERE conrelid = ANY($1) AND contype IN ('c', 'f', 'p', 'u', 'x')
            AND NOT EXISTS (SELECT FROM pg_constraint WHERE oid = c.conparentid AND conrelid = c.conrelid)
    UNION ALL SELECT inhrelid, 'parent', '', 'INHERIT', NULL, inhparent::int8 FROM pg_inherits JOIN pg_class ON oid = inhrelid
        WHERE inhrelid = ANY($1) AND NOT relispartition
    UNION ALL SELECT indrelid, 'index', relname, substr(whole, strpos(whole, name || ' USING ') + length(name) + 1),
            CASE WHEN indisunique THEN 'UNIQUE' END, 0
        FROM pg_index JOIN pg_class ON oid = indexrelid, pg_get_indexdef(oid) whole, concat(' ', indrelid::regclass) name
        WHERE indrelid = ANY($1) AND indisvalid
            AND NOT EXISTS (SELECT FROM pg_constraint WHERE (conrelid, conindid) = (indrelid, indexrelid) AND contype <> 'f')";

/// Lists the schemas, extensions, collations and types that the columns `$1` and their tables need, or with `null` all.
/// The columns of `pg_collation` and `pg_range` differ between versions, so those rows are read as JSON.
const OUTSIDE_TABLES: &str = "
    copied AS (SELECT attrelid, attnum FROM jsonb_each(nullif($1::jsonb, 'null')) JOIN pg_attribute ON attrelid = key::oid
        WHERE value ? attname::text OR attgenerated <> ''),
    needed (class, id, part) AS (SELECT 'pg_class'::regclass::oid, attrelid, attnum::int FROM copied
        UNION SELECT d.tableoid, oid, 0 FROM pg_attrdef d JOIN copied ON (adrelid, adnum) = (attrelid, attnum)
        UNION SELECT tableoid, oid, 0 FROM pg_constraint WHERE conrelid IN (SELECT attrelid FROM copied)
        UNION SELECT 'pg_class'::regclass::oid, indexrelid, 0 FROM pg_index WHERE indrelid IN (SELECT attrelid FROM copied)
        UNION SELECT next.* FROM needed, LATERAL (
            SELECT refclassid, refobjid, 0 FROM pg_depend
                WHERE (classid, objid, objsubid) = (class, id, part) AND refclassid <> 'pg_class'::regclass
            UNION ALL SELECT 'pg_class'::regclass::oid, attrelid, attnum FROM pg_type t
                JOIN pg_attribute ON attrelid = typrelid WHERE (t.tableoid, t.oid) = (class, id)
            UNION ALL SELECT tableoid, oid, 0 FROM pg_constraint WHERE class = 'pg_type'::regclass AND contypid = id) next),
    objects (class, id, kind, namespace, name, text, detail) AS (
        SELECT tableoid, oid, 'schema', 0::oid, nspname, format('CREATE SCHEMA %I', nspname), NULL::text FROM pg_namespace
        UNION ALL SELECT tableoid, oid, 'extension', 0, extname,
            format('CREATE EXTENSION %I SCHEMA %s CASCADE', extname, extnamespace::regnamespace), NULL FROM pg_extension
        UNION ALL SELECT c.tableoid, oid, 'collation', collnamespace, collname,
            format('CREATE COLLATION %s.%I (%s)', collnamespace::regnamespace, collname, concat_ws(', ',
                'provider = ' || CASE collprovider WHEN 'i' THEN 'icu' WHEN 'b' THEN 'builtin' ELSE 'libc' END,
                coalesce('locale = ' || quote_literal(coalesce(j ->> 'colllocale', j ->> 'colliculocale')),
                    format('lc_collate = %L, lc_ctype = %L', collcollate, collctype)),
                'rules = ' || quote_literal(j ->> 'collicurules'), 'deterministic = ' || collisdeterministic::text)), NULL
            FROM pg_collation c, to_jsonb(c) j WHERE oid >= 16384
        UNION ALL SELECT t.tableoid, t.oid, 'type', typnamespace, typname, CASE typtype
            WHEN 'e' THEN format('CREATE TYPE %s AS ENUM (%s)', name, (
                SELECT string_agg(quote_literal(enumlabel), ', ' ORDER BY enumsortorder) FROM pg_enum WHERE enumtypid = t.oid))
            WHEN 'c' THEN format('CREATE TYPE %s AS (%s)', name, (
                SELECT string_agg(format('%I %s%s', attname, format_type(atttypid, atttypmod), clause), ', ' ORDER BY attnum)
                FROM pg_attribute LEFT JOIN collated ON id = attcollation AND id <> 100
                WHERE attrelid = typrelid AND NOT attisdropped))
            WHEN 'r' THEN (SELECT format('CREATE TYPE %s AS RANGE (%s)', name, concat_ws(', ',
                    'subtype = ' || format_type(rngsubtype, NULL), 'subtype_diff = ' || nullif(rngsubdiff::text, '-'),
                    (SELECT format('subtype_opclass = %s.%I', opcnamespace::regnamespace, opcname) FROM pg_opclass
                        WHERE oid = rngsubopc AND NOT opcdefault),
                    (SELECT 'collation = ' || substr(clause, 10) FROM collated WHERE id = rngcollation AND id <> 100),
                    'multirange_type_name = ' || format_type((to_jsonb(r) ->> 'rngmultitypid')::oid, NULL)))
                FROM pg_range r WHERE rngtypid = t.oid)
            ELSE concat('CREATE DOMAIN ', name, ' AS ', format_type(typbasetype, typtypmod),
                (SELECT clause FROM collated WHERE id = typcollation AND id <> 100),
                ' DEFAULT ' || pg_get_expr(typdefaultbin, 0), CASE WHEN typnotnull THEN ' NOT NULL' END,
                (SELECT string_agg(format('; ALTER DOMAIN %s ADD CONSTRAINT %I %s', name, conname, pg_get_constraintdef(oid)),
                    '' ORDER BY conname) FROM pg_constraint WHERE contypid = t.oid AND contype = 'c')) END,
            (SELECT json_agg(enumlabel ORDER BY enumsortorder)::text FROM pg_enum WHERE enumtypid = t.oid)
            FROM pg_type t, format('%s.%I', typnamespace::regnamespace, typname) name WHERE t.oid >= 16384
                AND (typtype IN ('d', 'e', 'r') OR (SELECT relkind FROM pg_class WHERE oid = typrelid) = 'c'))
    SELECT kind, nspname, name, text, detail FROM objects LEFT JOIN pg_namespace n ON n.oid = namespace
    WHERE ($1 = 'null' OR (class, id) IN (SELECT class, id FROM needed))
        AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid) = (class, id) AND deptype = 'e')";

/// Lists the sequences, each with the column that owns it and the tables whose defaults use it.
const SEQUENCES: &str = "
    SELECT nspname, relname, s.oid::regclass, format_type(seqtypid, NULL),
        format('INCREMENT %s MINVALUE %s MAXVALUE %s START %s CACHE %s %s', seqincrement, seqmin, seqmax, seqstart, seqcache,
            CASE WHEN seqcycle THEN 'CYCLE' ELSE 'NO CYCLE' END),
        attrelid, attname, CASE WHEN deptype = 'i' THEN CASE attidentity WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END END,
        (SELECT string_agg(adrelid::text, ' ') FROM pg_depend JOIN pg_attrdef d ON (d.tableoid, d.oid) = (classid, objid)
            WHERE (refclassid, refobjid) = (s.tableoid, s.oid))
    FROM pg_sequence JOIN pg_class s ON s.oid = seqrelid JOIN pg_namespace n ON n.oid = relnamespace
    LEFT JOIN pg_depend ON (classid, objid) = (s.tableoid, s.oid) AND deptype IN ('a', 'i', 'e')
    LEFT JOIN pg_attribute ON (refclassid, refobjid, refobjsubid) = (s.tableoid, attrelid, attnum)
    WHERE relpersistence <> 't' AND deptype IS DISTINCT FROM 'e'";

/// A sequence of the source, with its quoted names.
pub(super) struct Sequence {
    pub(super) source: String,
    pub(super) target: String,
    pub(super) is_descending: bool,
}

/// The definitions of some tables in one database.
pub(super) struct Catalog<'a> {
    /// The tables that exist, by their OID.
    pub(super) tables: SortedMap<String, &'a CopiedTable>,
    pub(super) definitions: Definitions,
    pub(super) sequences: Vec<Sequence>,
    /// The reasons why definitions of the source were left out.
    pub(super) problems: Vec<String>,
    is_source: bool,
}

impl<'a> Catalog<'a> {
    /// Reads the definitions inside the tables. The source's leave out the columns that the events do not have.
    pub(super) fn read(sql: &mut Connection, all: &'a [CopiedTable], is_source: bool) -> Result<Self, PostgresError> {
        let names: Vec<_> = all.iter().map(|table| if is_source { &table.source } else { &table.target }).collect();
        let oids = "SELECT to_regclass(value)::oid FROM jsonb_array_elements_text($1)";
        let oids = sql.query_with(oids, &[&json!(names).to_string()])?.into_iter().map(texts);
        let tables: SortedMap<_, _> = oids.map(|[oid]| oid).zip(all).filter(|(oid, _)| !oid.is_empty()).collect();
        let (mut definitions, mut problems) = (Definitions::new(), Vec::new());
        for oids in tables.keys().cloned().collect::<Vec<_>>().chunks(LOCKS_MAX) {
            let rows =
                sql.query_with(&format!("WITH {COLLATED}, {IN_TABLES}"), &[&format!("{{{}}}", oids.join(","))])?;
            for [oid, kind, name, mut text, mut detail, number] in rows.into_iter().map(texts) {
                // The text is missing if the object has just been dropped.
                let (Some(table), Some(kind), false) = (tables.get(&oid), Kind::parse(&kind), text.is_empty()) else {
                    continue;
                };
                let mut id = Id::new(kind, &table.target, &name);
                if kind == Kind::Parent {
                    let Some(parent) = tables.get(&number) else { continue };
                    id.name.clone_from(&parent.target);
                } else if kind == Kind::ForeignKey {
                    let Some(parent) = tables.get(&number).map(|parent| parent.target.clone()) else {
                        problems.push(format!("cannot copy {id}: it refers to {detail}, which is not copied"));
                        continue;
                    };
                    text = text.replacen(&format!(") REFERENCES {detail}("), &format!(") REFERENCES {parent}("), 1);
                    detail = parent;
                }
                let is_excluded = matches!(kind, Kind::ColumnType | Kind::NotNull | Kind::Default)
                    && table.header.type_of(&name).is_none()
                    && !definitions.contains_key(&Id { kind: Kind::GeneratedColumn, ..id.clone() });
                if !(is_source && is_excluded) {
                    definitions.insert(id, Definition { text, detail, place: number.parse().unwrap_or(0) });
                }
            }
        }
        Ok(Self { tables, definitions, sequences: Vec::new(), problems, is_source })
    }

    /// Adds the schemas, extensions, collations and types: in the source those that the tables need, in the target all.
    pub(super) fn with_types(mut self, sql: &mut Connection) -> Result<Self, PostgresError> {
        let names = |table: &CopiedTable| table.header.columns.iter().map(|(name, _)| name.clone()).collect::<Value>();
        let columns =
            self.is_source.then(|| self.tables.iter().map(|(oid, table)| (oid, names(table))).collect::<Value>());
        let rows =
            sql.query_with(&format!("WITH RECURSIVE {COLLATED}, {OUTSIDE_TABLES}"), &[&json!(columns).to_string()])?;
        for [kind, schema, name, text, detail] in rows.into_iter().map(texts) {
            let name = if schema.is_empty() { identifier(&name) } else { qualified(&schema, &name) };
            let id = Kind::parse(&kind).map(|kind| Id::new(kind, "", &name));
            self.definitions.extend(id.map(|id| (id, Definition { text, detail, place: 0 })));
        }
        Ok(self)
    }

    /// Adds the sequences and the identity columns. Of the source's sequences it takes those that the tables own or use,
    /// and those in their schemas that belong to no table. A sequence goes to the schema of its owner, or else to the quoted `schema`.
    pub(super) fn with_sequences(mut self, sql: &mut Connection, schema: Option<&str>) -> Result<Self, PostgresError> {
        for row in sql.query(SEQUENCES)? {
            let [own_schema, name, printed, kind, options, owner_oid, column, identity, users] = texts(row);
            let (own_schema, owner) = (identifier(&own_schema), self.tables.get(&owner_oid));
            let tables: Vec<_> = users.split(' ').filter_map(|oid| self.tables.get(oid)).collect();
            let is_wanted = match owner {
                Some(owner) => owner.header.type_of(&column).is_some(),
                None if users.is_empty() => {
                    owner_oid.is_empty() && self.tables.values().any(|table| schema_of(&table.source) == own_schema)
                }
                None => !tables.is_empty(),
            };
            if self.is_source && !is_wanted {
                continue;
            }
            let schema = owner.map_or(schema.unwrap_or(&own_schema), |owner| schema_of(&owner.target));
            let [source, target] = [&own_schema, schema].map(|schema| format!("{schema}.{}", identifier(&name)));
            if let Some(other) = self.sequences.iter().find(|other| self.is_source && other.target == target) {
                let other = &other.source;
                self.problems.push(format!(
                    "cannot copy both {other} and {source} to {target}; give their tables different schemas in the target"
                ));
                continue;
            }
            for table in tables.iter().filter(|_| schema != own_schema) {
                let [from, to] = [&printed, &target].map(|name| format!("{}::regclass", literal(name)));
                let first = Id::new(Kind::Default, &table.target, "");
                let ids = self.definitions.range(first.clone()..).map(|(id, _)| id);
                let ids = ids.take_while(|id| (id.kind, &id.table) == (first.kind, &first.table));
                for id in Vec::from_iter(ids.cloned()) {
                    self.definitions.entry(id).and_modify(|default| default.text = default.text.replace(&from, &to));
                }
            }
            let mut add = |kind, table: &str, name: &str, text| {
                self.definitions.insert(Id::new(kind, table, name), Definition::new(text));
            };
            if let Some(owner) = owner.filter(|_| !identity.is_empty()) {
                let text = format!("GENERATED {identity} AS IDENTITY (SEQUENCE NAME {target} {options})");
                add(Kind::Identity, &owner.target, &column, text);
            } else {
                add(Kind::Schema, "", schema, format!("CREATE SCHEMA {schema}"));
                add(Kind::Sequence, "", &target, format!("AS {kind} {options}"));
                owner.iter().for_each(|owner| add(Kind::SequenceOwner, &owner.target, &target, identifier(&column)));
            }
            self.sequences.push(Sequence { source, target, is_descending: options.starts_with("INCREMENT -") });
        }
        Ok(self)
    }
}
