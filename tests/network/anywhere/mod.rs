//! One suite of API tests that runs against an embedded broker, a remote single broker and a remote cluster of three
//! nodes. Its basic part also runs against librdkafka's mock cluster.
//!
//! To run it against a Kafka cluster, set `HEADWATER_KAFKA` to the comma-separated addresses of its plaintext listeners, and run
//! `cargo test --features network --test network ::kafka -- --ignored`. **Each test deletes all topics and groups there.** The
//! cluster must therefore have no topics at first. A test that needs Headwater ends at that point, and `.ci/run` lists
//! its rest as skipped.
//!
//! A test is a function that takes a [`Site`]. Listing it in `anywhere!` makes one test for each kind of site.

use std::fs::File;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use headwater::{Broker, Consumer, Listener};

use crate::support::{TEST_TIMEOUT, wait_until};

/// Defines the tests `embedded`, `single`, `cluster` and `kafka` for each function.
macro_rules! anywhere {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            use crate::anywhere::Site;

            #[test]
            fn embedded() -> anyhow::Result<()> {
                super::$test(&Site::embedded())
            }

            #[test]
            fn single() -> anyhow::Result<()> {
                super::$test(&Site::single())
            }

            #[test]
            fn cluster() -> anyhow::Result<()> {
                super::$test(&Site::cluster())
            }

            #[test]
            #[ignore = "needs HEADWATER_KAFKA"]
            fn kafka() -> anyhow::Result<()> {
                crate::anywhere::on_kafka(stringify!($test), super::$test)
            }
        }
    )*};
}

mod admin;
mod async_forms;
mod basic;
mod channels;
#[cfg(feature = "kafka")]
mod connectors;
#[cfg(feature = "cli")]
mod consume_command;
mod differential;
mod failures;
mod groups;
mod mock;
mod other_broker;
mod positions;
mod producers;
pub(crate) mod proxy;
mod queue_access;
mod queue_failures;
mod queues;
mod security;
mod steering;
mod topics;

/// A broker under test, with what serves it.
pub(crate) struct Site {
    /// The handle under test.
    pub(crate) broker: Broker,
    /// The broker that has the data, or the first node.
    pub(crate) server: Broker,
    pub(crate) nodes: Vec<(Listener, Broker)>,
    /// The addresses of the listeners, if the site is remote.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Set if the site is a Kafka cluster, which one test uses at a time.
    kafka: Option<File>,
}

/// Waits until no other test uses the Kafka cluster, in any process. Closing the returned file ends the turn.
fn wait_for_kafka() -> File {
    let turn = File::create(concat!(env!("CARGO_TARGET_TMPDIR"), "/kafka.lock")).expect("the lock file");
    turn.lock().expect("the lock");
    turn
}

/// The topic that marks a Kafka cluster as one whose contents the tests may delete.
const SCRATCH_MARKER: &str = "headwater-test-cluster";

/// Runs a test against Kafka, as far as it does not need Headwater.
#[expect(clippy::print_stdout, reason = "the test's output")]
fn on_kafka(name: &str, test: fn(&Site) -> anyhow::Result<()>) -> anyhow::Result<()> {
    match test(&Site::kafka()) {
        Err(error) if matches!(error.downcast_ref(), Some(headwater::Error::Unsupported { .. })) => {
            println!("skipped: the rest of {name}, after: {error}");
            Ok(())
        }
        outcome => outcome,
    }
}

impl Site {
    pub(crate) fn embedded() -> Self {
        let broker = Broker::in_memory().expect("a broker");
        Self { server: broker.clone(), broker, nodes: Vec::new(), addresses: Vec::new(), kafka: None }
    }

    /// Returns the emptied Kafka cluster that `HEADWATER_KAFKA` names.
    pub(crate) fn kafka() -> Self {
        let seeds = std::env::var("HEADWATER_KAFKA").expect("HEADWATER_KAFKA names a Kafka cluster");
        let addresses = Vec::from_iter(
            seeds.split(',').map(|seed| seed.to_socket_addrs().expect("an address").next().expect("a host")),
        );
        let kafka = Some(wait_for_kafka());
        let [broker, server] = [0; 2].map(|_| connect_to(addresses[0], TEST_TIMEOUT));
        let mut topics = server.topics().expect("the topics");
        let is_scratch = topics.is_empty() || topics.extract_if(.., |name| name.as_str() == SCRATCH_MARKER).count() > 0;
        assert!(is_scratch, "the tests would delete the topics of this cluster; give one without topics");
        server.topic(SCRATCH_MARKER).open_or_create().expect("the marker");
        topics.iter().for_each(|name| drop(server.delete_topic(name.as_str())));
        wait_until("the groups to be deleted", || {
            server
                .groups()
                .is_ok_and(|groups| groups.iter().filter(|it| server.group(&it.group).delete().is_err()).count() == 0)
        });
        let is_empty = |address: &SocketAddr| connect_to(*address, TEST_TIMEOUT).topics().expect("known").len() == 1;
        wait_until("the topics to be deleted", || addresses.iter().all(is_empty));
        Self { broker, server: connect_to(addresses[0], TEST_TIMEOUT), nodes: Vec::new(), addresses, kafka }
    }

    pub(crate) fn single() -> Self {
        let server = Broker::in_memory().expect("a broker");
        Self::remote(vec![(server.listen("127.0.0.1:0").expect("a listener"), server)])
    }

    pub(crate) fn cluster() -> Self {
        let nodes = crate::cluster::open();
        nodes[0].1.delete_topic("orders").expect("the topic is deleted");
        Self::remote(nodes)
    }

    fn remote(nodes: Vec<(Listener, Broker)>) -> Self {
        let addresses = nodes.iter().map(|(listener, _)| listener.addr()).collect();
        Self { broker: connect(&nodes[0].0), server: nodes[0].1.clone(), nodes, addresses, kafka: None }
    }

    /// Returns a second handle, which has connections of its own if the site is remote.
    pub(crate) fn connect(&self) -> Broker {
        self.addresses.last().map_or_else(|| self.broker.clone(), |address| connect_to(*address, TEST_TIMEOUT))
    }

    /// Returns the addresses for a Kafka client. An embedded broker gets a listener, which the caller must keep.
    pub(crate) fn ports(&self) -> headwater::Result<(Vec<SocketAddr>, Option<Listener>)> {
        let own = if self.is_remote() { None } else { Some(self.server.listen("127.0.0.1:0")?) };
        Ok((self.addresses.iter().copied().chain(own.as_ref().map(Listener::addr)).collect(), own))
    }

    pub(crate) fn is_kafka(&self) -> bool {
        self.kafka.is_some()
    }

    pub(crate) fn is_remote(&self) -> bool {
        !self.addresses.is_empty()
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.addresses.len() > 1
    }
}

pub(crate) fn connect(listener: &Listener) -> Broker {
    connect_within(listener, TEST_TIMEOUT)
}

pub(crate) fn connect_within(listener: &Listener, timeout: Duration) -> Broker {
    connect_to(listener.addr(), timeout)
}

fn connect_to(address: SocketAddr, timeout: Duration) -> Broker {
    Broker::connect([address.to_string()]).insecure().request_timeout(timeout).open().expect("connected")
}

/// Waits for at least `count` records, and returns their values.
#[track_caller]
pub(crate) fn read(consumer: &mut Consumer, count: usize) -> Vec<String> {
    let mut values = Vec::new();
    while values.len() < count {
        let batch = consumer.poll(TEST_TIMEOUT).expect("a poll").expect("more records");
        values.extend(batch.iter().map(|record| String::from_utf8_lossy(record.value()).into_owned()));
        batch.mark_processed();
    }
    values
}
