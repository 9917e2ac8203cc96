//! Software prefetch: hints that make the CPU load cache lines before they are used.
//!
//! A slot's cache line moves from the writer's core to the reader's and back on every lap, and each move takes 50 to
//! 200 ns. The hardware prefetcher hides little of that, and an atomic claim for each value keeps the misses from
//! overlapping. Both sides know a range of slots in advance, so they request all of its lines at once.
//!
//! The hints are only implemented for x86-64, where their effect was measured.

/// The way in which the caller will use the memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

const LINE_BYTES: usize = 64;
/// Maximum number of lines that one call requests. A core can only have a few dozen misses in flight.
const LINES_MAX: usize = 32;

/// Requests the first cache lines of `items`.
#[inline]
pub(super) fn warm<I>(items: &[I], access: Access) {
    let lines = size_of_val(items).div_ceil(LINE_BYTES).min(LINES_MAX);
    (0..lines).for_each(|line| request(items.as_ptr().cast::<u8>().wrapping_add(line * LINE_BYTES), access));
}

#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline(always)]
fn request(line: *const u8, access: Access) {
    use std::arch::asm;

    // `_mm_prefetch` only emits `prefetchw` with a target feature that default builds lack. Processors without that
    // feature ignore the instruction.
    match access {
        // SAFETY: a prefetch never faults, and changes no memory and no register.
        Access::Read => unsafe { asm!("prefetcht0 [{}]", in(reg) line, options(nostack, readonly, preserves_flags)) },
        // SAFETY: a prefetch never faults, and changes no memory and no register.
        Access::Write => unsafe { asm!("prefetchw [{}]", in(reg) line, options(nostack, readonly, preserves_flags)) },
    }
}

#[cfg(not(all(target_arch = "x86_64", not(miri))))]
#[inline(always)]
fn request(_: *const u8, _: Access) {}
