//! The metrics and health listener. These tests guard against empty scrapes, and against an untrusted client that
//! blocks the broker through this listener.

use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::{Broker, Record};

use crate::client::{Client, METADATA, frame};
use crate::support::{open_on, simulated_fs, small_topic};

/// Sends `bytes` and returns everything received until the connection closes.
pub(crate) fn ask(address: SocketAddr, bytes: &[u8]) -> String {
    let mut client = Client::connect(address);
    client.0.write_all(bytes).expect("write the request");
    String::from_utf8(client.until_closed()).expect("text")
}

fn get(address: SocketAddr, path: &str) -> String {
    get_from("localhost", address, path)
}

fn get_from(host: &str, address: SocketAddr, path: &str) -> String {
    ask(address, format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: Prometheus/3\r\n\r\n").as_bytes())
}

#[test]
fn metrics_endpoint_reports_topics_and_kafka_listener() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("orders").create().expect("a topic");
    topic.producer().expect("a producer").send_batch(&vec![Record::new("v"); 3]).expect("sent");
    let (port, monitoring) = (
        broker.listen("127.0.0.1:0").expect("a port"),
        broker.serve_metrics("127.0.0.1:0").expect("a metrics listener"),
    );
    Client::connect(port.addr()).check_served();

    let answer = get(monitoring.addr(), "/metrics?name=x");
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n"));
    assert!(answer.contains("\nkafka_server_brokertopicmetrics_messagesin_total{topic=\"orders\"} 3\n"), "{answer}");
    let requests = format!("\nkafka_network_requestmetrics_requests_total{{listener=\"{}\"}} 1\n", port.addr());
    assert!(answer.contains(&requests), "{answer}");
    drop(port);
    assert!(!get(monitoring.addr(), "/metrics").contains("kafka_network_requestmetrics_requests_total"));
}

#[test]
fn failed_partition_affects_readiness_but_not_liveness() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let port = broker.serve_metrics("127.0.0.1:0").expect("a port");
    assert!(get(port.addr(), "/ready").ends_with("\r\n\r\nready\n"));
    let topic = small_topic(&broker, "t");
    let mut producer = topic.producer().expect("a producer");
    producer.produce(Record::new("v")).expect("sent");
    fs.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData));
    producer.produce(Record::new("v")).expect_err("the fsync fails");
    let answer = get(port.addr(), "/ready");
    assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("\nt-0 rejects writes"), "{answer}");
    assert!(get(port.addr(), "/health").starts_with("HTTP/1.1 200 "));
}

#[test]
fn bad_http_requests_are_rejected_without_blocking_others() {
    let broker = Broker::in_memory().expect("a broker");
    let port = broker.serve_metrics("127.0.0.1:0").expect("a port");
    let hasty = broker.port().frame_timeout(Duration::from_millis(1)).serve_metrics("127.0.0.1:0").expect("a port");
    assert!(get(port.addr(), "/../etc/passwd").starts_with("HTTP/1.1 404 "));
    assert!(ask(port.addr(), b"POST /metrics HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 405 "));
    assert!(ask(port.addr(), &frame(METADATA, 1, 5, &[0; 4])).starts_with("HTTP/1.1 400 "));
    assert_eq!(ask(hasty.addr(), b""), "", "a client that sends nothing");
    assert_eq!(ask(hasty.addr(), b"GET / HTTP/1.1\r\n"), "", "an incomplete request");
    let idle = Client::connect(port.addr());
    assert!(get(port.addr(), "/").starts_with("HTTP/1.1 200 "));
    drop(broker);
    assert_eq!(idle.until_closed(), b"");
}

/// Prevents DNS rebinding, in which a web page points its own host name at loopback to read the metrics through a
/// browser.
#[test]
fn loopback_metrics_listener_rejects_unknown_host_header() {
    let broker = Broker::in_memory().expect("a broker");
    let port = broker.serve_metrics("127.0.0.1:0").expect("a port");
    let local = port.addr();
    let named = broker.port().advertised("metrics.example", 80).serve_metrics("127.0.0.1:0").expect("a port");
    let open = broker.port().allow_insecure().serve_metrics("0.0.0.0:0").expect("a port");
    let open_here = SocketAddr::from(([127, 0, 0, 1], open.addr().port()));
    for path in ["/metrics", "/health", "/ready", "/"] {
        assert!(get_from("evil.example:9644", local, path).starts_with("HTTP/1.1 421 "), "{path}");
    }
    assert!(get_from(&local.to_string(), local, "/metrics").starts_with("HTTP/1.1 200 "));
    assert!(get_from("metrics.example", named.addr(), "/metrics").starts_with("HTTP/1.1 200 "));
    assert!(
        get_from("broker.internal", open_here, "/metrics").starts_with("HTTP/1.1 200 "),
        "a non-loopback listener must accept any host name"
    );
}
