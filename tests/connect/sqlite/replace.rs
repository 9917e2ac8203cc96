//! Rows that `OR REPLACE` deletes. Random tables get random writes, and the events are replayed against the table itself.

use std::collections::BTreeMap;

use headwater::connect::Pipeline;
use rusqlite::Connection;
use serde_json::Value;

use super::{Site, assert_contains, catch_up, finish, query, run};
use crate::support::{LONG, Random, failure, values};

/// The key column `k`, and what follows the table's columns.
const KEYS: [(&str, &str); 6] = [
    ("INTEGER PRIMARY KEY", ""),
    ("INTEGER PRIMARY KEY ON CONFLICT REPLACE AUTOINCREMENT", ""),
    ("INT NOT NULL PRIMARY KEY", ""),
    ("TEXT NOT NULL COLLATE NOCASE PRIMARY KEY", ""),
    ("INT PRIMARY KEY", "WITHOUT ROWID"),
    ("TEXT COLLATE NOCASE DEFAULT x PRIMARY KEY ON CONFLICT REPLACE", "WITHOUT ROWID"),
];
const COLUMNS: [&[&str]; 5] = [
    &["a INT", "a INT UNIQUE", "a INT UNIQUE ON CONFLICT REPLACE"],
    &["b TEXT", "b TEXT COLLATE NOCASE", "b TEXT COLLATE NOCASE UNIQUE"],
    &["c INT", "c INT NOT NULL DEFAULT '1'", "c INT NOT NULL ON CONFLICT REPLACE DEFAULT (1 + 1) UNIQUE"],
    &[
        "p",
        "p REFERENCES t ON DELETE SET NULL ON UPDATE CASCADE DEFERRABLE INITIALLY DEFERRED",
        "p REFERENCES t ON DELETE CASCADE ON UPDATE SET NULL DEFERRABLE INITIALLY DEFERRED",
    ],
    &["g AS (a + 1)", "g AS (a || b) UNIQUE", "g INT AS (a + length(b)) STORED UNIQUE"],
];
const INDEXES: [&str; 10] = [
    "(a, c DESC)",
    "(b COLLATE NOCASE)",
    "(a) WHERE t.c > 1",
    "(c) WHERE p IS NULL",
    "(lower(b))",
    "(b || '' COLLATE NOCASE DESC, a % 2) WHERE b <> \"z\" -- ,)",
    "(CASE WHEN a = '1' OR b = 'x' THEN c END)",
    "(c + 1)",
    "(json_extract(b, '$')) WHERE json_valid(b)",
    "(g)",
];
const TRIGGERS: [&str; 10] = [
    "AFTER INSERT ON t BEGIN UPDATE t SET a = a + 1 WHERE k = NEW.k; END",
    "AFTER UPDATE OF k, b ON t BEGIN UPDATE t SET c = 3 WHERE k = NEW.k; END",
    "BEFORE INSERT ON t BEGIN UPDATE t SET p = NULL WHERE p IS NOT NULL; END",
    "BEFORE INSERT ON t BEGIN UPDATE t SET a = NEW.a WHERE c = 2; END",
    "BEFORE INSERT ON t WHEN NEW.c > 2 BEGIN INSERT INTO t (k, a, b, c) VALUES (7, NEW.a, NEW.b, 0); END",
    "AFTER INSERT ON t WHEN NEW.a = 2 BEGIN DELETE FROM t WHERE k = NEW.k; END",
    "AFTER UPDATE OF k ON t WHEN NEW.a > 2 BEGIN INSERT INTO t (k, a, c) VALUES (OLD.k, 0, 4); END",
    "AFTER DELETE ON t BEGIN UPDATE t SET b = OLD.b WHERE a = 1; END",
    "AFTER INSERT ON t WHEN NEW.a = 3 BEGIN SELECT RAISE(IGNORE); END",
    "AFTER UPDATE ON t WHEN NEW.c = 1 BEGIN SELECT RAISE(FAIL, 'raised'); END",
];

impl Random {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }
}

/// A table with few different values, so that most writes conflict.
struct Model {
    random: Random,
    app: Connection,
    has_text_key: bool,
    /// The statements that have run.
    log: Vec<String>,
}

impl Model {
    fn new(site: &Site, seed: u64) -> Self {
        let mut random = Random::from_seed(seed);
        let (key, options) = random.pick(&KEYS);
        let columns = COLUMNS.map(|choices| if random.below(3) == 0 { choices[0] } else { random.pick(choices) });
        let app = site.database("app", "PRAGMA journal_mode = WAL");
        let mut model = Self { random, app, has_text_key: key.starts_with("TEXT"), log: Vec::new() };
        model.attempt(format!("CREATE TABLE t (k {key}, {}) {options}", columns.join(", ")));
        (0..model.random.below(5)).for_each(|_| model.migrate());
        model
    }

    /// Runs a statement that may violate a constraint. No other error may come from the capturing triggers.
    fn attempt(&mut self, sql: String) {
        if let Err(error) = self.app.execute_batch(&sql) {
            let expected = ["constraint", "raised", "recursion", "datatype mismatch", "rowid"];
            let is_expected = expected.iter().any(|part| error.to_string().contains(part));
            assert!(is_expected, "{}\n{sql}: {error}", self.log.join(";\n"));
        }
        self.log.push(sql);
    }

    fn migrate(&mut self) {
        let name = format!("o{}", self.log.len());
        let sql = match self.random.below(2) {
            0 => format!("CREATE UNIQUE INDEX {name} ON t {}\n", self.random.pick(&INDEXES)),
            _ => format!("CREATE TRIGGER {name} {}", self.random.pick(&TRIGGERS)),
        };
        self.attempt(sql);
    }

    fn value(&mut self, column: &str) -> &'static str {
        match column {
            "k" | "p" if self.has_text_key => {
                self.random.pick(&["'x'", "'X'", "'y'", "'Y'", "'z'", "1", "2", "3", "NULL"])
            }
            "b" => self.random.pick(&["'x'", "'X'", "'y'", "'z'", "1", "'01'", "NULL"]),
            _ => self.random.pick(&["1", "2", "3", "4", "5", "6", "'2'", "3.0", "NULL"]),
        }
    }

    fn write(&mut self) {
        let or = self.random.pick(&["OR REPLACE", "OR REPLACE", "OR REPLACE", "OR IGNORE", ""]);
        let column = self.random.pick(&["k", "k", "a", "b", "c", "p", "rowid"]);
        let [k, a, b, c, p, value, other] = ["k", "a", "b", "c", "p", column, "k"].map(|column| self.value(column));
        let p = self.random.pick(&[p, "NULL", "NULL"]);
        let insert = format!("INSERT {or} INTO t (k, a, b, c, p) VALUES ({k}, {a}, {b}, {c}, {p})");
        let sql = match self.random.below(12) {
            0..=3 => insert,
            4 => format!("{insert}, ({other}, {c}, {b}, {a}, NULL)"),
            5 => format!("{insert} ON CONFLICT DO UPDATE SET {column} = {value}"),
            6 => format!("INSERT {or} INTO t (rowid, k, c) VALUES ({a}, {k}, {c})"),
            7..=9 => format!("UPDATE {or} t SET {column} = {value} WHERE k = {k}"),
            10 => format!("UPDATE {or} t SET {column} = {value} WHERE a > {a}"),
            _ => format!("DELETE FROM t WHERE k = {k}"),
        };
        self.attempt(sql);
    }
}

/// Returns the rows that the events leave, as JSON arrays of `columns`. The first column is the key.
fn replay(site: &Site, columns: &[&str]) -> Vec<String> {
    let mut rows = BTreeMap::new();
    for event in values(&site.broker, "in") {
        let event: Value = serde_json::from_str(&event).expect("JSON");
        let [before, after] = ["before", "after"].map(|row| event[row].get(columns[0]).map(Value::to_string));
        if event["op"] == "t" {
            rows.clear();
        }
        before.and_then(|key| rows.remove(&key));
        let row: Value = columns.iter().map(|column| event["after"][column].clone()).collect();
        rows.extend(after.map(|key| (key, format!("'{row}'"))));
    }
    let mut rows: Vec<_> = rows.into_values().collect();
    rows.sort();
    rows
}

#[track_caller]
fn assert_replayed(site: &Site, app: &Connection, source: &Pipeline, columns: &[&str], context: &str) {
    assert_eq!(source.wait_until_caught_up(LONG), Ok(()), "{context}");
    let expected = query(app, &format!("SELECT json_array({}) FROM t ORDER BY 1", columns.join(", ")));
    assert_eq!(replay(site, columns), expected, "{context}");
}

fn run_seed(seed: u64) {
    let site = Site::new();
    let mut model = Model::new(&site, seed);
    finish(site.capture(&["t"]).start().expect("started"));
    // The source does not run during the writes, so the seed decides what it finds.
    for round in 0..4 {
        let [recursive, foreign] = [(); 2].map(|()| model.random.pick(&["ON", "OFF"]));
        model.attempt(format!("PRAGMA recursive_triggers = {recursive}; PRAGMA foreign_keys = {foreign}"));
        if round == 2 {
            model.migrate();
        }
        (0..25).for_each(|_| model.write());
        let source = site.capture(&["t"]).start().expect("started");
        let context = format!("seed {seed}:\n{}", model.log.join(";\n"));
        assert_replayed(&site, &model.app, &source, &["k", "a", "b", "c", "p", "g"], &context);
        source.stop(LONG).expect("stopped");
    }
}

/// `HEADWATER_SQLITE_SEEDS` sets the number of seeds. They spend most of their time waiting, so several run at once.
#[test]
fn events_give_the_table_after_random_conflicts() {
    const THREADS: usize = 16;
    let seeds = std::env::var("HEADWATER_SQLITE_SEEDS").map_or(64, |seeds| seeds.parse().unwrap());
    std::thread::scope(|scope| {
        for first in 0..THREADS as u64 {
            scope.spawn(move || (first..seeds).step_by(THREADS).for_each(run_seed));
        }
    });
}

/// Returns each event after the snapshot as its operation, its old key and its new key.
fn changes(site: &Site) -> Vec<String> {
    let events =
        values(&site.broker, "in").into_iter().map(|event| serde_json::from_str::<Value>(&event).expect("JSON"));
    let changes = events.filter(|event| event["source"]["snapshot"] == "false");
    changes
        .map(|it| format!("{} {} {}", it["op"].as_str().expect("text"), it["before"]["k"], it["after"]["k"]))
        .collect()
}

/// A target that has the same constraints needs this order.
#[test]
fn delete_comes_once_and_before_the_row_that_caused_it() {
    for recursive in ["OFF", "ON"] {
        let site = Site::new();
        let app = site.database(
            "app",
            "CREATE TABLE t (k INT PRIMARY KEY, mail TEXT); CREATE UNIQUE INDEX i ON t (lower(mail)) WHERE k < 9;
             INSERT INTO t VALUES (1, 'a'), (2, 'b'), (3, 'c'), (4, 'd')",
        );
        let source = site.capture(&["t"]).start().unwrap();
        catch_up(&source);
        run(&app, &format!("PRAGMA recursive_triggers = {recursive}"));
        run(
            &app,
            "BEGIN IMMEDIATE; INSERT OR IGNORE INTO t VALUES (5, 'A'), (5, 'B'), (5, 'A'), (5, 'C');
             INSERT OR REPLACE INTO t VALUES (5, 'A'); UPDATE OR REPLACE t SET k = 3 WHERE k = 2;
             INSERT OR REPLACE INTO t (rowid, k) VALUES (4, 6); DELETE FROM t WHERE k = 3; COMMIT",
        );
        finish(source);
        assert_eq!(changes(&site), ["d 1 null", "c null 5", "d 3 null", "u 2 3", "d 4 null", "c null 6", "d 3 null"]);
    }
}

#[test]
fn triggers_scan_no_table() {
    let site = Site::new();
    let indexes = INDEXES.iter().enumerate().map(|(at, index)| format!("CREATE UNIQUE INDEX i{at} ON t {index}\n;"));
    let app =
        site.database("app", "CREATE TABLE t (k TEXT COLLATE NOCASE PRIMARY KEY, a INT, b TEXT, c INT, p, g AS (a))");
    run(&app, &indexes.collect::<String>());
    run(&app, "CREATE TRIGGER own AFTER INSERT ON t BEGIN SELECT 1; END");
    finish(site.capture(&["t"]).start().unwrap());
    run(
        &app,
        "WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 200)
         INSERT INTO t SELECT i, i, i, i, NULL FROM n",
    );
    let writes = ["INSERT OR REPLACE INTO t VALUES ('x', 5, 6, 7, NULL)", "UPDATE OR REPLACE t SET k = 9 WHERE k = 8"];
    for sql in writes {
        let mut statement = app.prepare(sql).unwrap();
        assert_eq!(statement.execute([]), Ok(1));
        assert_eq!(statement.get_status(rusqlite::StatementStatus::FullscanStep), 0, "{sql}");
    }
}

#[test]
fn table_whose_conflicts_cannot_be_seen_is_refused() {
    for (columns, cause) in [
        ("a); CREATE UNIQUE INDEX i ON t (coalesce(a, k)", "depends on the row ID \"k\""),
        ("a AS (k % 9), b AS (a) UNIQUE", "generated from \"k\""),
        ("a NOT NULL DEFAULT 1, b AS (a) UNIQUE", "generated from \"a\""),
    ] {
        let site = Site::new();
        site.database("app", &format!("CREATE TABLE t (k INTEGER PRIMARY KEY, {columns})"));
        assert_contains(failure(&site.capture(&["t"]).start().unwrap()), cause);
    }
}

#[test]
fn triggers_of_version_0_are_replaced_and_their_omissions_repaired() {
    let site = Site::new();
    let app =
        site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE, n); INSERT INTO t VALUES (1, 1, 0)");
    run(&app, "CREATE TRIGGER own BEFORE INSERT ON t BEGIN UPDATE t SET n = n + 1; END");
    finish(site.capture(&["t"]).start().unwrap());
    let objects = "SELECT format('DROP %s \"%s\"', type, name) FROM sqlite_schema
                   WHERE name GLOB 'headwater:app:1:*' AND type <> 'index'";
    query(&app, objects).iter().for_each(|sql| run(&app, sql.trim_matches('\'')));
    run(&app, include_str!("triggers_version_0.sql"));
    run(&app, "INSERT OR REPLACE INTO t VALUES (2, 1, 0)");

    let source = site.capture(&["t"]).start().unwrap();
    assert_replayed(&site, &app, &source, &["id", "u", "n"], "the upgrade");
    assert_eq!(query(&app, objects), [""; 0]);
    run(&app, "INSERT OR REPLACE INTO t VALUES (3, 1, 0)");
    site.assert_equal(&source, "SELECT * FROM t");
}
