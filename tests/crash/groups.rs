//! Row 7: group members join, leave, stall, delay revocations and commit, while the power is cut at any operation.
//!
//! The oracle tracks partition ownership and committed offsets outside the broker, from the events and results that the
//! members receive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{Acks, Alert, Assignor, Broker, Consumer, Error, Event, Record, Revoked, Start, Timestamp};

use crate::random::Random;

const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// Counters for the test report.
#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) events: AtomicU64,
    pub(crate) commits: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) handovers: AtomicU64,
    pub(crate) evictions: AtomicU64,
    pub(crate) cuts: AtomicU64,
}

impl Tally {
    fn add(counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// Model of the group: its settings, partition owners and committed offsets, as the members observed them.
struct Group {
    partitions: u32,
    assignor: Assignor,
    rebalance_timeout: Duration,
    clock: Clock,
    /// Time elapsed on the manual clock.
    now: Duration,
    /// End offset of each partition. All of these records are synced.
    ends: BTreeMap<u32, u64>,
    committed: BTreeMap<u32, u64>,
    /// Commits with an unknown outcome, because the power was cut while they were in flight.
    unknown: BTreeMap<u32, BTreeSet<u64>>,
    owners: BTreeMap<u32, u64>,
}

/// One consumer, with the state derived from the events that it received.
struct MemberModel {
    id: u64,
    /// The consumer's member ID. It changes when the consumer is evicted and rejoins.
    member: Option<String>,
    consumer: Consumer,
    /// Assigned partitions, each with the next offset that a poll must return.
    reads: BTreeMap<u32, u64>,
    finishing: Vec<(Duration, Revoked)>,
    /// Revocations that were pending when the member was evicted. The group no longer waits for them.
    stale: Vec<Revoked>,
    last_poll: Duration,
    /// The last time at which the member had no undelivered group event. Each poll delivers at most one event.
    events_drained_at: Duration,
    /// True if the member has missed a deadline, so that the group may evict it or has already done so.
    was_late: bool,
}

/// The reason why a session ended early: an injected power cut, or a violated invariant.
enum Stop {
    Cut,
    Violation(String),
}

impl From<String> for Stop {
    fn from(problem: String) -> Self {
        Self::Violation(problem)
    }
}

/// Runs several sessions on one simulated disk, with a crash after each. Returns the first violation as an error.
pub(crate) fn run_seed(seed: u64, tally: &Tally) -> Result<(), String> {
    let mut random = Random::new(seed);
    let assignors = [Assignor::CooperativeSticky, Assignor::CooperativeSticky, Assignor::Sticky, Assignor::Range];
    let mut group = Group {
        partitions: 1 + random.below(5) as u32,
        assignor: random.pick(&assignors),
        rebalance_timeout: Duration::from_millis(random.pick(&[60, 100, 200])),
        clock: Clock::manual(Timestamp(1_000_000)),
        now: Duration::ZERO,
        ends: BTreeMap::new(),
        committed: BTreeMap::new(),
        unknown: BTreeMap::new(),
        owners: BTreeMap::new(),
    };
    let mut fs = crate::platform::machine(random.next());
    {
        let broker = group.open(&fs).map_err(|error| format!("cannot open the broker: {error}"))?;
        let made = broker.topic("t").partitions(group.partitions).segment_bytes(64 << 10).create();
        made.map_err(|error| format!("cannot create the topic: {error}"))?;
    }
    let sessions = 1 + random.below(3);
    for session in 0..=sessions {
        let is_last = session == sessions;
        let until = Arc::new(AtomicU64::new(if is_last { u64::MAX } else { random.below(120) }));
        fs.on_operation(move |fs, _| {
            if until.fetch_sub(1, Ordering::Relaxed) == 0 {
                fs.cut_power();
            }
        });
        let lived = group.session(&fs, is_last, &mut random, tally);
        fs.on_operation(|_, _| {});
        match lived {
            Ok(()) => {}
            Err(Stop::Cut) if !is_last => Tally::add(&tally.cuts),
            Err(Stop::Cut) => return Err("the last session hit a disk error without a power cut".into()),
            Err(Stop::Violation(problem)) => return Err(format!("session {session}: {problem}")),
        }
        fs = if random.one_in(4) { fs.kill() } else { fs.crash(random.next()) };
    }
    Ok(())
}

impl Group {
    fn open(&self, fs: &Simulated) -> headwater::Result<Broker> {
        Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).clock(self.clock.clone()).open()
    }

    fn session(&mut self, fs: &Simulated, is_last: bool, random: &mut Random, tally: &Tally) -> Result<(), Stop> {
        self.owners.clear();
        let broker = self.open(fs).map_err(|error| cut_or(&error, "cannot open the broker"))?;
        let mut people: Vec<MemberModel> = Vec::new();
        for number in 0..random.below(80) {
            self.step(&broker, &mut people, number, random, tally)?;
        }
        // If the power was cut in a call that returns no error, such as a drop, the failed write raises a true alert.
        let is_true =
            |alert: &Alert| matches!(alert, Alert::PartitionFenced { .. }) && fs.sync_dir("/data".as_ref()).is_err();
        assert_eq!(crate::image::check_no_alert_except(&broker, is_true), Ok(()));
        if is_last { self.finish(&broker, people, tally) } else { Ok(()) }
    }

    fn step(
        &mut self,
        broker: &Broker,
        people: &mut Vec<MemberModel>,
        number: u64,
        random: &mut Random,
        tally: &Tally,
    ) -> Result<(), Stop> {
        match random.below(20) {
            0 | 1 if people.len() < 5 => people.push(self.join(broker, number)?),
            2 if !people.is_empty() => {
                let person = people.swap_remove(random.index(people.len()));
                self.leave(person);
            }
            3 => self.pass_time(people, Duration::from_millis(random.below(150))),
            4 => self.send(broker, random)?,
            5 if !people.is_empty() => {
                let at = random.index(people.len());
                self.finish_one(&mut people[at], random, tally)?;
            }
            6 | 7 if !people.is_empty() => {
                let at = random.index(people.len());
                self.commit_late(&mut people[at], tally)?;
            }
            _ if !people.is_empty() => {
                let at = random.index(people.len());
                self.poll(people, at, random.below(4) > 0, tally)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn join(&mut self, broker: &Broker, id: u64) -> Result<MemberModel, Stop> {
        let consumer = broker.consumer("g", Start::Earliest).topics(["t"]).assignor(self.assignor);
        let consumer = consumer.max_poll_interval(POLL_TIMEOUT).rebalance_timeout(self.rebalance_timeout);
        let consumer = consumer.max_poll_records(3).commit_acks(Acks::Synced).build();
        let consumer = consumer.map_err(|error| cut_or(&error, "cannot build the consumer"))?;
        let (reads, finishing, stale) = (BTreeMap::new(), Vec::new(), Vec::new());
        Ok(MemberModel {
            id,
            member: consumer.member_id(),
            consumer,
            reads,
            finishing,
            stale,
            last_poll: self.now,
            events_drained_at: self.now,
            was_late: false,
        })
    }

    fn leave(&mut self, person: MemberModel) {
        // The member's pending revocations are dropped with it.
        self.owners.retain(|_, owner| *owner != person.id);
    }

    fn pass_time(&mut self, people: &mut [MemberModel], time: Duration) {
        self.clock.advance(time);
        self.now += time;
        for person in people {
            let is_holding = |(since, _): &(Duration, Revoked)| self.now >= *since + self.rebalance_timeout;
            // The group may have revoked a partition without the member having seen the event yet.
            let missed_revocation = self.now >= person.events_drained_at + self.rebalance_timeout;
            let is_silent = self.now >= person.last_poll + POLL_TIMEOUT;
            person.was_late |= is_silent || missed_revocation || person.finishing.iter().any(is_holding);
        }
    }

    fn send(&mut self, broker: &Broker, random: &mut Random) -> Result<(), Stop> {
        let topic = broker.topic("t").open().map_err(|error| cut_or(&error, "cannot open the topic"))?;
        let mut producer = topic.producer().map_err(|error| cut_or(&error, "cannot build the producer"))?;
        for _ in 0..1 + random.below(6) {
            let partition = random.below(u64::from(self.partitions)) as u32;
            let sent = producer.produce(Record::new("v").partition(partition));
            // An unacknowledged record may or may not be in the log. If it is, consumers receive it like any other.
            let sent = sent.map_err(|refused| cut_or(&refused, "the send failed"))?;
            self.ends.insert(partition, sent.offset + 1);
        }
        Ok(())
    }

    fn poll(&mut self, people: &mut [MemberModel], at: usize, commits: bool, tally: &Tally) -> Result<(), Stop> {
        self.detect_eviction(&mut people[at])?;
        let polled = self.poll_as(people, at, commits, tally);
        self.detect_eviction(&mut people[at])?;
        polled
    }

    /// Detects an eviction by the change of member ID, and marks the member's pending revocations as stale.
    fn detect_eviction(&mut self, person: &mut MemberModel) -> Result<(), Stop> {
        let member = person.consumer.member_id();
        if member == person.member {
            return Ok(());
        }
        if !person.was_late {
            return Err(format!("member {} was evicted without missing a deadline", person.id).into());
        }
        (person.member, person.was_late) = (member, false);
        for (_, revoked) in person.finishing.drain(..) {
            for (partition, _) in revoked.positions() {
                let partition = partition.partition;
                if self.owners.get(&partition) == Some(&person.id) && !person.reads.contains_key(&partition) {
                    self.owners.remove(&partition);
                }
            }
            person.stale.push(revoked);
        }
        Ok(())
    }

    fn poll_as(&mut self, people: &mut [MemberModel], at: usize, commits: bool, tally: &Tally) -> Result<(), Stop> {
        let now = self.now;
        let was_late = people[at].was_late;
        let MemberModel { id, consumer, reads, finishing, last_poll, events_drained_at: all_heard, .. } =
            &mut people[at];
        let (id, polled) = (*id, consumer.poll_event(Duration::ZERO));
        *last_poll = now;
        // A revocation delivered by this poll may have started as early as this.
        let since = *all_heard;
        if matches!(polled, Ok(None | Some(Event::Records(_)))) {
            *all_heard = now;
        }
        Tally::add(&tally.events);
        let assigned = match polled.map_err(|error| cut_or(&error, "the poll failed"))? {
            None => return Ok(()),
            Some(Event::Records(batch)) => {
                let mut ends = BTreeMap::new();
                for record in &batch {
                    let place = reads.get_mut(&record.partition());
                    let place = place.ok_or_else(|| {
                        format!("member {id} received a record of unassigned partition {}", record.partition())
                    })?;
                    if record.offset() != *place {
                        return Err(
                            format!("member {id} received offset {} instead of {place}", record.offset()).into()
                        );
                    }
                    *place += 1;
                    ends.insert(record.partition(), *place);
                }
                if commits {
                    let committed = batch.commit();
                    return self.note_commit(id, was_late, &ends, committed, tally);
                }
                batch.mark_processed();
                return Ok(());
            }
            Some(Event::Assigned(assigned)) => assigned,
            Some(Event::Revoked(revoked)) => {
                for (partition, position) in revoked.positions() {
                    if reads.remove(&partition.partition) != Some(position) {
                        return Err(format!(
                            "{partition} was revoked from member {id} at {position}, which is not its position"
                        )
                        .into());
                    }
                }
                finishing.push((since, revoked));
                return Ok(());
            }
            Some(Event::Lost(lost)) => {
                if !was_late {
                    return Err(format!("member {id} was evicted without missing a deadline").into());
                }
                Tally::add(&tally.evictions);
                for partition in lost {
                    reads.remove(&partition.partition);
                }
                self.owners.retain(|_, owner| *owner != id);
                return Ok(());
            }
            Some(_) => return Err("unexpected kind of event".to_string().into()),
        };
        for (partition, position) in assigned {
            let partition = partition.partition;
            self.check_position(partition, position)?;
            if let Some(owner) = self.owners.insert(partition, id).filter(|owner| *owner != id) {
                let other = people.iter_mut().find(|person| person.id == owner);
                if !other.is_some_and(|other| other.was_late) {
                    return Err(format!("members {owner} and {id} both own partition {partition}").into());
                }
            }
            Tally::add(&tally.handovers);
            people[at].reads.insert(partition, position);
        }
        Ok(())
    }

    /// Checks that a newly assigned partition starts at the committed offset, or at a commit with an unknown outcome.
    fn check_position(&mut self, partition: u32, position: u64) -> Result<(), Stop> {
        let known = self.committed.get(&partition).copied().unwrap_or(0);
        let unknown = self.unknown.remove(&partition).unwrap_or_default();
        if position != known && !unknown.contains(&position) {
            return Err(
                format!("partition {partition} starts at {position}; expected {known} or one of {unknown:?}").into()
            );
        }
        self.committed.insert(partition, position);
        Ok(())
    }

    fn note_commit(
        &mut self,
        id: u64,
        was_late: bool,
        ends: &BTreeMap<u32, u64>,
        committed: headwater::Result<()>,
        tally: &Tally,
    ) -> Result<(), Stop> {
        match committed {
            Ok(()) => {
                Tally::add(&tally.commits);
                for (partition, end) in ends {
                    if self.owners.get(partition) != Some(&id) {
                        return Err(format!("member {id} committed for {partition}, which it does not own").into());
                    }
                    self.committed.insert(*partition, *end);
                    self.unknown.remove(partition);
                }
                Ok(())
            }
            Err(Error::Evicted { .. } | Error::Revoked { .. }) if was_late => {
                Tally::add(&tally.refused);
                Ok(())
            }
            Err(error) => {
                for (partition, end) in ends {
                    self.unknown.entry(*partition).or_default().insert(*end);
                }
                Err(cut_or(&error, "the commit failed"))
            }
        }
    }

    /// Commits the member's current positions, some time after the poll that returned the records.
    fn commit_late(&mut self, person: &mut MemberModel, tally: &Tally) -> Result<(), Stop> {
        let MemberModel { id, consumer, reads, was_late, .. } = person;
        let read = consumer.positions().into_iter().filter(|(partition, _)| reads.contains_key(&partition.partition));
        let offsets: Vec<_> = read.collect();
        let ends = offsets.iter().map(|(partition, offset)| (partition.partition, *offset)).collect();
        self.note_commit(*id, *was_late, &ends, consumer.commit_offsets(offsets), tally)
    }

    /// Completes one pending revocation, with or without a commit. A stale revocation's commit must be rejected.
    fn finish_one(&mut self, person: &mut MemberModel, random: &mut Random, tally: &Tally) -> Result<(), Stop> {
        if let Some(stale) = person.stale.pop() {
            return match stale.commit_positions() {
                Err(Error::Evicted { .. }) => Ok(()),
                Err(error) => Err(cut_or(&error, "unexpected error from an evicted member's commit")),
                Ok(()) => Err(format!("a commit by evicted member {} was accepted", person.id).into()),
            };
        }
        let Some((_, revoked)) = person.finishing.pop() else { return Ok(()) };
        let ends: BTreeMap<u32, u64> =
            revoked.positions().map(|(partition, position)| (partition.partition, position)).collect();
        let noted = if random.one_in(2) {
            let committed = revoked.commit_positions();
            self.note_commit(person.id, person.was_late, &ends, committed, tally)
        } else {
            drop(revoked);
            Ok(())
        };
        self.owners.retain(|partition, owner| !(ends.contains_key(partition) && *owner == person.id));
        noted
    }

    /// Completes all of the member's pending revocations without committing.
    fn release_revoked(&mut self, person: &mut MemberModel) {
        for (_, revoked) in person.finishing.drain(..) {
            let given: BTreeSet<u32> = revoked.positions().map(|(partition, _)| partition.partition).collect();
            self.owners.retain(|partition, owner| !(given.contains(partition) && *owner == person.id));
        }
    }

    /// Makes all members release revoked partitions, poll and commit until every record is consumed.
    fn finish(&mut self, broker: &Broker, mut people: Vec<MemberModel>, tally: &Tally) -> Result<(), Stop> {
        people.iter_mut().for_each(|person| self.release_revoked(person));
        people.push(self.join(broker, u64::MAX)?);
        // A late member may only now learn of its eviction, and a partition may change owner more than once.
        self.pass_time(&mut people, Duration::ZERO);
        let most = 100 + self.ends.values().sum::<u64>();
        for round in 0.. {
            let mut was_quiet = true;
            for at in 0..people.len() {
                let before = (people[at].consumer.positions(), people[at].finishing.len());
                self.poll(&mut people, at, true, tally)?;
                was_quiet &= before == (people[at].consumer.positions(), people[at].finishing.len());
                self.release_revoked(&mut people[at]);
            }
            if was_quiet && round > 5 {
                break;
            }
            if round > most {
                return Err("the group did not stabilize".to_string().into());
            }
        }
        // Commit the records that earlier polls returned without a commit.
        for MemberModel { id, consumer, reads, .. } in &mut people {
            self.note_commit(*id, false, reads, consumer.commit_offsets(consumer.positions()), tally)?;
        }
        let read: BTreeSet<u32> = people.iter().flat_map(|person| person.reads.keys().copied()).collect();
        if read.len() as u32 != self.partitions {
            return Err(format!("of {} partitions, only {read:?} are assigned at the end", self.partitions).into());
        }
        for (partition, end) in &self.ends {
            let committed = self.committed.get(partition).copied().unwrap_or(0);
            if committed < *end {
                return Err(format!("partition {partition} is committed up to {committed} of {end}").into());
            }
        }
        Ok(())
    }
}

/// Classifies an error: a disk error means that the power was cut, and any other error is a violation.
fn cut_or(error: &Error, what: &str) -> Stop {
    match error {
        Error::Io { .. } | Error::Fenced { .. } => Stop::Cut,
        other => Stop::Violation(format!("{what}: {other}")),
    }
}
