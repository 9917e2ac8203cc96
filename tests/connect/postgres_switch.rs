//! The sink's `schema_from`, between two databases of a real server. The expected definitions come from `pg_dump`.

use headwater::connect::postgres::{PostgresSink, PostgresSource};
use headwater::connect::{OnBadRecord, Pipeline};
use headwater::{Broker, Start};

use crate::postgres_server::{Server, bin};
use crate::support::{LONG, failure, records, until};

const SHOP: &str = r#"
    CREATE SCHEMA kinds;
    CREATE EXTENSION citext; CREATE EXTENSION btree_gist; CREATE EXTENSION pg_trgm; CREATE EXTENSION "uuid-ossp";
    CREATE COLLATION kinds.bytes (locale = 'C');
    CREATE TYPE kinds.address AS (street text COLLATE kinds.bytes);
    CREATE TYPE kinds.mood AS ENUM ('sad', 'it''s ok', 'happy');
    ALTER TYPE kinds.address ADD ATTRIBUTE mood kinds.mood;
    CREATE DOMAIN kinds.price AS numeric(8, 2) DEFAULT 1 NOT NULL CONSTRAINT positive CHECK (VALUE > 0);
    CREATE TYPE kinds.span AS RANGE (subtype = float8, subtype_diff = float8mi);
    CREATE SEQUENCE invoices START 1000 INCREMENT 10;
    CREATE SEQUENCE countdown INCREMENT -1;
    CREATE TABLE customers (
        id serial CONSTRAINT customer_key PRIMARY KEY, email citext NOT NULL UNIQUE, "Odd ""name" text COLLATE "C" DEFAULT 'a\b''',
        mood kinds.mood NOT NULL DEFAULT 'happy' CHECK (mood <> 'sad'), moods kinds.mood[], home kinds.address,
        token uuid DEFAULT uuid_generate_v4(), parent int REFERENCES customers DEFERRABLE);
    CREATE TABLE orders (
        id bigint GENERATED ALWAYS AS IDENTITY (START 5 INCREMENT 2) PRIMARY KEY,
        customer int NOT NULL REFERENCES customers ON DELETE CASCADE, price kinds.price,
        doubled numeric GENERATED ALWAYS AS (price * 2) STORED NOT NULL, invoice bigint DEFAULT nextval('invoices'),
        span kinds.span, during tstzrange, EXCLUDE USING gist (customer WITH =, during WITH &&));
    CREATE INDEX by_name ON customers USING gin ("Odd ""name" gin_trgm_ops);
    CREATE UNIQUE INDEX "by USING invoice" ON orders (invoice DESC) INCLUDE (doubled) WHERE price > 1;
    INSERT INTO customers (email, moods, home) VALUES ('Ann@x', '{sad,"it''s ok"}', ('a "b"', 'sad')), ('bob@x', NULL, NULL);
    INSERT INTO orders (customer, price, span) VALUES (1, 19.99, '[1.5,2)'), (2, 5, NULL);
    ALTER TABLE orders ADD CONSTRAINT cheap CHECK (price < 10) NOT VALID;
    SELECT nextval('countdown')"#;

/// A server with the databases `shop` and `copy`, and a source that captures `shop`.
struct Rig {
    source: Pipeline,
    broker: Broker,
    server: Server,
}

impl Rig {
    fn new(schema: &str) -> Self {
        Self::with_source(schema, |source| source)
    }

    fn with_source(schema: &str, adapt: impl FnOnce(PostgresSource) -> PostgresSource) -> Self {
        let (server, broker) = (Server::start(), Broker::in_memory().expect("a broker"));
        ["shop", "copy"].into_iter().for_each(|name| server.create_database(name));
        server.sql("shop", schema);
        let source = adapt(PostgresSource::new(server.url("shop").into()).tables(["public.*"]));
        let source = broker.source("shop", source).start().expect("started");
        source.wait_until_caught_up(LONG).expect("caught up");
        Self { source, broker, server }
    }

    /// Runs each statement in the source, and waits until the topic has its changes.
    #[track_caller]
    fn write(&self, statements: &[&str]) {
        for sql in statements {
            self.server.sql("shop", sql);
            self.source.wait_until_caught_up(LONG).expect("caught up");
        }
    }

    #[track_caller]
    fn copy(&self, sql: &str) -> String {
        self.server.sql("copy", sql)
    }

    fn sink(&self) -> PostgresSink {
        PostgresSink::new(self.server.url("copy")).schema_from(self.server.url("shop"))
    }

    fn start(&self, sink: PostgresSink) -> Pipeline {
        self.builder(sink).start().expect("started")
    }

    fn builder(&self, sink: PostgresSink) -> headwater::connect::SinkBuilder {
        let sink = self.broker.sink("copy", Start::Earliest, sink).topics(["shop"]);
        sink.on_bad_record(OnBadRecord::DeadLetter("dead".into()))
    }

    /// Returns the statements of a database's dump, with its rows and the values of its sequences, in a fixed order.
    fn dump(&self, database: &str) -> Vec<String> {
        let options = ["--no-publications", "--exclude-table=headwater_*", "--inserts", &self.server.url(database)];
        let dump = String::from_utf8(bin("pg_dump").args(options).output().expect("a dump").stdout).expect("text");
        let lines = dump.lines().filter(|line| !line.is_empty() && !line.starts_with(['-', '\\']));
        let text = lines.collect::<Vec<_>>().join("\n") + "\n";
        // From version 17 on, a domain's NOT NULL has a name. The sink leaves its choice to the server.
        let text = text.replace(" CONSTRAINT price_not_null1", "");
        let mut all: Vec<_> =
            text.split(";\n").filter(|it| !it.contains("REPLICA IDENTITY")).map(String::from).collect();
        all.sort();
        all
    }

    /// Waits until the target equals the source, and the sink says that it is ready.
    #[track_caller]
    fn assert_ready(&self, sink: &Pipeline) {
        let mut report = Report(String::new());
        until("equal dumps", || {
            [&self.source, sink].into_iter().for_each(|it| _ = it.wait_until_caught_up(LONG));
            let (status, [source, target]) = (sink.status(), ["shop", "copy"].map(|name| self.dump(name)));
            let only =
                |one: &[String], other: &[String]| one.iter().filter(|it| !other.contains(it)).cloned().collect();
            let (missing, extra): (Vec<_>, Vec<_>) = (only(&source, &target), only(&target, &source));
            report.0 = format!("{status:?}\nmissing: {missing:#?}\nextra: {extra:#?}");
            source.len() > 10 && source == target && is_ready(sink)
        });
        assert_eq!(records(&self.broker, "dead").len(), 0);
    }
}

/// A text that is printed if the test fails.
struct Report(String);

impl Drop for Report {
    #[allow(clippy::print_stderr, reason = "a second panic would abort the tests")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.0);
        }
    }
}

fn is_ready(sink: &Pipeline) -> bool {
    let status = sink.status();
    (status.error, status.lag) == (None, Some(0))
}

#[track_caller]
fn until_ready(sink: &Pipeline) {
    sink.wait_until_caught_up(LONG).expect("caught up");
    let mut report = Report(String::new());
    until("a status without a problem", || {
        report.0 = format!("{:?}", sink.status());
        is_ready(sink)
    });
}

#[track_caller]
fn until_problem(sink: &Pipeline, parts: &[&str]) {
    let mut report = Report(String::new());
    until("a problem", || {
        report.0 = sink.status().error.unwrap_or_default();
        parts.iter().all(|part| report.0.contains(part))
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn target_equals_the_source_and_takes_inserts_after_the_switch() {
    let rig = Rig::new(SHOP);
    let sink = rig.start(rig.sink());
    rig.assert_ready(&sink);

    // The last round must copy values that no row and no change of the catalog announces.
    rig.write(&["INSERT INTO customers (email) VALUES ('cy@x')"]);
    until_ready(&sink);
    rig.server.sql("shop", "SELECT nextval('invoices'), nextval('countdown'), setval('customers_id_seq', 50, false)");
    assert_eq!(sink.status().errors, 0);
    sink.stop(LONG).expect("stopped");
    assert_eq!(rig.dump("copy"), rig.dump("shop"));
    let insert = "INSERT INTO customers (email) VALUES ('new@x') RETURNING id, mood; \
                  INSERT INTO orders (customer) VALUES (1) RETURNING *; SELECT nextval('countdown')";
    assert_eq!(rig.copy(insert), rig.server.sql("shop", insert));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn restart_after_a_switch_keeps_the_new_rows() {
    let rig = Rig::new("CREATE TABLE t (id text PRIMARY KEY); INSERT INTO t VALUES ('old')");
    let run = || {
        let sink = rig.start(rig.sink());
        rig.source.snapshot("t").unwrap();
        [&rig.source, &sink].into_iter().for_each(|it| it.wait_until_caught_up(LONG).unwrap());
        sink
    };
    for row in ["INSERT INTO t VALUES ('a')", "INSERT INTO t VALUES ('b')"] {
        rig.write(&[row]);
        let sink = run();
        until_ready(&sink);
        sink.stop(LONG).unwrap();
    }
    rig.copy("INSERT INTO t VALUES ('new')");
    let sink = rig.start(rig.sink());
    until_problem(&sink, &["no longer writes", "may have switched"]);
    sink.stop(LONG).unwrap();
    until_problem(&run(), &["may have switched"]);
    assert_eq!(rig.copy("SELECT string_agg(id, ' ' ORDER BY id) FROM t"), "a b new old");
}

/// A panic ends the sink as a kill would, without its last round.
#[test]
#[ignore = "needs PostgreSQL"]
fn switch_is_remembered_without_an_orderly_stop() {
    for (is_killed, write, rows) in [
        (true, "UPDATE t SET id = 'new'", "new"),
        (false, "UPDATE t SET id = 'new'", "new"),
        (false, "INSERT INTO t VALUES ('new')", "new old"),
    ] {
        let rig = Rig::new("CREATE TABLE t (id text PRIMARY KEY); INSERT INTO t VALUES ('old')");
        let mut builder = rig.builder(rig.sink());
        if is_killed {
            let is_snapshot = |value: &[u8]| !String::from_utf8_lossy(value).contains(r#""op":"d""#);
            builder = builder.map(move |record| {
                Some(record).filter(|it| it.value.as_deref().is_some_and(is_snapshot)).expect("killed")
            });
        }
        let mut sink = builder.start().unwrap();
        rig.source.wait_until_caught_up(LONG).unwrap();
        until_ready(&sink);
        if is_killed {
            rig.write(&["DELETE FROM t"]);
            crate::support::failure(&sink);
        }
        rig.copy(write);
        rig.write(&["TRUNCATE t"]);
        rig.source.wait_until_caught_up(LONG).unwrap();
        if is_killed {
            sink = rig.start(rig.sink());
        }
        until_problem(&sink, &["may have switched"]);
        assert_eq!(rig.copy("SELECT string_agg(id, ' ' ORDER BY id) FROM t"), rows);
    }
}

/// Updates a row of the copy, runs `late` work in the old database, and expects that a truncate there leaves the row alone.
fn assert_switch_outlasts(late: impl FnOnce(&Rig, &Pipeline)) {
    assert_switch_is_noticed(|rig, sink| {
        rig.copy("UPDATE t SET v = 'live'");
        late(rig, sink);
    });
}

/// Expects that a truncate in the old database leaves the row alone that `switch` has set to `live`.
fn assert_switch_is_noticed(switch: impl FnOnce(&Rig, &Pipeline)) {
    let rig = Rig::new("CREATE TABLE t (id int PRIMARY KEY CONSTRAINT positive CHECK (id > 0), v text)");
    let sink = rig.start(rig.sink());
    for statement in ["INSERT INTO t VALUES (1, 'gone')", "TRUNCATE t", "INSERT INTO t VALUES (2, 'old')"] {
        rig.write(&[statement]);
        until_ready(&sink);
    }
    switch(&rig, &sink);
    until_ready(&sink);
    let ids = "SELECT id FROM t ORDER BY id";
    let delivered = rig.server.sql("shop", ids);
    rig.write(&["TRUNCATE t"]);
    until_problem(&sink, &["may have switched"]);
    assert_eq!(rig.copy(ids), delivered);
    assert_eq!(rig.copy("SELECT v FROM t WHERE id = 2"), "live");
}

/// Delivers so many transactions that the sink must forget some of the pauses between them.
fn outlast_a_scan(rig: &Rig, sink: &Pipeline) {
    let (mut shop, mut copy) = (rig.server.session("shop"), rig.server.session("copy"));
    for id in 3..300 {
        shop.sql(&format!("INSERT INTO t VALUES ({id})"));
        until("the row", || copy.sql("SELECT max(id) FROM t") == id.to_string());
    }
    until_ready(sink);
    let pauses = "SELECT sum(json_array_length(definition::json)) / 2 FROM headwater_definitions WHERE kind = 'pauses'";
    assert!(rig.copy(pauses).parse::<u32>().expect("a number") < 200, "no pause was forgotten");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn late_changes_do_not_hide_a_switch() {
    assert_switch_outlasts(outlast_a_scan);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn open_transaction_keeps_only_its_own_pauses() {
    assert_switch_is_noticed(|rig, sink| {
        let mut application = rig.server.session("copy");
        application.sql("BEGIN; SELECT txid_current()");
        outlast_a_scan(rig, sink);
        application.sql("UPDATE t SET v = 'live' WHERE id = 2; COMMIT");
    });
}

/// Runs a transaction of the application that begins `during` one of the sink, and ends `after` it.
fn overlap_a_commit(rig: &Rig, during: &str, after: &str) {
    let (mut blocker, mut application) = (rig.server.session("copy"), rig.server.session("copy"));
    blocker.sql("CREATE TABLE other (id int)");
    blocker.sql("BEGIN; INSERT INTO t VALUES (3)");
    rig.write(&["INSERT INTO t VALUES (3, 'late')"]);
    until("the sink to wait", || application.sql("SELECT count(*) FROM pg_locks WHERE NOT granted") == "1");
    application.sql(&format!("BEGIN; {during}"));
    blocker.sql("ROLLBACK");
    until("the row", || blocker.sql("SELECT max(id) FROM t") == "3");
    application.sql(&format!("{after}; COMMIT"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn switch_during_a_transaction_of_the_sink_is_noticed() {
    for during in ["UPDATE t SET v = 'live'; COMMIT; BEGIN", "UPDATE t SET v = 'live'"] {
        assert_switch_is_noticed(|rig, _| overlap_a_commit(rig, during, "SELECT 1"));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn switch_in_a_savepoint_is_noticed() {
    for (during, after) in [
        ("SAVEPOINT s; UPDATE t SET v = 'live'; RELEASE s", "SELECT 1"),
        ("SAVEPOINT s; INSERT INTO other VALUES (1)", "UPDATE t SET v = 'live' WHERE id = 2"),
    ] {
        assert_switch_is_noticed(|rig, _| overlap_a_commit(rig, during, after));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rewritten_table_and_writer_of_another_table_are_no_switch() {
    let rig = Rig::new("CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1)");
    let sink = rig.start(rig.sink());
    rig.write(&["ALTER TABLE t ADD twice int GENERATED ALWAYS AS (2 * id) STORED"]);
    until("the column", || rig.copy("SELECT count(*) FROM pg_attribute WHERE attgenerated = 's'") == "1");
    until_ready(&sink);
    overlap_a_commit(&rig, "SAVEPOINT s; INSERT INTO other VALUES (1); RELEASE s", "SELECT 1");
    rig.write(&["TRUNCATE t"]);
    until_ready(&sink);
    assert_eq!(rig.copy("SELECT count(*) FROM t"), "0");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn generated_column_that_becomes_ordinary_keeps_its_values() {
    let table = "CREATE TABLE t (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED)";
    let rig = Rig::new(&format!("{table}; INSERT INTO t VALUES (1)"));
    let sink = rig.start(rig.sink());
    until_ready(&sink);
    rig.write(&["ALTER TABLE t ALTER twice DROP EXPRESSION", "INSERT INTO t VALUES (2, 7)"]);
    // The sink replaces the column, so a query that names it could fail.
    until("the values", || rig.copy("SELECT string_agg(t::text, ' ' ORDER BY id) FROM t") == "(1,2) (2,7)");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn switch_during_a_change_of_definitions_is_noticed() {
    assert_switch_is_noticed(|rig, _| {
        let mut application = rig.server.session("copy");
        application.sql("BEGIN; LOCK t IN ROW EXCLUSIVE MODE");
        rig.write(&["CREATE INDEX late ON t (v)"]);
        until("the sink to wait", || application.sql("SELECT count(*) FROM pg_locks WHERE NOT granted") == "1");
        application.sql("UPDATE t SET v = 'live'; COMMIT");
        until("the index", || rig.copy("SELECT to_regclass('late')") == "late");
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn late_definition_does_not_hide_a_switch() {
    assert_switch_outlasts(|rig, _| {
        rig.write(&["CREATE INDEX late ON t (v)"]);
        until("the index", || rig.copy("SELECT to_regclass('late')") == "late");
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn late_row_that_a_definition_refuses_does_not_hide_a_switch() {
    assert_switch_outlasts(|rig, _| rig.write(&["ALTER TABLE t DROP CONSTRAINT positive; INSERT INTO t VALUES (-1)"]));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn migrations_reach_the_target() {
    let rig = Rig::new(SHOP);
    let sink = rig.start(rig.sink());
    rig.assert_ready(&sink);
    rig.write(&[
        "DROP INDEX by_name; CREATE INDEX by_name ON customers (lower(email)); ALTER TABLE orders DROP CONSTRAINT cheap",
        "ALTER TABLE customers ALTER email DROP NOT NULL, ALTER token DROP DEFAULT, ALTER mood SET DEFAULT 'it''s ok'",
        "ALTER TABLE orders ALTER id SET GENERATED BY DEFAULT; ALTER SEQUENCE invoices MAXVALUE 5000; DROP SEQUENCE countdown",
        "ALTER TYPE kinds.mood ADD VALUE 'angry' BEFORE 'sad'",
        "INSERT INTO customers (email, mood) VALUES (NULL, 'angry')",
        "ALTER TABLE customers ADD level kinds.mood NOT NULL DEFAULT 'angry'",
    ]);
    rig.assert_ready(&sink);
    rig.write(&[
        "ALTER TYPE kinds.mood RENAME VALUE 'angry' TO 'cross'",
        "ALTER DOMAIN kinds.price DROP CONSTRAINT positive",
        "UPDATE orders SET price = -1 WHERE customer = 2",
        "UPDATE orders SET id = DEFAULT WHERE customer = 1",
        "ALTER TABLE customers DROP token",
    ]);
    until_ready(&sink);
    // A generated column that had to make way comes back as the last one.
    rig.write(&["ALTER TABLE orders DROP doubled, ADD tripled numeric GENERATED ALWAYS AS (price * 3) STORED"]);
    rig.assert_ready(&sink);
    rig.write(&["ALTER TABLE orders ALTER tripled DROP EXPRESSION", "UPDATE orders SET tripled = 7"]);
    rig.assert_ready(&sink);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rows_that_were_valid_at_their_time_are_applied() {
    let rig = Rig::new(
        "CREATE TYPE mood AS ENUM ('sad');
         CREATE TABLE parents (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, code int UNIQUE, mood mood);
         CREATE TABLE items (id int PRIMARY KEY, code int REFERENCES parents (code), n int NOT NULL CONSTRAINT small CHECK (n < 10),
             serial int GENERATED ALWAYS AS IDENTITY);
         CREATE INDEX inverse ON items ((100 / n));
         INSERT INTO parents (code) VALUES (1), (2); INSERT INTO items VALUES (1, 1, 1)",
    );
    let sink = rig.start(rig.sink());
    rig.assert_ready(&sink);
    sink.stop(LONG).expect("stopped");

    // The catalog ends as it began, but the rows in between violate it.
    rig.write(&[
        "ALTER TABLE items DROP CONSTRAINT small, ALTER n DROP NOT NULL; DROP INDEX inverse",
        "INSERT INTO items VALUES (2, 1, 99), (3, 1, NULL), (4, 1, 0)",
        "ALTER TABLE parents DROP CONSTRAINT parents_code_key CASCADE",
        "UPDATE parents SET code = 1",
        "UPDATE parents SET code = id; UPDATE items SET n = id",
        "ALTER TABLE parents ADD UNIQUE (code); CREATE INDEX inverse ON items ((100 / n));
         ALTER TABLE items ADD CONSTRAINT small CHECK (n < 10), ALTER n SET NOT NULL, ADD FOREIGN KEY (code) REFERENCES parents (code)",
    ]);
    let sink = rig.start(rig.sink());
    rig.assert_ready(&sink);
    rig.write(&["UPDATE parents SET id = DEFAULT WHERE id = 2"]);
    rig.assert_ready(&sink);
    rig.write(&["UPDATE items SET serial = DEFAULT WHERE id = 2"]);
    rig.assert_ready(&sink);
    // A new snapshot empties a table that another one refers to.
    rig.write(&["ALTER TABLE parents ALTER code TYPE bigint USING code + 0"]);
    rig.assert_ready(&sink);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn new_table_takes_rows_that_its_present_types_refuse() {
    let rig = Rig::new(
        "CREATE DOMAIN small AS int; CREATE TABLE items (id int PRIMARY KEY, n small); INSERT INTO items VALUES (1, 99)",
    );
    rig.write(&["UPDATE items SET n = 1", "ALTER DOMAIN small ADD CHECK (VALUE < 10)"]);
    rig.assert_ready(&rig.start(rig.sink()));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn inherited_definitions_make_way_for_the_rows_of_a_child() {
    let rig = Rig::new(
        "CREATE TYPE mood AS ENUM ('sad');
         CREATE TABLE base (id int PRIMARY KEY, mood mood, n int NOT NULL CONSTRAINT small CHECK (n < 10));
         CREATE TABLE child (PRIMARY KEY (id)) INHERITS (base)",
    );
    let sink = rig.start(rig.sink());
    until_ready(&sink);
    rig.write(&[
        "ALTER TABLE base DROP CONSTRAINT small, ALTER n DROP NOT NULL, ADD CHECK (id > 0); \
         INSERT INTO child VALUES (1, 'sad', 99), (2, NULL, NULL)",
        "CREATE TABLE another (PRIMARY KEY (id)) INHERITS (base); INSERT INTO another VALUES (3, 'sad', 1)",
    ]);
    let state = "SELECT tableoid::regclass, *, pg_typeof(mood) FROM base ORDER BY id; SELECT conrelid::regclass::text, conname \
                 FROM pg_constraint WHERE connamespace = 'public'::regnamespace AND contype = 'c' ORDER BY 1, 2";
    until("the new child", || rig.copy("SELECT count(*) FROM base") == "3");
    until_ready(&sink);
    assert_eq!(rig.copy(state), rig.server.sql("shop", state));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn definitions_follow_renames_and_leave_excluded_columns_out() {
    let rig = Rig::with_source(
        "CREATE TYPE hidden AS ENUM ('a');
         CREATE TABLE parents (id serial PRIMARY KEY, secret hidden NOT NULL DEFAULT 'a' UNIQUE, pin serial);
         CREATE TABLE items (id int GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY, parent int REFERENCES parents) PARTITION BY HASH (id);
         CREATE SCHEMA parts; CREATE TABLE parts.items PARTITION OF items FOR VALUES WITH (MODULUS 1, REMAINDER 0);
         CREATE INDEX by_parent ON items (parent);
         INSERT INTO parents DEFAULT VALUES; INSERT INTO items (parent) VALUES (1)",
        |source| source.exclude_columns(["public.parents.secret", "public.parents.pin"]),
    );
    let sink = rig.start(rig.sink().schema("a.\"b").rename_table("parents", "other.elders"));
    until_ready(&sink);
    sink.stop(LONG).expect("stopped");
    let items = r#""a.""b".items"#;
    assert_eq!(rig.copy("INSERT INTO other.elders DEFAULT VALUES RETURNING *"), "2");
    assert_eq!(rig.copy(&format!("INSERT INTO {items} (parent) VALUES (2) RETURNING id")), "2");
    let error = rig.server.try_sql("copy", &format!("INSERT INTO {items} (parent) VALUES (3)")).expect_err("refused");
    assert!(error.contains("items_parent_fkey"), "{error}");
    let names = r#"SELECT pg_get_serial_sequence('other.elders', 'id'), to_regclass('"a.""b".by_parent'), to_regtype('hidden'),
                   (SELECT count(*) FROM pg_sequence)"#;
    assert_eq!(rig.copy(names), r#"other.parents_id_seq|"a.""b".by_parent||2"#);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn what_cannot_be_copied_is_a_problem_until_it_is_solved() {
    let function = "CREATE FUNCTION answer() RETURNS int LANGUAGE sql AS 'SELECT 42'";
    let rig = Rig::new(&format!("{function}; CREATE TABLE items (id int PRIMARY KEY, n int DEFAULT answer())"));
    let sink = rig.start(rig.sink());
    until_problem(&sink, &[r#"the default of "public"."items"."n""#, "answer() does not exist"]);
    rig.write(&["INSERT INTO items VALUES (1)"]);
    sink.wait_until_caught_up(LONG).expect("caught up");
    assert_eq!(rig.copy("TABLE items"), "1|42");
    rig.copy(function);
    rig.assert_ready(&sink);

    rig.copy("CREATE INDEX own ON items (n)");
    rig.write(&["CREATE SCHEMA other; CREATE TABLE other.answers AS SELECT 42 AS n; \
                 ALTER TABLE other.answers ADD UNIQUE (n); ALTER TABLE items ADD FOREIGN KEY (n) REFERENCES other.answers (n)"]);
    until_problem(&sink, &["items_n_fkey", "other.answers, which is not copied"]);
    assert_eq!(rig.copy("SELECT to_regclass('own')"), "own");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn sink_does_not_queue_behind_a_migration_of_the_source() {
    let rig = Rig::new("CREATE TABLE items (id int PRIMARY KEY, n int CHECK (n > 0))");
    let sink = rig.start(rig.sink());
    until_ready(&sink);
    let mut migration = rig.server.session("shop");
    migration.sql("BEGIN; ALTER TABLE items ALTER n SET DEFAULT 1");
    rig.server.sql("shop", "CREATE SEQUENCE tickets");
    until_problem(&sink, &["lock timeout"]);
    migration.sql("COMMIT");
    rig.assert_ready(&sink);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rows_go_on_without_the_right_source() {
    let schema = "CREATE TABLE items (id serial PRIMARY KEY, n int UNIQUE)";
    let rig = Rig::new(schema);
    let definitions = "SELECT count(*) FROM pg_class WHERE relname IN ('items_id_seq', 'items_n_key')";
    for (database, cause) in [("other", "does not exist"), ("postgres", "correct the sink's `schema_from`")] {
        rig.server.sql("postgres", &format!("DROP TABLE IF EXISTS items; {schema}"));
        rig.write(&["INSERT INTO items DEFAULT VALUES"]);
        let sink = rig.start(rig.sink().schema_from(rig.server.url(database)));
        sink.wait_until_caught_up(LONG).expect("caught up");
        until_problem(&sink, &[cause]);
        assert_eq!(rig.copy("TABLE items"), rig.server.sql("shop", "TABLE items"));
        assert_eq!(rig.copy(definitions), "0");
        sink.stop(LONG).expect("stopped");
    }

    // A sink that runs on after the switch neither takes a sequence back nor strips the target.
    let sink = rig.start(rig.sink());
    rig.assert_ready(&sink);
    rig.source.stop(LONG).expect("stopped");
    assert_eq!(rig.copy("SELECT max(nextval('items_id_seq')) FROM generate_series(1, 8)"), "10");
    rig.server.sql("shop", "SELECT nextval('items_id_seq')");
    sink.stop(LONG).expect("stopped");
    rig.server.sql("shop", "DROP TABLE items");
    until_problem(&rig.start(rig.sink()), &["has none of the copied tables"]);
    assert_eq!(rig.copy(definitions), "2");
    assert_eq!(rig.copy("INSERT INTO items DEFAULT VALUES RETURNING id"), "11");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn sink_must_apply_change_events_as_a_replica() {
    let rig = Rig::new("CREATE TABLE items (id int PRIMARY KEY)");
    rig.copy("CREATE ROLE loader LOGIN; GRANT ALL ON SCHEMA public TO loader");
    let unprivileged = PostgresSink::new(rig.server.url_as("loader", "copy")).schema_from(rig.server.url("shop"));
    for (sink, cause) in [
        (unprivileged, "session_replication_role"),
        (rig.sink().replica_role(false), "`replica_role`"),
        (rig.sink().append_to("log"), "`append_to`"),
    ] {
        let sink = rig.start(sink);
        let error = failure(&sink);
        assert!(error.contains(cause), "{error}");
        sink.stop(LONG).expect("stopped");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn base64_in_a_text_column_is_not_converted_to_bytes() {
    let rig = Rig::new("CREATE TABLE items (id int PRIMARY KEY, v bytea); INSERT INTO items VALUES (1, 'a')");
    rig.copy("CREATE TABLE items (id int PRIMARY KEY, v text)");
    until_problem(&rig.start(rig.sink()), &["it is text in the target"]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn large_objects_are_a_problem_until_the_target_has_them() {
    let rig =
        Rig::new("CREATE TABLE t (id int PRIMARY KEY, file oid); INSERT INTO t VALUES (1, lo_from_bytea(77, 'a'))");
    let sink = rig.start(rig.sink());
    until_problem(&sink, &["large objects"]);
    rig.copy("SELECT lo_from_bytea(77, 'a')");
    until_ready(&sink);
}
