//! The state beside the log: `<offset>.producers` says what all batches before that offset came to (F-20).
//!
//! - It is written when a segment was sealed and when the log is closed, and only **once all before its offset is on
//!   the disk**: so no power cut leaves one that speaks of records the log has lost.
//! - The first is written, and synced, before the first batch of any producer is appended. So a partition without one
//!   has had no such producer, and opening it walks nothing.
//! - The two newest are kept. One that is not whole is passed over, and the log is walked from the one before it, or
//!   from its start.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::broker::partition::producer_state::state::{BATCHES_KEPT, Entry, KnownBatch, ProducerStates};
use crate::broker::partition::producer_state::transactions::OpenTransactions;
use crate::common::byte_reader::ByteReader;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp, TopicId};
use crate::platform::fs::Fs;
use crate::platform::fs::replace::replace_file;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::storage::control_file::Owner;
use crate::storage::file_name::FileName;

const MAGIC: &[u8; 8] = b"HWPRODS\0"; // F-20
const VERSION: u32 = 2; // F-18
/// Without open transactions: what a broker writes that is alone.
const PLAIN_VERSION: u32 = 1; // F-18
const CRC_AT: usize = 12;
const SUMMED_FROM: usize = 16;
const HEADER_LEN: usize = 48;
const ENTRY_LEN: usize = 40; // F-20: without its batches
const BATCH_LEN: usize = 16;
const HAS_NUMBER: u8 = 1;

/// Written, synced, and then given its name.
const NEW: &str = "producers.new";
/// Files that stay.
const KEPT: usize = 2;
/// Snapshots that may wait for the disk to have what they speak of. The newest takes the place of the one before it.
const WAITING_MAX: usize = 4;

/// The snapshots of one partition.
#[derive(Debug)]
pub(crate) struct Snapshots {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    owner: Owner,
    /// Some wait to be written. A hint for those who append.
    is_due: AtomicBool,
    /// Those that wait, in order. Guards only itself.
    waiting: Mutex<VecDeque<(Offset, Vec<u8>)>>,
    /// What is in the directory. Held over I/O; nobody waits for it but the first producer's first batch and closing.
    kept: Mutex<Kept>,
    /// The directory is somebody else's by now.
    is_abandoned: AtomicBool,
}

#[derive(Debug)]
struct Kept {
    /// By offset, oldest first; also those that could not be read.
    offsets: Vec<Offset>,
}

/// What was found.
#[derive(Debug)]
pub(crate) struct Loaded {
    /// Where the log is to be walked from, if at all.
    pub(crate) from: Option<Offset>,
    pub(crate) states: ProducerStates,
}

impl Snapshots {
    /// Reads the newest that is whole and speaks of no more than the log holds.
    ///
    /// # Errors
    /// [`Error::UnsupportedVersion`], [`Error::Io`].
    pub(crate) fn open(
        fs: &Arc<dyn Fs>,
        dir: &Path,
        owner: Owner,
        log_start: Offset,
        log_end: Offset,
    ) -> Result<(Self, Loaded)> {
        let mut offsets: Vec<Offset> = Vec::new();
        for name in fs.list(dir).map_err(|e| Error::io("list", dir, e))? {
            if let Some(FileName::Producers(offset)) = FileName::parse(&name) {
                offsets.push(offset);
            }
        }
        offsets.sort_unstable();
        let this = Self {
            fs: Arc::clone(fs),
            dir: dir.to_path_buf(),
            owner,
            is_due: AtomicBool::new(false),
            waiting: Mutex::default(),
            kept: Mutex::new(Kept { offsets: Vec::new() }),
            is_abandoned: AtomicBool::new(false),
        };
        this.drop_beyond(&mut offsets, log_start, log_end)?;
        let mut loaded = Loaded { from: (!offsets.is_empty()).then_some(log_start), states: ProducerStates::default() };
        for offset in offsets.iter().rev() {
            if let Some(states) = this.read(*offset)? {
                loaded = Loaded { from: Some((*offset).max(log_start)), states };
                break;
            }
        }
        this.kept.lock().offsets = offsets;
        Ok((this, loaded))
    }

    /// Removes, for good, what speaks of records that the log does not have. None is ever written that could; but a
    /// log that was damaged may end before it, and once it has grown again the file would be believed.
    fn drop_beyond(&self, offsets: &mut Vec<Offset>, log_start: Offset, log_end: Offset) -> Result<()> {
        let keep = offsets.partition_point(|offset| *offset <= log_end);
        if keep == offsets.len() {
            return Ok(());
        }
        if keep == 0 {
            // That there were producers must not be forgotten with it.
            let first = &mut Kept { offsets: Vec::new() };
            self.write(first, log_start, &encode(&ProducerStates::default(), log_start, self.owner))?;
            offsets.insert(0, log_start);
        }
        let keep = keep.max(1);
        for offset in offsets.drain(keep..) {
            let path = FileName::Producers(offset).path(&self.dir);
            self.fs.remove(&path).map_err(|e| Error::io("remove", &path, e))?;
        }
        self.fs.sync_dir(&self.dir).map_err(|e| Error::io("sync", &self.dir, e))
    }

    /// `None` for a file that is not whole.
    fn read(&self, offset: Offset) -> Result<Option<ProducerStates>> {
        let path = FileName::Producers(offset).path(&self.dir);
        let bytes = self.fs.read(&path).map_err(|e| Error::io("read", &path, e))?;
        match decode(&bytes, offset, self.owner) {
            Found::Whole(states) => Ok(Some(states)),
            Found::Broken => Ok(None),
            Found::Version(found) => Err(Error::UnsupportedVersion { path, found, supported: VERSION }),
        }
    }

    /// Writes the first one, before the first batch of any producer: nothing is known of what lies before `durable`.
    ///
    /// # Errors
    /// Why it could not be written; then the batch must not be appended.
    pub(crate) fn write_first(&self, durable: Offset) -> Result<()> {
        let mut kept = self.kept.lock();
        if !kept.offsets.is_empty() {
            return Ok(());
        }
        self.write(&mut kept, durable, &encode(&ProducerStates::default(), durable, self.owner))
    }

    /// Takes a snapshot, to be written once everything before `offset` is on the disk.
    pub(crate) fn take(&self, states: &ProducerStates, offset: Offset) {
        let mut waiting = self.waiting.lock();
        waiting.truncate(WAITING_MAX - 1);
        waiting.push_back((offset, encode(states, offset, self.owner)));
        // Relaxed: a hint; the lock orders the rest.
        self.is_due.store(true, Ordering::Relaxed);
    }

    /// Whether some wait to be written.
    pub(crate) fn is_due(&self) -> bool {
        // Relaxed: a hint, see `take`.
        self.is_due.load(Ordering::Relaxed)
    }

    /// Writes those that may be written by now, unless another thread is at it. A failure costs a longer walk at the
    /// next open, and nothing else.
    pub(crate) fn write_due(&self, durable: Offset) {
        let Some(mut kept) = self.kept.try_lock() else { return };
        loop {
            let (offset, bytes) = {
                let mut waiting = self.waiting.lock();
                let Some(next) = waiting.pop_front_if(|(offset, _)| *offset <= durable) else {
                    // Relaxed: a hint, see `take`.
                    self.is_due.store(!waiting.is_empty(), Ordering::Relaxed);
                    return;
                };
                next
            };
            if kept.offsets.last().is_none_or(|last| *last < offset) {
                let _ = self.write(&mut kept, offset, &bytes);
            }
        }
    }

    /// Whether nothing before `end` is needed any more to know the producers: there are none, or it was written down.
    pub(crate) fn has_until(&self, end: Offset) -> bool {
        self.kept.lock().offsets.last().is_none_or(|last| *last >= end)
    }

    /// A snapshot at `offset`, to be [written](Self::write_now).
    pub(crate) fn print(&self, states: &ProducerStates, offset: Offset) -> Vec<u8> {
        encode(states, offset, self.owner)
    }

    /// Reads what [`print`](Self::print) has given; `None` for anything else.
    pub(crate) fn parse(&self, bytes: &[u8], offset: Offset) -> Option<ProducerStates> {
        match decode(bytes, offset, self.owner) {
            Found::Whole(states) => Some(states),
            Found::Broken | Found::Version(_) => None,
        }
    }

    /// Writes a snapshot now, if there were producers and there is none as new. All before its offset is on the disk.
    ///
    /// # Errors
    /// Why it could not be written.
    pub(crate) fn write_now(&self, offset: Offset, bytes: &[u8]) -> Result<()> {
        let mut kept = self.kept.lock();
        if kept.offsets.last().is_none_or(|last| *last >= offset) {
            return Ok(());
        }
        self.write(&mut kept, offset, bytes)
    }

    /// Writes nothing from now on.
    pub(crate) fn abandon(&self) {
        // Release: pairs with the Acquire in `write`.
        self.is_abandoned.store(true, Ordering::Release);
    }

    fn write(&self, kept: &mut Kept, offset: Offset, bytes: &[u8]) -> Result<()> {
        // Acquire: pairs with the Release in `abandon`.
        if self.is_abandoned.load(Ordering::Acquire) {
            return Err(Error::Closed { what: "the broker" });
        }
        replace_file(&*self.fs, &self.dir, NEW, &FileName::Producers(offset).path(&self.dir), bytes)?;
        kept.offsets.push(offset);
        while kept.offsets.len() > KEPT {
            // One that stays is older than those that count.
            let _ = self.fs.remove(&FileName::Producers(kept.offsets.remove(0)).path(&self.dir));
        }
        Ok(())
    }
}

/// Returns a snapshot without producers: the log is then read for them from `offset` on.
pub(crate) fn empty(offset: Offset, owner: Owner) -> Vec<u8> {
    encode(&ProducerStates::default(), offset, owner)
}

fn encode(states: &ProducerStates, offset: Offset, owner: Owner) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_LEN + states.entries.len() * (ENTRY_LEN + BATCHES_KEPT * BATCH_LEN));
    let transactions = (states.transactions != OpenTransactions::default()).then_some(&states.transactions);
    let version = if transactions.is_some() { VERSION } else { PLAIN_VERSION };
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&[0; 4]); // the checksum
    bytes.extend_from_slice(&owner.topic.0.to_le_bytes());
    bytes.extend_from_slice(&owner.partition.to_le_bytes());
    let count = u32::try_from(states.entries.len()).expect("a partition remembers some ten thousand producers");
    bytes.extend_from_slice(&count.to_le_bytes());
    bytes.extend_from_slice(&offset.to_le_bytes());
    for (id, entry) in &states.entries {
        bytes.extend_from_slice(&id.to_le_bytes());
        bytes.extend_from_slice(&entry.seen.0.to_le_bytes());
        bytes.extend_from_slice(&entry.end.to_le_bytes());
        bytes.extend_from_slice(&entry.last_number.unwrap_or(0).to_le_bytes());
        bytes.extend_from_slice(&entry.epoch.to_le_bytes());
        bytes.push(if entry.last_number.is_some() { HAS_NUMBER } else { 0 });
        bytes.push(u8::try_from(entry.batches.len()).expect("five are kept"));
        bytes.extend_from_slice(&[0; 4]);
        for batch in &entry.batches {
            bytes.extend_from_slice(&batch.first.to_le_bytes());
            bytes.extend_from_slice(&batch.last.to_le_bytes());
            bytes.extend_from_slice(&batch.base_offset.to_le_bytes());
        }
    }
    if let Some(OpenTransactions { coordinator, open }) = transactions {
        bytes.extend_from_slice(&coordinator.to_le_bytes());
        for (id, epoch) in open {
            bytes.extend_from_slice(&id.to_le_bytes());
            bytes.extend_from_slice(&epoch.to_le_bytes());
        }
    }
    let crc = checksum(&bytes);
    bytes[CRC_AT..SUMMED_FROM].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn checksum(bytes: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&bytes[..CRC_AT]);
    crc.update(&bytes[SUMMED_FROM..]);
    crc.finalize()
}

enum Found {
    Whole(ProducerStates),
    Broken,
    Version(u32),
}

fn decode(bytes: &[u8], offset: Offset, owner: Owner) -> Found {
    if bytes.len() < HEADER_LEN || &bytes[..MAGIC.len()] != MAGIC {
        return Found::Broken;
    }
    let mut head = ByteReader::new(&bytes[MAGIC.len()..]);
    let (Some(version), Some(crc)) = (head.u32(), head.u32()) else { return Found::Broken };
    if crc != checksum(bytes) {
        return Found::Broken;
    }
    if !(PLAIN_VERSION..=VERSION).contains(&version) {
        return Found::Version(version);
    }
    decode_body(head, version, offset, owner).map_or(Found::Broken, Found::Whole)
}

/// What stands behind the checksum; `None` if it is not this partition's, or makes no sense.
fn decode_body(mut bytes: ByteReader<'_>, version: u32, offset: Offset, owner: Owner) -> Option<ProducerStates> {
    let is_ours = TopicId(bytes.u128()?) == owner.topic && bytes.u32()? == owner.partition;
    let count = bytes.u32()?;
    if !is_ours || bytes.u64()? != offset {
        return None;
    }
    let mut states = ProducerStates::default();
    for _ in 0..count {
        let id = bytes.i64()?;
        let (seen, end) = (Timestamp(bytes.i64()?), bytes.u64()?);
        let (number, epoch) = (bytes.u64()?, bytes.i16()?);
        let [flags, count] = bytes.array()?;
        bytes.u32()?;
        let batches = (0..count).map(|_| decode_batch(&mut bytes)).collect::<Option<Vec<_>>>()?;
        let last_number = (flags & HAS_NUMBER != 0).then_some(number);
        if batches.len() > BATCHES_KEPT {
            return None;
        }
        states.entries.insert(id, Entry { epoch, batches, seen, end, last_number });
    }
    if version > PLAIN_VERSION {
        states.transactions.coordinator = bytes.i32()?;
        while !bytes.is_empty() {
            let id = bytes.i64()?;
            states.transactions.open.insert(id, bytes.i16()?);
        }
    }
    bytes.is_empty().then_some(states)
}

fn decode_batch(bytes: &mut ByteReader<'_>) -> Option<KnownBatch> {
    Some(KnownBatch { first: bytes.i32()?, last: bytes.i32()?, base_offset: bytes.u64()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::Simulated;

    const OWNER: Owner = Owner { topic: TopicId(7), partition: 3 };

    fn sample() -> ProducerStates {
        let batches = (0..5).map(|i| KnownBatch { first: i * 10, last: i * 10 + 9, base_offset: i as u64 }).collect();
        let full = Entry { epoch: 3, batches, seen: Timestamp(-5), end: 60, last_number: Some(u64::MAX) };
        let entries = [(4, Entry::default()), (i64::MAX, full)].into();
        ProducerStates { entries, transactions: OpenTransactions::default() }
    }

    fn open(fs: &Arc<dyn Fs>, end: Offset) -> (Snapshots, Loaded) {
        Snapshots::open(fs, Path::new("/p"), OWNER, 0, end).expect("it opens")
    }

    fn directory() -> Arc<dyn Fs> {
        let fs = Simulated::memory();
        fs.create_dir(Path::new("/p")).expect("made");
        Arc::new(fs)
    }

    #[test]
    fn a_snapshot_is_read_back_as_it_was_written_and_no_changed_byte_goes_unnoticed() {
        let bytes = encode(&sample(), 60, OWNER);
        let Found::Whole(states) = decode(&bytes, 60, OWNER) else { panic!("it is whole") };
        assert_eq!(states, sample());
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(matches!(decode(&changed, 60, OWNER), Found::Broken), "byte {at} was changed");
            assert!(matches!(decode(&bytes[..at], 60, OWNER), Found::Broken), "it was cut at {at}");
        }
        let other = Owner { partition: 4, ..OWNER };
        assert!(matches!(decode(&bytes, 61, OWNER), Found::Broken), "another offset's");
        assert!(matches!(decode(&bytes, 60, other), Found::Broken), "another partition's");
        let mut later = bytes;
        later[8] = 3;
        let crc = checksum(&later);
        later[CRC_AT..SUMMED_FROM].copy_from_slice(&crc.to_le_bytes());
        assert!(matches!(decode(&later, 60, OWNER), Found::Version(3)), "a later version's");
    }

    #[test]
    fn open_transactions_are_read_back_where_there_are_any() {
        let transactions = OpenTransactions { coordinator: 9, open: [(4, 2), (5, i16::MAX)].into() };
        let states = ProducerStates { transactions, ..sample() };
        let (bytes, plain) = (encode(&states, 60, OWNER), encode(&sample(), 60, OWNER));
        let Found::Whole(read) = decode(&bytes, 60, OWNER) else { panic!("it is whole") };
        assert_eq!(read, states);
        assert_eq!((bytes[8], plain[8], bytes.len() - plain.len()), (2, 1, 4 + 2 * 10), "F-20");
        (0..bytes.len()).for_each(|len| {
            assert!(matches!(decode(&bytes[..len], 60, OWNER), Found::Broken), "it was cut at {len}");
        });
    }

    #[test]
    fn a_snapshot_is_written_only_when_the_disk_has_what_it_speaks_of_and_two_are_kept() {
        let fs = directory();
        let (snapshots, loaded) = open(&fs, 0);
        assert!(loaded.from.is_none(), "a log without producers is not walked");
        snapshots.write_first(0).expect("written");
        for offset in [10, 20, 30] {
            snapshots.take(&sample(), offset);
        }
        snapshots.write_due(25);
        assert!(snapshots.is_due(), "30 is not on the disk");
        let (_, loaded) = open(&fs, 40);
        assert_eq!((loaded.from, loaded.states), (Some(20), sample()));
        snapshots.write_due(30);
        assert!(!snapshots.is_due());
        assert_eq!(open(&fs, 40).0.kept.lock().offsets, [20, 30]);
    }

    #[test]
    fn a_broken_snapshot_is_passed_over_for_the_one_before_it_and_then_for_the_log() {
        let fs = directory();
        let (snapshots, _) = open(&fs, 0);
        snapshots.write_first(0).expect("written");
        for offset in [10, 20] {
            snapshots.take(&sample(), offset);
        }
        snapshots.write_due(20);
        let damage = |offset: Offset| {
            let path = FileName::Producers(offset).path(Path::new("/p"));
            fs.open(&path).and_then(|file| file.write_at(b"x", 50)).expect("changed");
        };
        damage(20);
        assert_eq!(open(&fs, 20).1.from, Some(10));
        damage(10);
        let (_, loaded) = open(&fs, 20);
        assert!(loaded.from == Some(0) && loaded.states.is_empty(), "the whole log is walked");
    }

    #[test]
    fn a_snapshot_of_more_than_the_log_holds_is_removed() {
        let fs = directory();
        let (snapshots, _) = open(&fs, 0);
        snapshots.write_first(0).expect("written");
        snapshots.take(&sample(), 60);
        snapshots.write_due(60);
        assert_eq!(open(&fs, 59).1.from, Some(0));
        assert_eq!(open(&fs, 60).1.from, Some(0), "nor is it there when the log has grown again");
    }
}
