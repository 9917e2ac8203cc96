//! Finds the tables that the options select, and refuses those whose changes cannot be captured.
//!
//! The number of queries does not depend on the number of tables, and none takes a lock on a table.

use std::collections::{HashMap, HashSet};

use crate::common::sorted::{CompactSort, SortedMap};
use crate::connect::postgres::connection::{Connection, Row};
use crate::connect::postgres::identity::LINEAGE_TABLE;
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::source::columns::{self, Attribute};
use crate::connect::postgres::source::exclusion::{self, Excluded, Relative, Resolution};
use crate::connect::postgres::source::names::{Selector, TableName, show};
use crate::connect::postgres::source::options::{Options, Snapshot};
use crate::connect::postgres::source::publication::{
    self, Candidate, GENERATED_VERSION, Publication, PublicationChange,
};
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::table::{Key, Member, Place, Table};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::naming::STAGING_PREFIX;
use crate::connect::sql::table_state::ExclusionNotes;

/// The tables in which a sink keeps its state. `schema.*` leaves them out, so that a copy can be the next source.
pub(in crate::connect::postgres) const SINK_TABLES: [&str; 4] =
    ["headwater_offsets", "headwater_tables", "headwater_definitions", LINEAGE_TABLE];
/// The built-in types whose text form, as a literal, compares with the column as the index does.
const ORDERED_TYPES: [u32; 20] =
    [16, 17, 19, 20, 21, 23, 25, 26, 700, 701, 829, 869, 1042, 1043, 1082, 1083, 1114, 1184, 1700, 2950];

/// The selected tables at one point in time.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// Whether the source's own publication leaves out a generated column that the server could send.
    lacks_generated_columns: bool,
    pub(super) publication: Option<Publication>,
    /// The tables that can be captured and are published, in the order of the options.
    pub(super) tables: Vec<Table>,
    /// The tables that the source can add to its own publication.
    pub(super) unpublished: Vec<Table>,
    pub(super) refusals: Vec<Refusal>,
    pub(super) is_standby: bool,
    /// The notes about excluded columns, brought up to date.
    pub(super) exclusions: ExclusionNotes,
    /// A message for each excluded column that has another name than the options give.
    pub(super) moved: Vec<String>,
}

/// The reason why a table is not captured.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) name: Option<TableName>,
    /// Whether the options name the table. A pipeline does not begin with such a refusal.
    pub(super) is_listed: bool,
    /// Whether no table has the name.
    pub(super) is_missing: bool,
    pub(super) reason: String,
}

/// A row of `pg_class`.
struct Class {
    member: Member,
    schema: u32,
    kind: String,
    persistence: String,
    identity: String,
    estimated_rows: Option<u64>,
    is_partition: bool,
    parents: Vec<u32>,
    /// The OIDs and schemas of the partitioned tables above it, if it is listed.
    ancestors: Vec<(u32, u32)>,
    key: Key,
    type_version: u32,
    is_owned: bool,
    has_schema_access: bool,
    has_row_security: bool,
    /// The locks that a query takes on it and its indexes.
    locks: u64,
}

/// The facts about the session and the publication that each table is checked against.
struct Reader<'a> {
    version: u32,
    database: String,
    role: String,
    is_standby: bool,
    may_create: bool,
    /// The size of the server's lock table.
    locks_max: u64,
    publication_name: &'a str,
    publication: Option<&'a Publication>,
}

impl Catalog {
    /// Reads the present catalog. `known` is what earlier reads have found out about the excluded columns.
    pub(super) fn read(
        sql: &mut Connection,
        options: &Options,
        pipeline: &str,
        known: &ExclusionNotes,
    ) -> Result<Self, ConnectorError> {
        sql.query("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")?;
        let catalog = Self::read_all(sql, options, pipeline, known)?;
        sql.query("COMMIT")?;
        Ok(catalog)
    }

    /// Reads the catalog as the open transaction sees it, without the tables that are held back. A snapshot can see a
    /// new column before the watch does.
    pub(super) fn read_in_transaction(
        sql: &mut Connection,
        options: &Options,
        pipeline: &str,
        known: &ExclusionNotes,
    ) -> Result<Self, ConnectorError> {
        let mut catalog = Self::read_all(sql, options, pipeline, known)?;
        catalog.tables.retain(|table| table.disclosure.is_none());
        Ok(catalog)
    }

    fn read_all(
        sql: &mut Connection,
        options: &Options,
        pipeline: &str,
        known: &ExclusionNotes,
    ) -> Result<Self, ConnectorError> {
        let (selectors, publication_name) = (options.selectors()?, options.publication(pipeline));
        let publication = Publication::read(sql, &publication_name, &options.slot(pipeline))?;
        let (classes, mut catalog) = (read_classes(sql, &selectors)?, Self::default());
        // The table that each partition belongs to, if that is selected.
        let root = |class: &Class| {
            let parent = |class: &&Class| classes.get(class.parents.first().filter(|_| class.is_partition)?);
            std::iter::successors(parent(&class), parent).last().map(|root| root.member.oid)
        };
        let partitions = HashMap::from_iter(classes.iter().filter_map(|(oid, class)| Some((*oid, root(class)?))));
        let selected = catalog.select(sql, &selectors, &classes, &partitions)?;
        let oids = selected.iter().map(|(class, _)| class.member.oid);
        let held = exclusion::held(known).filter(|oid| !partitions.contains_key(oid));
        let mut attributes = columns::read(sql, oids.chain(exclusion::followed(known)).chain(held), &partitions)?;
        let mut members = HashMap::<u32, Vec<&Class>>::new();
        for (oid, class) in &classes {
            members.entry(partitions.get(oid).copied().unwrap_or(*oid)).or_default().push(class);
        }

        let session = single(sql.query(
            "SELECT quote_ident(current_user), pg_is_in_recovery(), has_database_privilege(current_database(), 'CREATE'),
                 current_setting('max_locks_per_transaction')::int8 * current_setting('max_connections')::int8",
        )?);
        let reader = Reader {
            version: sql.server_version(),
            database: sql.database().into(),
            role: session.text(0).into(),
            is_standby: session.flag(1),
            may_create: session.flag(2),
            // PostgreSQL 19 needs twice the setting for a lock table of the same size.
            locks_max: session.parse::<u64>(3)? / if sql.server_version() >= 19 { 2 } else { 1 },
            publication_name: &publication_name,
            publication: publication.as_ref(),
        };
        let relatives = selected.iter().copied().chain(partitions.keys().map(|oid| (&classes[oid], false)));
        let relatives = relatives.map(|(Class { member, parents, key, .. }, is_listed)| Relative {
            oid: member.oid,
            name: &member.name,
            parents,
            key: &key.columns,
            is_listed,
            root: partitions.get(&member.oid).copied(),
        });
        let Resolution { notes, tables: mut excluded, unmatched, moved } = exclusion::resolve(
            &options.exclusions()?,
            &selectors,
            known,
            &Vec::from_iter(relatives),
            &attributes,
            options.holds_similar_tables,
        );
        let mut unowned = Vec::new();
        // A new column needs a snapshot, or the older rows of a copy would lack its values.
        let may_add_generated = reader.version >= GENERATED_VERSION
            && options.snapshot != Snapshot::Never
            && !reader.is_standby
            && publication.as_ref().is_some_and(|it| it.is_ours && !it.has_generated_columns);
        for &(class, is_listed) in &selected {
            let (oid, name) = (class.member.oid, &class.member.name);
            let mut members = members.remove(&oid).unwrap_or_default();
            members.compact_sort_by_key(|member| member.member.oid != oid);
            let mut excluded = excluded.remove(&oid).unwrap_or_default();
            let disclosure = excluded.disclosure.take();
            let attributes = attributes.remove(&oid).unwrap_or_default();
            let is_wanted =
                |it: &Attribute| it.is_stored && !it.is_dropped && !excluded.numbers.contains(&it.column.number);
            catalog.lacks_generated_columns |= may_add_generated && attributes.iter().any(is_wanted);
            match reader.table(&members, attributes, excluded) {
                Ok((mut table, is_published)) => {
                    let parents = class.parents.iter().filter_map(|oid| classes.get(oid));
                    table.parents = parents.map(|parent| (parent.member.oid, parent.member.name.clone())).collect();
                    (table.is_listed, table.disclosure) = (is_listed, disclosure);
                    match (is_published, reader.obstacle(class)) {
                        (true, _) => catalog.tables.push(table),
                        (false, None) => catalog.unpublished.push(table),
                        (false, Some(obstacle)) => unowned.push((table, obstacle)),
                    }
                }
                Err(reason) => {
                    catalog.refusals.push(Refusal { name: Some(name.clone()), is_listed, is_missing: false, reason })
                }
            }
        }
        let names = catalog.unpublished.iter().chain(unowned.iter().map(|(table, _)| table)).map(|it| it.name.clone());
        let all = publication
            .is_none()
            .then(|| publication::statement(&publication_name, reader.version, false, &Vec::from_iter(names)));
        for (Table { name, is_listed, .. }, obstacle) in unowned {
            let statement = all.clone().unwrap_or_else(|| {
                publication::statement(&publication_name, reader.version, true, std::slice::from_ref(&name))
            });
            let reason = format!(
                "cannot add {name} to the publication {publication_name}, because {obstacle}; have an administrator run {statement}"
            );
            catalog.refusals.push(Refusal { name: Some(name), is_listed, is_missing: false, reason });
        }
        for (table, column) in &unmatched {
            let is_known = |(class, _): &(&Class, bool)| class.member.name == *table;
            if !selected.iter().any(is_known) && !catalog.refusals.iter().any(|it| it.name.as_ref() == Some(table)) {
                let reason = format!(
                    "`exclude_columns` names the column {column:?} of {table}, which is not captured; if the table was renamed, use its new name"
                );
                catalog.refusals.push(Refusal { name: None, is_listed: true, is_missing: false, reason });
            }
        }
        // A sink cannot make a table inherit from one that it does not get.
        let captured = HashSet::<u32>::from_iter(catalog.tables.iter().map(|table| table.oid));
        catalog.tables.iter_mut().for_each(|table| table.parents.retain(|(oid, _)| captured.contains(oid)));
        let mut heirs = HashMap::<u32, Vec<TableName>>::new();
        for table in &catalog.tables {
            table.parents.iter().for_each(|(oid, _)| heirs.entry(*oid).or_default().push(table.name.clone()));
        }
        catalog.tables.iter_mut().for_each(|table| table.heirs = heirs.remove(&table.oid).unwrap_or_default());
        Ok(Self { publication, is_standby: session.flag(1), exclusions: notes, moved, ..catalog })
    }

    /// Returns the selected tables in the order of the options, and whether each is listed.
    fn select<'a>(
        &mut self,
        sql: &mut Connection,
        selectors: &[Selector],
        classes: &'a SortedMap<u32, Class>,
        partitions: &HashMap<u32, u32>,
    ) -> Result<Vec<(&'a Class, bool)>, ConnectorError> {
        let by_name = HashMap::<_, _>::from_iter(classes.values().map(|class| (&class.member.name, class)));
        let (mut selected, mut seen) = (Vec::new(), HashSet::new());
        for selector in selectors {
            let (name, reason) = match selector {
                Selector::Table(name) => {
                    match by_name.get(name).map(|class| (class, partitions.get(&class.member.oid))) {
                        Some((class, None)) => {
                            selected.extend(seen.insert(class.member.oid).then_some((*class, true)));
                            continue;
                        }
                        Some((_, Some(root))) => {
                            let root = &classes[root].member.name;
                            (Some(name), format!("{name} is a partition of {root}; list only one in `tables`"))
                        }
                        None => (Some(name), missing(sql, name)?),
                    }
                }
                Selector::Schema(schema) => {
                    if !sql.query_with("SELECT FROM pg_namespace WHERE nspname = $1::text", &[schema])?.is_empty() {
                        continue;
                    }
                    (None, format!("the schema {schema:?} does not exist; create it, or correct `tables`"))
                }
            };
            let is_missing = name.is_some_and(|name| !by_name.contains_key(name));
            self.refusals.push(Refusal { name: name.cloned(), is_listed: true, is_missing, reason });
        }
        for class in classes.values().filter(|it| it.is_partition && !partitions.contains_key(&it.member.oid)) {
            let name = &class.member.name;
            if !seen.contains(&class.member.oid) {
                let reason = format!(
                    "{name} is not captured, because it is a partition of a table that is not, or is being detached; list \
                     one of the two in `tables`, or finish the detach"
                );
                self.refusals.push(Refusal { name: Some(name.clone()), is_listed: false, is_missing: false, reason });
            }
        }
        // The others have come in through a schema or a parent. A session's temporary table can have a parent too.
        let is_wanted =
            |class: &&Class| !class.is_partition && class.persistence != "t" && !seen.contains(&class.member.oid);
        selected.extend(classes.values().filter(is_wanted).map(|class| (class, false)));
        Ok(selected)
    }

    pub(super) fn publication_change(&self) -> PublicationChange {
        let captured = HashSet::<u32>::from_iter(self.tables.iter().map(|table| table.oid));
        let listed = self.publication.iter().filter(|publication| publication.is_ours).flat_map(|it| &it.tables);
        let to_drop = listed.filter(|(oid, _)| !captured.contains(oid)).map(|(_, listing)| listing.name.clone());
        let to_add = self.unpublished.iter().map(|table| table.name.clone());
        let adds_generated_columns = self.lacks_generated_columns;
        PublicationChange { to_drop: to_drop.collect(), to_add: to_add.collect(), adds_generated_columns }
    }
}

impl Reader<'_> {
    /// Returns the definition of `members[0]` and whether it is published, or the reason why it cannot be captured.
    fn table(
        &self,
        members: &[&Class],
        attributes: Vec<Attribute>,
        excluded: Excluded,
    ) -> Result<(Table, bool), String> {
        let (class, name) = (members[0], &members[0].member.name);
        let Class { member: Member { oid, .. }, schema, type_version, ref ancestors, .. } = *class;
        let candidate = Candidate { oid, schema, is_partitioned: class.kind == "p", type_version, ancestors };
        let membership = self.publication.and_then(|publication| publication.membership(&candidate));
        let foreign = self.publication.filter(|publication| !publication.is_ours);
        let refuse = |reason: String| match membership.and(foreign) {
            Some(_) => {
                format!("{reason}. Until then, its publication may make PostgreSQL refuse its updates and deletes")
            }
            None => reason,
        };
        members.iter().try_for_each(|member| check_member(member, class)).map_err(refuse)?;
        if foreign.is_some() && membership.is_none() {
            let (publication, quoted) = (self.publication_name, identifier(self.publication_name));
            if foreign.is_some_and(|it| it.excepts(&candidate)) {
                return Err(format!(
                    "the publication {publication} omits the table {name}; remove it from the list after EXCEPT"
                ));
            }
            let also = if class.kind == "p" { ", and set its option publish_via_partition_root" } else { "" };
            return Err(format!(
                "the publication {publication} omits the table {name}; run ALTER PUBLICATION {quoted} ADD TABLE ONLY {name}{also}"
            ));
        }

        let listing = self.publication.and_then(|publication| publication.tables.get(&oid));
        let listed = listing.map(|listing| &listing.columns).filter(|columns| !columns.is_empty());
        let sends_generated = self.publication.map_or(self.version >= GENERATED_VERSION, |it| it.has_generated_columns);
        let is_published = |attribute: &Attribute| match listed {
            Some(listed) => listed.contains(&attribute.column.number),
            None => !attribute.column.is_generated || attribute.is_stored && sends_generated,
        };
        let live = attributes.iter().filter(|attribute| !attribute.is_dropped);
        if let Some(unknown) = &excluded.missing {
            return Err(format!("cannot capture {name}: it has no column {unknown:?}; correct `exclude_columns`"));
        }
        let is_excluded = |attribute: &Attribute| excluded.numbers.contains(&attribute.column.number);
        let is_key = |attribute: &Attribute| class.key.columns.contains(&attribute.column.name);
        if let Some(key) = live.clone().find(|it| is_key(it) && (!is_published(it) || is_excluded(it))) {
            let advice = match is_published(key) {
                true => "`exclude_columns` names it; remove it there",
                false if key.column.is_generated => {
                    "it is generated; choose another unique index with ALTER TABLE … REPLICA IDENTITY USING INDEX"
                }
                false => "the publication's column list omits it; add it there",
            };
            return Err(refuse(format!(
                "the key column {:?} of {name} is not published, because {advice}",
                key.column.name
            )));
        }
        let leaves = members.iter().filter(|member| member.kind == "r");
        let has_full_identity = leaves.clone().any(|leaf| leaf.identity == "f");
        let filtered = listing.and_then(|listing| listing.filter.as_deref()).unwrap_or_default();
        let conflict = if has_full_identity && listed.is_some() {
            "it has REPLICA IDENTITY FULL and a column list; use `exclude_columns` instead of the list"
        } else if has_full_identity && self.version >= GENERATED_VERSION && !live.clone().all(is_published) {
            "it has REPLICA IDENTITY FULL and generated columns that are not published; use REPLICA IDENTITY DEFAULT, or \
             stored columns and a publication with publish_generated_columns = stored"
        } else if leaves.clone().any(|leaf| leaf.identity != "f")
            && live.clone().any(|it| !is_key(it) && filtered.contains(&it.column.number))
        {
            "its row filter has a column outside its key; use REPLICA IDENTITY FULL"
        } else {
            ""
        };
        if !conflict.is_empty() {
            return Err(format!("publishing {name} would make PostgreSQL refuse its updates, because {conflict}"));
        }

        let sent = live.filter(|it| is_published(it) && !is_excluded(it));
        let places = attributes.iter().filter(|it| !excluded.numbers.is_empty() && (it.is_dropped || is_published(it)));
        let places = places.map(|it| Place {
            number: it.column.number,
            name: (!it.is_dropped).then(|| it.column.name.clone()),
            is_excluded: is_excluded(it),
        });
        let is_comparable = |Attribute { column, .. }: &Attribute| {
            let base = column.user_type.as_ref().map_or(column.type_oid, |kind| kind.base);
            ORDERED_TYPES.contains(&base) || !column.labels().is_empty()
        };
        let is_ordered = class.key.is_ordered && sent.clone().filter(|it| is_key(it)).all(is_comparable);
        let table = Table {
            name: name.clone(),
            oid,
            is_listed: false,
            disclosure: None,
            membership: membership.unwrap_or_default(),
            members: members.iter().map(|member| member.member.clone()).collect(),
            parents: Vec::new(),
            heirs: Vec::new(),
            has_uniform_identity: leaves.clone().all(|leaf| (leaf.identity == "f") == (class.identity == "f")),
            key: Key { is_ordered, ..class.key.clone() },
            unreadable: self.unreadable(members, sent.clone().all(|it| it.is_readable)),
            is_plain: !sent.clone().any(|it| it.column.is_generated),
            columns: sent.map(|it| it.column.clone()).collect(),
            dropped: attributes.iter().filter(|it| it.is_dropped).map(|it| it.column.number).collect(),
            last_column: attributes.last().map_or(0, |it| it.column.number),
            column_versions: attributes.iter().map(|it| u64::from(it.version)).sum(),
            estimated_rows: leaves.filter_map(|leaf| leaf.estimated_rows).reduce(u64::saturating_add),
            places: places.collect(),
        };
        Ok((table, membership.is_some()))
    }

    /// Returns the reason why a snapshot would not see every row and every published column.
    fn unreadable(&self, members: &[&Class], has_columns: bool) -> Option<String> {
        let (role, class, name) = (&self.role, members[0], &members[0].member.name);
        let denied = members[1..].iter().find(|member| member.kind == "r" && !member.member.is_readable);
        let needs_many_locks = members.iter().map(|member| member.locks).sum::<u64>() > self.locks_max / 2;
        let advice = if !class.has_schema_access {
            format!("run GRANT USAGE ON SCHEMA {} TO {role}", show(&name.schema))
        } else if !has_columns {
            format!("run GRANT SELECT ON {name} TO {role}")
        } else if class.has_row_security {
            format!("row-level security would hide rows; run ALTER ROLE {role} BYPASSRLS")
        } else if let Some(Class { member, .. }) = denied.filter(|_| needs_many_locks) {
            format!(
                "reading all partitions at once could fill the server's lock table; grant SELECT on each, such as {}",
                member.name
            )
        } else {
            return None;
        };
        Some(format!("the role {role} lacks the privilege to read all of {name}: {advice}"))
    }

    /// Returns the reason why the source cannot add a table to its own publication.
    fn obstacle(&self, class: &Class) -> Option<String> {
        let role = &self.role;
        if self.is_standby {
            Some("the server is a standby, and only its primary can do that".into())
        } else if self.publication.is_none() && !self.may_create {
            Some(format!("the role {role} lacks the CREATE privilege on the database {}", self.database))
        } else {
            (!class.is_owned).then(|| format!("the role {role} lacks the privileges of its owner"))
        }
    }
}

/// Reads the selected tables with their partitions and the tables that inherit from them, by OID.
fn read_classes(sql: &mut Connection, selectors: &[Selector]) -> Result<SortedMap<u32, Class>, ConnectorError> {
    let (mut tables, mut schemas) = (Vec::new(), Vec::new());
    for selector in selectors {
        match selector {
            Selector::Table(name) => tables.push([name.schema.as_str(), name.table.as_str()]),
            Selector::Schema(schema) => schemas.push(schema.as_str()),
        }
    }
    // The table no longer has the rows of a partition whose concurrent detach was interrupted.
    let is_linked = if sql.server_version() >= 14 { "NOT inhdetachpending" } else { "true" };
    // Without a table, the function takes no lock.
    let bounds = columns::convertible("pg_get_expr(relpartbound, 0)");
    let query = format!("
        WITH RECURSIVE listed AS (
            SELECT c.oid FROM json_array_elements($1::json) AS wanted
            JOIN pg_namespace n ON nspname = (wanted ->> 0)::name AND nspname::text = wanted ->> 0
            JOIN pg_class c ON relnamespace = n.oid AND relname = (wanted ->> 1)::name AND relname::text = wanted ->> 1),
        tree(oid) AS (
            SELECT oid FROM listed
            UNION SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                WHERE nspname::text IN (SELECT json_array_elements_text($2::json)) AND relkind IN ('r', 'p')
                    AND relname::text NOT IN (SELECT json_array_elements_text($3::json)) AND NOT starts_with(relname, '{STAGING_PREFIX}')
            UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.oid AND {is_linked})
        SELECT c.oid, nspname, relname, relnamespace, relkind, relpersistence, relreplident, reltuples::int8, relispartition,
            relfilenode, t.xmin,
            (SELECT json_agg(inhparent::int8 ORDER BY inhseqno) FROM pg_inherits WHERE inhrelid = c.oid AND {is_linked}),
            (SELECT sum(xmin::text::int8) % 4294967296 FROM pg_inherits WHERE inhrelid = c.oid),
            (SELECT json_agg(json_build_array(a.oid::int8, a.relnamespace::int8))
             FROM pg_partition_ancestors(c.oid) JOIN pg_class a ON a.oid = relid
             WHERE c.relispartition AND c.oid IN (SELECT oid FROM listed) AND a.oid <> c.oid),
            -- Attaching a table updates all its columns, whereas one command writes those of a new partition and its type.
            relispartition AND EXISTS (SELECT FROM pg_attribute a
                WHERE attrelid = c.oid AND attnum > 0 AND a.xmin = t.xmin AND a.cmin = t.cmin),
            (SELECT json_agg(attname ORDER BY place) FROM unnest(indkey::int2[]) WITH ORDINALITY AS k(number, place)
             JOIN pg_attribute ON attrelid = c.oid AND attnum = number WHERE place <= indnkeyatts),
            (SELECT min(oid) FROM pg_constraint WHERE conrelid = c.oid AND conindid = indexrelid AND contype IN ('p', 'u')),
            indisunique AND NOT indisexclusion, pg_has_role(relowner, 'USAGE'), has_schema_privilege(relnamespace, 'USAGE') IS NOT FALSE,
            relrowsecurity AND row_security_active(c.oid), has_table_privilege(c.oid, 'SELECT') IS NOT FALSE,
            (SELECT count(*) + 1 FROM pg_index WHERE indrelid = c.oid), {bounds},
            (SELECT attname FROM pg_partitioned_table JOIN pg_attribute ON (attrelid, attnum) = (partrelid, partattrs[0])
             WHERE partrelid = c.oid AND partnatts = 1)
        FROM tree JOIN pg_class c USING (oid) JOIN pg_namespace n ON n.oid = relnamespace
        LEFT JOIN pg_type t ON t.oid = reltype
        LEFT JOIN pg_index ON indrelid = c.oid AND indisvalid AND indimmediate
            AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END");
    let lists = [serde_json::json!(tables), serde_json::json!(schemas), serde_json::json!(SINK_TABLES)];
    let [tables, schemas, ignored] = lists.map(|list| list.to_string());
    sql.query_with(&query, &[&tables, &schemas, &ignored])?
        .iter()
        .map(|row| Ok((row.parse(0)?, Class::parse(row)?)))
        .collect()
}

impl Class {
    fn parse(row: &Row) -> Result<Self, ConnectorError> {
        let member = Member {
            oid: row.parse(0)?,
            name: TableName { schema: row.text(1).into(), table: row.text(2).into() },
            file: row.parse(9)?,
            link: row.parse(12).unwrap_or(0),
            is_born_partition: row.flag(14),
            parent: row.list(11).first().copied().unwrap_or(0),
            bounds: row.text(23).into(),
            partition_column: row.text(24).into(),
            is_readable: row.flag(19) && !row.flag(20) && row.flag(21),
        };
        Ok(Self {
            member,
            schema: row.parse(3)?,
            kind: row.text(4).into(),
            persistence: row.text(5).into(),
            identity: row.text(6).into(),
            estimated_rows: row.parse(7).ok(),
            is_partition: row.flag(8),
            type_version: row.parse(10).unwrap_or(0),
            parents: row.list(11),
            ancestors: row.list(13),
            key: Key { columns: row.list(15), constraint: row.parse(16).unwrap_or(0), is_ordered: row.flag(17) },
            is_owned: row.flag(18),
            has_schema_access: row.flag(19),
            has_row_security: row.flag(20),
            locks: row.parse(22)?,
        })
    }
}

/// Checks a table or one of its partitions. Once a table without a replica identity is published, PostgreSQL refuses
/// the application's updates and deletes, so this must come first.
fn check_member(member: &Class, table: &Class) -> Result<(), String> {
    let (name, own_key, key) = (&member.member.name, &member.key.columns, &table.key.columns);
    let is_same_key = own_key.len() == key.len() && own_key.iter().all(|column| key.contains(column));
    let problem = match (&*member.kind, &*member.persistence, &*member.identity) {
        (kind, ..) if kind != "r" && kind != "p" => {
            "is not an ordinary table; list the tables that store its rows".into()
        }
        ("r", "u" | "t", _) => format!("is not written to the WAL; run ALTER TABLE {name} SET LOGGED"),
        (_, _, "n") => format!("has no replica identity; run ALTER TABLE {name} REPLICA IDENTITY DEFAULT"),
        // A new partition does not inherit the replica identity, but it does inherit the primary key.
        ("p", _, identity) if identity == "i" || key.is_empty() => {
            "is partitioned, so it needs a primary key that is not deferrable, and REPLICA IDENTITY DEFAULT or FULL"
                .into()
        }
        (_, _, "d" | "i") if key.is_empty() => format!(
            "has no key; give it a primary key that is not deferrable, or run ALTER TABLE {name} REPLICA IDENTITY FULL"
        ),
        ("r", _, "d" | "i") if !is_same_key => {
            format!(
                "has another replica identity than its partitioned table; run ALTER TABLE {name} REPLICA IDENTITY FULL"
            )
        }
        _ => return Ok(()),
    };
    Err(format!("cannot capture {name}: it {problem}"))
}

/// Returns the message for a table that does not exist, with a similar name if there is one.
fn missing(sql: &mut Connection, name: &TableName) -> Result<String, ConnectorError> {
    let similar = single(sql.query_with(
        "SELECT oid::regclass FROM pg_class WHERE lower(relname) = lower($1) AND relkind IN ('r', 'p') LIMIT 1",
        &[&name.table],
    )?);
    let advice = match similar.text(0) {
        "" => "create it, or correct `tables`".into(),
        similar => format!("if you mean {similar}, write that in `tables`"),
    };
    Ok(format!("the table {name} does not exist in the database {}; {advice}", sql.database()))
}
