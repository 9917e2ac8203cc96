//! Waits longer for a broker that has not received all of a request yet.
//!
//! The buffers along a slow link take the end of a request at once, and need a long time to pass it on. The connection is silent
//! meanwhile. A retry would not help, because the same batch would have to be sent again whole.

use std::io::{self, Read, Write};
use std::time::Duration;

use crate::outbound::connection::{Connection, Stream};
use crate::outbound::tcp::is_timeout;
use crate::platform::time::Deadline;

/// The size from which an upload can be slow, and shows whether the link is.
const UPLOAD_BYTES_MIN: usize = 16 << 10;
/// A link is fast if an upload is answered within this time.
const QUICK: Duration = Duration::from_secs(1);
/// How many more timeouts a slow upload may take.
const EXTRA_TIMEOUTS: u32 = 4;

/// A function that tells whether the peer still answers on other connections.
pub(super) type IsAlive = Box<dyn Fn() -> bool + Send + Sync>;

pub(super) struct UploadAware {
    connection: Connection,
    timeout: Duration,
    is_alive: IsAlive,
    /// The bytes that were written since the last read, and the time until which a response to them is quick.
    upload: Option<(usize, Deadline)>,
    /// What the last upload has shown.
    is_slow: Option<bool>,
}

impl UploadAware {
    pub(super) fn new(connection: Connection, timeout: Duration, is_alive: IsAlive) -> Self {
        Self { connection, timeout, is_alive, upload: None, is_slow: None }
    }

    fn wait_for<T>(&mut self, mut step: impl FnMut(&mut Stream) -> io::Result<T>) -> io::Result<T> {
        let mut result = self.connection.wait_for(Deadline::after(self.timeout), &mut step);
        if result.is_err() && self.is_slow.unwrap_or(self.upload.is_some_and(|(bytes, _)| bytes >= UPLOAD_BYTES_MIN)) {
            let end = Deadline::after(self.timeout.saturating_mul(EXTRA_TIMEOUTS));
            while result.as_ref().is_err_and(is_timeout) && end.left().is_some() && (self.is_alive)() {
                result = self.connection.wait_for(end.earlier(Deadline::after(QUICK)), &mut step);
            }
        }
        result
    }
}

impl Read for UploadAware {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let len = self.wait_for(|stream| stream.read(bytes))?;
        if let Some((UPLOAD_BYTES_MIN.., quick_until)) = self.upload.take() {
            self.is_slow = Some(quick_until.left().is_none());
        }
        Ok(len)
    }
}

impl Write for UploadAware {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = self.wait_for(|stream| stream.write(bytes))?;
        self.upload.get_or_insert_with(|| (0, Deadline::after(QUICK))).0 += len;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.wait_for(Write::flush)
    }
}
