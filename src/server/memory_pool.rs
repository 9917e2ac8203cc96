//! The memory budget for the requests of all connections.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::server::connection::End;
use crate::server::kafka_connection::BUFFER_FREE;

/// Short requests have one such part of the memory for themselves.
const SHORT_SHARE: usize = 8;
/// How long room is waited for.
const ROOM_MAX: Duration = Duration::from_secs(30);
/// What pages may take together that are on their way.
pub(super) const PAGES_BYTES: usize = 16 << 20;

/// What all requests and answers that are longer than [`BUFFER_FREE`] may take together, in KiB. Who waits does so in line,
/// and keeps what has become free since: so short ones have a share in which they do not stand behind long ones.
#[derive(Clone, Debug)]
pub(super) struct Memory {
    /// The longest request or answer, in bytes.
    pub(super) longest: usize,
    room: Arc<Semaphore>,
    /// For what has up to a quarter of it.
    short: Arc<Semaphore>,
    short_max: u32,
    /// Pages are not to wait, nor to fail, for Kafka's clients.
    pub(super) pages: Arc<Semaphore>,
}

impl Memory {
    pub(super) fn new(bytes: usize) -> Self {
        let share = bytes / SHORT_SHARE;
        let room = |bytes: usize| Arc::new(Semaphore::new(bytes >> 10));
        Self {
            longest: (bytes - share).max(BUFFER_FREE),
            room: room(bytes - share),
            short: room(share),
            short_max: u32::try_from(share >> 12).unwrap_or(u32::MAX),
            pages: room(PAGES_BYTES),
        }
    }

    /// Room for so many KiB, if there is some now.
    pub(super) fn take(&self, kib: u32) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.room).try_acquire_many_owned(kib).ok()
    }

    /// Waits for it, for as long as clients wait for an answer.
    pub(super) async fn wait_for(&self, kib: u32) -> Result<Option<OwnedSemaphorePermit>, End> {
        if let Some(taken) = self.take(kib) {
            return Ok(Some(taken));
        }
        let line = if kib <= self.short_max { &self.short } else { &self.room };
        let taken = timeout(ROOM_MAX, Arc::clone(line).acquire_many_owned(kib)).await;
        taken.map(Result::ok).map_err(|_| End::Late)
    }
}
