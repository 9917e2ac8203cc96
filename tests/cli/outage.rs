//! What the lists, the descriptions and the web UI show while nodes of a cluster are down.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use headwater::{Broker, ClusterConfig, JobFilter, JobState, Listener, MetricsListener, Record};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::ports::addresses;
use crate::support::{directory, run};
use crate::waiting::until;

/// The directories and addresses of the nodes `n0`, `n1` and `n2`.
struct ThreeNodes {
    dir: TempDir,
    peers: Vec<String>,
}

impl ThreeNodes {
    fn new() -> Self {
        Self { dir: directory(), peers: addresses(3) }
    }

    fn open(&self, at: usize) -> Broker {
        let cluster = ClusterConfig::new(format!("n{at}"), &self.peers[at]).seeds(&self.peers).shards(2).insecure();
        let cluster = cluster.bootstrap_expect(3).request_timeout(Duration::from_secs(15));
        Broker::builder()
            .data_dir(self.dir.path().join(at.to_string()))
            .cluster(cluster)
            .open()
            .expect("the node opens")
    }
}

/// The listener and the web UI of a node.
struct Operator {
    port: Listener,
    page: MetricsListener,
}

impl Operator {
    fn at(node: &Broker) -> Self {
        Self {
            port: node.listen("127.0.0.1:0").expect("it listens"),
            page: node.dashboard("127.0.0.1:0").expect("it listens"),
        }
    }

    /// Runs a command with `--json`, and returns its exit code, its rows and stderr.
    fn run(&self, line: &str) -> (i32, Vec<Value>, String) {
        let line = format!("{line} --json --broker {}", self.port.addr());
        let (code, out, errors) = run(&Vec::from_iter(line.split(' ')));
        (code, out.lines().map(|row| serde_json::from_str(row).expect("JSON")).collect(), errors)
    }

    fn first_row(&self, line: &str) -> Value {
        self.run(line).1.into_iter().next().unwrap_or_default()
    }

    fn api(&self, path: &str) -> Value {
        let mut stream = TcpStream::connect(self.page.addr()).expect("the web UI listens");
        write!(stream, "GET /api/{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        serde_json::from_str(response.split_once("\r\n\r\n").expect("a JSON body").1).expect("a JSON body")
    }

    fn wait_until_healthy(&self) {
        until("every shard has three voters", || {
            let shards = self.run("cluster shards").1;
            !shards.is_empty()
                && shards.iter().all(|shard| shard["voters"].as_array().expect("a list of voters").len() == 3)
        });
        until("the cluster is healthy", || self.run("cluster health").0 == 0);
    }

    fn wait_until_stale(&self) {
        until("the node has no quorum", || self.first_row("cluster status")["stale"].is_string());
    }
}

fn send_job(node: &Broker) {
    node.topic("mails")
        .create()
        .expect("the job is sent")
        .producer()
        .expect("the job is sent")
        .produce(Record::new("ann"))
        .expect("the job is sent");
}

#[test]
fn node_without_quorum_shows_what_it_knows_as_stale() {
    let three = ThreeNodes::new();
    let [survivor, owner, third] = [0, 1, 2].map(|at| three.open(at));
    let operator = Operator::at(&survivor);
    operator.wait_until_healthy();
    send_job(&owner);
    drop(owner.queue("mailers").topic("mails").build().unwrap());
    until("the survivor has the job", || operator.api("topic?name=mails")["size"]["records"] == 1);
    let current = || operator.first_row("queues list");
    until("the survivor has the queue", || current()["lag"] == 1 && current().get("stale").is_none());
    drop((owner, third));

    let check = |operator: &Operator| {
        operator.wait_until_stale();
        let queue = operator.first_row("queues describe mailers");
        assert!(queue["stale"].is_string() && queue["running"].is_null() && queue["open"].is_null(), "{queue}");
        assert!(queue["waiting"].is_null() && queue["lag"] != 0, "{queue}");
        assert!(operator.first_row("queues list")["stale"].is_string());
        // The node may lead the topic's shard for a little longer than the one with the metadata.
        until("the size of the topic is unknown", || operator.run("topics list").0 != 0);
        let (code, topics, errors) = operator.run("topics list");
        assert!(code == 6 && errors.contains("may be stale"), "{code}: {errors}");
        assert!(topics[0]["records"].is_null() && topics[0]["stale"].is_string(), "{topics:?}");
        for line in ["groups list", "queues describe other", "queues peek mailers --state dead"] {
            let (code, _, errors) = operator.run(line);
            assert!(code == 6 && !errors.contains("gave up after"), "{line}: {code}: {errors}");
        }
        assert_eq!(operator.api("health")["is_stale"], true);
        assert_eq!(operator.api("overview")["are_groups_known"], false);
        assert_eq!(operator.api("queues")["queues"][0]["name"], "mailers");
    };
    check(&operator);
    drop((operator, survivor));
    let restarted = three.open(0);
    check(&Operator::at(&restarted));
}

#[test]
fn node_without_quorum_does_not_say_that_there_is_no_queue() {
    let three = ThreeNodes::new();
    let [survivor, second, third] = [0, 1, 2].map(|at| three.open(at));
    let operator = Operator::at(&survivor);
    operator.wait_until_healthy();
    assert_eq!(operator.run("queues list").0, 0);
    drop((second, third));
    let (code, _, errors) = operator.run("queues list");
    assert_eq!(code, 6, "{errors}");
    assert_eq!(operator.api("queues")["kind"], "timeout");
}

#[test]
fn peek_without_quorum_does_not_say_that_there_is_no_job() {
    let three = ThreeNodes::new();
    let [owner, second, third] = [0, 1, 2].map(|at| three.open(at));
    Operator::at(&owner).wait_until_healthy();
    send_job(&owner);
    let queue = owner.queue("mailers").topic("mails").build().unwrap();
    let count = |state| queue.peek(JobFilter::new(state)).map(|jobs| jobs.len()).map_err(|error| error.kind());
    assert_eq!([JobState::Ready, JobState::Waiting].map(count), [Ok(1), Ok(0)]);
    drop((second, third));
    assert_eq!(count(JobState::Waiting), Err("timeout"));
}

#[test]
fn description_and_page_name_the_owner_and_a_node_that_is_down() {
    let three = ThreeNodes::new();
    let [asked, owner, third] = [0, 1, 2].map(|at| three.open(at));
    let operator = Operator::at(&asked);
    operator.wait_until_healthy();
    send_job(&owner);
    let is_shown = |expected: Value| {
        let both = [operator.first_row("queues describe mailers"), operator.api("queue?name=mailers")];
        both.iter().all(|queue| json!([queue["open"], queue["owner"]]) == expected)
    };
    let queue = owner.queue("mailers").topic("mails").build().unwrap();
    until("n1 is the owner", || is_shown(json!([true, "n1"])));
    drop(queue);
    until("there is no owner", || is_shown(json!([false, null])));

    drop(third);
    let degraded = json!({"health": "degraded", "is_stale": false, "problems": ["node n2 is down"]});
    until("the banner names the node", || operator.api("health") == degraded);
}

/// A daemon that is killed just after its start has not announced its listener either.
#[test]
fn status_lists_a_member_that_has_announced_no_listener() {
    let three = ThreeNodes::new();
    let [silent, asked, _third] = [0, 1, 2].map(|at| three.open(at));
    let operator = Operator::at(&asked);
    operator.wait_until_healthy();
    let state = || {
        let nodes = operator.run("cluster status").1;
        nodes.into_iter().find(|node| node["name"] == "n0").expect("n0 is listed")["state"].take()
    };
    assert_eq!(state(), "up");
    drop(silent);
    until("n0 is down", || state() == "down");
}
