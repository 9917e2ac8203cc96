//! A memory map that several processes access as atomic 32-bit words, and the futex calls on those words.
//!
//! The map is not of a segment, so its words may change at any time. They are never borrowed as plain bytes.
#![allow(unsafe_code)] // Mapped memory has no safe API.

use std::num::NonZeroU32;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU32;
#[cfg(feature = "queues")]
use std::sync::atomic::{Ordering, fence};
#[cfg(feature = "queues")]
use std::time::Duration;

use crate::platform::fs::checked::{CheckedRegion, Origin};
use crate::platform::fs::{File, Region};
use crate::storage::guarded_store;

/// Whether this platform has futexes that work across processes.
pub(super) const HAS_FUTEX: bool = cfg!(all(target_os = "linux", not(miri)));

/// The reason why a sleep on a futex ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux has futexes"))]
#[cfg_attr(not(feature = "queues"), allow(dead_code))]
pub(crate) enum SleepEnd {
    /// Another thread or process woke the sleeper.
    Woken,
    /// The word no longer had the expected value, or a signal interrupted the call.
    Interrupted,
    TimedOut,
    /// The kernel rejected the call, so the caller has not slept.
    Failed,
}

/// A shared map of the beginning of a file. Positions are in bytes, and multiples of 4.
#[derive(Debug)]
pub(super) struct Words {
    region: Region,
    is_writable: bool,
}

impl Words {
    /// Maps the first `len` bytes of `file`. Returns `None` if the file is shorter, or unless other processes are known to
    /// share the memory.
    pub(super) fn map(file: &dyn File, len: usize) -> Option<Self> {
        match CheckedRegion::map(file, len).ok()?.into_parts() {
            (region @ Region::Mapped(_), _, Origin::Disk { is_writable }) => Some(Self { region, is_writable }),
            _ => None,
        }
    }

    pub(super) fn is_writable(&self) -> bool {
        self.is_writable
    }

    #[inline]
    fn word(&self, at: usize) -> &AtomicU32 {
        assert!(at.is_multiple_of(4) && at < self.region.len() / 4 * 4, "a word at {at} of {}", self.region.len());
        // SAFETY: the region starts at a page, so the word is aligned, and it lies within the region, which the borrow of
        // `self` keeps mapped. This process accesses it only atomically or through the kernel. A read-only map gets only
        // relaxed loads, which never write. The file is never shortened (F-46).
        unsafe { AtomicU32::from_ptr(self.region.as_ptr().wrapping_add(at).cast()) }
    }

    /// Loads a word. The caller then sees what was written before the word was stored.
    #[inline]
    #[cfg(feature = "queues")]
    pub(super) fn load(&self, at: usize) -> u32 {
        // Relaxed: Rust allows no other atomic access to read-only memory.
        let value = self.word(at).load(Ordering::Relaxed);
        // Acquire: pairs with the Release in `SharedWord::store` and `increment`.
        fence(Ordering::Acquire);
        u32::from_le(value)
    }

    /// Returns a handle for storing a word. The map must be writable, and its blocks allocated.
    pub(super) fn share(&self, at: usize) -> SharedWord {
        assert!(self.is_writable, "a store at {at} of a read-only map");
        guarded_store::install_handler();
        SharedWord { word: NonNull::from(self.word(at)), _region: self.region.clone() }
    }

    /// Changes a word that several threads may change at once. The map must be writable, and its blocks allocated.
    pub(super) fn increment(&self, at: usize) {
        assert!(self.is_writable, "a store at {at} of a read-only map");
        guarded_store::increment_word(self.word(at));
    }
}

/// A writable map of a small file whose words only this process changes.
#[cfg(feature = "queues")]
pub(crate) struct MappedWords(Words);

#[cfg(feature = "queues")]
impl MappedWords {
    /// Maps the first `len` bytes of `file`, which have been written. Returns `None` unless a failed store can be survived.
    pub(crate) fn of(fs: &dyn crate::platform::fs::Fs, file: &dyn File, len: usize) -> Option<Self> {
        let may_store = fs.has_unified_cache() && file.guarded_write_unit().is_some() && guarded_store::has_handler();
        may_store.then(|| Words::map(file, len)).flatten().filter(Words::is_writable).map(Self)
    }

    /// Stores a word, and returns whether that has worked. If not, a write to the file reports the cause.
    #[inline]
    pub(crate) fn try_store(&self, at: usize, value: u32) -> bool {
        guarded_store::try_store_word(self.0.word(at), value.to_le())
    }
}

/// One writable word of a map. Every append stores one, so its address is computed and checked only once.
#[derive(Debug)]
pub(super) struct SharedWord {
    word: NonNull<AtomicU32>,
    /// Keeps the word mapped.
    _region: Region,
}

// SAFETY: the pointer stands for a `&AtomicU32`, which is `Send`.
unsafe impl Send for SharedWord {}
// SAFETY: the pointer stands for a `&AtomicU32`, which is `Sync`.
unsafe impl Sync for SharedWord {}

impl SharedWord {
    #[inline]
    pub(super) fn store(&self, value: u32) {
        // SAFETY: the pointer came from `Words::word`, and `_region` keeps that map alive.
        let word = unsafe { self.word.as_ref() };
        guarded_store::store_word(word, value.to_le());
    }
}

#[cfg(target_os = "linux")]
impl Words {
    /// Wakes all threads, in any process, that sleep on a word with one of `bits`. Returns whether there were any.
    pub(super) fn wake(&self, at: usize, bits: NonZeroU32) -> bool {
        use rustix::thread::futex::{Flags, wake_bitset};
        wake_bitset(self.word(at), Flags::empty(), i32::MAX.unsigned_abs(), bits).is_ok_and(|woken| woken > 0)
    }

    /// Blocks until a wake with one of `bits`, for at most `timeout`, unless the word differs from `expected`.
    #[cfg(feature = "queues")]
    pub(super) fn sleep(&self, at: usize, expected: u32, bits: NonZeroU32, timeout: Duration) -> SleepEnd {
        use rustix::io::Errno;
        use rustix::thread::futex::{Flags, Timespec, wait_bitset};
        let (tv_sec, tv_nsec) = crate::platform::system_clock::monotonic();
        let now = Timespec { tv_sec, tv_nsec };
        let Some(until) = Timespec::try_from(timeout).ok().and_then(|timeout| now.checked_add(timeout)) else {
            return SleepEnd::Failed;
        };
        match wait_bitset(self.word(at), Flags::empty(), expected.to_le(), Some(&until), bits) {
            Ok(()) => SleepEnd::Woken,
            Err(Errno::AGAIN | Errno::INTR) => SleepEnd::Interrupted,
            Err(Errno::TIMEDOUT) => SleepEnd::TimedOut,
            Err(_) => SleepEnd::Failed,
        }
    }
}

#[cfg(not(target_os = "linux"))]
impl Words {
    pub(super) fn wake(&self, _: usize, _: NonZeroU32) -> bool {
        false
    }

    pub(super) fn sleep(&self, _: usize, _: u32, _: NonZeroU32, _: Duration) -> SleepEnd {
        SleepEnd::Failed
    }
}
