//! Marks the work that is counted, and removes what would make two runs differ: the time and the order of threads.
//!
//! The work of every thread counts, so moving work to a background thread hides nothing.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);
static CLOCK_READS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Whether this thread is inside [`uncounted`].
    static IS_PAUSED: Cell<bool> = const { Cell::new(false) };
}

/// Counts `work`, which returns its number of operations, and prints the totals that Valgrind does not report.
pub(crate) fn measure(work: impl FnOnce() -> u64) {
    wait_for_idle_threads();
    mark("counts:start");
    // Relaxed (all four): the other threads are idle.
    ALLOCATIONS.store(0, Ordering::Relaxed);
    CLOCK_READS.store(0, Ordering::Relaxed);
    callgrind(START_INSTRUMENTATION);
    let operations = work();
    settle();
    callgrind(STOP_INSTRUMENTATION);
    let allocations = ALLOCATIONS.load(Ordering::Relaxed);
    let clock_reads = CLOCK_READS.load(Ordering::Relaxed);
    mark("counts:stop");
    println!("{operations} {allocations} {clock_reads}");
}

/// Runs `work` without counting what the calling thread does. The other threads still count.
pub(crate) fn uncounted(work: impl FnOnce()) {
    callgrind(TOGGLE_COLLECT);
    IS_PAUSED.set(true);
    mark("counts:pause");
    work();
    mark("counts:resume");
    IS_PAUSED.set(false);
    callgrind(TOGGLE_COLLECT);
}

/// Lets the background threads finish their work, so that the next operation does not race with them.
pub(crate) fn settle() {
    uncounted(wait_for_idle_threads);
}

/// Waits until all other threads sleep, and none has run since the previous look. One look is not enough, because Valgrind runs
/// one thread at a time, and a thread that waits for its turn sleeps too.
fn wait_for_idle_threads() {
    let mut previous = None;
    loop {
        std::thread::sleep(Duration::from_micros(100));
        let switches = context_switches_if_asleep();
        if switches.is_some() && switches == previous {
            return;
        }
        previous = switches;
    }
}

/// Returns the kernel's counts of context switches for the other threads, or `None` unless all of them sleep.
fn context_switches_if_asleep() -> Option<String> {
    let main_thread = std::process::id().to_string();
    let mut switches = String::new();
    for thread in fs::read_dir("/proc/self/task").expect("cannot list the threads") {
        let thread = thread.ok()?;
        if thread.file_name() != *main_thread {
            let status = fs::read_to_string(thread.path().join("status")).ok()?;
            let (_, after_state) = status.split_once("State:\tS")?;
            switches.extend(after_state.lines().filter(|line| line.contains("ctxt_switches")));
        }
    }
    Some(switches)
}

/// Puts `name` into Valgrind's trace of system calls.
fn mark(name: &str) {
    let _ = fs::read_link(Path::new(name));
}

// The client requests of `valgrind/callgrind.h`.
const TOGGLE_COLLECT: u64 = 0x4354_0002;
const START_INSTRUMENTATION: u64 = 0x4354_0004;
const STOP_INSTRUMENTATION: u64 = 0x4354_0005;

/// Sends a request to callgrind with the instruction sequence of `valgrind/valgrind.h`. It does nothing on a real processor.
fn callgrind(request: u64) {
    let arguments = [request, 0, 0, 0, 0, 0];
    // SAFETY: the rotations add up to 128 bits, so they restore `rdi`. Valgrind only reads `arguments`, and writes `rdx`.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        std::arch::asm!(
            "rol rdi, 3", "rol rdi, 13", "rol rdi, 61", "rol rdi, 51", "xchg rbx, rbx",
            in("rax") arguments.as_ptr(),
            inout("rdx") 0_u64 => _,
        );
    }
    #[cfg(not(target_arch = "x86_64"))]
    panic!("the client request {arguments:?} needs x86-64");
}

fn count(counter: &AtomicU64) {
    if !IS_PAUSED.get() {
        // Relaxed: only the sum matters.
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Replaces the C library's function for the whole program, with clocks that stand still.
///
/// Valgrind is about 50 times slower than the processor, so work that is due once per tick would be counted far too often, and
/// more often on a busy machine. `Clock::manual` would prevent that too, but the library takes other paths with it.
///
/// # Safety
/// `time` must be valid for a write.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(_clock: libc::clockid_t, time: *mut libc::timespec) -> libc::c_int {
    count(&CLOCK_READS);
    // As a monotonic time, this is decades ahead of the kernel's, so no timed wait expires either.
    // SAFETY: the caller guarantees it.
    unsafe { time.write(libc::timespec { tv_sec: 1_800_000_000, tv_nsec: 0 }) };
    0
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: every method passes its arguments on to the system's allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(&ALLOCATIONS);
        // SAFETY: the caller has the same obligations.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(&ALLOCATIONS);
        // SAFETY: the caller has the same obligations.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(&ALLOCATIONS);
        // SAFETY: the caller has the same obligations.
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller has the same obligations.
        unsafe { System.dealloc(block, layout) }
    }
}
