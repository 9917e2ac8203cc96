//! Log events, the IDs of documents after a restore, and requests in flight.

use headwater::connect::{ConnectorError, Context, Sink, SinkOffset, SinkRecord};
use serde_json::{Value, json};

use super::recovery::{contents, elasticsearch};
use super::*;

#[test]
fn every_line_is_an_event_of_the_same_shape() {
    let ((server, index), broker) = (elasticsearch(), broker_with([""; 0]));
    let mut producer = broker.topic("events").open().unwrap().producer().unwrap();
    for line in [&b"4711"[..], br#"{"level":"info"}"#, b"caf\xe9"] {
        let record = Record::new(line).header("hw-host", "web-1").header("hw-path", "/log/a");
        producer.produce(record.timestamp(Timestamp(86_400_005))).unwrap();
    }
    let sink = server.sink().body(HttpBody::Elasticsearch).format(JsonFormat::Log);
    run(pipeline(&broker, sink.field("host.rack", "7").field("env", "prod")));
    let event = |message| {
        json!({"@timestamp": "1970-01-02T00:00:00.005Z", "message": message, "env": "prod",
               "host": {"name": "web-1", "rack": "7"}, "log": {"file": {"path": "/log/a"}}})
    };
    let found: Vec<Value> = index.lock().unwrap().iter().map(|(_, document)| document.clone()).collect();
    assert_eq!(found, ["4711", r#"{"level":"info"}"#, "caf\u{fffd}"].map(event));
}

#[test]
fn field_that_would_hide_another_is_refused() {
    let sink = || HttpSink::new("http://127.0.0.1:1/").format(JsonFormat::Log).field("app.name", "shop");
    for (name, hidden) in [("host", "host.name"), ("message.text", "message"), ("app", "app.name")] {
        let error = sink().field(name, "x").validate().unwrap_err().to_string();
        assert!(error.contains(&format!("would hide {hidden:?}")), "{error}");
    }
    sink().field("hostname", "x").validate().unwrap();
    assert!(sink().format(JsonFormat::Value).validate().unwrap_err().to_string().contains("needs the format"));
}

/// F-78: each of two restored backups and the original has its own record at offset 1.
#[test]
fn new_records_after_a_restore_get_new_ids() {
    let ((server, index), root) = (elasticsearch(), tempfile::tempdir().unwrap());
    let open = |name: &str| Broker::open(root.path().join(name)).unwrap();
    let sink = |broker: &Broker| pipeline(broker, server.sink().body(HttpBody::Elasticsearch));
    let ship = |broker: &Broker, number: u32| {
        send(broker, [json!({"n": number}).to_string()]);
        run(sink(broker));
    };
    let original = open("data");
    ship(&original, 0);
    ["first", "second"].iter().for_each(|name| _ = original.backup(root.path().join(name)).unwrap());
    ship(&original, 1);
    ship(&open("first"), 2);
    let second = open("second");
    ship(&second, 3);
    second.close(LONG).unwrap();
    assert_eq!(contents(&index), r#"{"n":0} {"n":1} {"n":2} {"n":3}"#);
    assert!(index.lock().unwrap()[1].0.starts_with(&format!("{}-0-1-", original.topic("events").open().unwrap().id())));

    let restarted = open("second");
    sink(&restarted).reset(Start::Offset(1)).unwrap();
    run(sink(&restarted));
    assert_eq!((server.requests().len(), index.lock().unwrap().len()), (5, 4), "a restart keeps the IDs");
}

/// A sink that leaves the state of an HTTP sink of 0.1.3, which is no more than its offsets.
struct EarlierRelease;

impl Sink for EarlierRelease {
    fn connector(&self) -> &'static str {
        "http"
    }

    fn open(&mut self, _: &Context) -> Result<Option<Vec<SinkOffset>>, ConnectorError> {
        Ok(None)
    }

    fn write(&mut self, _: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        Ok(())
    }

    fn commit(&mut self, _: &[SinkOffset]) -> Result<(), ConnectorError> {
        Ok(())
    }
}

#[test]
fn only_records_that_an_earlier_release_has_sent_keep_their_ids() {
    let ((server, index), broker) = (elasticsearch(), broker_with(["{}"]));
    run(broker.sink("bulk", Start::Earliest, EarlierRelease).topics(["events"]));
    send(&broker, ["{}".to_owned()]);
    let sink = || broker.sink("bulk", Start::Earliest, server.sink().body(HttpBody::Elasticsearch)).topics(["events"]);
    run(sink());
    sink().reset(Start::Earliest).unwrap();
    run(sink());
    let topic = broker.topic("events").open().unwrap().id();
    let mut ids = Vec::from_iter(index.lock().unwrap().iter().map(|(id, _)| id.clone()));
    ids.sort();
    assert_eq!((ids.len(), &ids[0]), (2, &format!("{topic}-0-0")));
    assert!(ids[1].starts_with(&format!("{topic}-0-1-")), "{ids:?}");
}

/// F-78: nothing tells a simulated disk from its image. The first start of the image repeats the record that was in flight.
#[test]
fn image_of_a_disk_gives_new_records_new_keys_and_repeats_the_old_ones() {
    let disk = headwater::fs::Simulated::memory();
    let (images, image) = std::sync::mpsc::channel();
    let original = disk.clone();
    let server = Server::start(move |_, _| {
        images.send(original.kill()).unwrap();
        reply(200, "", "")
    });
    let ship = |disk, value: &str| {
        let broker = Broker::builder().fs(disk).data_dir("/data").min_free_bytes(0).open().unwrap();
        send(&broker, [value.to_owned()]);
        run(pipeline(&broker, server.sink()));
        broker.close(LONG).unwrap();
    };
    ship(disk.clone(), "0");
    ship(disk, "1");
    ship(image.recv().unwrap(), "2");
    let requests = server.requests();
    assert_eq!(Vec::from_iter(requests.iter().map(|it| it.header("headwater-offsets"))), ["0-0", "1-1", "0-0", "1-1"]);
    for name in ["idempotency-key", "headwater-timeline"] {
        assert_eq!(requests[0].header(name), requests[2].header(name));
        assert_ne!(requests[1].header(name), requests[3].header(name));
    }
}

#[test]
fn error_of_a_document_names_its_innermost_cause() {
    let inner = json!({"type": "outer", "reason": "vague", "caused_by": {"type": "inner", "reason": "not a date"}});
    let error = json!({"type": "mapper_parsing_exception", "reason": "failed to parse", "caused_by": inner});
    let answer = json!({"errors": true, "items": [{"create": {"status": 400, "error": error}}]}).to_string();
    let (server, broker) = (Server::start(move |_, _| reply(200, "", &answer)), broker_with(["{}"]));
    let error = failure(&pipeline(&broker, server.sink().body(HttpBody::Elasticsearch)).start().unwrap());
    assert!(error.contains("failed to parse; caused by inner: not a date"), "{error}");
}

#[test]
fn partitions_are_posted_at_once_up_to_the_limit() {
    let (broker, silent) = (Broker::in_memory().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let mut producer = broker.topic("events").partitions(8).create().unwrap().producer().unwrap();
    (0..8).for_each(|partition| _ = producer.produce(Record::new("1").partition(partition)).unwrap());
    let sink = HttpSink::new(format!("http://{}/", silent.local_addr().unwrap())).timeout(10 * LONG);
    let (_pipeline, mut waiting) = (pipeline(&broker, sink.max_in_flight(3)).start().unwrap(), Vec::new());
    silent.set_nonblocking(true).unwrap();
    until("three requests", || {
        waiting.extend(silent.accept());
        waiting.len() == 3
    });
    std::thread::sleep(Duration::from_millis(200));
    assert!(silent.accept().is_err());
}

#[test]
fn error_tells_an_unfinished_response_from_none() {
    let (server, broker) = (Server::start(|_, _| "HTTP/1.1 200 OK\r\n\r\n".into()), broker_with(["1"]));
    let pipeline = pipeline(&broker, server.sink().timeout(Duration::from_millis(200))).start().unwrap();
    crate::support::until_error(
        &pipeline,
        "answered 200 OK, but did not finish that response: the request has timed out",
    );
}

#[test]
fn error_of_a_bulk_request_shows_the_index_and_the_pipeline_but_no_token() {
    let answer = reply(404, "", "pipeline with id [nginx] of web-logs in 4f9a-77c1 with key abc does not exist");
    let (server, broker) = (Server::start(move |_, _| answer.clone()), broker_with(["{}"]));
    let sink = HttpSink::new(format!("{}/4f9a-77c1/web-logs/_bulk?pipeline=nginx&key=abc", server.url()));
    let pipeline = pipeline(&broker, sink.body(HttpBody::Elasticsearch)).start().unwrap();
    crate::support::until_error(
        &pipeline,
        "pipeline with id [nginx] of web-logs in ***-*** with *** *** does not exist",
    );
}
