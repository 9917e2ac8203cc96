//! Large requests that wait in their handlers leave the handlers' memory to other requests.

use std::time::Duration;

use headwater::{Broker, Listener};

use crate::client::{Client, FETCH, fetch_v4};
use crate::support::wait_until;

const JOIN_GROUP: i16 = 11;
const REQUEST_MEMORY: usize = 16 << 20;

fn open() -> (Broker, Listener) {
    let broker = Broker::builder().in_memory().request_memory(REQUEST_MEMORY).open().expect("a broker");
    let port = broker.listen("127.0.0.1:0").expect("a listener");
    (broker, port)
}

fn string(text: &[u8]) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text].concat()
}

/// Sends a JoinGroup of version 0 with `size` bytes of metadata.
fn join(client: &mut Client, member: &[u8], size: usize) {
    let protocol = [&1_i32.to_be_bytes()[..], &string(b"p"), &(size as u32).to_be_bytes(), &vec![0; size]].concat();
    let timeout = 300_000_i32.to_be_bytes().to_vec();
    client.send(JOIN_GROUP, 0, 1, &[string(b"g"), timeout, string(member), string(b"custom"), protocol].concat());
}

/// Returns the ID of the leader, after checking that the join has succeeded.
fn joined(client: &mut Client) -> Vec<u8> {
    let (_, body) = client.receive();
    assert_eq!(body[..2], [0, 0], "the error code");
    let leader = &body[2 + 4 + 3..];
    leader[2..][..usize::from(leader[1])].to_vec()
}

#[test]
fn member_that_waits_for_a_rebalance_lets_the_others_join() {
    let (_broker, port) = open();
    let [mut first, mut second] = [(); 2].map(|()| Client::connect(port.addr()));
    // Each join needs all of the handlers' memory.
    join(&mut first, b"", 1 << 20);
    let id = joined(&mut first);
    join(&mut second, b"", 1 << 20);
    wait_until("the second join", || port.metrics().requests == 2);
    join(&mut first, &id, 1 << 20);
    assert_eq!(joined(&mut first), joined(&mut second));
}

#[test]
fn member_that_joins_again_is_counted_once() {
    let (_broker, port) = open();
    let mut client = Client::connect(port.addr());
    // This is more than half of the memory for members.
    join(&mut client, b"", 5 << 20);
    let id = joined(&mut client);
    join(&mut client, &id, 5 << 20);
    joined(&mut client);
}

#[test]
fn long_poll_ends_when_another_request_needs_its_memory() {
    const PARTITIONS: usize = 20_000;
    let (broker, port) = open();
    broker.topic("idle").create().unwrap();
    let fetch = |wait| {
        let one = fetch_v4("idle", 0, wait);
        let (head, partition) = one.split_at(one.len() - 16);
        [&head[..head.len() - 4], &(PARTITIONS as u32).to_be_bytes(), &partition.repeat(PARTITIONS)].concat()
    };
    let [mut idle, mut other] = [(); 2].map(|()| Client::connect(port.addr()));
    idle.send(FETCH, 4, 1, &fetch(Duration::from_secs(300)));
    let long_poll = std::thread::spawn(move || idle.receive().0);
    // The first requests can be served before the long poll has taken the memory.
    wait_until("the end of the long poll", || {
        other.send(FETCH, 4, 2, &fetch(Duration::ZERO));
        assert_eq!(other.receive().0, 2);
        long_poll.is_finished()
    });
    assert_eq!(long_poll.join().unwrap(), 1);
}
