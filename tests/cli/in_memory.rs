//! `serve --in-memory`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};

use crate::support::{directory, program, run};

#[test]
fn broker_in_memory_serves_clients_and_writes_no_file() {
    let (dir, mut command) = (directory(), program(&["serve", "--in-memory", "--listen", "127.0.0.1:0"]));
    let mut daemon = command.current_dir(&dir).stdout(Stdio::piped()).spawn().expect("it starts");
    let line = BufReader::new(daemon.stdout.as_mut().expect("piped")).lines().map_while(Result::ok).next();
    let address = line.unwrap_or_default().replace("listening ", "");
    run(&["topics", "create", "orders", "--broker", &address]);
    let produced = run(&["produce", "orders", "paid", "--broker", &address]);
    let consumed = run(&["consume", "orders", "--broker", &address]);
    daemon.kill().and_then(|()| daemon.wait()).expect("it ends");
    assert_eq!((produced.0, &*consumed.1), (0, "paid\n"), "{produced:?} {consumed:?}");
    assert_eq!(dir.path().read_dir().expect("a directory").count(), 0);
    for (option, value) in [("--dir", "data"), ("--on-damage", "skip"), ("--min-free-bytes", "1M")] {
        let refused = run(&["serve", "--in-memory", "--listen", "no address", option, value]);
        assert!(refused.0 == 2 && refused.2.contains(option), "{refused:?}");
    }
}

#[test]
fn connection_limit_is_not_taken_for_tls() {
    let broker = headwater::Broker::in_memory().unwrap();
    let listener = broker.port().max_connections(0).listen("127.0.0.1:0").unwrap();
    let address = listener.addr().to_string();
    let (_, _, error) = run(&["topics", "list", "--broker", &address]);
    assert!(error.contains("connection limit") && !error.to_lowercase().contains("tls"), "{error}");
    #[cfg(feature = "tls")]
    {
        let (_, _, error) = run(&["topics", "list", "--broker", &address, "--tls"]);
        assert!(error.contains("connection limit"), "{error}");
    }
}

/// A broker in memory, which is killed when this is dropped.
struct Daemon {
    child: Child,
    address: String,
}

impl Daemon {
    fn start(options: &str) -> Self {
        let mut command = program(&["serve", "--in-memory", "--listen", "127.0.0.1:0", "--json"]);
        let command = command.args(options.split_whitespace()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("it starts");
        let line = BufReader::new(child.stdout.as_mut().expect("piped")).lines().map_while(Result::ok).next();
        let line: serde_json::Value = serde_json::from_str(&line.expect("it listens")).expect("JSON");
        Self { child, address: format!("127.0.0.1:{}", line["port"]) }
    }

    /// Runs a command against the broker, and returns its stdout and stderr.
    fn ask(&self, words: &str) -> String {
        let output = program(&Vec::from_iter(words.split(' ').chain(["--broker", &self.address])))
            .env("HEADWATER_PASSWORD", "se:cret")
            .output();
        let (_, out, error) = crate::support::decode_output(&output.expect("it runs"));
        out + &error
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

#[test]
fn topics_and_users_exist_at_the_start_with_the_defaults() {
    let daemon = Daemon::start(
        "--sasl scram --add-user ann:se:cret --topic orders --topic prices:2:cleanup.policy=compact,delete \
         --set auto.create.topics.enable=false --set num.partitions=3 --set broker.id=7 \
         --set log.retention.minutes=2 --set log.retention.hours=1 --set message.max.bytes=1K",
    );
    let broker = headwater::Broker::connect([&daemon.address]).user("ann", "se:cret").insecure().open().unwrap();
    daemon.ask("topics create later --user ann");
    for (name, partitions) in [("orders", 3), ("prices", 2), ("later", 3)] {
        let config = broker.topic(name).open().unwrap().config().expect("known");
        assert_eq!((config.partitions, config.max_message_bytes), (partitions, 1024), "{name}");
        assert_eq!(config.retention.age, Some(std::time::Duration::from_secs(120)), "{name}");
    }
    daemon.ask("produce orders paid --user ann");
    assert_eq!(daemon.ask("consume orders --user ann"), "paid\n");
    let described = daemon.ask("topics describe prices --user ann --json");
    assert!(described.contains("compact,delete") && described.contains(r#""leader":7"#), "{described}");
}

#[test]
fn serve_refuses_an_existing_topic_that_deletes_what_the_named_settings_keep() {
    let dir = directory();
    let path = dir.path().to_str().expect("text");
    assert_eq!(run(&["topics", "create", "audit", "--set", "retention.ms=7d", "--dir", path]).0, 0);
    // The topics come before the listener, whose address is taken.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("bound").to_string();
    for (topic, is_refused) in [("audit:retention.ms=90d", true), ("audit:retention.ms=7d", false), ("audit:2", false)]
    {
        let (_, _, error) = run(&["serve", "--dir", path, "--listen", &address, "--topic", topic]);
        assert_eq!((error.contains("topics alter"), error.contains(&address)), (is_refused, !is_refused), "{error}");
    }
}

#[test]
fn session_timeout_outside_the_bounds_is_refused() {
    const INVALID_SESSION_TIMEOUT: i16 = 26;
    let daemon = Daemon::start("--set group.min.session.timeout.ms=6000 --set group.max.session.timeout.ms=20s");
    for (timeout, code) in
        [(5_999, INVALID_SESSION_TIMEOUT), (6_000, 0), (20_000, 0), (20_001, INVALID_SESSION_TIMEOUT)]
    {
        // JoinGroup 2, for a group of its own and with one protocol.
        let (header, group, timeouts) =
            ([0, 11, 0, 2, 0, 0, 0, 1, 0, 0], format!("\0\x05{timeout:05}"), [i32::to_be_bytes(timeout); 2]);
        let rest = b"\0\0\0\x01t\0\0\0\x01\0\x01p\0\0\0\0";
        let request = [&header, group.as_bytes(), timeouts.as_flattened(), rest].concat();
        let mut stream = TcpStream::connect(&daemon.address).unwrap();
        stream.write_all(&[&(request.len() as u32).to_be_bytes(), &request[..]].concat()).unwrap();
        let mut response = [0; 14];
        stream.read_exact(&mut response).unwrap();
        assert_eq!(response[12..], code.to_be_bytes(), "{timeout}");
    }
}

#[test]
fn wrong_setting_is_refused_with_its_cause() {
    for (options, cause) in [
        ("--set num.partition=3", "nearest known one is num.partitions"),
        ("--set max.message.bytes=3", "nearest known one is message.max.bytes"),
        ("--set KAFKA_BROKER_ID=1", "nearest known one is broker.id"),
        ("--set broker.id", "NAME=VALUE"),
        ("--set broker.id=-1", "from 0 to 2147483647"),
        ("--set num.partitions=0", "partitions"),
        ("--set auto.create.topics.enable=1", "true or false"),
        ("--set log.cleanup.policy=shred", "compact"),
        ("--set socket.request.max.bytes=1", "socket.request.max.bytes"),
        ("--set group.min.session.timeout.ms=1h", "group.max.session.timeout.ms"),
        ("--topic orders:many", "partitions"),
        ("--topic orders:1:2", "NAME=VALUE"),
        ("--topic orders --topic orders:2", "twice"),
        ("--add-user ann=PRIVATE", "NAME:PASSWORD"),
    ] {
        let serve = ["serve", "--in-memory", "--listen", "127.0.0.1:0"];
        let (code, _, error) = run(&Vec::from_iter(serve.into_iter().chain(options.split(' '))));
        assert!(code == 2 && error.contains(cause) && !error.contains("PRIVATE"), "{options}: {code} {error}");
    }
}

#[test]
fn broker_in_memory_without_users_advises_no_directory() {
    let mut daemon = Daemon::start("--sasl scram");
    let advice = BufReader::new(daemon.child.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
    assert!(advice.contains("--first-user") && !advice.contains("--dir"), "{advice}");
}

#[test]
fn rejected_clients_are_explained_with_their_address() {
    let mut daemon = Daemon::start("--sasl scram --add-user ann:right");
    let mut alerts = BufReader::new(daemon.child.stdout.take().expect("piped")).lines().map_while(Result::ok);
    let mut next_rejection = || alerts.find(|line| line.contains("rejected the client at")).expect("an alert");
    let mut socket = TcpStream::connect(&daemon.address).unwrap();
    socket.write_all(&i32::MAX.to_be_bytes()).unwrap();
    let alert = next_rejection();
    assert!(alert.contains(&socket.local_addr().unwrap().to_string()) && alert.contains("2147483647"), "{alert}");
    daemon.ask("topics list --user ann");
    let alert = next_rejection();
    assert!(alert.contains("password"), "{alert}");
}

#[test]
fn join_that_is_too_large_to_read_gets_an_error_code() {
    let daemon = Daemon::start("");
    let mut socket = TcpStream::connect(&daemon.address).unwrap();
    // JoinGroup 0 with the correlation ID 7.
    let request = [&[0, 11, 0, 0, 0, 0, 0, 7][..], &vec![0; 9 << 20]].concat();
    socket.write_all(&[&(request.len() as u32).to_be_bytes()[..], &request].concat()).unwrap();
    let mut response = [0; 10];
    socket.read_exact(&mut response).unwrap();
    assert_eq!(response[4..], [0, 0, 0, 7, 0xff, 0xff]);
}

#[test]
fn topics_follow_the_defaults_of_each_start_in_the_settings_that_are_not_their_own() {
    let dir = directory();
    let data = dir.path().join("data");
    let hours = |hours: u64| Some(std::time::Duration::from_secs(3600 * hours));
    let defaults = |age| {
        let mut config = headwater::TopicConfig::default();
        config.retention.age = age;
        config
    };
    let start = |age| headwater::Broker::builder().data_dir(&data).topic_defaults(defaults(age)).open().unwrap();
    let ages = |broker: headwater::Broker| {
        ["plain", "own", "named", "unset", "library"]
            .map(|name| broker.topic(name).open().unwrap().config().expect("known").retention.age)
    };

    let broker = start(hours(1));
    let listener = broker.listen("127.0.0.1:0").unwrap();
    let ask = |command: &str| {
        let command = format!("topics {command} --broker {}", listener.addr());
        let (code, stdout, stderr) = run(&Vec::from_iter(command.split(' ')));
        assert_eq!(code, 0, "{command}: {stderr}");
        stdout
    };
    ask("create plain");
    ask("create own --set retention.ms=1h");
    ask("create named");
    broker.topic("named").retention_age(hours(1).unwrap()).create_or_alter().unwrap();
    broker.topic("library").create().unwrap();
    broker.topic("unset").retention(headwater::Retention::days(3)).create().unwrap();
    ask("alter unset --unset retention.ms");
    listener.close(std::time::Duration::from_secs(60)).unwrap();
    assert_eq!(ages(broker), [hours(1), hours(1), hours(1), hours(1), None]);

    assert_eq!(ages(start(hours(9))), [hours(9), hours(1), hours(1), hours(9), None]);
    assert_eq!(ages(headwater::Broker::open(&data).unwrap()), [hours(9), hours(1), hours(1), hours(9), None]);
    assert_eq!(ages(start(None)), [None, hours(1), hours(1), None, None]);
}
