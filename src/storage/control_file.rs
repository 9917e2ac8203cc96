//! The control file, which stores a partition's log start offset, recovery point and shutdown state.
//!
//! The file has two 4 KiB slots that are written alternately. The data of each slot fits into one sector, so a torn
//! write loses only the newer slot. The file is written after every fsync of the log and is itself fsynced shortly
//! afterwards.
//!
//! An outdated control file is safe: recovery scans further and treats more of the log as possibly unsynced. An empty,
//! zeroed or short file is normal after a crash just after the partition was created (format rule F-5).

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::types::{Offset, PartitionId, TopicId};
use crate::platform::fs::cache::{CachedFile, Descriptor, FileCache};
use crate::platform::fs::checked::CheckedRegion;
use crate::platform::fs::lease::Permit;
use crate::platform::fs::{File, Fs};
use crate::storage::file_name::CONTROL;
use crate::storage::guarded_store::check_signal_mask;
use crate::storage::mmap::{Map, MapWriter};

const MAGIC: &[u8; 8] = b"HWCNTRL\0"; // F-5
const VERSION: u32 = 1; // F-18
/// The version of a slot that names a run of the shared log (F-60).
const VERSION_WITH_RUN: u32 = 2;
const SLOT_LEN: u64 = 4096;
/// The number of writes between two fsyncs from which a map saves more time than it takes to create.
const BUSY_WRITES: u32 = 128;
const FLAGS_AT: usize = 13; // F-5
const HAS_PRODUCERS: u8 = 1;
const CRC_AT: usize = 92;
const RUN_AT: usize = CRC_AT + 4;
const RUN_CRC_AT: usize = RUN_AT + 8;
const SLOT_USED: usize = RUN_CRC_AT + 4; // F-5: well within one sector

/// The partition that a file belongs to. It is stored in the file to detect files in the wrong directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Owner {
    /// The topic ID.
    pub(crate) topic: TopicId,
    /// The partition number.
    pub(crate) partition: PartitionId,
}

/// A log position up to which all data is durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct RecoveryPoint {
    /// The offset of the first record after this point.
    pub(crate) offset: Offset,
    /// The base offset of the segment that contains this point. The segment may not exist yet.
    pub(crate) segment: Offset,
    /// The byte position in that segment. In an empty segment, this is the end of the header page.
    pub(crate) position: u64,
}

/// The shutdown state of a log, as stored in the control file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ShutdownState {
    /// A broker has the log open, or crashed while it was open.
    Open,
    /// The log was closed cleanly, so the recovery point is the end of the log.
    Clean,
    /// A write or fsync failed, so the page cache must not be trusted for bytes after the recovery point.
    Fenced,
}

/// The content of a partition's control file: the state that recovery starts from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Control {
    /// The log start offset.
    pub(crate) log_start: Offset,
    /// The position up to which the log is durable.
    pub(crate) recovery_point: RecoveryPoint,
    /// The operating system's boot ID when the control file was written. Recovery uses it to tell a reboot from a
    /// process crash.
    pub(crate) boot_id: u128,
    /// Whether the log was open, cleanly closed or failed when the control file was written.
    pub(crate) left: ShutdownState,
    /// The run of the broker whose shared log may have acked records after the recovery point.
    pub(crate) shared_log_run: Option<u64>,
}

impl Control {
    /// Reads the control file in `dir` without modifying it. Returns `None` if the file is missing, or if neither of
    /// the two copies of the state that it holds is valid.
    ///
    /// # Errors
    /// [`Error::UnsupportedVersion`] or [`Error::Io`].
    pub(crate) fn read(fs: &dyn Fs, dir: &Path, owner: Owner) -> Result<Option<Self>> {
        let path = dir.join(CONTROL);
        match fs.open_read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => {
                let file = opened.map_err(|e| Error::io("open", &path, e))?;
                Ok(newest(&*file, &path, owner)?.map(|slot| slot.control))
            }
        }
    }

    fn encode(&self, sequence: u64, owner: Owner, has_producers: bool) -> [u8; SLOT_USED] {
        let mut bytes = [0; SLOT_USED];
        bytes[..8].copy_from_slice(MAGIC);
        let version = if self.shared_log_run.is_some() { VERSION_WITH_RUN } else { VERSION };
        bytes[8..12].copy_from_slice(&version.to_le_bytes());
        bytes[12] = match self.left {
            ShutdownState::Open => 0,
            ShutdownState::Clean => 1,
            ShutdownState::Fenced => 2,
        };
        bytes[FLAGS_AT] = if has_producers { HAS_PRODUCERS } else { 0 };
        bytes[16..24].copy_from_slice(&sequence.to_le_bytes());
        bytes[24..40].copy_from_slice(&self.boot_id.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.log_start.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.recovery_point.offset.to_le_bytes());
        bytes[56..64].copy_from_slice(&self.recovery_point.segment.to_le_bytes());
        bytes[64..72].copy_from_slice(&self.recovery_point.position.to_le_bytes());
        bytes[72..88].copy_from_slice(&owner.topic.0.to_le_bytes());
        bytes[88..92].copy_from_slice(&owner.partition.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..CRC_AT]);
        bytes[CRC_AT..RUN_AT].copy_from_slice(&crc.to_le_bytes());
        if let Some(run) = self.shared_log_run {
            bytes[RUN_AT..RUN_CRC_AT].copy_from_slice(&run.to_le_bytes());
            let crc = crc32fast::hash(&bytes[..RUN_CRC_AT]);
            bytes[RUN_CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        }
        bytes
    }

    /// Decodes one slot: one of the two alternately written copies of the state in a control file. A slot that belongs
    /// to a partition other than `owner` is treated as empty.
    fn decode(bytes: &[u8; SLOT_USED], owner: Owner) -> Slot {
        let has_crc_at = |at: usize| bytes[at..at + 4] == crc32fast::hash(&bytes[..at]).to_le_bytes();
        if &bytes[..8] != MAGIC || !has_crc_at(CRC_AT) {
            return Slot::Nothing;
        }
        let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
        let version = u32::from_le_bytes(bytes[8..12].try_into().expect("4 bytes"));
        let left = match bytes[12] {
            0 => ShutdownState::Open,
            1 => ShutdownState::Clean,
            2 => ShutdownState::Fenced,
            _ => return Slot::Unknown(version),
        };
        let shared_log_run = match version {
            VERSION => None,
            VERSION_WITH_RUN if has_crc_at(RUN_CRC_AT) => Some(number(RUN_AT)),
            VERSION_WITH_RUN => return Slot::Nothing,
            _ => return Slot::Unknown(version),
        };
        let topic = TopicId(u128::from_le_bytes(bytes[72..88].try_into().expect("16 bytes")));
        let partition = u32::from_le_bytes(bytes[88..92].try_into().expect("4 bytes"));
        if (Owner { topic, partition }) != owner {
            return Slot::Nothing;
        }
        let control = Self {
            log_start: number(40),
            recovery_point: RecoveryPoint { offset: number(48), segment: number(56), position: number(64) },
            boot_id: u128::from_le_bytes(bytes[24..40].try_into().expect("16 bytes")),
            left,
            shared_log_run,
        };
        Slot::Known(Written { sequence: number(16), control, has_producers: bytes[FLAGS_AT] & HAS_PRODUCERS != 0 })
    }
}

/// Reads the two alternately written copies of the state in a control file, and returns the newer valid one, or `None`
/// if neither is valid.
///
/// # Errors
/// [`Error::UnsupportedVersion`], [`Error::Io`].
fn newest(file: &dyn File, path: &Path, owner: Owner) -> Result<Option<Written>> {
    let mut newest: Option<Written> = None;
    for at in [0, SLOT_LEN] {
        let mut bytes = [0; SLOT_USED];
        file.read_at(&mut bytes, at).map_err(|e| Error::io("read", path, e))?;
        match Control::decode(&bytes, owner) {
            Slot::Nothing => {}
            Slot::Unknown(found) => {
                return Err(Error::UnsupportedVersion { path: path.into(), found, supported: VERSION_WITH_RUN });
            }
            Slot::Known(slot) if newest.is_none_or(|newest| slot.sequence > newest.sequence) => newest = Some(slot),
            Slot::Known(_) => {}
        }
    }
    Ok(newest)
}

enum Slot {
    Nothing,
    Unknown(u32),
    Known(Written),
}

/// One valid copy of the state in a control file, which holds two copies and overwrites them alternately.
#[derive(Clone, Copy, Debug)]
struct Written {
    sequence: u64,
    control: Control,
    has_producers: bool,
}

/// The open control file of a partition.
#[derive(Debug)]
pub(crate) struct ControlFile {
    file: Handle,
    owner: Owner,
    /// The newer of the two copies of the state that the control file holds, or `None` if neither is valid.
    newest: Option<Written>,
    /// Whether the partition has a producer snapshot. Recovery uses the flag to detect that all snapshots were lost
    /// (format rule F-20). The next [`write`](Self::write) stores the flag in the control file.
    pub(crate) has_producers: bool,
    /// The number of writes since the last fsync.
    writes: u32,
    /// A map of a busy file until its next fsync.
    map: Option<MapWriter>,
    permit: Permit,
}

#[derive(Debug)]
enum Handle {
    Open(Arc<dyn File>),
    /// A file whose descriptors are stamped with the sequence number of the last write before they were opened.
    Cached(CachedFile),
}

impl ControlFile {
    /// Opens or creates the control file in `dir`. Also returns the state stored in it, or `None` if the file is new or
    /// neither of its two copies of the state is valid.
    ///
    /// # Errors
    /// [`Error::UnsupportedVersion`] for a file of a later release; [`Error::Io`].
    pub(crate) fn open(fs: &dyn Fs, dir: &Path, owner: Owner) -> Result<(Self, Option<Control>)> {
        let path = dir.join(CONTROL);
        let file = match fs.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                fs.create(&path).map_err(|e| Error::io("create", &path, e))?
            }
            opened => opened.map_err(|e| Error::io("open", &path, e))?,
        };
        let newest = newest(&*file, &path, owner)?;
        if newest.is_none() {
            // Allocate both slots now, so that the file can still be updated when the disk is full.
            file.set_len(2 * SLOT_LEN).map_err(|e| Error::io("size", &path, e))?;
            file.allocate(0..2 * SLOT_LEN).map_err(|e| Error::io("allocate", &path, e))?;
        }
        let has_producers = newest.is_some_and(|slot| slot.has_producers);
        Ok((
            Self {
                file: Handle::Open(file),
                owner,
                newest,
                has_producers,
                writes: 0,
                map: None,
                permit: Permit::of(&path),
            },
            newest.map(|slot| slot.control),
        ))
    }

    /// Lets `cache` close the descriptor between uses. `dir` is the directory in which the file was opened.
    pub(crate) fn cached(self, cache: &FileCache, dir: &Path) -> Self {
        let Handle::Open(file) = self.file else { return self };
        Self { file: Handle::Cached(cache.adopt(dir.join(CONTROL).into(), file)), ..self }
    }

    fn sequence(&self) -> u64 {
        self.newest.map_or(0, |slot| slot.sequence)
    }

    fn descriptor(&self) -> io::Result<Descriptor> {
        match &self.file {
            Handle::Open(file) => Ok(Descriptor { file: Arc::clone(file), since: 0 }),
            Handle::Cached(file) => file.get(|| self.sequence()),
        }
    }

    /// Writes `control` over the older of the two copies of the state in the control file. The write is guaranteed to
    /// be durable only after [`sync`](Self::sync), but may reach the disk earlier.
    pub(crate) fn write(&mut self, control: &Control) -> io::Result<()> {
        let sequence = self.sequence() + 1;
        let has_producers = self.has_producers;
        let slot = control.encode(sequence, self.owner, has_producers);
        let at = (sequence % 2) * SLOT_LEN;
        let map = self.map.as_mut().filter(|_| self.permit.check().is_ok());
        check_signal_mask(None);
        let is_stored =
            map.zip(slot.split_first_chunk()).is_some_and(|(map, (head, rest))| map.store_frame(at, *head, rest));
        if !is_stored {
            self.descriptor()?.file.write_at(&slot, at)?;
        }
        self.writes = self.writes.saturating_add(1);
        self.newest = Some(Written { sequence, control: *control, has_producers });
        Ok(())
    }

    /// Returns the run of the shared log that the latest state names.
    pub(crate) fn shared_log_run(&self) -> Option<u64> {
        self.newest?.control.shared_log_run
    }

    /// Maps the file if it is written often, so that the writes until its next fsync need no system call. One per synced send
    /// would cost a tenth of a fast disk's rate. Errors are ignored, because the file can be written without a map.
    pub(crate) fn map_if_busy(&mut self, fs: &dyn Fs) {
        if self.writes == BUSY_WRITES
            && fs.has_unified_cache()
            && let Ok(Descriptor { file, .. }) = self.descriptor()
            // Both slots have been written, so their blocks are allocated.
            && file.mapped_write_unit().is_some()
            && let Ok(region) = CheckedRegion::map(&*file, 2 * SLOT_LEN as usize)
        {
            self.map = Some(Arc::new(Map::new(region, 0)).writer());
        }
    }

    /// Writes the latest state to the control file again, because the kernel may have dropped that write after a failed
    /// fsync.
    pub(crate) fn write_again(&mut self) -> io::Result<()> {
        self.newest.map_or(Ok(()), |slot| self.write(&slot.control))
    }

    /// Fsyncs the control file.
    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.prepare_sync()?.sync_data()
    }

    /// Returns an open file whose fsync makes the latest write durable, so that the caller can fsync it without blocking
    /// writers of the control file.
    pub(crate) fn prepare_sync(&mut self) -> io::Result<Arc<dyn File>> {
        self.writes = 0;
        self.map = None;
        let Descriptor { file, since } = self.descriptor()?;
        // The file was closed after the latest write, so an error of that write may have gone unreported.
        if since == self.sequence() {
            self.write_again()?;
        }
        Ok(file)
    }

    /// Forbids reopening the file, because its path may soon belong to another broker or another log.
    pub(crate) fn stop_reopening(&self) {
        if let Handle::Cached(file) = &self.file {
            file.stop_reopening();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::Simulated;

    const OWNER: Owner = Owner { topic: TopicId(7), partition: 1 };

    #[test]
    fn control_file_of_another_partition_is_ignored() {
        let disk = Simulated::new(1);
        let dir = Path::new("/p");
        disk.create_dir(dir).expect("made");
        ControlFile::open(&disk, dir, OWNER).expect("created").0.write(&control(1)).expect("written");
        assert!(ControlFile::open(&disk, dir, OWNER).expect("opens").1.is_some());
        for other in [Owner { partition: 2, ..OWNER }, Owner { topic: TopicId(8), ..OWNER }] {
            assert_eq!(ControlFile::open(&disk, dir, other).expect("opens").1, None);
        }
    }

    fn control(offset: Offset) -> Control {
        let recovery_point = RecoveryPoint { offset, segment: 3, position: 4096 };
        Control { log_start: 3, recovery_point, boot_id: 9, left: ShutdownState::Open, shared_log_run: None }
    }

    #[test]
    fn torn_newer_slot_falls_back_to_older_slot() {
        let disk = Simulated::new(1);
        let dir = Path::new("/p");
        disk.create_dir(dir).expect("made");
        let (mut checkpoint, nothing) = ControlFile::open(&disk, dir, OWNER).expect("created");
        assert_eq!(nothing, None);
        for offset in 1..=4 {
            checkpoint.write(&control(offset)).expect("written");
        }
        let read =
            || ControlFile::open(&disk, dir, OWNER).expect("opens").1.map(|control| control.recovery_point.offset);
        assert_eq!(read(), Some(4));
        disk.corrupt(dir.join(CONTROL), |bytes| bytes[20] ^= 1).expect("there"); // sequence 4 lies in slot 0
        assert_eq!(read(), Some(3));
        disk.corrupt(dir.join(CONTROL), |bytes| bytes.truncate(100)).expect("there");
        assert_eq!(read(), None);
    }

    #[test]
    fn newer_control_file_version_is_rejected() {
        let disk = Simulated::new(1);
        let dir = Path::new("/p");
        disk.create_dir(dir).expect("made");
        ControlFile::open(&disk, dir, OWNER).expect("created").0.write(&control(1)).expect("written");
        disk.corrupt(dir.join(CONTROL), |bytes| {
            let slot = &mut bytes[4096..4096 + SLOT_USED];
            slot[8] = 3;
            let crc = crc32fast::hash(&slot[..CRC_AT]);
            slot[CRC_AT..RUN_AT].copy_from_slice(&crc.to_le_bytes());
        })
        .expect("there");
        let rejection = ControlFile::open(&disk, dir, OWNER).expect_err("version 3");
        assert!(matches!(rejection, Error::UnsupportedVersion { found: 3, supported: 2, .. }), "{rejection}");
    }

    #[test]
    fn busy_file_is_written_without_system_calls_and_stays_valid() {
        use crate::platform::fs::simulated::OpKind;
        let fs = crate::platform::fs::Simulated::new(1);
        let dir = Path::new("/p");
        let owner = Owner { topic: TopicId(1), partition: 0 };
        fs.create_dir(dir).and_then(|()| fs.sync_dir(Path::new("/"))).expect("created");
        let (mut file, _) = ControlFile::open(&fs, dir, owner).expect("created");
        fs.sync_dir(dir).expect("synced");
        let stored = |fs: &dyn Fs| ControlFile::open(fs, dir, owner).expect("opened").1.map(|it| it.log_start);
        for log_start in 1..=300 {
            let recovery_point = RecoveryPoint { offset: log_start, segment: 0, position: 4096 };
            let control =
                Control { log_start, recovery_point, boot_id: 1, left: ShutdownState::Open, shared_log_run: None };
            file.write(&control).expect("written");
            file.map_if_busy(&fs);
            assert_eq!(stored(&fs), Some(log_start));
        }
        assert_eq!(fs.operations_of(OpKind::WriteAt), u64::from(BUSY_WRITES));
        file.sync().expect("synced");
        assert_eq!((stored(&fs.crash(0)), file.map.is_none()), (Some(300), true));
    }
}
