//! What the remote clients of one run have seen, and the checks of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// A partition and an offset in it.
pub(super) type Position = (u32, u64);
/// The content of a record: the number of its client, and how many records that client has sent before.
pub(super) type Value = (u32, u32);

pub(super) fn encode((client, count): Value) -> String {
    format!("{client} {count}")
}

pub(super) fn decode(bytes: &[u8]) -> Value {
    let parse = |(client, count): (&str, &str)| client.parse().ok().zip(count.parse().ok());
    let value = str::from_utf8(bytes).ok().and_then(|text| parse(text.split_once(' ')?));
    value.unwrap_or_else(|| panic!("{bytes:?} was never sent"))
}

#[derive(Default)]
pub(super) struct History {
    pub(super) problems: Vec<String>,
    /// The faults and the clients' retriable errors, for the report of a failure.
    pub(super) notes: Vec<(Instant, String)>,
    pub(super) acked: BTreeMap<Value, Position>,
    /// The records that members of the group have received.
    pub(super) polled: BTreeMap<Position, Value>,
    /// The group's highest acknowledged commit in each partition.
    pub(super) committed: BTreeMap<u32, u64>,
    /// The jobs that `take_batch` has returned.
    pub(super) handled: BTreeMap<Position, Value>,
    pub(super) deliveries: u64,
    /// The jobs that the typed worker has run. It shows neither its takes nor its acks.
    pub(super) run_by_typed_worker: BTreeSet<Value>,
    /// The jobs whose ack has succeeded, each with the time at which that call had returned.
    pub(super) finished: BTreeMap<Position, Instant>,
    /// The jobs that were finished together with a receipt.
    pub(super) receipts: BTreeSet<Value>,
}

impl History {
    pub(super) fn note(&mut self, what: String) {
        self.notes.push((Instant::now(), what));
    }

    pub(super) fn fail(&mut self, problem: String) {
        self.note(problem.clone());
        self.problems.push(problem);
    }

    /// Records that a member has received a record. `earlier` has the commits from before the member joined.
    pub(super) fn poll(&mut self, at @ (partition, offset): Position, value: Value, earlier: &BTreeMap<u32, u64>) {
        if offset > 0 && !self.polled.contains_key(&(partition, offset - 1)) {
            self.fail(format!("the group has skipped the record before {at:?}"));
        }
        if earlier.get(&partition).is_some_and(|committed| offset < *committed) {
            self.fail(format!("a new member has received {at:?} after commits of {earlier:?}"));
        }
        if *self.polled.entry(at).or_insert(value) != value {
            self.fail(format!("the group has received two values at {at:?}"));
        }
    }

    /// Records a delivery. `asked` is a time before its take began.
    pub(super) fn deliver(&mut self, at: Position, value: Value, asked: Instant) {
        self.deliveries += 1;
        if self.finished.get(&at).is_some_and(|finished| *finished < asked) {
            self.fail(format!("the job at {at:?} was delivered after its ack had succeeded"));
        }
        if *self.handled.entry(at).or_insert(value) != value {
            self.fail(format!("the workers have received two values at {at:?}"));
        }
    }

    pub(super) fn finish(&mut self, at: Position) {
        self.finished.entry(at).or_insert_with(Instant::now);
    }

    /// Returns the acked records that the group has not received, and those that no worker has.
    pub(super) fn missing(&self) -> [Vec<Position>; 2] {
        let unpolled = self.acked.values().filter(|at| !self.polled.contains_key(at));
        let untaken = self.acked.iter().filter(|(_, at)| !self.handled.contains_key(at));
        let unhandled = untaken.filter(|(value, _)| !self.run_by_typed_worker.contains(value));
        [unpolled.copied().collect(), unhandled.map(|(_, at)| *at).collect()]
    }

    /// Returns whether the two topics have a record at every position that a client has seen, and every acked receipt.
    pub(super) fn is_within(&self, orders: &BTreeMap<Position, Value>, receipts: &BTreeMap<Position, Value>) -> bool {
        let mut seen = self.acked.values().chain(self.polled.keys()).chain(self.handled.keys());
        seen.all(|at| orders.contains_key(at)) && self.receipts.is_subset(&receipts.values().copied().collect())
    }

    /// Compares the history with the final content of the two topics.
    pub(super) fn check(&mut self, orders: &BTreeMap<Position, Value>, receipts: &BTreeMap<Position, Value>) {
        let mut found = Vec::new();
        let acked = self.acked.iter().map(|(value, at)| ("acked", (at, value)));
        let seen = self.polled.iter().map(|it| ("polled", it)).chain(self.handled.iter().map(|it| ("handled", it)));
        for (how, (at, value)) in acked.chain(seen).filter(|(_, (at, value))| orders.get(at) != Some(value)) {
            found.push(format!("{value:?} was {how} at {at:?}, where the log has {:?}", orders.get(at)));
        }
        let mut last = BTreeMap::new();
        for (value @ (client, _), (partition, offset)) in &self.acked {
            if last.insert((client, partition), offset).is_some_and(|before| before > offset) {
                found.push(format!("{value:?} has overtaken an earlier record of its producer"));
            }
        }
        for (what, log) in [("record", orders), ("receipt", receipts)] {
            let mut distinct = BTreeSet::new();
            let repeated = log.values().filter(|value| !distinct.insert(**value));
            found.extend(repeated.map(|value| format!("the {what} {value:?} is stored twice")));
        }
        found.into_iter().for_each(|problem| self.fail(problem));
    }
}
