//! What a broker tells those who look after it, at the moment when it happens.
//!
//! Each listener has a memory topic of its own. Nobody waits for a listener: one that does not read misses the oldest,
//! and hears how many. Recovery usually runs before anybody can listen, so its alerts are replayed to every new listener.

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::common::config::OnFull;
use crate::common::error::{Damage, Result};
use crate::common::types::{Offset, TopicPartition};
use crate::memory;
use crate::platform::counter::Counter;
use crate::platform::sync::plain::Mutex;
use crate::storage::truncation::QuarantinedTail;

/// Something that a broker's keeper should know: see [`Broker::alerts`](crate::Broker::alerts). Printed, it says what
/// has happened, in a sentence.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Alert {
    /// A write or sync has failed. The partition takes nothing more until it is opened anew, and is read up to
    /// `durable_end`.
    PartitionFenced {
        /// The partition.
        partition: TopicPartition,
        /// The offset behind the last record that is known to be on the disk.
        durable_end: Offset,
        /// What the system said.
        reason: String,
    },
    /// A member was silent for too long, or did not give up what it had to: others have its partitions now.
    MemberEvicted {
        /// The group.
        group: String,
        /// What the member was called in it.
        member: String,
        /// What it had not done.
        reason: &'static str,
    },
    /// A group is further behind than [it may be](crate::Broker::alert_beyond). Told once, until it has caught up.
    GroupBehind {
        /// The group.
        group: String,
        /// Records that it has not done with, over all its partitions.
        lag: u64,
        /// How long ago the oldest of them was created; `None` where that cannot be read.
        oldest_unread_age: Option<Duration>,
    },
    /// A group that was behind is within its limits again.
    GroupCaughtUp {
        /// The group.
        group: String,
    },
    /// A group or queue continues after records that it has not read. A consumer whose committed offset or position was
    /// deleted does not continue by itself: it gets [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange).
    RecordsSkipped {
        /// The group or queue.
        group: String,
        /// The partition.
        partition: TopicPartition,
        /// From where it was to where it continues.
        offsets: Range<Offset>,
        /// How many of these offsets it had not processed. Transaction markers among them count too.
        count: u64,
        /// Why it cannot read them, or does not.
        reason: &'static str,
    },
    /// The committed offsets of a group have [expired](crate::BrokerBuilder::offsets_retention). A Kafka client that
    /// returns to the group starts at its `auto.offset.reset`, and retention no longer waits for the group.
    OffsetsExpired {
        /// The group.
        group: String,
        /// In how many partitions it had committed.
        partitions: usize,
    },
    /// More than seven eighths of the [disk budget](crate::BrokerBuilder::disk_budget) are in use, and nothing more may
    /// be let go. Told once, until there is room again.
    DiskBudgetShort {
        /// What the files of all topics take.
        used_bytes: u64,
        /// What they may take.
        budget_bytes: u64,
    },
    /// The node of a cluster has found a segment damaged, and has written it anew with the help of others. Nothing is
    /// lost, but the disk may be failing. A copy of the old file is in `quarantine/`.
    SegmentRepaired {
        /// The first damage in it.
        damage: Arc<Damage>,
    },
    /// The node of a cluster could not repair a segment in time: its readers are told of the damage. It goes on trying.
    RepairOverdue {
        /// The first damage in it.
        damage: Arc<Damage>,
        /// What has stood in the way.
        reason: String,
    },
    /// Recovery has cut more than a half-written batch from the end of a log. The records were not known to be synced,
    /// and new records get their offsets.
    LogTruncated {
        /// The partition.
        partition: TopicPartition,
        /// The end of the log after the cut.
        end_offset: Offset,
        /// What was wrong at the cut.
        reason: &'static str,
        /// The valid batches that lay behind the cut, and the files in which they were saved.
        quarantined: Vec<QuarantinedTail>,
    },
    /// Recovery or a reader has found records that are corrupt or missing. Their offsets are not used again. Raised once
    /// for each place, whatever the [policy](crate::OnDamage).
    CorruptionFound {
        /// The file and the offsets.
        damage: Arc<Damage>,
    },
    /// A partition's control file or its producer snapshots were missing or unusable, and were rebuilt from the
    /// segments. What only they knew is lost: a log start inside a segment, or producers whose records were deleted.
    FileRebuilt {
        /// The partition.
        partition: TopicPartition,
        /// The file.
        path: PathBuf,
    },
}

impl fmt::Display for Alert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PartitionFenced { partition, durable_end, reason } => {
                write!(f, "{partition} takes nothing more and is read up to offset {durable_end}: {reason}")
            }
            Self::MemberEvicted { group, member, reason } => {
                write!(f, "{member} was evicted from group {group:?}: {reason}")
            }
            Self::GroupBehind { group, lag, oldest_unread_age: Some(age) } => {
                write!(f, "group {group:?} is {lag} records behind, the oldest of them {age:?} old")
            }
            Self::GroupBehind { group, lag, oldest_unread_age: None } => {
                write!(f, "group {group:?} is {lag} records behind")
            }
            Self::GroupCaughtUp { group } => write!(f, "group {group:?} has caught up"),
            Self::RecordsSkipped { group, partition, offsets: Range { start, end }, count, reason } => {
                write!(f, "group {group:?} skips {count} records of {partition} (offsets {start}..{end}): {reason}")
            }
            Self::OffsetsExpired { group, partitions } => {
                write!(f, "the committed offsets of group {group:?} in {partitions} partitions have expired")
            }
            Self::DiskBudgetShort { used_bytes, budget_bytes } => {
                write!(f, "{used_bytes} of the disk budget's {budget_bytes} bytes are in use, and nothing more may go")
            }
            Self::SegmentRepaired { damage } => {
                let Damage { partition, path, reason, .. } = &**damage;
                write!(f, "{} of {partition} was damaged ({reason}) and is repaired from other nodes", path.display())
            }
            Self::RepairOverdue { damage, reason } => {
                let Damage { partition, from, to, .. } = &**damage;
                write!(f, "offsets {from} to {to} (exclusive) of {partition} are damaged and not repaired: {reason}")
            }
            Self::LogTruncated { partition, end_offset, reason, quarantined } => {
                write!(f, "recovery truncated {partition} to offset {end_offset} ({reason})")?;
                quarantined.iter().try_for_each(|QuarantinedTail { path, offsets, is_copy }| {
                    match offsets {
                        Some(offsets) => write!(f, "; valid batches of offsets {offsets:?}")?,
                        None => write!(f, "; the bytes of an unreadable segment")?,
                    }
                    let place = if *is_copy { "were copied to" } else { "could not be quarantined and remain in" };
                    write!(f, " {place} {}", path.display())
                })
            }
            Self::CorruptionFound { damage } => {
                let Damage { partition, path, from, to, reason, .. } = &**damage;
                write!(f, "offsets {from}..{to} of {partition} are corrupt in {} ({reason})", path.display())
            }
            Self::FileRebuilt { partition, path } => {
                write!(f, "{} of {partition} was missing or unusable and was rebuilt from the log", path.display())
            }
        }
    }
}

/// How far a group may be behind before somebody is told: see [`Broker::alert_beyond`](crate::Broker::alert_beyond).
/// Whichever limit is crossed first counts.
///
/// ```
/// use headwater::GroupLimit;
/// use std::time::Duration;
/// let limit = GroupLimit::lag(10_000).age(Duration::from_secs(300));
/// assert_eq!(limit.lag, Some(10_000));
/// assert_eq!(GroupLimit::none().unread_age, None);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct GroupLimit {
    /// Records that the group may have to do, over all its partitions.
    pub lag: Option<u64>,
    /// How old the oldest of them may be, by its timestamp.
    pub unread_age: Option<Duration>,
}

impl GroupLimit {
    /// It may be as far behind as it likes.
    pub const fn none() -> Self {
        Self { lag: None, unread_age: None }
    }

    /// By count; see [`lag`](Self::lag).
    pub const fn lag(records: u64) -> Self {
        Self { lag: Some(records), ..Self::none() }
    }

    /// Also by age; see [`unread_age`](Self::unread_age).
    pub const fn age(self, age: Duration) -> Self {
        Self { unread_age: Some(age), ..self }
    }
}

/// Alerts that wait for a listener, at most.
const CAPACITY: usize = 256;
/// The most alerts that are kept for later listeners.
const KEPT_MAX: usize = 4096;

/// The way from where something happens to those who listen.
#[derive(Debug)]
pub(crate) struct Alerts {
    /// Guards only itself; no waker is called under it.
    listeners: Mutex<Listeners>,
    /// Members that were evicted, whoever listened.
    evicted: Counter,
    /// Records that groups and queues have skipped.
    skipped: Counter,
}

#[derive(Debug, Default)]
struct Listeners {
    /// One topic for each listener.
    topics: Vec<memory::Topic<Alert>>,
    /// The alerts that a new listener hears first.
    kept: Vec<Alert>,
}

impl Alerts {
    pub(crate) fn new() -> Self {
        Self { listeners: Mutex::default(), evicted: Counter::new(), skipped: Counter::new() }
    }

    /// Listens to the alerts that were [kept](Self::tell_and_keep), and to all from now on.
    ///
    /// # Errors
    /// If there is no memory for it.
    pub(crate) fn listen(&self) -> Result<memory::Consumer<Alert>> {
        let mut listeners = self.listeners.lock();
        listeners.topics.retain(|topic| !topic.metrics().groups.is_empty());
        let builder = memory::Builder::<memory::Topic<Alert>>::new(Arc::default(), "alerts", None);
        let topic = builder.capacity(CAPACITY + listeners.kept.len()).on_full(OnFull::DropOldest).create()?;
        let consumer = topic.consumer();
        listeners.kept.iter().for_each(|alert| send(&topic, alert));
        listeners.topics.push(topic);
        Ok(consumer)
    }

    /// Tells whoever listens. Wakers are called: they may be a stranger's.
    pub(crate) fn tell(&self, alert: Alert) {
        self.publish(alert, false);
    }

    /// Tells whoever listens, now or later.
    pub(crate) fn tell_and_keep(&self, alert: Alert) {
        self.publish(alert, true);
    }

    fn publish(&self, alert: Alert, is_kept: bool) {
        event!(target: "headwater::alert", WARN, "alert", alert = alert);
        if matches!(alert, Alert::MemberEvicted { .. }) {
            self.evicted.add(1);
        }
        if let Alert::RecordsSkipped { count, .. } = alert {
            self.skipped.add(count);
        }
        let topics = {
            let mut listeners = self.listeners.lock();
            if is_kept && listeners.kept.len() < KEPT_MAX {
                listeners.kept.push(alert.clone());
            }
            listeners.topics.clone()
        };
        topics.iter().for_each(|topic| send(topic, &alert));
    }

    /// How many members were evicted.
    pub(crate) fn evicted(&self) -> u64 {
        self.evicted.value()
    }

    /// Returns how many records groups and queues have skipped.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.value()
    }

    /// There will be no more.
    pub(crate) fn close(&self) {
        let topics = std::mem::take(&mut self.listeners.lock().topics);
        topics.iter().for_each(memory::Topic::close);
    }
}

fn send(topic: &memory::Topic<Alert>, alert: &Alert) {
    // Closed: nobody is to hear it any more.
    if let Ok(mut producer) = topic.producer() {
        // Refused only while a listener is in the middle of copying the oldest of a full ring.
        let _ = producer.try_send(alert.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::RecvError;

    fn caught_up(number: usize) -> Alert {
        Alert::GroupCaughtUp { group: number.to_string() }
    }

    #[test]
    fn a_listener_that_does_not_read_holds_nobody_back_and_hears_how_many_it_has_missed() {
        let alerts = Alerts::new();
        alerts.tell(caught_up(0));
        let (mut lazy, mut other) = (alerts.listen().expect("memory"), alerts.listen().expect("memory"));
        for number in 1..=CAPACITY + 5 {
            alerts.tell(caught_up(number));
            assert_eq!(other.try_recv(), Ok(Some(caught_up(number))));
        }
        let Err(RecvError::Lagged(lagged)) = lazy.recv() else { panic!("more was told than there is room for") };
        assert_eq!(lazy.recv(), Ok(caught_up(lagged.missed as usize + 1)));
        alerts.close();
        assert_eq!(lazy.iter().count(), CAPACITY + 4 - lagged.missed as usize);
    }
}
