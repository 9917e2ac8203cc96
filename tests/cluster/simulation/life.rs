//! One run of a simulated cluster: host and link faults chosen from a seed, and the checks at the end.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::panic;
use std::rc::Rc;
use std::sync::Once;
use std::time::{Duration, UNIX_EPOCH};

use headwater::fs::{Fs, Simulated};
use headwater::simulation::load_dice;
use headwater::time::Clock;
use headwater::{ClusterStatus, Timestamp};
use turmoil::Sim;

use super::history::{Event, violations};
use super::host::{Host, INITIAL_MEMBERS, NAMES, REBUILD_AFTER, RESERVE, World, ZONES};
use super::operation::{Progress, Troubles};
use crate::placement::is_placed;
use crate::random::Random;

/// The step by which simulated time advances.
const TICK: Duration = Duration::from_millis(5);
/// Duration of the fault phase. After it, the cluster has time to recover and the clients to catch up.
const FAULT_PHASE: Duration = Duration::from_secs(53);
const WRITING_ON: Duration = Duration::from_secs(5);
/// Time for which all hosts must stay settled before the run ends.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Time after which a cluster that has not recovered is reported as hanging.
const RECOVERY_MAX: Duration = Duration::from_secs(90);
const LATENCY_MAX: Duration = Duration::from_millis(20);

/// A fault that the simulation can inject.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Fault {
    PowerCut,
    PowerCutOfAll,
    Kill,
    Isolation,
    OneWay,
    Bridge,
    Split,
    Loss,
    Delay,
    Stall,
    ClockJump,
    Join,
    Leave,
    DiskLoss,
    Corruption,
    /// Each fsync of one host takes up to a second.
    SlowDisk,
    /// The disks of all hosts but one stall. Then all hosts lose power, and the one with the working disk restarts
    /// last.
    Brownout,
    /// One host cannot open any file.
    NoDescriptors,
    /// The host of the group coordinator stays down for good.
    Death,
    /// All hosts of a zone lose power, often for long enough that their replicas are rebuilt.
    ZoneOutage,
    /// All hosts of a zone stay down for good.
    ZoneLoss,
    /// Two hosts cannot reach each other, but both reach all others.
    BrokenLink,
    NearlyFullDisk,
    /// Two hosts restart, and for a while each one's name leads to the other.
    SwappedAddresses,
    /// The clock of one host is wrong by up to a month, and stays so.
    ClockSkew,
}

impl Fault {
    const ALL: [(Self, &str); 25] = [
        (Self::PowerCut, "power cuts"),
        (Self::PowerCutOfAll, "power cuts of all hosts"),
        (Self::Kill, "kills"),
        (Self::Isolation, "isolated hosts"),
        (Self::OneWay, "one-way links"),
        (Self::Bridge, "bridges"),
        (Self::Split, "splits"),
        (Self::Loss, "periods of packet loss"),
        (Self::Delay, "periods of delay"),
        (Self::Stall, "stalls"),
        (Self::ClockJump, "clock jumps"),
        (Self::Join, "joins"),
        (Self::Leave, "leaves"),
        (Self::DiskLoss, "lost disks"),
        (Self::Corruption, "corrupted files"),
        (Self::SlowDisk, "slow disks"),
        (Self::Brownout, "brownouts"),
        (Self::NoDescriptors, "periods without file descriptors"),
        (Self::Death, "coordinators that stay down"),
        (Self::ZoneOutage, "zone outages"),
        (Self::ZoneLoss, "zones that stay down"),
        (Self::BrokenLink, "broken links"),
        (Self::NearlyFullDisk, "nearly full disks"),
        (Self::SwappedAddresses, "swapped addresses"),
        (Self::ClockSkew, "skewed clocks"),
    ];

    pub(crate) fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// The result of one run.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) lasted: Duration,
    pub(crate) faults: Vec<(Duration, Fault)>,
    pub(crate) events: Vec<Event>,
    /// The number of shards at the end.
    pub(crate) shards: usize,
    /// The number of times that progress was checked during a fault.
    pub(crate) probes: u64,
    /// Descriptions of the failures found.
    pub(crate) problems: Vec<String>,
}

impl Report {
    pub(crate) fn sent(&self) -> u64 {
        self.events.iter().filter(|event| matches!(event, Event::Sent(_))).count() as u64
    }
}

/// A scheduled follow-up to a fault.
#[derive(Clone, Copy, Debug)]
enum Step {
    Start(usize),
    /// Starts the host unless it has run before.
    Join(usize),
    /// Restarts the host with an empty disk.
    Renew(usize),
    HealLinks,
    HealDisk(usize),
    FreeDescriptors(usize),
    CutPower(usize),
    FreeSpace(usize),
    RefreshNames,
}

struct Simulation {
    sim: Sim<'static>,
    random: Random,
    world: Rc<World>,
    hosts: Vec<Rc<Host>>,
    /// Scheduled steps, keyed by simulated time.
    agenda: BTreeMap<Duration, Vec<Step>>,
    faults: Vec<(Duration, Fault)>,
    has_link_fault: bool,
    /// True once a member has been lost. This happens at most once, because records are safe only while a majority of
    /// their copies survive.
    has_lost_a_member: bool,
    /// The only host whose files may be lost or corrupted, so that a majority of each record's copies survives.
    unlucky: Option<usize>,
    /// The only host whose clock may be skewed.
    skewed: Option<usize>,
    troubles: Troubles,
    progress: Progress,
}

/// Runs a cluster for about one minute of simulated time.
pub(crate) fn run_seed(seed: u64) -> Report {
    watch_for_panics();
    load_dice(seed);
    let mut life = Simulation::new(seed);
    // Enable a random subset of the faults, so that some seeds have few kinds, and more of each.
    // A fault that is added later must not draw a number here, or the regression seeds would get other faults.
    let drawn = Fault::ALL.iter().map(|(fault, _)| *fault).filter(|fault| *fault <= Fault::Brownout);
    let mut some: Vec<Fault> = drawn.filter(|_| life.random.one_in(2)).collect();
    some.extend([Fault::NoDescriptors; 3].into_iter().filter(|_| seed % 4 == 1));
    some.extend(life.world.shards_move().then_some(Fault::Join));
    if life.world.has_deaths() {
        some.extend([Fault::Death, Fault::Death]);
    }
    if life.world.grows() {
        some.extend([Fault::PowerCut, Fault::ZoneOutage]);
        some.extend((seed % 5 < 2).then_some(Fault::ZoneLoss));
        // Hosts join at any time, also during other faults.
        for at in INITIAL_MEMBERS..INITIAL_MEMBERS + 1 + life.random.index(NAMES.len() - INITIAL_MEMBERS) {
            life.later(FAULT_PHASE, Step::Join(at));
        }
    }
    if life.world.checks_progress() {
        some.retain(|fault| matches!(fault, Fault::PowerCut | Fault::Kill | Fault::Isolation | Fault::Join));
        some.extend([Fault::BrokenLink, Fault::NearlyFullDisk, Fault::SwappedAddresses, Fault::ClockSkew]);
        some.extend([Fault::BrokenLink, Fault::ClockSkew]);
    }
    let mut next = Duration::from_secs(if life.random.one_in(4) { 0 } else { 4 });
    while life.sim.elapsed() < FAULT_PHASE && life.problems().is_empty() {
        if life.sim.elapsed() >= next {
            next += Duration::from_millis(300 + life.random.below(5000));
            if !some.is_empty() {
                let fault = life.random.pick(&some);
                life.inject(fault);
            }
            // Progress is due only after a time without new faults.
            next += Duration::from_secs(if life.world.checks_progress() && life.random.one_in(2) { 11 } else { 0 });
        }
        if life.world.checks_progress() && life.sim.elapsed().subsec_millis() % 250 == 0 {
            let stalls = life.progress.check(life.sim.elapsed(), &life.hosts, &life.troubles);
            stalls.into_iter().for_each(|stall| life.world.fail(stall));
        }
        life.tick();
    }
    life.recover();
    let shards =
        life.hosts.iter().filter_map(|host| host.cluster()).map(|it| it.status().shards.len()).max().unwrap_or(0);
    let Simulation { sim, world, faults, progress, .. } = life;
    let problems = world.failures.take();
    Report { lasted: sim.elapsed(), faults, events: world.history.take(), shards, probes: progress.checked, problems }
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let mut builder = turmoil::Builder::new();
        builder
            .rng_seed(random.next())
            .epoch(UNIX_EPOCH)
            .tick_duration(TICK)
            .simulation_duration(Duration::from_secs(3600))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(LATENCY_MAX)
            .tcp_capacity(1 << 14)
            // turmoil never frees the port of a refused connection, so it needs a large range.
            .ephemeral_ports(1024..=65535)
            .enable_random_order();
        let mut sim = builder.build();
        let world = Rc::new(World {
            seed,
            history: RefCell::default(),
            ends: RefCell::default(),
            failures: RefCell::default(),
            is_writing: Cell::new(true),
            dead: RefCell::default(),
            net: Default::default(),
        });
        let mut host = |(at, name): (usize, &&'static str)| {
            let machine = Simulated::new(random.next());
            let clock = Clock::manual(Timestamp(1_000_000_000_000 + random.below(10_000) as i64));
            Rc::new(Host::new(at as u8, name, Rc::clone(&world), machine, clock))
        };
        let hosts: Vec<Rc<Host>> = world.names().iter().enumerate().map(&mut host).collect();
        for (at, host) in hosts.iter().enumerate() {
            host.is_on.set(at < INITIAL_MEMBERS);
            let theirs = Rc::clone(host);
            sim.host(host.name, move || Rc::clone(&theirs).run());
        }
        let (agenda, faults) = Default::default();
        Self {
            sim,
            random,
            world,
            hosts,
            agenda,
            faults,
            has_link_fault: false,
            has_lost_a_member: false,
            unlucky: None,
            skewed: None,
            troubles: Troubles::default(),
            progress: Progress::default(),
        }
    }

    fn problems(&self) -> std::cell::Ref<'_, Vec<String>> {
        self.world.failures.borrow()
    }

    /// Runs the steps that are due, and advances the simulation by one tick.
    fn tick(&mut self) {
        while let Some(entry) = self.agenda.first_entry()
            && *entry.key() <= self.sim.elapsed()
        {
            entry.remove().into_iter().for_each(|step| self.take(step));
        }
        if let Err(error) = self.sim.step() {
            self.world.fail(format!("a host failed: {error}"));
        }
        self.hosts.iter().for_each(|host| host.clock.advance(TICK));
        PANICS.with_borrow_mut(|panics| panics.drain(..).for_each(|panic| self.world.fail(panic)));
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Start(at) => self.start(at),
            Step::Join(at) if self.hosts[at].starts.get() == 0 => self.start(at),
            Step::Join(_) => {}
            Step::Renew(at) => {
                self.end(at, |_, _| ());
                *self.hosts[at].machine.borrow_mut() = Simulated::new(self.random.next());
                self.start(at);
            }
            Step::HealLinks => self.heal_links(),
            Step::HealDisk(at) => self.hosts[at].delay_syncs(Duration::ZERO),
            Step::FreeDescriptors(at) => self.hosts[at].machine.borrow().set_descriptor_limit(u64::MAX),
            Step::CutPower(at) => self.cut_power(at),
            Step::FreeSpace(at) => {
                self.hosts[at].machine.borrow().set_capacity(u64::MAX);
                self.troubles.full.remove(&at);
            }
            Step::RefreshNames => {
                self.world.net.refresh();
                self.troubles.misnamed = None;
            }
        }
    }

    fn start(&mut self, at: usize) {
        if !self.world.dead.borrow().contains(&at) && !self.hosts[at].is_on.replace(true) {
            self.hosts[at].reader.set(None);
            self.take(Step::FreeDescriptors(at));
            self.sim.bounce(NAMES[at]);
        }
    }

    /// Stops a host, if it is running. `what` computes the state in which its disk is left.
    fn end<R>(&mut self, at: usize, what: impl FnOnce(&Simulated, u64) -> R) -> Option<R> {
        let host = Rc::clone(&self.hosts[at]);
        if !host.is_on.replace(false) {
            return None;
        }
        let machine = host.machine.borrow().clone();
        // Cut the power first, so that destructors cannot clean up on the disk.
        machine.cut_power();
        self.sim.crash(host.name);
        host.probes.stop();
        host.broker.take();
        Some(what(&machine, self.random.next()))
    }

    fn cut_power(&mut self, at: usize) {
        if let Some(left) = self.end(at, Simulated::crash) {
            *self.hosts[at].machine.borrow_mut() = left;
        }
    }

    fn later(&mut self, within: Duration, step: Step) {
        let time = Duration::from_millis(self.random.below(within.as_millis() as u64));
        self.after(time, step);
    }

    fn after(&mut self, time: Duration, step: Step) {
        self.agenda.entry(self.sim.elapsed() + time).or_default().push(step);
    }

    /// Injects `fault`, unless the current state of the cluster rules it out.
    fn inject(&mut self, fault: Fault) {
        const SOON: Duration = Duration::from_secs(5);
        let on: Vec<usize> = (0..self.hosts.len()).filter(|at| self.hosts[*at].is_on.get()).collect();
        if on.is_empty() {
            return;
        }
        let loses_records = matches!(fault, Fault::Leave | Fault::DiskLoss | Fault::Corruption);
        let one = self.random.pick(&on);
        let one = if loses_records { *self.unlucky.get_or_insert(one) } else { one };
        let others: Vec<usize> = on.iter().copied().filter(|at| *at != one).collect();
        match fault {
            Fault::PowerCut => {
                self.cut_power(one);
                self.later(SOON, Step::Start(one));
            }
            Fault::PowerCutOfAll => {
                for at in on {
                    self.cut_power(at);
                    self.later(SOON, Step::Start(at));
                }
            }
            Fault::Kill => {
                if let Some(left) = self.end(one, |machine, _| machine.kill()) {
                    *self.hosts[one].machine.borrow_mut() = left;
                }
                self.later(SOON, Step::Start(one));
            }
            Fault::SlowDisk => {
                self.hosts[one].delay_syncs(Duration::from_millis(self.random.below(1000)));
                self.later(2 * SOON, Step::HealDisk(one));
            }
            Fault::Brownout => {
                let time = Duration::from_millis(100 + self.random.below(900));
                others.iter().for_each(|at| self.hosts[*at].delay_syncs(time));
                for at in on {
                    self.after(time, Step::CutPower(at));
                    self.after(if at == one { time + SOON } else { time }, Step::Start(at));
                }
            }
            // A node that is still starting reports the error instead.
            Fault::NoDescriptors if self.hosts[one].reader.get().is_none() => return,
            Fault::NoDescriptors => {
                self.hosts[one].machine.borrow().set_descriptor_limit(0);
                self.later(SOON, Step::FreeDescriptors(one));
            }
            Fault::ClockJump => {
                let clock = &self.hosts[one].clock;
                clock.jump(Timestamp(clock.now().0 + self.random.below(7_200_000) as i64 - 3_600_000));
            }
            Fault::Join => {
                let Some(new) = (INITIAL_MEMBERS..self.hosts.len()).find(|at| self.hosts[*at].starts.get() == 0) else {
                    return;
                };
                self.start(new);
            }
            Fault::Leave | Fault::DiskLoss => {
                let is_settled = self.sim.elapsed() > Duration::from_secs(15) && on.len() >= INITIAL_MEMBERS;
                if self.has_lost_a_member || !is_settled {
                    return;
                }
                self.has_lost_a_member = true;
                if fault == Fault::Leave {
                    self.hosts[others[0]].member_to_remove.set(Some(NAMES[one]));
                }
                self.later(SOON, Step::Renew(one));
            }
            Fault::Death => {
                let Some(coordinator) = self.coordinator().filter(|_| !self.has_lost_a_member) else { return };
                self.has_lost_a_member = true;
                self.world.dead.borrow_mut().push(coordinator);
                self.cut_power(coordinator);
            }
            Fault::ZoneOutage => {
                for at in on.into_iter().filter(|at| at % ZONES == one % ZONES) {
                    self.cut_power(at);
                    self.later(2 * REBUILD_AFTER, Step::Start(at));
                }
            }
            Fault::ZoneLoss => {
                if self.has_lost_a_member || !self.is_spread_over_zones() {
                    return;
                }
                self.has_lost_a_member = true;
                let zone = *self.unlucky.get_or_insert(one) % ZONES;
                for at in (zone..self.hosts.len()).step_by(ZONES) {
                    self.world.dead.borrow_mut().push(at);
                    self.cut_power(at);
                }
            }
            Fault::NearlyFullDisk if self.hosts[one].reader.get().is_none() || !self.troubles.full.insert(one) => {
                return;
            }
            Fault::NearlyFullDisk => {
                const LARGE: u64 = 1 << 40;
                let (machine, room) = (self.hosts[one].machine.borrow().clone(), self.random.below(300 << 10));
                machine.set_capacity(LARGE);
                let used = LARGE - machine.free_space("/data".as_ref()).expect("the space is known");
                machine.set_capacity(used + RESERVE + room);
                self.later(5 * SOON, Step::FreeSpace(one));
            }
            Fault::SwappedAddresses if others.is_empty() || self.troubles.misnamed.is_some() => return,
            Fault::SwappedAddresses => {
                let both = *self.troubles.misnamed.insert([one, self.random.pick(&others)]);
                self.world.net.swap(NAMES[both[0]], NAMES[both[1]]);
                for at in both {
                    self.cut_power(at);
                    self.later(SOON / 5, Step::Start(at));
                }
                self.later(SOON, Step::RefreshNames);
            }
            Fault::ClockSkew => {
                const MONTH: i64 = 30 * 86_400_000;
                let clock = &self.hosts[*self.skewed.get_or_insert(one)].clock;
                clock.jump(Timestamp(clock.now().0 + self.random.below(2 * MONTH as u64) as i64 - MONTH));
            }
            Fault::Corruption => {
                if !self.corrupt(one) {
                    return;
                }
            }
            _ if self.has_link_fault => return,
            Fault::BrokenLink if others.is_empty() => return,
            Fault::BrokenLink => {
                let [one, other] =
                    self.troubles.broken_link.insert([one, self.random.pick(&others)]).map(|at| NAMES[at]);
                if self.random.one_in(3) {
                    self.sim.partition_oneway(one, other)
                } else {
                    self.sim.partition(one, other)
                }
                self.has_link_fault = true;
                self.after(3 * SOON, Step::HealLinks);
            }
            _ => {
                self.inject_link_fault(fault, one, &others);
                self.troubles.isolated = Some(one);
                self.has_link_fault = true;
                self.later(2 * SOON, Step::HealLinks);
            }
        }
        self.faults.push((self.sim.elapsed(), fault));
    }

    /// Returns the host that coordinates the groups, if every shard has enough voters to continue without it.
    fn coordinator(&self) -> Option<usize> {
        self.hosts.iter().position(|host| {
            host.cluster().map(|cluster| cluster.status()).is_some_and(|status| {
                status.shards.first().is_some_and(|shard| shard.leader.is_some() && shard.leader == status.node)
                    && status.shards.iter().all(|shard| shard.voters.len() >= INITIAL_MEMBERS)
            })
        })
    }

    /// Returns whether every running host sees each shard in its place, with one voter in each zone.
    fn is_spread_over_zones(&self) -> bool {
        let is_spread = |status: ClusterStatus| {
            let name = |id: &u64| status.members.iter().find(|member| member.id == *id).map(|member| &*member.name);
            let zone = |id: &u64| NAMES.iter().position(|it| Some(*it) == name(id)).map(|at| at % ZONES);
            let zones = |voters: &[u64]| voters.iter().filter_map(zone).collect::<BTreeSet<_>>().len();
            is_placed(&status) && status.shards.iter().all(|shard| zones(&shard.voters) == ZONES)
        };
        let mut running = self.hosts.iter().filter(|host| host.is_on.get());
        running.all(|host| host.cluster().is_some_and(|cluster| is_spread(cluster.status())))
    }

    /// Corrupts a random segment on host `at`. Returns false if the host has no suitable segment.
    fn corrupt(&mut self, at: usize) -> bool {
        const PAGE: usize = 4096;
        let (host, random) = (&self.hosts[at], &mut self.random);
        let machine = host.machine.borrow();
        let mut segments = machine.files();
        segments.retain(|path| path.starts_with("/data/topics") && path.extension() == Some("log".as_ref()));
        segments.retain(|path| machine.read_file(path).is_ok_and(|bytes| bytes.len() > PAGE));
        if segments.is_empty() {
            return false;
        }
        let which = random.index(segments.len());
        let path = &segments[which];
        let is_sealed = segments.get(which + 1).is_some_and(|next| next.parent() == path.parent());
        let harm = random.below(if is_sealed { 6 } else { 4 });
        let change = |bytes: &mut Vec<u8>| {
            let position = random.index(bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1);
            match harm {
                0 | 1 => bytes[position] ^= 1 << random.below(8),
                2 => bytes.chunks_mut(PAGE).nth(position / PAGE).expect("the position is inside the file").fill(0),
                3 => bytes[random.index(64)] ^= 1,
                _ => bytes.truncate(position),
            }
        };
        if harm == 5 { machine.remove(path) } else { machine.corrupt(path, change) }.expect("the listed file exists");
        host.is_corrupted.set(true);
        // Without a reread, the corruption is found by the scrub, by a joining node, or at the next start.
        host.rereads.set(random.one_in(2));
        true
    }

    fn inject_link_fault(&mut self, fault: Fault, one: usize, others: &[usize]) {
        let half = others.len() / 2;
        for (at, other) in others.iter().enumerate() {
            let (one, other) = (NAMES[one], NAMES[*other]);
            match fault {
                Fault::Isolation => self.sim.partition(one, other),
                Fault::OneWay if half.is_multiple_of(2) => self.sim.partition_oneway(one, other),
                Fault::OneWay => self.sim.partition_oneway(other, one),
                Fault::Stall => self.sim.hold(one, other),
                Fault::Loss => self.sim.set_link_fail_rate(one, other, 0.02),
                Fault::Delay => {
                    let latency = Duration::from_millis(50 + self.random.below(800));
                    self.sim.set_link_max_message_latency(one, other, latency);
                }
                // Two halves cannot reach each other. `one` reaches both in a bridge, and belongs to one half in a
                // split.
                _ => {
                    if fault == Fault::Split && at < half {
                        self.sim.partition(one, other);
                    }
                    if at < half {
                        others[half..].iter().for_each(|far| self.sim.partition(other, NAMES[*far]));
                    }
                }
            }
        }
    }

    fn heal_links(&mut self) {
        for (at, one) in self.world.names().iter().enumerate() {
            for other in &NAMES[..at] {
                self.sim.set_link_fail_rate(*one, *other, 0.0);
                self.sim.set_link_max_message_latency(*one, *other, LATENCY_MAX);
                self.sim.release(*one, *other);
            }
        }
        (self.has_link_fault, self.troubles.isolated, self.troubles.broken_link) = (false, None, None);
    }

    /// Restarts the corrupted host if an fsync has found records missing that were not durable yet. The node then stops, as
    /// after any failed write, and tells the operator to do this.
    fn restart_after_failed_fsync(&mut self) {
        let Some(at) = self.unlucky.filter(|at| self.hosts[*at].is_corrupted.get()) else { return };
        let failure = self.hosts[at].cluster().and_then(|cluster| cluster.status().failure);
        if failure.is_some_and(|failure| failure.contains("the kernel dropped records")) {
            self.cut_power(at);
            self.start(at);
        }
    }

    /// Checks that the host with the skewed clock says so, and that no other blames its own.
    fn check_clock_warnings(&self) {
        let Some(skewed) = self.skewed.filter(|_| self.problems().is_empty()) else { return };
        let skew = self.hosts[skewed].clock.now().0.abs_diff(self.hosts[(skewed + 1) % INITIAL_MEMBERS].clock.now().0);
        for (at, host) in self.hosts.iter().enumerate().filter(|_| skew > 60_000) {
            let snapshot = host.broker.borrow().as_ref().and_then(|broker| broker.snapshot().ok()?.cluster);
            let Some(warnings) = snapshot.map(|it| it.warnings) else { continue };
            if warnings.iter().any(|it| it.starts_with(&format!("the clock of node {} ", host.name))) != (at == skewed)
            {
                self.world
                    .fail(format!("the clock of {} is skewed, and {} says {warnings:?}", NAMES[skewed], host.name));
            }
        }
    }

    /// Clears all faults, waits up to `RECOVERY_MAX` for the hosts to converge, and checks the history.
    fn recover(&mut self) {
        std::mem::take(&mut self.agenda).into_values().flatten().for_each(|step| self.take(step));
        self.heal_links();
        self.hosts.iter().for_each(|host| host.rereads.set(host.is_corrupted.get()));
        let since = self.sim.elapsed();
        let mut still = Duration::ZERO;
        while still < SETTLE_TIME && self.problems().is_empty() {
            if self.sim.elapsed() > since + WRITING_ON {
                self.world.is_writing.set(false);
                self.restart_after_failed_fsync();
            }
            let is_through = !self.world.is_writing.get() && self.hosts.iter().all(|host| host.is_settled());
            let is_through =
                is_through && (!self.world.grows() || self.has_lost_a_member || self.is_spread_over_zones());
            still = if is_through { still + TICK } else { Duration::ZERO };
            if self.sim.elapsed() > since + RECOVERY_MAX {
                self.hosts.iter().filter(|host| !host.is_settled()).for_each(|host| host.report_hang());
                if self.problems().is_empty() && !is_through {
                    self.world.fail("a zone lacks a replica".into());
                }
                break;
            }
            self.tick();
        }
        for host in self.hosts.iter().filter(|host| host.is_on.get()) {
            if let Some(failure) = host.cluster().and_then(|cluster| cluster.status().failure) {
                self.world.fail(format!("host {} has failed: {failure}", host.name));
            }
            host.reader.get().into_iter().for_each(|reader| self.world.record(Event::Ended(reader)));
        }
        let scratch: Vec<_> = self.hosts.iter().filter(|host| host.is_on.get()).map(|host| host.scratch()).collect();
        if scratch.windows(2).any(|pair| pair[0] != pair[1]) {
            self.world.fail(format!("the hosts have different topics under one name: {scratch:?}"));
        }
        self.check_clock_warnings();
        let found = violations(&self.world.history.borrow());
        found.iter().take(10).for_each(|violation| self.world.fail(format!("{violation:?}")));
    }
}

thread_local! {
    /// Panic messages from tasks, which would otherwise go unnoticed.
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Installs a panic hook that records each panic in `PANICS` and then calls the previous hook.
fn watch_for_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            let _ = PANICS.try_with(|panics| panics.borrow_mut().push(format!("a panic: {panic}")));
            before(panic);
        }));
    });
}
