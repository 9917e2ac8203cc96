//! Repairs corrupt segments from other members, and scrubs the logs to find corruption in data that is not being read.
//!
//! A repair keeps the node's own intact batches and fetches the rest from any member that has them. It therefore works
//! even if every replica is corrupt, as long as the corruption is at different offsets.
//!
//! For a compacted topic, the node first tries to copy all sealed segments from a single member. One replica may have
//! removed a value and its tombstone while another still has both, and mixing the two could keep the value without the
//! tombstone.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::alert::Alert;
use crate::batch::BatchView;
use crate::cluster::node::Node;
use crate::cluster::protocol::node::{BULK_TIMEOUT, Batch, Fault, Request};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::rpc::Lane;
use crate::common::config::SEGMENT_BYTES_MAX;
use crate::common::error::{Corruption, Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicIdPartition};
use crate::log::Log;
use crate::log::repair::{Extent, Repair};
use crate::log::repair_queue::RepairCandidate;

/// The initial delay between repair attempts. It doubles up to `PAUSE_MAX`.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// The number of attempts to repair a compacted partition by copying from a single member. Later attempts combine
/// batches from several replicas.
const TRIES_UNMIXED: u32 = 4;
/// The number of bytes that a scrub reads before each pause of `SCRUB_PAUSE`.
const SCRUB_BYTES: usize = 1 << 20;
const SCRUB_PAUSE: Duration = Duration::from_millis(250);

/// The retry state of one segment's repair.
struct RepairState {
    since: Instant,
    due: Instant,
    pause: Duration,
    tries_unmixed: u32,
    /// The corruption that the latest repair attempt found in the segment.
    damage: Option<Arc<Corruption>>,
}

/// Repairs the segments that reads report as corrupt, for as long as the node runs.
pub(crate) async fn run(node: Arc<Node>) {
    let context = node.registry().context();
    let (suspects, mut cases) = (&context.workers.repair_queue, SortedMap::new());
    loop {
        for candidate in suspects.until_any().await {
            let now = Instant::now();
            let new = RepairState { since: now, due: now, pause: PAUSE, tries_unmixed: 0, damage: None };
            let case = cases.entry(candidate).or_insert(new);
            if now < case.due {
                continue;
            }
            match try_to_repair(&node, candidate, case).await {
                Ok(true) | Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => {
                    cases.remove(&candidate);
                    suspects.clear(candidate);
                    // The segment may have held access settings, which are otherwise reloaded only after the next
                    // commit.
                    let _ = blocking(|| node.access_cache().catch_up());
                }
                failed => {
                    (case.due, case.pause) = (Instant::now() + case.pause, PAUSE_MAX.min(2 * case.pause));
                    if case.since.elapsed() < node.config().request_timeout || !suspects.is_awaited(candidate) {
                        continue;
                    }
                    let reason = failed
                        .map_or_else(|error| error.to_string(), |_| "no other member could supply the records".into());
                    if let Some(damage) = case.damage.clone() {
                        context.alerts.raise(Alert::RepairOverdue { damage, reason });
                    }
                    suspects.set_overdue(candidate);
                }
            }
            // Wake the consumers that are waiting on the partition.
            let _ = blocking(|| {
                node.registry().partition(candidate.partition_key).map(|partition| partition.wake_readers())
            });
        }
        sleep(PAUSE).await;
    }
}

/// Makes one attempt to repair a segment. Returns whether the segment is now intact.
async fn try_to_repair(
    node: &Node,
    RepairCandidate { partition_key: place, base }: RepairCandidate,
    case: &mut RepairState,
) -> Result<bool> {
    let home = node.registry().context();
    let Some(log) = blocking(|| own_log(node, place))? else { return Ok(true) };
    let Some(damage) = blocking(|| log.find_corruption(base))? else { return Ok(true) };
    case.damage = Some(Arc::clone(&damage));
    let others = node.members().into_iter().filter(|(id, _)| !node.is(*id));
    let mut donors = RepairSources { node, place, addresses: others.map(|(_, member)| member.address).collect() };
    // Write nothing unless some member can supply the first corrupt offset.
    let first = damage.from.max(log.start());
    if !donors.find(first).await {
        return Ok(false);
    }
    if log.is_in_active_segment(first) {
        blocking(|| node.registry().partition(place)?.roll_if_old(home.clock.now(), Some(Offset::MAX)))?;
    }
    let is_compacted = log.settings().compacts();
    let is_unmixed = is_compacted && case.tries_unmixed < TRIES_UNMIXED && log.size().1 <= SEGMENT_BYTES_MAX;
    let extent = if is_unmixed { Extent::AllSealed } else { Extent::Segment };
    let Some(mut repair) = blocking(|| Repair::begin(&log, first, extent))? else { return Ok(false) };
    let is_written = if is_unmixed {
        // Start each attempt with a different member that has the data.
        for _ in 0..case.tries_unmixed {
            donors.addresses.rotate_left(1);
            donors.find(first).await;
        }
        let is_given = donors.copy_all(&donors.addresses[0], &mut repair).await?;
        case.tries_unmixed += u32::from(!is_given);
        is_given
    } else {
        donors.fill_holes(&mut repair).await?
    };
    let is_repaired = is_written && blocking(|| repair.finish(&damage))?;
    if is_repaired {
        home.alerts.raise(Alert::SegmentRepaired { damage });
    }
    Ok(is_repaired)
}

/// Returns the local log of a partition, or `None` if the partition is read from other nodes.
fn own_log(node: &Node, place: TopicIdPartition) -> Result<Option<Arc<Log>>> {
    let log = Arc::clone(node.registry().partition(place)?.log());
    Ok(log.remote().is_none().then_some(log))
}

/// The other members from which a repair can fetch a partition's batches.
struct RepairSources<'a> {
    node: &'a Node,
    place: TopicIdPartition,
    /// The addresses of the other cluster members, in the order to try. A member that fails moves to the end, because a
    /// dead one costs a timeout.
    addresses: Vec<String>,
}

impl RepairSources<'_> {
    /// Finds a cluster member that can supply the partition's record at `offset`, and makes it the first source to try.
    /// Returns whether there is one.
    async fn find(&mut self, offset: Offset) -> bool {
        for _ in 0..self.addresses.len() {
            if !self.ask(&self.addresses[0], offset..offset + 1).await.is_empty() {
                return true;
            }
            self.addresses.rotate_left(1);
        }
        false
    }

    /// Completes the segment that `repair` is writing to replace a corrupt one. Uses intact local batches, and fetches
    /// the others from any cluster member. Returns whether the new segment is complete.
    async fn fill_holes(&mut self, repair: &mut Repair) -> Result<bool> {
        while let Some(lacking) = blocking(|| repair.copy_local_batches())? {
            let mut refusals = 0;
            loop {
                if !self.copy_next(&self.addresses[0], repair, lacking.end).await? {
                    self.addresses.rotate_left(1);
                    refusals += 1;
                } else if repair.rest().start < lacking.end {
                    refusals = 0;
                } else {
                    break;
                }
                if refusals == self.addresses.len() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Completes the segment that `repair` is writing to replace corrupt data, fetching all remaining batches from the
    /// member at address `donor`. Returns `false` if some are missing or they do not fit in one segment.
    async fn copy_all(&self, donor: &str, repair: &mut Repair) -> Result<bool> {
        let end = repair.rest().end;
        while !repair.rest().is_empty() {
            if !self.copy_next(donor, repair, end).await? || repair.len() > SEGMENT_BYTES_MAX {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fetches the next batches before offset `until` from the member at address `donor`, and appends them to the
    /// segment that `repair` is writing to replace a corrupt one. Returns whether the repair made progress.
    async fn copy_next(&self, donor: &str, repair: &mut Repair, until: Offset) -> Result<bool> {
        let from = repair.rest().start;
        let batches = self.ask(donor, from..until).await;
        blocking(|| {
            for Batch { base, bytes, .. } in &batches {
                let is_taken = match BatchView::parse(bytes) {
                    // Compare the base offset, which the batch checksum does not cover.
                    Ok(batch) => batch.header().base_offset == *base && repair.take(Some(&batch), until)?,
                    Err(_) => bytes.is_empty() && *base == until && repair.take(None, until)?,
                };
                if !is_taken {
                    break;
                }
            }
            Ok(repair.rest().start > from)
        })
    }

    /// Fetches the first batches in `offsets` from the member at address `donor`. Returns an empty list on any failure.
    async fn ask(&self, donor: &str, offsets: Range<Offset>) -> Vec<Batch> {
        let place = (self.place.0.0, self.place.1);
        let request = Request::Refetch { place, from: offsets.start, until: offsets.end };
        let answer: Option<Result<Vec<Batch>, Fault>> = self.node.ask(donor, Lane::Bulk, &request, BULK_TIMEOUT).await;
        answer.and_then(Result::ok).unwrap_or_default()
    }
}

/// Periodically reads all local records at a low rate, to find corruption while other replicas still have the data.
pub(crate) async fn scrub(node: Arc<Node>) {
    while let Some(interval) = node.config().scrub_interval {
        sleep(interval.max(SCRUB_PAUSE)).await;
        for (_, topic) in node.registry().context().meta.topics() {
            for partition in 0..topic.config.partitions {
                let log = || own_log(&node, (topic.id, partition)).ok().flatten();
                // Fix the end offset up front, because producers may append faster than the scrub reads.
                let (mut next, end) = (0, blocking(log).map_or(0, |log| log.end()));
                while next < end {
                    next = blocking(|| log()?.scrub(next, SCRUB_BYTES)).unwrap_or(end);
                    sleep(SCRUB_PAUSE).await;
                }
            }
        }
    }
}
