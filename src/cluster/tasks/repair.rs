//! How a node repairs its damaged segments from other members, and finds those that nobody reads.
//!
//! It keeps its own good batches and asks for the rest, whoever has it: so all nodes may be damaged, in different places.
//!
//! A compacted topic is first tried otherwise: all sealed segments, from one member. A replica may have let go of a value
//! and of its tombstone while another still has both, and a mixture of the two may have the value alone.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::batch::BatchView;
use crate::broker::partition::replication::Place;
use crate::cluster::node::Node;
use crate::cluster::protocol::node::{Batch, Fault, HAUL, Request};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::rpc::Lane;
use crate::common::config::SEGMENT_BYTES_MAX;
use crate::common::error::{Damage, Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::alert::Alert;
use crate::log::repair::{Extent, Repair};
use crate::log::repair_queue::Suspect;

/// Between two tries: at first, and after many.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How often a compacted topic is asked of one member alone, before a mixture is better than nothing.
const TRIES_UNMIXED: u32 = 4;
/// A scrub reads so many bytes, and then pauses for so long.
const SCRUB_BYTES: usize = 1 << 20;
const SCRUB_PAUSE: Duration = Duration::from_millis(250);

/// What is remembered of a segment from one try to the next.
struct Case {
    since: Instant,
    due: Instant,
    pause: Duration,
    tries_unmixed: u32,
    /// What was found last.
    damage: Option<Arc<Damage>>,
}

/// Repairs what reads report, as long as the node runs.
pub(crate) async fn look_after(node: Arc<Node>) {
    let home = node.registry().home();
    let (suspects, mut cases) = (&home.workers.suspects, BTreeMap::new());
    loop {
        for suspect in suspects.until_any().await {
            let now = Instant::now();
            let new = Case { since: now, due: now, pause: PAUSE, tries_unmixed: 0, damage: None };
            let case = cases.entry(suspect).or_insert(new);
            if now < case.due {
                continue;
            }
            match try_to_repair(&node, suspect, case).await {
                Ok(true) | Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => {
                    cases.remove(&suspect);
                    suspects.clear(suspect);
                    // They may have been in it, and else are read only when something is decided.
                    let _ = blocking(|| node.rules().catch_up());
                }
                failed => {
                    (case.due, case.pause) = (Instant::now() + case.pause, PAUSE_MAX.min(2 * case.pause));
                    if case.since.elapsed() < node.config().patience || !suspects.is_awaited(suspect) {
                        continue;
                    }
                    let reason = failed.map_or_else(|error| error.to_string(), |_| "no member has given them".into());
                    if let Some(damage) = case.damage.clone() {
                        home.alerts.tell(Alert::RepairOverdue { damage, reason });
                    }
                    suspects.set_overdue(suspect);
                }
            }
            // Consumers wait for news of the partition.
            let _ = blocking(|| node.registry().partition(suspect.place).map(|partition| partition.tell()));
        }
        sleep(PAUSE).await;
    }
}

/// Whether the segment is whole now.
async fn try_to_repair(node: &Node, Suspect { place, base }: Suspect, case: &mut Case) -> Result<bool> {
    let home = node.registry().home();
    let Some(log) = blocking(|| own_log(node, place))? else { return Ok(true) };
    let Some(damage) = blocking(|| log.find_damage(base))? else { return Ok(true) };
    case.damage = Some(Arc::clone(&damage));
    let others = node.members().into_iter().filter(|(id, _)| !node.is(*id));
    let mut donors = Donors { node, place, addresses: others.map(|(_, member)| member.address).collect() };
    // Nothing is written while nobody can help.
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
        // Each try begins with another one, of those that can help.
        for _ in 0..case.tries_unmixed {
            donors.addresses.rotate_left(1);
            donors.find(first).await;
        }
        let is_given = donors.give_all(&donors.addresses[0], &mut repair).await?;
        case.tries_unmixed += u32::from(!is_given);
        is_given
    } else {
        donors.fill_holes(&mut repair).await?
    };
    let is_repaired = is_written && blocking(|| repair.finish(&damage))?;
    if is_repaired {
        home.alerts.tell(Alert::SegmentRepaired { damage });
    }
    Ok(is_repaired)
}

/// The log of a partition, if this node has a copy.
fn own_log(node: &Node, place: Place) -> Result<Option<Arc<Log>>> {
    let log = Arc::clone(node.registry().partition(place)?.log());
    Ok(log.remote().is_none().then_some(log))
}

/// The members that may have what a partition lacks.
struct Donors<'a> {
    node: &'a Node,
    place: Place,
    /// Who cannot help goes to the end: one that is gone costs a timeout.
    addresses: Vec<String>,
}

impl Donors<'_> {
    /// Whether one of them can read an offset.
    async fn find(&mut self, offset: Offset) -> bool {
        for _ in 0..self.addresses.len() {
            if !self.ask(&self.addresses[0], offset..offset + 1).await.is_empty() {
                return true;
            }
            self.addresses.rotate_left(1);
        }
        false
    }

    /// Has a repair written to its end with this node's batches, and with anybody's where it has none. Whether it is.
    async fn fill_holes(&mut self, repair: &mut Repair) -> Result<bool> {
        while let Some(lacking) = blocking(|| repair.keep_own())? {
            let mut refusals = 0;
            loop {
                if !self.give(&self.addresses[0], repair, lacking.end).await? {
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

    /// The same with the batches of one member alone, if they fit into a segment.
    async fn give_all(&self, donor: &str, repair: &mut Repair) -> Result<bool> {
        let end = repair.rest().end;
        while !repair.rest().is_empty() {
            if !self.give(donor, repair, end).await? || repair.len() > SEGMENT_BYTES_MAX {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Has a member give what comes next before `until`. Whether the repair has come any further.
    async fn give(&self, donor: &str, repair: &mut Repair, until: Offset) -> Result<bool> {
        let from = repair.rest().start;
        let batches = self.ask(donor, from..until).await;
        blocking(|| {
            for Batch { base, bytes, .. } in &batches {
                let is_taken = match BatchView::parse(bytes) {
                    // The checksum leaves out the base offset.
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

    /// The first batches that a member has of these offsets; none if it cannot help.
    async fn ask(&self, donor: &str, offsets: Range<Offset>) -> Vec<Batch> {
        let place = (self.place.0.0, self.place.1);
        let request = Request::Refetch { place, from: offsets.start, until: offsets.end };
        let answer: Option<Result<Vec<Batch>, Fault>> = self.node.ask(donor, Lane::Bulk, &request, HAUL).await;
        answer.and_then(Result::ok).unwrap_or_default()
    }
}

/// Reads all that the node has, slowly and again and again: damage is to be found while others still have the records.
pub(crate) async fn scrub(node: Arc<Node>) {
    while let Some(interval) = node.config().scrub_interval {
        sleep(interval.max(SCRUB_PAUSE)).await;
        for (_, topic) in node.registry().home().meta.topics() {
            for partition in 0..topic.config.partitions {
                let log = || own_log(&node, (topic.id, partition)).ok().flatten();
                // Producers may be faster than this.
                let (mut next, end) = (0, blocking(log).map_or(0, |log| log.end()));
                while next < end {
                    next = blocking(|| log()?.scrub(next, SCRUB_BYTES)).unwrap_or(end);
                    sleep(SCRUB_PAUSE).await;
                }
            }
        }
    }
}
