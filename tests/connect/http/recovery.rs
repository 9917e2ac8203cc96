//! Errors that last for a while, the bulk API of Elasticsearch, compression, and the wait for a batch.

use serde_json::{Value, json};

use super::*;

/// The client and server errors of RFC 9110 and RFC 6585, and a redirect.
#[test]
fn sink_recovers_from_each_status() {
    let check = |code: u16| {
        let is_down = Arc::new(AtomicBool::new(true));
        let flag = Arc::clone(&is_down);
        let server = Server::start(move |_, _| status(if flag.load(Ordering::Relaxed) { code } else { 200 }));
        let broker = broker_with(numbers(4));
        let pipeline = pipeline(&broker, server.sink()).start().unwrap();
        until("two failures", || pipeline.status().errors > 1);
        is_down.store(false, Ordering::Relaxed);
        until("the recovery", || pipeline.wait_until_caught_up(LONG).is_ok());
        assert_eq!(server.accepted().concat(), "0\n1\n2\n3\n", "{code}");
    };
    let codes = (400..=417).chain(500..=505).chain([307, 421, 422, 426, 428, 429, 431, 511]);
    std::thread::scope(|scope| codes.for_each(|code| _ = scope.spawn(move || check(code))));
}

#[test]
fn request_that_is_slower_than_the_timeout_succeeds_in_the_end() {
    let server = Server::start(|_, _| {
        std::thread::sleep(Duration::from_millis(700));
        status(200)
    });
    run(pipeline(&broker_with(["1"]), server.sink().timeout(Duration::from_millis(400))));
    assert!(server.requests().len() > 1);
}

/// The ID and the content of each document.
type Index = Mutex<Vec<(String, Value)>>;

/// The documents of an index, as Elasticsearch would keep them. It throttles each document with `"busy"` once, and refuses
/// those with `"bad"`. The results are those of the bulk API's reference.
pub(super) fn elasticsearch() -> (Server, Arc<Index>) {
    let (index, throttled) = (Arc::new(Mutex::new(Vec::<(String, Value)>::new())), Mutex::new(Vec::new()));
    let documents = Arc::clone(&index);
    let server = Server::start(move |_, request| {
        let (mut lines, mut items) =
            (request.text().lines().map(|line| serde_json::from_str::<Value>(line).unwrap()), Vec::new());
        let (mut documents, mut throttled) = (documents.lock().unwrap(), throttled.lock().unwrap());
        while let Some(Value::Object(line)) = lines.next() {
            let (action, id) =
                line.iter().next().map(|(action, it)| (action.clone(), it["_id"].as_str().map(String::from))).unwrap();
            let document = if action == "delete" { Value::Null } else { lines.next().unwrap() };
            let at = documents.iter().position(|(known, _)| Some(known) == id.as_ref());
            let (status, error) = match (&*action, at) {
                _ if document.get("bad").is_some() => (400, Some("document_parsing_exception")),
                _ if document.get("busy").is_some() && !throttled.contains(&document) => {
                    throttled.push(document);
                    (429, Some("es_rejected_execution_exception"))
                }
                ("create", Some(_)) => (409, Some("version_conflict_engine_exception")),
                ("delete", None) => (404, None),
                _ => {
                    at.into_iter().for_each(|at| _ = documents.remove(at));
                    documents.extend((action != "delete").then(|| (id.unwrap_or_default(), document)));
                    (201, None)
                }
            };
            let error = error.map(|kind| json!({"type": kind, "reason": "because"}));
            items.push(json!({ action: error.map_or(json!({"status": status}), |error| json!({"status": status, "error": error})) }));
        }
        reply(
            200,
            "",
            &json!({"took": 1, "errors": json!(items).to_string().contains("error"), "items": items}).to_string(),
        )
    });
    (server, index)
}

pub(super) fn contents(index: &Index) -> String {
    Vec::from_iter(index.lock().unwrap().iter().map(|(_, document)| document.to_string())).join(" ")
}

const DOCUMENTS: [&str; 4] = [r#"{"n":0}"#, r#"{"busy":1}"#, r#"{"bad":2}"#, r#"{"n":3}"#];

#[test]
fn bulk_repeats_throttled_documents_and_rejects_bad_ones() {
    let ((server, index), broker) = (elasticsearch(), broker_with(DOCUMENTS.iter().chain(&["5"])));
    let sink = || with_dead_letters(&broker, server.sink().body(HttpBody::Elasticsearch));
    run(sink());
    assert_eq!(
        (contents(&index), server.requests()[1].text().lines().count()),
        (r#"{"n":0} {"n":3} {"busy":1}"#.into(), 2)
    );
    assert_eq!(values(&broker, "dead"), ["5", DOCUMENTS[2]]);
    assert!(header(&records(&broker, "dead")[1], "hw-error").unwrap().contains("document_parsing_exception"));
    sink().reset(Start::Earliest).unwrap();
    run(sink());
    assert_eq!((index.lock().unwrap().len(), values(&broker, "dead").len()), (3, 2));
}

#[test]
fn bulk_results_count_also_if_the_records_are_the_actions() {
    let ((server, index), broker) =
        (elasticsearch(), broker_with(DOCUMENTS.iter().flat_map(|it| [r#"{"index":{}}"#, it])));
    run(with_dead_letters(&broker, server.sink()));
    assert_eq!((contents(&index), values(&broker, "dead").len()), (r#"{"n":0} {"n":3} {"busy":1}"#.into(), 2));
}

#[test]
fn bulk_by_key_keeps_the_order_of_each_key() {
    let ((server, index), broker) = (elasticsearch(), broker_with([""; 0]));
    let records =
        [Record::new(r#"{"busy":1}"#).key("a"), Record::new(r#"{"n":2}"#).key("a"), Record::new("{}").key("b")];
    let mut producer = broker.topic("events").open().unwrap().producer().unwrap();
    producer.send_batch(&[&records[..], &[Record::tombstone("b"), Record::tombstone("c")]].concat()).unwrap();
    run(pipeline(&broker, server.sink().body(HttpBody::ElasticsearchByKey)));
    assert_eq!(*index.lock().unwrap(), [("a".into(), json!({"n": 2}))]);
}

#[test]
fn bulk_response_that_cannot_be_read_is_no_delivery() {
    for (body, answer) in
        [(HttpBody::Elasticsearch, "ok"), (HttpBody::JsonLines, r#"{"took":1,"errors":true,"items":[{"ind"#)]
    {
        let (server, broker) = (Server::start(move |_, _| reply(200, "", answer)), broker_with(["{}"]));
        let pipeline = pipeline(&broker, server.sink().body(body)).start().unwrap();
        assert!(first_error(&pipeline).contains("without a result for each record"));
        assert_eq!(pipeline.status().lag, Some(1));
    }
}

#[test]
fn batch_waits_until_it_is_full_and_is_compressed() {
    let (server, broker) = (Server::start(|_, _| status(200)), broker_with(["0"]));
    let pipeline = pipeline(&broker, server.sink().gzip(true).batch_records(3).batch_wait(10 * LONG)).start().unwrap();
    until("the start", || pipeline.status().state == headwater::connect::PipelineState::Running);
    send(&broker, ["1", "2"]);
    until("the batch", || !server.requests().is_empty());
    let (request, mut text) = (&server.requests()[0], String::new());
    flate2::read::GzDecoder::new(&request.body[..]).read_to_string(&mut text).unwrap();
    assert_eq!((request.header("content-encoding"), &*text), ("gzip", "0\n1\n2\n"));
    pipeline.stop(LONG).unwrap();

    send(&broker, ["3"]);
    super::pipeline(&broker, server.sink().batch_wait(Duration::from_millis(50))).start().unwrap();
    until("the batch that is not full", || server.requests().len() == 2);
}

#[test]
fn bulk_request_that_is_refused_whole_blames_no_record() {
    let (server, broker) = (Server::start(|_, _| reply(400, "", "unrecognized parameter")), broker_with(["{}"]));
    let builder = pipeline(&broker, server.sink().body(HttpBody::Elasticsearch));
    let pipeline = builder.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap();
    assert!(first_error(&pipeline).contains("unrecognized parameter"));
    assert_eq!((pipeline.status().lag, pipeline.status().dead_letters), (Some(1), 0));
}

/// Sends a change event of `table`, which has the other `fields`.
fn send_change(broker: &Broker, table: &str, key: &str, fields: &str) {
    let value = format!(r#"{{"source":{{"schema":"public","table":"{table}"}},{fields}}}"#);
    broker.topic("events").open().unwrap().producer().unwrap().produce(Record::new(&value).key(key)).unwrap();
}

#[test]
fn bulk_by_key_stops_before_a_change_event_that_makes_the_index_wrong() {
    let placeholder = r#""op":"u","after":{"id":1,"v":"__debezium_unavailable_value"}"#;
    for (table, key, fields, cause) in [
        ("b", r#"{"id":1}"#, r#""op":"c","after":{"id":1}"#, "public.a and public.b"),
        ("b", "{}", r#""op":"c","after":{"id":1}"#, "has no key"),
        ("a", r#"{"id":1}"#, r#""op":"u","after":{"id":1},"unchanged":["v"]"#, "REPLICA IDENTITY FULL"),
        ("a", r#"{"id":1}"#, placeholder, "REPLICA IDENTITY FULL"),
        ("a", r#"{"id":2}"#, r#""op":"u","before":{"id":1},"after":{"id":2,"v":1}"#, "old key"),
        ("a", "{}", r#""op":"t""#, "would stay"),
    ] {
        let (server, index) = elasticsearch();
        let broker = broker_with([""; 0]);
        let sink = || with_dead_letters(&broker, server.sink().body(HttpBody::ElasticsearchByKey));
        send_change(&broker, "a", r#"{"id":1}"#, r#""op":"c","after":{"id":1,"v":1}"#);
        run(sink());
        let before = contents(&index);
        send_change(&broker, table, key, fields);
        let pipeline = sink().start().unwrap();
        assert!(pipeline.wait_until_caught_up(LONG).is_err(), "{fields}");
        assert!(failure(&pipeline).contains(cause), "{:?}", pipeline.status());
        assert_eq!(contents(&index), before);
    }
}

#[test]
fn bulk_by_key_takes_change_events_whose_keys_tell_the_rows_apart() {
    let (server, index) = elasticsearch();
    let broker = broker_with([""; 0]);
    send_change(&broker, "a", "{}", r#""op":"t""#);
    send_change(&broker, "a", r#"{"id":1}"#, r#""op":"r","after":{"id":1,"v":1}"#);
    send_change(&broker, "a", r#"{"id":1}"#, r#""op":"u","before":{"id":1,"v":1},"after":{"id":1,"v":2}"#);
    send_change(&broker, "b", r#"{"no":1}"#, r#""op":"c","after":{"no":1}"#);
    for table in ["c", "d"] {
        send_change(&broker, table, &format!(r#"{{"id":1,"table":"{table}"}}"#), r#""op":"c","after":{"id":1}"#);
    }
    run(pipeline(&broker, server.sink().body(HttpBody::ElasticsearchByKey)));
    assert_eq!(contents(&index).matches("after").count(), 4);
}

#[test]
fn bulk_by_key_takes_tables_with_the_same_key_columns_only_if_their_keys_are_unique() {
    let uuid = "123e4567-e89b-42d3-a456-42661417400";
    for (prefix, is_stated, is_taken) in [(uuid, false, true), ("", true, true), ("", false, false)] {
        let (server, index) = elasticsearch();
        let broker = broker_with([""; 0]);
        for table in ["a", "b"] {
            let key = format!(r#"{{"id":"{prefix}{table}"}}"#);
            send_change(&broker, table, &key, &format!(r#""op":"c","after":{key}"#));
        }
        let sink = || pipeline(&broker, server.sink().body(HttpBody::ElasticsearchByKey).unique_keys(is_stated));
        if is_taken {
            run(sink());
            assert_eq!(contents(&index).matches("after").count(), 2);
            send_change(&broker, "b", "{}", r#""op":"t""#);
        }
        assert!(failure(&sink().start().unwrap()).contains(if is_taken { "would stay" } else { "unique_keys" }));
    }
}

#[test]
fn bulk_by_key_stops_at_a_truncate_after_a_reset_or_in_another_partition() {
    for partition in [0, 1] {
        let (server, _) = elasticsearch();
        let broker = broker_with([""; 0]);
        let sink = || pipeline(&broker, server.sink().body(HttpBody::ElasticsearchByKey));
        send_change(&broker, "a", r#"{"id":1}"#, r#""op":"c","after":{"id":1}"#);
        let topic = broker.topic("events").open().unwrap();
        topic.alter(|config| config.partitions = 2).unwrap();
        run(sink());
        if partition == 0 {
            sink().reset(Start::Latest).unwrap();
        }
        let truncate = Record::new(r#"{"source":{"schema":"public","table":"a"},"op":"t"}"#).key("{}");
        topic.producer().unwrap().produce(truncate.partition(partition)).unwrap();
        assert!(failure(&sink().start().unwrap()).contains("would stay"));
    }
}

#[test]
fn bulk_by_key_never_replaces_a_document_with_an_event_from_before_the_move_to_partition_zero() {
    let (server, index) = elasticsearch();
    let broker = broker_with([""; 0]);
    let topic = broker.topic("events").open().unwrap();
    topic.alter(|config| config.partitions = 4).unwrap();
    let sink = || pipeline(&broker, server.sink().body(HttpBody::ElasticsearchByKey));
    let send_rows = |state: &str| {
        for id in 0..20 {
            let key = format!(r#"{{"id":{id}}}"#);
            if state == "late" && topic.partition_for_key(&key) == 0 {
                continue;
            }
            let value = format!(
                r#"{{"source":{{"connector":"sqlite","table":"t"}},"op":"u","after":{{"id":{id},"v":"{state}"}}}}"#
            );
            let record = Record::new(&value).key(&key).header("hw-columns", "{}");
            topic.producer().unwrap().produce(if state == "moved" { record.partition(0) } else { record }).unwrap();
        }
    };
    for state in ["spread", "spread", "moved"] {
        send_rows(state);
        run(sink());
        assert_eq!(contents(&index).matches(state).count(), 20);
    }
    sink().reset(Start::Earliest).unwrap();
    run(sink());
    assert_eq!(contents(&index).matches("moved").count(), 20);

    // The sink reaches these only after it has indexed partition 0, and a reset does not make it forget that.
    sink().reset(Start::Latest).unwrap();
    send_rows("late");
    assert!(failure(&sink().start().unwrap()).contains("could replace a newer document"));
    assert_eq!(contents(&index).matches("moved").count(), 20);
}
