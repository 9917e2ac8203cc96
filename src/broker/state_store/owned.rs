//! Owned stores: large tables, such as the committed offsets, that one node at a time writes.
//!
//! Unlike a [`StateStore`](super::table::StateStore), the owner of such a table encodes and appends its own changes, under
//! the table's lock (CHANGELOG-1). The store replays the [changelog](super::changelog), and rewrites it in chunks.

use std::marker::PhantomData;
use std::ops::ControlFlow;
use std::time::Duration;

use crate::broker::state_store::changelog::{Change, Changelog, RecordDecodeError};
use crate::broker::topic::registry::Registry;
use crate::common::error::Result;
use crate::platform::sync::plain::{Mutex, MutexGuard, RwLock, RwLockWriteGuard};

/// The in-memory table of an [`OwnedStore`].
pub(crate) trait OwnedTable {
    /// The position of a rewrite in the table. The default is the start.
    type Cursor: Default;

    /// Applies a record of the changelog.
    ///
    /// # Errors
    /// [`RecordDecodeError`] if it is not a record of this table.
    fn apply_record(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordDecodeError>;

    /// Encodes the rows that follow `cursor`, and advances it. Returns `Break` with the last ones. Other users of the table
    /// wait meanwhile.
    fn next_chunk(&mut self, cursor: &mut Self::Cursor) -> (Vec<Change>, ControlFlow<()>);
}

/// The lock of a table.
pub(crate) trait TableLock<T>: From<T> {
    /// Runs `change` under the lock, and then lets a waiting thread go first.
    fn with<R>(&self, change: impl FnOnce(&mut T) -> R) -> R;
}

impl<T> TableLock<T> for Mutex<T> {
    fn with<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let mut table = self.lock();
        let result = change(&mut table);
        MutexGuard::unlock_fair(table);
        result
    }
}

impl<T> TableLock<T> for RwLock<T> {
    fn with<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let mut table = self.write();
        let result = change(&mut table);
        RwLockWriteGuard::unlock_fair(table);
        result
    }
}

/// The way in which a store opens its changelog.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Access {
    /// As [`Changelog::open`].
    Write,
    /// As [`Changelog::follow`].
    Follow { repair_timeout: Duration },
}

/// An in-memory table and the changelog that persists it.
#[derive(Debug)]
pub(crate) struct OwnedStore<T, L = Mutex<T>> {
    pub(crate) changelog: Changelog,
    /// Changes are appended under this lock, so the table and the changelog see them in the same order. Lock order: this
    /// lock, then a partition's append lock.
    pub(crate) table: L,
    rows: PhantomData<fn() -> T>,
}

impl<T: OwnedTable, L: TableLock<T>> OwnedStore<T, L> {
    /// Opens the changelog `topic`, and replays it into `table`.
    ///
    /// # Errors
    /// The errors of [`Changelog::open`] or [`Changelog::follow`].
    pub(crate) fn open(registry: &Registry, topic: &str, access: Access, mut table: T) -> Result<Self> {
        let each = |key: &[u8], value: Option<&[u8]>| table.apply_record(key, value);
        let changelog = match access {
            Access::Write => Changelog::open(registry, topic, each),
            Access::Follow { repair_timeout } => Changelog::follow(registry, topic, repair_timeout, each),
        }?;
        Ok(Self { changelog, table: table.into(), rows: PhantomData })
    }

    /// Compacts the changelog, and returns the cursor after the last chunk. Calls `before_chunk` without the table's lock,
    /// which the caller must not hold either.
    ///
    /// # Errors
    /// The errors of [`Changelog::rewrite`]. The changelog stays valid, so a caller may leave it to a later call.
    pub(crate) fn rewrite(&self, mut before_chunk: impl FnMut()) -> Result<T::Cursor> {
        let mut cursor = T::Cursor::default();
        self.changelog.rewrite(|| {
            before_chunk();
            self.table.with(|table| {
                let (changes, flow) = table.next_chunk(&mut cursor);
                self.changelog.append(changes).map(|_| flow) // CHANGELOG-2
            })
        })?;
        Ok(cursor)
    }
}
