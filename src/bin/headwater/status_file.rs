//! The file in the data directory through which `serve` shows its pipelines to `headwater pipelines status`.
//!
//! `serve` overwrites the file in place whenever a status has changed, and never fsyncs it. The file is padded when it
//! is created, so an update needs no new space and also succeeds on a full disk. The first line has the CRC-32 of the
//! second, by which a reader detects that it has overlapped with an update. The second line is JSON.
//!
//! The broker, `backup` and `verify` ignore the file. A killed `serve` leaves it behind, so a reader trusts it only if
//! it names the process that holds the directory's lock.

use std::fs::{self, File, TryLockError};
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use headwater::connect::PipelineStatus;
use headwater::fs::disk::create_file;
use headwater::fs::{Disk, Fs};
use serde::{Deserialize, Serialize};

const NAME: &str = "pipeline-status";
/// The broker's lock file; see F-2 in the description of the format.
pub(crate) const LOCK: &str = "LOCK";
/// The directory that a broker also locks, in case that file is deleted or replaced.
const TOPICS: &str = "topics";
/// The space that is reserved for each pipeline. It holds the counters and an error message.
const BYTES_PER_PIPELINE: usize = 4096;
/// How often, and at what interval, a reader tries. This also covers a `serve` that has only just taken the lock.
const READ_ATTEMPTS: u32 = 40;
const READ_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Serialize, Deserialize)]
struct Contents {
    process: u32,
    pipelines: Vec<PipelineStatus>,
}

/// The writer of the status file. Dropping it deletes the file.
pub(crate) struct StatusFile {
    path: PathBuf,
    /// The open file and what it contains. `None` before the first write and after a failed one.
    written: Option<(File, Vec<PipelineStatus>)>,
}

impl StatusFile {
    /// Prepares to write the file in `dir`. The caller must hold the directory's lock until it has dropped the result.
    pub(crate) fn new(dir: &Path) -> Self {
        Self { path: dir.join(NAME), written: None }
    }

    /// Writes `pipelines` if they have changed. After a failure it deletes the file, so that it is never out of date.
    pub(crate) fn publish(&mut self, pipelines: &[PipelineStatus]) {
        if self.written.as_ref().is_none_or(|(_, written)| written != pipelines) && self.write(pipelines).is_err() {
            let _ = fs::remove_file(&self.path);
        }
    }

    fn write(&mut self, pipelines: &[PipelineStatus]) -> io::Result<()> {
        let contents = Contents { process: std::process::id(), pipelines: pipelines.into() };
        let json = serde_json::to_string(&contents)?;
        let mut bytes = format!("{:08x}\n{json}\n", crc32fast::hash(json.as_bytes())).into_bytes();
        let mut file = match self.written.take() {
            Some((file, _)) => file,
            None => {
                bytes.resize(bytes.len().max(pipelines.len() * BYTES_PER_PIPELINE), b' ');
                let _ = fs::remove_file(&self.path);
                create_file(&self.path)?
            }
        };
        file.rewind()?;
        file.write_all(&bytes)?;
        self.written = Some((file, contents.pipelines));
        Ok(())
    }
}

impl Drop for StatusFile {
    fn drop(&mut self) {
        self.written = None;
        let _ = fs::remove_file(&self.path);
    }
}

/// Deletes the file of a killed `serve`. In a container, its successor has the same process ID.
pub(crate) fn remove_stale(dir: &Path) {
    let _ = fs::remove_file(dir.join(NAME));
}

/// The process that has a data directory open.
pub(crate) enum Holder {
    Nobody,
    /// A `serve`, with the status of its pipelines.
    Serve(Vec<PipelineStatus>),
    /// A process that publishes no status.
    Other,
}

/// Returns who has `dir` open. It can take two seconds to conclude that the holder publishes nothing.
pub(crate) fn read(dir: &Path) -> Holder {
    for _ in 0..READ_ATTEMPTS {
        if !is_locked(dir) {
            return Holder::Nobody;
        }
        // The lock file has the holder's process ID, but Windows does not let others read it.
        let holder = fs::read_to_string(dir.join(LOCK)).ok().and_then(|text| text.trim().parse::<u32>().ok());
        if let Some(contents) = read_contents(dir).filter(|it| holder.is_none_or(|holder| holder == it.process)) {
            return Holder::Serve(contents.pipelines);
        }
        sleep(READ_INTERVAL);
    }
    Holder::Other
}

fn read_contents(dir: &Path) -> Option<Contents> {
    let bytes = fs::read(dir.join(NAME)).ok()?;
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let (checksum, json) = (lines.next()?, lines.next()?);
    let is_whole = checksum == format!("{:08x}", crc32fast::hash(json)).as_bytes();
    is_whole.then(|| serde_json::from_slice(json).ok())?
}

/// Returns whether a broker has `dir` open. Unlike an attempt to open it, this also works for a cluster node.
pub(crate) fn is_locked(dir: &Path) -> bool {
    File::open(dir.join(LOCK)).is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
        || Disk.is_dir_locked(&dir.join(TOPICS))
}
