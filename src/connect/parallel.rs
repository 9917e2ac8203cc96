//! Overlaps the waits of a connector for files or servers.

use crate::connect::runtime::error::ConnectorError;
use crate::platform::sync::plain::Mutex;

/// Runs `task` for the items on up to `threads` threads, until one fails. Returns the items that succeeded with their results, and
/// the first error.
pub(super) fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    task: impl Fn(&T) -> Result<R, ConnectorError> + Sync,
) -> (Vec<(&T, R)>, Result<(), ConnectorError>) {
    let (waiting, outcome) = (Mutex::new(items.iter()), Mutex::new((Vec::new(), Ok(()))));
    let next = || waiting.lock().next().filter(|_| outcome.lock().1.is_ok());
    let work = || {
        while let Some(item) = next() {
            let result = task(item);
            let (done, first_error) = &mut *outcome.lock();
            match result {
                Ok(result) => done.push((item, result)),
                Err(error) if first_error.is_ok() => *first_error = Err(error),
                Err(_) => {}
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..items.len().min(threads) {
            // If a thread cannot start, the others do its share.
            let _ = std::thread::Builder::new().name("hw-connector-io".into()).spawn_scoped(scope, work);
        }
        work();
    });
    outcome.into_inner()
}
