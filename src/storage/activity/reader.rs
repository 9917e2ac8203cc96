//! A follower's read-only view of the `activity` file (format rule F-46).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::platform::fs::Fs;
use crate::storage::activity::layout::{
    ACTIVITY, Channels, EVENT_AT, FILE_LEN, FLAGS_AT, FUTEX_AT, HAS_SLOTS, IS_OPEN, MAGIC, Slot, VERSION, VERSION_AT,
};
use crate::storage::activity::words::{HAS_FUTEX, SleepEnd, Words};

/// A read-only map of the `activity` file. It holds no file descriptor.
#[derive(Debug)]
pub(crate) struct ActivityReader {
    words: Words,
    file_id: Option<(u64, u64)>,
}

/// The header of the `activity` file. The default stands for a file that is missing or cannot be understood.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct ActivityHeader {
    flags: u32,
    /// A number that changes with every event other than an append or a roll.
    event: u32,
}

impl ActivityHeader {
    /// Returns whether a broker announces its changes, or did until it crashed.
    pub(crate) fn is_open(self) -> bool {
        self.flags & IS_OPEN != 0
    }

    /// Returns whether every append changes its partition's slot.
    pub(crate) fn has_slots(self) -> bool {
        self.flags & HAS_SLOTS != 0
    }
}

impl ActivityReader {
    /// Maps the file in the data directory `dir`, or returns `known` if that is a map of the same file. Returns `None` if
    /// the file is missing, unreadable or too short.
    pub(crate) fn open(fs: &dyn Fs, dir: &Path, known: Option<&Arc<Self>>) -> Option<Arc<Self>> {
        if !HAS_FUTEX || !fs.is_native() {
            return None;
        }
        let file = fs.open_read(&dir.join(ACTIVITY)).ok()?;
        let file_id = file.id();
        match known.filter(|known| known.file_id == file_id) {
            Some(known) => (file.len().ok()? >= FILE_LEN as u64).then(|| Arc::clone(known)),
            None => Some(Arc::new(Self { words: Words::map(&*file, FILE_LEN)?, file_id })),
        }
    }

    /// Reads the header. Its version is checked each time, because a broker of another release may take the file over.
    #[inline]
    pub(crate) fn header(&self) -> ActivityHeader {
        let magic = u64::from(self.words.load(0)) | u64::from(self.words.load(4)) << 32;
        if magic.to_le_bytes() != MAGIC || self.words.load(VERSION_AT) != VERSION {
            return ActivityHeader::default();
        }
        ActivityHeader { event: self.words.load(EVENT_AT), flags: self.words.load(FLAGS_AT) }
    }

    /// Returns the value of a slot. Call this only if the header [has slots](ActivityHeader::has_slots): otherwise their
    /// pages may be unallocated, and reading those on a full tmpfs raises SIGBUS.
    #[inline]
    pub(crate) fn slot(&self, slot: Slot) -> u32 {
        self.words.load(slot.0)
    }

    /// Blocks until the broker wakes one of `channels`, for at most `timeout`. Returns `None` without
    /// sleeping if `has_changed`, which is called late enough that no wake is lost after it.
    pub(crate) fn sleep(
        &self,
        channels: Channels,
        timeout: Duration,
        has_changed: impl FnOnce() -> bool,
    ) -> Option<SleepEnd> {
        let expected = self.words.load(FUTEX_AT);
        (!has_changed()).then(|| self.words.sleep(FUTEX_AT, expected, channels.bits(), timeout))
    }
}
