//! Pins each benchmark thread to its own core.
//!
//! Two threads on the same core hand over a value through a context switch, which takes about a microsecond. On
//! separate cores they need a tenth of that, so unpinned results would depend on the scheduler's choice. Threads are
//! pinned only if the cell has no more threads than the machine has cores.

#[cfg(target_os = "linux")]
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::harness::Result;

/// The cores available to a cell's threads. Empty if there are fewer cores than threads.
pub(crate) struct Cores {
    #[cfg(target_os = "linux")]
    cores: Vec<usize>,
}

#[cfg(target_os = "linux")]
impl Cores {
    pub(crate) fn for_threads(threads: usize) -> Result<Self> {
        let allowed = sched_getaffinity(None)?;
        let mut cores: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)).collect();
        if cores.len() < threads {
            cores.clear();
        }
        Ok(Cores { cores })
    }

    /// Pins the calling thread to the `nth` core. Does nothing if there are too few cores.
    pub(crate) fn take(&self, nth: usize) -> Result<()> {
        if let Some(core) = self.cores.get(nth) {
            let mut only = CpuSet::new();
            only.set(*core);
            sched_setaffinity(None, &only)?;
        }
        Ok(())
    }
}

#[cfg(not(target_os = "linux"))]
impl Cores {
    pub(crate) fn for_threads(_threads: usize) -> Result<Self> {
        Ok(Cores {})
    }

    pub(crate) fn take(&self, _nth: usize) -> Result<()> {
        Ok(())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::thread;

    use rustix::thread::sched_getaffinity;

    use super::Cores;

    /// Returns the number of cores in a thread's affinity mask after pinning, in a cell of `threads` threads.
    fn left(threads: usize) -> u32 {
        let run = move || {
            Cores::for_threads(threads).and_then(|cores| cores.take(0)).expect("cannot set the CPU affinity");
            sched_getaffinity(None).expect("cannot read the CPU affinity").count()
        };
        thread::spawn(run).join().expect("the thread panicked")
    }

    #[test]
    fn threads_are_pinned_only_with_enough_cores() {
        let all = sched_getaffinity(None).expect("cannot read the CPU affinity").count();
        assert_eq!(left(all as usize), 1);
        assert_eq!(left(all as usize + 1), all);
    }
}
