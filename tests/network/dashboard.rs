//! Tests of the web UI's HTTP API. The main risks are a blank page, another site reading records through a user's
//! browser, and a single request that reads the whole disk.

use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use headwater::{
    Acl, Broker, ClusterConfig, Operation, Principal, Quota, QuotaEntity, Record, Resource, Sasl, Start, Timestamp,
    TopicName,
};
use serde_json::{Value, json};

use crate::client::{API_VERSIONS, Client, PRODUCE, RECORD, batch, frame_of, produce_v3};
use crate::observe::ask;
use crate::support::wait_until;

/// A name that would run a script if the browser treated it as HTML.
const HOSTILE: &str = "<script>alert(1)</script>\"'&";

/// Starts a broker and its web UI. The topic `orders` has two partitions, with 100 records in the first.
fn broker_with_ui() -> (Broker, headwater::MetricsListener) {
    let broker = Broker::in_memory().expect("a broker");
    let orders = broker.topic("orders").partitions(2).create().expect("a topic");
    let values: Vec<String> = (0..100).map(|number| format!("{{\"n\":{number}}}")).collect();
    let record = |(at, value)| Record::new(value).key("k").partition(0).timestamp(Timestamp(at * 1000));
    orders
        .producer()
        .expect("a producer")
        .send_batch(&(0_i64..).zip(&values).map(record).collect::<Vec<_>>())
        .expect("sent");
    let page = broker.dashboard("127.0.0.1:0").expect("a port");
    (broker, page)
}

fn get(address: SocketAddr, path: &str) -> String {
    ask(address, format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nSec-Fetch-Site: same-origin\r\n\r\n").as_bytes())
}

/// Requests `/api/{path}` and returns the status code and the body.
pub(crate) fn api_response(address: SocketAddr, path: &str) -> (u16, Value) {
    let answer = get(address, &format!("/api/{path}"));
    let (head, body) = answer.split_once("\r\n\r\n").expect("an answer");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    (status, serde_json::from_str(body).unwrap_or_else(|_| body.into()))
}

pub(crate) fn api_ok(address: SocketAddr, path: &str) -> Value {
    let (status, answer) = api_response(address, path);
    assert_eq!(status, 200, "{path}: {answer}");
    answer
}

fn offsets(records: &Value) -> (u64, u64, usize) {
    let all = records["records"].as_array().expect("records");
    let offset = |record: Option<&Value>| record.map_or(0, |record| record["offset"].as_u64().expect("a number"));
    (offset(all.first()), offset(all.last()), all.len())
}

#[test]
fn page_and_assets_are_served_with_security_headers() {
    let (_broker, port) = broker_with_ui();
    let page = get(port.addr(), "/");
    assert!(page.starts_with("HTTP/1.1 200 OK\r\nContent-Type: text/html"), "{page}");
    for header in ["default-src 'none'; script-src 'self'", "no-store", "nosniff", "X-Frame-Options: DENY"] {
        assert!(page.contains(header), "{header}");
    }
    // Every script, stylesheet and import that the page references must be served by this listener.
    let named = |text: &str, before: &str| -> Vec<String> {
        text.split(before).skip(1).filter_map(|rest| Some(rest.split_once('"')?.0.into())).collect()
    };
    let files = [named(&page, "src=\""), named(&page, "<link rel=\"stylesheet\" href=\"")].concat();
    assert!(files.len() >= 2, "{files:?}");
    for file in files {
        let text = get(port.addr(), &format!("/{file}"));
        assert!(text.starts_with("HTTP/1.1 200 OK\r\n") && text.contains("\r\nCache-Control: no-store\r\n"), "{file}");
        for import in named(&text, "from \"./") {
            assert!(get(port.addr(), &format!("/{import}")).starts_with("HTTP/1.1 200 OK\r\n"), "{import}");
        }
    }
}

#[test]
fn api_reports_overview_topics_and_groups_with_paging() {
    let (broker, port) = broker_with_ui();
    for name in ["a", "b", "c"] {
        broker.topic(name).create().expect("a topic");
    }
    let billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).group_instance_id("till-1");
    let mut billing = billing.max_poll_records(30).build().unwrap();
    billing.poll(Duration::ZERO).unwrap().expect("records").commit().unwrap();

    let all = api_ok(port.addr(), "overview");
    assert_eq!((&all["topics"], &all["size"]["records"], &all["lag"]), (&json!(4), &json!(100), &json!(70)));
    let topics = api_ok(port.addr(), "topics?sort=records&limit=2");
    assert_eq!((&topics["matching"], topics["topics"].as_array().unwrap().len()), (&json!(4), 2));
    assert_eq!(topics["topics"][0]["name"], "orders");
    assert_eq!(api_ok(port.addr(), "topics?filter=ORD")["matching"], 1);
    assert_eq!(api_ok(port.addr(), "topics?skip=3")["topics"].as_array().unwrap().len(), 1);
    let topic = api_ok(port.addr(), "topic?name=orders");
    assert_eq!((&topic["partitions"][0]["end"], &topic["groups"][0]["lag"]), (&json!(100), &json!(70)));
    assert_eq!(topic["settings"]["cleanup.policy"], "delete");

    let group = &api_ok(port.addr(), "groups?filter=BILL")["groups"][0];
    assert_eq!((&group["name"], &group["lag"]), (&json!("billing"), &json!(70)));
    let group = api_ok(port.addr(), "group?name=billing");
    assert_eq!((&group["partitions"][0]["offset"], &group["member_count"]), (&json!(30), &json!(1)));
    assert_eq!(group["partitions"][0]["member"], group["members"][0]["id"]);
    assert_eq!(group["members"][0]["instance"], "till-1");
}

#[test]
fn overview_reports_client_ids_and_cluster_nodes() {
    let seed =
        TcpListener::bind("127.0.0.1:0").expect("a port").local_addr().expect("the listener is bound").to_string();
    let cluster = ClusterConfig::new("a", &seed).seeds([&seed]).bootstrap_expect(1).insecure();
    let broker = Broker::builder().in_memory().cluster(cluster).open().expect("a node");
    broker.topic("orders").create().expect("a topic");
    let (page, port) = (broker.dashboard("127.0.0.1:0").expect("one"), broker.listen("127.0.0.1:0").expect("a port"));
    let mut client = Client::connect(port.addr());
    client.0.write_all(&frame_of(HOSTILE, API_VERSIONS, 0, 1, &[])).expect("send the request");
    client.receive();

    let all = api_ok(page.addr(), "overview");
    assert_eq!((&all["clients"][0]["client_id"], &all["client_count"]), (&json!(HOSTILE), &json!(1)));
    assert_eq!(all["clients"][0]["principal"], "User:ANONYMOUS");
    // Each shard elects its leader separately.
    wait_until("the node leads all shards", || {
        let cluster = api_ok(page.addr(), "overview")["cluster"].take();
        let leads = |shard: &Value| shard["leader"].is_u64() && shard["leader"] == cluster["node"];
        cluster["members"][0]["name"] == "a" && cluster["shards"].as_array().expect("shards").iter().all(leads)
    });
    assert_eq!(api_ok(page.addr(), "topic?name=orders")["partitions"][0]["leader"], "a");
    drop(client);
    wait_until("the client is no longer listed", || api_ok(page.addr(), "overview")["client_count"] == 0);
}

#[test]
fn responses_stay_small_with_many_topics_and_groups() {
    let broker = Broker::in_memory().expect("a broker");
    for number in 0..300 {
        broker.topic(&format!("topic-{number}")).segment_bytes(64 << 10).create().expect("a topic");
    }
    for number in 0..1000 {
        let topic = format!("topic-{}", number % 300);
        broker.group(&format!("group-{number}")).reset(Start::Earliest, [&topic]).expect("set");
    }
    let page = broker.dashboard("127.0.0.1:0").expect("a port");
    for question in ["overview", "topics", "groups", "topic?name=topic-7", "group?name=group-7"] {
        let length = get(page.addr(), &format!("/api/{question}")).len();
        assert!(length < 64 << 10, "{question}: {length} bytes");
    }
    assert_eq!(api_ok(page.addr(), "groups?filter=-99&sort=name")["matching"], 11);
}

#[test]
fn topic_list_opens_topics_after_restart() {
    let dir = crate::support::directory();
    let broker = Broker::open(dir.path()).expect("a broker");
    broker.topic("orders").create().expect("a topic").producer().expect("one").produce(Record::new("v")).expect("sent");
    crate::support::close(broker);
    let broker = Broker::open(dir.path()).expect("a broker");
    let port = broker.dashboard("127.0.0.1:0").expect("a port");
    assert_eq!(api_ok(port.addr(), "topics")["topics"][0]["size"]["records"], 1);
}

#[test]
fn records_can_be_paged_by_offset_and_time() {
    let (_broker, port) = broker_with_ui();
    let browse = |question: &str| offsets(&api_ok(port.addr(), &format!("records?topic=orders&limit=10{question}")));
    assert_eq!(browse(""), (90, 99, 10), "the newest");
    assert_eq!(browse("&before=90"), (80, 89, 10));
    assert_eq!(browse("&before=3"), (0, 2, 3));
    assert_eq!(browse("&from=3"), (3, 12, 10));
    assert_eq!(browse("&time=41500"), (42, 51, 10));
    assert_eq!(browse("&from=1000"), (0, 0, 0), "past the log end offset");
    assert_eq!(browse("&partition=1"), (0, 0, 0));

    let records = api_ok(port.addr(), "records?topic=orders&from=7&limit=2");
    assert_eq!((&records["from"], &records["to"], &records["end"]), (&json!(7), &json!(9), &json!(100)));
    assert_eq!(records["records"][0]["value"], json!({ "len": 7, "base64": "eyJuIjo3fQ==" }));
}

#[test]
fn large_record_is_truncated_in_list_but_downloadable() {
    let (broker, port) = broker_with_ui();
    let large = vec![b'x'; 300_000];
    let record = Record::new(&large).key(HOSTILE).header(HOSTILE, HOSTILE).partition(1);
    broker.topic("orders").open().unwrap().producer().unwrap().produce(record).unwrap();
    let text = |part: &Value| part["base64"].as_str().expect("text").len();
    let listed = &api_ok(port.addr(), "records?topic=orders&partition=1")["records"][0];
    assert_eq!((&listed["value"]["len"], text(&listed["value"])), (&json!(300_000), 1368));
    let whole = api_ok(port.addr(), "record?topic=orders&partition=1&offset=0");
    assert_eq!(text(&whole["value"]), 400_000);
    assert_eq!(whole["headers"][0]["name"]["len"], HOSTILE.len());
    let file = get(port.addr(), "/api/value?topic=orders&partition=1&offset=0");
    assert!(file.contains("\r\nContent-Disposition: attachment\r\n"));
    assert_eq!(file.split_once("\r\n\r\n").unwrap().1.len(), 300_000);
}

#[test]
fn paging_backwards_respects_the_read_limit() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    let value = vec![b'x'; 700 << 10];
    for _ in 0..60 {
        producer.produce(Record::new(&value)).expect("sent");
    }
    let port = broker.dashboard("127.0.0.1:0").expect("a port");
    let (first, last, count) = offsets(&api_ok(port.addr(), "records?topic=t&limit=50"));
    assert!(last == 59 && count > 1 && first + count as u64 == 60, "{count} records from {first} to {last}");
    let read: u64 = topic.metrics().iter().map(|partition| partition.bytes_read).sum();
    assert!(read < 17 << 20, "{read} bytes were read");
}

#[test]
fn paging_backwards_crosses_compaction_gaps() {
    let broker = Broker::in_memory().expect("a broker");
    let builder = broker.topic("t").segment_bytes(64 << 10).cleanup_policy(headwater::CleanupPolicy::Compact);
    let topic = builder.create().expect("a topic");
    topic.alter(|config| config.min_dirty_percent = 1).expect("altered");
    let mut producer = topic.producer().expect("a producer");
    let keys: Vec<String> = (0..50).map(|number| format!("a{number}")).collect();
    producer.send_batch(&keys.iter().map(|key| Record::new("once").key(key)).collect::<Vec<_>>()).expect("sent");
    let record = Record::new("again and again").key("b");
    for _ in 0..20 {
        producer.send_batch(&vec![record.clone(); 500]).expect("sent");
    }
    broker.housekeep().expect("run housekeeping");
    let port = broker.dashboard("127.0.0.1:0").expect("a port");
    wait_until("the topic is compacted", || {
        broker.housekeep().expect("run housekeeping");
        let first = api_ok(port.addr(), "records?topic=t&from=50&limit=1");
        first["records"][0]["offset"].as_u64().is_some_and(|offset| offset > 1000)
    });
    let found = offsets(&api_ok(port.addr(), "records?topic=t&before=2000&limit=5"));
    assert_eq!(found, (45, 49, 5), "the last ones before the gap");
    assert_eq!(walk(port.addr(), "topic=t&text=once&limit=7", false).0, Vec::from_iter((0..50).map(|at| (0, at))));
}

/// Returns the partition and offset of each record in a page of `/api/browse`.
fn places(page: &Value) -> Vec<(u64, u64)> {
    let number = |value: &Value| value.as_u64().expect("a number");
    let records = page["records"].as_array().expect("records");
    records.iter().map(|record| (number(&record["partition"]), number(&record["offset"]))).collect()
}

/// Follows the cursors from one end of a topic to the other. Returns the records, oldest first, and all responses.
fn walk(address: SocketAddr, query: &str, is_forward: bool) -> (Vec<(u64, u64)>, Vec<Value>) {
    let (rest, cursor, next) = if is_forward { ("newer", "to", "newer_than") } else { ("older", "from", "older_than") };
    let mut pages = vec![api_ok(address, &format!("browse?{query}{}", if is_forward { "&from=0" } else { "" }))];
    while let Some(last) = pages.last().filter(|page| page[rest] != 0) {
        assert_ne!(last["covered"], 0, "the request made no progress: {last}");
        pages.push(api_ok(address, &format!("browse?{query}&{next}={}", last[cursor].as_str().expect("a cursor"))));
    }
    if !is_forward {
        pages.reverse();
    }
    (pages.iter().flat_map(places).collect(), pages)
}

/// Starts a web UI with the topic `t`, in which record `n` has the timestamp `time(n)`. Partition 3 stays empty. Also
/// returns each record's partition and offset.
fn spread_records(time: impl Fn(i64) -> i64) -> (Broker, headwater::MetricsListener, Vec<(u64, u64)>) {
    let broker = Broker::in_memory().expect("a broker");
    let mut producer = broker.topic("t").partitions(4).create().expect("a topic").producer().expect("a producer");
    let (mut sent, mut ends) = (Vec::new(), [0; 3]);
    for n in 0..120 {
        let partition = if n < 40 { 2 } else { n * n % 7 % 3 };
        let key = format!("k{}", n % 10);
        let record = Record::new("v").key(&key).partition(partition as u32).timestamp(Timestamp(time(n)));
        producer.produce(record).expect("sent");
        sent.push((partition as u64, ends[partition as usize]));
        ends[partition as usize] += 1;
    }
    let port = broker.dashboard("127.0.0.1:0").expect("a port");
    (broker, port, sent)
}

#[test]
fn browsing_and_searching_merge_partitions_by_time() {
    let (broker, port, sent) = spread_records(|n| n * 1000);
    for is_forward in [true, false] {
        assert_eq!(walk(port.addr(), "topic=t&limit=7", is_forward).0, sent);
        let with_key: Vec<_> = sent.iter().copied().skip(3).step_by(10).collect();
        assert_eq!(walk(port.addr(), "topic=t&limit=5&key=k3", is_forward).0, with_key);
    }
    let page = api_ok(port.addr(), "browse?topic=t&time=59500&limit=10");
    assert_eq!(places(&page), sent[60..70]);
    assert_eq!([&page["older"], &page["covered"], &page["newer"]], [60, 10, 50]);
    let before = format!("browse?topic=t&limit=10&older_than={}", page["from"].as_str().unwrap());
    assert_eq!(places(&api_ok(port.addr(), &before)), sent[50..60]);

    let end = api_ok(port.addr(), "browse?topic=t")["to"].take();
    let topic = broker.topic("t").open().unwrap();
    topic.alter(|config| config.partitions = 5).unwrap();
    let topic = broker.topic("t").open().unwrap();
    topic.producer().unwrap().produce(Record::new("v").partition(4)).unwrap();
    let added = api_ok(port.addr(), &format!("browse?topic=t&newer_than={}", end.as_str().unwrap()));
    assert_eq!(places(&added), [(4, 0)], "a cursor outlives the addition of a partition");
}

#[test]
fn paging_shows_each_record_once_with_equal_or_unordered_timestamps() {
    for modulus in [1, 13] {
        let (_broker, port, mut sent) = spread_records(|n| n * 37 % modulus);
        sent.sort_unstable();
        for is_forward in [true, false] {
            let mut seen = walk(port.addr(), "topic=t&limit=7", is_forward).0;
            seen.sort_by_key(|(partition, _)| *partition);
            assert_eq!(seen, sent);
        }
    }
}

#[test]
fn search_finds_keys_text_and_bytes() {
    let broker = Broker::in_memory().expect("a broker");
    let records = [
        Record::new("Grüße aus MÜNCHEN").key("ab"),
        Record::new(b"\xff\x00M\xc3\xbcnchen\xfe").key(b"\x00\xff"),
        Record::new("x").key("abc").header("City", "münchen"),
        Record::new("a.c"),
    ];
    broker.topic("t").create().unwrap().producer().unwrap().send_batch(&records).unwrap();
    let listener = broker.listen("127.0.0.1:0").unwrap();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(RECORD).unwrap();
    let mut client = Client::connect(listener.addr());
    client.send(PRODUCE, 3, 1, &produce_v3("t", -1, &batch(&gzip.finish().unwrap(), 1)));
    client.receive();

    let port = broker.dashboard("127.0.0.1:0").unwrap();
    for (search, expected) in [
        ("key=ab", &[0][..]),
        ("key=AB", &[]),
        ("text=AB", &[0, 2]),
        ("text=m%C3%9Cnchen", &[0, 1, 2]),
        ("text=m%C3%BCnchen&key=abc", &[2]),
        ("text=city", &[2]),
        ("text=a.c", &[3]),
        ("key=00+FF&hex=1", &[1]),
        ("text=6efe&hex=1", &[1]),
        ("text=HI", &[4]),
    ] {
        let found = walk(port.addr(), &format!("topic=t&{search}"), false).0;
        assert_eq!(Vec::from_iter(found.iter().map(|(_, offset)| *offset)), expected, "{search}");
    }
}

#[test]
fn search_of_a_large_topic_takes_several_bounded_requests() {
    let broker = Broker::in_memory().expect("a broker");
    let mut producer = broker.topic("t").partitions(2).create().unwrap().producer().unwrap();
    let value = vec![b'x'; 100 << 10];
    for n in 0..200 {
        let key = if n == 0 || n == 199 { "rare" } else { "common" };
        producer.produce(Record::new(&value).key(key).partition(n % 2).timestamp(Timestamp(n.into()))).unwrap();
    }
    let port = broker.dashboard("127.0.0.1:0").unwrap();
    for is_forward in [true, false] {
        let (found, pages) = walk(port.addr(), "topic=t&key=rare", is_forward);
        assert_eq!(found, [(0, 0), (1, 99)]);
        assert!(pages.iter().all(|page| page["bytes_read"].as_u64().unwrap() < 16 << 20));
        assert_eq!(pages.iter().map(|page| page["covered"].as_u64().unwrap()).sum::<u64>(), 200);
    }
}

#[test]
fn invalid_requests_get_status_and_explanation() {
    let (_broker, port) = broker_with_ui();
    for (question, status, words) in [
        ("topics?limit=many", 400, "a whole number"),
        ("topics?limit=0", 400, "1 to 200"),
        ("topics?limit=201", 400, "1 to 200"),
        ("topics?skip=-1", 400, "a whole number"),
        ("topics?sort=colour", 400, "columns"),
        ("groups?sort=colour", 400, "columns"),
        ("topic", 400, "name = (missing)"),
        ("topic?name=%FF%00", 400, "name"),
        ("topic?name=../../etc/passwd", 400, "ASCII"),
        ("topic?name=ordres", 404, "ordres"),
        ("topic?name=__consumer_offsets", 404, "__consumer_offsets"),
        ("group?name=nobody", 404, "nobody"),
        ("records", 400, "topic = (missing)"),
        ("records?topic=orders&partition=2", 404, "partition"),
        ("records?topic=orders&partition=99999999999", 400, "a whole number"),
        ("records?topic=orders&from=18446744073709551616", 400, "a whole number"),
        ("records?topic=__acls", 400, "__acls"),
        ("browse?topic=__acls", 400, "__acls"),
        ("browse?topic=orders&partition=1-2", 404, "partition"),
        ("browse?topic=orders&partition=0-1024", 400, "at most 1024 partitions"),
        ("browse?topic=orders&older_than=nonsense", 400, "a cursor"),
        ("browse?topic=orders&newer_than=AP______D_8", 400, "a cursor"),
        ("browse?topic=orders&text=abc&hex=1", 400, "hexadecimal"),
        ("record?topic=orders", 400, "offset"),
        ("record?topic=orders&offset=100", 404, "100"),
        ("value?topic=orders&offset=18446744073709551615", 404, "out of range"),
        ("nothing", 404, "no such page"),
    ] {
        let (its, refusal) = api_response(port.addr(), question);
        let refusal = refusal["error"].as_str().or(refusal.as_str()).expect("an error message").to_owned();
        assert_eq!(its, status, "{question}: {refusal}");
        assert!(refusal.contains(words), "{question}: {refusal}");
    }
    assert!(ask(port.addr(), b"DELETE /api/topic?name=orders HTTP/1.1\r\nHost: localhost\r\n\r\n").contains(" 405 "));
    api_ok(port.addr(), "topic?name=orders");
}

#[test]
fn cross_site_and_rebound_requests_are_rejected() {
    let (broker, port) = broker_with_ui();
    let status = |head: &str| {
        let answer = ask(port.addr(), format!("GET /api/records?topic=orders HTTP/1.1\r\n{head}\r\n\r\n").as_bytes());
        answer[9..12].to_owned()
    };
    assert_eq!(status("Host: localhost:8080"), "200");
    assert_eq!(status("Host: rebound.example:8080\r\nSec-Fetch-Site: same-origin"), "421");
    assert_eq!(status("Host: localhost\r\nSec-Fetch-Site: cross-site"), "403");
    assert_eq!(status("Host: localhost\r\nOrigin: https://evil.example"), "403");
    assert_eq!(status("Accept: */*"), "400");
    assert_eq!(broker.dashboard("0.0.0.0:0").unwrap_err().kind(), "invalid_config");
}

#[test]
fn api_enforces_acls_and_quotas() {
    let (broker, port) = broker_with_ui();
    let anonymous = Principal::anonymous();
    broker.acls().add([Acl::allow(anonymous.clone(), Operation::Describe, Resource::topic("orders"))]).unwrap();
    assert_eq!(api_response(port.addr(), "overview").0, 403);
    broker.acls().add([Acl::allow(anonymous.clone(), Operation::Describe, Resource::CLUSTER)]).unwrap();
    api_ok(port.addr(), "topic?name=orders");
    let (status, refusal) = api_response(port.addr(), "records?topic=orders");
    assert_eq!((status, &refusal["kind"]), (403, &json!("denied")), "{refusal}");
    assert_eq!(api_response(port.addr(), "browse?topic=orders&text=n").0, 403);
    broker.acls().add([Acl::allow(anonymous, Operation::Read, Resource::topic("orders"))]).unwrap();
    api_ok(port.addr(), "records?topic=orders");
    let none = Quota { fetch_bytes: Some(0), ..Quota::default() };
    broker.quotas().set(QuotaEntity::Topic(Some(TopicName::new("orders").unwrap())), none).unwrap();
    assert_eq!(api_response(port.addr(), "records?topic=orders").0, 429);
    assert_eq!(api_response(port.addr(), "browse?topic=orders&text=n").0, 429);
}

#[test]
fn api_shows_nothing_that_the_acls_hide() -> anyhow::Result<()> {
    let (broker, page) = broker_with_ui();
    let mut producer = broker.topic("secret-topic").create()?.producer()?;
    producer.produce(Record::new("v"))?;
    let consumer = |group| broker.consumer(group, Start::Earliest).topics(["orders", "secret-topic"]).build();
    let mut consumers = [consumer("billing")?, consumer("secret-group")?];
    for consumer in &mut consumers {
        consumer.poll(Duration::ZERO)?.expect("records").commit()?;
    }
    producer.produce(Record::new("v"))?;
    let _queues = [
        broker.queue("secret-queue").topic("orders").build()?,
        broker.queue("mailers").topic("orders").dead_letter("secret-dead").build()?,
    ];
    let _memory = broker.memory_topic::<u8>("secret-memory").create()?;
    broker.users().add("secret-user", "open sesame")?;
    let port = broker.port().sasl(Sasl::scram().and_plain()).allow_insecure().listen("127.0.0.1:0")?;
    let mut client = Client::connect(port.addr());
    assert_eq!(client.log_in("secret-user", "open sesame"), 0);
    broker.topic("secret-deleted").create()?.producer()?.produce(Record::new("v"))?;
    let mut reader = broker.consumer("secret-reader", Start::Earliest).topics(["secret-deleted"]).build()?;
    reader.poll(Duration::ZERO)?.expect("a record").commit()?;
    drop(reader);
    broker.delete_topic("secret-deleted")?;
    broker.housekeep()?;
    let overview = || api_ok(page.addr(), "overview");
    wait_until("an alert", || overview()["alerts"].to_string().contains("secret"));

    let allow = |resource| Acl::allow(Principal::anonymous(), Operation::Describe, resource);
    let visible =
        [Resource::CLUSTER, Resource::topic("orders"), Resource::group("billing"), Resource::group("mailers")];
    broker.acls().add(visible.map(allow))?;
    let lists = ["overview", "health", "topics?own=1", "groups", "queues"];
    for path in lists.into_iter().chain(["topic?name=orders", "group?name=billing", "queue?name=mailers"]) {
        let answer = api_ok(page.addr(), path).to_string();
        assert!(!answer.contains("secret") && !answer.contains("retention"), "{path}: {answer}");
    }
    let all = overview();
    assert_eq!([&all["topics"], &all["size"]["records"], &all["client_count"]], [&json!(1), &json!(100), &json!(0)]);
    assert_eq!(api_ok(page.addr(), "group?name=billing")["lag"], 0);
    for path in ["group?name=secret-group", "topic?name=__users"] {
        assert_eq!(api_response(page.addr(), path).0, 404, "{path}");
    }
    // The same holds for a plugin.
    let plugin = broker.as_principal(Principal::anonymous())?;
    assert!(!plugin.snapshot()?.to_prometheus().contains("secret"));
    assert_eq!(plugin.alerts().err().map(|error| error.kind()), Some("denied"));

    broker.acls().add([Resource::topic("*"), Resource::group("*")].map(allow))?;
    let all = overview();
    assert!(["alerts", "clients", "queues", "memory_topics"].iter().all(|it| all[it].to_string().contains("secret")));
    Ok(())
}

#[test]
fn dropping_broker_closes_ui_and_releases_directory() {
    let dir = crate::support::directory();
    let broker = Broker::open(dir.path()).expect("a broker");
    let port = broker.dashboard("127.0.0.1:0").expect("a port");
    let idle = Client::connect(port.addr());
    api_ok(port.addr(), "overview");
    drop(broker);
    assert_eq!(idle.until_closed(), b"");
    Broker::open(dir.path()).expect("the directory lock was released");
}
