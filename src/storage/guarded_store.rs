//! Stores through a memory map that survive a page fault that the kernel cannot serve.
//!
//! A store into a mapped file faults whenever the page has been written back since the last one. If the disk has failed
//! or the file system has become read-only, the kernel answers with SIGBUS, which would end a program that only sends. No
//! check in advance can rule that out. On Linux for x86-64 and ARM64, each store is therefore a leaf function in assembly, and a
//! signal handler makes that function return. A frame is then written with `pwrite`, which reports the error. So is the
//! word of an ack. Other words are only hints for followers, and are left as they were.
//!
//! The handler is installed before the first store into a file. It keeps the flags and the mask of the one that was installed
//! before, and passes every other SIGBUS on to that. If the application replaces it later, this protection is lost. Other
//! systems store nothing through a map, and Linux on other processors does not have the protection.
//!
//! On XFS and btrfs a full disk raises SIGBUS too, so their segments are stored to only while the handler is in place.
//!
//! No handler runs on a thread that blocks SIGBUS, as those of a daemon with `sigwait` do. Such a thread leaves its stores to
//! the kernel. Reading the signal mask takes a system call, so appends do that once for each tick of the clock.
#![allow(unsafe_code)] // Mapped memory and signal handlers have no safe API.

/// The minimum length of a payload. A batch's header alone is longer.
pub(super) const PAYLOAD_MIN: usize = 16;

#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))]
pub(crate) use guarded::check_signal_mask;
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))]
pub(super) use guarded::{has_handler, increment_word, install_handler, is_guarded, store_frame, store_word};
#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"), not(miri))))]
pub(crate) use plain::check_signal_mask;
#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"), not(miri))))]
pub(super) use plain::{has_handler, increment_word, install_handler, is_guarded, store_frame, store_word};

#[cfg(all(
    feature = "queues",
    target_os = "linux",
    any(target_arch = "x86_64", target_arch = "aarch64"),
    not(miri)
))]
pub(super) use guarded::try_store_word;
#[cfg(all(
    feature = "queues",
    not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))
))]
pub(super) use plain::try_store_word;

#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))]
mod guarded {
    use std::cell::Cell;
    use std::ffi::{c_int, c_void};
    use std::sync::atomic::AtomicU32;
    use std::sync::{Once, OnceLock};
    use std::{mem, ptr};

    /// The distance from the start of each storing function to the code by which it returns after a fault.
    const FAILED_AT: usize = 64;

    /// The action that SIGBUS had before.
    static PREVIOUS: OnceLock<libc::sigaction> = OnceLock::new();

    /// A tick that no clock shows.
    const NO_TICK: i64 = i64::MIN;

    thread_local! {
        /// The tick at which this thread last read its signal mask.
        static CHECKED_AT: Cell<i64> = const { Cell::new(NO_TICK) };
        /// Whether that mask let SIGBUS through, or `None` if the thread has not read it.
        static IS_ALLOWED: Cell<Option<bool>> = const { Cell::new(None) };
    }

    /// Reads this thread's signal mask, unless it has done so at the same `tick` of a clock.
    #[inline(always)]
    pub(crate) fn check_signal_mask(tick: Option<i64>) {
        if tick != Some(CHECKED_AT.get()) {
            CHECKED_AT.set(tick.unwrap_or(NO_TICK));
            IS_ALLOWED.set(Some(allows_bus_error()));
        }
    }

    #[cold]
    fn allows_bus_error() -> bool {
        // SAFETY: the set has only integers.
        let mut blocked: libc::sigset_t = unsafe { mem::zeroed() };
        // SAFETY: without a new mask, the call only fills in `blocked`.
        let is_known = unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, ptr::null(), &raw mut blocked) } == 0;
        // SAFETY: the set is initialized.
        is_known && unsafe { libc::sigismember(&raw const blocked, libc::SIGBUS) } == 0
    }

    /// Returns whether a fault would reach the handler, according to this thread's last [`check_signal_mask`].
    #[inline(always)]
    pub(in crate::storage) fn is_guarded() -> bool {
        IS_ALLOWED.get() == Some(true) || is_allowed_unchecked()
    }

    #[cold]
    fn is_allowed_unchecked() -> bool {
        IS_ALLOWED.get().is_none() && allows_bus_error()
    }

    /// Stores `value` in `word`, with at least release ordering. An unguarded thread only changes the word.
    #[inline]
    pub(in crate::storage) fn store_word(word: &AtomicU32, value: u32) {
        if is_guarded() { _ = store_word_directly(word, value) } else { change_in_kernel(word) }
    }

    /// Stores `value` in `word`. Returns `false`, and has changed nothing, if the page is inaccessible or the thread is unguarded.
    #[inline]
    #[cfg(feature = "queues")]
    pub(in crate::storage) fn try_store_word(word: &AtomicU32, value: u32) -> bool {
        if IS_ALLOWED.get().is_none() {
            check_signal_mask(None);
        }
        is_guarded() && store_word_directly(word, value)
    }

    /// Increases `word` atomically, with at least release ordering.
    pub(in crate::storage) fn increment_word(word: &AtomicU32) {
        check_signal_mask(None);
        if is_guarded() { increment_word_directly(word) } else { change_in_kernel(word) }
    }

    /// Has the kernel add to `word`. A fault is then an error of the call.
    #[cold]
    fn change_in_kernel(word: &AtomicU32) {
        use rustix::thread::futex::{Flags, WakeOp, WakeOpCmp, wake_op};
        // The largest operand. With a small one, the next store of a log's end could leave the word as it is.
        const STEP: u16 = 2047;
        // Nobody waits on these words as private futexes, so the call wakes nobody.
        let _ = wake_op(word, Flags::PRIVATE, 0, 0, word, WakeOp::Add, WakeOpCmp::Eq, STEP, 0);
    }

    /// Copies `len` bytes from `payload` to `to`, stores `tail` at `head + 8`, and last of all stores `word` at `head`.
    /// Returns `false` if a page is inaccessible, and has then not stored `word`.
    ///
    /// # Safety
    /// `len` is at least [`PAYLOAD_MIN`](super::PAYLOAD_MIN), and `payload` is valid for reads of that many bytes. `head` is
    /// aligned to 8 bytes and valid for writes of 16 bytes, and `to` for `len` bytes. No other thread accesses them.
    #[unsafe(naked)]
    pub(in crate::storage) unsafe extern "C" fn store_frame(
        head: *mut u8,
        payload: *const u8,
        len: usize,
        tail: u64,
        word: u64,
        to: *mut u8,
    ) -> bool {
        // It uses no stack, so the handler can move it from any instruction to the last two. On x86-64, other processors
        // see stores in program order.
        #[cfg(target_arch = "x86_64")]
        std::arch::naked_asm!(
            "2:",
            "sub rdx, 16",
            "xor eax, eax",
            "3:",
            "movups xmm0, [rsi + rax]",
            "movups [r9 + rax], xmm0",
            "add rax, 16",
            "cmp rax, rdx",
            "jb 3b",
            "movups xmm0, [rsi + rdx]",
            "movups [r9 + rdx], xmm0",
            "mov [rdi + 8], rcx",
            "mov [rdi], r8",
            "mov eax, 1",
            "ret",
            ".org 2b + {failed_at}, 0xcc",
            "xor eax, eax",
            "ret",
            failed_at = const FAILED_AT,
        );
        #[cfg(target_arch = "aarch64")]
        std::arch::naked_asm!(
            "2:",
            "sub x2, x2, #16",
            "mov x6, #0",
            "3:",
            "ldr q0, [x1, x6]",
            "str q0, [x5, x6]",
            "add x6, x6, #16",
            "cmp x6, x2",
            "b.lo 3b",
            "ldr q0, [x1, x2]",
            "str q0, [x5, x2]",
            "str x3, [x0, #8]",
            "stlr x4, [x0]",
            "mov w0, #1",
            "ret",
            ".org 2b + {failed_at}",
            "mov w0, #0",
            "ret",
            failed_at = const FAILED_AT,
        );
    }

    /// Stores `value` in `word`, with at least release ordering. Returns `false` if the page is inaccessible.
    #[unsafe(naked)]
    extern "C" fn store_word_directly(word: &AtomicU32, value: u32) -> bool {
        #[cfg(target_arch = "x86_64")]
        std::arch::naked_asm!(
            "2:",
            "mov [rdi], esi",
            "mov eax, 1",
            "ret",
            ".org 2b + {at}, 0xcc",
            "xor eax, eax",
            "ret",
            at = const FAILED_AT,
        );
        #[cfg(target_arch = "aarch64")]
        std::arch::naked_asm!(
            "2:",
            "stlr w1, [x0]",
            "mov w0, #1",
            "ret",
            ".org 2b + {at}",
            "mov w0, #0",
            "ret",
            at = const FAILED_AT,
        );
    }

    /// Adds 1 to `word` atomically, with at least release ordering.
    #[unsafe(naked)]
    extern "C" fn increment_word_directly(word: &AtomicU32) {
        #[cfg(target_arch = "x86_64")]
        std::arch::naked_asm!("2:", "lock inc dword ptr [rdi]", "ret", ".org 2b + {at}, 0xcc", "ret", at = const FAILED_AT);
        #[cfg(target_arch = "aarch64")]
        std::arch::naked_asm!(
            "2:",
            "ldxr w1, [x0]",
            "add w1, w1, #1",
            "stlxr w2, w1, [x0]",
            "cbnz w2, 2b",
            "ret",
            ".org 2b + {at}",
            "ret",
            at = const FAILED_AT,
        );
    }

    /// Installs the handler for SIGBUS, once per process.
    pub(in crate::storage) fn install_handler() {
        static INSTALL: Once = Once::new();
        INSTALL.call_once(|| {
            let Some(mut action) = current_action() else { return };
            PREVIOUS.get_or_init(|| action);
            action.sa_sigaction = on_bus_error as *const () as usize;
            action.sa_flags = action.sa_flags & !libc::SA_RESETHAND | libc::SA_SIGINFO;
            // SAFETY: the handler has the signature that `SA_SIGINFO` calls for, and is async-signal-safe.
            unsafe { libc::sigaction(libc::SIGBUS, &raw const action, ptr::null_mut()) };
        });
    }

    /// Installs the handler if that has not been done, and returns whether it is still the one that the kernel calls.
    pub(in crate::storage) fn has_handler() -> bool {
        install_handler();
        current_action().is_some_and(|action| action.sa_sigaction == on_bus_error as *const () as usize)
    }

    fn current_action() -> Option<libc::sigaction> {
        // SAFETY: the struct has only integers and an optional pointer, for which zero is valid.
        let mut action: libc::sigaction = unsafe { mem::zeroed() };
        // SAFETY: without a new action, the call only fills in `action`.
        (unsafe { libc::sigaction(libc::SIGBUS, ptr::null(), &raw mut action) } == 0).then_some(action)
    }

    /// # Safety
    /// Only the kernel, or another handler with the kernel's arguments, may call this.
    unsafe extern "C" fn on_bus_error(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
        type Detailed = unsafe extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);
        // SAFETY: with `SA_SIGINFO`, the kernel passes valid details. A code above 0 means that it raised the signal.
        let is_fault = unsafe { (*info).si_code } > 0;
        // SAFETY: the kernel passes the registers of the interrupted thread, and restores them from there.
        let registers = unsafe { &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext };
        #[cfg(target_arch = "x86_64")]
        let next = &mut registers.gregs[libc::REG_RIP as usize];
        #[cfg(target_arch = "aarch64")]
        let next = &mut registers.pc;
        let starts = [
            store_frame as *const () as usize,
            store_word_directly as *const () as usize,
            increment_word_directly as *const () as usize,
        ];
        let is_in = |start: &usize| is_fault && (*start..start + FAILED_AT).contains(&(*next as usize));
        if let Some(start) = starts.into_iter().find(is_in) {
            *next = (start + FAILED_AT) as _;
            return;
        }
        let Some(previous) = PREVIOUS.get() else { return };
        if previous.sa_flags & libc::SA_RESETHAND != 0 {
            // SAFETY: restoring the default action is async-signal-safe. The kernel would have done so for that handler.
            unsafe { libc::signal(signal, libc::SIG_DFL) };
        }
        match previous.sa_sigaction {
            libc::SIG_IGN if !is_fault => {}
            libc::SIG_DFL | libc::SIG_IGN => {
                // SAFETY: restoring the default action is async-signal-safe.
                unsafe { libc::signal(signal, libc::SIG_DFL) };
                // SAFETY: so is this call. The signal ends the process when the handler returns.
                unsafe { libc::raise(signal) };
            }
            handler if previous.sa_flags & libc::SA_SIGINFO != 0 => {
                // SAFETY: the flag says that the handler has this signature.
                let handler = unsafe { mem::transmute::<usize, Detailed>(handler) };
                // SAFETY: it gets the arguments that the kernel would have given it.
                unsafe { handler(signal, info, context) };
            }
            handler => {
                // SAFETY: without the flag, a handler takes only the signal's number.
                let handler = unsafe { mem::transmute::<usize, extern "C" fn(c_int)>(handler) };
                handler(signal);
            }
        }
    }
}

#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"), not(miri))))]
mod plain {
    use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

    pub(in crate::storage) fn install_handler() {}

    pub(in crate::storage) fn has_handler() -> bool {
        false
    }

    pub(crate) fn check_signal_mask(_tick: Option<i64>) {}

    /// Returns `true`, because the signal mask makes no difference without a handler.
    pub(in crate::storage) fn is_guarded() -> bool {
        true
    }

    #[inline]
    pub(in crate::storage) fn store_word(word: &AtomicU32, value: u32) {
        // Release: pairs with the Acquire in `Words::load`.
        word.store(value, Ordering::Release);
    }

    /// Returns `false`, because nothing would catch a fault.
    #[cfg(feature = "queues")]
    pub(in crate::storage) fn try_store_word(_word: &AtomicU32, _value: u32) -> bool {
        false
    }

    pub(in crate::storage) fn increment_word(word: &AtomicU32) {
        // Release: pairs with the Acquire in `Words::load`.
        word.fetch_add(1, Ordering::Release);
    }

    /// Copies `len` bytes from `payload` to `to`, stores `tail` at `head + 8`, and last of all stores `word` at `head`.
    ///
    /// # Safety
    /// `payload` is valid for reads of `len` bytes. `head` is aligned to 8 bytes and valid for writes of 16 bytes, and `to`
    /// for `len` bytes. No other thread accesses them.
    #[inline]
    pub(in crate::storage) unsafe fn store_frame(
        head: *mut u8,
        payload: *const u8,
        len: usize,
        tail: u64,
        word: u64,
        to: *mut u8,
    ) -> bool {
        // SAFETY: the caller guarantees both ranges.
        unsafe { to.copy_from_nonoverlapping(payload, len) };
        // SAFETY: the word is aligned and within the range.
        unsafe { head.wrapping_add(8).cast::<u64>().write(tail) };
        // SAFETY: so is this one.
        let first = unsafe { AtomicU64::from_ptr(head.cast()) };
        // Release: pairs with the Acquire fence in `Map::load` of a following process.
        first.store(word, Ordering::Release);
        true
    }
}

#[cfg(all(test, target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"), not(miri)))]
mod tests {
    /// Returns the handler of SIGBUS, and its flag for an alternate stack.
    fn action() -> (usize, i32) {
        // SAFETY: zero is valid for every field.
        let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
        // SAFETY: without a new action, the call only fills in `action`.
        unsafe { libc::sigaction(libc::SIGBUS, std::ptr::null(), &raw mut action) };
        (action.sa_sigaction, action.sa_flags & libc::SA_ONSTACK)
    }

    #[test]
    fn handler_keeps_the_flags() {
        // Handlers belong to the whole process, so the test runs again in a process of its own.
        const IS_HOST: &str = "HEADWATER_TEST_HOST";
        if std::env::var_os(IS_HOST).is_none() {
            let mut host = std::process::Command::new(std::env::current_exe().expect("this test program"));
            host.arg("guarded_store::tests::handler_keeps").env(IS_HOST, "1");
            let output = host.output().expect("it starts");
            return assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
        }
        // SAFETY: the default action is valid.
        unsafe { libc::signal(libc::SIGBUS, libc::SIG_DFL) };
        assert_eq!(action(), (libc::SIG_DFL, 0));
        super::install_handler();
        assert!(matches!(action(), (1.., 0)), "{:?}", action());
        assert!(super::has_handler());
        // SAFETY: the default action is valid.
        unsafe { libc::signal(libc::SIGBUS, libc::SIG_DFL) };
        assert!(!super::has_handler(), "the application has replaced the handler");
    }
}
