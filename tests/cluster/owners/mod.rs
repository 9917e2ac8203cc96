//! The owner of a queue fails, and its callers only wait: each call, from a node and from `Broker::connect`, against each fault.

mod child;
mod restarts;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use headwater::channel::{Receiver, Sender};
use headwater::codec::Utf8;
use headwater::{
    AtomicBatch, Broker, ClusterConfig, Delivery, JobAction, JobFilter, JobOptions, JobState, Queue, Record,
};
use rustix::process::{Pid, Signal, kill_process};

use crate::links::{LinkFault, Links};
use crate::placement::TIMEOUT;
use crate::{addresses, until};

const CALLERS: [&str; 2] = ["node", "client"];
const QUEUES: [&str; 5] = ["settle", "take", "steer", "pause", "release"];
const HOUR: Duration = Duration::from_secs(3600);
/// Longer than the time for which a new owner reserves the running jobs.
const LONG_JOB: Duration = Duration::from_secs(12);

#[derive(Clone, Copy)]
enum Fault {
    Kill,
    OrderlyStop,
    Pause,
    HangingDisk,
    LostQuorum,
}

/// The cluster addresses of three nodes, those behind their relays, and their listeners. The first node is the owner.
struct Addresses(Vec<String>);

impl Addresses {
    fn cluster(&self, at: usize) -> ClusterConfig {
        let cluster = ClusterConfig::new(["a", "b", "c"][at], &self.0[at]).listen(&self.0[3 + at]);
        cluster.seeds(&self.0[..3]).bootstrap_expect(3).request_timeout(TIMEOUT).insecure()
    }

    fn listener(&self, at: usize) -> &str {
        &self.0[6 + at]
    }
}

struct Owner(Child);

impl Owner {
    fn command(&mut self, command: &str) -> Result<()> {
        Ok(writeln!(self.0.stdin.as_mut().context("a pipe")?, "{command}")?)
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn queue(broker: &Broker, caller: &str, name: &str) -> headwater::Result<Queue> {
    let name = format!("{caller}-{name}");
    let builder = broker.queue(&name).topic(&name).dead_letter(&format!("{name}.dead"));
    builder.max_deliveries(1).visibility_timeout(HOUR).build()
}

fn channel(broker: &Broker, caller: &str) -> headwater::Result<(Sender<String>, Receiver<String>)> {
    broker.channel(&format!("{caller}-channel"), Utf8).open()
}

fn take(queue: &Queue) -> Result<Delivery> {
    queue.take(TIMEOUT)?.context("no job")
}

fn state_after(queue: &Queue, id: &str, action: JobAction) -> Result<Option<JobState>> {
    Ok(queue.job(id, action)?.map(|job| job.state))
}

fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(future)
}

type Call = Box<dyn FnOnce() -> Result<()> + Send>;
type Settle = fn(&Queue, Delivery) -> Result<()>;

/// The calls that settle a job, each with the state in which it leaves the job.
const SETTLEMENTS: [(&str, Settle, JobState); 9] = [
    ("ack", |_, job| Ok(job.ack()?), JobState::Finished),
    ("ack_async", |_, job| Ok(block_on(job.ack_async())?), JobState::Finished),
    ("ack_all", |queue, job| Ok(queue.ack_all([job])?), JobState::Finished),
    ("ack_with", |_, job| or_unknown(job.ack_with(AtomicBatch::new()).map_err(Into::into)), JobState::Finished),
    ("retry", |_, job| or_unknown(job.retry()), JobState::Dead),
    ("reject", |_, job| or_unknown(job.reject()), JobState::Dead),
    ("release", |_, job| or_unknown(job.release(HOUR)), JobState::Waiting),
    ("extend", |_, mut job| Ok(job.extend(HOUR).and_then(|()| job.ack())?), JobState::Finished),
    ("long job", run_for_long, JobState::Finished),
];

/// Accepts the error of a change whose response was lost with the owner. The state of its job is checked afterwards.
fn or_unknown(result: headwater::Result<()>) -> Result<()> {
    Ok(result.or_else(|error| if error.kind() == "timeout" { Ok(()) } else { Err(error) })?)
}

fn run_for_long(queue: &Queue, job: Delivery) -> Result<()> {
    // This returns once there is an owner, and would then make the job a dead letter.
    queue.metrics()?;
    ensure!(queue.take(LONG_JOB)?.is_none(), "a job was delivered again");
    ensure!(!job.is_cancelled(), "the worker was told to stop");
    Ok(job.ack()?)
}

/// Sends the jobs and takes some of them. Returns the calls to make during the fault.
fn prepare(broker: &Broker, caller: &'static str) -> Result<Vec<(&'static str, Call)>> {
    let [settled, taken, steered, paused, released] = QUEUES.map(|name| queue(broker, caller, name).expect("a queue"));
    let send = |queue: &Queue, id: &str, delay| -> Result<()> {
        let record = Record::new(id);
        broker.topic(queue.name()).open()?.producer()?.produce(record.job(&JobOptions::new().id(id).delay(delay)))?;
        Ok(())
    };
    let mut calls: Vec<(_, Call)> = Vec::new();
    for (name, settle, state) in SETTLEMENTS {
        send(&settled, name, Duration::ZERO)?;
        let (job, queue) = (take(&settled)?, settled.clone());
        let call = move || {
            settle(&queue, job)?;
            until(name, || state_after(&queue, name, JobAction::LookUp).expect("a look-up") == Some(state));
            Ok(())
        };
        calls.push((name, Box::new(call)));
    }
    // In a queue of its own, this release waits behind no other call, so it reaches an owner that has not yet noticed its fault.
    send(&released, "alone", Duration::ZERO)?;
    let job = take(&released)?;
    calls.push(("lone release", Box::new(move || or_unknown(job.release(HOUR)))));
    for queue in [&settled, &released] {
        // This also stores the delivery counts.
        queue.set_paused(true).and_then(|()| queue.set_paused(false))?;
    }
    ["a", "b"].iter().try_for_each(|id| send(&taken, id, Duration::ZERO))?;
    send(&steered, "dead", Duration::ZERO)?;
    take(&steered)?.reject()?;
    ["cancelled", "kept", "moved"].iter().try_for_each(|id| send(&steered, id, HOUR))?;

    let mut add = |name, queue: &Queue, call: fn(&Queue) -> Result<bool>| {
        let queue = queue.clone();
        calls.push((name, Box::new(move || call(&queue)?.then_some(()).context("the result is wrong"))));
    };
    add("take", &taken, |it| Ok(it.take(Duration::ZERO)?.map(Delivery::ack).transpose()?.is_some()));
    add("take_async", &taken, |it| Ok(block_on(it.take_async())?.ack().map(|()| true)?));
    add("look-up", &steered, |it| Ok(state_after(it, "kept", JobAction::LookUp)? == Some(JobState::Waiting)));
    add("cancel", &steered, |it| {
        or_unknown(it.job("cancelled", JobAction::Cancel).map(drop))?;
        Ok(state_after(it, "cancelled", JobAction::Cancel)? != Some(JobState::Waiting))
    });
    add("reschedule", &steered, |it| {
        or_unknown(it.job("moved", JobAction::RunAfter(2 * HOUR)).map(drop))?;
        Ok(state_after(it, "moved", JobAction::LookUp)? == Some(JobState::Waiting))
    });
    add("peek", &steered, |it| Ok(it.peek(JobFilter::new(JobState::Waiting))?.len() >= 2));
    add("metrics", &steered, |it| Ok(it.metrics()?.delayed >= 2));
    add("redrive", &steered, |it| {
        or_unknown(it.redrive(1).map(drop))?;
        it.redrive(1)?;
        Ok(state_after(it, "dead", JobAction::LookUp)? == Some(JobState::Ready))
    });
    add("set_paused", &paused, |it| Ok(it.set_paused(true).and_then(|()| it.metrics())?.is_paused));
    let own = broker.clone();
    calls.push(("build", Box::new(move || Ok(queue(&own, caller, "pause").map(drop)?))));

    let (sender, receiver) = channel(broker, caller)?;
    sender.send("before".into())?;
    let received = receiver.recv_timeout(TIMEOUT)?.context("no value")?;
    let call = move || {
        received.ack()?;
        sender.send("after".into())?;
        ensure!(receiver.recv_timeout(TIMEOUT)?.context("no value")?.ack()? == "after", "a value came twice");
        ensure!(receiver.lag()? == 0, "a value is left");
        Ok(())
    };
    calls.push(("channel", Box::new(call)));
    Ok(calls)
}

fn every_call_waits_for_the_next_owner(test: &str, fault: Fault) -> Result<()> {
    child::run_if_child();
    let relays = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let public = relays.iter().map(|relay| relay.local_addr().expect("an address").to_string());
    let (addresses, links) = (Addresses(public.chain(addresses(6)).collect()), Arc::new(Links::default()));
    relays
        .into_iter()
        .zip(0..)
        .for_each(|(relay, at)| links.relay(relay, at + 1, addresses.0[3 + at as usize].clone()));
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--exact", &format!("owners::{test}"), "--nocapture"]).env(child::ROLE, addresses.0.join(" "));
    let mut owner = Owner(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let nodes = [1, 2].map(|at| Broker::builder().in_memory().cluster(addresses.cluster(at)).open().expect("a node"));
    let _listeners = [nodes[0].listen(addresses.listener(1))?, nodes[1].listen(addresses.listener(2))?];
    until("the cluster", || nodes.iter().all(|node| node.readiness_problems().is_ok_and(|it| it.is_empty())));
    links.heal();
    for name in CALLERS.iter().flat_map(|caller| QUEUES.map(|name| format!("{caller}-{name}"))) {
        nodes[0].topic(&name).create()?;
    }
    owner.command("open")?;
    let mut lines = BufReader::new(owner.0.stdout.take().context("a pipe")?).lines().map_while(Result::ok);
    ensure!(lines.any(|line| line.ends_with(child::READY)), "the owner has ended");

    let client = Broker::connect([addresses.listener(0)]).request_timeout(TIMEOUT).insecure().open()?;
    let mut alerts = [client.alerts()?, nodes[0].alerts()?, nodes[1].alerts()?];
    let calls = [prepare(&nodes[1], CALLERS[0])?, prepare(&client, CALLERS[1])?];
    match fault {
        Fault::Kill => owner.0.kill()?,
        Fault::OrderlyStop => owner.command("stop")?,
        Fault::Pause => kill_process(Pid::from_child(&owner.0), Signal::STOP)?,
        Fault::HangingDisk => owner.command("hang")?,
        Fault::LostQuorum => {
            [(1, 2), (1, 3), (2, 1), (3, 1)].iter().for_each(|(a, b)| links.inject(*a, *b, LinkFault::Cut))
        }
    }
    std::thread::sleep(Duration::from_millis(300)); // the fault takes effect
    let calls = CALLERS.iter().zip(calls).flat_map(|(caller, calls)| calls.into_iter().map(move |call| (caller, call)));
    let threads = Vec::from_iter(calls.map(|(caller, (name, call))| (caller, name, std::thread::spawn(call))));
    let failures = threads.into_iter().filter_map(|(caller, name, thread)| {
        let error = thread.join().map_or(Some("panicked".into()), |result| result.err().map(|it| it.to_string()))?;
        Some(format!("{name} from a {caller}: {error}"))
    });
    let failures = Vec::from_iter(failures);
    let mut reports = Vec::new();
    for (who, alerts) in ["client", "b", "c"].into_iter().zip(&mut alerts) {
        reports.extend(alerts.try_iter().flatten().map(|alert| format!("{who}: {alert}")));
    }
    assert_eq!(failures, [""; 0], "with the alerts {reports:#?}");
    // A job also waits while it is reserved for its worker. The long job has outlasted that time.
    for caller in CALLERS {
        let released = state_after(&queue(&nodes[0], caller, "release")?, "alone", JobAction::LookUp)?;
        assert_eq!(released, Some(JobState::Waiting), "the lone release from a {caller}");
        let settled = queue(&nodes[0], caller, "settle")?;
        for (name, _, state) in SETTLEMENTS {
            assert_eq!(state_after(&settled, name, JobAction::LookUp)?, Some(state), "{name} from a {caller}");
        }
    }
    Ok(())
}

macro_rules! faults {
    ($($test:ident: $fault:expr,)*) => {$(
        #[test]
        fn $test() -> Result<()> {
            every_call_waits_for_the_next_owner(stringify!($test), $fault)
        }
    )*};
}

faults! {
    owner_is_killed: Fault::Kill,
    owner_stops: Fault::OrderlyStop,
    owner_is_paused: Fault::Pause,
    disk_of_the_owner_hangs: Fault::HangingDisk,
    owner_loses_its_quorum: Fault::LostQuorum,
}
