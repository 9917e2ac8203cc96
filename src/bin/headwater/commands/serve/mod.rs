//! `headwater serve`: runs the broker as a daemon, standalone or as a cluster node.

pub(crate) mod listeners;
pub(crate) mod alerts;
mod progress;
mod pipelines;

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use headwater::{Broker, BrokerBuilder, Principal, TopicConfig};
use indicatif::MultiProgress;
use serde::Serialize;

use crate::args::node::NodeOptions;
use crate::args::storage::Storage;
use crate::args::units::parse_size;
use crate::commands::acls::principal;
use crate::commands::serve::alerts::Alerts;
use crate::commands::serve::listeners::Listeners;
use crate::commands::serve::pipelines::{PUBLISH_INTERVAL, Pipelines};
use crate::exit::{Failure, print_stderr};
use crate::output::Output;
use crate::pipeline_file;
use crate::signal::StopSignal;
use crate::status_file;

/// The interval between reloads of the listeners' TLS certificate.
const CERT_RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which `serve` checks whether its node has stopped participating in the cluster, in order to print
/// the reason.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// How long `serve --pipelines` waits for the data directory's lock, and how often it tries.
const LOCK_WAIT: Duration = Duration::from_secs(5);
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

const EXAMPLES: &str = "\
Examples:
  headwater serve --dir data                                  # local clients only, no authentication

  headwater serve --dir data --pipelines pipelines.toml       # also runs the sources and sinks in the file

  headwater users add admin --dir data                        # remote clients, with TLS, SASL and ACLs
  headwater serve --dir data --listen 0.0.0.0:9093 --tls-cert broker.pem --tls-key broker.key \\
      --sasl scram --super-user admin --deny-by-default
  headwater acls add --allow billing --operation read --topic orders --group billing \\
      --broker broker.example:9093 --tls --user admin";

#[derive(Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct Serve {
    /// Data directory. It is created if it does not exist
    #[arg(long)]
    dir: PathBuf,
    /// Run the sources and sinks in this TOML file. `headwater pipelines` checks and manages them
    #[arg(long, value_name = "FILE")]
    pipelines: Option<PathBuf>,
    /// Number of partitions for a topic that is created automatically when a client first requests it
    #[arg(long, value_name = "PARTITIONS", default_value_t = 1)]
    create_topics: u32,
    /// Do not create topics automatically. Clients can still create them explicitly
    #[arg(long, conflicts_with = "create_topics")]
    no_create_topics: bool,
    /// Serve Prometheus metrics (/metrics) and health checks (/health, /ready) over HTTP on this address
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
    /// Allow every operation on a resource that has no ACL, like Kafka's allow.everyone.if.no.acl.found. Any client can
    /// then change the ACLs, until an ACL on the cluster restricts that
    #[arg(long, conflicts_with = "deny_by_default")]
    allow_if_no_acl_found: bool,
    /// Time allowed at shutdown for finishing requests in flight and flushing data
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    stop_within: u64,
    /// Limit on the total size of all topics, in bytes; accepts K, M or G. Near the limit, old records are deleted from
    /// topics that have a retention limit. If none can be deleted, writes are rejected [default: no limit]
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    disk_budget: Option<u64>,
    /// Limit on the memory for all client requests in flight, in bytes; accepts K, M or G, at least 16M. Requests wait
    /// while the limit is reached
    #[arg(long, value_name = "BYTES", value_parser = request_memory, default_value = "512M")]
    request_memory: u64,
    #[command(flatten)]
    storage: Storage,
    #[command(flatten)]
    alerts: Alerts,
    #[command(flatten)]
    listeners: Listeners,
    #[command(flatten)]
    node: NodeOptions,
}

/// The output line printed once a Kafka listener accepts connections.
#[derive(Serialize)]
struct Listening {
    listening: SocketAddr,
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

/// Parses `--request-memory`, and rejects values below 16 MiB. With less memory, the produce requests of typical
/// clients would not fit and would be retried forever.
fn request_memory(text: &str) -> Result<u64, String> {
    const MIN_BYTES: u64 = 16 << 20;
    parse_size(text).and_then(|bytes| if bytes < MIN_BYTES { Err("the minimum is 16M".into()) } else { Ok(bytes) })
}

/// Runs the broker until a termination signal arrives, then shuts it down gracefully.
pub(crate) fn serve(options: &Serve, output: &mut Output) -> Result<(), Failure> {
    // Install the handler first, so that a signal during startup also leads to a graceful shutdown.
    let mut stop = StopSignal::install()?;
    raise_open_file_limit();

    let definitions = options.pipelines.as_deref().map(pipeline_file::load).transpose()?;
    let broker = open(options, &mut stop)?;
    status_file::remove_stale(&options.dir);
    let bars = MultiProgress::new();
    options.alerts.follow(&broker, output.is_json(), bars.clone())?;
    // Ignore write errors: a closed stdout must not stop the broker from serving clients.
    let mut listeners = options.listeners.open(&broker, |listening| {
        let _ = output.print(&Listening { listening }, format_args!("listening {listening}"));
        let _ = output.flush();
    })?;
    let _monitoring = match &options.observe {
        None => None,
        Some(address) => {
            let port = options.listeners.monitoring(&broker, address)?;
            let observed = port.addr();
            let reached = options.listeners.display_address(observed);
            let _ = output.print(&Observed { observed }, format_args!("observed at http://{reached}/metrics"));
            let _ = output.flush();
            Some(port)
        }
    };
    let page = match &options.ui {
        None => None,
        Some(address) => {
            let (page, port) = options.listeners.open_web_ui(&broker, &listeners, address)?;
            let _ = output.print(&WebUiStarted { page: &page }, format_args!("page {page}"));
            let _ = output.flush();
            Some(port)
        }
    };
    let start = |definitions| Pipelines::start(&broker, &options.dir, definitions, output.is_json(), bars);
    let mut pipelines = definitions.map(start).transpose()?;
    notify_systemd("READY=1");

    // A second signal exits immediately, which loses no acknowledged records.
    let round = if broker.cluster().is_ok() { STATUS_INTERVAL } else { CERT_RELOAD_INTERVAL };
    let round = if pipelines.is_some() { PUBLISH_INTERVAL } else { round };
    let (mut renewed, mut reported_failure) = (Instant::now(), None);
    while !stop.wait(round) {
        pipelines.iter_mut().for_each(Pipelines::publish);
        if renewed.elapsed() >= CERT_RELOAD_INTERVAL {
            listeners.reload_certificate();
            renewed = Instant::now();
        }
        let failure = broker.cluster().ok().and_then(|cluster| cluster.status().failure);
        if let Some(failure) = failure.as_ref().filter(|_| failure != reported_failure) {
            print_stderr(format_args!("this node is not participating in the cluster: {failure}"));
        }
        reported_failure = failure;
    }
    notify_systemd("STOPPING=1");
    drop(page);
    let (since, within) = (Instant::now(), Duration::from_secs(options.stop_within));
    let _reporter = pipelines.map(|pipelines| pipelines.stop(within / 2));
    for port in listeners.ports {
        // Clients retry requests that are cut off, so only the result of closing the broker is reported.
        let _ = port.close((within / 2).saturating_sub(since.elapsed()));
    }
    Ok(broker.close(within.saturating_sub(since.elapsed()))?)
}

/// Opens the broker. With pipelines it waits briefly for the lock, because `headwater pipelines status` opens a directory
/// that is not in use, and a script may already be polling with it.
fn open(options: &Serve, stop: &mut StopSignal) -> Result<Broker, Failure> {
    let since = Instant::now();
    loop {
        match options.node.open(builder(options)) {
            Err(Failure::Error { kind: "locked", .. })
                if options.pipelines.is_some() && since.elapsed() < LOCK_WAIT && !stop.wait(LOCK_INTERVAL) => {}
            opened => return opened,
        }
    }
}

fn builder(options: &Serve) -> BrokerBuilder {
    let mut builder = options.storage.builder(&options.dir);
    if !options.no_create_topics {
        let mut config = TopicConfig::default();
        config.partitions = options.create_topics;
        builder = builder.create_topics_on_demand(config);
    }
    builder = builder.super_users(options.super_users.iter().cloned());
    if options.deny_by_default {
        builder = builder.deny_by_default();
    }
    if options.allow_if_no_acl_found {
        builder = builder.allow_if_no_acl_found();
    }
    builder = builder.request_memory(usize::try_from(options.request_memory).unwrap_or(usize::MAX));
    if let Some(bytes) = options.disk_budget {
        builder = builder.disk_budget(bytes);
    }
    builder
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

/// Sends `state` to systemd (`sd_notify`) if `NOTIFY_SOCKET` is set.
#[cfg(unix)]
fn notify_systemd(state: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    // Keep running if the notification fails; systemd reports the missing notification itself.
    let _ = std::os::unix::net::UnixDatagram::unbound().and_then(|socket| socket.send_to(state.as_bytes(), path));
}

#[cfg(not(unix))]
fn notify_systemd(_: &str) {}
