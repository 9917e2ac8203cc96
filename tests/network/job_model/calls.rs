//! The calls of a run. Each makes one request of the broker, checks the result against the table, and updates the table.

use std::collections::BTreeSet;
use std::time::Duration;

use headwater::{Acks, Delivery, Error, JobAction, JobFilter, JobKey, JobOptions, JobState, Record, Start, Timestamp};

use super::Run;
use super::machine::{TOPIC, decode, encode, millis};
use super::table::{Fate, Place, Release, Restart, Spec, Ticket};
use crate::job_client::{INVALID_RECORD_STATE, Verdict};
use crate::support::close;

/// A record to send: a new job, or a duplicate of the job in a row of the table.
#[derive(Clone, Copy, Debug)]
pub(super) enum Draft {
    New(Spec),
    Duplicate(usize),
}

/// What a worker does with a delivery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Answer {
    Ack,
    AckWithOutput,
    Retry,
    RetryAfter(i64),
    Release(i64),
    Reject,
    Drop,
}

/// Deliveries are named by their index in the machine's list.
#[derive(Clone, Debug)]
pub(super) enum Call {
    Send {
        partition: u32,
        drafts: Vec<Draft>,
        acks: Acks,
    },
    SendFromKafka {
        partition: u32,
        draft: Draft,
    },
    Take(usize),
    Answer(usize, Answer),
    /// Acks all deliveries that have not timed out, but not those of long jobs.
    AckAll,
    Extend(usize, i64),
    Fetch {
        member: usize,
        max: usize,
        is_exact: bool,
    },
    Acknowledge(usize, Verdict),
    /// Acts on the job in a row of the table.
    Steer(usize, JobAction),
    /// Writes the dead letters that are due.
    WriteLetters,
    Redrive,
    /// Starts a release beside the one that runs.
    Deploy(Release),
    /// Stops the older of two releases.
    Retire,
    /// Replaces the handle that has default settings and takes no job.
    OpenForLookUps,
    SetDiskFull(bool),
    Wait(i64),
    Housekeep,
    CommitOtherGroup,
    AddPartition,
    CheckLag,
    /// Compares the list of dead jobs with their look-ups, and with the command line if asked.
    CheckDead {
        uses_cli: bool,
    },
    ReopenQueue,
    Close,
}

/// Returns whether a call on a delivery has succeeded. It may fail only because the delivery has timed out.
fn succeeded(result: Result<(), Error>) -> bool {
    assert!(matches!(result, Ok(()) | Err(Error::DeliveryExpired { .. })), "{result:?}");
    result.is_ok()
}

impl Run {
    pub(super) fn make(&mut self, call: Call) {
        let (machine, table) = (&mut self.machine, &mut self.table);
        match call {
            Call::Send { partition, drafts, acks } => self.send(partition, &drafts, acks),
            Call::SendFromKafka { partition, draft } => self.send_from_kafka(partition, draft),
            Call::Take(max) => self.take(max),
            Call::Answer(index, answer) => self.answer(index, answer),
            Call::AckAll => {
                let held = machine.held.extract_if(.., |(ticket, _)| table.is_held(*ticket) && !table.is_long(*ticket));
                let (tickets, jobs): (Vec<_>, Vec<_>) = held.unzip();
                machine.queue().ack_all(jobs).expect("acked");
                tickets.iter().for_each(|ticket| table.finish(ticket.job, table.rules.syncs_acks));
            }
            Call::Extend(index, by) => {
                let (ticket, job) = &mut machine.held[index];
                assert_eq!(succeeded(job.extend(millis(by))), table.is_held(*ticket), "{:?}", table.jobs[ticket.job]);
                if table.is_held(*ticket) {
                    table.extend(ticket.job, by);
                }
            }
            Call::Fetch { member, max, is_exact } => self.fetch(member, max, is_exact),
            Call::Acknowledge(index, verdict) => self.acknowledge(index, verdict),
            Call::Steer(row, action) => self.steer(row, action),
            Call::WriteLetters => {
                while self.machine.queue().take_batch(0, Duration::ZERO).is_ok() && self.read_letters() {}
            }
            Call::Redrive => {
                let dead = machine.queue().peek(JobFilter::new(JobState::Dead).limit(1000)).expect("listed");
                let (ends, count) = (machine.ends(), machine.queue().redrive(u64::MAX).expect("redriven"));
                assert_eq!((count, machine.ends()), (dead.len() as u64, ends), "the redriven jobs, and the topic");
                table.redrive(&Vec::from_iter(dead.iter().map(|job| (job.partition, job.offset))));
                self.tally.redrives += count;
            }
            Call::Deploy(release) => {
                machine.start_release(table.rules, release);
                table.deploy(table.rules.release, Some(release));
                self.tally.deploys += 1;
            }
            Call::Retire => {
                // A lower limit frees the IDs of the jobs that have reached it, so their duplicates have to be read first.
                machine.queue().metrics().expect("known");
                machine.queues.remove(0);
                machine.queue().take_batch(0, Duration::ZERO).expect("a take applies the remaining rules");
                table.deploy(table.rules.newer.expect("a deploy is running"), None);
            }
            Call::OpenForLookUps => machine.open_for_look_ups(),
            Call::SetDiskFull(is_full) => {
                machine.set_disk_full(is_full);
                // A dead letter that has failed is tried again after a second.
                machine.clock.advance(Duration::from_secs(1));
                (table.is_disk_full, table.now) = (is_full, table.now + 1000);
            }
            Call::Wait(time) => {
                machine.clock.advance(millis(time));
                table.now += time;
            }
            Call::Housekeep => {
                self.tally.segments_deleted += machine.broker.housekeep().expect("done").segments_deleted
            }
            Call::CommitOtherGroup => drop(machine.broker.group("audit").reset(Start::Latest, [TOPIC]).expect("reset")),
            Call::AddPartition => {
                table.partitions += 1;
                machine.topic.alter(|config| config.partitions = table.partitions).expect("altered");
            }
            Call::CheckLag => {
                let metrics = machine.queue().metrics().expect("known");
                assert_eq!((metrics.skipped, metrics.archived), (0, 0), "{metrics:?}");
                self.trace(format_args!("  {metrics:?}"));
                self.table.check_lag(metrics.unfinished(), metrics.in_flight);
            }
            Call::CheckDead { uses_cli } => self.check_dead(uses_cli),
            Call::ReopenQueue => {
                machine.reopen_queue(table.rules);
                table.restart(Restart::Queue);
            }
            Call::Close => {
                close(machine.broker.clone());
                return table.restart(Restart::Close);
            }
        }
        self.read_letters();
        self.machine.check_alerts(self.table.is_disk_full);
    }

    /// Adds the new dead letters to the table, and returns whether there were any.
    pub(super) fn read_letters(&mut self) -> bool {
        let letters = self.machine.letters_from(self.table.letters.len());
        letters.iter().for_each(|(origin, value)| self.table.add_letter(*origin, *value));
        !letters.is_empty()
    }

    fn check_dead(&mut self, uses_cli: bool) {
        let queue = self.machine.onlooker.as_ref().unwrap_or(self.machine.queue());
        let listed = queue.peek(JobFilter::new(JobState::Dead).limit(1000)).expect("listed");
        let listed = BTreeSet::from_iter(listed.iter().map(|job| (job.partition, job.offset)));
        let is_dead = |&(partition, offset): &Place| {
            let job = queue.job(JobKey::Position { topic: None, partition, offset }, JobAction::LookUp);
            job.expect("looked up").is_some_and(|job| job.state == JobState::Dead)
        };
        let open = self.table.open_rows().into_iter().flat_map(|row| &self.table.jobs[row].records);
        let looked_up = BTreeSet::from_iter(open.map(|sent| sent.place).filter(is_dead));
        assert_eq!(listed, looked_up, "the list of dead jobs, and their look-ups");
        if uses_cli {
            let positions = listed.iter().map(|(partition, offset)| format!("{TOPIC}:{partition}:{offset}"));
            assert_eq!(self.machine.dead_in_cli(), (BTreeSet::from_iter(positions), listed.len() as u64));
        }
        self.tally.dead_compared += listed.len() as u64;
    }

    fn row_of(&mut self, draft: Draft) -> usize {
        match draft {
            Draft::New(spec) => self.table.insert(spec),
            Draft::Duplicate(row) => row,
        }
    }

    fn send(&mut self, partition: u32, drafts: &[Draft], acks: Acks) {
        let rows = Vec::from_iter(drafts.iter().map(|draft| self.row_of(*draft)));
        let contents = Vec::from_iter(rows.iter().map(|row| {
            let Spec { value, priority, due, id } = self.table.jobs[*row].spec;
            let mut options = match due - self.table.now {
                _ if due == 0 => JobOptions::new(),
                delay @ 0.. if self.random.one_in(2) => JobOptions::new().delay(millis(delay)),
                _ => JobOptions::new().at(Timestamp(due)),
            };
            if priority != 0 {
                options = options.priority(priority);
            }
            if let Some((id, window)) = id {
                options = options.id(id.to_string()).unique_for(millis(window));
            }
            (encode(value), options)
        }));
        let records = contents.iter().map(|(value, options)| Record::new(value).partition(partition).job(options));
        let first = self.machine.ends()[partition as usize];
        let mut producer = self.machine.topic.producer_builder().acks(acks).build().expect("a producer");
        producer.send_batch(&Vec::from_iter(records)).expect("sent");
        for (row, offset) in rows.into_iter().zip(first..) {
            self.table.add_record(row, (partition, offset), acks == Acks::Synced);
        }
    }

    fn send_from_kafka(&mut self, partition: u32, draft: Draft) {
        let row = self.row_of(draft);
        let Spec { value, priority, due, id } = self.table.jobs[row].spec;
        let mut headers = vec![("headwater.job.at", due.to_string()), ("headwater.job.priority", priority.to_string())];
        if let Some((id, window)) = id {
            headers.extend([("headwater.job.id", id.to_string()), ("headwater.job.unique_for", window.to_string())]);
        }
        let offset = self.machine.member(0).produce(partition, self.table.now, &encode(value), &headers);
        self.table.add_record(row, (partition, offset), true);
    }

    fn take(&mut self, max: usize) {
        let release = self.random.index(self.machine.queues.len());
        let jobs = match self.machine.queues[release].take_batch(max, Duration::ZERO) {
            Err(error) if error.is_full() && self.table.is_disk_full => Vec::new(),
            taken => taken.expect("a take"),
        };
        assert!(jobs.len() <= max, "{} jobs were taken", jobs.len());
        let backoff = self.table.rules.releases()[release].backoff;
        let tickets = Vec::from_iter(jobs.iter().map(|job| {
            let (place, value) = ((job.partition(), job.offset()), decode(job.record().value()));
            let mut ticket = self.table.deliver(place, value, job.delivery_count(), jobs.len());
            ticket.backoff = backoff;
            ticket
        }));
        self.check_taken(&tickets);
        self.machine.held.extend(tickets.into_iter().zip(jobs));
    }

    fn fetch(&mut self, member: usize, max: usize, is_exact: bool) {
        let partitions = Vec::from_iter(0..self.table.partitions);
        let jobs = self.machine.member(member).fetch(&partitions, max, is_exact).expect("a fetch");
        assert!(jobs.len() <= max || !is_exact, "{} jobs were acquired", jobs.len());
        let tickets = Vec::from_iter(jobs.iter().map(|job| {
            self.table.deliver((job.partition, job.offset), decode(&job.value), job.delivery_count, jobs.len())
        }));
        self.check_taken(&tickets);
        self.tally.share_deliveries += jobs.len() as u64;
        // A member names a job by its offset, so it cannot answer an earlier delivery of a job that it holds.
        let acquired = &mut self.machine.acquired;
        acquired.retain(|(old, holder, _)| *holder != member || tickets.iter().all(|new| new.job != old.job));
        acquired.extend(tickets.into_iter().zip(jobs).map(|(ticket, job)| (ticket, member, job)));
    }

    fn check_taken(&mut self, tickets: &[Ticket]) {
        self.trace(format_args!("  rows {:?}", Vec::from_iter(tickets.iter().map(|ticket| ticket.job))));
        self.tally.deliveries += tickets.len() as u64;
        self.table.check_order(tickets);
        if !self.read_letters() && tickets.is_empty() {
            self.table.check_idle();
        }
    }

    fn steer(&mut self, row: usize, action: JobAction) {
        let Some(key) = self.table.key_of(row, self.random.one_in(2)) else { return };
        let action = if self.table.is_certain(row) { action } else { JobAction::LookUp };
        let held = self.machine.held.iter().find(|(ticket, _)| ticket.job == row && self.table.is_held(*ticket));
        let job =
            self.machine.onlooker.as_ref().unwrap_or(self.machine.queue()).job(key.clone(), action).expect("steered");
        self.trace(format_args!("  {key:?} {action:?}: {:?}", job.as_ref().map(|job| (job.state, job.was_changed))));
        assert!(held.is_none_or(|(_, job)| job.is_cancelled() == (action == JobAction::Cancel)), "the running job");
        self.table.steer(row, action, job.as_ref(), decode);
        self.tally.steerings += u64::from(job.is_some_and(|job| job.was_changed));
    }

    fn answer(&mut self, index: usize, answer: Answer) {
        let (ticket, job) = self.machine.held.swap_remove(index);
        let (row, rules, is_held) = (ticket.job, self.table.rules, self.table.is_held(ticket));
        self.trace(format_args!("  row {row}"));
        let is_last = job.delivery_count() >= rules.max_deliveries();
        let failed = |job: Delivery| job.with_error(ticket.serial);
        let result = match answer {
            Answer::Ack => job.ack(),
            Answer::AckWithOutput => self.machine.ack_with_output(job, row),
            Answer::Retry => failed(job).retry(),
            Answer::RetryAfter(delay) => failed(job).retry_after(millis(delay)),
            Answer::Release(delay) => job.release(millis(delay)),
            Answer::Reject => job.reject(),
            Answer::Drop => {
                drop(job);
                Ok(())
            }
        };
        if self.table.is_disk_full && result.as_ref().is_err_and(Error::is_full) {
            let has_failed = answer == Answer::Reject || (answer == Answer::Retry && is_last);
            assert!(is_held && has_failed, "only a dead letter needs space, but {answer:?} has failed: {result:?}");
            self.tally.letters_refused += 1;
            return self.table.reject(row);
        }
        let is_done = succeeded(result) && (is_held || answer != Answer::Drop);
        let is_ack = matches!(answer, Answer::Ack | Answer::AckWithOutput);
        let expected = if is_ack { self.table.accepts_ack(ticket) } else { Some(is_held) };
        assert!(expected.is_none_or(|it| it == is_done), "{answer:?} succeeded: {is_done}; {:?}", self.table.jobs[row]);
        self.tally.late_acks += u64::from(is_done && !is_held);
        if answer == Answer::AckWithOutput {
            let expected = [&self.table.outputs[..], is_done.then_some(row).as_slice()].concat();
            assert_eq!(self.machine.outputs(), expected, "the outputs");
            self.table.set_outputs(expected);
        }
        if is_done && matches!(answer, Answer::Retry | Answer::RetryAfter(_)) {
            self.table.set_error(ticket);
        }
        match answer {
            _ if is_ack && !is_done => self.table.refuse_ack(ticket),
            _ if !is_done => {}
            Answer::Ack => self.table.finish(row, rules.syncs_acks),
            Answer::AckWithOutput => {}
            Answer::Retry | Answer::RetryAfter(_) if is_last => self.expect_letter(row),
            Answer::Retry => self.table.retry(row, ticket.backoff, true),
            Answer::RetryAfter(delay) => self.table.retry(row, delay, true),
            Answer::Release(delay) => self.table.release(row, delay),
            Answer::Reject => self.expect_letter(row),
            Answer::Drop => self.table.retry(row, ticket.backoff, false),
        }
    }

    fn acknowledge(&mut self, index: usize, verdict: Verdict) {
        let (ticket, member, job) = self.machine.acquired.swap_remove(index);
        self.trace(format_args!("  row {}", ticket.job));
        let result = self.machine.member(member).acknowledge(&job, verdict);
        let (table, row) = (&mut self.table, ticket.job);
        // As in Kafka, the answer for a finished job may be ignored.
        if matches!(table.jobs[row].fate, Fate::Finished { .. }) {
            return;
        }
        let expected = match verdict {
            // The queue remembers only the member that held the job last.
            Verdict::Accept => table.accepts_ack(ticket).filter(|accepts| !accepts || table.is_latest(ticket)),
            Verdict::Release | Verdict::Reject => Some(table.is_held(ticket)),
        };
        let is_right = matches!(result, Ok(()) | Err(INVALID_RECORD_STATE));
        assert!(is_right && expected.is_none_or(|it| it == result.is_ok()), "{result:?} for {:?}", table.jobs[row]);
        match verdict {
            _ if result.is_err() => {}
            Verdict::Accept => table.finish(row, true),
            Verdict::Release => table.release_by_member(row),
            Verdict::Reject => self.expect_letter(row),
        }
    }

    /// Checks that the call that has failed a job has also written its dead letter.
    fn expect_letter(&mut self, row: usize) {
        self.table.reject(row);
        self.read_letters();
        assert!(self.table.jobs[row].fate != Fate::Unfinished, "no dead letter for {:?}", self.table.jobs[row]);
    }
}
