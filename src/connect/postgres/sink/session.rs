//! [`PostgresSink`]: its options, its connection and its transactions.

use std::fmt;
use std::time::Duration;

use crate::common::config::Start;
use crate::common::types::TopicId;
use crate::connect::postgres::config::PostgresConfig;
use crate::connect::postgres::connection::{Connection, Mode, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::identity::origin_of;
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::sink::changes::{
    Changes, Naming, Role, TABLES_COLUMNS, TABLES_TABLE, forget_stateless, release_tables,
};
use crate::connect::postgres::sink::encoding::Scalar;
use crate::connect::postgres::sink::offsets::{OFFSETS_COLUMNS, OFFSETS_TABLE, Offsets};
use crate::connect::postgres::sink::staging::hide_existing;
use crate::connect::postgres::sink::table::TableName;
use crate::connect::postgres::sink::target::{Target, create_table, exists, is_race};
use crate::connect::postgres::sink::writer::{LOCK_TIMEOUT, Writer};
use crate::connect::postgres::switch::{DEFINITIONS_COLUMNS, DEFINITIONS_TABLE, Switch};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::runtime::sink::{Sink, SinkRecord};
use crate::connect::sql::event::parse_plain;
use crate::connect::sql::router::Router;
use crate::connect::sql::store::Problem;
use crate::platform::time::Deadline;

/// The first version with generated columns, which the catalog queries ask about.
const SERVER_VERSION_MIN: u32 = 12;

/// A commit must be durable before the broker may delete its records. A plan is made while a table may still be small,
/// and is kept while it grows, so it must use the index anyway; the cost of a scan that remains would trigger the JIT.
const SETTINGS: &str = "SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off'; \
                        SET enable_seqscan = off; SET jit = off";

/// The longest time without a connection in which no application can have switched to the target.
const RETRY_TIME: Duration = Duration::from_secs(15);

pub(in crate::connect::postgres) const SET_REPLICA: &str = "SET session_replication_role = replica";

/// A sink that applies change events to PostgreSQL 12 or later, or appends JSON objects to a table, exactly once.
///
/// It creates missing schemas, tables and columns. It commits the rows together with its offsets, and only where a
/// source transaction ends. It keeps the offsets in the table `headwater_offsets`, and the source of each target table
/// in `headwater_tables`.
///
/// The role needs `CREATE` on the database for a missing schema, and on each schema in which the sink creates a table,
/// which includes the staging table of a [snapshot](crate::connect#snapshots-in-the-sql-sinks).
/// The tables of a SQLite source go to the schema `main`. [`connect`](crate::connect) has the rules that both SQL sinks
/// share.
///
/// ```no_run
/// use headwater::connect::Secret;
/// use headwater::connect::postgres::{PostgresConfig, PostgresSink};
/// use headwater::{Broker, Start};
///
/// let broker = Broker::open("data")?;
/// let config = PostgresConfig::new("postgres://loader@127.0.0.1/warehouse").password(Secret::env("LOADER_PASSWORD"));
/// let sink = PostgresSink::new(config).schema("shop");
/// let pipeline = broker.sink("warehouse", Start::Earliest, sink).topics(["shop"]).start()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Types
/// A new column has the source's type if that is built in, and otherwise `text` or `text[]`. A column that has
/// rows only follows a change to a type that holds all of its values. After any other change of a type or of the key, the
/// sink skips the table's changes and reports a problem until its next snapshot, unless you have made the same change
/// first. If the source takes no snapshots, the pipeline stops until you have. A snapshot gives a table that the sink has created
/// the source's columns, types and key. In any other table nothing is ever dropped.
/// A new key stops the pipeline until you change such a table.
///
/// The sink follows a rename that the source announces without a snapshot, except with
/// [`schema_from`](Self::schema_from). At a snapshot, it renames a column that has kept its position and type; with
/// `schema_from` it replaces the column. It follows the source's column order, unless that would
/// lose something that you added, such as an index or a grant.
///
/// If the source's type is unknown, the first value other than null decides: `boolean`, `bigint`, `numeric`, `text`, or
/// `jsonb` for arrays and objects. Such a `bigint` becomes `numeric` when a value needs it. A string for a `bytea`
/// column is base64.
///
/// # Existing tables
/// A snapshot empties only a table that the sink [owns](crate::connect#the-owner-of-a-target-table).
///
/// Constraints and triggers see the changes in the source's order, and a repair's rows all at once. An insert replaces the row with
/// the same key, an update adds a missing row if it has all values, and deleting a missing row does nothing. Whether
/// triggers and foreign keys are in force depends on [`replica_role`](Self::replica_role). Generated columns are left to the
/// server. Identity columns take the source's values, and their sequences do not advance. Without a key, each update or
/// delete scans the table, unless the target has a unique index in which the old row has no NULL. It is a bad record if
/// no row matches.
///
/// The sink adds an index if the source's key has none. Inserts are fastest if that index is unique. The sink refuses a
/// target that seems to be its own source.
/// It accepts a physical clone of the source that was promoted and has no slots or standbys, or any table that you
/// [rename](Self::rename_table) to its own name.
///
/// # Failures
/// A value that the column cannot hold or would round, a violated constraint, a trigger's `RAISE EXCEPTION`, a NUL character and a name
/// of more than 63 bytes make a bad record. A lost connection, a deadlock, and a full or read-only database are retried.
/// Anything else, such as a missing privilege or partition, makes the pipeline fail until it is corrected.
/// Trouble with one of several tables may [set aside](crate::connect#table-states) only that table instead.
pub struct PostgresSink {
    pub(in crate::connect::postgres) config: PostgresConfig,
    pub(in crate::connect::postgres) naming: Naming,
    pub(in crate::connect::postgres) append_to: Option<String>,
    pub(in crate::connect::postgres) is_replica: Option<bool>,
    schema_from: Option<PostgresConfig>,
    /// Until then, opening the sink is only a retry, and does not scan the tables for a switch.
    retries_until: Option<Deadline>,
    /// The deferred foreign keys that have refused a commit. The next session checks them at once, until it has passed that.
    immediate_keys: Vec<String>,
    /// What the last check has found.
    caution: Option<String>,
    session: Option<Session>,
}

impl PostgresSink {
    /// Returns a sink that applies change events to the database of a URL or [`PostgresConfig`]. Each goes to the table
    /// that has the schema and name of its source table. Tombstones are skipped, and any other record is a bad record.
    pub fn new(config: impl Into<PostgresConfig>) -> Self {
        Self {
            config: config.into(),
            naming: Naming::default(),
            append_to: None,
            is_replica: None,
            schema_from: None,
            retries_until: None,
            immediate_keys: Vec::new(),
            caution: None,
            session: None,
        }
    }

    /// Appends each record's value, a JSON object, as a row of `table`, which is `table` or `schema.table` without
    /// quotes. Each field goes to the column with exactly its name, and other columns get their defaults. Change
    /// events, tombstones and other values are bad records.
    ///
    /// PostgreSQL may round the digits of a time below a microsecond, and those of a JSON float after the fifteenth.
    /// That does not make a bad record. A text such as `"02134"` does, in a column that the sink has created for numbers.
    #[must_use]
    pub fn append_to(mut self, table: impl Into<String>) -> Self {
        self.append_to = Some(table.into());
        self
    }

    /// Puts all tables in this schema, the sink's own too. By default those are in the first schema of the user's
    /// `search_path`. The offsets do not move: with another schema, the pipeline begins again at its start. It fails
    /// instead if it would repeat the rows that it has appended to a table, and says how to move the offsets.
    #[must_use]
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.naming.schema = Some(schema.into());
        self
    }

    /// Applies the changes of the source table `from` to the table `to`. Each is `table` or `schema.table`, and `from`
    /// can also be `database.schema.table`. Two source tables never share a target: the pipeline stops until one is
    /// renamed.
    #[must_use]
    pub fn rename_table(mut self, from: impl Into<String>, to: impl Into<String>) -> Self {
        self.naming.renames.add(from.into(), to.into());
        self
    }

    /// Lets a snapshot of these source tables delete the rows that their targets had before the sink wrote to them. Each
    /// name is written as `from` in [`rename_table`](Self::rename_table), or is `*` for all tables.
    ///
    /// It also lets a repair give a column that only the target has its computed default again, as for `DEFAULT now()`.
    ///
    /// Without this, the sink empties only a table that it has created or found empty, and reports any other. This does
    /// not apply to the tables of a pipeline that was dropped, because an application may have switched to them.
    #[must_use]
    pub fn replace_tables(mut self, tables: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.naming.replaced.0.extend(tables.into_iter().map(Into::into));
        self
    }

    /// Sets `session_replication_role` to `replica`, as PostgreSQL's own subscribers do: the target's triggers do not
    /// run, and its foreign keys are not checked. With `true`, the user needs the privilege to set it. With `false`, the
    /// triggers run.
    ///
    /// By default, change events are applied as a replica if the user may set the role and no target is a view. Otherwise
    /// the status reports the target's triggers and rules as a problem. With [`append_to`](Self::append_to) the default is
    /// `false`.
    #[must_use]
    pub fn replica_role(mut self, is_replica: bool) -> Self {
        self.is_replica = Some(is_replica);
        self
    }

    /// Makes the target ready for the application to switch to it. `source` is the database that the change events come
    /// from; the sink only reads its catalog and its sequences.
    ///
    /// The copied tables get their real types, collations, defaults, identity and generated columns, constraints and
    /// indexes, and the sequences get their values. The sink does that every five seconds while it is caught up, and a
    /// last time when it stops. Functions, triggers, views, partitions, large objects and privileges are not copied. The
    /// status reports whatever is missing as a problem, so the target is ready if there is none and the lag is zero.
    /// The rows go on meanwhile: a definition that refuses a row is removed until the sink has caught up again.
    ///
    /// - Rows wait while the sink builds an index or scans its tables.
    /// - At a restart, the sink scans its tables for rows that others have written since its last commit. Before a
    ///   truncate, it also looks for rows that others have added or changed earlier. If it finds one, it
    ///   takes that for the switch, and [releases](crate::connect#the-owner-of-a-target-table) all of them. A row counts as the
    ///   sink's again once a change of the source, or of a column's type, has rewritten it. A write that is open while the sink
    ///   commits can count even if it is rolled back.
    /// - If the server has other transactions, the sink records their IDs for that, and scans its tables before it deletes that
    ///   record. It does so after at most 16 commits for each MiB of the database, or after 262,144 commits if that is sooner.
    /// - A definition that cannot be copied, such as a foreign key to a table that is not captured, is a problem.
    /// - The sink drops what the source has dropped, if the sink has created it. It replaces a default, constraint or
    ///   index of the same name that differs from the source's, and leaves all others alone.
    /// - The order of columns can differ. Comments and replica identities are not copied, and the copy of a table that
    ///   was dropped or renamed stays.
    /// - Of the large objects, the sink only checks that the target has the one with the highest OID.
    /// - A partitioned table becomes a plain table. An excluded column is left out with the definitions that use it.
    ///
    /// [The manual](crate::docs::databases#switching-to-the-copy) has the privileges and the steps of a switch.
    ///
    /// It implies [`replica_role`](Self::replica_role).
    ///
    /// ```no_run
    /// use headwater::connect::postgres::PostgresSink;
    ///
    /// let sink = PostgresSink::new("postgres://loader@new/shop").schema_from("postgres://cdc@old/shop");
    /// ```
    #[must_use]
    pub fn schema_from(mut self, source: impl Into<PostgresConfig>) -> Self {
        self.schema_from = Some(source.into());
        self.is_replica.get_or_insert(true);
        self
    }

    /// Connects, and finds the names of the offsets table and of the table that the options imply.
    fn connect(&self, context: Option<&Context>) -> Result<(Connection, TableName, TableName), ConnectorError> {
        if self.append_to.is_some() && !self.naming.renames.is_empty() {
            return Err(ConnectorError::fatal("`rename_table` is for change events; remove it or `append_to`"));
        }
        if let Some(source) = &self.schema_from {
            source.validate()?;
            if self.append_to.is_some() || self.is_replica == Some(false) {
                return Err(ConnectorError::fatal(
                    "`schema_from` applies change events as a replica; remove `append_to` and `replica_role`",
                ));
            }
        }
        let mut connection = Connection::open(&self.config, Mode::Sql, context)?;
        if connection.server_version() < SERVER_VERSION_MIN {
            let version = connection.server_version();
            return Err(ConnectorError::fatal(format!(
                "the sink needs PostgreSQL {SERVER_VERSION_MIN} or later, not {version}"
            )));
        }
        connection.query(SETTINGS)?;
        if self.is_replica == Some(true) {
            connection.query(SET_REPLICA)?;
        }
        // A table that exists is found wherever it is in the search path, even if an earlier schema has appeared since.
        let mut schema_of = |table: &str| -> Result<String, ConnectorError> {
            if let Some(schema) = &self.naming.schema {
                return Ok(schema.clone());
            }
            let sql = "SELECT coalesce((SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace \
                       WHERE pg_class.oid = to_regclass($1)), current_schema())";
            let schema = connection.query_with(sql, &[&identifier(table)])?.pop().and_then(|mut row| row.pop()?);
            schema.ok_or_else(|| {
                ConnectorError::fatal("the user's search_path has no usable schema; set the sink's `schema`")
            })
        };
        let offsets = TableName::new(&schema_of(OFFSETS_TABLE)?, OFFSETS_TABLE).map_err(ConnectorError::fatal)?;
        let other = match &self.append_to {
            Some(name) => Naming::parse(
                name,
                &schema_of(&Naming::parse(name, &offsets.schema).map_err(ConnectorError::fatal)?.table)?,
            ),
            None => TableName::new(&offsets.schema, TABLES_TABLE),
        };
        for to in self.naming.renames.targets() {
            Naming::parse(to, &offsets.schema).map_err(ConnectorError::fatal)?;
        }
        Ok((connection, offsets, other.map_err(ConnectorError::fatal)?))
    }

    fn session(&mut self) -> Result<&mut Session, ConnectorError> {
        self.session.as_mut().ok_or_else(|| ConnectorError::fatal("the PostgreSQL sink is not open"))
    }
}

impl Sink for PostgresSink {
    fn connector(&self) -> &'static str {
        "postgres"
    }

    fn open(&mut self, context: &Context) -> Result<Option<Vec<SinkOffset>>, ConnectorError> {
        let (mut connection, offsets_table, other_table) = self.connect(Some(context))?;
        context.control.warn(connection.untested_version());
        ensure_table(&mut connection, &offsets_table, OFFSETS_COLUMNS)?;
        if self.append_to.is_none() {
            ensure_table(&mut connection, &other_table, TABLES_COLUMNS)?;
            hide_existing(&mut connection, LOCK_TIMEOUT)?;
        }
        let mut switch = None;
        if let Some(source) = self.schema_from.clone() {
            let ledger = TableName { table: DEFINITIONS_TABLE.into(), ..other_table.clone() };
            ensure_table(&mut connection, &ledger, DEFINITIONS_COLUMNS)?;
            let (schema, registry) =
                (self.naming.schema.as_deref(), [&*other_table.schema, TABLES_TABLE, OFFSETS_TABLE]);
            switch = Some(Switch::new(source, self.config.clone(), schema, registry, context.clone()));
        }
        let mut offsets = Offsets::new(offsets_table, context.pipeline());
        let stored = offsets.load(&mut connection, context)?;
        if self.append_to.is_some() {
            offsets.check_not_moved(&mut connection, context, &other_table)?;
        }
        if let Some(switch) = switch.as_ref().filter(|_| self.retries_until.and_then(Deadline::left).is_none())
            && switch.handover.has_happened(&mut connection)?
        {
            let topics = Vec::from_iter(stored.iter().map(|position| position.topic_id));
            release_tables(&mut connection, &self.naming, &other_table, context.pipeline(), &topics)?;
        }
        let mut writer = Writer::new(connection, context.clone(), self.append_to.is_none());
        writer.immediate_keys = std::mem::take(&mut self.immediate_keys);
        writer.switch = switch;
        let input = if self.append_to.is_some() {
            let mut target = Target::new(other_table, Scalar::PlainJson);
            target.reload(&mut writer)?;
            Input::Plain(Box::new(writer), Box::new(target))
        } else {
            let is_replica = match self.is_replica {
                Some(is_replica) => is_replica,
                None => match writer.drain()?.query(SET_REPLICA) {
                    Err(error) if error.code() == "42501" => false,
                    result => result.map(|_| true)?,
                },
            };
            let role = Role { is_replica, is_chosen: self.is_replica.is_some() };
            let origin = origin_of(writer.drain()?)?;
            let mut changes = Changes::new(writer, self.naming.clone(), other_table, role, origin)?;
            let router = Router::open(
                &mut changes,
                context,
                (self.naming.renames.clone(), self.naming.replaced.clone()),
                &stored,
            )?;
            Input::Changes(Box::new(changes), Box::new(router))
        };
        self.session = Some(Session { offsets, input, is_in_transaction: false });
        Ok(Some(stored))
    }

    fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        let Session { offsets, input, .. } = self.session()?.begin()?;
        for records in
            records.chunk_by(|one, next| (one.topic_id(), one.partition()) == (next.topic_id(), next.partition()))
        {
            offsets.check(&records[0].position())?;
            for record in records {
                let result = match input {
                    Input::Changes(changes, router) => router.write(changes, record),
                    Input::Plain(writer, target) => {
                        parse_plain(record).map_err(Problem::from).and_then(|row| target.append(writer, &row, record))
                    }
                };
                match result {
                    Ok(()) => {}
                    Err(Problem::BadRecord(reason)) => input.writer().reject(&record.position(), &reason)?,
                    Err(Problem::Failed(error)) => return Err(error),
                }
            }
        }
        Ok(())
    }

    fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError> {
        let Session { offsets, input, is_in_transaction } = self.session()?.begin()?;
        if let Input::Changes(changes, router) = input {
            router.flush(changes)?;
            changes.writer.with_switch(|switch, connection| Ok(switch.handover.mark_commit(connection)?))?;
        }
        *is_in_transaction = false;
        if let Err(refusal) = offsets.commit(input.writer().finish()?, next)? {
            let cause = format!("a deferred constraint of the target refuses the changes: {refusal}");
            let Some(keys) = input.keys_to_check_at_once(&refusal) else {
                let advice = "correct the target's rows, or set the sink's `replica_role`";
                return Err(ConnectorError::fatal(format!("{cause}; {advice}")));
            };
            self.immediate_keys = keys;
            return Err(ConnectorError::retry(format!(
                "{cause}; the sink looks for the table that has to wait for a repair"
            )));
        }
        if let Input::Changes(changes, router) = input {
            if !next.is_empty() {
                changes.writer.immediate_keys.clear();
            }
            router.committed();
            if let Some(switch) = &mut changes.writer.switch {
                switch.prune_pauses();
            }
        }
        Ok(())
    }

    fn idle(&mut self, start: Start) -> Result<(), ConnectorError> {
        match self.session()? {
            Session { input: Input::Changes(changes, router), is_in_transaction: false, .. } => {
                if changes.writer.switch.as_mut().is_some_and(Switch::idle) {
                    router.forget_tables();
                }
                router.idle(changes, start)?;
                changes.writer.with_switch(|switch, connection| Ok(switch.handover.mark_idle(connection)?))?;
            }
            _ => return Ok(()),
        }
        while matches!(&self.session()?.input, Input::Changes(_, router) if router.wants_commit()) {
            self.commit(&[])?;
        }
        Ok(())
    }

    fn wants_table_notices(&self) -> bool {
        self.append_to.is_none()
    }

    fn keeps_transactions(&self) -> bool {
        true
    }

    fn close(&mut self) {
        let switch = self.session.take().and_then(|mut session| session.input.writer().switch.take());
        if let Some(switch) = switch {
            self.retries_until = (!switch.context.is_stopping()).then(|| Deadline::after(RETRY_TIME));
            switch.close();
        }
    }

    fn check(&mut self, _: &str) -> Result<(), ConnectorError> {
        let (mut connection, offsets_table, other_table) = self.connect(None)?;
        self.caution = connection.untested_version();
        if connection.query("SHOW transaction_read_only")?.into_iter().map(texts).any(|[value]| value == "on") {
            return Err(ConnectorError::retry(format!(
                "{} is read-only; check that the URL names the primary",
                self.config
            )));
        }
        let own = ["SELECT", "INSERT", "UPDATE"];
        check_privileges(&mut connection, &offsets_table, &own)?;
        check_privileges(&mut connection, &other_table, if self.append_to.is_some() { &["INSERT"] } else { &own })
    }

    fn cautions(&self) -> Vec<String> {
        Vec::from_iter(self.caution.clone())
    }

    fn remove(&mut self, pipeline: &str, topics: &[TopicId]) -> Result<(), ConnectorError> {
        let (mut connection, table, registry) = self.connect(None)?;
        if self.append_to.is_none() && exists(&mut connection, &registry)? {
            release_tables(&mut connection, &self.naming, &registry, pipeline, topics)?;
            if exists(&mut connection, &table)? {
                forget_stateless(&mut connection, [&registry, &table], pipeline, topics)?;
            }
        }
        if exists(&mut connection, &table)? {
            Offsets::new(table, pipeline).remove(&mut connection, topics)
        } else {
            Ok(())
        }
    }
}

impl fmt::Debug for PostgresSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresSink")
            .field("config", &self.config)
            .field("schema", &self.naming.schema)
            .field("renames", &self.naming.renames)
            .field("replaced", &self.naming.replaced)
            .field("append_to", &self.append_to)
            .field("replica_role", &self.is_replica)
            .field("schema_from", &self.schema_from)
            .finish_non_exhaustive()
    }
}

/// What the records are.
enum Input {
    Changes(Box<Changes>, Box<Router<Changes>>),
    Plain(Box<Writer>, Box<Target>),
}

impl Input {
    /// Returns the foreign keys that the next attempt should check at once, if that can get past the `refusal` of a commit.
    ///
    /// While a table is out of date, a foreign key can refuse valid changes of its relatives. An immediate check finds those
    /// changes, so that only their tables are set aside.
    fn keys_to_check_at_once(&self, refusal: &PostgresError) -> Option<Vec<String>> {
        let Self::Changes(changes, router) = self else { return None };
        let (key, known) = (refusal.constraint()?.to_owned(), &changes.writer.immediate_keys);
        let may_help = refusal.violates_foreign_key() && router.has_outdated_table() && !known.contains(&key);
        may_help.then(|| [known, &[key][..]].concat())
    }

    fn writer(&mut self) -> &mut Writer {
        match self {
            Self::Changes(changes, _) => &mut changes.writer,
            Self::Plain(writer, _) => writer,
        }
    }
}

/// The state of an open sink. It is dropped after any error, so nothing in it has to survive a rollback.
struct Session {
    offsets: Offsets,
    input: Input,
    is_in_transaction: bool,
}

impl Session {
    /// Begins a transaction unless one is open.
    fn begin(&mut self) -> Result<&mut Self, ConnectorError> {
        if !std::mem::replace(&mut self.is_in_transaction, true) {
            let lock_timeout = if matches!(self.input, Input::Changes(..)) { LOCK_TIMEOUT } else { "0" };
            let setup = format!("{}; SET LOCAL lock_timeout = '{lock_timeout}'", self.input.writer().constraint_mode());
            self.offsets.begin(self.input.writer().drain()?, &setup)?;
            self.input.writer().with_switch(|switch, connection| Ok(switch.handover.note_pause(connection)?))?;
        }
        Ok(self)
    }
}

/// Creates one of the sink's own tables if it is missing.
fn ensure_table(connection: &mut Connection, name: &TableName, columns: &str) -> Result<(), PostgresError> {
    // Another sink can win the race for the schema, and then the one for the table.
    let mut races = 0;
    while !exists(connection, name)? {
        match create_table(connection, name, columns).and_then(|sql| connection.query(&sql)) {
            Err(error) if is_race(&error) && races < 2 => races += 1,
            result => return result.map(drop),
        }
    }
    Ok(())
}

/// Checks that the user has `privileges` on a table, or may create it.
fn check_privileges(connection: &mut Connection, name: &TableName, privileges: &[&str]) -> Result<(), ConnectorError> {
    let sql = "SELECT grant_text FROM to_regclass($1) t, to_regnamespace($2) s, unnest(string_to_array($3, ' ')) p, LATERAL (SELECT CASE \
                   WHEN t IS NOT NULL THEN CASE WHEN NOT has_any_column_privilege(t, p) THEN p || ' ON ' || $1 END \
                   WHEN s IS NOT NULL THEN CASE WHEN NOT has_schema_privilege(s, 'CREATE') THEN 'CREATE ON SCHEMA ' || $2 END \
                   WHEN NOT has_database_privilege(current_database(), 'CREATE') \
                   THEN 'CREATE ON DATABASE ' || quote_ident(current_database()) END) AS missing (privilege), \
               format('GRANT %s TO %I', privilege, current_user) grant_text WHERE privilege IS NOT NULL";
    let missing = connection.query_with(sql, &[&name.to_string(), &identifier(&name.schema), &privileges.join(" ")])?;
    match missing.into_iter().map(texts).next() {
        Some([grant]) => Err(ConnectorError::fatal(format!(
            "the user lacks a privilege that the sink needs for {name}; run {grant}"
        ))),
        None => Ok(()),
    }
}
