//! One round of the test in the parent process: it signals the children, and passes their reports to the oracle.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant, SystemTime};

use headwater::{Follower, FollowerConsumer, Result, Start};

use super::child::{Child, Message, Role, Trap};
use super::model::{self, COMPACTED, FIRST_PARTITIONS, KEPT, LogId, PERMANENT, RETAINED};
use super::oracle::{FinalLog, LogStarts, Progress};
use super::writer;
use crate::random::Random;
use crate::support::{TEST_TIMEOUT, directory, partition_of, unsynced_producer};

/// The timeout of one wait. A wait can span hundreds of the writer's fsyncs.
const WAIT_MAX: Duration = TEST_TIMEOUT.saturating_mul(3);

pub(super) struct Round {
    /// The first field, so that the children are killed before their directory is removed.
    children: BTreeMap<Role, Child>,
    dir: tempfile::TempDir,
    random: Random,
    sender: Sender<Message>,
    reports: Receiver<Message>,
    starts: LogStarts,
    progress: BTreeMap<Role, Progress>,
    /// The end offset of the last acknowledged append to each permanent log.
    acked: BTreeMap<LogId, u64>,
    /// A follower in this process, which looks for each acknowledged record without waiting.
    prompt: FollowerConsumer,
    events: BTreeMap<String, u64>,
    /// A child that was killed, and whose last reports have not been received yet.
    draining: Option<Role>,
}

impl Round {
    pub(super) fn start(seed: u64) -> Result<Self> {
        let dir = directory();
        let broker = writer::builder(dir.path()).open()?;
        for name in PERMANENT {
            broker.topic(name).config(model::config(name)).create()?;
        }
        let starts = LogStarts::new(dir.path(), &broker)?;
        broker.close(TEST_TIMEOUT)?;
        let prompt = Follower::open(dir.path())?.consumer(Start::Earliest).topics([KEPT, COMPACTED]).build()?;
        let (sender, reports) = channel();
        let mut round = Self {
            children: BTreeMap::new(),
            dir,
            random: Random::new(seed),
            sender,
            reports,
            starts,
            progress: Role::FOLLOWERS.map(|role| (role, Progress::new(role))).into(),
            acked: BTreeMap::new(),
            prompt,
            events: BTreeMap::new(),
            draining: None,
        };
        Role::FOLLOWERS.into_iter().chain([Role::Writer]).for_each(|role| round.spawn(role));
        Ok(round)
    }

    /// Returns how often `event` has happened.
    pub(super) fn count(&self, event: &str) -> u64 {
        self.events.get(event).copied().unwrap_or(0)
    }

    /// Lets the writer append for a while, and then signals a random process.
    pub(super) fn disturb(&mut self) {
        let appends = self.count("append") + 1 + self.random.below(60);
        self.wait_until("the writer appends", |round| round.count("append") >= appends);
        // Without this delay, every signal would arrive just after an append.
        self.listen(3_000);
        let follower = self.random.pick(&Role::FOLLOWERS);
        match self.random.below(40) {
            0..3 => self.restart_writer(),
            3..8 => {
                let trap =
                    self.random.pick(&[Trap::WithinWrite, Trap::WithinWrite, Trap::AfterRename, Trap::AfterRemoval]);
                let trapped = self.count("writer trapped");
                self.child(Role::Writer).set_trap(trap);
                self.wait_until("the writer is trapped", |round| round.count("writer trapped") > trapped);
                if let Trap::WithinWrite = trap {
                    self.note("writer killed within a write");
                }
                self.restart_writer();
            }
            8..16 => {
                self.child(Role::Writer).stop();
                self.note("writer stopped");
                self.read_without_writer();
                self.child(Role::Writer).resume();
            }
            16..22 if follower != Role::Sleeping => {
                self.kill(follower);
                self.note("follower killed");
                self.spawn(follower);
            }
            22..27 => {
                self.child(follower).stop();
                self.note("follower stopped");
            }
            27..29 => self.outrun_stopped_followers(),
            _ => self.child(follower).resume(),
        }
    }

    fn restart_writer(&mut self) {
        self.kill(Role::Writer);
        self.note("writer killed");
        self.read_without_writer();
        self.spawn(Role::Writer);
    }

    /// Lets the followers read whatever the writer was in the middle of. Sometimes waits until they have every
    /// acknowledged record, which they must find without a further wake-up.
    fn read_without_writer(&mut self) {
        self.listen(20_000);
        if self.random.one_in(4) {
            let followers = [Role::Sleeping, Role::Async, Role::Reopening];
            followers.into_iter().for_each(|role| self.child(role).resume());
            let mut ends = self.acked.clone();
            ends.retain(|log, end| self.starts.get(log) < *end);
            self.catch_up(&followers, &ends);
            self.note("followers caught up with a halted writer");
        }
    }

    /// Stops every follower, and waits until the writer has compacted, and deleted records that it appended since.
    fn outrun_stopped_followers(&mut self) {
        Role::FOLLOWERS.into_iter().for_each(|role| self.child(role).stop());
        while let Ok(message) = self.reports.try_recv() {
            self.handle(message);
        }
        let log = LogId { label: RETAINED.into(), partition: 0 };
        let (end, compactions) = (self.acked.get(&log).copied().unwrap_or(0), self.count("records compacted"));
        self.wait_until("the writer deletes and compacts while every follower is stopped", |round| {
            round.count("records compacted") > compactions && round.starts.get(&log) > end
        });
        self.note("writer outran stopped followers");
        Role::FOLLOWERS.into_iter().for_each(|role| self.child(role).resume());
    }

    /// Kills the writer, and compares every follower with the final log. Returns the counts of the events.
    pub(super) fn finish(mut self) -> Result<BTreeMap<String, u64>> {
        self.kill(Role::Writer);
        Role::FOLLOWERS.into_iter().for_each(|role| self.child(role).resume());
        let broker = writer::builder(self.dir.path()).open()?;
        // One more record in each partition gives the followers something to report even where all others are deleted.
        for name in broker.topics().expect("known") {
            let topic = broker.topic(name.as_str()).open()?;
            for partition in 0..topic.config().expect("known").partitions {
                let content = LogId::new(&topic, partition).content(topic.offsets(partition)?.end);
                unsynced_producer(&topic).produce(content.record(partition))?;
            }
        }
        let log = FinalLog::read(&broker)?;
        self.catch_up(&Role::FOLLOWERS, &log.ends());
        self.progress.values().for_each(|progress| progress.check(&log));
        broker.close(TEST_TIMEOUT)?;

        // Without a broker, any change in the directory is the work of a follower.
        let before = listing(self.dir.path());
        for role in Role::FOLLOWERS {
            self.kill(role);
            self.spawn(role);
        }
        self.catch_up(&Role::FOLLOWERS, &log.ends());
        Role::FOLLOWERS.into_iter().for_each(|role| self.kill(role));
        self.progress.values().for_each(|progress| progress.check(&log));
        assert_eq!(listing(self.dir.path()), before, "a follower changed the directory");
        Ok(self.events)
    }

    fn catch_up(&mut self, followers: &[Role], ends: &BTreeMap<LogId, u64>) {
        for role in followers {
            for (log, end) in ends {
                let what = format!("{role:?} reaches offset {end} of {log}");
                self.wait_until(&what, |round| round.progress[role].next(log) >= *end);
            }
        }
    }

    fn child(&mut self, role: Role) -> &mut Child {
        self.children.get_mut(&role).expect("the child was started")
    }

    fn spawn(&mut self, role: Role) {
        if role == Role::Spinning {
            self.progress.get_mut(&role).expect("a follower").start_over();
        }
        let bookmark = self.progress.get(&role).and_then(|progress| progress.bookmark.as_deref());
        let child = Child::start(role, self.dir.path(), self.random.next(), bookmark, self.sender.clone());
        self.children.insert(role, child);
    }

    fn kill(&mut self, role: Role) {
        let has_failed = !self.children.remove(&role).expect("the child was started").kill();
        self.draining = Some(role);
        self.wait_until("the output of a killed child ends", |round| round.draining.is_none());
        assert!(!has_failed, "{role:?} ended by itself; see its standard error");
    }

    fn note(&mut self, event: &str) {
        *self.events.entry(event.to_owned()).or_default() += 1;
    }

    /// Handles reports for a random time of less than `micros`.
    fn listen(&mut self, micros: u64) {
        let until = Instant::now() + Duration::from_micros(self.random.below(micros));
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            self.receive(left);
        }
    }

    /// Handles reports until `is_so` returns true.
    fn wait_until(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        let since = Instant::now();
        while !is_so(self) {
            assert!(since.elapsed() < WAIT_MAX, "timed out waiting until {what}");
            self.receive(Duration::from_millis(100));
        }
    }

    fn receive(&mut self, timeout: Duration) {
        if let Ok(message) = self.reports.recv_timeout(timeout) {
            self.handle(message);
        }
    }

    fn handle(&mut self, (role, report): Message) {
        let Some(report) = report else {
            return assert_eq!(self.draining.take(), Some(role), "{role:?} ended by itself; see its standard error");
        };
        match report.split_once(' ') {
            Some(("event", event)) => self.note(event),
            Some(("acked", text)) => {
                let (log, numbers) = parse(text);
                if [KEPT, COMPACTED].contains(&&*log.label) {
                    self.expect_visible(&log, numbers[0]);
                }
                if log.is_permanent() {
                    self.acked.insert(log, numbers[0]);
                }
                self.note("append");
            }
            Some((kind @ ("read" | "gone"), text)) => {
                let (runs, bookmark) = text.split_once('|').expect("a bookmark");
                runs.split(',').for_each(|run| self.judge(role, kind == "gone", run));
                self.progress.get_mut(&role).expect("a follower").bookmark = Some(bookmark.to_owned());
            }
            _ => panic!("{role:?}: {report}"),
        }
    }

    /// Panics unless polls that do not wait reach `end`. A missed roll or wake-up only delays the other followers.
    fn expect_visible(&mut self, log: &LogId, end: u64) {
        let partition = partition_of(&log.label, log.partition);
        while self.prompt.position(&partition).is_none_or(|position| position < end) {
            let is_empty = self.prompt.poll(Duration::ZERO).expect("a poll").is_none();
            let position = self.prompt.position(&partition);
            assert!(
                !is_empty || position >= Some(end),
                "{log} is acknowledged up to {end}, but a poll ends at {position:?}"
            );
        }
    }

    /// Passes a run of offsets to the oracle.
    fn judge(&mut self, role: Role, is_gone: bool, run: &str) {
        let (log, numbers) = parse(run);
        let (progress, offsets) = (self.progress.get_mut(&role).expect("a follower"), numbers[0]..numbers[1]);
        if is_gone {
            progress.gone(&log, offsets, &self.starts);
            return self.note("gap reported");
        }
        if progress.read(&log, offsets, &self.starts) {
            self.note("compacted gap passed");
        }
        if log.partition >= FIRST_PARTITIONS {
            self.note("added partition read");
        }
        if !log.is_permanent() {
            self.note("temporary topic read");
        }
    }
}

/// Parses `LABEL PARTITION NUMBER..`.
fn parse(text: &str) -> (LogId, Vec<u64>) {
    let mut words = text.split(' ');
    let label = words.next().expect("a label").to_owned();
    let partition = words.next().and_then(|word| word.parse().ok()).expect("a partition");
    (LogId { label, partition }, words.map(|word| word.parse().expect("a number")).collect())
}

/// Returns the size and modification time of `path` and everything below it. The time of a directory also shows a file
/// that was created and removed again.
fn listing(path: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let metadata = path.metadata().expect("the metadata");
    let mut found = BTreeMap::from([(path.to_owned(), (metadata.len(), metadata.modified().expect("a time")))]);
    if metadata.is_dir() {
        for entry in path.read_dir().expect("list the directory") {
            found.extend(listing(&entry.expect("an entry").path()));
        }
    }
    found
}
