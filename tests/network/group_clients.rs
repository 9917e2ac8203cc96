//! Minimal clients for both of Kafka's group protocols, encoded by hand. All are in group `billing` and read topic
//! `orders`.

use std::net::SocketAddr;
use std::thread;

use crate::cluster::{Response, ask};
use crate::support::wait_until;

pub(crate) const NOT_COORDINATOR: i64 = 16;
pub(crate) const UNKNOWN_MEMBER_ID: i64 = 25;
pub(crate) const REBALANCE_IN_PROGRESS: i64 = 27;
pub(crate) const FENCED_INSTANCE_ID: i64 = 82;

const OFFSET_COMMIT: i16 = 8;
const JOIN_GROUP: i16 = 11;
const HEARTBEAT: i16 = 12;
const LEAVE_GROUP: i16 = 13;
const SYNC_GROUP: i16 = 14;
const DESCRIBE_GROUPS: i16 = 15;
const CONSUMER_GROUP_HEARTBEAT: i16 = 68;

pub(crate) const SESSION_MS: i32 = 10_000;
pub(crate) const REBALANCE_MS: i32 = 8_000;

fn int(number: i32) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat()
}

fn nullable(name: Option<&str>) -> Vec<u8> {
    name.map_or(vec![0xff; 2], text)
}

fn bytes(bytes: &[u8]) -> Vec<u8> {
    [&int(bytes.len() as i32)[..], bytes].concat()
}

fn compact(text: &str) -> Vec<u8> {
    [&[text.len() as u8 + 1][..], text.as_bytes()].concat()
}

/// Sends a request, and skips the throttle time of the response.
fn request(at: SocketAddr, key: i16, version: i16, body: &[Vec<u8>]) -> Response {
    let mut answer = ask(at, key, version, &body.concat()).expect("the broker responds");
    answer.number::<4>();
    answer
}

/// Commits offset 0 of a partition, and returns the error code.
fn commit(at: SocketAddr, member: &str, generation: i32, partition: i32) -> i64 {
    let offset = [int(1), text("orders"), int(1), int(partition), vec![0; 8], text("")].concat();
    let mut answer = request(at, OFFSET_COMMIT, 5, &[text("billing"), int(generation), text(member), offset]);
    let _partition = (answer.number::<4>(), answer.text(), answer.number::<4>(), answer.number::<4>());
    answer.number::<2>()
}

/// Returns the group's state and its number of members.
pub(crate) fn describe(at: SocketAddr) -> (String, i64) {
    let mut answer = request(at, DESCRIBE_GROUPS, 1, &[int(1), text("billing")]);
    let (_groups, _error, _name, state) = (answer.number::<4>(), answer.number::<2>(), answer.text(), answer.text());
    let _protocol = (answer.text(), answer.text());
    (state, answer.number::<4>())
}

/// A member of the classic protocol.
#[derive(Clone, Debug)]
pub(crate) struct Classic {
    /// The assignment protocol. `sessioned` is Kafka Connect's, whose assignments are opaque to the broker.
    protocol: &'static str,
    pub(crate) instance: Option<&'static str>,
    pub(crate) id: String,
    pub(crate) generation: i32,
    pub(crate) assignment: Vec<u8>,
}

impl Classic {
    pub(crate) fn new(protocol: &'static str) -> Self {
        Self { protocol, instance: None, id: String::new(), generation: -1, assignment: Vec::new() }
    }

    /// Joins two members and returns them once the group is stable.
    pub(crate) fn pair(at: SocketAddr, mut first: Self, mut second: Self) -> [Self; 2] {
        assert_eq!((first.join(at), first.sync(at, &[])), (0, 0));
        thread::scope(|scope| {
            scope.spawn(|| assert_eq!(second.join(at), 0));
            wait_until("the rebalance", || first.heartbeat(at) == REBALANCE_IN_PROGRESS);
            assert_eq!(first.join(at), 0);
        });
        let ids = [first.id.clone(), second.id.clone()];
        assert_eq!((first.sync(at, &ids), second.sync(at, &[])), (0, 0));
        [first, second]
    }

    /// Joins without owned partitions, and returns the error code.
    pub(crate) fn join(&mut self, at: SocketAddr) -> i64 {
        let kind = if self.protocol == "sessioned" { "connect" } else { "consumer" };
        let subscription = [vec![0, 0], int(1), text("orders"), int(-1)].concat();
        let head = [text("billing"), int(SESSION_MS), int(REBALANCE_MS), text(&self.id)].concat();
        let protocols = [text(kind), int(1), text(self.protocol), bytes(&subscription)].concat();
        let mut answer = match self.instance {
            Some(instance) => request(at, JOIN_GROUP, 5, &[head, text(instance), protocols]),
            None => request(at, JOIN_GROUP, 3, &[head, protocols]),
        };
        let (error, generation) = (answer.number::<2>(), answer.number::<4>());
        let (_protocol, _leader, id) = (answer.text(), answer.text(), answer.text());
        if error == 0 {
            (self.id, self.generation) = (id, generation as i32);
        }
        error
    }

    /// Sends SyncGroup, stores the assignment and returns the error code. As the leader, deals out four partitions to
    /// `members`, or with Kafka Connect's protocol assigns each its own ID.
    pub(crate) fn sync(&mut self, at: SocketAddr, members: &[String]) -> i64 {
        let assignment = |(first, id): (i32, &String)| {
            let share = Vec::from_iter((first..4).step_by(members.len()).map(int));
            let share = [vec![0, 0], int(1), text("orders"), int(share.len() as i32), share.concat(), int(-1)].concat();
            [text(id), bytes(if self.protocol == "sessioned" { id.as_bytes() } else { &share })].concat()
        };
        let assignments = (0..).zip(members).flat_map(assignment).collect();
        let mut answer = request(at, SYNC_GROUP, 3, &[self.identity(), int(members.len() as i32), assignments]);
        let (error, len) = (answer.number::<2>(), answer.number::<4>());
        self.assignment = answer.bytes(len as usize);
        error
    }

    pub(crate) fn heartbeat(&self, at: SocketAddr) -> i64 {
        request(at, HEARTBEAT, 3, &[self.identity()]).number::<2>()
    }

    pub(crate) fn commit(&self, at: SocketAddr) -> i64 {
        commit(at, &self.id, self.generation, 0)
    }

    pub(crate) fn leave(&self, at: SocketAddr) -> i64 {
        request(at, LEAVE_GROUP, 1, &[text("billing"), text(&self.id)]).number::<2>()
    }

    fn identity(&self) -> Vec<u8> {
        [text("billing"), int(self.generation), text(&self.id), nullable(self.instance)].concat()
    }
}

/// A member of the consumer protocol (KIP-848).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ConsumerProtocolMember {
    id: &'static str,
    pub(crate) epoch: i32,
    topic: Vec<u8>,
    /// The partitions of its last assignment.
    pub(crate) assigned: Vec<i32>,
}

impl ConsumerProtocolMember {
    pub(crate) fn new(id: &'static str) -> Self {
        Self { id, epoch: 0, topic: Vec::new(), assigned: Vec::new() }
    }

    /// Joins or sends a plain heartbeat, and returns the error code.
    pub(crate) fn heartbeat(&mut self, at: SocketAddr) -> i64 {
        self.send(at, vec![u8::from(self.epoch == 0)])
    }

    /// Sends a heartbeat that reports the last assignment as owned. Returns the error code.
    pub(crate) fn acknowledge(&mut self, at: SocketAddr) -> i64 {
        let partitions = self.assigned.iter().flat_map(|partition| int(*partition)).collect();
        self.send(at, [vec![2], self.topic.clone(), vec![self.assigned.len() as u8 + 1], partitions, vec![0]].concat())
    }

    pub(crate) fn commit(&self, at: SocketAddr) -> i64 {
        commit(at, self.id, self.epoch, self.assigned[0])
    }

    fn send(&mut self, at: SocketAddr, owned: Vec<u8>) -> i64 {
        let (no_tags, null) = (vec![0], vec![0]);
        let subscription = match self.epoch {
            0 => [int(60_000), vec![2], compact("orders")].concat(),
            _ => [int(-1), null.clone()].concat(),
        };
        let head = [no_tags.clone(), compact("billing"), compact(self.id), int(self.epoch), null.repeat(2)].concat();
        let mut answer = request(at, CONSUMER_GROUP_HEARTBEAT, 0, &[head, subscription, null, owned, no_tags]);
        // The response header has a byte of tags before the throttle time.
        let (_throttle, error) = (answer.number::<1>(), answer.number::<2>());
        if error != 0 {
            return error;
        }
        let (_no_message, id_len) = (answer.number::<1>(), answer.number::<1>());
        answer.bytes(id_len as usize - 1);
        self.epoch = answer.number::<4>() as i32;
        let (_interval, has_assignment) = (answer.number::<4>(), answer.number::<1>() == 1);
        if has_assignment {
            self.assigned.clear();
            if answer.number::<1>() > 1 {
                self.topic = answer.bytes(16);
                self.assigned = (1..answer.number::<1>()).map(|_| answer.number::<4>() as i32).collect();
            }
        }
        0
    }
}
