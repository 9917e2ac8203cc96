//! Immutable pages for the state of a source that is too large to store with every flush (format rule F-71).
//!
//! A source writes a page before the checkpoint that refers to it, and deletes it after a durable checkpoint has stopped
//! doing so. A page has a random ID and never changes, so an instance that has lost the pipeline can only leave garbage.
//! A Kafka sink numbers its pages and overwrites them, because outdated ones do no harm there.

use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::state_store::changelog::{Change, RecordDecodeError, after_version};
use crate::broker::state_store::table::{ReplicatedStore, StateStore, Table};
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::platform::sync::plain::Mutex;

const VERSION: u16 = 1; // F-71

/// The name of a pipeline, and the ID of one of its pages.
type Key = (String, u64);

#[derive(Debug, Default)]
struct PageTable(Mutex<SortedMap<Key, Arc<[u8]>>>);

impl Table for PageTable {
    type Entry = (Key, Option<Arc<[u8]>>);
    const TOPIC: &str = "__headwater_pipeline_pages"; // F-71

    fn encode(((pipeline, id), page): &Self::Entry) -> Change {
        let key = [&VERSION.to_le_bytes()[..], &id.to_le_bytes(), pipeline.as_bytes()].concat();
        Change { key, value: page.as_deref().map(Vec::from) }
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self::Entry, RecordDecodeError> {
        let malformed = RecordDecodeError::Malformed("the key of a pipeline's page is malformed");
        let mut key = after_version(key, VERSION, malformed)?;
        let id = key.u64().ok_or(malformed)?;
        Ok(((key.rest_text().ok_or(malformed)?.into(), id), value.map(Arc::from)))
    }

    fn apply(&self, entries: Vec<Self::Entry>) {
        let mut pages = self.0.lock();
        for (key, page) in entries {
            match page {
                Some(page) => pages.insert(key, page),
                None => pages.remove(&key),
            };
        }
    }

    fn entries(&self) -> Vec<Self::Entry> {
        self.0.lock().iter().map(|(key, page)| (key.clone(), Some(Arc::clone(page)))).collect()
    }

    fn len(&self) -> usize {
        self.0.lock().len()
    }
}

/// The pages of one pipeline.
pub(in crate::connect) struct Pages {
    store: Arc<StateStore<PageTable>>,
    pipeline: String,
}

impl Pages {
    /// Opens the broker's store on first use. Its topic is created with the first page.
    ///
    /// # Errors
    /// Those of [`StateStore::open`].
    pub(in crate::connect) fn of(broker: &Broker, pipeline: &str) -> Result<Self> {
        let opened = broker.extension(Mutex::<Option<Arc<StateStore<PageTable>>>>::default);
        let mut opened = opened.lock();
        let store = match &*opened {
            Some(store) => Arc::clone(store),
            None => Arc::new(StateStore::open(Arc::clone(broker.registry()), PageTable::default())?),
        };
        *opened = Some(Arc::clone(&store));
        Ok(Self { store, pipeline: pipeline.into() })
    }

    /// Returns all pages that this node knows of, by ID.
    ///
    /// # Errors
    /// An error from reading the changelog.
    pub(in crate::connect) fn all(&self) -> Result<SortedMap<u64, Arc<[u8]>>> {
        self.store.catch_up()?;
        let (pages, key) = (self.store.table().0.lock(), |id| (self.pipeline.clone(), id));
        Ok(pages.range(key(0)..=key(u64::MAX)).map(|((_, id), page)| (*id, Arc::clone(page))).collect())
    }

    /// Stores a page of up to 192 KiB, and blocks until it is durable.
    ///
    /// # Errors
    /// Those of [`StateStore::change`].
    #[cfg(any(feature = "files", feature = "kafka"))]
    pub(in crate::connect) fn put(&self, id: u64, page: Arc<[u8]>) -> Result<()> {
        self.store.change(|_| Ok(vec![((self.pipeline.clone(), id), Some(Arc::clone(&page)))]))
    }

    /// Deletes pages, and frees their space.
    ///
    /// # Errors
    /// Those of [`StateStore::change`].
    pub(in crate::connect) fn delete(&self, ids: &[u64]) -> Result<()> {
        for ids in ids.chunks(256) {
            self.store.change(|_| Ok(ids.iter().map(|id| ((self.pipeline.clone(), *id), None)).collect()))?;
        }
        // A failed compaction leaves a longer log, which the next one removes.
        let _ = (!ids.is_empty()).then(|| self.store.compact());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// F-71
    #[test]
    fn page_matches_the_documented_layout() {
        let (entry, key) = ((("p".to_string(), 7), Some(Arc::from(&b"v"[..]))), b"\x01\0\x07\0\0\0\0\0\0\0p");
        assert_eq!(PageTable::encode(&entry), Change { key: key.into(), value: Some(b"v".into()) });
        assert_eq!(PageTable::decode(key, Some(b"v")), Ok(entry));
    }
}
