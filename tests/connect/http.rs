//! The HTTP sink and the JSON formats, against a scripted server on loopback.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

mod logs;
mod recovery;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use headwater::connect::http::{HttpBody, HttpSink};
use headwater::connect::{ConnectorError, JsonFormat, OnBadRecord, Pipeline, Secret, Sink, SinkBuilder};
use headwater::{Broker, Record, Start, Timestamp};

use crate::support::{LONG, failure, header, records, until, values};

#[derive(Clone, Debug)]
struct Request {
    /// The request line, and the headers with their names in lower case.
    head: Vec<(String, String)>,
    body: Vec<u8>,
    at: Instant,
    is_accepted: bool,
}

impl Request {
    fn header(&self, name: &str) -> &str {
        self.head.iter().find(|(header, _)| header == name).map_or("", |(_, value)| value)
    }

    fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }
}

/// Returns the response to a request, given the number of earlier ones. An empty response closes the connection.
type Script = dyn Fn(usize, &Request) -> String + Send + Sync;

trait Socket: Read + Write + Send {}
impl<T: Read + Write + Send> Socket for T {}

/// The size above which the server answers 413 and closes the connection without reading the body.
const BODY_BYTES_MAX: usize = 1 << 20;

struct Server {
    port: u16,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Server {
    fn start(script: impl Fn(usize, &Request) -> String + Send + Sync + 'static) -> Self {
        Self::with(|tcp| Box::new(tcp), Arc::new(script))
    }

    fn with(wrap: impl Fn(std::net::TcpStream) -> Box<dyn Socket> + Send + 'static, script: Arc<Script>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self { port: listener.local_addr().unwrap().port(), requests: Arc::default() };
        let requests = Arc::clone(&server.requests);
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten().map(wrap) {
                let (script, requests) = (Arc::clone(&script), Arc::clone(&requests));
                std::thread::spawn(move || Self::serve(BufReader::new(socket), &*script, &requests));
            }
        });
        server
    }

    fn serve(mut socket: BufReader<Box<dyn Socket>>, script: &Script, log: &Mutex<Vec<Request>>) -> Option<()> {
        loop {
            let lines = (&mut socket).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            let split = |line: String| match line.split_once(": ") {
                Some((name, value)) => (name.to_ascii_lowercase(), value.into()),
                None => ("request".into(), line),
            };
            let head = lines.map(split).collect();
            let mut request = Request { head, body: Vec::new(), at: Instant::now(), is_accepted: false };
            request.body.resize(request.header("content-length").parse().ok()?, 0);
            if request.body.len() > BODY_BYTES_MAX {
                return socket.get_mut().write_all(reply(413, "Connection: close\r\n", "").as_bytes()).ok();
            }
            socket.read_exact(&mut request.body).ok()?;
            let mut log = log.lock().unwrap();
            let response = script(log.len(), &request);
            log.push(Request { is_accepted: response.starts_with("HTTP/1.1 2"), ..request });
            drop(log);
            (!response.is_empty()).then_some(())?;
            socket.get_mut().write_all(response.as_bytes()).ok()?;
        }
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}/in", self.port)
    }

    fn sink(&self) -> HttpSink {
        HttpSink::new(self.url())
    }

    fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    fn accepted(&self) -> Vec<String> {
        self.requests().iter().filter(|request| request.is_accepted).map(|request| request.text().into()).collect()
    }
}

fn reply(status: u16, headers: &str, body: &str) -> String {
    format!("HTTP/1.1 {status} Reason\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len())
}

fn status(status: u16) -> String {
    reply(status, "", "")
}

fn broker_with(values: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Broker {
    let broker = Broker::in_memory().unwrap();
    send(&broker, values);
    broker
}

fn send(broker: &Broker, values: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let mut producer = broker.topic("events").open_or_create().unwrap().producer().unwrap();
    values.into_iter().for_each(|value| _ = producer.produce(Record::new(&value)).unwrap());
}

fn numbers(count: u32) -> impl Iterator<Item = String> {
    (0..count).map(|number| number.to_string())
}

fn pipeline(broker: &Broker, sink: HttpSink) -> SinkBuilder {
    broker.sink("post", Start::Earliest, sink).topics(["events"])
}

fn with_dead_letters(broker: &Broker, sink: HttpSink) -> SinkBuilder {
    pipeline(broker, sink).on_bad_record(OnBadRecord::DeadLetter("dead".into()))
}

#[track_caller]
fn run(builder: SinkBuilder) {
    let pipeline = builder.start().unwrap();
    pipeline.wait_until_caught_up(LONG).unwrap();
    pipeline.stop(LONG).unwrap();
}

#[track_caller]
fn first_error(pipeline: &Pipeline) -> String {
    let mut error = None;
    until("an error", || {
        error = pipeline.status().error;
        error.is_some()
    });
    error.unwrap()
}

#[test]
fn posts_json_lines_with_key_and_positions() {
    let broker =
        broker_with(["\u{feff}{\r\n \"a\": 1.10\r\n}\r\n", "skip", "[\"\\n\"]", "123456789012345678901234567890"]);
    broker.topic("events").open().unwrap().producer().unwrap().produce(Record::tombstone("k")).unwrap();
    let server = Server::start(|_, _| status(204));
    let keep =
        |_: &str, record: headwater::OwnedRecord| Ok((record.value.as_deref() != Some(b"skip")).then_some(record));
    run(pipeline(&broker, server.sink()).transform(keep));

    let [request] = &server.requests()[..] else { panic!("{:?}", server.requests()) };
    let id = broker.topic("events").open().unwrap().id().to_string();
    assert_eq!(request.text(), "{   \"a\": 1.10  }\n[\"\\n\"]\n123456789012345678901234567890\nnull\n");
    assert_eq!(request.header("request"), "POST /in HTTP/1.1");
    assert_eq!(request.header("content-type"), "application/x-ndjson");
    assert_eq!(request.header("idempotency-key"), format!("{id}-0-0-4-{}", request.header("headwater-timeline")));
    let position =
        ["topic", "topic-id", "partition", "offsets"].map(|name| request.header(&format!("headwater-{name}")));
    assert_eq!(position, ["events", &id, "0", "0-0,2-4"]);
}

#[test]
fn bodies_keep_to_the_batch_limits() {
    let bodies = |change: fn(HttpSink) -> HttpSink| {
        let server = Server::start(|_, _| status(200));
        run(pipeline(&broker_with(["1", "2", "3", "4444444", "5"]), change(server.sink())));
        (server.requests()[0].header("content-type").to_owned(), server.accepted().join(" "))
    };
    assert_eq!(bodies(|sink| sink.batch_records(2)).1, "1\n2\n 3\n4444444\n 5\n");
    let array = bodies(|sink| sink.body(HttpBody::JsonArray).batch_bytes(6));
    assert_eq!(array, ("application/json".into(), "[1,2] [3] [4444444] [5]".into()));
    let raw = bodies(|sink| sink.body(HttpBody::Raw).header("Content-Type", "text/plain"));
    assert_eq!(raw, ("text/plain".into(), "1 2 3 4444444 5".into()));
}

#[test]
fn each_request_has_one_partition() {
    let (broker, server) = (Broker::in_memory().unwrap(), Server::start(|_, _| status(200)));
    let mut producer = broker.topic("events").partitions(2).create().unwrap().producer().unwrap();
    for (number, partition) in numbers(4).zip([0, 1, 0, 1]) {
        producer.produce(Record::new(&number).partition(partition)).unwrap();
    }
    run(pipeline(&broker, server.sink()));
    let describe = |request: &Request| format!("{}:{}", request.header("headwater-partition"), request.text());
    let mut requests: Vec<_> = server.requests().iter().map(describe).collect();
    requests.sort();
    assert_eq!(requests, ["0:0\n2\n", "1:1\n3\n"]);
}

#[test]
fn envelope_keeps_every_byte() {
    let (broker, server) = (Broker::in_memory().unwrap(), Server::start(|_, _| status(200)));
    let mut producer = broker.topic("events").create().unwrap().producer().unwrap();
    let cases: [(&[u8], &str); 9] = [
        (br#"{"a": 1.0}"#, r#""value":{"a": 1.0}"#),
        (b"true", r#""value":true"#),
        (b"two \"words\"\t", r#""value":"two \"words\"\t""#),
        (br#""quoted""#, r#""value":"\"quoted\"""#),
        (b"null", r#""value":"null""#),
        (b"{\n}", r#""value":"{\n}""#),
        (b"1 ", r#""value":"1 ""#),
        (b"", r#""value":"""#),
        (b"{\"\xff\":1}", r#""value_base64":"eyL/IjoxfQ==""#),
    ];
    for (value, _) in cases {
        producer.produce(Record::new(value).timestamp(Timestamp(5))).unwrap();
    }
    producer
        .produce(Record::tombstone(b"\xff").header("n\"", "1").header("b", b"\xfe").timestamp(Timestamp(5)))
        .unwrap();
    run(pipeline(&broker, server.sink().format(JsonFormat::Envelope)));

    let tombstone =
        r#""key_base64":"/w==","headers":[{"name":"n\"","value":"1"},{"name":"b","value_base64":"/g=="}],"value":null"#;
    let ends = cases.iter().map(|(_, value)| format!(r#""key":null,"headers":[],{value}"#)).chain([tombstone.into()]);
    let line = |(offset, end)| format!(r#"{{"topic":"events","partition":0,"offset":{offset},"timestamp":5,{end}}}"#);
    assert_eq!(server.accepted().concat().lines().collect::<Vec<_>>(), ends.enumerate().map(line).collect::<Vec<_>>());
}

#[test]
fn value_that_is_not_json_is_a_bad_record() {
    let broker = broker_with([&b"1"[..], b"1,2", b"\"\xff\"", b"", b"\"a\nb\"", b"2"]);
    let server = Server::start(|_, _| status(200));
    let error = failure(&pipeline(&broker, server.sink()).start().unwrap());
    assert!(error.contains("offset 1 of events-0") && error.contains("not JSON"), "{error}");
    assert_eq!(server.accepted(), ["1\n"]);

    run(with_dead_letters(&broker, server.sink()));
    assert_eq!(server.accepted(), ["1\n", "2\n"]);
    assert_eq!(records(&broker, "dead").len(), 4);
}

/// Guards against this: other sinks drop data on 403, 404 or 408. No status but 2xx is a success, and a redirect is not followed.
#[test]
fn every_other_status_is_retried() {
    let elsewhere = Server::start(|_, _| status(200));
    for code in [301, 302, 303, 304, 307, 308, 401, 403, 404, 405, 408, 409, 410, 429, 500, 503] {
        let location = format!("Location: {}\r\n", elsewhere.url());
        let server = Server::start(move |count, _| reply(if count == 0 { code } else { 200 }, &location, ""));
        run(with_dead_letters(&broker_with(numbers(2)), server.sink()));
        assert_eq!((server.requests().len(), server.accepted()), (2, vec!["0\n1\n".into()]), "{code}");
    }
    assert!(elsewhere.requests().is_empty());
}

/// Guards against this: a sink ignores `Retry-After`, and keeps an overloaded server down.
#[test]
fn retry_after_is_obeyed() {
    let headers: [fn() -> String; 3] = [
        || "Retry-After: 1\r\n".into(),
        || format!("Retry-After: {}\r\n", httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(3))),
        // The server's clock is far from ours.
        || "Date: Sun, 06 Nov 1994 08:49:37 GMT\r\nRetry-After: Sun, 06 Nov 1994 08:49:38 GMT\r\n".into(),
    ];
    for (headers, code) in headers.into_iter().zip([413, 429, 503]) {
        let server = Server::start(move |count, _| if count == 0 { reply(code, &headers(), "") } else { status(200) });
        run(pipeline(&broker_with(["1"]), server.sink()));
        let requests = server.requests();
        assert!(requests[1].at - requests[0].at >= Duration::from_secs(1), "{}", headers());
    }
}

/// Guards against this: a batch that is too large is dropped, or retried for ever.
#[test]
fn payload_too_large_splits_the_batch() {
    let large = format!("\"{}\"", "x".repeat(200));
    let broker = broker_with(numbers(300).chain([large.clone()]).chain(numbers(300)));
    let server = Server::start(|_, request| status(if request.body.len() > 100 { 413 } else { 200 }));
    run(with_dead_letters(&broker, server.sink().batch_records(64)));
    assert!(server.accepted().concat().lines().eq(numbers(300).chain(numbers(300))));
    assert_eq!(values(&broker, "dead"), [large]);
}

/// The server answers 413 and closes the connection while the sink is still writing the body.
#[test]
fn early_413_is_seen() {
    let server = Server::start(|_, _| status(200));
    sees_early_413(&server, server.sink());
}

fn sees_early_413(server: &Server, sink: HttpSink) {
    let broker = broker_with(["large", "small"]);
    let inflate = |mut record: headwater::OwnedRecord| {
        record.value = record.value.map(|value| if value == b"large" { vec![b'x'; 32 << 20] } else { value });
        record
    };
    run(with_dead_letters(&broker, sink.body(HttpBody::Raw)).map(inflate));
    assert_eq!((server.accepted(), values(&broker, "dead")), (vec!["small".into()], vec!["large".into()]));
}

#[test]
fn refused_batch_is_bisected_to_the_bad_records() {
    let script = |_, request: &Request| match request.text().lines().find(|line| ["17", "40"].contains(line)) {
        Some(line) => reply(if line == "17" { 400 } else { 422 }, "", &format!("unknown\nproduct {line}")),
        None => status(200),
    };
    let (broker, server) = (broker_with(numbers(50)), Server::start(script));
    let error = failure(&pipeline(&broker, server.sink()).start().unwrap());
    assert!(error.contains("offset 17 of events-0") && error.contains("(unknown product 17)"), "{error}");
    assert!(server.accepted().concat().lines().eq(numbers(17)));

    run(with_dead_letters(&broker, server.sink()));
    assert!(server.accepted().concat().lines().eq(numbers(50).filter(|line| line != "17" && line != "40")));
    assert_eq!(values(&broker, "dead"), ["17", "40"]);
    assert!(header(&records(&broker, "dead")[1], "hw-error").unwrap().contains("422"));
}

#[test]
fn bad_record_statuses_can_be_replaced() {
    let broker = broker_with(numbers(2));
    let server = Server::start(|count, _| status([400, 409, 200][count.min(2)]));
    run(with_dead_letters(&broker, server.sink().batch_records(1).bad_record_statuses([409])));
    assert_eq!((server.requests().len(), values(&broker, "dead")), (3, vec!["0".into()]));
}

#[test]
fn only_the_unanswered_request_is_repeated_and_keeps_its_key() {
    let is_up = Arc::new(AtomicBool::new(false));
    let server = Server::start({
        let is_up = Arc::clone(&is_up);
        move |count, _| if count == 0 || is_up.load(Ordering::Relaxed) { status(200) } else { String::new() }
    });
    let broker = broker_with(numbers(5));
    let first = pipeline(&broker, server.sink().batch_records(3)).start().unwrap();
    until("a retry", || server.requests().len() >= 3);
    first.stop(LONG).unwrap();
    send(&broker, ["5"]);
    is_up.store(true, Ordering::Relaxed);
    run(pipeline(&broker, server.sink().batch_records(3)));

    assert_eq!(server.accepted(), ["0\n1\n2\n", "3\n4\n", "5\n"]);
    let requests = server.requests();
    let mut keys: Vec<_> = requests.iter().map(|request| request.header("idempotency-key")).collect();
    keys.dedup();
    assert_eq!(keys.len(), 3, "{keys:?}");
}

#[test]
fn reset_after_a_failure_posts_everything_again() {
    let (broker, broken) =
        (broker_with(numbers(2)), Server::start(|count, _| status(if count == 0 { 200 } else { 500 })));
    let first = pipeline(&broker, broken.sink().batch_records(1)).start().unwrap();
    first_error(&first);
    first.stop(LONG).unwrap();
    let server = Server::start(|_, _| status(200));
    pipeline(&broker, server.sink()).reset(Start::Earliest).unwrap();
    run(pipeline(&broker, server.sink()));
    assert_eq!(server.accepted(), ["0\n1\n"]);
}

#[test]
fn silent_server_times_out_and_does_not_block_a_stop() {
    // The server sends the start of a response, and waits for the next request.
    let (broker, server) = (broker_with(["1"]), Server::start(|_, _| "HTTP/1.1 ".into()));
    let impatient = pipeline(&broker, server.sink().timeout(Duration::from_millis(200))).start().unwrap();
    assert!(first_error(&impatient).contains("timed out"));
    impatient.stop(LONG).unwrap();

    let server = Server::start(|_, _| "HTTP/1.1 ".into());
    let patient = pipeline(&broker, server.sink().timeout(Duration::MAX)).start().unwrap();
    until("a request", || !server.requests().is_empty());
    patient.stop(LONG).unwrap();
}

#[test]
fn authenticates_and_reads_a_replaced_token() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("token");
    std::fs::write(&path, "old\n").unwrap();
    let server =
        Server::start(|_, request| status(if request.header("authorization") == "Bearer old" { 401 } else { 200 }));
    let sink = server.sink().bearer(Secret::file(&path)).secret_header("X-Key", Secret::new("k"));
    let running = pipeline(&broker_with(["1"]), sink).start().unwrap();
    assert!(first_error(&running).contains("401"));
    std::fs::write(directory.path().join("new"), "new\r\n").unwrap();
    std::fs::rename(directory.path().join("new"), &path).unwrap();
    running.wait_until_caught_up(LONG).unwrap();
    let last = |name| server.requests().last().unwrap().header(name).to_owned();
    assert_eq!([last("authorization"), last("x-key")], ["Bearer new", "k"]);

    // The example of RFC 7617, section 2.
    let in_url = HttpSink::new(server.url().replace("//", "//Aladdin:open%20sesame@"));
    for sink in [server.sink().basic_auth("Aladdin", Secret::new("open sesame")), in_url] {
        run(pipeline(&broker_with(["1"]), sink));
        assert_eq!(last("authorization"), "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
    }
}

#[test]
fn secrets_reach_no_message() {
    let echo = |_, request: &Request| {
        let [line, key, authorization] = ["request", "x-key", "authorization"].map(|name| request.header(name));
        reply(404, "", &format!("Cannot {} with {key} and {authorization}", line.replace('/', "%2F")))
    };
    let server = Server::start(echo);
    let url = format!("http://me:hunter1@127.0.0.1:{}/hooks/hunter2?token=hunter3", server.port);
    let sink = HttpSink::new(&url).header("X-Key", "hunter4");
    let mut messages = vec![format!("{sink:?}"), first_error(&pipeline(&broker_with(["1"]), sink).start().unwrap())];
    assert!(messages[1].contains(&format!("http://127.0.0.1:{} answered 404", server.port)), "{messages:?}");
    assert!(messages[1].contains("Cannot POST"), "{messages:?}");

    let wrong =
        ["http://me:hunter/2@127.0.0.1/", "me:hunter2@127.0.0.1", "http://127.0.0.1/hunter 2"].map(HttpSink::new);
    let headers = [server.sink().header("X-Key: hunter2", ""), server.sink().bearer(Secret::new("hunter2\nX: 1"))];
    messages.extend(wrong.into_iter().chain(headers).map(|mut sink| sink.check("post").unwrap_err().to_string()));
    // This is "me:hunter1" in base64.
    assert!(messages.iter().all(|text| !text.contains("hunter") && !text.contains("bWU6aHVudGVyMQ")), "{messages:?}");
}

#[test]
fn wrong_options_are_refused_and_check_sends_nothing() {
    let server = Server::start(|_, _| status(200));
    let cases = [
        (HttpSink::new("ftp://127.0.0.1/"), "http://"),
        (HttpSink::new("http://127.0.0.1:99999/"), "port"),
        (HttpSink::new("http:///in"), "host"),
        (server.sink().tls(Default::default()), "https://"),
        (server.sink().batch_records(0), "batch_records"),
        (server.sink().bad_record_statuses([200]), "400"),
        (server.sink().header("Content-Length", "1"), "itself"),
        (server.sink().header("X", "a\r\nY: b"), "line break"),
        (server.sink().header("X", "é"), "ASCII"),
        (server.sink().body(HttpBody::Raw).format(JsonFormat::Envelope), "envelope"),
        (server.sink().basic_auth("a:b", Secret::new("")), "colon"),
    ];
    for (sink, expected) in cases {
        let error = sink.validate().unwrap_err();
        assert!(matches!(&error, ConnectorError::Fatal(text) if text.contains(expected)), "{error}");
    }
    server.sink().check("post").unwrap();
    assert!(server.requests().is_empty());
}

#[cfg(not(feature = "client-tls"))]
#[test]
fn https_names_the_missing_feature() {
    let sink = HttpSink::new(Server::start(|_, _| status(200)).url().replace("http", "https"));
    assert!(failure(&pipeline(&broker_with(["1"]), sink).start().unwrap()).contains("client-tls"));
}

#[cfg(feature = "client-tls")]
mod https {
    use headwater::connect::TlsConfig;
    use rcgen::{BasicConstraints, Certificate, CertificateParams, IsCa, Issuer, KeyPair};
    use rustls::server::WebPkiClientVerifier;
    use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};

    use super::*;

    type Identity = (Certificate, KeyPair);

    fn authority(name: &str) -> CertificateParams {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params
    }

    fn self_signed(params: &CertificateParams) -> Identity {
        let key = KeyPair::generate().unwrap();
        (params.self_signed(&key).unwrap(), key)
    }

    fn start((certificate, key): &Identity, clients: Option<&Certificate>) -> (Server, String) {
        #[allow(deprecated, reason = "the crate uses this provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = clients.map_or_else(WebPkiClientVerifier::no_client_auth, |authority| {
            let mut roots = RootCertStore::empty();
            roots.add(authority.der().clone()).unwrap();
            WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider)).build().unwrap()
        });
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let (chain, key) = (vec![certificate.der().clone()], key.serialize_der().try_into().unwrap());
        let config = Arc::new(builder.with_client_cert_verifier(verifier).with_single_cert(chain, key).unwrap());
        let server = Server::with(
            move |tcp| Box::new(StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), tcp)),
            Arc::new(|_, _| status(200)),
        );
        let url = server.url().replace("http", "https");
        (server, url)
    }

    fn save(directory: &tempfile::TempDir, name: &str, pem: &str) -> std::path::PathBuf {
        let path = directory.path().join(name);
        std::fs::write(&path, format!("\u{feff}{}", pem.replace('\n', "\r\n"))).unwrap();
        path
    }

    #[test]
    fn verifies_the_server_and_presents_a_client_certificate() {
        let (directory, params) = (tempfile::tempdir().unwrap(), authority("authority"));
        let (ca, ca_key) = self_signed(&params);
        let issue = |name: &str| {
            let (key, issuer) = (KeyPair::generate().unwrap(), Issuer::from_params(&params, &ca_key));
            (CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, &issuer).unwrap(), key)
        };
        let ((server, url), (client, key)) = (start(&issue("127.0.0.1"), Some(&ca)), issue("client"));
        let trusting = TlsConfig::new().ca_file(save(&directory, "ca", &ca.pem()));
        let (client, key) = (save(&directory, "client", &client.pem()), save(&directory, "key", &key.serialize_pem()));
        let complete = trusting.clone().client_certificate(&client, &key);

        let anonymous = pipeline(&broker_with(["1"]), HttpSink::new(&url).tls(trusting.clone())).start().unwrap();
        assert!(first_error(&anonymous).contains("cannot post to https://127.0.0.1"));
        let error = failure(&pipeline(&broker_with(["1"]), HttpSink::new(&url)).start().unwrap());
        assert!(error.contains("CA file"), "{error}");
        let check = |url: &str, tls: TlsConfig| HttpSink::new(url).tls(tls).check("post").unwrap_err().to_string();
        assert!(check(&start(&issue("other"), None).1, complete.clone()).contains("not valid for name"));
        assert!(check(&url, TlsConfig::new().ca_file(&key)).contains("no certificate"));
        assert!(check(&url, trusting.client_certificate(&client, &client)).contains("private key"));
        assert!(server.requests().is_empty());

        let large = format!("\"{}\"\n", "x".repeat(900_000));
        run(pipeline(&broker_with([&large, &large, "1"]), HttpSink::new(&url).tls(complete)));
        assert!(server.accepted().concat() == format!("{large}{large}1\n"));
    }

    /// As without TLS, but the unsent part of the request is in the way of the response.
    #[test]
    fn early_413_is_seen_through_tls() {
        let (directory, identity) = (tempfile::tempdir().unwrap(), self_signed(&authority("127.0.0.1")));
        let (server, url) = start(&identity, None);
        let tls = TlsConfig::new().ca_file(save(&directory, "ca", &identity.0.pem()));
        sees_early_413(&server, HttpSink::new(url).tls(tls));
    }

    /// `openssl req -x509` makes such a certificate.
    #[test]
    fn trusts_a_self_signed_authority_only_if_it_is_in_the_ca_file_and_valid() {
        let directory = tempfile::tempdir().unwrap();
        let check = |server: &Identity, trusted: &Identity| {
            let tls = TlsConfig::new().ca_file(save(&directory, "ca", &trusted.0.pem()));
            HttpSink::new(start(server, None).1).tls(tls).check("post").map_err(|error| error.to_string())
        };
        let mut params = authority("127.0.0.1");
        let (ours, theirs, misnamed) = (self_signed(&params), self_signed(&params), self_signed(&authority("other")));
        params.not_after = rcgen::date_time_ymd(2000, 1, 1);
        let expired = self_signed(&params);
        assert_eq!(check(&ours, &ours), Ok(()));
        assert!(check(&theirs, &ours).unwrap_err().contains("CA file"));
        assert!(check(&misnamed, &misnamed).unwrap_err().contains("not valid for name"));
        assert!(check(&expired, &expired).unwrap_err().contains("expired"));
    }
}
