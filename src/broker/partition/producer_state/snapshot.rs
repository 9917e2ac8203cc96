//! Producer snapshots: the file `<offset>.producers` holds the producer state after all batches before that offset
//! (F-20).
//!
//! - A snapshot is taken when a segment is sealed and when the log is closed. It is written only **after all records
//!   before its offset are fsynced**, so a power loss never leaves a snapshot that covers lost records.
//! - The first snapshot is written and fsynced before the first idempotent batch is appended. A partition without a
//!   snapshot has therefore never had an idempotent producer, and opening it needs no scan.
//! - The two newest snapshots are kept. A corrupt one is skipped, and the log is scanned from the previous snapshot or
//!   from the log start.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::broker::partition::producer_state::state::{BATCHES_KEPT, Entry, KnownBatch, ProducerStates};
use crate::broker::partition::producer_state::transactions::{OpenTransactions, RecentMarkers};
use crate::common::byte_reader::ByteReader;
use crate::common::error::{Error, Result};
use crate::common::sorted::CompactSort;
use crate::common::types::{Offset, Timestamp, TopicId};
use crate::platform::fs::Fs;
use crate::platform::fs::replace::replace_file;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::storage::control_file::Owner;
use crate::storage::file_name::FileName;

const MAGIC: &[u8; 8] = b"HWPRODS\0"; // F-20
const VERSION: u32 = 3; // F-18
/// The snapshot format version that has open transactions, but no recent markers.
const ADMISSIONS_VERSION: u32 = 2; // F-18
/// The snapshot format version that has no section for open transactions, which only replicas have. The version is the one
/// field that says which sections follow.
const PLAIN_VERSION: u32 = 1; // F-18
const CRC_AT: usize = 12;
const SUMMED_FROM: usize = 16;
const HEADER_LEN: usize = 48;
const ENTRY_LEN: usize = 40; // F-20: without its batches
const BATCH_LEN: usize = 16;
const HAS_NUMBER: u8 = 1;
/// The flags of a producer that has an open transaction, and of one that has had a transaction marker.
const IN_TRANSACTION: u8 = 1 << 1; // F-45
const HAS_MARKER: u8 = 1 << 2; // F-45

/// The name of the temporary file to which a producer state snapshot is written before it is fsynced and renamed.
const NEW: &str = "producers.new";
/// The number of producer state snapshot files to keep per partition.
const KEPT: usize = 2;
/// The maximum number of producer state snapshots that wait in memory until the records they cover are fsynced. At the
/// limit, a new snapshot replaces the newest waiting one.
const WAITING_MAX: usize = 4;

/// The producer state snapshots of one partition.
#[derive(Debug)]
pub(crate) struct Snapshots {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    owner: Owner,
    /// Whether `waiting` holds a snapshot that has yet to be written to disk. Appending threads read this hint to avoid
    /// taking a lock.
    is_due: AtomicBool,
    /// Encoded snapshots with their offsets, in offset order. Each is written to disk once the records before its
    /// offset are fsynced. A thread that holds this lock must not take another.
    waiting: Mutex<VecDeque<(Offset, Vec<u8>)>>,
    /// The snapshot files in the directory. This lock is held during I/O. Only three operations wait for the lock:
    /// appending the first idempotent batch, deleting records, and closing the partition.
    kept: Mutex<SnapshotFiles>,
    /// Whether the broker is releasing its lock on the data directory, after which no snapshot may be written.
    is_abandoned: AtomicBool,
}

#[derive(Debug)]
struct SnapshotFiles {
    /// The offsets of the snapshot files in ascending order, including unreadable ones.
    offsets: Vec<Offset>,
}

/// The producer state that was loaded when a partition was opened.
#[derive(Debug)]
pub(crate) struct Loaded {
    /// The offset from which the log must be replayed, or `None` if the partition has never had an idempotent producer.
    pub(crate) from: Option<Offset>,
    pub(crate) states: ProducerStates,
}

impl Snapshots {
    /// Loads the newest intact snapshot whose offset is not past `log_end`.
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
        offsets.compact_sort();
        let this = Self {
            fs: Arc::clone(fs),
            dir: dir.to_path_buf(),
            owner,
            is_due: AtomicBool::new(false),
            waiting: Mutex::default(),
            kept: Mutex::new(SnapshotFiles { offsets: Vec::new() }),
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

    /// Durably deletes the snapshots whose offset is past the log end. Such snapshots exist only if corruption has
    /// shortened the log. If they were kept, recovery would wrongly load them once the log had grown past their offset.
    fn drop_beyond(&self, offsets: &mut Vec<Offset>, log_start: Offset, log_end: Offset) -> Result<()> {
        let keep = offsets.partition_point(|offset| *offset <= log_end);
        if keep == offsets.len() {
            return Ok(());
        }
        if keep == 0 {
            // Keep an empty snapshot, which shows that the partition has had producers.
            let first = &mut SnapshotFiles { offsets: Vec::new() };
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

    /// Reads the snapshot at `offset`. Returns `None` if the file is corrupt.
    fn read(&self, offset: Offset) -> Result<Option<ProducerStates>> {
        read(&*self.fs, &self.dir, self.owner, offset)
    }

    /// Writes an empty producer state snapshot at `durable`, the offset up to which the log is fsynced, unless a
    /// snapshot exists. Must be called before the first idempotent batch is appended.
    ///
    /// The offset is read under the lock, so that the snapshot [covers](Self::covers) whatever was covered without one.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The batch must not be appended in that case.
    pub(crate) fn write_first(&self, durable: impl FnOnce() -> Offset) -> Result<()> {
        let mut kept = self.kept.lock();
        if !kept.offsets.is_empty() {
            return Ok(());
        }
        let durable = durable();
        self.write(&mut kept, durable, &encode(&ProducerStates::default(), durable, self.owner))
    }

    /// Takes a snapshot and queues it to be written once all records before `offset` are fsynced.
    pub(crate) fn take(&self, states: &ProducerStates, offset: Offset) {
        let mut waiting = self.waiting.lock();
        waiting.truncate(WAITING_MAX - 1);
        waiting.push_back((offset, encode(states, offset, self.owner)));
        // Relaxed: a hint; the lock orders the rest.
        self.is_due.store(true, Ordering::Relaxed);
    }

    /// Returns whether a producer state snapshot has been taken but not yet written to disk.
    pub(crate) fn is_due(&self) -> bool {
        // Relaxed: a hint, see `take`.
        self.is_due.load(Ordering::Relaxed)
    }

    /// Writes the queued producer state snapshots up to `durable`, the offset up to which the log is fsynced, unless
    /// another thread is already writing. Errors are ignored, because they only cause a longer log scan when the
    /// partition is next opened.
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

    /// Returns whether a snapshot is waiting whose records are all below `durable`.
    pub(crate) fn has_writable(&self, durable: Offset) -> bool {
        self.waiting.lock().front().is_some_and(|(offset, _)| *offset <= durable)
    }

    /// Returns whether the producer state can be rebuilt without the records before `end`, because a snapshot covers
    /// them or there are no producers.
    pub(crate) fn covers(&self, end: Offset) -> bool {
        self.kept.lock().offsets.last().is_none_or(|last| *last >= end)
    }

    /// Writes the snapshots that are due at the flushed offset `flushed`, and returns the greatest offset that
    /// [`covers`](Self::covers) accepts.
    pub(crate) fn covered_end(&self, flushed: Offset) -> Offset {
        self.write_due(flushed);
        self.kept.lock().offsets.last().copied().unwrap_or(Offset::MAX)
    }

    /// Encodes a snapshot of `states` at `offset`, for example for [`write_now`](Self::write_now).
    pub(crate) fn serialize(&self, states: &ProducerStates, offset: Offset) -> Vec<u8> {
        encode(states, offset, self.owner)
    }

    /// Decodes the output of [`serialize`](Self::serialize). Returns `None` for any other bytes.
    pub(crate) fn parse(&self, bytes: &[u8], offset: Offset) -> Option<ProducerStates> {
        match decode(bytes, offset, self.owner) {
            Found::Whole(states) => Some(states),
            Found::Broken | Found::Version(_) => None,
        }
    }

    /// Writes a snapshot immediately, unless the partition has had no producers or an equally new snapshot exists. All
    /// records before `offset` must be fsynced.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn write_now(&self, offset: Offset, bytes: &[u8]) -> Result<()> {
        let mut kept = self.kept.lock();
        if kept.offsets.last().is_none_or(|last| *last >= offset) {
            return Ok(());
        }
        self.write(&mut kept, offset, bytes)
    }

    /// Stops all further snapshot writes, because the broker is about to unlock its data directory or delete the
    /// partition.
    pub(crate) fn abandon(&self) {
        // Release: pairs with the Acquire in `write`.
        self.is_abandoned.store(true, Ordering::Release);
    }

    fn write(&self, kept: &mut SnapshotFiles, offset: Offset, bytes: &[u8]) -> Result<()> {
        // Acquire: pairs with the Release in `abandon`.
        if self.is_abandoned.load(Ordering::Acquire) {
            return Err(Error::Closed { what: "the broker" });
        }
        replace_file(&*self.fs, &self.dir, NEW, &FileName::Producers(offset).path(&self.dir), bytes)?;
        kept.offsets.push(offset);
        while kept.offsets.len() > KEPT {
            // A file that cannot be removed is harmless, because newer snapshots take precedence.
            let _ = self.fs.remove(&FileName::Producers(kept.offsets.remove(0)).path(&self.dir));
        }
        Ok(())
    }
}

/// Reads the snapshot at `offset` in the partition directory `dir`. Returns `None` if the file is corrupt.
///
/// # Errors
/// [`Error::UnsupportedVersion`], [`Error::Io`].
pub(crate) fn read(fs: &dyn Fs, dir: &Path, owner: Owner, offset: Offset) -> Result<Option<ProducerStates>> {
    let path = FileName::Producers(offset).path(dir);
    let bytes = fs.read(&path).map_err(|e| Error::io("read", &path, e))?;
    match decode(&bytes, offset, owner) {
        Found::Whole(states) => Ok(Some(states)),
        Found::Broken => Ok(None),
        Found::Version(found) => Err(Error::UnsupportedVersion { path, found, supported: VERSION }),
    }
}

/// Returns an encoded snapshot without producers. Loading it makes the partition replay its log from `offset`.
pub(crate) fn empty(offset: Offset, owner: Owner) -> Vec<u8> {
    encode(&ProducerStates::default(), offset, owner)
}

fn encode(states: &ProducerStates, offset: Offset, owner: Owner) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_LEN + states.entries.len() * (ENTRY_LEN + BATCHES_KEPT * BATCH_LEN));
    let transactions = (states.transactions != OpenTransactions::default()).then_some(&states.transactions);
    let version =
        transactions.map_or(PLAIN_VERSION, |it| if it.markers.is_some() { VERSION } else { ADMISSIONS_VERSION });
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&[0; 4]); // the checksum
    bytes.extend_from_slice(&owner.topic.0.to_le_bytes());
    bytes.extend_from_slice(&owner.partition.to_le_bytes());
    let count = u32::try_from(states.entries.len()).expect("the number of producers is bounded");
    bytes.extend_from_slice(&count.to_le_bytes());
    bytes.extend_from_slice(&offset.to_le_bytes());
    for (id, entry) in &states.entries {
        bytes.extend_from_slice(&id.to_le_bytes());
        bytes.extend_from_slice(&entry.seen.0.to_le_bytes());
        bytes.extend_from_slice(&entry.end.to_le_bytes());
        bytes.extend_from_slice(&entry.last_number.unwrap_or(0).to_le_bytes());
        bytes.extend_from_slice(&entry.epoch.to_le_bytes());
        let flag = |flag, is_set| if is_set { flag } else { 0 };
        bytes.push(
            flag(HAS_NUMBER, entry.last_number.is_some())
                | flag(IN_TRANSACTION, entry.transaction_start.is_some())
                | flag(HAS_MARKER, entry.marker_epoch.is_some()),
        );
        bytes.push(u8::try_from(entry.batches.len()).expect("at most five batches are kept"));
        let transaction = match (entry.transaction_start, entry.marker_epoch) {
            (Some(start), _) => u32::try_from(entry.end.saturating_sub(start)).unwrap_or(u32::MAX),
            (None, epoch) => epoch.unwrap_or(0).cast_unsigned().into(),
        };
        bytes.extend_from_slice(&transaction.to_le_bytes());
        for batch in &entry.batches {
            bytes.extend_from_slice(&batch.first.to_le_bytes());
            bytes.extend_from_slice(&batch.last.to_le_bytes());
            bytes.extend_from_slice(&batch.base_offset.to_le_bytes());
        }
    }
    if let Some(OpenTransactions { coordinator, open, markers }) = transactions {
        if let Some(RecentMarkers { complete_from, last }) = markers {
            bytes.extend_from_slice(&complete_from.to_le_bytes());
            let count = u32::try_from(last.len()).expect("the number of markers is bounded");
            bytes.extend_from_slice(&count.to_le_bytes());
            for (id, offset) in last {
                bytes.extend_from_slice(&id.to_le_bytes());
                bytes.extend_from_slice(&offset.to_le_bytes());
            }
        }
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

/// Decodes the part of a producer state snapshot that follows its checksum. Returns `None` if the bytes are malformed,
/// or if the snapshot is not for the partition `owner` at `offset`.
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
        let transaction = bytes.u32()?;
        let transaction_start = (flags & IN_TRANSACTION != 0).then(|| end.saturating_sub(transaction.into()));
        let marker_epoch = if transaction_start.is_some() { epoch } else { (transaction as u16).cast_signed() };
        let marker_epoch = (flags & HAS_MARKER != 0).then_some(marker_epoch);
        let batches = (0..count).map(|_| decode_batch(&mut bytes)).collect::<Option<Vec<_>>>()?;
        let last_number = (flags & HAS_NUMBER != 0).then_some(number);
        if batches.len() > BATCHES_KEPT {
            return None;
        }
        states.entries.insert(id, Entry { epoch, batches, seen, end, last_number, transaction_start, marker_epoch });
    }
    if version > ADMISSIONS_VERSION {
        let complete_from = bytes.u64()?;
        let last = (0..bytes.u32()?).map(|_| bytes.i64().zip(bytes.u64())).collect::<Option<_>>()?;
        states.transactions.markers = Some(RecentMarkers { complete_from, last });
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
        let full =
            Entry { epoch: 3, batches, seen: Timestamp(-5), end: 60, last_number: Some(u64::MAX), ..Entry::default() };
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

    /// F-45.
    #[test]
    fn transaction_state_uses_the_spare_bytes_of_version_1() {
        let cases = [
            (None, None, [0, 0, 0, 0, 0, 0]),
            (Some(42), None, [2, 0, 2, 1, 0, 0]),
            (Some(299), Some(3), [6, 0, 1, 0, 0, 0]),
            (None, Some(4), [4, 0, 4, 0, 0, 0]),
        ];
        for (transaction_start, marker_epoch, golden) in cases {
            let entry = Entry { epoch: 3, end: 300, transaction_start, marker_epoch, ..Entry::default() };
            let states = ProducerStates { entries: [(9, entry)].into(), ..ProducerStates::default() };
            let bytes = encode(&states, 300, OWNER);
            assert_eq!((bytes[8], &bytes[HEADER_LEN + 34..]), (1, &golden[..]));
            assert!(matches!(decode(&bytes, 300, OWNER), Found::Whole(decoded) if decoded == states));
        }
    }

    #[test]
    fn snapshot_round_trips_and_detects_any_changed_byte() {
        let bytes = encode(&sample(), 60, OWNER);
        let Found::Whole(states) = decode(&bytes, 60, OWNER) else { panic!("the snapshot is intact") };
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
        later[8] = 4;
        let crc = checksum(&later);
        later[CRC_AT..SUMMED_FROM].copy_from_slice(&crc.to_le_bytes());
        assert!(matches!(decode(&later, 60, OWNER), Found::Version(4)), "a later version's");
    }

    #[test]
    fn snapshot_round_trips_open_transactions() {
        let transactions = OpenTransactions { coordinator: 9, open: [(4, 2), (5, i16::MAX)].into(), markers: None };
        let states = ProducerStates { transactions, ..sample() };
        let (bytes, plain) = (encode(&states, 60, OWNER), encode(&sample(), 60, OWNER));
        let Found::Whole(read) = decode(&bytes, 60, OWNER) else { panic!("the snapshot is intact") };
        assert_eq!(read, states);
        assert_eq!((bytes[8], plain[8], bytes.len() - plain.len()), (2, 1, 4 + 2 * 10), "F-20");
        (0..bytes.len()).for_each(|len| {
            assert!(matches!(decode(&bytes[..len], 60, OWNER), Found::Broken), "it was cut at {len}");
        });
    }

    #[test]
    fn recent_markers_match_documented_format() {
        // F-20
        let markers = Some(RecentMarkers { complete_from: 5, last: [(4, 6)].into() });
        let transactions = OpenTransactions { coordinator: 9, open: [(4, 2)].into(), markers };
        let states = ProducerStates { transactions, ..ProducerStates::default() };
        let (bytes, word) = (encode(&states, 60, OWNER), |low| [low, 0, 0, 0, 0, 0, 0, 0]);
        let golden = [&word(5)[..], &[1, 0, 0, 0], &word(4), &word(6), &[9, 0, 0, 0], &word(4), &[2, 0]].concat();
        assert_eq!((bytes[8], &bytes[HEADER_LEN..]), (3, &golden[..]));
        assert!(matches!(decode(&bytes, 60, OWNER), Found::Whole(decoded) if decoded == states));
    }

    #[test]
    fn snapshot_waits_for_fsync_and_two_are_kept() {
        let fs = directory();
        let (snapshots, loaded) = open(&fs, 0);
        assert!(loaded.from.is_none(), "a log without producers is not scanned");
        snapshots.write_first(|| 0).expect("written");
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
    fn corrupt_snapshot_falls_back_to_previous_then_log() {
        let fs = directory();
        let (snapshots, _) = open(&fs, 0);
        snapshots.write_first(|| 0).expect("written");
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
        assert!(loaded.from == Some(0) && loaded.states.is_empty(), "the whole log is scanned");
    }

    #[test]
    fn snapshot_past_log_end_is_removed() {
        let fs = directory();
        let (snapshots, _) = open(&fs, 0);
        snapshots.write_first(|| 0).expect("written");
        snapshots.take(&sample(), 60);
        snapshots.write_due(60);
        assert_eq!(open(&fs, 59).1.from, Some(0));
        assert_eq!(open(&fs, 60).1.from, Some(0), "nor is it there when the log has grown again");
    }
}
