//! The cluster-wide table of named producers. It is stored in a [changelog](crate::broker::state_store::changelog), on
//! which a node acquires the writer fence when it needs to change the table.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::broker::partition::producer_state::ids::{ProducerIdStore, read_file};
use crate::broker::partition::producer_state::table::{Edit, NameEdit, Table};
use crate::broker::state_store::changelog::{Change, Changelog, RecordDecodeError};
use crate::broker::state_store::owned::{Access, OwnedStore, OwnedTable};
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::types::TopicName;
use crate::platform::sync::plain::Mutex;

/// The internal topic that stores the table of named producers. Each record value is a line of text (format rule F-19).
pub(crate) const PRODUCERS_TOPIC: &str = "__producers";
/// The key of the record in the `__producers` topic that holds the next unused producer ID. The other records are keyed
/// by topic ID and producer name.
const NEXT: &str = "next";

/// This node's access to the cluster-wide table that maps producer names to producer IDs and epochs.
#[derive(Debug)]
pub(crate) struct ClusterProducerIds {
    registry: Arc<Registry>,
    /// The cached table of named producers. `None` before first use and after another node has changed the table. The
    /// lock is held while a change is being committed.
    cached: Mutex<Option<OwnedStore<Table>>>,
}

impl OwnedTable for Table {
    type Cursor = ();

    fn apply_record(&mut self, _: &[u8], value: Option<&[u8]>) -> Result<(), RecordDecodeError> {
        let line = value.and_then(|value| std::str::from_utf8(value).ok());
        let read = line.and_then(|line| Edit::parse(line, self.next)).map(|edit| self.apply(edit));
        read.ok_or(RecordDecodeError::Malformed("it is not a valid producer ID record"))
    }

    fn next_chunk(&mut self, (): &mut ()) -> (Vec<Change>, ControlFlow<()>) {
        (changelog_records(self.next, self.puts()), ControlFlow::Break(()))
    }
}

impl ClusterProducerIds {
    pub(crate) fn new(registry: &Arc<Registry>) -> Self {
        Self { registry: Arc::clone(registry), cached: Mutex::new(None) }
    }

    fn read(&self) -> Result<OwnedStore<Table>> {
        let empty = Table::new(self.registry.context().fs.random());
        let store = OwnedStore::<Table>::open(&self.registry, PRODUCERS_TOPIC, Access::Write, empty)?;
        // Drop the names that belong to deleted topics.
        let topics = self.registry.ids();
        store.table.lock().retain_topics(|topic| topics.contains(&topic));
        Ok(store)
    }
}

impl ProducerIdStore for ClusterProducerIds {
    fn exists(&self) -> bool {
        Changelog::exists(&self.registry, PRODUCERS_TOPIC)
    }

    fn change(&self, change: &mut dyn FnMut(&Table) -> Result<Option<Edit>>) -> Result<()> {
        let mut slot = self.cached.lock();
        loop {
            let store = match &mut *slot {
                Some(kept) => kept,
                none => none.insert(self.read()?),
            };
            let (changelog, table) = (&store.changelog, store.table.get_mut());
            // A refusal counts only once the write below has shown that the table is current.
            let changed = change(table);
            let edit = changed.clone().ok().flatten().unwrap_or(Edit { next: table.next, name: None });
            // Write the next ID even if it is unchanged: a successful write proves that no other node changed the
            // table.
            let changes = changelog_records(edit.next, edit.name.clone());
            match changelog.append(changes).and_then(|end| changelog.sync_to(end)) {
                Ok(()) => {
                    table.apply(edit);
                    if changelog.needs_rewrite(table.len() + 1) {
                        // A failed rewrite is harmless, and is retried after a later change.
                        let _ = store.rewrite(|| ());
                    }
                    return changed.map(drop);
                }
                Err(Error::NotCoordinator { .. }) => *slot = None,
                Err(error) => {
                    *slot = None;
                    return Err(error);
                }
            }
        }
    }
}

/// Writes the `producers` file of a standalone broker to the topic that a cluster uses, without an fsync. Replaces the
/// topic of an earlier call. Does nothing if there is no such file.
///
/// # Errors
/// Any error from reading the file, or from creating or writing the topic.
pub(crate) fn copy_file_to_topic(registry: &Registry) -> Result<()> {
    let context = registry.context();
    let Some(table) = read_file(&*context.fs, &context.dir)? else { return Ok(()) };
    if Changelog::exists(registry, PRODUCERS_TOPIC) {
        registry.delete(&TopicName::new(PRODUCERS_TOPIC)?)?;
    }

    Changelog::open(registry, PRODUCERS_TOPIC, |_, _| Ok(()))?
        .append(changelog_records(table.next, table.puts()))
        .map(drop)
}

/// Moves the table from the topic that a cluster uses to the `producers` file of a standalone broker, if there is such a
/// topic.
///
/// # Errors
/// Any error from reading or deleting the topic, or from writing the file.
pub(crate) fn move_topic_to_file(registry: &Arc<Registry>) -> Result<()> {
    if !Changelog::exists(registry, PRODUCERS_TOPIC) {
        return Ok(());
    }
    registry.context().producer_ids.replace(&ClusterProducerIds::new(registry).read()?.table.lock())?;
    registry.delete(&TopicName::new(PRODUCERS_TOPIC)?)
}

fn changelog_records(next: i64, names: impl IntoIterator<Item = NameEdit>) -> Vec<Change> {
    let record = |key: String, value: String| Change { key: key.into_bytes(), value: Some(value.into_bytes()) };
    let names = names.into_iter().map(|edit| {
        let (NameEdit::Put(topic, name, _) | NameEdit::Delete(topic, name)) = &edit;
        record(format!("{topic} {name}"), edit.print())
    });
    names.chain([record(NEXT.into(), format!("{NEXT} {next}"))]).collect()
}
