//! Judges the offsets that a follower reports. It uses no code of the follower: it has the model, the control files, and
//! the final log as a broker reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::{Broker, Result, Start};

use super::child::Role;
use super::model::{COMPACTED, LogId, PERMANENT};

/// The offset of the current value of each partition and key of the compacted topic.
type Table = BTreeMap<(u32, String), u64>;

fn apply(table: &mut Table, log: &LogId, offset: u64) {
    if log.label == COMPACTED {
        let content = log.content(offset);
        match content.value {
            Some(_) => table.insert((log.partition, content.key), offset),
            None => table.remove(&(log.partition, content.key)),
        };
    }
}

/// Reads log start offsets from the control files (F-5).
pub(super) struct LogStarts {
    /// The path of each permanent topic's partitions, up to the partition number (F-4).
    prefixes: BTreeMap<&'static str, PathBuf>,
}

impl LogStarts {
    pub(super) fn new(dir: &Path, broker: &Broker) -> Result<Self> {
        let prefix = |name| Ok((name, dir.join("topics").join(broker.topic(name).open()?.id().to_string())));
        Ok(Self { prefixes: PERMANENT.into_iter().map(prefix).collect::<Result<_>>()? })
    }

    pub(super) fn get(&self, log: &LogId) -> u64 {
        if !log.loses_its_start() {
            return 0;
        }
        let path = format!("{}-{}/control", self.prefixes[&*log.label].display(), log.partition);
        // A read can miss the newest slot while the writer overwrites it. The next read then finds a later one.
        let files = [(); 3].map(|()| std::fs::read(&path).expect("read the control file"));
        let slots = files.iter().flat_map(|file| file.chunks(4096)).filter_map(|slot| slot.get(..96));
        let valid = slots.filter(|slot| crc32fast::hash(&slot[..92]).to_le_bytes() == slot[92..]);
        valid.map(|slot| u64::from_le_bytes(slot[40..48].try_into().expect("8 bytes"))).max().unwrap_or(0)
    }
}

/// What a broker reads from the directory after the last append.
#[derive(Default)]
pub(super) struct FinalLog {
    offsets: BTreeMap<LogId, BTreeSet<u64>>,
    table: Table,
}

impl FinalLog {
    pub(super) fn read(broker: &Broker) -> Result<Self> {
        let mut this = Self::default();
        for name in broker.topics().expect("known") {
            let mut consumer = broker.topic(name.as_str()).open()?.consumer(Start::Earliest).build()?;
            while let Some(batch) = consumer.poll(Duration::ZERO)? {
                for record in &batch {
                    let log = LogId::of_checked(&record);
                    apply(&mut this.table, &log, record.offset());
                    this.offsets.entry(log).or_default().insert(record.offset());
                }
            }
        }
        Ok(this)
    }

    pub(super) fn ends(&self) -> BTreeMap<LogId, u64> {
        self.offsets.iter().filter_map(|(log, offsets)| Some((log.clone(), offsets.last()? + 1))).collect()
    }
}

/// What one follower has seen, across its restarts.
pub(super) struct Progress {
    role: Role,
    /// The offset after the last one that was read or reported as gone.
    next: BTreeMap<LogId, u64>,
    /// The offsets that the follower passed without an error. Compaction must have removed them.
    passed: Vec<(LogId, Range<u64>)>,
    table: Table,
    pub(super) bookmark: Option<String>,
}

impl Progress {
    pub(super) fn new(role: Role) -> Self {
        Self { role, next: BTreeMap::new(), passed: Vec::new(), table: Table::new(), bookmark: None }
    }

    /// Prepares for a follower that starts again from the beginning.
    pub(super) fn start_over(&mut self) {
        *self = Self { passed: std::mem::take(&mut self.passed), ..Self::new(self.role) };
    }

    pub(super) fn next(&self, log: &LogId) -> u64 {
        self.next.get(log).copied().unwrap_or(0)
    }

    /// Takes note of records that the follower has read. Returns whether compaction had left a gap before them.
    pub(super) fn read(&mut self, log: &LogId, offsets: Range<u64>, starts: &LogStarts) -> bool {
        offsets.clone().for_each(|offset| apply(&mut self.table, log, offset));
        self.advance(log, offsets, starts)
    }

    /// Takes note of offsets that an error has reported as deleted.
    pub(super) fn gone(&mut self, log: &LogId, offsets: Range<u64>, starts: &LogStarts) {
        let (role, start) = (self.role, starts.get(log));
        assert!(offsets.end <= start, "{role:?} was told that {offsets:?} of {log} are gone, but it starts at {start}");
        self.advance(log, offsets, starts);
    }

    fn advance(&mut self, log: &LogId, offsets: Range<u64>, starts: &LogStarts) -> bool {
        let role = self.role;
        // A follower begins at the log start offset of that moment, which is at most the current one.
        let next = self.next.insert(log.clone(), offsets.end).unwrap_or_else(|| starts.get(log).min(offsets.start));
        assert!(next <= offsets.start, "{role:?} went back from offset {next} of {log} to {offsets:?}");
        let gap = next..offsets.start;
        if gap.is_empty() {
            return false;
        }
        let may_be_compacted = log.is_compacted() && gap.clone().all(|offset| !log.content(offset).has_unique_key);
        assert!(may_be_compacted, "{role:?} skipped offsets {gap:?} of {log} without an error");
        self.passed.push((log.clone(), gap));
        true
    }

    /// Panics unless the follower is at the end of `log`, has missed none of its records, and has the same table.
    pub(super) fn check(&self, log: &FinalLog) {
        let role = self.role;
        for (id, end) in log.ends() {
            assert_eq!(self.next(&id), end, "{role:?} is not at the end of {id}");
        }
        for (id, gap) in &self.passed {
            let kept = log.offsets[id].range(gap.clone()).next();
            assert_eq!(kept, None, "{role:?} skipped a record of {id} that compaction has kept");
        }
        assert!(self.table == log.table, "the keys and values of {role:?} differ from those of the log");
    }
}
