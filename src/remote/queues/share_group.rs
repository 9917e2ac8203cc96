//! The link of a handle to a broker other than Headwater: a thread that is a member of the queue's share group.
//!
//! A share group has no delays, dead letters or uncounted deliveries, and its lock duration and delivery limit are
//! settings of the group. What needs more fails with [`Error::Unsupported`].

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::alert::Alert;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::backoff::Backoff;
use crate::queue::builder::{IN_FLIGHT_MAX, VISIBILITY_TIMEOUT_DEFAULT};
use crate::queue::job_info::{JobInfo, Steering};
use crate::queue::open_queue::WorkerStatus;
use crate::queue::partition::state::IN_FLIGHT_DEFAULT;
use crate::queue::settlement::Settlement;
use crate::queue::shared::{Settings, Want};
use crate::remote::client::Client;
use crate::remote::client::error::ClientError;
use crate::remote::client::share::{Acknowledge, AcquiredRecord, RecordLock, ShareMember};
use crate::remote::connector::Connector;
use crate::remote::spawn;
use crate::ring::Notify;
use crate::wire::protocol::error_code;
use crate::worker_session::call::{Answer, Call, DeliveryKey, Pending, QueueLink, RemoteJob};
use crate::worker_session::transport::{CLOSE_WAIT, CLOSED, RETRY_DELAY, THREAD};

/// How long a fetch waits for jobs. A member's requests go one by one, so an ack can wait this long too.
const FETCH_WAIT: Duration = Duration::from_millis(50);
/// The time without takes or held jobs after which a member leaves. Kafka may assign its partitions to no other member.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// How long the takes of a new member wait for its partitions, so that the queue does not look empty.
const ASSIGNMENT_WAIT: Duration = Duration::from_secs(3);

pub(super) struct ShareLink(Arc<Mailbox>);

struct Mailbox {
    /// No call is answered and no other lock is taken while this one is held.
    state: Mutex<MailboxState>,
    changed: Notify,
}

#[derive(Default)]
struct MailboxState {
    calls: Vec<(Call, Arc<Pending>)>,
    returned: Vec<RemoteJob>,
    is_closing: bool,
    has_left: bool,
}

/// The state of the link's thread.
struct Consumer {
    connector: Connector,
    context: Arc<BrokerContext>,
    queue: String,
    client: Client,
    member: ShareMember,
    /// The records that are acquired, and have not been taken.
    fetched: VecDeque<AcquiredRecord>,
    /// The locks of the deliveries by number, each with its end.
    held: SortedMap<u64, (RecordLock, Deadline)>,
    next_number: u64,
    /// The takes that have no answer yet, each with its `max` and its timeout.
    takes: VecDeque<(usize, Deadline, Arc<Pending>)>,
    watches: Vec<Arc<Pending>>,
    is_failing: bool,
    /// Whether the handle's acks can be in the background, so that no caller learns of one that comes too late.
    has_background_acks: bool,
    /// The time at which the member leaves if it stays idle, or `None` if it has left.
    leaves_at: Option<Deadline>,
    /// The time until which takes wait for a first partition.
    assignment_due: Deadline,
}

fn unsupported(what: &str) -> Error {
    let what = format!(
        "{what} needs a Headwater broker; on this one a queue is a share group, which can take, ack, retry, reject and \
         extend jobs, and whose limits are its `share.*` settings"
    );
    Error::Unsupported { what }
}

fn check_settings(settings: &Settings) -> Result<()> {
    let has_own_backoff =
        ![Backoff::BRIEF, Backoff::default(), Backoff::fixed(Duration::ZERO)].contains(&settings.backoff);
    let default_in_flight = if settings.is_channel { IN_FLIGHT_MAX } else { IN_FLIGHT_DEFAULT };
    let own = [
        (settings.dead_letter.is_some(), "a queue with a `dead_letter` topic"),
        (settings.visibility_timeout != VISIBILITY_TIMEOUT_DEFAULT, "a queue with a `visibility_timeout`"),
        (
            settings.max_in_flight.is_some_and(|jobs| ![default_in_flight, IN_FLIGHT_DEFAULT].contains(&jobs)),
            "a queue with `max_in_flight`",
        ),
        (has_own_backoff, "a queue with a `backoff`"),
    ];
    own.iter().find(|(is_set, _)| *is_set).map_or(Ok(()), |(_, what)| Err(unsupported(what)))
}

impl ShareLink {
    /// Joins the share group. Blocks.
    ///
    /// # Errors
    /// [`Error::Unsupported`] for a setting that a share group lacks, or a broker without share groups.
    pub(super) fn open(
        connector: &Connector,
        context: &Arc<BrokerContext>,
        queue: &str,
        settings: &Settings,
    ) -> Result<Self> {
        check_settings(settings)?;
        let id = URL_SAFE_NO_PAD.encode([context.fs.random(), context.fs.random()].map(u64::to_be_bytes).concat());
        let (mut client, mut member) = (connector.client()?, ShareMember::new(queue, id, settings.topics.clone()));
        let deadline = Deadline::after(connector.request_timeout());
        connector.retry(&mut client, "opening a queue", deadline, |client| {
            for topic in &settings.topics {
                match client.partitions(topic) {
                    Err(error) if error.is_unknown_topic() => {
                        return Ok(Err(Error::UnknownTopic { topic: topic.to_string() }));
                    }
                    found => found?,
                };
            }
            if !ShareMember::is_supported(client)? {
                let what = "a queue needs Headwater, or a broker with share groups such as Apache Kafka 4.1 or later";
                return Ok(Err(Error::Unsupported { what: what.into() }));
            }
            member.configure_if_new(client)?;
            match member.heartbeat(client) {
                Err(error) if error.code() == Some(error_code::GROUP_ID_NOT_FOUND) => {
                    Ok(Err(Error::GroupInUse { group: queue.into() }))
                }
                joined => joined.map(Ok),
            }
        })??;
        let consumer = Consumer {
            connector: connector.clone(),
            context: Arc::clone(context),
            queue: queue.into(),
            client,
            member,
            fetched: VecDeque::new(),
            held: SortedMap::new(),
            next_number: 0,
            takes: VecDeque::new(),
            watches: Vec::new(),
            is_failing: false,
            has_background_acks: settings.unsynced_acks_max.is_some(),
            leaves_at: Some(Deadline::after(IDLE_MAX)),
            assignment_due: Deadline::after(ASSIGNMENT_WAIT),
        };
        let mailbox = Arc::new(Mailbox { state: Mutex::default(), changed: Notify::new() });
        let link = Self(Arc::clone(&mailbox));
        spawn(THREAD, move || consumer.run(&mailbox))?;
        Ok(link)
    }
}

impl QueueLink for ShareLink {
    fn submit(&self, calls: Vec<(Call, Arc<Pending>)>) {
        let mut state = self.0.state.lock();
        if state.is_closing {
            drop(state);
            return calls.iter().for_each(|(_, pending)| pending.complete(Err(CLOSED)));
        }
        state.calls.extend(calls);
        drop(state);
        self.0.changed.notify_all();
    }

    fn steer(&self, _: Steering) -> Result<Vec<JobInfo>> {
        Err(unsupported("`job`, `peek` or `set_paused`"))
    }

    fn redrive_as_new(&self, _: u64) -> Result<u64> {
        Err(unsupported("`redrive_as_new`"))
    }

    fn gives_jobs_up(&self) -> bool {
        true
    }

    /// Keeps the jobs for the next take, because a share group counts every release as a delivery.
    fn give_back(&self, jobs: Vec<RemoteJob>) {
        self.0.state.lock().returned.extend(jobs);
        self.0.changed.notify_all();
    }

    /// Does nothing. A typed worker needs a dead-letter topic, so it never starts on this link.
    fn add_worker(&self, _: Weak<WorkerStatus>) {}

    fn close(&self) {
        self.0.state.lock().is_closing = true;
        self.0.changed.notify_all();
        self.0
            .changed
            .wait_without_spinning(Deadline::after(CLOSE_WAIT), || self.0.state.lock().has_left.then_some(()));
    }
}

impl Consumer {
    fn run(mut self, mailbox: &Mailbox) {
        let mut wake_at = Deadline::after(Duration::ZERO);
        loop {
            let has_mail = || {
                Some(mailbox.state.lock())
                    .filter(|it| it.is_closing || !it.calls.is_empty() || !it.returned.is_empty())
                    .map(drop)
            };
            mailbox.changed.wait_without_spinning(wake_at, has_mail);
            let mut state = mailbox.state.lock();
            let (calls, is_closing) = (std::mem::take(&mut state.calls), state.is_closing);
            for RemoteJob { key, partition, record, delivery, .. } in state.returned.drain(..).rev() {
                if let Some((lock, expires)) = self.held.remove(&key.number) {
                    self.fetched.push_front(AcquiredRecord { lock, expires, partition, record, delivery });
                }
            }
            drop(state);
            self.accept(calls);
            if is_closing {
                break;
            }
            let Some(leaves_at) = self.leave_if_idle() else {
                wake_at = Deadline::never();
                continue;
            };
            wake_at = match self.member.heartbeat(&mut self.client).and_then(|()| self.serve_takes()) {
                Ok(wake_at) => {
                    self.is_failing = false;
                    wake_at.earlier(leaves_at)
                }
                Err(error) => {
                    self.fail_takes(&error);
                    Deadline::after(RETRY_DELAY)
                }
            };
        }
        self.takes.iter().map(|take| &take.2).chain(&self.watches).for_each(|pending| pending.complete(Err(CLOSED)));
        if self.leaves_at.is_some() {
            self.member.leave(&mut self.client);
        }
        mailbox.state.lock().has_left = true;
        mailbox.changed.notify_all();
    }

    /// Leaves the group if the handle has been idle for a while. Otherwise, returns the time at which that may be so.
    fn leave_if_idle(&mut self) -> Option<Deadline> {
        // A fetch for a watch that nobody waits for would lock a job, and use up one of its deliveries.
        self.watches = self.watches.drain(..).filter_map(|watch| Arc::try_unwrap(watch).err()).collect();
        let holds_jobs = self.held.values().any(|(_, expires)| expires.left().is_some());
        if holds_jobs || !self.takes.is_empty() || !self.watches.is_empty() {
            if self.leaves_at.replace(Deadline::after(IDLE_MAX)).is_none() {
                self.assignment_due = Deadline::after(ASSIGNMENT_WAIT);
            }
        } else if self.leaves_at.take_if(|at| at.left().is_none()).is_some() {
            self.member.leave(&mut self.client);
        }
        self.leaves_at
    }

    /// Answers the settlements among `calls`, and notes the takes and watches.
    fn accept(&mut self, calls: Vec<(Call, Arc<Pending>)>) {
        let mut settled = Vec::new();
        let mut late_acks = 0;
        for (call, pending) in calls {
            match call {
                Call::Take(Want { max, .. }) => {
                    self.takes.push_back((max, Deadline::after(self.connector.request_timeout()), pending));
                }
                Call::Watch => self.watches.push(pending),
                Call::Redrive(_) => pending.complete(Err(unsupported("`redrive`"))),
                Call::Metrics => pending.complete(Err(unsupported("`metrics`"))),
                Call::CatchUp | Call::Resume(_) | Call::UndoTake(_) => {
                    pending.complete(Err(unsupported("following a queue to its next owner")))
                }
                Call::Settle(key, settlement) => match self.acknowledgement(key.number, &settlement) {
                    Ok(Some((lock, kind))) => settled.push((lock, kind, key.number, pending)),
                    Ok(None) => {
                        late_acks += usize::from(matches!(settlement, Settlement::Ack));
                        pending.complete(Ok(Answer::Expired));
                    }
                    Err(error) => pending.complete(Err(error)),
                },
            }
        }
        settled.sort_by_key(|(lock, ..)| *lock);
        for neighbours in settled.chunk_by(|one, next| one.0.is_beside(&next.0) && one.0 != next.0) {
            late_acks += self.acknowledge(neighbours);
        }
        if late_acks > 0 && self.has_background_acks {
            let problem = format!(
                "{late_acks} acks came after the share group's locks had ended, so their values are delivered again; ack \
                 sooner, or raise the group's `share.record.lock.duration.ms`"
            );
            self.context.alerts.raise(Alert::QueueProblem { queue: self.queue.clone(), problem });
        }
    }

    /// Returns the acknowledgement for a settlement of the delivery `number`, or `None` if its lock has ended.
    fn acknowledgement(&mut self, number: u64, settlement: &Settlement) -> Result<Option<(RecordLock, Acknowledge)>> {
        let kind = match settlement {
            Settlement::Ack => Acknowledge::Accept,
            Settlement::Retry { delay: None | Some(Duration::ZERO), .. } | Settlement::Drop { .. } => {
                Acknowledge::Release
            }
            Settlement::Reject { .. } | Settlement::RejectUndecodable { .. } => Acknowledge::Reject,
            Settlement::Extend(by) if *by <= self.member.lock_duration => Acknowledge::Renew,
            Settlement::Extend(_) => return Err(unsupported("`extend` by more than the group's lock duration")),
            Settlement::Retry { .. } | Settlement::BackOff(_) => return Err(unsupported("`retry_after`")),
            Settlement::Release(_) | Settlement::ReleaseInPlace => return Err(unsupported("`release`")),
            Settlement::AckWith(_) => return Err(unsupported("`ack_with`")),
        };
        let held = if kind == Acknowledge::Renew { self.held.get(&number).copied() } else { self.held.remove(&number) };
        // After its timeout, the lock may be that of a later delivery to this member.
        Ok(held.filter(|(_, expires)| expires.left().is_some()).map(|(lock, _)| (lock, kind)))
    }

    /// Sends and answers `settled`. Returns the number of acks among them whose locks had ended.
    fn acknowledge(&mut self, settled: &[(RecordLock, Acknowledge, u64, Arc<Pending>)]) -> usize {
        let records = Vec::from_iter(settled.iter().map(|(lock, kind, ..)| (*lock, *kind)));
        let expires = Deadline::after(self.member.lock_duration);
        let is_held = match self.member.acknowledge(&mut self.client, &records) {
            Ok(()) => Ok(true),
            Err(error) if error.code() != Some(error_code::INVALID_RECORD_STATE) => Err(self.connector.error(error)),
            // One record that is not held fails all.
            Err(_) if settled.len() > 1 => return settled.chunks(1).map(|one| self.acknowledge(one)).sum(),
            Err(_) => Ok(false),
        };
        for (.., number, pending) in settled {
            if let (Ok(true), Some((_, renewed))) = (&is_held, self.held.get_mut(number)) {
                *renewed = expires;
            }
            pending.complete(is_held.clone().map(|is_held| if is_held { Answer::Done } else { Answer::Expired }));
        }
        settled.iter().filter(|(_, kind, ..)| *kind == Acknowledge::Accept && matches!(is_held, Ok(false))).count()
    }

    /// Answers the takes, and fetches for the watches. Returns the time at which to be called again.
    fn serve_takes(&mut self) -> Result<Deadline, ClientError> {
        self.fetched.retain(|it| it.expires.left().is_some() && self.member.has_session_of(&it.lock));
        if !self.member.has_partitions() && self.assignment_due.left().is_some() {
            return Ok(self.member.next_heartbeat());
        }
        let mut is_assigned = true;
        while let Some(&(max, ..)) = self.takes.front() {
            if self.fetched.is_empty() && self.member.new_denial().is_none() {
                self.fetched.extend(self.member.fetch(&mut self.client, max, Duration::ZERO)?.unwrap_or_default());
            }
            if self.fetched.is_empty()
                && let Some(denial) = self.member.take_denial()
            {
                let problem = format!("this process takes jobs only from the queue's other topics: {denial}");
                self.context.alerts.raise(Alert::QueueProblem { queue: self.queue.clone(), problem });
                self.takes.pop_front().expect("the take is the first").2.complete(Err(self.connector.error(denial)));
                continue;
            }
            let records = Vec::from_iter(self.fetched.drain(..max.min(self.fetched.len())));
            let jobs = records.into_iter().map(|record| self.deliver(record)).collect();
            self.takes.pop_front().expect("the take is the first").2.complete(Ok(Answer::Jobs(jobs)));
        }
        // A leader answers at once if it does not know a topic that Metadata lists.
        let next_fetch = Deadline::after(FETCH_WAIT);
        if !self.watches.is_empty() && self.fetched.is_empty() {
            let records = self.member.fetch(&mut self.client, 1, FETCH_WAIT)?;
            is_assigned = records.is_some();
            self.fetched.extend(records.unwrap_or_default());
        }
        if !self.fetched.is_empty() || self.member.new_denial().is_some() {
            self.watches.drain(..).for_each(|watch| watch.complete(Ok(Answer::Done)));
        }
        let fetches_again = is_assigned && !self.watches.is_empty();
        Ok(if fetches_again { next_fetch } else { self.member.next_heartbeat() })
    }

    fn deliver(
        &mut self,
        AcquiredRecord { lock, mut expires, partition, record, delivery }: AcquiredRecord,
    ) -> RemoteJob {
        // A record that has waited here gets its full time again, if the broker can renew locks.
        let (duration, renewed) = (self.member.lock_duration, Deadline::after(self.member.lock_duration));
        if expires.left() < Some(duration * 9 / 10)
            && self.member.acknowledge(&mut self.client, &[(lock, Acknowledge::Renew)]).is_ok()
        {
            expires = renewed;
        }
        self.next_number += 1;
        self.held.insert(self.next_number, (lock, expires));
        RemoteJob {
            key: DeliveryKey { session: 0, number: self.next_number, part: None },
            partition,
            record,
            run: None,
            delivery,
            cancellation: None,
        }
    }

    /// Reports an error, and fails the takes for which it is final or has lasted too long.
    fn fail_takes(&mut self, error: &ClientError) {
        if !std::mem::replace(&mut self.is_failing, true) {
            let problem = format!("this process cannot take jobs, and keeps trying: {error}");
            self.context.alerts.raise(Alert::QueueProblem { queue: self.queue.clone(), problem });
        }
        // A take that only waited would never fail.
        self.watches.drain(..).for_each(|watch| watch.complete(Ok(Answer::Done)));
        while let Some(take) = self.takes.pop_front_if(|take| !error.may_pass() || take.1.left().is_none()) {
            take.2.complete(Err(self.connector.error(error.duplicate())));
        }
        if !error.is_denied_topic() {
            self.connector.redirect(&mut self.client);
        }
    }
}
