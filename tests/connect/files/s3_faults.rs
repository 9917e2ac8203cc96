//! S3 on bad days, against a scripted server. The error codes are those of the S3 API reference.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use headwater::connect::files::{DateFolders, FileSink, S3Bucket};
use headwater::connect::{ConnectorError, OnBadRecord, PipelineState, Secret, Sink};
use headwater::{Broker, Record, Start};

use super::{NEVER, assert_each_once, drain, send, start, use_offsets_twice};
use crate::support::{LONG, failure, until, values};

/// What the server does with a `PUT`.
#[derive(Clone, Copy)]
enum Fault {
    None,
    /// Stores the object, and closes the connection without an answer.
    LostAnswer,
    /// Keeps the object aside, and never answers.
    Late,
    Error(u16, &'static str),
    /// Answers 307 with the URL's path and query after this text.
    Redirect(&'static str),
}

#[derive(Default)]
struct Store {
    objects: BTreeMap<String, String>,
    late: BTreeMap<String, String>,
    faults: VecDeque<Fault>,
    /// The metadata of each object.
    tags: BTreeMap<String, String>,
    is_write_only: bool,
    lacks_conditions: bool,
    lacks_entity_tags: bool,
    /// The size above which an upload gets 413.
    bytes_max: Option<usize>,
    /// The `Content-MD5` of each `PUT`.
    checksums: Vec<String>,
    /// The URL of each `PUT`.
    uploads: Vec<String>,
    /// The number of requests for a listing.
    listings: usize,
    /// Whether a third of those fails, and another third gets an empty page.
    lists_badly: bool,
}

struct Server {
    endpoint: String,
    store: Arc<Mutex<Store>>,
}

impl Server {
    fn start(faults: impl IntoIterator<Item = Fault>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let store = Arc::new(Mutex::new(Store { faults: faults.into_iter().collect(), ..Store::default() }));
        let this = Self { endpoint: format!("http://{}", listener.local_addr().unwrap()), store: Arc::clone(&store) };
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let store = Arc::clone(&store);
                std::thread::spawn(move || serve(&stream, &store));
            }
        });
        this
    }

    fn store(&self) -> MutexGuard<'_, Store> {
        self.store.lock().unwrap()
    }

    fn bucket(&self) -> S3Bucket {
        bucket(&self.endpoint, "lake")
    }

    fn sink(&self) -> FileSink {
        FileSink::s3(self.bucket()).flush_interval(Duration::ZERO)
    }
}

fn bucket(endpoint: &str, name: &str) -> S3Bucket {
    S3Bucket::new(endpoint, name, Secret::new("PRIVATEKEY"), Secret::new("PRIVATESECRET"))
}

/// Answers one request.
fn serve(mut stream: &TcpStream, store: &Mutex<Store>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<_> = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    let (method, url) = head.first()?.split_once(' ')?;
    let (name, body) = (url.split(['?', ' ']).next()?.to_string(), String::from_utf8(body).ok()?);
    let mut store = store.lock().unwrap();
    let (status, code) = if method == "PUT" {
        let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)).map(String::from);
        let is_conditional = header("if-none-match: *").is_some();
        store.uploads.push(url.into());
        store.checksums.extend(header("content-md5: "));
        match store.faults.pop_front() {
            Some(Fault::Error(status, code)) => (status, code),
            Some(Fault::Redirect(to)) => {
                let location = format!("Location: {to}{}", url.split_once(' ')?.0);
                return write!(stream, "HTTP/1.1 307 X\r\n{location}\r\nConnection: close\r\n\r\n").ok();
            }
            _ if is_conditional && store.lacks_conditions => (501, "NotImplemented"),
            _ if is_conditional && store.objects.contains_key(&name) => (412, "PreconditionFailed"),
            _ if store.bytes_max.is_some_and(|max| body.len() > max) => (413, "EntityTooLarge"),
            Some(Fault::Late) => {
                store.late.insert(name.clone(), body);
                drop(store);
                return reader.read(&mut [0]).ok().map(drop);
            }
            fault => {
                store.tags.extend(header("x-amz-meta-headwater: ").map(|tag| (name.clone(), tag)));
                store.objects.insert(name.clone(), body);
                matches!(fault, None | Some(Fault::None)).then_some((200, ""))?
            }
        }
    } else if store.is_write_only {
        (403, "AccessDenied")
    } else if url.contains("list-type=2") {
        store.listings += 1;
        let page = list(&store, url);
        return write!(stream, "HTTP/1.1 200 X\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{page}", page.len())
            .ok();
    } else if store.objects.contains_key(&name) {
        (200, "")
    } else {
        (404, "NoSuchKey")
    };
    let error = format!("<Error><Code>{code}</Code><Message>{url}</Message><Region>eu-west-1</Region></Error>");
    let body = if code.is_empty() || method == "HEAD" { "" } else { &error };
    let tag = store.tags.get(&name).map(|tag| format!("x-amz-meta-headwater: {tag}\r\n")).unwrap_or_default();
    let tag = if store.lacks_entity_tags { tag } else { tag + "ETag: \"1\"\r\n" };
    write!(stream, "HTTP/1.1 {status} X\r\n{tag}Connection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len()).ok()
}

/// Answers `ListObjectsV2` with a page of at most two keys.
fn list(store: &Store, url: &str) -> String {
    let decode = |text: &str| text.replace("%2F", "/").replace("%3D", "=");
    let parameter =
        |name| url.split(['?', '&', ' ']).find_map(|it| it.strip_prefix(name)).map(decode).unwrap_or_default();
    let (prefix, after) = (parameter("prefix="), parameter("start-after=") + &parameter("continuation-token="));
    match store.listings % 3 {
        1 if store.lists_badly => return "<Error><Code>InternalError</Code></Error>".into(),
        2 if store.lists_badly => {
            return format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{after}</NextContinuationToken>");
        }
        _ => {}
    }
    let keys = store.objects.keys().filter_map(|name| name.strip_prefix("/lake/")).map(decode);
    let keys = Vec::from_iter(keys.filter(|key| key.starts_with(&prefix) && *key > after));
    let contents = String::from_iter(keys.iter().take(2).map(|key| format!("<Contents><Key>{key}</Key></Contents>")));
    format!("<ListBucketResult><IsTruncated>{}</IsTruncated>{contents}</ListBucketResult>", keys.len() > 2)
}

fn broker_with(partitions: u32, records: u64) -> Broker {
    let broker = Broker::in_memory().unwrap();
    send(&broker, partitions, 0..records);
    broker
}

/// An upload that completes after the sink has given up on it must not duplicate records.
#[test]
fn late_upload_has_the_same_name_and_records() {
    let (server, broker) = (Server::start([Fault::Late]), broker_with(1, 10));
    let pipeline = start(&broker, server.sink());
    until("the upload", || !server.store().late.is_empty());
    pipeline.stop(LONG).unwrap();
    send(&broker, 1, 10..30);
    drain(&broker, server.sink().max_file_bytes(50));
    let mut store = server.store();
    assert_each_once(&store.objects, 0..30);
    let (name, text) = store.late.pop_first().unwrap();
    assert_eq!(store.objects.get(&name), Some(&text));
}

/// An upload whose answer is lost must not duplicate records, whether or not the sink may look for it.
#[test]
fn upload_with_unknown_outcome_is_stored_once() {
    for (is_write_only, uploads) in [(false, 1), (true, 2)] {
        let (server, broker) = (Server::start([Fault::LostAnswer]), broker_with(1, 10));
        server.store().is_write_only = is_write_only;
        drain(&broker, server.sink());
        assert_each_once(&server.store().objects, 0..10);
        assert_eq!(server.store().uploads.len(), uploads);
    }
}

#[test]
fn objects_that_were_moved_away_are_not_uploaded_again() {
    let faults = [Fault::None, Fault::None, Fault::Error(403, "AccessDenied")];
    let (server, broker) = (Server::start(faults), broker_with(4, 40));
    let pipeline = start(&broker, server.sink());
    failure(&pipeline);
    pipeline.stop(LONG).unwrap();
    let mut moved = std::mem::take(&mut server.store().objects);
    assert!(moved.len() >= 2);
    send(&broker, 4, 40..80);
    drain(&broker, server.sink());
    for (name, text) in &server.store().objects {
        assert!(moved.insert(name.clone(), text.clone()).is_none(), "{name} was uploaded twice");
    }
    assert_each_once(&moved, 0..80);
}

#[test]
fn outage_and_timeout_are_retried() {
    let faults = [Fault::Error(503, "SlowDown"), Fault::Late, Fault::Error(400, "RequestTimeout")];
    let (server, broker) = (Server::start(faults), broker_with(1, 10));
    drain(&broker, FileSink::s3(server.bucket().timeout(Duration::from_secs(1))));
    assert!(server.store().faults.is_empty());
    assert_each_once(&server.store().objects, 0..10);
}

#[test]
fn wrong_clock_is_retried() {
    let fault = Fault::Error(403, "AccessDenied</Code><Message>Request has expired</Message><Code>");
    let (server, broker) = (Server::start([fault]), broker_with(1, 10));
    drain(&broker, server.sink());
    assert_each_once(&server.store().objects, 0..10);
}

#[test]
fn stop_uploads_what_is_buffered() {
    let (server, broker) = (Server::start([]), broker_with(1, 10));
    let pipeline = start(&broker, server.sink().flush_interval(NEVER).max_file_bytes(80));
    until("the full file", || server.store().objects.len() == 1);
    pipeline.stop(LONG).unwrap();
    assert_each_once(&server.store().objects, 0..10);
}

#[test]
fn expired_session_token_is_read_again() {
    let (server, broker) = (Server::start([Fault::Error(400, "ExpiredToken"); 100]), broker_with(1, 10));
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, "PRIVATEOLD\n").unwrap();
    let sink = FileSink::s3(server.bucket().session_token(Secret::file(token.path()))).flush_interval(Duration::ZERO);
    let pipeline = start(&broker, sink);
    until("a retry", || pipeline.status().error.is_some_and(|error| error.contains("renew the keys")));
    assert_ne!(pipeline.status().state, PipelineState::Failed);
    std::fs::write(&token, "PRIVATENEW\n").unwrap();
    until("the new token", || {
        server.store().uploads.iter().any(|url| url.contains("X-Amz-Security-Token=PRIVATENEW&"))
    });
    server.store().faults.clear();
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_each_once(&server.store().objects, 0..10);
}

#[test]
fn refusals_say_what_to_do_and_quote_no_key() {
    for (fault, advice) in [
        (Fault::Error(403, "AccessDenied"), "allow s3:PutObject"),
        (Fault::Error(301, "PermanentRedirect"), "set the region to eu-west-1"),
        (Fault::Error(400, "EntityTooLarge"), "lower max_file_bytes"),
    ] {
        let message = failure(&start(&broker_with(1, 1), Server::start([fault; 100]).sink()));
        assert!(message.contains(advice) && !message.contains("PRIVATE") && !message.contains("X-Amz"), "{message}");
    }
}

#[test]
#[cfg(feature = "parquet")]
fn unfinished_file_keeps_its_format() {
    let (server, broker) = (Server::start([Fault::Error(403, "AccessDenied"); 100]), broker_with(1, 10));
    for sink in [server.sink(), server.sink().format(headwater::connect::files::FileFormat::Parquet)] {
        let pipeline = start(&broker, sink);
        failure(&pipeline);
        pipeline.stop(LONG).unwrap();
    }
    assert!(server.store().uploads.iter().all(|url| url.contains(".jsonl?")));
    server.store().faults.clear();
    drain(&broker, server.sink());
    assert_each_once(&server.store().objects, 0..10);
}

#[test]
fn wrong_settings_are_refused_before_any_request() {
    let server = Server::start([]);
    let address = server.endpoint.trim_start_matches("http://");
    for (bucket, expected) in [
        (bucket(address, "lake"), "is not a URL"),
        (bucket(&format!("http://user:PRIVATE@{address}"), "lake"), "has a user"),
        (bucket(&server.endpoint, "lake/raw"), "not a bucket's name"),
        (bucket(&server.endpoint, ".."), "not a bucket's name"),
        (server.bucket().region(""), "region"),
        (server.bucket().prefix("a/../b"), "prefix"),
        (server.bucket().virtual_host(true), "turn virtual_host off"),
        (server.bucket().tls(Default::default()), "https://"),
        (S3Bucket::new(&server.endpoint, "lake", Secret::new(""), Secret::new("")), "is empty"),
    ] {
        let mut sink = FileSink::s3(bucket);
        let error = sink.check("lake").unwrap_err();
        assert!(matches!(&error, ConnectorError::Fatal(text) if text.contains(expected)), "{error:?}");
        assert!(!format!("{error} {sink:?}").contains("PRIVATE"), "{error} {sink:?}");
    }
}

#[test]
fn virtual_host_style_puts_the_bucket_in_the_host_name() {
    let described = format!("{:?}", bucket("https://s3.example.com", "lake").virtual_host(true));
    assert!(described.contains("\"https://lake.s3.example.com/\""), "{described}");
}

#[test]
fn web_console_is_not_taken_for_s3() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut sink = FileSink::s3(bucket(&format!("http://{}", listener.local_addr().unwrap()), "lake"));
    let check = std::thread::spawn(move || sink.check("lake"));
    let (mut stream, _) = listener.accept().unwrap();
    BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 0\r\n\r\n").unwrap();
    assert!(check.join().unwrap().unwrap_err().to_string().contains("use the endpoint of the S3 API"));
}

/// The codes of the S3 API reference that a `PUT` can get.
#[test]
fn sink_recovers_from_each_error() {
    let errors: [(u16, &[&str]); 10] = [
        (200, &["InternalError", "SlowDown", "Unheard"]),
        (301, &["PermanentRedirect"]),
        (307, &["TemporaryRedirect"]),
        (
            400,
            &[
                "AuthorizationQueryParametersError",
                "BadDigest",
                "ExpiredToken",
                "IncompleteBody",
                "InvalidArgument",
                "InvalidRequest",
            ],
        ),
        (
            400,
            &[
                "InvalidToken",
                "KMS.DisabledException",
                "KMS.NotFoundException",
                "RequestTimeout",
                "TokenRefreshRequired",
            ],
        ),
        (
            403,
            &[
                "AccessDenied",
                "AccountProblem",
                "AllAccessDisabled",
                "InvalidAccessKeyId",
                "RequestTimeTooSkewed",
                "SignatureDoesNotMatch",
            ],
        ),
        (404, &["NoSuchBucket"]),
        (409, &["ConditionalRequestConflict", "OperationAborted"]),
        (500, &["InternalError"]),
        (503, &["ServiceUnavailable", "SlowDown"]),
    ];
    let check = |status, code: &'static str| {
        let (server, broker) = (Server::start([Fault::Error(status, code); 1000]), broker_with(2, 10));
        let pipeline = start(&broker, server.sink());
        until(code, || {
            pipeline.status().errors > 1
                && pipeline.status().error.is_some_and(|error| error.contains(&format!("{status} ({code})")))
        });
        server.store().faults.clear();
        until("the recovery", || pipeline.wait_until_caught_up(LONG).is_ok());
        assert_each_once(&server.store().objects, 0..10);
    };
    std::thread::scope(|scope| {
        errors
            .iter()
            .for_each(|(status, codes)| codes.iter().for_each(|code| _ = scope.spawn(|| check(*status, code))));
    });
}

#[test]
fn redirect_is_signed_only_for_the_same_server() {
    let (server, broker) = (Server::start([Fault::Redirect("/moved")]), broker_with(1, 10));
    drain(&broker, server.sink());
    assert_each_once(&server.store().objects, 0..10);
    let uploads = server.store().uploads.clone();
    let signature = |url: &str| url.split_once("X-Amz-Signature=").unwrap().1[..64].to_owned();
    assert!(uploads[1].starts_with("/moved/lake/") && signature(&uploads[0]) != signature(&uploads[1]), "{uploads:?}");

    let other = Server::start([]);
    let server = Server::start([Fault::Redirect(other.endpoint.clone().leak()); 100]);
    let bucket = server.bucket().session_token(Secret::new("PRIVATETOKEN"));
    drain(&broker_with(1, 10), FileSink::s3(bucket).flush_interval(Duration::ZERO));
    assert_each_once(&other.store().objects, 0..10);
    let uploads = other.store().uploads.concat();
    assert!(!uploads.contains("PRIVATE") && !uploads.contains("X-Amz"), "{uploads}");
}

#[test]
fn redirect_that_stores_nothing_fails_with_its_cause() {
    let (private, page) = (Server::start([Fault::Error(403, "AccessDenied"); 100]), Server::start([]));
    page.store().lacks_entity_tags = true;
    for (to, cause) in [
        (private.endpoint.clone(), "without the keys"),
        (page.endpoint.clone(), "without the keys"),
        (page.endpoint.replace("http:", "https:"), "from http to https"),
        (String::new(), "more than 5 times"),
        ("http://[".into(), "an invalid URL"),
    ] {
        let (server, broker) = (Server::start([Fault::Redirect(to.leak()); 1000]), broker_with(1, 1));
        let error = failure(&start(&broker, server.sink()));
        assert!(error.contains(cause) && !error.contains("PRIVATE"), "{error}");
    }
}

#[test]
fn upload_has_the_checksum_of_its_content() {
    let (server, broker) = (Server::start([]), broker_with(1, 1));
    drain(&broker, server.sink());
    // printf '{"id":0}\n' | openssl md5 -binary | base64
    assert_eq!(server.store().checksums, ["9gS/jK1GYlT5DM2emMiQFw=="]);
}

#[test]
fn files_shrink_after_413_and_a_record_that_is_too_large_alone_is_bad() {
    let (server, broker) = (Server::start([]), broker_with(1, 50));
    server.store().bytes_max = Some(100);
    broker
        .topic("orders")
        .open()
        .unwrap()
        .producer()
        .unwrap()
        .produce(Record::new(&format!("{:?}", "x".repeat(200))))
        .unwrap();
    send(&broker, 1, 50..60);
    let sink =
        broker.sink("lake", Start::Earliest, server.sink()).on_bad_record(OnBadRecord::DeadLetter("dead".into()));
    sink.topics(["orders"]).start().unwrap().wait_until_caught_up(LONG).unwrap();
    assert_each_once(&server.store().objects, 0..60);
    assert_eq!(values(&broker, "dead").len(), 1);
}

#[test]
fn object_is_not_replaced_after_a_restore() {
    for (is_write_only, lacks_conditions) in [(false, false), (true, false), (false, true)] {
        let server = Server::start([]);
        (server.store().is_write_only, server.store().lacks_conditions) = (is_write_only, lacks_conditions);
        use_offsets_twice(|| server.sink());
        assert_each_once(&server.store().objects, 0..3);
    }
}

#[test]
fn restore_is_reported_once_whichever_folder_has_the_later_objects() {
    super::restore::assert_found_in_any_folder(|| {
        let server = Server::start([]);
        move || FileSink::s3(server.bucket().prefix("raw/orders"))
    });
}

#[test]
fn listing_goes_on_after_a_failed_or_an_empty_page() {
    super::restore::assert_found_in_any_folder(|| {
        let server = Server::start([]);
        server.store().lists_badly = true;
        move || FileSink::s3(server.bucket())
    });
}

#[test]
fn start_does_not_list_old_folders() {
    let (server, directory) = (Server::start([]), tempfile::tempdir().unwrap());
    let run = || {
        let broker = Broker::open(directory.path()).unwrap();
        broker.topic("orders").open_or_create().unwrap().producer().unwrap().produce(Record::new("{}")).unwrap();
        drain(&broker, server.sink().date_folders(DateFolders::Hour));
        broker.close(LONG).unwrap();
    };
    run();
    let old = (0..1000).map(|hour| format!("/lake/orders/dt%3D1999-{hour:04}/hr%3D00/0-0-0-0-0.jsonl"));
    server.store().objects.extend(old.map(|name| (name, String::new())));
    run();
    let store = server.store();
    assert!((1..=3).contains(&store.listings), "{} requests", store.listings);
    assert_eq!(store.uploads.len(), 2, "records that are not late need no further object");
}
