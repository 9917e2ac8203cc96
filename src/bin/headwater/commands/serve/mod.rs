//! `headwater serve`: runs the broker as a daemon, standalone or as a cluster node.

mod log;
mod systemd;
mod health;
mod settings;
mod initial;
pub(crate) mod listeners;
pub(crate) mod alerts;
mod progress;
mod runner;
mod requests;
mod pipelines;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use headwater::{Broker, BrokerBuilder, MetricsListener, Principal, TopicConfig};
use serde::Serialize;

use crate::args::node::NodeOptions;
use crate::args::recovery;
use crate::args::storage::Storage;
use crate::args::units::{parse_duration, parse_size};
use crate::commands::acls::principal;
use crate::commands::serve::alerts::Alerts;
use crate::commands::serve::health::Health;
use crate::commands::serve::initial::InitialOptions;
use crate::commands::serve::listeners::{Listeners, OpenListeners};
use crate::commands::serve::log::Priority;
use crate::commands::serve::pipelines::{PUBLISH_INTERVAL, Pipelines};
use crate::commands::serve::settings::{REQUEST_MEMORY_MIN, Setting};
use crate::commands::serve::systemd::ServiceManager;
use crate::exit::{Exit, Failure, print_stderr};
use crate::help;
use crate::output::Output;
use crate::pipeline_file;
use crate::signal::{OnHangUp, StopSignal, is_stop_requested};
use crate::status_file;

/// The interval between reloads of the TLS certificates.
const CERT_RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which `serve` checks the broker's [`Health`].
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// How long `serve --pipelines` waits for the data directory's lock, and how often it tries.
const LOCK_WAIT: Duration = Duration::from_secs(5);
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

const EXAMPLES: &str = "\
Examples:
  headwater serve --dir data                                  # local clients only, no authentication

  headwater serve --in-memory --listen 127.0.0.1:0            # for a test suite: no directory, any free port
  headwater serve --in-memory --set num.partitions=3 --topic orders --sasl scram --add-user ann:secret

  headwater serve --dir data --pipelines pipelines.toml       # also runs the sources and sinks in the file

  headwater users add admin --dir data                        # remote clients, with TLS, SASL and ACLs
  headwater serve --dir data --listen 0.0.0.0:9093 --tls-cert broker.pem --tls-key broker.key \\
      --sasl scram --super-user admin --deny-by-default
  headwater acls add --allow billing --operation read --topic orders --group billing \\
      --broker broker.example:9093 --tls --user admin";

#[derive(Args)]
#[command(after_long_help = [EXAMPLES, &settings::help(), help::SERVE].join("\n\n"))]
pub(crate) struct Serve {
    /// Data directory. It is created if it does not exist
    #[arg(long, alias = "data-dir", required_unless_present = "in_memory")]
    dir: Option<PathBuf>,
    /// Keep all data in memory and lose it at the exit, for tests
    #[arg(long, conflicts_with_all = ["dir", "pipelines", "node", "on_damage", "min_free_bytes"])]
    in_memory: bool,
    /// Run the sources and sinks in this TOML file. `headwater pipelines` checks and manages them
    #[arg(long, value_name = "FILE")]
    pipelines: Option<PathBuf>,
    /// Number of partitions for a topic that is created automatically when a client first requests it
    #[arg(long, value_name = "PARTITIONS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    create_topics: u32,
    /// Do not create topics automatically. Clients can still create them explicitly
    #[arg(long, conflicts_with = "create_topics")]
    no_create_topics: bool,
    /// Set a broker setting by its name in Kafka; can be repeated. It overrides an option with the same meaning. Defaults
    /// for topics apply to those that Kafka clients or --topic have created, in every setting that is not their own
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = settings::parse)]
    settings: Vec<Setting>,
    #[command(flatten)]
    initial: InitialOptions,
    /// Serve Prometheus metrics (/metrics) and health checks (/health, /live, /ready) over HTTP on this address
    #[arg(long, value_name = "ADDR")]
    observe: Option<String>,
    /// Serve the web UI on this address, such as 127.0.0.1:8080. It uses TLS and requires a login if the listeners do
    #[arg(long, value_name = "ADDR")]
    ui: Option<String>,
    /// Principal that bypasses all ACLs; can be repeated
    #[arg(long = "super-user", value_name = "NAME", value_parser = principal)]
    super_users: Vec<Principal>,
    /// Deny operations that no ACL allows, even before the first ACL is added
    #[arg(long)]
    deny_by_default: bool,
    /// Allow every operation on a resource that has no ACL, like Kafka's allow.everyone.if.no.acl.found. Changing ACLs
    /// or users still needs a super user, or an ACL that allows it
    #[arg(long, conflicts_with = "deny_by_default")]
    allow_if_no_acl_found: bool,
    /// Time allowed at shutdown for finishing requests in flight and flushing data
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    stop_within: u64,
    /// Reload the pipeline file and the TLS certificates on SIGHUP, instead of stopping
    #[arg(long)]
    reload_on_sighup: bool,
    /// Limit on the total size of all topics, in bytes; accepts K, M or G. Near the limit, old records are deleted from
    /// topics that have a retention limit. If none can be deleted, writes are rejected [default: no limit]
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    disk_budget: Option<u64>,
    /// Limit on the number of waiting jobs and job IDs that a queue keeps for each of its topics. New ones beyond it become
    /// dead letters [default: 20000000]
    #[arg(long, value_name = "COUNT")]
    queue_state_limit: Option<std::num::NonZeroUsize>,
    /// Time after which the offsets of any group without members and commits expire: at least 8m, such as 30d. Groups that
    /// until-consumed retention waits for never expire [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    offsets_retention: Option<Duration>,
    /// Limit on the memory for all client requests in flight, in bytes; accepts K, M or G, at least 16M. Requests wait
    /// while the limit is reached [default: 512M, or a quarter of the container's memory limit if that is less]
    #[arg(long, value_name = "BYTES", value_parser = request_memory)]
    request_memory: Option<u64>,
    #[command(flatten)]
    storage: Storage,
    #[command(flatten)]
    alerts: Alerts,
    #[command(flatten)]
    listeners: Listeners,
    #[command(flatten)]
    node: NodeOptions,
    /// With --recover-alone: print what the recovery would keep and lose, and exit without changing anything
    #[arg(long, requires = "recover_alone", help_heading = "Cluster options")]
    dry_run: bool,
}

/// The output line printed once a Kafka listener accepts connections.
#[derive(Serialize)]
struct Listening {
    listening: SocketAddr,
    port: u16,
}

/// The output line printed once the metrics listener accepts connections.
#[derive(Serialize)]
struct Observed {
    observed: SocketAddr,
}

/// The output line printed once the web UI accepts connections.
#[derive(Serialize)]
struct WebUiStarted<'a> {
    page: &'a str,
}

/// Parses `--request-memory`.
fn request_memory(text: &str) -> Result<u64, String> {
    parse_size(text)
        .and_then(|bytes| if bytes < REQUEST_MEMORY_MIN { Err("the minimum is 16M".into()) } else { Ok(bytes) })
}

/// The output line printed after SIGHUP has reloaded the certificates.
#[derive(Serialize)]
struct Reloaded {
    event: &'static str,
}

/// Runs the broker until a termination signal arrives, then shuts it down gracefully.
pub(crate) fn serve(options: &Serve, output: &mut Output) -> Result<(), Failure> {
    if options.dry_run {
        let plan = options.node.plan_recovery(builder(options)?)?;
        return output.print(&plan, format!("{}\nthis was a dry run; nothing has changed", recovery::describe(&plan)));
    }
    log::start(output.is_json())?;
    let manager = ServiceManager::from_environment();
    let result = run(options, &manager, output.is_json());
    if let Err(Failure::Error { message, .. }) = &result {
        manager.status(message);
    }
    log::finish();
    result
}

fn run(options: &Serve, manager: &ServiceManager, is_json: bool) -> Result<(), Failure> {
    let within = Duration::from_secs(options.stop_within);
    let on_hang_up = if options.reload_on_sighup { OnHangUp::Reload } else { OnHangUp::Stop };
    // Install the handler first, so that a signal during startup also leads to a graceful shutdown. A second signal exits
    // immediately, which loses no acknowledged records.
    let notified = manager.clone();
    let mut stop = StopSignal::install_with(on_hang_up, move || notified.stopping(within))?;
    raise_open_file_limit();

    options.listeners.check_addresses(options.observe.as_deref(), options.ui.as_deref())?;
    let initial = options.initial.parse(&topic_defaults(options)?)?;
    let definitions =
        options.pipelines.as_deref().map(|file| pipeline_file::load(file).map(|all| (file, all))).transpose()?;
    options.dir.iter().for_each(|dir| manager.status(&format!("opening {}", dir.display())));
    let broker = match manager.extend_during(Duration::MAX, || open(options, &mut stop)) {
        Err(Failure::Error { kind: "locked", .. }) if stop.is_requested() => return Ok(()),
        opened => opened?,
    };
    options.dir.as_deref().into_iter().for_each(status_file::remove_stale);
    let alerts = options.alerts.follow(&broker)?;
    let closed = if stop.is_requested() {
        broker.close(within)
    } else {
        initial.create(&broker)?;
        let ports = Ports::open(options, &broker, initial.has_users())?;
        let start = |(dir, definitions)| Pipelines::start(&broker, dir, definitions, is_json);
        let start = || options.dir.as_deref().zip(definitions).map(start).transpose();
        let mut pipelines = manager.extend_during(Duration::MAX, start)?;
        supervise(options, &broker, manager, &mut stop, &ports.kafka, pipelines.as_mut());
        let loss = broker.readiness_problems().unwrap_or_default().into_iter().find(health::is_loss);
        let closed = manager.extend_during(within, || shut_down(broker, ports, pipelines, within));
        if let Some(loss) = loss {
            return Err(Failure::new(Exit::Failed, "io", loss.to_string()));
        }
        closed
    };
    if closed.is_ok() {
        // Closing has ended the stream of alerts, so the thread only has to queue the last ones.
        let _ = alerts.join();
    }
    Ok(closed?)
}

/// The listeners of all kinds.
struct Ports {
    kafka: OpenListeners,
    monitoring: Option<MetricsListener>,
    page: Option<MetricsListener>,
}

impl Ports {
    /// Opens all listeners, and prints their addresses only if none has failed.
    fn open(options: &Serve, broker: &Broker, adds_users: bool) -> Result<Self, Failure> {
        let Serve { listeners, observe, ui, .. } = options;
        let kafka = listeners.open(broker, &options.settings)?;
        if listeners.requires_login() && !adds_users && broker.users().list().is_ok_and(|users| users.is_empty()) {
            print_stderr(format_args!("SASL is required but no users exist; start with --first-user NAME:FILE"));
        }
        let monitoring = observe.as_ref().map(|address| listeners.monitoring(broker, address)).transpose()?;
        let page = ui.as_ref().map(|address| listeners.open_web_ui(broker, &kafka, address)).transpose()?;
        for listening in kafka.ports.iter().map(|port| port.addr()) {
            let line = Listening { listening, port: listening.port() };
            log::print(Priority::Info, &line, format_args!("listening {listening}"));
        }
        if let Some(observed) = monitoring.as_ref().map(MetricsListener::addr) {
            let reached = listeners.display_address(observed);
            log::print(Priority::Info, &Observed { observed }, format_args!("observed at http://{reached}/metrics"));
        }
        if let Some((page, _)) = &page {
            log::print(Priority::Info, &WebUiStarted { page }, format_args!("page {page}"));
        }
        Ok(Self { kafka, monitoring, page: page.map(|(_, port)| port) })
    }
}

/// Reports that the broker is ready, and does the periodic work until a termination signal arrives. The watchdog is fed
/// from this loop, so it expires if the health check hangs on the broker's locks or its disk.
fn supervise(
    options: &Serve,
    broker: &Broker,
    manager: &ServiceManager,
    stop: &mut StopSignal,
    listeners: &OpenListeners,
    mut pipelines: Option<&mut Pipelines>,
) {
    let addresses: Vec<String> = listeners.ports.iter().map(|port| port.addr().to_string()).collect();
    let mut health = Health::new(format!("listening on {}", addresses.join(", ")));
    if !stop.is_requested() {
        manager.ready(health.status());
    }
    let round = if pipelines.is_some() { PUBLISH_INTERVAL } else { STATUS_INTERVAL };
    let (mut checked, mut renewed, mut last_reload) = (Instant::now(), Instant::now(), Ok(()));
    while !stop.wait(round.min(manager.keep_alive_interval())) {
        manager.keep_alive();
        pipelines.iter_mut().for_each(|pipelines| pipelines.publish());
        if checked.elapsed() >= STATUS_INTERVAL {
            health.check(broker, manager);
            checked = Instant::now();
        }
        let is_requested = stop.take_reload();
        if is_requested {
            manager.reloading();
            pipelines.iter().for_each(|pipelines| pipelines.reload());
        } else if renewed.elapsed() < CERT_RELOAD_INTERVAL {
            continue;
        }
        let reload = listeners.reload_certificate().and(options.node.reload_certificate()).map_err(|it| it.to_string());
        match &reload {
            Ok(()) if is_requested => log::print(Priority::Info, &Reloaded { event: "reloaded" }, "reloaded"),
            Err(error) if is_requested || reload != last_reload => print_stderr(format_args!(
                "cannot reload the TLS certificate, so the previous one stays in use: {error}"
            )),
            _ => {}
        }
        (renewed, last_reload) = (Instant::now(), reload);
        if is_requested {
            manager.ready(health.status());
        }
    }
}

fn shut_down(broker: Broker, ports: Ports, pipelines: Option<Pipelines>, within: Duration) -> headwater::Result<()> {
    let Ports { kafka, monitoring: _monitoring, page } = ports;
    drop(page);
    let since = Instant::now();
    let _reporter = pipelines.map(|pipelines| pipelines.stop(within / 2));
    // Remote workers need the listeners to finish their jobs.
    broker.drain_queues((within / 2).saturating_sub(since.elapsed()));
    for port in kafka.ports {
        // Clients retry requests that are cut off, so only the result of closing the broker is reported.
        let _ = port.close((within / 2).saturating_sub(since.elapsed()));
    }
    broker.close(within.saturating_sub(since.elapsed()))
}

/// Opens the broker. With pipelines it waits briefly for the lock, because `headwater pipelines status` opens a directory
/// that is not in use, and a script may already be polling with it.
fn open(options: &Serve, stop: &mut StopSignal) -> Result<Broker, Failure> {
    let since = Instant::now();
    loop {
        match options.node.open_interruptibly(builder(options)?, is_stop_requested) {
            Err(Failure::Error { kind: "locked", .. })
                if options.pipelines.is_some() && since.elapsed() < LOCK_WAIT && !stop.wait(LOCK_INTERVAL) => {}
            opened => return opened,
        }
    }
}

fn topic_defaults(options: &Serve) -> headwater::Result<TopicConfig> {
    settings::topic_defaults(&options.settings, options.create_topics)
}

fn builder(options: &Serve) -> Result<BrokerBuilder, Failure> {
    let mut builder =
        options.dir.as_ref().map_or_else(|| Broker::builder().in_memory(), |dir| options.storage.builder(dir));
    let defaults = topic_defaults(options)?;
    let creates_topics = settings::auto_create(&options.settings).unwrap_or(!options.no_create_topics);
    builder = if creates_topics { builder.create_topics_on_demand(defaults) } else { builder.topic_defaults(defaults) };
    builder = builder.super_users(options.super_users.iter().cloned());
    if options.deny_by_default {
        builder = builder.deny_by_default();
    }
    if options.allow_if_no_acl_found {
        builder = builder.allow_if_no_acl_found();
    }
    if let Some(bytes) = options.request_memory {
        builder = builder.request_memory(usize::try_from(bytes).unwrap_or(usize::MAX));
    }
    if let Some(retention) = options.offsets_retention {
        builder = builder.offsets_retention(retention);
    }
    if let Some(bytes) = options.disk_budget {
        builder = builder.disk_budget(bytes);
    }
    if let Some(entries) = options.queue_state_limit {
        builder = builder.queue_state_limit(entries.get());
    }
    Ok(settings::apply_to_broker(&options.settings, builder))
}

/// Raises the soft limit on open files to the hard limit. Each connection needs a file descriptor, and the usual soft limit
/// of 1,024 exists only for programs that call `select`.
#[cfg(unix)]
fn raise_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    /// The highest limit that macOS always accepts (`OPEN_MAX`). It reports an infinite hard limit, but rejects that value.
    const PORTABLE_MAX: u64 = 10_240;

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raise_to = |current| setrlimit(Resource::Nofile, Rlimit { current, maximum });
    if raise_to(maximum).is_err() && current.is_some_and(|current| current < PORTABLE_MAX) {
        // The broker also works under a low limit.
        let _ = raise_to(Some(PORTABLE_MAX));
    }
}

#[cfg(not(unix))]
fn raise_open_file_limit() {}
