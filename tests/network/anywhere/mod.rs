//! One suite of API tests that runs against an embedded broker, a remote single broker and a remote cluster of three
//! nodes. Its basic part also runs against librdkafka's mock cluster.
//!
//! A test is a function that takes a [`Site`]. Listing it in `anywhere!` makes one test for each kind of site.

use std::time::Duration;

use headwater::{Broker, Consumer, Listener};

use crate::support::TEST_TIMEOUT;

/// Defines the tests `embedded`, `single` and `cluster` for each function.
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
        }
    )*};
}

mod admin;
mod basic;
mod failures;
mod groups;
mod mock;
mod producers;
mod queue_failures;
mod queues;
mod security;
mod topics;

/// A broker under test, with what serves it.
pub(crate) struct Site {
    /// The handle under test.
    pub(crate) broker: Broker,
    /// The broker that has the data, or the first node.
    pub(crate) server: Broker,
    pub(crate) nodes: Vec<(Listener, Broker)>,
}

impl Site {
    pub(crate) fn embedded() -> Self {
        let broker = Broker::in_memory().expect("a broker");
        Self { server: broker.clone(), broker, nodes: Vec::new() }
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
        Self { broker: connect(&nodes[0].0), server: nodes[0].1.clone(), nodes }
    }

    /// Returns a second handle, which has connections of its own if the site is remote.
    pub(crate) fn connect(&self) -> Broker {
        self.nodes.last().map_or_else(|| self.broker.clone(), |(listener, _)| connect(listener))
    }

    pub(crate) fn is_remote(&self) -> bool {
        !self.nodes.is_empty()
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.nodes.len() > 1
    }
}

pub(crate) fn connect(listener: &Listener) -> Broker {
    connect_within(listener, TEST_TIMEOUT)
}

pub(crate) fn connect_within(listener: &Listener, timeout: Duration) -> Broker {
    Broker::connect([listener.addr().to_string()]).insecure().request_timeout(timeout).open().expect("connected")
}

/// Waits for at least `count` records, and returns their values.
#[track_caller]
pub(crate) fn read(consumer: &mut Consumer, count: usize) -> Vec<String> {
    let mut values = Vec::new();
    while values.len() < count {
        let batch = consumer.poll(TEST_TIMEOUT).expect("a poll").expect("more records");
        values.extend(batch.iter().map(|record| String::from_utf8_lossy(record.value()).into_owned()));
    }
    values
}
