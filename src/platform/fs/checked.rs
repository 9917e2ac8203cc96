//! Decides how far unsafe code may rely on a [`Region`].
//!
//! [`File`] is a safe trait and `Region` has public fields, so [`File::map`] can return any memory, and can keep it. This
//! crate's own files therefore [`vouch`] for each region that they create. They do so through a thread-local variable, which
//! the application cannot reach, and which also works through a file of the application that only forwards the call.

use std::cell::Cell;
use std::io;
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::platform::fs::{File, Region};

/// What is known about a region.
#[derive(Clone, Debug)]
pub(crate) enum Origin {
    /// `Disk` has made it, and nothing else refers to it.
    Disk { is_writable: bool },
    /// It is a file of a broker in memory, whose file system the application cannot reach.
    Private,
    /// It is a file of a simulated machine, which the application can change at any time.
    Simulated(Arc<Rewrites>),
    /// The application has made it or kept it. It may be read-only, and may change at any time.
    Unknown,
}

/// A region that is aligned to eight bytes and has the requested length, with its origin.
#[derive(Debug)]
pub(crate) struct CheckedRegion {
    region: Region,
    len: usize,
    origin: Origin,
}

/// The state of a thread's call of [`CheckedRegion::map`].
enum Call {
    None,
    Started,
    Vouched(Region, Origin),
}

/// Sets the state of this thread's call, and returns the previous one.
fn replace_call(call: Call) -> Call {
    thread_local! {
        // Without a destructor, it also works for a producer that is dropped while its thread exits.
        static CALL: Cell<ManuallyDrop<Call>> = const { Cell::new(ManuallyDrop::new(Call::None)) };
    }
    ManuallyDrop::into_inner(CALL.replace(ManuallyDrop::new(call)))
}

/// Records the origin of `region`, if this thread is in [`CheckedRegion::map`].
pub(super) fn vouch(region: Region, origin: Origin) -> Region {
    if !matches!(replace_call(Call::None), Call::None) {
        replace_call(Call::Vouched(region.clone(), origin));
    }
    region
}

impl CheckedRegion {
    /// Maps the first `len` bytes of `file`.
    ///
    /// # Errors
    /// The errors of [`File::map`], and `InvalidInput` if its region is too short or not aligned.
    pub(crate) fn map(file: &dyn File, len: usize) -> io::Result<Self> {
        replace_call(Call::Started);
        let mapped = file.map(len);
        let call = replace_call(Call::None);
        let mut region = mapped?;
        let mut origin = match &call {
            // The clone has kept the memory, so no other region can have its address.
            Call::Vouched(own, origin) if own.as_ptr() == region.as_ptr() => origin.clone(),
            _ => Origin::Unknown,
        };
        drop(call);
        let (available, is_shared) = match &mut region {
            Region::Mapped(map) => (map.len(), Arc::get_mut(map).is_none()),
            Region::Memory(words, claimed) => (size_of_val(&words[..]).min(*claimed), Arc::get_mut(words).is_none()),
        };
        if is_shared && matches!(origin, Origin::Disk { .. }) {
            origin = Origin::Unknown;
        }
        if available < len || !region.as_ptr().addr().is_multiple_of(8) {
            let at = region.as_ptr();
            let reason = format!("File::map returned {available} bytes at {at:p}, instead of {len} at a multiple of 8");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        Ok(Self { region, len, origin })
    }

    /// Returns `len` bytes of private memory.
    #[cfg(test)]
    pub(crate) fn zeroed(len: usize) -> Self {
        let words = bytemuck::allocation::zeroed_slice_box(len.div_ceil(8));
        Self { region: Region::Memory(Arc::new(words), len), len, origin: Origin::Private }
    }

    /// Returns the kernel's map, if this is one.
    pub(crate) fn mapped(&self) -> Option<&Arc<memmap2::MmapRaw>> {
        match &self.region {
            Region::Mapped(map) => Some(map),
            Region::Memory(..) => None,
        }
    }

    /// Returns the region, the length that was checked, and the origin.
    pub(crate) fn into_parts(self) -> (Region, usize, Origin) {
        (self.region, self.len, self.origin)
    }
}

/// Tells the maps of a simulated file that bytes which they have copied may have changed. Memory safety does not depend on it.
#[derive(Debug, Default)]
pub(crate) struct Rewrites {
    /// The highest byte position up to which a map has copied the file.
    copied_end: AtomicU64,
    count: AtomicU64,
}

impl Rewrites {
    /// Records that a map is about to copy the bytes below `end`.
    pub(crate) fn before_copy(&self, end: u64) {
        // AcqRel: pairs with `after_write`. Either the copy has the write, or the write is counted.
        self.copied_end.fetch_max(end, Ordering::AcqRel);
    }

    /// Records that bytes from position `at` on have been written.
    pub(super) fn after_write(&self, at: u64) {
        // AcqRel: pairs with `before_copy`, for which a plain load would not do.
        if at < self.copied_end.fetch_add(0, Ordering::AcqRel) {
            // Release: pairs with the Acquire in `count`.
            self.count.fetch_add(1, Ordering::Release);
        }
    }

    /// Returns the number of writes to bytes that had been copied.
    pub(crate) fn count(&self) -> u64 {
        // Acquire: pairs with the Release in `after_write`.
        self.count.load(Ordering::Acquire)
    }
}
