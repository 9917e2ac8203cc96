//! Tests of `headwater serve --pipelines` and `headwater pipelines`, as child processes.
#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a helper fails and prints like its test")]

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use serde_json::{Value, json};

use crate::cli::{decode_output, program};
use crate::observe::ask;
use crate::support::{directory, wait_until};

/// A source that follows `app.log`, and a sink that writes its lines to `out/`.
const LOG_TO_FILES: &str = r#"
[source.log]
type = "tail"
paths = ["app.log"]
topic = "lines"

[sink.archive]
type = "files"
path = "out"
topics = ["lines"]
flush_interval = "50ms"
"#;

/// A sink that fails before it connects, because its secret is missing.
const BROKEN: &str = r#"
[sink.broken]
type = "http"
url_file = "<no such file>"
topics = ["lines"]
"#;

/// A directory with the pipeline file in `etc[1]/`. Commands run in the directory itself, so a path that is resolved
/// against the working directory is a wrong one.
struct Site(tempfile::TempDir);

impl Site {
    fn new(pipelines: impl AsRef<[u8]>) -> Self {
        let site = Self(directory());
        // The brackets must not be taken for a part of the tail source's pattern.
        fs::create_dir(site.path("etc[1]")).unwrap();
        site.define(pipelines);
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn define(&self, pipelines: impl AsRef<[u8]>) {
        fs::write(self.path("etc[1]/p.toml"), pipelines).unwrap();
    }

    fn log(&self, numbers: std::ops::Range<u32>) {
        let mut log = OpenOptions::new().create(true).append(true).open(self.path("etc[1]/app.log")).unwrap();
        numbers.for_each(|number| log.write_all(format!("{{\"n\":{number}}}\n").as_bytes()).unwrap());
    }

    /// Returns the numbers in the sink's files, sorted.
    fn archived(&self) -> Vec<u64> {
        fn visit(path: &Path, numbers: &mut Vec<u64>) {
            if path.extension().is_some_and(|extension| extension == "jsonl") {
                let number = |line| serde_json::from_str::<Value>(line).unwrap()["n"].as_u64().unwrap();
                numbers.extend(fs::read_to_string(path).unwrap().lines().map(number));
            }
            fs::read_dir(path).into_iter().flatten().flatten().for_each(|entry| visit(&entry.path(), numbers));
        }
        let mut numbers = Vec::new();
        visit(&self.path("etc[1]/out"), &mut numbers);
        numbers.sort_unstable();
        numbers
    }

    /// Returns the command `words`, in which `FILE` stands for the pipeline file.
    fn command(&self, words: &str) -> Command {
        let mut command = program(&words.replace("FILE", "etc[1]/p.toml").split_whitespace().collect::<Vec<_>>());
        command.current_dir(self.0.path());
        command
    }

    fn run(&self, words: &str) -> (i32, String, String) {
        decode_output(&self.command(words).output().unwrap())
    }

    /// Returns the status of a pipeline, or null if the command fails.
    fn status(&self, words: &str) -> Value {
        serde_json::from_str(&self.run(&format!("pipelines status --json {words}")).1).unwrap_or_default()
    }

    fn serve(&self, dir: &str, more: &str) -> Serve {
        let output = self.path(&format!("{dir}.out"));
        let file = File::create(&output).unwrap();
        let mut command = self.command(&format!("serve --dir {dir} --listen 127.0.0.1:0 --pipelines FILE {more}"));
        Serve { child: command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap(), output }
    }

    /// Runs `serve` until the sink's files hold `expected`.
    fn serve_until_archived(&self, expected: &[u64]) {
        let serve = self.serve("data", "");
        serve.wait_for("pipeline archive running");
        wait_until("the lines are archived", || self.archived() == expected);
        serve.stop();
    }
}

/// A running `headwater serve`, whose stdout and stderr go to one file. It is killed on drop.
struct Serve {
    child: Child,
    output: PathBuf,
}

impl Serve {
    /// Waits for a line that contains `text`, and returns the rest of it.
    fn wait_for(&self, text: &str) -> String {
        let find =
            || Some(fs::read_to_string(&self.output).unwrap().split_once(text)?.1.split_once('\n')?.0.to_owned());
        wait_until(text, || find().is_some());
        find().unwrap()
    }

    /// Sends SIGTERM, checks the exit code, and returns the whole output.
    fn stop(mut self) -> String {
        assert!(Command::new("kill").args(["-TERM", &self.child.id().to_string()]).status().unwrap().success());
        wait_until("serve exits", || self.child.try_wait().unwrap().is_some());
        let output = fs::read_to_string(&self.output).unwrap();
        assert!(self.child.wait().unwrap().success(), "{output}");
        output
    }
}

impl Drop for Serve {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(&self.output).unwrap_or_default());
        }
    }
}

#[test]
fn pipelines_continue_after_a_conversion_to_a_node_that_binds_another_address() {
    let (site, at) = (Site::new(LOG_TO_FILES), crate::ports::addresses(2));
    site.log(0..3);
    site.serve_until_archived(&[0, 1, 2]);
    site.log(3..5);
    let node =
        site.serve("data", &format!("--node a --cluster {} --cluster-listen {} --cluster-insecure", at[0], at[1]));
    wait_until("the new lines are archived", || site.archived().contains(&4));
    assert_eq!([0, 1].map(|which| std::net::TcpStream::connect(&at[which]).is_ok()), [false, true]);
    node.stop();
    assert_eq!(site.archived(), [0, 1, 2, 3, 4]);
}

/// Checks that `serve` refuses `file` with `line` and `cause`, repeats no password, and creates nothing.
fn check_refused(file: impl AsRef<[u8]>, line: usize, cause: &str) {
    let site = Site::new(&file);
    // If the file were accepted, the address in use would end the command with another error.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("bind a port");
    let address = taken.local_addr().expect("the port is bound");
    let (code, said, told) = site.run(&format!("serve --dir data --listen {address} --pipelines FILE"));
    let context = format!("{}\n=> {code}: {told}", String::from_utf8_lossy(file.as_ref()));
    assert!(told.starts_with(&format!("headwater: etc[1]/p.toml:{line}: ")) && told.contains(cause), "{context}");
    assert!(code == 2 && said.is_empty() && !told.contains("hunter2"), "{context}");
    assert!(!site.path("data").exists() && !site.path("etc[1]/out").exists(), "{context}");
}

#[test]
fn wrong_file_is_refused_with_line_and_cause() {
    let sink = "[sink.a]\ntype = 'files'\npath = 'out'\ntopics = ['t']\n";
    for (more, line, cause) in [
        ("start = earliest", 5, "invalid TOML"),
        ("path = 'again'", 5, "duplicate key"),
        ("[sink.a]", 5, "duplicate key"),
        ("[source.a]\ntype = 'tail'\npaths = ['x']", 5, "the sink in line 1 is also called \"a\""),
        ("[sinks.b]", 5, "unknown key `sinks`"),
        ("[sink.b]\ntopics = ['t']", 5, "`type` in [sink.b] is missing"),
        ("[sink.b]\ntype = 'mysql'", 6, "is unknown; the types are \"postgres\", \"sqlite\", \"kafka\""),
        ("[sink.b]\ntype = 'files'\ntopics = ['t']", 5, "`path` in [sink.b] is missing"),
        ("[sink.b]\ntype = 'files'\npath = 'x'", 5, "`topics` in [sink.b] is missing"),
        ("[sink.b]\ntype = 'files'\npth = 'x'", 7, "unknown key `pth` in [sink.b]; the keys are type, path, format"),
        ("[sink.b]\ntype = 'files'\npath = 'x'\ntopics = 't'", 8, "must be an array"),
        ("[sink.b]\ntype = 'files'\npath = 'x'\ntopics = ['t', 'a b']", 8, "number 2"),
        ("[sink.b]\ntype = 'files'\npath = 'x'\ntopics = ['__pipelines']", 8, "reserved for internal topics"),
        ("[sink.'b c']\ntype = 'files'", 5, "is not a valid name"),
        ("[sink.b.c]\ntype = 'files'", 5, "needs quotes: [sink.\"b.c\"]"),
        ("format = 'xml'", 5, "must be one of \"jsonl\""),
        ("flush_interval = 5", 5, "must be a duration"),
        ("flush_interval = '99999999999999w'", 5, "must be a duration"),
        ("max_file_bytes = -1", 5, "must be a size"),
        ("start = 'soon'", 5, "must be \"earliest\""),
        ("topics_matching = ['^shop']", 5, "no topic can match"),
        ("on_bad_record = 'skip'", 5, "must be \"stop\" or"),
        ("on_bad_record = { dead_letter = 't' }", 5, "dead-letter topic \"t\", which this sink reads"),
        ("[source.b]\ntype = 'tail'\npaths = ['x']\non_bad_record.dead_letter = 'b'", 8, "this source writes"),
        ("[source.b]\ntype = 'postgres'\nurl = 'mysql://h/d'\ntables = ['t']", 7, "URL"),
        (
            "[source.b]\ntype = 'postgres'\nurl = 'postgres://u@h/d'\nslot = 'A'\ntables = ['t']\ntimeout = '5s'",
            8,
            "slot",
        ),
    ] {
        check_refused(format!("{sink}{more}\n"), line, cause);
        check_refused(format!("\u{feff}{sink}{more}\n").replace('\n', "\r\n"), line, cause);
    }
    let utf16: Vec<u8> = format!("\u{feff}{sink}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    check_refused(utf16, 1, "not UTF-8");
    #[cfg(feature = "sqlite")]
    check_refused("[source.a]\ntype = 'sqlite'\npath = 'a'\noutbox = 'o'\ntables = ['t']\n", 5, "cannot be combined");
    let sink = "[sink.a]\ntype = 'postgres'\nurl = 'postgres://u@h/d'\ntopics = ['t']\nschema_from = 'log'\n";
    check_refused(sink, 5, "must be the name of a PostgreSQL source");
    check_refused(format!("{sink}{LOG_TO_FILES}"), 5, "must be the name of a PostgreSQL source");
    #[cfg(not(feature = "sqlite"))]
    check_refused("[sink.a]\ntype = 'sqlite'\n", 2, "needs the Cargo feature `sqlite`");
    assert_eq!(Site::new("").run("serve --dir data --pipelines absent.toml").0, 3);
}

/// Every key of the connectors that `cli` includes, and of the others that this build has.
#[test]
fn every_key_is_accepted() {
    let mut file = String::from(
        r#"
[source.shop]
type = "postgres"
url = "postgres://cdc@db.example/shop?sslrootcert=ca.pem"
password_file = "secrets/cdc"
tables = ["public.orders", "public.customers"]
exclude_columns = ["public.customers.password"]
snapshot = "initial"          # or "never"
topic = "shop"
topic_per_table = true
slot = "shop"
publication = "shop"
timeout = "30s"
linger = "0ms"
alert_on_retained_bytes = "4G"
on_bad_record = { dead_letter = "shop.dead" }

[source."edge.mirror"]
type = "kafka"
brokers = ["kafka.example:9093"]
sasl = "scram-sha-512"
user = "mirror"
password_env = "MIRROR_PASSWORD"
client_id = "mirror"
timeout = "10s"
topics = ["orders"]
start = "latest"
topic_prefix = "edge."
allow_data_loss = true
topics_matching = ["audit.*"]
groups = ["billing"]
via_header = true
copy_topic_settings = false

[source.logs]
type = "tail"
paths = ["logs/**/*.log"]
exclude = ["*.gz", "logs/old/*"]
start = "latest"
max_line_bytes = "64K"
max_open_files = 8
rotation_wait = "1s"
skip_lost_data = true
format = "cri"
last_line_wait = "1m"
multiline_start = '^\d'
multiline_wait = "1s"
include_lines = ["ERROR"]
exclude_lines = ["health"]
time_pattern = '^\S+'
time_format = "dmy"
time_zone = "+01:00"
partitions = 3
retention = "7d"
retention_bytes = "10G"
compression = "zstd"
topic_settings = { "segment.ms" = 3600000 }

[sink.replica]
type = "postgres"
url = "postgres://copy@db.example/replica"
schema = "copy"
replica_role = true
schema_from = "shop"
rename_tables = { "archive.orders" = "old_orders" }
replace_tables = ["orders"]
topics_matching = ["shop.*"]
start = 2013-06-01T08:30:00Z

[sink.hub]
type = "kafka"
brokers = ["kafka.example:9093"]
topics = ["shop"]
start = 42
topic_prefix = "edge."
compression = "lz4"
origin_header = true
partition_by_key = true
create_topics = false
exactly_once = true
offsets_topic = "offsets"
transactional_id_prefix = "edge-"
allow_data_loss = true
copy_topic_settings = true

[sink.hook]
type = "http"
url = "http://hook.example:8080/to/ops@example"
topics = ["shop"]
start = "-1h"
body = "json-array"
format = "envelope"
headers = { X-Site = "edge" }
headers_file = { X-Api-Key = "secrets/key" }
headers_env = { X-Signature = "SIGNATURE" }
token_env = "TOKEN"
batch_records = 100
batch_bytes = "1M"
batch_wait = "0s"
compression = "gzip"
timeout = "5s"
bad_record_statuses = [400, 422]
on_bad_record = "stop"
"#,
    );
    file += "[source.rows_csv]\ntype = 'tail'\npaths = ['a.csv']\nformat = 'csv'\nskip_rows = 0\n";
    if cfg!(feature = "sqlite") {
        file += "[sink.rows]\ntype = 'sqlite'\npath = 'a.sqlite'\nappend_to = 'rows'\ntopics = ['logs']\n";
        file += "[source.app]\ntype = 'sqlite'\npath = 'b.sqlite'\ntables = ['orders']\n";
    }
    if cfg!(all(feature = "s3", feature = "parquet", feature = "tls")) {
        file += "[sink.lake]\ntype = 's3'\nendpoint = 'https://s3.example'\nbucket = 'lake'\nregion = 'eu-west-1'\n\
                 prefix = 'raw/'\nvirtual_host = true\naccess_key_env = 'A'\nsecret_key_file = 'b'\nsession_token_env = 'C'\n\
                 ca_file = 'ca.pem'\ncert_file = 'me.pem'\nkey_file = 'me.key'\ntimeout = '1m'\nformat = 'parquet-changes'\n\
                 flush_interval = '5m'\nmax_file_bytes = '128M'\nmax_buffer_bytes = 268435456\ntopics = ['shop']\n\
                 date_folders = 'day'\ncolumns = { id = 'int64' }\n";
    }
    // This command loads the whole file, and connects nowhere.
    let (code, _, told) = Site::new(file).run("pipelines reset absent --pipelines FILE");
    assert!(code == 3 && told.contains("has no pipeline \"absent\""), "{code}: {told}");
}

#[test]
fn secret_in_the_file_is_refused_and_not_repeated() {
    for (kind, keys, cause) in [
        ("postgres", "password = 'hunter2'", "use `password_file` or `password_env`"),
        ("postgres", "password = hunter2", "invalid TOML"),
        ("postgres", "password_env = 'hunter2!'\nurl = 'postgres://u@h/d'", "name of an environment variable"),
        ("postgres", "url = 'postgres://u:hunter2@h/d'", "contains a password"),
        ("postgres", "url = 'postgres://u:a/hunter2@h/d'", "contains a password"),
        ("postgres", "url = 'postgres://u@h/d?password=hunter2'", "contains a password"),
        ("postgres", "url = 'host=h password=hunter2'", "contains a password"),
        ("postgres", "url = 'postgres://u:hunter2@h/d", "invalid TOML"),
        ("kafka", "password = 'hunter2'", "use `password_file` or `password_env`"),
        ("kafka", "brokers = ['u:hunter2@h:9092']", "contains a password"),
        ("http", "url = 'https://u:hunter2@h/'", "contains a password"),
        ("http", "token = 'hunter2'", "use `token_file` or `token_env`"),
        ("http", "headers.Authorization = 'Bearer hunter2'\nurl = 'http://h/'", "`headers_file` or `headers_env`"),
    ] {
        check_refused(format!("[sink.a]\ntype = '{kind}'\ntopics = ['t']\n{keys}\n"), 4, cause);
    }
}

#[test]
fn serve_runs_pipelines_and_resumes_after_sigterm_and_kill() {
    let site = Site::new(format!("\u{feff}{LOG_TO_FILES}").replace('\n', "\r\n"));
    site.log(0..100);
    let serve = site.serve("data", "");
    // Polling from the start must not take the directory's lock away from `serve`.
    wait_until("the sink has committed", || site.status("archive")["records"] == 100);
    assert_eq!((&site.status("log")["state"], site.archived()), (&json!("running"), (0..100).collect()));
    assert_eq!((site.run("backup --dir data copy").0, site.run("verify data").0), (0, 0));
    assert!(!site.path("copy/pipeline-status").exists());
    serve.wait_for("pipeline log running");
    serve.wait_for("pipeline archive running");
    let output = serve.stop();
    for line in ["log stopped", "archive stopped"] {
        assert!(output.contains(&format!("\npipeline {line}\n")), "{output}");
    }
    let expected = "\
PIPELINE  KIND    CONNECTOR  STATE    RECORDS  LAG  RETAINED  ERRORS  DEAD  DETAIL
archive   sink    files      stopped        0    0  -              0     0  -
log       source  tail       stopped        0    -  -              0     0  -
";
    assert_eq!(site.run("pipelines status").1, expected);

    site.log(100..150);
    let serve = site.serve("data", "--json");
    let event: Value = serde_json::from_str(&format!("{{\"event\"{}", serve.wait_for("{\"event\""))).unwrap();
    assert_eq!((&event["event"], &event["pipeline"]), (&json!("state"), &json!("archive")));
    wait_until("the sink has committed", || site.status("archive")["records"] == 50);
    drop(serve);
    assert_eq!(site.status("archive")["state"], "stopped", "the status file of a killed process is ignored");
    site.log(150..160);
    site.serve_until_archived(&Vec::from_iter(0..160));
}

#[test]
fn failed_pipeline_is_reported_everywhere_and_affects_nothing_else() {
    let site = Site::new(format!("{BROKEN}{LOG_TO_FILES}"));
    site.log(0..3);
    let serve = site.serve("data", "--observe 127.0.0.1:0 --ui 127.0.0.1:0");
    assert!(serve.wait_for("alert pipeline \"broken\" has failed: ").contains("<no such file>"));
    serve.wait_for("pipeline broken failed");
    wait_until("the other sink has committed", || site.status("archive")["records"] == 3);
    assert!(site.status("broken")["error"].as_str().unwrap().contains("<no such file>"));

    let get = |announcement: &str, path: &str| {
        let address = serve.wait_for(announcement).split('/').next().unwrap().parse().unwrap();
        ask(address, format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes())
    };
    assert!(get("observed at http://", "/ready").starts_with("HTTP/1.1 200 "));
    let metrics = get("observed at http://", "/metrics");
    for sample in [
        r#"headwater_pipeline_state{pipeline="broken",kind="sink",connector="http",state="failed"} 1"#,
        r#"headwater_pipeline_state{pipeline="broken",kind="sink",connector="http",state="running"} 0"#,
        r#"headwater_pipeline_errors_total{pipeline="broken",kind="sink",connector="http"} "#,
        r#"headwater_pipeline_records_total{pipeline="archive",kind="sink",connector="files"} 3"#,
        r#"headwater_pipeline_bytes_total{pipeline="archive",kind="sink",connector="files"} "#,
        r#"headwater_pipeline_lag{pipeline="archive",kind="sink",connector="files"} 0"#,
        r#"kafka_consumergroup_lag{consumergroup="__pipeline.archive",topic="lines",partition="0"} 0"#,
    ] {
        assert!(metrics.contains(sample), "{sample} is not in {metrics}");
    }
    assert!(!metrics.contains("__pipeline.log"), "a source is not a consumer group");
    let overview = get("page http://", "/api/overview");
    let overview: Value = serde_json::from_str(overview.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(
        (&overview["pipelines"][1]["name"], &overview["pipelines"][1]["state"]),
        (&json!("broken"), &json!("failed"))
    );
    assert!(overview["alerts"][0]["text"].as_str().unwrap().starts_with("pipeline \"broken\" has failed"));

    serve.stop();
    let stored = site.status("broken");
    assert!(stored["state"] == "failed" && stored["error"].as_str().unwrap().contains("<no such file>"), "{stored}");
}

#[test]
fn pipeline_that_cannot_start_fails_alone() {
    let site = Site::new(LOG_TO_FILES);
    site.log(0..3);
    site.serve_until_archived(&[0, 1, 2]);
    site.define(LOG_TO_FILES.replace("[sink.archive]", "[sink.second]") + &BROKEN.replace("broken", "archive"));
    let serve = site.serve("data", "");
    assert!(serve.wait_for("alert pipeline \"archive\" has failed: ").contains("the state of a files sink"));
    wait_until("the new sink has committed", || site.status("second")["records"] == 3);
    assert_eq!(site.status("archive")["state"], "failed");
}

#[test]
fn check_tests_each_connector_and_creates_nothing() {
    let site = Site::new(LOG_TO_FILES);
    site.log(0..1);
    let expected =
        "PIPELINE  KIND    CONNECTOR  RESULT\nlog       source  tail       ok\narchive   sink    files      ok\n";
    let (code, said, told) = site.run("pipelines check FILE");
    assert!(
        (code, &*said) == (0, expected) && told.contains("nothing will ever be deleted from the topic lines"),
        "{said}{told}"
    );
    for (retention, sink, warning) in
        [("consumed", "lines", ""), ("forever", "other", ""), ("consumed", "other", "no sink in this file")]
    {
        let file = LOG_TO_FILES.replace("topic = ", &format!("retention = '{retention}'\ntopic = "));
        site.define(file.replace("[\"lines\"]", &format!("['{sink}']")));
        let told = site.run("pipelines check FILE").2;
        assert!(told.contains(warning) && told.is_empty() == warning.is_empty(), "{retention}: {told}");
    }
    assert!(!site.path("data").exists() && !site.path("etc[1]/out").exists());

    // The server closes every connection at once.
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("postgres://u@{}/d", server.local_addr().unwrap());
    std::thread::spawn(move || server.incoming().for_each(drop));
    let away = format!("[sink.away]\ntype = 'postgres'\nurl = '{url}'\ntopics = ['lines']\n");
    for (file, code, results) in [
        (format!("{away}{LOG_TO_FILES}"), 6, ["unreachable", "ok", "ok"]),
        (format!("{BROKEN}{LOG_TO_FILES}"), 1, ["failed", "ok", "ok"]),
    ] {
        site.define(file);
        let (actual, said, told) = site.run("pipelines check FILE --json");
        let rows: Vec<Value> = said.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert!(actual == code && rows.iter().map(|row| &row["result"]).eq(&results), "{actual}: {said}{told}");
    }
}

#[test]
fn reset_moves_a_sink_and_restarts_a_source() {
    let site = Site::new(LOG_TO_FILES);
    site.log(0..4);
    site.serve_until_archived(&[0, 1, 2, 3]);
    let reset = |words: &str| site.run(&format!("pipelines reset {words} --pipelines FILE"));
    for (words, code) in
        [("archive", 2), ("log --to latest", 2), ("absent", 3), ("archive --to 0 --topic lines --partition 1", 3)]
    {
        assert_eq!(reset(words).0, code, "{words}");
    }
    assert_eq!(reset("archive --to -1h").1, "PIPELINE  TOPIC  PARTITION  OFFSET\narchive   lines          0       0\n");
    assert_eq!(site.status("archive")["lag"], 4);
    let moved = reset("archive --to 3 --topic lines --partition 0 --json").1;
    let expected = r#"{"pipeline":"archive","topic":"lines","partition":0,"offset":3,"skipped":3,"repeated":0}"#;
    assert_eq!(moved.trim_end(), expected);
    assert_eq!(reset("archive --to 1").2, "sink archive skips 0 records and delivers 2 again\n");
    assert_eq!(reset("archive --to 3").2, "sink archive skips 2 records and delivers 0 again\n");
    assert_eq!(site.status("archive")["lag"], 1);

    assert_eq!((reset("archive --to latest").0, &*reset("log").1), (0, "pipeline log reset\n"));
    site.serve_until_archived(&[0, 0, 1, 1, 2, 2, 3, 3]);
}

#[test]
fn reload_adds_changes_and_removes_pipelines_and_a_wrong_file_changes_nothing() {
    let source = LOG_TO_FILES.split("[sink.").next().unwrap();
    let site = Site::new(source);
    site.log(0..2);
    assert_eq!(site.run("pipelines reload").0, 6);
    let serve = site.serve("data", "--reload-on-sighup");
    wait_until("the lines are stored", || site.status("log")["records"] == 2);
    let reload = |file: &str| {
        site.define(file);
        site.run("pipelines reload")
    };
    assert_eq!(reload(&format!("# comment\n{LOG_TO_FILES}")).1, "pipeline log unchanged\npipeline archive started\n");
    wait_until("the lines are archived", || site.archived() == [0, 1]);

    for (wrong, cause) in [
        (format!("{source}linger = 5"), "p.toml:7: `linger`"),
        (format!("{source}{}", BROKEN.replace("broken", "archive")), "has the state of a files sink"),
    ] {
        let (code, _, told) = reload(&wrong);
        assert!(code == 2 && told.contains(cause) && told.contains("unchanged"), "{code}: {told}");
        assert_eq!([&site.status("log")["records"], &site.status("archive")["state"]], [&json!(2), &json!("running")]);
    }

    let changed = format!(
        "{source}partitions = 3\nretention = '7d'\ncompression = 'zstd'\ntopic_settings = {{ 'segment.ms' = 60000 }}"
    );
    assert_eq!(reload(&changed).1, "pipeline archive stopped\npipeline log changed\n");
    let describe = || serde_json::from_str::<Value>(&site.run("topics describe lines --json").1).unwrap_or_default();
    wait_until("the settings apply", || describe()["settings"]["retention.ms"] == "604800000");
    let settings = ["partitions", "compression.type", "segment.ms"].map(|name| describe()["settings"][name].clone());
    assert_eq!(settings, ["3", "zstd", "60000"]);

    site.log(2..3);
    site.define(LOG_TO_FILES);
    assert!(Command::new("kill").args(["-HUP", &serve.child.id().to_string()]).status().unwrap().success());
    wait_until("the sink continues", || site.archived() == [0, 1, 2]);
}

#[test]
fn pause_reset_and_drop_work_while_serving() {
    let site = Site::new(LOG_TO_FILES);
    site.log(0..2);
    let serve = site.serve("data", "");
    wait_until("the lines are archived", || site.archived() == [0, 1]);
    assert_eq!(site.run("pipelines pause archive absent").0, 3);
    assert_eq!(site.run("pipelines pause archive").1, "pipeline archive paused\n");
    site.log(2..4);
    wait_until("the lag grows", || site.status("archive")["lag"] == 2);
    serve.stop();
    assert_eq!(site.status("archive")["state"], "paused");

    let serve = site.serve("data", "");
    serve.wait_for("pipeline archive paused");
    assert!(site.run("pipelines reset archive --to 9").2.contains("offset 9"));
    assert_eq!(site.run("pipelines reset archive --to 3").2, "sink archive skips 1 records and delivers 0 again\n");
    wait_until("it stays paused", || site.status("archive")["state"] == "paused");
    assert_eq!(site.run("pipelines resume archive").1, "pipeline archive resumed\n");
    wait_until("the sink continues", || site.archived() == [0, 1, 3]);
    assert_eq!(site.run("pipelines reset log").1, "pipeline log reset\n");
    wait_until("the source starts over", || site.archived() == [0, 0, 1, 1, 2, 3, 3]);

    site.define(LOG_TO_FILES.split("[sink.").next().unwrap());
    assert_eq!(site.run("pipelines reload").0, 0);
    assert_eq!(site.run("pipelines drop archive").1, "pipeline archive dropped\n");
    assert_eq!(site.run("pipelines drop log --forget").1, "pipeline log forgotten\n");
    assert_eq!((site.run("pipelines status --json").1, site.run("pipelines drop log --forget").0), (String::new(), 3));
}

#[test]
fn drop_with_a_rejected_login_exits_with_code_7() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("postgres://cdc@{}/shop?sslmode=disable", server.local_addr().unwrap());
    // Answers the startup message as PostgreSQL answers a wrong password.
    std::thread::spawn(move || {
        let (mut client, _) = server.accept().unwrap();
        let mut length = [0; 4];
        client.read_exact(&mut length).unwrap();
        client.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize - 4]).unwrap();
        let fields = b"SFATAL\0C28P01\0Mpassword authentication failed\0\0";
        client.write_all(&[b"E", &(fields.len() as u32 + 4).to_be_bytes()[..], fields].concat()).unwrap();
    });
    let site = Site::new(format!("[source.shop]\ntype = 'postgres'\nurl = '{url}'\ntables = ['public.orders']\n"));
    assert_eq!(site.run("topics create other").0, 0);
    let (code, _, told) = site.run("pipelines drop shop --pipelines FILE");
    assert!(code == 7 && told.contains("check the user and the password"), "{code}: {told}");
}

#[test]
fn drop_can_forget_an_undefined_pipeline() {
    let site = Site::new(LOG_TO_FILES);
    site.log(0..1);
    site.serve_until_archived(&[0]);
    site.define(LOG_TO_FILES.split("[sink.").next().unwrap());
    let serve = site.serve("data", "");
    serve.wait_for("pipeline \"archive\" is not in the pipeline file");
    serve.wait_for("pipeline log running");
    assert_eq!(site.status("archive")["state"], "stopped");
    serve.stop();

    let (code, _, told) = site.run("pipelines drop archive --pipelines FILE");
    assert!(code == 3 && told.contains("--forget"), "{code}: {told}");
    assert!(site.run("groups list").1.contains("__pipeline.archive"));
    assert_eq!(
        site.run("pipelines drop archive --forget --json").1,
        "{\"pipeline\":\"archive\",\"done\":\"forgotten\"}\n"
    );
    assert_eq!(site.run("pipelines drop archive --forget").0, 3);
    assert_eq!(site.run("pipelines drop log --pipelines FILE").1, "pipeline log dropped\n");
    assert_eq!((site.run("pipelines status --json").1, site.run("groups list --json").1), Default::default());
    assert_eq!(site.run("consume lines").1, "{\"n\":0}\n");
    assert_eq!((site.run("pipelines status log").0, site.run("pipelines status --dir absent").0), (3, 3));
}

#[test]
fn one_cluster_node_runs_a_pipeline_and_another_takes_over() {
    let site = Site::new(LOG_TO_FILES);
    site.log(0..10);
    let peers = crate::ports::addresses(3);
    let options =
        |at: usize| format!("--node n{at} --cluster {} --seeds {} --cluster-insecure", peers[at], peers.join(","));
    let mut nodes: Vec<_> = (0..3).map(|at| Some(site.serve(&format!("n{at}"), &options(at)))).collect();
    let state = |at: usize| site.status(&format!("archive --dir n{at}"))["state"].clone();
    wait_until("two nodes stand by", || (0..3).filter(|at| state(*at) == "standby").count() == 2);
    wait_until("the lines are archived", || site.archived() == Vec::from_iter(0..10));

    let owner = (0..3).find(|at| state(*at) != "standby").unwrap();
    nodes[owner].take().unwrap().stop();
    site.log(10..20);
    wait_until("another node archives the new lines", || site.archived() == Vec::from_iter(0..20));

    let (code, _, told) = site.run(&format!("pipelines status --dir n{owner}"));
    assert!(code == 1 && told.contains("add the cluster options"), "{code}: {told}");
    let reset = format!("pipelines reset archive --to latest --pipelines FILE --dir n{owner} {}", options(owner));
    let (code, _, told) = site.run(&reset);
    assert!(code == 4 && told.contains("running on another node"), "{code}: {told}");
}

#[test]
fn snapshot_and_verify_refuse_pipelines_without_tables() {
    let site = Site::new(LOG_TO_FILES);
    let check = || {
        for (words, expected, cause) in [
            ("snapshot log t", 1, "cannot take snapshots"),
            ("snapshot archive t --pipelines FILE", 1, "cannot take snapshots"),
            ("snapshot absent t", 3, "has no pipeline \"absent\""),
            ("verify absent --pipelines FILE", 3, "has no pipeline \"absent\""),
            ("verify --pipelines FILE", 3, "has no sink that applies the change events"),
        ] {
            let (code, _, told) = site.run(&format!("pipelines {words} --dir data"));
            assert!(code == expected && told.contains(cause), "{words}: {code}: {told}");
        }
    };
    let serve = site.serve("data", "");
    serve.wait_for("pipeline archive running");
    check();
    fs::write(site.path("data/pipeline-request-damaged"), "{").unwrap();
    serve.wait_for("the request is unreadable");
    serve.stop();
    check();
}

#[cfg(feature = "sqlite")]
#[test]
fn verify_finds_a_difference_that_a_snapshot_repairs_whether_or_not_serve_runs() {
    let site = Site::new(
        "[source.shop]\ntype = 'sqlite'\npath = 'shop.db'\ntables = ['a', 'b']\n\
         [sink.copy]\ntype = 'sqlite'\npath = 'copy.db'\ntopics_matching = ['sh*']\nrename_tables = { b = 'c' }\n",
    );
    let sql = |file: &str, sql: &str| {
        rusqlite::Connection::open(site.path("etc[1]").join(file)).unwrap().execute_batch(sql).unwrap();
    };
    let verify = |more: &str| site.run(&format!("pipelines verify --dir data --pipelines FILE {more}"));
    let assert_equal = || assert!(matches!(verify(""), (0, shown, _) if shown.matches(" equal ").count() == 2));
    sql(
        "shop.db",
        "CREATE TABLE a (id INTEGER PRIMARY KEY); CREATE TABLE b (id INTEGER PRIMARY KEY, v); INSERT INTO b VALUES (7, 1)",
    );
    let serve = site.serve("data", "");
    serve.wait_for("pipeline copy running");
    assert_equal();

    sql("copy.db", "UPDATE c SET v = 2");
    let (code, shown, told) = verify("copy");
    assert!(code == 5 && shown.contains("changed (id)=(7)") && told.contains("1 of 2 tables differ"), "{shown}{told}");
    assert_eq!((verify("--table a").0, verify("--table c").0), (0, 3));
    let (code, shown, _) = verify("--table B --repair --json");
    let expected = json!({
        "sink": "copy", "source": "shop", "table": "b", "target": "c", "verdict": "different", "rows": 1, "changed": 1,
        "missing": 0, "extra": 0, "undecided": 0, "is_table_missing": false, "missing_columns": [], "is_complete": true,
        "examples": [{"difference": "changed", "key": "(id)=(7)"}], "reason": null, "repair": "accepted",
        "is_table_extra": false, "extra_columns": [], "state": "current", "cause": null,
    });
    assert_eq!((code, serde_json::from_str::<Value>(&shown).unwrap()), (5, expected));
    assert_equal();

    let (code, shown, _) = site.run("pipelines snapshot shop a b --dir data");
    assert_eq!((code, shown.matches("accepted").count()), (0, 2));
    let (code, _, told) = site.run("pipelines snapshot shop a absent --dir data");
    assert!(code == 1 && told.contains("snapshot of absent") && told.contains("other tables were accepted"), "{told}");
    assert_equal();
    serve.stop();

    // Without `serve`, nothing shows whether a difference is lag.
    sql("copy.db", "DELETE FROM c");
    let (code, shown, _) = verify("");
    assert!(code == 1 && shown.contains("could not be decided: `serve --pipelines` is not running"), "{shown}");
    let (code, shown, _) = site.run("pipelines snapshot shop b --dir data --json");
    assert_eq!((code, &serde_json::from_str::<Value>(&shown).unwrap()["request"]), (0, &json!("queued")));
    let serve = site.serve("data", "");
    serve.wait_for("pipeline copy running");
    assert_equal();
    let is_request = |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with("pipeline-request");
    wait_until("the request is deleted", || !fs::read_dir(site.path("data")).unwrap().flatten().any(is_request));
    serve.stop();
}

#[test]
fn archive_inside_the_tailed_paths_is_refused_and_does_not_feed_itself() {
    let file = |paths: &str| LOG_TO_FILES.replace(r#"["app.log"]"#, paths);
    for (paths, code) in
        [(r#"["**/*"]"#, 1), (r#"["*/*/*.jsonl"]"#, 1), (r#"["**/*.log"]"#, 0), ("['**/*']\nexclude = ['out']", 0)]
    {
        let (found, out, _) = Site::new(file(paths)).run("pipelines check FILE");
        assert_eq!((found, out.contains("come back to the sink")), (code, code == 1), "{paths}: {out}");
    }
    let second = "[sink.second]\ntype = 'files'\npath = 'second'\ntopics = ['lines']\nflush_interval = '1ms'";
    let site = Site::new(file(r#"["app.log", "**/*.jsonl"]"#) + second);
    site.log(0..3);
    let serve = site.serve("data", "");
    serve.wait_for("does not pass the check");
    serve.wait_for("leaves those lines out");
    serve.stop();
    assert_eq!(site.archived(), [0, 1, 2]);
}

#[test]
#[cfg(all(feature = "sqlite", feature = "parquet"))]
fn check_judges_the_route_of_each_table() {
    let source = |name: &str| format!("[source.{name}]\ntype = 'sqlite'\npath = '{name}.db'\ntables = ['t']\n");
    let copy = |from: &str, to: &str| {
        format!("{}[sink.from_{from}]\ntype = 'sqlite'\npath = '{to}.db'\ntopics = ['{from}']\n", source(from))
    };
    let lake = |folders: &str| {
        source("a")
            + "[sink.lake]\ntype = 'files'\npath = 'out'\ntopics = ['a']\nformat = 'parquet-changes'\ndate_folders = "
            + folders
    };
    for (file, refusal) in [
        (copy("a", "b") + &copy("b", "c"), None),
        (copy("a", "b") + &copy("b", "c") + &copy("c", "./a"), Some("would come back")),
        (copy("a", "b") + &copy("b", "a") + "rename_tables = { t = 'u' }", None),
        (copy("a", "b") + "append_to = 'log'", Some("`append_to` refuses")),
        (lake("'day'"), None),
        (lake("'hour'"), Some("date folder")),
    ] {
        let site = Site::new(&file);
        for name in ["a", "b", "c"] {
            let database = rusqlite::Connection::open(site.path(&format!("etc[1]/{name}.db"))).unwrap();
            database.execute_batch("CREATE TABLE t (id INTEGER PRIMARY KEY, HR TEXT)").unwrap();
        }
        let (code, out, _) = site.run("pipelines check FILE");
        assert!(code == i32::from(refusal.is_some()) && out.contains(refusal.unwrap_or("ok")), "{file}\n{out}");
    }
}

#[test]
fn check_refuses_lines_for_a_compacted_topic() {
    let site = Site::new(LOG_TO_FILES.replace("topic =", "topic_settings = { 'cleanup.policy' = 'compact' }\ntopic ="));
    let (code, out, _) = site.run("pipelines check FILE");
    assert!(code != 0 && out.contains("lines have no keys"), "{out}");
}
