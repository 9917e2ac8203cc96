//! Keeps the sinks of one broker from copying changes back to the table that they came from.
//!
//! Each sink registers a copy before it applies the first event. A change passes all other copies of a cycle before it returns, so
//! the sink that is refused is the one that would overwrite the application's table.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use crate::connect::runtime::control::Control;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::pipeline::find_running;
use crate::connect::runtime::sink::SinkRecord;
use crate::connect::sql::entry::Entry;
use crate::connect::sql::event::{ChangeEvent, Op};
use crate::connect::sql::naming::SourceTable;
use crate::connect::sql::registry::Registry;
use crate::connect::sql::store::Store;
use crate::platform::sync::plain::Mutex;

/// The origin of a database, and the quoted name of a table in it.
type Place = (String, String);

/// The copies of each table, each with its sink.
#[derive(Default)]
struct Copies(HashMap<Place, HashMap<Place, Weak<Control>>>);

impl Copies {
    /// Returns the last sink of a chain of copies from `start` to `end`.
    fn last_sink(&self, start: &Place, end: &Place) -> Option<String> {
        let mut open = vec![start];
        let mut seen = HashSet::new();
        while let Some(place) = open.pop() {
            for (copy, sink) in self.0.get(place).into_iter().flatten() {
                let Some(sink) = sink.upgrade().filter(|sink| !sink.has_ended()) else { continue };
                if copy == end {
                    return Some(sink.name().into());
                }
                open.extend(seen.insert(copy).then_some(copy));
            }
        }
        None
    }
}

/// Notes that the database which sinks have registered as `provisional` has got its `origin`.
#[cfg(feature = "sqlite")]
pub(crate) fn note_origin(context: &crate::connect::runtime::context::Context, provisional: &str, origin: &str) {
    for copies in context.ownership.broker().extension(Mutex::<Copies>::default).lock().0.values_mut() {
        let moved = Vec::from_iter(copies.extract_if(|(database, _), _| database == provisional));
        copies.extend(moved.into_iter().map(|((_, table), sink)| ((origin.into(), table), sink)));
    }
}

/// Spells a place in one way. SQLite ignores the case of names.
fn normalized((origin, table): Place) -> Place {
    let table = if origin.starts_with("sqlite:") { table.to_ascii_lowercase() } else { table };
    (origin, table)
}

impl Registry {
    /// Registers the copy that `entry` describes. Returns `false` and sets the table aside if that would close a cycle.
    pub(super) fn register_copy(
        &self,
        store: &mut impl Store,
        source: &SourceTable,
        Entry { target, state, .. }: &mut Entry,
        (record, event): (&SinkRecord<'_>, &ChangeEvent<'_>),
    ) -> Result<bool, ConnectorError> {
        // A clone has the origin of its original.
        if self.renames.keeps_name(source) {
            state.cycle_with = None;
            return Ok(true);
        }
        let Some(origin) = state.origin.clone().filter(|_| state.skip.is_none() || event.op == Op::Truncate) else {
            return Ok(true);
        };
        let from = normalized((origin, state.source_table.clone()));
        let Some(to) = store.as_source(target)?.map(normalized).filter(|to| *to != from) else { return Ok(true) };
        let broker = self.context.ownership.broker();
        // Since a restart, the other sink may have had no event.
        let earlier = state.cycle_with.take().filter(|other| find_running(broker, other).is_some());
        let copies = broker.extension(Mutex::<Copies>::default);
        let mut copies = copies.lock();
        state.cycle_with = earlier.or_else(|| copies.last_sink(&to, &from));
        let Some(other) = &state.cycle_with else {
            copies.0.entry(from).or_default().insert(to, Arc::downgrade(&self.context.control));
            return Ok(true);
        };
        let reason = format!(
            "the table {target} is set aside, because its own changes would come back to it through the sink {other}, and undo \
             newer ones; drop one of the sinks, and request a snapshot for the other"
        );
        state.refuse_from(&record.position(), reason);
        Ok(false)
    }
}
