//! The history of client events in time order, and a checker for the guarantees that must hold under any fault.
//!
//! Each value is sent only once, so a value identifies its send. Offsets have no gaps. Every guarantee can therefore be
//! checked by asking which value is at which offset.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A writer or a reader, for the time between one start of its host and the next stop.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Client {
    pub(crate) host: u8,
    /// Number of times that the host had been started.
    pub(crate) start: u16,
    pub(crate) number: u8,
}

/// A unique record value: the sending client and that client's send count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Value {
    pub(crate) by: Client,
    pub(crate) count: u32,
}

/// A partition and an offset in it.
pub(crate) type PartitionOffset = (u32, u64);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Event {
    /// The value was sent. From now on it may appear at most once, at any offset.
    Sent(Value),
    /// The send was acknowledged as durable at this position.
    Acked(Value, PartitionOffset),
    /// A reader that started from the first offset received the value at this position.
    Polled(Client, PartitionOffset, Value),
    /// The reader has finished, after writes stopped and all hosts recovered. It must have seen every record.
    Ended(Client),
}

/// A violated guarantee.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Violation {
    /// The value was acknowledged, but no reader received it.
    Lost(Value, PartitionOffset),
    /// The value was sent once, but appears at two positions.
    Duplicated(Value, [PartitionOffset; 2]),
    /// Two different values were seen at the same position.
    Divergent(PartitionOffset, [Value; 2]),
    /// The value was seen, but never sent.
    Invented(Value, PartitionOffset),
    /// A reader skipped this offset.
    Skipped(Client, PartitionOffset),
    /// A reader received this offset again.
    WentBack(Client, PartitionOffset),
    /// A writer's later record was stored before an earlier one.
    OutOfOrder(Value, PartitionOffset),
    /// A reader stopped at this offset, before the end of the partition.
    Unseen(Client, PartitionOffset),
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.host, self.start, self.number)
    }
}

/// Returns all violations in a history.
pub(crate) fn violations(events: &[Event]) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut sent: BTreeSet<Value> = BTreeSet::new();
    let mut acked: BTreeMap<Value, PartitionOffset> = BTreeMap::new();
    // The combined observations of all clients.
    let mut at: BTreeMap<PartitionOffset, Value> = BTreeMap::new();
    let mut places: BTreeMap<Value, PartitionOffset> = BTreeMap::new();
    let mut polled: BTreeSet<Value> = BTreeSet::new();
    // For each partition: the next offset of each reader, and the last acknowledged offset of each writer.
    let mut next: BTreeMap<(Client, u32), u64> = BTreeMap::new();
    let mut last: BTreeMap<(Client, u32), u64> = BTreeMap::new();
    let mut ended = Vec::new();
    for event in events {
        let (value, place) = match *event {
            Event::Sent(value) => {
                sent.insert(value);
                continue;
            }
            Event::Ended(client) => {
                ended.push(client);
                continue;
            }
            Event::Acked(value, place) => {
                acked.insert(value, place);
                let (partition, offset) = place;
                if last.insert((value.by, partition), offset).is_some_and(|last| last >= offset) {
                    found.push(Violation::OutOfOrder(value, place));
                }
                (value, place)
            }
            Event::Polled(client, place, value) => {
                polled.insert(value);
                let (partition, offset) = place;
                let expected = next.insert((client, partition), offset + 1).unwrap_or(0);
                if offset > expected {
                    found.push(Violation::Skipped(client, (partition, expected)));
                } else if offset < expected {
                    found.push(Violation::WentBack(client, place));
                }
                (value, place)
            }
        };
        if !sent.contains(&value) {
            found.push(Violation::Invented(value, place));
        }
        let there = *at.entry(place).or_insert(value);
        if there != value {
            found.push(Violation::Divergent(place, [there, value]));
        }
        let first = *places.entry(value).or_insert(place);
        if first != place {
            found.push(Violation::Duplicated(value, [first, place]));
        }
    }
    found.extend(
        acked.iter().filter(|(value, _)| !polled.contains(value)).map(|(v, place)| Violation::Lost(*v, *place)),
    );
    let partitions: BTreeSet<u32> = at.keys().map(|(partition, _)| *partition).collect();
    for (client, partition) in ended.iter().flat_map(|client| partitions.iter().map(move |at| (*client, *at))) {
        let end = at.range((partition, 0)..(partition + 1, 0)).next_back().map_or(0, |((_, offset), _)| offset + 1);
        let seen = next.get(&(client, partition)).copied().unwrap_or(0);
        if seen < end {
            found.push(Violation::Unseen(client, (partition, seen)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::Event::{Acked, Ended, Polled, Sent};
    use super::*;

    const WRITER: Client = Client { host: 1, start: 1, number: 0 };
    const READER: Client = Client { host: 2, start: 1, number: 9 };
    const OTHER: Client = Client { host: 3, start: 4, number: 9 };

    fn value(count: u32) -> Value {
        Value { by: WRITER, count }
    }

    /// Returns a valid history in which one reader receives two acknowledged records.
    fn good() -> Vec<Event> {
        vec![
            Sent(value(0)),
            Sent(value(1)),
            Acked(value(0), (0, 0)),
            Acked(value(1), (0, 1)),
            Polled(READER, (0, 0), value(0)),
            Polled(READER, (0, 1), value(1)),
            Ended(READER),
        ]
    }

    #[track_caller]
    fn expect(history: &[Event], violation: Violation) {
        assert_eq!(violations(history), [violation]);
    }

    #[test]
    fn valid_history_has_no_violations() {
        assert_eq!(violations(&good()), []);
        // A lost acknowledgement, and a reader that is interrupted when its host stops, are also valid.
        let mut history = good();
        history.remove(3);
        history.insert(4, Polled(OTHER, (0, 0), value(0)));
        assert_eq!(violations(&history), []);
    }

    #[test]
    fn acked_record_never_read_is_reported_as_lost() {
        let mut history = good();
        history.extend([Sent(value(2)), Acked(value(2), (1, 0))]);
        let found = violations(&history);
        assert_eq!(found, [Violation::Lost(value(2), (1, 0)), Violation::Unseen(READER, (1, 0))]);
    }

    #[test]
    fn record_at_two_offsets_is_reported_as_duplicated() {
        let mut history = good();
        history.insert(6, Polled(READER, (0, 2), value(1)));
        expect(&history, Violation::Duplicated(value(1), [(0, 1), (0, 2)]));
    }

    #[test]
    fn two_records_at_one_offset_are_reported_as_divergent() {
        let mut history = good();
        history.extend([Sent(value(2)), Polled(OTHER, (0, 0), value(2))]);
        expect(&history, Violation::Divergent((0, 0), [value(0), value(2)]));
    }

    #[test]
    fn unsent_record_is_reported_as_invented() {
        let mut history = good();
        history.insert(6, Polled(READER, (0, 2), value(7)));
        expect(&history, Violation::Invented(value(7), (0, 2)));
    }

    #[test]
    fn missed_offset_is_reported_as_skipped() {
        let mut history = good();
        history.push(Polled(OTHER, (0, 1), value(1)));
        expect(&history, Violation::Skipped(OTHER, (0, 0)));
    }

    #[test]
    fn repeated_offset_is_reported_as_went_back() {
        let mut history = good();
        history.extend([Polled(READER, (0, 0), value(0)), Polled(READER, (0, 1), value(1))]);
        expect(&history, Violation::WentBack(READER, (0, 0)));
    }

    #[test]
    fn reordered_writes_are_reported_as_out_of_order() {
        let mut history = good();
        history.swap(2, 3);
        expect(&history, Violation::OutOfOrder(value(0), (0, 0)));
    }

    #[test]
    fn reader_stopping_early_is_reported_as_unseen() {
        let mut history = good();
        history.extend([Polled(OTHER, (0, 0), value(0)), Ended(OTHER)]);
        expect(&history, Violation::Unseen(OTHER, (0, 1)));
    }
}
