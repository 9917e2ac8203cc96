//! The PostgreSQL sink and the connection under it, against a real server. Results are read with `psql`.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::SystemTime;

use headwater::connect::postgres::{PostgresConfig, PostgresSink};
use headwater::connect::{
    CONTINUES_HEADER, ConnectorError, Context, OnBadRecord, Pipeline, Secret, Sink, SinkBuilder, SinkOffset, SinkRecord,
};
use headwater::{Broker, OwnedRecord, Start};

use crate::postgres_server::Server;
use crate::support::{LONG, failure, header, records, until};

const ITEMS: &str = r#"{"key":["id"],"columns":[["id","integer"],["name","text"]]}"#;

/// A server, and a broker with the topic `in`.
struct Rig {
    server: Server,
    broker: Broker,
}

impl Rig {
    fn new(setup: &str) -> Self {
        let rig = Self { server: Server::start(), broker: broker() };
        rig.sql(setup);
        rig
    }

    #[track_caller]
    fn sql(&self, sql: &str) -> String {
        self.server.sql("postgres", sql)
    }

    fn sink(&self) -> PostgresSink {
        PostgresSink::new(self.server.url("postgres"))
    }

    fn send(&self, all: impl IntoIterator<Item = OwnedRecord>) {
        send(&self.broker, all);
    }

    fn pipeline(&self, sink: PostgresSink) -> SinkBuilder {
        self.broker.sink("copy", Start::Earliest, sink).topics(["in"])
    }

    fn start(&self, sink: PostgresSink) -> Pipeline {
        self.pipeline(sink).start().expect("started")
    }

    /// Sends records, and runs a new instance of the pipeline until it has delivered them without any error.
    #[track_caller]
    fn deliver(&self, sink: PostgresSink, all: impl IntoIterator<Item = OwnedRecord>) {
        self.send(all);
        finish(&self.start(sink));
    }

    /// Does the same with a dead-letter topic, and returns the reason of each dead letter so far.
    #[track_caller]
    fn dead_letters(&self, sink: PostgresSink, all: impl IntoIterator<Item = OwnedRecord>) -> Vec<String> {
        self.send(all);
        finish(&self.start_with_dead_letters(sink));
        records(&self.broker, "dead").iter().map(|letter| header(letter, "hw-error").expect("a reason")).collect()
    }

    fn start_with_dead_letters(&self, sink: PostgresSink) -> Pipeline {
        self.pipeline(sink).on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().expect("started")
    }

    /// Runs a new instance of the pipeline until it fails, and returns its error.
    #[track_caller]
    fn failure(&self, sink: PostgresSink) -> String {
        let pipeline = self.start(sink);
        let error = failure(&pipeline);
        pipeline.stop(LONG).expect("stopped");
        error
    }

    fn types(&self, table: &str) -> String {
        self.sql(&format!(
            "SELECT string_agg(attname || ' ' || format_type(atttypid, atttypmod), ', ' ORDER BY attnum) FROM pg_attribute \
             WHERE attrelid = '{table}'::regclass AND attnum > 0"
        ))
    }

    /// Blocks until `count` of the sinks' sessions wait for a lock.
    #[track_caller]
    fn until_blocked(&self, count: usize) {
        let sql =
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'headwater' AND wait_event_type = 'Lock'";
        until("sessions that wait for a lock", || self.sql(sql) == count.to_string());
    }
}

fn broker() -> Broker {
    let broker = Broker::in_memory().expect("a broker");
    broker.topic("in").create().expect("a topic");
    broker
}

fn send(broker: &Broker, all: impl IntoIterator<Item = OwnedRecord>) {
    let mut producer = broker.topic("in").open().and_then(|topic| topic.producer()).expect("a producer");
    all.into_iter().for_each(|record| _ = producer.produce(record.as_record()).expect("sent"));
    producer.flush().expect("flushed");
}

#[track_caller]
fn finish(pipeline: &Pipeline) {
    assert_eq!((pipeline.wait_until_caught_up(LONG), pipeline.status().error), (Ok(()), None));
    assert_eq!(pipeline.status().errors, 0);
    pipeline.stop(LONG).expect("stopped");
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

fn plain(value: impl Into<Vec<u8>>) -> OwnedRecord {
    OwnedRecord { value: Some(value.into()), timestamp: SystemTime::now().into(), ..OwnedRecord::default() }
}

/// A source table, as the events name and describe it.
#[derive(Clone, Copy)]
struct Source<'a> {
    schema: &'a str,
    table: &'a str,
    columns: Option<&'a str>,
}

fn source<'a>(table: &'a str, columns: &'a str) -> Source<'a> {
    Source { schema: "public", table, columns: Some(columns) }
}

impl Source<'_> {
    /// Returns an event. `after` may be followed by more fields of the envelope.
    fn event(self, op: &str, before: &str, after: &str) -> OwnedRecord {
        let source = serde_json::json!({ "db": "shop", "schema": self.schema, "table": self.table });
        let mut record = plain(format!(r#"{{"before":{before},"after":{after},"source":{source},"op":"{op}"}}"#));
        record.headers.extend(self.columns.map(|columns| ("hw-columns".into(), Some(columns.into()))));
        record
    }

    fn insert(self, after: &str) -> OwnedRecord {
        self.event("c", "null", after)
    }

    fn update(self, before: &str, after: &str) -> OwnedRecord {
        self.event("u", before, after)
    }

    fn delete(self, before: &str) -> OwnedRecord {
        self.event("d", before, "null")
    }

    fn truncate(self) -> OwnedRecord {
        self.event("t", "null", "null")
    }
}

fn item(id: u32, name: &str) -> OwnedRecord {
    source("items", ITEMS).insert(&format!(r#"{{"id":{id},"name":"{name}"}}"#))
}

/// Marks a record as one that does not end its source transaction.
fn continued(mut record: OwnedRecord) -> OwnedRecord {
    record.headers.push((CONTINUES_HEADER.into(), Some(Vec::new())));
    record
}

fn numbered(ids: std::ops::Range<u32>) -> impl Iterator<Item = OwnedRecord> {
    ids.map(|id| plain(format!(r#"{{"id":{id}}}"#)))
}

fn check(config: impl Into<PostgresConfig>) -> Result<(), ConnectorError> {
    PostgresSink::new(config).check("copy")
}

#[track_caller]
fn fatal(result: Result<(), ConnectorError>) -> String {
    match result {
        Err(ConnectorError::Fatal(message)) => message,
        other => panic!("{other:?} is not a fatal error"),
    }
}

// ── The connection ──

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn every_password_method_logs_in_and_no_message_shows_the_password() {
    let mut server = Server::start_scram("p@ss/wörd");
    let with =
        |server: &Server, password: &str| PostgresConfig::new(server.url("postgres")).password(Secret::new(password));
    assert_eq!(check(server.url_as("postgres:p%40ss%2Fw%C3%B6rd", "postgres")), Ok(()));
    assert_contains(&fatal(check(server.url("postgres"))), "asks for the password");
    let wrong = PostgresSink::new(server.url_as("postgres:hunter2", "postgres"));
    assert!(!format!("{wrong:?}").contains("hunter2"));
    assert_eq!(
        check(format!("postgres:///?user=postgres&host={}&port={}", server.directory().display(), server.port())),
        Ok(())
    );

    server.sql("postgres", "SET password_encryption = md5; ALTER ROLE postgres PASSWORD 'old'");
    for method in ["md5", "password"] {
        server.set_host_rules(&format!("host all all 127.0.0.1/32 {method}"));
        assert_eq!(check(with(&server, "old")), Ok(()));
        let error = fatal(check(with(&server, "hunter2")));
        assert!(error.contains("28P01") && !error.contains("hunter2"), "{error}");
    }
}

/// The expected results are those of the table "SSL Mode Descriptions" in libpq's manual.
#[test]
#[cfg(feature = "client-tls")]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn ssl_modes_mean_what_they_mean_to_libpq() {
    let mut server = Server::start_tls("secret");
    let (port, directory) = (server.port(), server.directory().display().to_string());
    let url = |host: &str, query: &str| {
        format!("postgres://postgres:secret@{host}:{port}/postgres?{}", query.replace('~', &directory))
    };
    for query in
        ["", "sslmode=allow", "sslmode=require&channel_binding=require", "sslmode=verify-full&sslrootcert=~/ca.crt"]
    {
        assert_eq!(check(url("127.0.0.1", query)), Ok(()), "{query}");
    }
    assert_eq!(check(url("localhost", "sslmode=verify-ca&sslrootcert=~/ca.crt")), Ok(()));
    assert_contains(&fatal(check(url("localhost", "sslmode=verify-full&sslrootcert=~/ca.crt"))), "not valid for name");
    assert_contains(&fatal(check(url("127.0.0.1", "sslmode=require&sslrootcert=~/client.crt"))), "UnknownIssuer");
    assert_contains(&fatal(check(url("127.0.0.1", "sslmode=disable"))), "pg_hba.conf");

    let with_tls =
        |host| PostgresConfig::new(url(host, "")).tls(headwater::connect::TlsConfig::new().ca_file(server.ca_file()));
    assert_eq!(check(with_tls("127.0.0.1")), Ok(()));
    assert_contains(&fatal(check(with_tls("localhost"))), "not valid for name");

    // More than the socket's buffers hold passes through TLS.
    let broker = broker();
    send(&broker, (0..40).map(|_| plain(format!(r#"{{"text":"{}"}}"#, "x".repeat(500_000)))));
    let sink = PostgresSink::new(url("127.0.0.1", "sslmode=require")).append_to("log");
    finish(&broker.sink("copy", Start::Earliest, sink).topics(["in"]).start().expect("started"));
    assert_eq!(server.sql("postgres", "SELECT sum(length(text)) FROM log"), "20000000");

    server.set_host_rules("hostssl all all 127.0.0.1/32 cert");
    assert_eq!(check(url("127.0.0.1", "sslmode=require&sslcert=~/client.crt&sslkey=~/client.key")), Ok(()));
    assert_contains(&fatal(check(url("127.0.0.1", "sslmode=require"))), "client certificate");
    server.set_host_rules("hostnossl all all 127.0.0.1/32 scram-sha-256");
    assert_eq!(check(url("127.0.0.1", "sslmode=prefer")), Ok(()));
    assert_contains(&fatal(check(url("127.0.0.1", "channel_binding=require"))), "channel binding");
    assert_contains(&fatal(check(Server::start().url("postgres?sslmode=require"))), "does not offer it");
}

#[test]
fn silent_or_foreign_server_gives_an_error() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bound");
    let url = format!("postgres://u@{}/db?sslmode=disable", listener.local_addr().expect("an address"));
    let server = std::thread::spawn(move || {
        for answer in ["", "HTTP/1.1 400 Bad Request\r\n\r\n"] {
            let (mut socket, _) = listener.accept().expect("accepted");
            socket.write_all(answer.as_bytes()).expect("written");
            let _ = socket.read_to_end(&mut Vec::new());
        }
    });
    let silent = check(format!("{url}&connect_timeout=1"));
    assert!(matches!(&silent, Err(ConnectorError::Retry { reason, .. }) if reason.contains("in time")), "{silent:?}");
    assert_contains(&fatal(check(url)), "names a PostgreSQL server");
    server.join().expect("served");
}

/// Each side writes more than the sockets hold before it reads: the server a warning for each row, and the sink its rows.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn talkative_trigger_does_not_block_a_batch() {
    let rig = Rig::new(
        "CREATE TABLE log (text text); CREATE FUNCTION talk() RETURNS trigger LANGUAGE plpgsql AS \
         'BEGIN RAISE INFO ''%'', NEW.text; RETURN NEW; END'; \
         CREATE TRIGGER talk BEFORE INSERT ON log FOR EACH ROW EXECUTE FUNCTION talk()",
    );
    let url =
        format!("postgres:///?user=postgres&host={}&port={}", rig.server.directory().display(), rig.server.port());
    let rows =
        [5_000; 100].into_iter().chain([900_000]).map(|size| plain(format!(r#"{{"text":"{}"}}"#, "x".repeat(size))));
    rig.deliver(PostgresSink::new(url).append_to("log"), rows);
    assert_eq!(rig.sql("SELECT sum(length(text)) FROM log"), "1400000");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn stop_interrupts_a_wait_for_a_lock_and_ends_the_session() {
    let rig = Rig::new("CREATE TABLE log (id int); ALTER ROLE postgres SET lock_timeout = '1ms'");
    let mut user = rig.server.session("postgres");
    user.sql("BEGIN; LOCK log IN EXCLUSIVE MODE");
    rig.send(numbered(0..1));
    let pipeline = rig.start(rig.sink().append_to("log"));
    rig.until_blocked(1);
    pipeline.stop(LONG).expect("stopped");
    rig.until_blocked(0);
    user.sql("COMMIT");
    rig.deliver(rig.sink().append_to("log"), []);
    assert_eq!(rig.sql("TABLE log"), "0");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn new_schema_does_not_repeat_the_rows_of_a_table_that_stays() {
    let rig = Rig::new("CREATE TABLE log (id int)");
    let sink = |schema: &str| rig.sink().schema(schema).append_to("public.log");
    rig.deliver(sink("old"), [plain(r#"{"id":1}"#)]);
    let error = rig.failure(sink("new"));
    rig.sql(&error[error.find("WITH").unwrap()..]);
    rig.deliver(sink("new"), [plain(r#"{"id":2}"#)]);
    assert_contains(&rig.failure(sink("old")), "move the offsets");
    rig.sql("CREATE SCHEMA third; CREATE TABLE third.log AS SELECT 9 AS id");
    rig.deliver(rig.sink().schema("third").append_to("log"), []);
    assert_eq!([rig.sql("TABLE log"), rig.sql("TABLE third.log")], ["1\n2", "9\n1\n2"]);
}

/// Leaves a pipeline as 0.1.3 did, without a saved state.
struct StateEraser;

impl Sink for StateEraser {
    fn connector(&self) -> &'static str {
        "postgres"
    }

    fn open(&mut self, context: &Context) -> Result<Option<Vec<SinkOffset>>, ConnectorError> {
        context.save_state(&[]).map(|()| None)
    }

    fn write(&mut self, _: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        Err(ConnectorError::fatal("all records are delivered"))
    }

    fn commit(&mut self, _: &[SinkOffset]) -> Result<(), ConnectorError> {
        Ok(())
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn schema_that_changes_with_an_upgrade_does_not_repeat_the_rows() {
    let rig = Rig::new("CREATE TABLE log (id int)");
    let sink = |schema: &str| rig.sink().schema(schema).append_to("public.log");
    let erase = || finish(&rig.broker.sink("copy", Start::Earliest, StateEraser).topics(["in"]).start().unwrap());
    rig.deliver(sink("old"), [plain(r#"{"id":1}"#)]);
    rig.sql("ALTER TABLE old.headwater_offsets DROP last_record");
    erase();
    let error = rig.failure(sink("new"));
    rig.sql(&error[error.find("WITH").unwrap()..]);
    rig.deliver(sink("new"), [plain(r#"{"id":2}"#)]);
    assert_eq!(rig.sql("TABLE log"), "1\n2");

    erase();
    assert_contains(&rig.failure(sink("third")), "reset the pipeline");
    rig.pipeline(sink("third")).reset(Start::Offset(1)).unwrap();
    rig.deliver(sink("third"), []);
    assert_eq!(rig.sql("TABLE log"), "1\n2\n2");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn moving_offsets_from_an_unrelated_schema_keeps_the_current_ones() {
    let rig = Rig::new("CREATE TABLE log (id int)");
    rig.deliver(rig.sink().append_to("log"), [plain(r#"{"id":1}"#), plain(r#"{"id":2}"#)]);
    rig.sql("CREATE SCHEMA other; CREATE TABLE other.headwater_offsets (LIKE headwater_offsets)");
    rig.sql("DELETE FROM log WHERE id = 2; UPDATE headwater_offsets SET next_offset = 1, last_record = NULL");
    finish(&rig.broker.sink("copy", Start::Earliest, StateEraser).topics(["in"]).start().unwrap());
    let error = rig.failure(rig.sink().append_to("log"));
    rig.sql(error.split_once("move the offsets:").unwrap().1);
    assert_eq!(rig.sql("SELECT next_offset FROM headwater_offsets"), "1");
}

// ── Change events ──

/// Guards against this: an unchanged TOAST value becomes null, also when the key changes.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn unchanged_toast_value_is_kept() {
    let rig = Rig::new("CREATE TABLE docs (id int PRIMARY KEY, title text, body text NOT NULL)");
    let docs = source("docs", r#"{"key":["id"],"columns":[["id","integer"],["title","text"],["body","text"]]}"#);
    let reasons = rig.dead_letters(
        rig.sink(),
        [
            docs.insert(r#"{"id":1,"title":"a","body":"long"}"#),
            docs.update("null", r#"{"id":1,"title":"b"},"unchanged":["body"]"#),
            docs.update(r#"{"id":1}"#, r#"{"id":2,"title":"c"},"unchanged":["body"]"#),
            docs.update("null", r#"{"id":9,"title":"missing"},"unchanged":["body"]"#),
        ],
    );
    assert_eq!(rig.sql("TABLE docs"), "2|c|long");
    assert_eq!(reasons.len(), 1);
    assert_contains(&reasons[0], "lacks its unchanged values");
}

/// Guards against this: added columns vanish, and NaN, infinity and decimals are mangled.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn added_columns_and_special_values_arrive() {
    // The type, the value in an event, and the same value as an SQL literal.
    let values = [
        ("double precision", r#""NaN""#, "NaN"),
        ("double precision", "0.30000000000000004", "0.30000000000000004"),
        ("real", r#""-Infinity""#, "-Infinity"),
        ("numeric", r#""12345678901234567890.1234567890""#, "12345678901234567890.1234567890"),
        ("bigint", "-9223372036854775808", "-9223372036854775808"),
        ("money", r#""-1234.56""#, "-$1,234.56"),
        ("boolean", "false", "f"),
        ("text", r#""a\tb\nc\r\\N\\.'é""#, "a\tb\nc\r\\N\\.''é"),
        ("text", r#""""#, ""),
        ("character(3)", r#""a  ""#, "a"),
        ("bytea", r#""AP9c""#, r"\x00ff5c"),
        ("json", r#""{\"a\": 1,  \"a\": 2}""#, r#"{"a": 1,  "a": 2}"#),
        ("jsonb", r#""null""#, "null"),
        ("date", r#""0044-03-15 BC""#, "0044-03-15 BC"),
        ("timestamp(3) with time zone", r#""2024-02-29T12:00:00.5Z""#, "2024-02-29 13:00:00.5+01"),
        ("interval", r#""P-1Y2DT-3.5S""#, "-1 year +2 days -3.5 seconds"),
        ("integer[]", "[[1,null],[3,4]]", "{{1,NULL},{3,4}}"),
        ("integer[]", r#""[0:1]={7,8}""#, "[0:1]={7,8}"),
        ("text[]", r#"["NULL",null,"a,\"b\\",""]"#, r#"{"NULL",NULL,"a,\"b\\",""}"#),
        ("bytea[]", r#"["AP8="]"#, r#"{"\\x00ff"}"#),
        ("box[]", r#"["(1,1),(0,0)","(2,2),(0,0)"]"#, "{(1,1),(0,0);(2,2),(0,0)}"),
        ("text[]", "[]", "{}"),
    ];
    type Case<'a> = (&'a str, &'a str, &'a str);
    let each = |text: &dyn Fn(usize, &Case<'_>) -> String| -> String {
        values.iter().enumerate().map(|(index, value)| text(index, value)).collect()
    };
    let rig = Rig::new("ALTER DATABASE postgres SET DateStyle = German; ALTER DATABASE postgres SET array_nulls = off");
    let columns = each(&|index, (kind, ..)| format!(r#",["c{index}","{kind}"]"#));
    let columns = format!(r#"{{"key":["id"],"columns":[["id","integer"]{columns}]}}"#);
    let row = |id| format!(r#"{{"id":{id}{}}}"#, each(&|index, (_, value, _)| format!(r#","c{index}":{value}"#)));
    // The inserts take the path through COPY, and the update the one through parameters.
    let (narrow, wide) = (source("t", r#"{"key":["id"],"columns":[["id","integer"]]}"#), source("t", &columns));
    let inserts = (1..20).map(|id| wide.insert(&row(id)));
    rig.deliver(
        rig.sink(),
        [narrow.insert(r#"{"id":0}"#)].into_iter().chain(inserts).chain([wide.update("null", &row(0))]),
    );

    assert_eq!(rig.types("t"), format!("id integer{}", each(&|index, (kind, ..)| format!(", c{index} {kind}"))));
    rig.sql("ALTER DATABASE postgres RESET ALL");
    let expected =
        rig.sql(&format!("SELECT 20{}", each(&|_, (kind, _, literal)| format!(", '{literal}'::{kind}::text"))));
    let columns = each(&|index, _| format!(", c{index}::text"));
    assert_eq!(rig.sql(&format!("SELECT count(*){columns} FROM t GROUP BY (){columns}")), expected);
}

/// Guards against this: one key is twice in a batch, and deletes and upserts are reordered.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn changes_of_one_key_keep_their_order() {
    let rig = Rig::new("CREATE TABLE items (id int PRIMARY KEY, name text UNIQUE)");
    let items = source("items", ITEMS);
    let twice = (0..40).map(|count| item(count % 20, &format!("n{count}")));
    let changes = [
        items.delete(r#"{"id":1}"#),
        item(1, "back"),
        items.update("null", r#"{"id":2,"name":"gone"}"#),
        items.delete(r#"{"id":2}"#),
        items.delete(r#"{"id":2}"#),
        // Two rows swap their unique names, which works only in this order.
        items.update("null", r#"{"id":3,"name":"spare"}"#),
        items.update("null", r#"{"id":4,"name":"n23"}"#),
        items.update("null", r#"{"id":3,"name":"n24"}"#),
        items.update("null", r#"{"id":-1,"name":"was missing"}"#),
    ];
    rig.deliver(rig.sink(), twice.chain(changes));
    assert_eq!(
        rig.sql("SELECT * FROM items WHERE id < 6 ORDER BY id"),
        "-1|was missing\n0|n20\n1|back\n3|n24\n4|n23\n5|n25"
    );
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn interleaved_tables_keep_the_order_that_can_be_observed() {
    let rig = Rig::new(
        "CREATE TABLE items (id int PRIMARY KEY, name varchar(3)); CREATE TABLE others (LIKE items INCLUDING ALL)",
    );
    let others = source("others", ITEMS);
    let pair = |id, name| [others.insert(&format!(r#"{{"id":{id},"name":"{name}"}}"#)), item(id, name)];
    let events = (0..30).flat_map(|id| pair(id, if id % 20 == 5 { "too long" } else { "a" }));
    let reasons = rig.dead_letters(rig.sink(), events.chain([others.delete(r#"{"id":0}"#)]));
    assert_eq!(reasons.iter().map(|reason| reason.contains("others")).collect::<Vec<_>>(), [true, false, true, false]);
    assert_eq!(rig.sql("SELECT count(*) FROM items; SELECT count(*) FROM others"), "28\n27");

    rig.sql(
        "CREATE TABLE audit (n serial, name name); CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS \
         'BEGIN INSERT INTO audit (name) VALUES (TG_TABLE_NAME); RETURN NEW; END'; \
         CREATE TRIGGER audit BEFORE INSERT ON items FOR EACH ROW EXECUTE FUNCTION audit(); \
         CREATE TRIGGER audit BEFORE INSERT ON others FOR EACH ROW EXECUTE FUNCTION audit()",
    );
    rig.deliver(rig.sink().replica_role(false), (30..32).flat_map(|id| pair(id, "b")));
    assert_eq!(rig.sql("SELECT name FROM audit ORDER BY n"), "others\nitems\nothers\nitems");
}

/// Guards against this: one bad row stops everything.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn only_the_bad_rows_of_a_large_batch_become_dead_letters() {
    let rig = Rig::new("CREATE TABLE items (id int PRIMARY KEY, name varchar(5) CHECK (name <> 'bad'))");
    let bad = [(0, "bad"), (4095, "too long"), (4096, "bad"), (5000, r"a\u0000"), (9999, "bad")];
    let name = |id| bad.iter().find(|(at, _)| *at == id).map_or("good", |(_, name)| name);
    let reasons = rig.dead_letters(rig.sink(), (0..10_000).map(|id| item(id, name(id))));
    assert_eq!(reasons.len(), 5);
    reasons
        .iter()
        .zip(["23514", "22001", "23514", "NUL", "23514"])
        .for_each(|(reason, cause)| assert_contains(reason, cause));
    assert_eq!(
        rig.sql("SELECT generate_series(0, 9999) EXCEPT SELECT id FROM items ORDER BY 1"),
        "0\n4095\n4096\n5000\n9999"
    );
}

/// Guards against this: a full disk dead-letters everything. A trigger raises the server's error for a full disk.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn full_read_only_or_forbidden_target_makes_no_dead_letter() {
    let rig = Rig::new(
        "CREATE TABLE log (id int); CREATE ROLE loader LOGIN; GRANT CREATE ON SCHEMA public TO loader; \
         CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END'; \
         CREATE TRIGGER fail BEFORE INSERT ON log FOR EACH ROW EXECUTE FUNCTION fail()",
    );
    let sink = || PostgresSink::new(rig.server.url_as("loader", "postgres")).append_to("log");
    rig.send(numbered(0..100));
    let pipeline = rig.start_with_dead_letters(sink());
    assert_contains(&failure(&pipeline), "permission denied for table log (SQLSTATE 42501); grant");
    pipeline.stop(LONG).expect("stopped");

    rig.sql("GRANT INSERT ON log TO loader");
    let pipeline = rig.start_with_dead_letters(sink());
    let until_error = |part: &str| until(part, || pipeline.status().error.is_some_and(|error| error.contains(part)));
    until_error("free disk space");
    rig.sql("ALTER ROLE loader SET default_transaction_read_only = on");
    until_error("read-only");
    rig.sql("DROP TRIGGER fail ON log; ALTER ROLE loader RESET ALL");
    assert_eq!(pipeline.wait_until_caught_up(LONG), Ok(()));
    assert_eq!((rig.sql("SELECT count(*) FROM log").as_str(), records(&rig.broker, "dead").len()), ("100", 0));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn source_transaction_is_committed_whole_or_not_at_all() {
    let rig = Rig::new("CREATE TABLE items (id int PRIMARY KEY, name text CHECK (name <> 'bad'))");
    let large = (1..40_000).map(|id| continued(item(id, "good")));
    rig.send([item(0, "alone")].into_iter().chain(large).chain([item(40_000, "bad")]));
    assert_contains(&rig.failure(rig.sink()), "offset 40000 of in-0");
    assert_eq!(rig.sql("TABLE items"), "0|alone");
    rig.sql("ALTER TABLE items DROP CONSTRAINT items_name_check");
    rig.deliver(rig.sink(), []);
    assert_eq!(rig.sql("SELECT count(*) FROM items; SELECT next_offset FROM headwater_offsets"), "40001\n40001");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn keyless_table_changes_one_of_equal_rows() {
    let rig = Rig::new("");
    let bag = source("bag", r#"{"key":[],"columns":[["n","numeric"],["j","json"]]}"#);
    let (one, other, null) = (r#"{"n":"1.0","j":"{}"}"#, r#"{"n":"1.00","j":"{}"}"#, r#"{"n":null,"j":null}"#);
    let inserts = [other, one, one, one, null].map(|row| bag.insert(row));
    let changes = [
        bag.delete(one),
        bag.update(one, r#"{"n":"2","j":"[]"}"#),
        bag.delete(null),
        bag.delete(null),
        bag.delete("null"),
    ];
    let reasons = rig.dead_letters(rig.sink(), inserts.into_iter().chain(changes));
    assert_eq!(rig.sql("SELECT * FROM bag ORDER BY n::text"), "1.0|{}\n1.00|{}\n2|[]");
    assert_eq!(reasons.len(), 2);
    assert_contains(&reasons[0], "no row equals");
    assert_contains(&reasons[1], "REPLICA IDENTITY FULL");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn existing_table_keeps_its_identity_generated_default_and_custom_columns() {
    let rig = Rig::new(
        "CREATE TYPE mood AS ENUM ('sad', 'glad'); CREATE DOMAIN blob AS bytea; CREATE DOMAIN blobs AS blob[]; \
         CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED, \
         own text NOT NULL DEFAULT 'own', mood mood NOT NULL, blobs blobs) PARTITION BY HASH (id); \
         CREATE TABLE part PARTITION OF t FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
    );
    let t = source(
        "t",
        r#"{"key":["id"],"columns":[["id","integer"],["twice","integer"],["mood","text"],["blobs","bytea[]"]]}"#,
    );
    let row = |id, mood| format!(r#"{{"id":{id},"twice":0,"mood":"{mood}","blobs":["AQ=="]}}"#);
    let inserts = (10..30).map(|id| t.insert(&row(id, "sad")));
    let changes =
        [t.update("null", &row(10, "glad")), t.insert(&row(9, "glad")), t.update(r#"{"id":11}"#, &row(1, "sad"))];
    let reasons = rig.dead_letters(rig.sink(), inserts.chain(changes));
    assert_eq!(
        rig.sql("SELECT id, twice, own, mood, blobs[1] FROM t WHERE id < 12 ORDER BY id"),
        "9|18|own|glad|\\x01\n10|20|own|glad|\\x01\n11|22|own|sad|\\x01"
    );
    assert_eq!(reasons.len(), 1);
    assert_contains(&reasons[0], "GENERATED BY DEFAULT");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn update_that_a_trigger_skips_is_not_a_missing_row() {
    let rig = Rig::new(
        "CREATE TABLE items (id int PRIMARY KEY, name text); \
         CREATE TRIGGER skip BEFORE UPDATE ON items FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    );
    let updates = [r#"{"id":1,"name":"a"}"#, r#"{"id":1},"unchanged":["name"]"#]
        .map(|row| source("items", ITEMS).update("null", row));
    rig.deliver(rig.sink().replica_role(false), [item(1, "a")].into_iter().chain(updates));
    assert_eq!(rig.sql("TABLE items"), "1|a");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn foreign_keys_allow_cascades_deferred_checks_and_truncation() {
    let rig = Rig::new(
        "CREATE TABLE items (id int PRIMARY KEY, name text); \
         CREATE TABLE parts (item int REFERENCES items ON UPDATE CASCADE ON DELETE CASCADE DEFERRABLE, n int, PRIMARY KEY (item, n))",
    );
    let (items, parts) = (
        source("items", ITEMS),
        source("parts", r#"{"key":["item","n"],"columns":[["item","integer"],["n","integer"]]}"#),
    );
    let part = |item| format!(r#"{{"item":{item},"n":1}}"#);
    let sink = || rig.sink().replica_role(false);
    let both = "SELECT id FROM items; SELECT item FROM parts";
    let moved = [items.update(r#"{"id":1}"#, r#"{"id":2,"name":"a"}"#), parts.update(&part(1), &part(2))];
    rig.deliver(sink(), [continued(parts.insert(&part(1))), item(1, "a")].into_iter().chain(moved));
    assert_eq!(rig.sql(both), "2\n2");
    rig.deliver(sink(), [continued(items.truncate()), parts.truncate(), item(3, "b")]);
    assert_eq!(rig.sql(both), "3");
    rig.deliver(sink(), [items.truncate(), item(4, "c"), parts.insert(&part(4))]);
    assert_eq!(rig.sql(both), "4\n4");

    // The cascade would delete rows that the source still has.
    rig.send([items.truncate()]);
    assert_contains(&rig.failure(sink()), "would delete or change rows of parts");
    rig.deliver(rig.sink().replica_role(true), [parts.insert(&part(5))]);
    assert_eq!(rig.sql(both), "4\n5");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn column_follows_a_changed_type_after_a_restart() {
    let rig = Rig::new("");
    let old = source("t", r#"{"key":["id"],"columns":[["id","integer"],["price","numeric(5,1)"],["code","text"]]}"#);
    let new = source("t", r#"{"key":["id"],"columns":[["id","bigint"],["price","numeric(8,3)"],["code","text"]]}"#);
    rig.deliver(rig.sink(), [old.insert(r#"{"id":1,"price":"1.5","code":"x"}"#)]);
    rig.sql("CREATE VIEW prices AS SELECT price FROM t");
    rig.send([new.insert(r#"{"id":5000000000,"price":"1.125","code":"7"}"#)]);
    assert_contains(&rig.failure(rig.sink()), "must become numeric(8,3)");
    rig.sql("DROP VIEW prices");
    rig.deliver(rig.sink(), []);
    assert_eq!(rig.types("t"), "id bigint, price numeric(8,3), code text");
    assert_eq!(rig.sql("SELECT * FROM t ORDER BY id"), "1|1.500|x\n5000000000|1.125|7");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_a_user_alters_causes_no_dead_letter() {
    let rig = Rig::new("CREATE TABLE log (id smallint)");
    let pipeline = rig.start_with_dead_letters(rig.sink().append_to("log"));
    for (id, change) in [(1, "ALTER TABLE log ALTER id TYPE int"), (100_000, "DROP TABLE log"), (2, "")] {
        rig.send(numbered(id..id + 1));
        assert_eq!(pipeline.wait_until_caught_up(LONG), Ok(()));
        assert_eq!(rig.sql("SELECT max(id) FROM log"), id.to_string());
        rig.sql(change);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn names_and_types_from_records_stay_data() {
    let rig = Rig::new("CREATE TABLE victim ()");
    let columns = r#"{"key":["a\"b"],"columns":[["a\"b","integer"],["Select $1","int); DROP TABLE victim; --"]]}"#;
    let odd = Source { schema: "my 'schema\\", table: "x\"; DROP TABLE victim; --", columns: Some(columns) };
    let long = "é".repeat(32);
    let bad = [
        (source(&long, ITEMS).truncate(), "63 bytes"),
        (source("items", ITEMS).insert(&format!(r#"{{"id":1,"{long}":1}}"#)), "63 bytes"),
        (source("items", ITEMS).insert(r#"{"id":1,"xmin":1}"#), "system column"),
        (source("t", r#"{"columns":[["a","integer(5)"]]}"#).truncate(), "syntax error"),
        (source("headwater_offsets", ITEMS).truncate(), "uses the name"),
        (Source { schema: "pg_catalog", table: "pg_description", columns: None }.truncate(), "belongs to PostgreSQL"),
        (plain("[1]"), "not a change event"),
    ];
    let good = [odd.insert(r#"{"a\"b":1,"Select $1":"x"}"#), odd.update("null", r#"{"a\"b":1,"Select $1":"');--"}"#)];
    let reasons = rig.dead_letters(rig.sink(), bad.iter().map(|(record, _)| record.clone()).chain(good));
    assert_eq!(reasons.len(), bad.len());
    reasons.iter().zip(bad).for_each(|(reason, (_, cause))| assert_contains(reason, cause));
    assert_eq!(rig.sql(r#"TABLE victim; SELECT "Select $1" FROM "my 'schema\"."x""; DROP TABLE victim; --""#), "');--");
}

/// The events have the form that Debezium's manual shows, with `schemas.enable` on.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn debezium_events_take_their_key_from_the_record() {
    let rig = Rig::new("");
    let event = |op, id, before: &str, after: &str| {
        let inner =
            Source { schema: "public", table: "t", columns: None }.event(op, before, after).value.expect("a value");
        let mut record = plain([br#"{"schema":{},"payload":"#, &inner[..], b"}"].concat());
        record.key = Some(format!(r#"{{"schema":{{}},"payload":{{"id":{id}}}}}"#).into());
        record
    };
    let mut tombstone = event("d", 2, "null", "null");
    tombstone.value = None;
    let events = [
        event("r", 1, "null", r#"{"id":1,"body":"long","n":null}"#),
        event("c", 2, "null", r#"{"id":2,"body":"x","n":null}"#),
        event("u", 1, "null", r#"{"id":1,"body":"__debezium_unavailable_value","n":1.5}"#),
        event("d", 2, "null", "null"),
        tombstone,
    ];
    rig.deliver(rig.sink(), events);
    assert_eq!(
        (rig.types("t").as_str(), rig.sql("TABLE t").as_str()),
        ("id bigint, body text, n numeric", "1|long|1.5")
    );
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_is_not_its_own_target() {
    let server = Server::start();
    server.create_database("shop");
    server
        .sql("shop", "CREATE TABLE items AS SELECT 1 AS id, 'precious' AS name; CREATE PUBLICATION p FOR TABLE items");
    server.sql("shop", "SELECT pg_create_logical_replication_slot('s', 'pgoutput')");
    let rig = Rig { server, broker: broker() };
    let sink = || PostgresSink::new(rig.server.url("shop"));
    rig.send([source("items", ITEMS).truncate()]);
    assert_contains(&rig.failure(sink()), "source of its own changes");
    assert_eq!(rig.server.sql("shop", "TABLE items"), "1|precious");
    rig.deliver(sink().rename_table("items", "items").replace_tables(["items"]), []);
    assert_eq!(rig.server.sql("shop", "TABLE items"), "");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn key_and_type_that_a_user_has_changed_first_are_followed() {
    let rig = Rig::new("");
    let columns = |kind| format!(r#"{{"key":["no"],"columns":[["no","integer"],["name","{kind}"]]}}"#);
    rig.deliver(rig.sink(), [item(1, "a"), item(2, "b")]);
    rig.sql("ALTER TABLE items RENAME id TO no");
    rig.deliver(rig.sink(), [source("items", &columns("text")).delete(r#"{"no":1}"#)]);
    rig.sql("ALTER TABLE items ALTER name TYPE bytea USING name::bytea");
    rig.deliver(rig.sink(), [source("items", &columns("bytea")).insert(r#"{"no":3,"name":{"text":"aGk="}}"#)]);
    assert_eq!(rig.sql("SELECT * FROM items ORDER BY no"), "2|\\x62\n3|\\x6869");
    rig.deliver(rig.sink(), [source("items", &columns("uuid")).truncate()]);
    assert_eq!(rig.types("items"), "no integer, name uuid");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn insert_replaces_its_row_without_a_unique_index_and_needs_all_values() {
    let rig = Rig::new("CREATE TABLE items (id int, name text)");
    let partial = source("items", ITEMS).insert(r#"{"id":99},"unchanged":["name"]"#);
    let reasons = rig.dead_letters(rig.sink(), (0..40).map(|count| item(count % 20, "a")).chain([partial]));
    assert_eq!(
        rig.sql("SELECT count(*) FROM items; SELECT count(*) FROM pg_indexes WHERE tablename = 'items'"),
        "20\n1"
    );
    assert_contains(&reasons.concat(), "REPLICA IDENTITY FULL");
}

// ── Plain records ──

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn missing_partition_makes_no_dead_letter() {
    let rig = Rig::new("CREATE TABLE log (id int) PARTITION BY RANGE (id)");
    rig.send(numbered(0..10));
    assert_contains(&failure(&rig.start_with_dead_letters(rig.sink().append_to("log"))), "create that partition");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn plain_records_create_extend_and_widen_their_table() {
    let rig = Rig::new("");
    let values = [
        "{}",
        r#"{"n":1,"later":null}"#,
        r#"{"doc":{"a":[1]},"n":2.5,"later":true}"#,
        r#"{"doc":"1"}"#,
        r#"{"n":"x"}"#,
    ];
    let reasons =
        rig.dead_letters(rig.sink().append_to("new.log"), values.map(plain).into_iter().chain([item(1, "a")]));
    assert_eq!(rig.types("new.log"), "n numeric, doc jsonb, later boolean");
    assert_eq!(rig.sql("SELECT * FROM new.log ORDER BY n, doc"), "1||\n2.5|{\"a\": [1]}|t\n|\"1\"|\n||");
    assert_eq!(reasons.len(), 2);
    assert_contains(&reasons[0], "22P02");
    assert_contains(&reasons[1], "is a change event");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn guessed_type_takes_no_text_for_another_value() {
    let rig = Rig::new("CREATE TABLE log (chosen int)");
    let good = [r#"{"zip":1,"price":1.5,"ok":true}"#, r#"{"zip":"-20","price":"0.50","ok":"FALSE","chosen":"007"}"#];
    let bad = [r#"{"zip":"02134"}"#, r#"{"zip":"+49"}"#, r#"{"price":"12E3"}"#, r#"{"ok":"of"}"#];
    let reasons = rig.dead_letters(rig.sink().append_to("log"), good.into_iter().chain(bad).map(plain));
    assert_eq!(reasons.iter().filter(|it| it.contains("change that type to text")).count(), bad.len(), "{reasons:?}");
    assert_eq!(rig.sql("SELECT * FROM log ORDER BY zip"), "7|-20|0.50|f\n|1|1.5|t");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn existing_column_does_not_convert_a_cell_that_its_source_has_kept_as_text() {
    let rig = Rig::new("CREATE DOMAIN code AS int; CREATE TABLE log (zip code, ok boolean, note text, month int)");
    let marked = |(names, value): (&str, _)| OwnedRecord {
        headers: vec![("hw-text".into(), Some(names.into()))],
        ..plain(value)
    };
    let values = [
        (r#"["zip"]"#, r#"{"zip":"02134"}"#),
        (r#"["ok"]"#, r#"{"ok":"of"}"#),
        (r#"["renamed"]"#, r#"{"zip":"02134"}"#),
        ("no array", r#"{"zip":"02134"}"#),
        (r#"["zip","note"]"#, r#"{"zip":1,"note":"007","month":"03"}"#),
    ];
    let reasons = rig.dead_letters(rig.sink().append_to("log"), values.map(marked));
    assert_eq!(reasons.iter().filter(|it| it.contains("change that type to text")).count(), 4, "{reasons:?}");
    assert_eq!(rig.sql("SELECT * FROM log"), "1||007|3");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn plain_records_leave_defaults_and_types_of_an_existing_table() {
    let rig = Rig::new(
        "CREATE TABLE log (row serial, id bigint UNIQUE DEFERRABLE INITIALLY DEFERRED, tag text DEFAULT 'none')",
    );
    let values = [r#"{"id":1}"#, r#"{"tag":null,"id":2}"#, r#"{"id":1}"#, r#"{"id":1.5}"#];
    assert_eq!(rig.dead_letters(rig.sink().append_to("log"), values.map(plain)).len(), 2);
    assert_eq!(rig.sql("SELECT id, tag FROM log ORDER BY row"), "1|none\n2|");
}

// ── Exactly once ──

/// The server's commits are asynchronous and its log writer is slow, so a crash loses those that the sink does not make
/// synchronous.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn crashes_of_the_server_lose_and_repeat_nothing() {
    let server = Server::start_with(&["synchronous_commit=off", "wal_writer_delay=10s"]);
    let mut rig = Rig { server, broker: broker() };
    let pipeline = rig.start(rig.sink().append_to("log"));
    for start in (0..60_000).step_by(20_000) {
        rig.send(numbered(start..start + 20_000));
        until("a commit", || pipeline.status().records > u64::from(start));
        rig.server.crash();
        rig.server.start_again();
    }
    rig.send(numbered(60_000..60_001));
    assert_eq!(pipeline.wait_until_caught_up(LONG), Ok(()));
    pipeline.stop(LONG).expect("stopped");
    rig.server.crash();
    rig.server.start_again();
    assert_eq!(rig.sql("SELECT count(*), count(DISTINCT id) FROM log"), "60001|60001");
}

/// A deferred trigger keeps the first instance's `COMMIT` waiting, even after that instance has gone.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn new_instance_waits_for_a_commit_in_flight() {
    let rig = Rig::new(
        "CREATE TABLE items (id int, name text); CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS \
         'BEGIN LOOP BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; EXCEPTION WHEN query_canceled THEN END; END LOOP; END'; \
         CREATE CONSTRAINT TRIGGER hold AFTER INSERT ON items DEFERRABLE FOR EACH ROW EXECUTE FUNCTION hold()",
    );
    let mut user = rig.server.session("postgres");
    user.sql("SELECT pg_advisory_lock(1)");
    rig.send([source("items", r#"{"columns":[]}"#).insert(r#"{"id":1,"name":"once"}"#)]);
    let first = rig.start(rig.sink().replica_role(false));
    rig.until_blocked(1);
    first.stop(LONG).expect("stopped");
    let second = rig.start(rig.sink());
    rig.until_blocked(2);
    drop(user);
    finish(&second);
    assert_eq!(rig.sql("TABLE items"), "1|once");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn overtaken_instance_writes_and_rejects_nothing() {
    let rig = Rig::new("CREATE TABLE log (id int UNIQUE)");
    let pipeline = rig.start_with_dead_letters(rig.sink().append_to("log"));
    rig.send(numbered(0..1));
    assert_eq!(pipeline.wait_until_caught_up(LONG), Ok(()));
    // Another instance delivers the next two records first.
    rig.sql("INSERT INTO log VALUES (1), (2); UPDATE headwater_offsets SET next_offset = 3");
    rig.send(numbered(1..4).chain([plain("bad")]));
    assert_eq!(pipeline.wait_until_caught_up(LONG), Ok(()));
    assert_eq!(
        (rig.sql("SELECT id FROM log ORDER BY id").as_str(), records(&rig.broker, "dead").len()),
        ("0\n1\n2\n3", 1)
    );
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn two_sinks_create_the_same_schema_and_table_at_once() {
    let rig = Rig::new("");
    let mut user = rig.server.session("postgres");
    user.sql("BEGIN; CREATE SCHEMA new");
    rig.send(numbered(0..10));
    let start = |name| rig.broker.sink(name, Start::Earliest, rig.sink().append_to("new.log")).topics(["in"]).start();
    let pipelines = ["one", "two"].map(|name| start(name).expect("started"));
    rig.until_blocked(2);
    user.sql("COMMIT");
    pipelines.iter().for_each(finish);
    assert_eq!(rig.sql("SELECT count(*) FROM new.log"), "20");
}

// ── Administration ──

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn check_names_the_missing_privilege_and_changes_nothing() {
    let rig = Rig::new("CREATE ROLE loader LOGIN; CREATE TABLE log ()");
    let sink = || PostgresSink::new(rig.server.url_as("loader", "postgres"));
    assert_contains(&fatal(sink().check("copy")), r#"GRANT CREATE ON SCHEMA "public" TO loader"#);
    rig.sql("GRANT CREATE ON SCHEMA public TO loader");
    assert_eq!(sink().check("copy"), Ok(()));
    assert_contains(&fatal(sink().append_to("log").check("copy")), r#"GRANT INSERT ON "public"."log" TO loader"#);
    assert_contains(&fatal(sink().schema("new").check("copy")), "GRANT CREATE ON DATABASE postgres");
    assert_contains(&fatal(sink().replica_role(true).check("copy")), "session_replication_role");
    assert_contains(&fatal(sink().append_to("x".repeat(64)).check("copy")), "63 bytes");
    assert_contains(&fatal(check(rig.server.url("missing"))), "create the database");
    assert_eq!(rig.sql("SELECT count(*) FROM pg_tables WHERE tablename LIKE 'headwater%'"), "0");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn dropping_a_pipeline_deletes_only_its_own_offsets() {
    let rig = Rig::new("");
    assert_eq!(rig.sink().remove("copy", &[]), Ok(()));
    rig.deliver(rig.sink().append_to("log"), numbered(0..2));
    let other = broker();
    send(&other, numbered(0..3));
    finish(&other.sink("copy", Start::Earliest, rig.sink().append_to("log")).topics(["in"]).start().expect("started"));
    assert_eq!(rig.pipeline(rig.sink()).drop_pipeline(), Ok(()));
    assert_eq!(
        rig.sql("SELECT pipeline, topic, partition, next_offset FROM headwater_offsets; SELECT count(*) FROM log"),
        "copy|in|0|3\n5"
    );
}
