//! What is known of all queues' jobs, kept as a log of its own: the journal `__queue_state` (F-21).
//!
//! A row is one queue's jobs in one partition. What is noted is appended and then holds in the row, under one lock, as
//! the journal's rules ask for; nothing else is taken under it but the journal's pen.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::state_store::changelog::{Change, Journal};
use crate::broker::topic::registry::Registry;
use crate::clients::queue::state_record::{Key, Note, Saved, decode_key, decode_value, encode_key, encode_values};
use crate::common::error::Result;
use crate::common::types::{Offset, TopicId};
use crate::platform::sync::plain::Mutex;

/// The internal topic; in a cluster each queue has one of its own, with its name behind a point, since each may be open
/// on another node.
const QUEUE_TOPIC: &str = "__queue_state";
/// Rows that a rewrite copies at a time.
const ROWS_AT_ONCE: usize = 16;

/// The rows of one broker.
#[derive(Debug)]
pub(crate) struct Table {
    journal: Journal,
    rows: Mutex<Rows>,
}

#[derive(Debug, Default)]
struct Rows {
    by_key: BTreeMap<Key, RowId>,
    rows: Vec<Row>,
}

#[derive(Debug)]
struct Row {
    key: Vec<u8>,
    saved: Saved,
}

/// A row's place, for as long as the broker is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RowId(usize);

impl Rows {
    fn id(&mut self, key: &Key) -> RowId {
        if let Some(id) = self.by_key.get(key) {
            return *id;
        }
        let id = RowId(self.rows.len());
        self.rows.push(Row { key: encode_key(key), saved: Saved::default() });
        self.by_key.insert(key.clone(), id);
        id
    }

    /// Those of these topics. A topic that is gone never comes back, and the next rewrite leaves its jobs out.
    fn of_topics(self, topics: &BTreeSet<TopicId>) -> Self {
        let Self { by_key, rows } = self;
        let mut rows: Vec<Option<Row>> = rows.into_iter().map(Some).collect();
        let mut kept = Self::default();
        for (key, RowId(row)) in by_key.into_iter().filter(|(key, _)| topics.contains(&key.topic)) {
            kept.by_key.insert(key, RowId(kept.rows.len()));
            kept.rows.extend(rows[row].take());
        }
        kept
    }
}

impl Table {
    /// Reads the journal.
    ///
    /// # Errors
    /// As [`Journal::open`].
    pub(crate) fn open(registry: &Registry, queue: &str) -> Result<Self> {
        let mut rows = Rows::default();
        let journal = Journal::open(registry, &topic_of(registry, queue), |key, value| {
            let RowId(row) = rows.id(&decode_key(key)?);
            // Nobody writes a null here; it says nothing.
            let notes = value.map_or(Ok(Vec::new()), decode_value)?;
            notes.iter().for_each(|note| rows.rows[row].saved.add(note));
            Ok(())
        })?;
        Ok(Self { journal, rows: Mutex::new(rows.of_topics(&registry.ids())) })
    }

    /// Whether there is a journal: one that is not there is made by [`open`](Self::open).
    pub(crate) fn exists(registry: &Registry, queue: &str) -> bool {
        Journal::exists(registry, &topic_of(registry, queue))
    }

    /// Has a queue begin anew in these partitions, if it is known there. Returns the end to be [synced](Self::journal).
    ///
    /// # Errors
    /// As [`note`](Self::note): some of it is noted then.
    pub(crate) fn begin_anew(&self, queue: &str, places: &[TopicIdPartition]) -> Result<Offset> {
        let mut end = 0;
        for &(topic, partition) in places {
            let known = self.rows.lock().by_key.get(&Key { queue: queue.into(), topic, partition }).copied();
            if let Some(row) = known {
                end = self.note(row, &[Note::Begin(0)])?;
            }
        }
        Ok(end)
    }

    /// The row of a key, made if it is not there.
    pub(crate) fn row(&self, key: &Key) -> RowId {
        self.rows.lock().id(key)
    }

    /// What a row says.
    pub(crate) fn saved(&self, row: RowId) -> Saved {
        self.rows.lock().rows[row.0].saved.clone()
    }

    /// Notes something in the page cache; returns the end to be [synced](Self::journal).
    ///
    /// # Errors
    /// As an append: nothing is noted then, as far as this process is concerned.
    pub(crate) fn note(&self, row: RowId, notes: &[Note]) -> Result<Offset> {
        let mut rows = self.rows.lock();
        let Row { key, saved } = &mut rows.rows[row.0];
        let changes = encode_values(notes).map(|value| Change { key: key.clone(), value: Some(value) });
        let end = self.journal.append(changes)?;
        notes.iter().for_each(|note| saved.add(note));
        Ok(end)
    }

    /// Everything before `offset` is known to be done from elsewhere; what the row says of it need not be kept.
    pub(crate) fn pass_to(&self, row: RowId, offset: Offset) {
        self.rows.lock().rows[row.0].saved.add(&Note::Base(offset));
    }

    /// Writes the journal anew if most of it is old. Waits for the disk then; call it without a lock.
    pub(crate) fn tidy(&self) {
        let live = self.rows.lock().rows.len();
        if self.journal.is_mostly_old(live) {
            // A failure is met again later, and harms nothing until then.
            let _ = self.rewrite();
        }
    }

    fn rewrite(&self) -> Result<()> {
        let mut next = 0;
        self.journal.rewrite(|| {
            let rows = self.rows.lock();
            let some = rows.rows.iter().skip(next).take(ROWS_AT_ONCE);
            let changes: Vec<Change> = some
                .flat_map(|Row { key, saved }| {
                    let values: Vec<_> = encode_values(&saved.notes()).collect();
                    values.into_iter().map(|value| Change { key: key.clone(), value: Some(value) })
                })
                .collect();
            self.journal.append(changes)?;
            next += ROWS_AT_ONCE;
            Ok(if next < rows.rows.len() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })
    }

    /// The journal, to be waited for.
    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }
}

fn topic_of(registry: &Registry, queue: &str) -> String {
    match registry.home().replication.get() {
        None => QUEUE_TOPIC.into(),
        Some(_) => format!("{QUEUE_TOPIC}.{queue}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::platform::fs::Simulated;

    #[test]
    fn nothing_is_kept_of_topics_that_are_gone() {
        let fs = Simulated::new(1);
        let open = || Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open().expect("it opens");
        let broker = open();
        for name in ["a", "b"] {
            broker.topic(name).create().expect("a topic");
        }
        for topic in ["a", "b"] {
            let record = crate::common::record::Record::new("v");
            broker.topic(topic).open().expect("there").producer().expect("a producer").send(record).expect("sent");
        }
        let queue = broker.queue("q").topic("a").topic("b").build().expect("a queue");
        queue.ack_all(queue.take_batch(2, std::time::Duration::ZERO).expect("two jobs")).expect("done");
        drop(queue);
        broker.delete_topic("a").expect("deleted");
        drop(broker);
        let table = Table::open(open().registry(), "q").expect("the journal is there");
        assert_eq!(table.rows.lock().rows.len(), 1);
    }
}
