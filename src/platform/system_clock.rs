//! The clocks of Linux that the standard library does not expose.
//!
//! They are read through the C library, as the standard library reads its own. `rustix` looks for the vDSO in the kernel's
//! auxiliary vector. Under Valgrind that address is not mapped, so the first call would crash the program.
#![allow(unsafe_code)] // A C function has no safe form.

/// Returns the seconds and nanoseconds since the Unix epoch, as of the last timer tick.
#[cfg(target_pointer_width = "64")]
#[inline]
pub(crate) fn realtime_coarse() -> (i64, i64) {
    read(libc::CLOCK_REALTIME_COARSE)
}

/// Returns the seconds and nanoseconds of the clock that the deadlines of futexes refer to.
#[cfg(feature = "queues")]
pub(crate) fn monotonic() -> (i64, i64) {
    read(libc::CLOCK_MONOTONIC)
}

#[inline]
#[allow(clippy::useless_conversion, reason = "the fields have 32 bits on some targets")]
fn read(clock: libc::clockid_t) -> (i64, i64) {
    // SAFETY: the struct has only integers, for which zero is valid.
    let mut now: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: the call only fills in `now`.
    let status = unsafe { libc::clock_gettime(clock, &raw mut now) };
    assert_eq!(status, 0, "clock_gettime failed for clock {clock}");
    (now.tv_sec.into(), now.tv_nsec.into())
}
