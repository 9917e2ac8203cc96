//! The oracle: which records were sent and acknowledged, and must therefore survive. It knows only offsets and bytes,
//! not files, frames or fsyncs.
//!
//! There is a single writer thread, so a record's offset is known in advance: it is the record's index in
//! [`Partition::sent`]. After a crash, the log must be a prefix of that list. The prefix must include every
//! acknowledged record and must not end inside a batch.

use std::sync::Arc;

use headwater::PartitionId;

use crate::random::Random;

/// The kind of crash between a write and its verification.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Loss {
    /// The machine lost power.
    Power,
    /// The process ended, cleanly or not, and the machine kept running.
    Process,
    /// The process ended while it was recovering from a power cut.
    Both,
}

/// A record as it was passed to a producer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Sent {
    /// A unique key: the number of the writing session, then a record number that is counted across all sessions.
    pub(crate) key: [u8; 12],
    pub(crate) value: Arc<[u8]>,
    /// The batch number. Records with the same number were sent as one batch.
    pub(crate) batch: u64,
}

impl Sent {
    pub(crate) fn writer(&self) -> u32 {
        writer_of(&self.key)
    }
}

/// Returns the number of the session that wrote the record with this key.
pub(crate) fn writer_of(key: &[u8]) -> u32 {
    key.first_chunk().map_or(u32::MAX, |writer| u32::from_be_bytes(*writer))
}

/// The group's commits in one partition.
#[derive(Clone, Default, Debug)]
pub(crate) struct Commits {
    /// The committed offset that must survive a power cut.
    pub(crate) synced: Option<u64>,
    /// The committed offset that must survive a kill.
    pub(crate) appended: Option<u64>,
    /// Commits attempted since `synced`. Recovery may find any of them.
    pub(crate) tried: Vec<u64>,
}

/// The expected contents of one partition.
#[derive(Clone, Default, Debug)]
pub(crate) struct Partition {
    /// Every record sent, indexed by offset. The last ones may still be in flight.
    pub(crate) sent: Vec<Sent>,
    /// End offset of the records acknowledged at `Appended` or stronger.
    pub(crate) appended: u64,
    /// End offset of the records acknowledged at `Synced`, read with `Visibility::Durable`, or reported as durable.
    pub(crate) synced: u64,
    /// True if the partition has failed. The failed call's record may or may not be in the log, and no later record may
    /// be acknowledged.
    pub(crate) is_failed: bool,
    pub(crate) commits: Commits,
}

/// The expected state of one topic and one group.
#[derive(Clone, Default, Debug)]
pub(crate) struct Model {
    /// Whether the topic's creation was acked.
    pub(crate) exists: bool,
    pub(crate) partitions: Vec<Partition>,
    pub(crate) has_group: bool,
    writer: u32,
    numbers: u64,
    batches: u64,
}

impl Model {
    pub(crate) fn new(partitions: u32, has_group: bool) -> Self {
        Self { partitions: vec![Partition::default(); partitions as usize], has_group, ..Self::default() }
    }

    pub(crate) fn at(&mut self, partition: PartitionId) -> &mut Partition {
        &mut self.partitions[partition as usize]
    }

    /// Starts a new session, whose record keys differ from those of all earlier sessions.
    pub(crate) fn begin_session(&mut self) {
        self.writer += 1;
        for partition in &mut self.partitions {
            partition.is_failed = false;
        }
    }

    /// Adds records that are about to be sent, as one batch or separately. Returns the first offset and the records.
    pub(crate) fn send(&mut self, partition: PartitionId, sizes: &[usize], is_one_batch: bool) -> (u64, Vec<Sent>) {
        let mut sent = Vec::with_capacity(sizes.len());
        for size in sizes {
            self.numbers += 1;
            if !is_one_batch || sent.is_empty() {
                self.batches += 1;
            }
            let mut key = [0; 12];
            key[..4].copy_from_slice(&self.writer.to_be_bytes());
            key[4..].copy_from_slice(&self.numbers.to_be_bytes());
            sent.push(Sent { key, value: value(self.numbers, *size), batch: self.batches });
        }
        let log = &mut self.at(partition).sent;
        let first = log.len() as u64;
        log.extend(sent.iter().cloned());
        (first, sent)
    }

    /// Removes the records from offset `from` onwards, after a call reported that they are not in the log.
    pub(crate) fn take_back(&mut self, partition: PartitionId, from: u64) {
        self.at(partition).sent.truncate(from as usize);
    }

    /// Replaces the records from offset `first` onwards with `kept`, the only ones that are or may be in the log.
    pub(crate) fn replace(&mut self, partition: PartitionId, first: u64, kept: Vec<Sent>) {
        let log = &mut self.at(partition).sent;
        log.truncate(first as usize);
        log.extend(kept);
    }

    /// Adopts the recovered log as the new expected state, including the durable offsets that the broker reports.
    pub(crate) fn adopt(&mut self, ends: &[u64], durable: impl Iterator<Item = u64>) {
        self.exists = true;
        for ((partition, end), durable) in self.partitions.iter_mut().zip(ends).zip(durable) {
            partition.sent.truncate(*end as usize);
            partition.appended = *end;
            partition.synced = partition.synced.max(durable);
        }
    }
}

impl Partition {
    /// Returns the offset below which every record must survive `loss`.
    pub(crate) fn required(&self, loss: Loss) -> u64 {
        match loss {
            Loss::Power | Loss::Both => self.synced,
            // After a failed fsync, the page cache cannot be trusted.
            Loss::Process if self.is_failed => self.synced,
            Loss::Process => self.appended.max(self.synced),
        }
    }

    /// Checks that a record that was read equals the one sent at that offset.
    pub(crate) fn check_record(&self, offset: u64, key: Option<&[u8]>, value: &[u8]) -> Result<(), String> {
        let Some(sent) = usize::try_from(offset).ok().and_then(|offset| self.sent.get(offset)) else {
            return Err(format!("offset {offset} was never sent; only {} records were", self.sent.len()));
        };
        if key != Some(&sent.key) {
            let found = key.map(writer_of);
            return Err(format!(
                "offset {offset} holds a record of writer {found:?} instead of writer {}",
                sent.writer()
            ));
        }
        if *value != *sent.value {
            return Err(format!("the value at offset {offset} differs from the {} bytes sent", sent.value.len()));
        }
        Ok(())
    }

    /// Checks that a log ending at `end` has every required record and does not end inside a batch.
    pub(crate) fn check_end(&self, end: u64, loss: Loss) -> Result<(), String> {
        let required = self.required(loss);
        if end < required {
            return Err(format!("the log ends at {end}, but all offsets below {required} must survive ({loss:?})"));
        }
        let (last, next) = (end.checked_sub(1).map(|last| &self.sent[last as usize]), self.sent.get(end as usize));
        if let (Some(last), Some(next)) = (last, next)
            && last.batch == next.batch
        {
            return Err(format!("the log ends at {end}, inside a batch"));
        }
        Ok(())
    }

    /// Checks that `found` is a valid committed offset after `loss`, for a log that ends at `end`.
    pub(crate) fn check_commit(&self, found: Option<u64>, end: u64, loss: Loss) -> Result<(), String> {
        let Commits { synced, appended, tried } = &self.commits;
        let is_all_there = loss == Loss::Process && !self.is_failed;
        let must = if is_all_there { appended } else { synced };
        let newest = found == *must || found.is_some_and(|found| tried.contains(&found));
        // Attempts made before the newest surviving commit are stale and must not reappear.
        let is_back = is_all_there && found < *appended;
        if !newest || is_back {
            return Err(format!("the committed offset is {found:?}, not {must:?} or one of {tried:?} ({loss:?})"));
        }
        if found.is_some_and(|found| found > end) {
            return Err(format!("the committed offset {found:?} is beyond the log end {end}"));
        }
        Ok(())
    }
}

impl Commits {
    pub(crate) fn adopt(&mut self, found: Option<u64>, loss: Loss) {
        self.appended = found;
        if loss == Loss::Power {
            self.synced = found;
            self.tried.clear();
        } else {
            self.tried.extend(found);
        }
    }
}

/// Returns a pseudo-random record value. Values of different records differ within the first eight bytes.
fn value(number: u64, size: usize) -> Arc<[u8]> {
    let mut random = Random::new(number);
    let mut bytes = Vec::with_capacity(size + 8);
    while bytes.len() < size {
        bytes.extend_from_slice(&random.next().to_le_bytes());
    }
    bytes.truncate(size);
    bytes.into()
}
