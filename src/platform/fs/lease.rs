//! Fencing of a broker whose directory another broker has opened although it is locked (F-2).
//!
//! gVisor keeps a `flock` inside its sandbox, and many FUSE mounts keep it inside the mount. Two brokers then both get the
//! lock, and would write to the same positions of the same files. So the holder also keeps a random token in the lock file,
//! and may change the directory only while the token is there.
//!
//! - LEASE-1: every change follows a read of the token by less than [`TERM_MS`]. An idle broker reads nothing.
//! - LEASE-2: an fsync succeeds only if the token is still there afterwards. That depends on no clock: a successor replaces
//!   the token before it recovers, so it finds everything that was acknowledged as durable.
//! - LEASE-3: a broker that replaces the token of a holder that may be alive waits for [`TAKEOVER_WAIT`] before it recovers.
//! - LEASE-4: a lost lease stays lost.
//!
//! The holder also stores the *scope* of its lock. A newcomer that gets the lock in the same scope knows that the holder has
//! ended, so an ordinary restart after a crash does not wait. Any other newcomer first writes a challenge. A holder that is
//! writing answers it, and the newcomer is refused. Only a holder that stays silent is fenced.
//!
//! No file system offers a conditional write. A thread that stalls for all of `TAKEOVER_WAIT` between its check and its write
//! therefore still makes that write. LEASE-2 keeps it from being acknowledged as durable, and `storage::takeover` from reaching
//! the successor's files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::RwLock;

use crate::platform::fs::File;
use crate::platform::fs::fork::{Process, check_not_inherited};
use crate::platform::time::Clock;

/// How long one read of the token permits changes, in milliseconds.
const TERM_MS: i64 = 20;
/// How long a newcomer waits for the answer to its challenge.
const ANSWER_WAIT: Duration = Duration::from_millis(100);
/// How long a newcomer waits for the last changes of a fenced holder. A CPU quota can stall a container for 100 ms.
const TAKEOVER_WAIT: Duration = Duration::from_millis(250);

/// The positions in the lock file. The line before them has the holder's process ID.
const HOLDER_AT: u64 = 12;
const CHALLENGER_AT: u64 = HOLDER_AT + 2 * LINE_LEN as u64;
/// The length of a number's line: a space or a tab for each bit, and a newline. Earlier releases parse the whole file as a
/// process ID, and ignore only white space.
const LINE_LEN: usize = 65;

/// The content of a lock file after the process ID. A number that is missing reads as 0.
struct Tokens {
    /// The token of a broker that has not released the directory, or 0.
    holder: u64,
    /// The scope of the holder's lock. Two locks with the same scope exclude each other.
    scope: u64,
    /// The token of the last broker that has asked for the directory, or the holder's as its answer.
    challenger: u64,
}

impl Tokens {
    fn read(file: &dyn File) -> io::Result<Self> {
        let mut lines = [[0; LINE_LEN]; 3];
        file.read_at(lines.as_flattened_mut(), HOLDER_AT)?;
        let decode =
            |line: [u8; LINE_LEN]| line[..64].iter().fold(0, |bits, byte| bits << 1 | u64::from(*byte == b'\t'));
        let [holder, scope, challenger] = lines.map(decode);
        Ok(Self { holder, scope, challenger })
    }

    /// Returns whether there is a holder whose lock would not exclude one in `scope`.
    fn may_have_live_holder(&self, scope: u64) -> bool {
        self.holder != 0 && self.scope != scope
    }
}

fn encode(number: u64) -> [u8; LINE_LEN] {
    std::array::from_fn(|at| match at {
        64 => b'\n',
        _ if number << at >> 63 == 1 => b'\t',
        _ => b' ',
    })
}

/// A broker's right to change its directory.
#[derive(Debug)]
struct Lease {
    dir: PathBuf,
    token: u64,
    /// The lock file, or `None` after the release.
    file: RwLock<Option<Box<dyn File>>>,
    /// The time just before the token was last found, in milliseconds. Unlike the monotonic clock, the system clock also
    /// counts the time for which the machine was suspended.
    confirmed_at: AtomicI64,
    is_lost: AtomicBool,
}

impl Lease {
    /// Fails if the lease is lost. Reads the token unless that was done within the term (LEASE-1).
    #[inline]
    fn check(&self) -> io::Result<()> {
        // A process is usually stopped on its return from a system call, so the first read may be old by the time it ends.
        for _ in 0..2 {
            if self.is_within_term() {
                break;
            }
            self.confirm()?;
        }
        Ok(())
    }

    #[inline]
    fn is_within_term(&self) -> bool {
        // Relaxed (both): they publish no other data, and a stale time only causes a read.
        let age = Clock::system().now().0.saturating_sub(self.confirmed_at.load(Ordering::Relaxed));
        (0..TERM_MS).contains(&age) && !self.is_lost.load(Ordering::Relaxed)
    }

    /// Reads the token, fails if it has been replaced, and answers a challenge.
    fn confirm(&self) -> io::Result<()> {
        // Relaxed: see `is_within_term`.
        if self.is_lost.load(Ordering::Relaxed) {
            return Err(taken_over());
        }
        let file = self.file.read();
        let Some(file) = file.as_deref() else { return Ok(()) };
        let now = Clock::system().now();
        let found = Tokens::read(file)?;
        // No broker empties the file, but a shell does that tests the lock with `flock -n 9 9>LOCK`.
        if found.holder != self.token && file.len()? > 0 {
            // Relaxed: see `is_within_term`.
            self.is_lost.store(true, Ordering::Relaxed);
            return Err(taken_over());
        }
        if found.holder == self.token && found.challenger != self.token {
            // Without an answer the newcomer takes over, which is safe too.
            let _ = file.write_at(&encode(self.token), CHALLENGER_AT);
        }
        // Relaxed: see `is_within_term`.
        self.confirmed_at.store(now.0, Ordering::Relaxed);
        Ok(())
    }
}

/// What a fenced broker reports.
pub(crate) const TAKEN_OVER: &str = "another broker has taken over the data directory, because file locks on this volume do \
                                     not reach every process, or a program has overwritten LOCK; close this broker, and \
                                     run only one on the directory";

fn taken_over() -> io::Error {
    io::Error::other(TAKEN_OVER)
}

/// The leases of one process. A forked child has its own list, because its parent's may be locked for ever there.
#[derive(Default)]
struct Leases {
    held: RwLock<Vec<Arc<Lease>>>,
    of_child: OnceLock<Box<Leases>>,
}

fn leases() -> &'static RwLock<Vec<Arc<Lease>>> {
    static ORIGINAL: Leases = Leases { held: RwLock::new(Vec::new()), of_child: OnceLock::new() };
    &(0..Process::current().depth()).fold(&ORIGINAL, |parent, _| parent.of_child.get_or_init(Box::default)).held
}

/// The lease of a broker that has the lock. Dropping it removes the tokens from the lock file, unless it is lost.
#[derive(Debug)]
pub(super) struct HeldLease {
    lease: Arc<Lease>,
    owner: Process,
}

impl HeldLease {
    /// Writes `token`, which is not 0, to the lock file of `dir`. The caller has locked that file in `scope`.
    ///
    /// # Errors
    /// `WouldBlock` if another broker has answered or was quicker. `ResourceBusy` if another broker may be running and
    /// `on_takeover` is `None`. Otherwise that is called once the other broker is fenced.
    pub(super) fn take(
        file: Box<dyn File>,
        dir: &Path,
        token: u64,
        scope: u64,
        on_takeover: Option<&mut dyn FnMut()>,
    ) -> io::Result<Self> {
        if is_held_here(&*file)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let (token, is_takeover) = negotiate(&*file, token, scope, on_takeover.is_some())?;
        let lease = Arc::new(Lease {
            dir: dir.into(),
            token,
            file: RwLock::new(Some(file)),
            confirmed_at: AtomicI64::new(i64::MIN),
            is_lost: AtomicBool::new(false),
        });
        leases().write().push(Arc::clone(&lease));
        let held = Self { lease, owner: Process::current() };
        if let Some(on_takeover) = on_takeover.filter(|_| is_takeover) {
            on_takeover();
            held.lease.confirm()?;
            if let Some(file) = held.lease.file.read().as_deref().filter(|_| token != 0) {
                // After a failure the next broker repeats the takeover.
                let _ = file.write_at(&encode(scope), HOLDER_AT + LINE_LEN as u64);
            }
        }
        Ok(held)
    }
}

/// Returns whether this process has the lease of `file`. It finds a lease by its path, so it could not fence one of two.
fn is_held_here(file: &dyn File) -> io::Result<bool> {
    let holder = Tokens::read(file)?.holder;
    let Some(lease) = leases().read().iter().find(|lease| lease.token == holder).cloned() else { return Ok(false) };
    // A copy of the directory has the same token.
    let id = lease.file.read().as_ref().and_then(|held| held.id());
    Ok(id.is_some() && id == file.id())
}

/// Becomes the holder, and returns the token that the file has from now on, and whether it has fenced another holder.
fn negotiate(file: &dyn File, mut token: u64, scope: u64, may_take_over: bool) -> io::Result<(u64, bool)> {
    let read_holder = || match Tokens::read(file)? {
        found if found.may_have_live_holder(scope) && !may_take_over => Err(io::Error::new(
            io::ErrorKind::ResourceBusy,
            "a broker has not closed the directory, and file locks on this volume cannot show whether it is still running; \
             connect to it, or start it again if it has crashed",
        )),
        found => Ok(found),
    };
    // A challenge that cannot succeed must not displace that of a broker that is starting.
    read_holder()?;
    // The order is that of Lamport's fast mutex, so at most one of several newcomers goes on without waiting.
    let has_challenged = file.write_at(&encode(token), CHALLENGER_AT).is_ok();
    let is_contested = |found: Tokens, token: u64| has_challenged && found.challenger != token;
    let found = read_holder()?;
    let is_takeover = found.may_have_live_holder(scope);
    if is_takeover {
        std::thread::sleep(ANSWER_WAIT);
        if is_contested(Tokens::read(file)?, token) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
    }
    let challenge = token;
    // Nobody shares the scope of an unfinished takeover, so the next broker repeats one that was interrupted.
    let scope = if is_takeover { token } else { scope };
    if file.write_at([encode(token), encode(scope)].as_flattened(), HOLDER_AT).is_err() {
        // A full disk must still open, so keep what the file has. Cutting it fences a holder, and needs no space.
        if is_takeover {
            file.set_len(HOLDER_AT)?;
        }
        token = Tokens::read(file)?.holder;
    }
    if is_takeover || is_contested(Tokens::read(file)?, challenge) {
        std::thread::sleep(TAKEOVER_WAIT); // LEASE-3
        if Tokens::read(file)?.holder != token {
            return Err(io::ErrorKind::WouldBlock.into());
        }
    }
    Ok((token, is_takeover))
}

impl Drop for HeldLease {
    fn drop(&mut self) {
        if !self.owner.is_current() {
            return;
        }
        leases().write().retain(|lease| !Arc::ptr_eq(lease, &self.lease));
        let is_held = self.lease.confirm().is_ok();
        let file = self.lease.file.write().take();
        if let Some(file) = file.filter(|_| is_held) {
            // After a failure the next broker sees what a crash leaves.
            let _ = file.set_len(HOLDER_AT);
        }
    }
}

/// The conditions under which a file may be changed: this is not a forked child of the process that opened it, and no other
/// broker has taken over its data directory. The files of [`Disk`](super::Disk) check them. Code that writes or fsyncs through
/// a memory map must do so itself.
#[derive(Clone, Debug)]
pub(crate) struct Permit {
    process: Process,
    lease: Option<Arc<Lease>>,
}

impl Permit {
    /// Returns the permit for `path`. Outside the directories that this process has locked, it only detects forks.
    pub(crate) fn of(path: &Path) -> Self {
        let leases = leases().read();
        let around = leases.iter().filter(|lease| path.starts_with(&lease.dir));
        let innermost = around.max_by_key(|lease| lease.dir.as_os_str().len());
        Self { process: Process::current(), lease: innermost.cloned() }
    }

    /// Returns a permit that only detects forks.
    pub(super) fn without_lease() -> Self {
        Self { process: Process::current(), lease: None }
    }

    /// Returns the permit for `path` if that may be created, opened for writing, renamed or removed now.
    pub(super) fn to_change(path: &Path) -> io::Result<Self> {
        check_not_inherited(path)?;
        let permit = Self::of(path);
        permit.check()?;
        Ok(permit)
    }

    /// Fails unless the file may be changed now. It reads the coarse clock, and the token once per term.
    #[inline]
    pub(crate) fn check(&self) -> io::Result<()> {
        self.process.check_current()?;
        self.lease.as_ref().map_or(Ok(()), |lease| lease.check())
    }

    /// Returns whether the caller is a forked child of the process that got the permit.
    #[inline]
    pub(crate) fn is_inherited(&self) -> bool {
        !self.process.is_current()
    }

    /// Fails unless the directory still belongs to this broker. Call this after an fsync (LEASE-2).
    pub(crate) fn confirm(&self) -> io::Result<()> {
        self.process.check_current()?;
        self.lease.as_ref().map_or(Ok(()), |lease| lease.confirm())
    }

    /// Returns whether another broker has taken over the directory.
    #[cfg(feature = "queues")]
    pub(crate) fn is_lost(&self) -> bool {
        // Relaxed: see `Lease::is_within_term`.
        self.check().is_err() && self.lease.as_ref().is_some_and(|lease| lease.is_lost.load(Ordering::Relaxed))
    }
}
