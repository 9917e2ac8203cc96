//! The broker as a daemon: `headwater serve --dir DIR`, alone or as a node of a cluster.

pub(crate) mod listeners;
pub(crate) mod alerts;

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use headwater::{Principal, TopicConfig};
use serde::Serialize;

use crate::args::node::Node;
use crate::args::storage::Storage;
use crate::args::units::amount;
use crate::commands::acls::principal;
use crate::commands::serve::alerts::Alerts;
use crate::commands::serve::listeners::Listeners;
use crate::exit::{Failure, note};
use crate::output::Output;
use crate::signal::Stop;

/// How often certificates are read anew.
const RENEWAL: Duration = Duration::from_secs(60);
/// How often a node of a cluster is asked whether it takes part.
const ROUND: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  headwater serve --dir data                                  # for this machine, whoever comes

  headwater users add admin --dir data                        # for others: with TLS, logins and ACLs
  headwater serve --dir data --listen 0.0.0.0:9093 --tls-cert broker.pem --tls-key broker.key \\
      --sasl scram --super-user admin --deny-by-default
  headwater acls add --allow billing --operation read --topic orders --group billing \\
      --broker broker.example:9093 --tls --user admin";

#[derive(Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct Serve {
    /// The data directory; it is made if it is not there.
    #[arg(long)]
    dir: PathBuf,
    /// A topic that a client asks for and that is not there is made, with so many partitions.
    #[arg(long, value_name = "PARTITIONS", default_value_t = 1)]
    create_topics: u32,
    /// Makes topics only for clients that say so, with CreateTopics.
    #[arg(long, conflicts_with = "create_topics")]
    no_create_topics: bool,
    /// Where monitoring reaches it: /metrics for Prometheus, /health and /ready.
    #[arg(long, value_name = "ADDR")]
    observe: Option<String>,
    /// Where to show a live page for browsers, such as 127.0.0.1:8080. It has TLS and logins where listeners have.
    #[arg(long, value_name = "ADDR")]
    ui: Option<String>,
    /// Who may do everything, whatever the ACLs say; may be given several times.
    #[arg(long = "super-user", value_name = "NAME", value_parser = principal)]
    super_users: Vec<Principal>,
    /// Denies what no ACL allows also while there is none yet.
    #[arg(long)]
    deny_by_default: bool,
    /// How many seconds stopping may take: for requests under way, and for what is to be written.
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    stop_within: u64,
    /// What the files of all topics together may take: bytes, also with K, M or G. Old records of topics that have some
    /// retention go when it is nearly spent; when nothing more may go, producers are refused [default: what the disk has]
    #[arg(long, value_name = "BYTES", value_parser = amount)]
    disk_budget: Option<u64>,
    /// What requests of all clients together may take of the memory: bytes, also with K, M or G; 16M at least. Who finds no
    /// room waits
    #[arg(long, value_name = "BYTES", value_parser = request_memory, default_value = "512M")]
    request_memory: u64,
    #[command(flatten)]
    storage: Storage,
    #[command(flatten)]
    alerts: Alerts,
    #[command(flatten)]
    listeners: Listeners,
    #[command(flatten)]
    node: Node,
}

/// Said once clients can connect.
#[derive(Serialize)]
struct Listening {
    listening: SocketAddr,
}

/// Said once monitoring can.
#[derive(Serialize)]
struct Observed {
    observed: SocketAddr,
}

/// Said once browsers can connect.
#[derive(Serialize)]
struct Showing<'a> {
    page: &'a str,
}

/// Serves until it is told to stop.
/// With less, the batches of usual clients would find no room, and be sent again and again.
fn request_memory(text: &str) -> Result<u64, String> {
    const LEAST: u64 = 16 << 20;
    amount(text).and_then(|bytes| if bytes < LEAST { Err("16M is the least".into()) } else { Ok(bytes) })
}

pub(crate) fn serve(options: &Serve, output: &mut Output) -> Result<(), Failure> {
    // First of all: who is told to stop while it opens does stop.
    let mut stop = Stop::listen()?;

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
    builder = builder.request_memory(usize::try_from(options.request_memory).unwrap_or(usize::MAX));
    if let Some(bytes) = options.disk_budget {
        builder = builder.disk_budget(bytes);
    }
    let broker = options.node.open(builder)?;
    options.alerts.follow(&broker, output.is_json())?;
    // Where nobody reads what is said, there may be clients all the same.
    let mut listeners = options.listeners.open(&broker, |listening| {
        let _ = output.say(&Listening { listening }, format_args!("listening {listening}"));
        let _ = output.flush();
    })?;
    let _monitoring = match &options.observe {
        None => None,
        Some(address) => {
            let port = options.listeners.monitoring(&broker, address)?;
            let observed = port.addr();
            let reached = options.listeners.reached(observed);
            let _ = output.say(&Observed { observed }, format_args!("observed at http://{reached}/metrics"));
            let _ = output.flush();
            Some(port)
        }
    };
    let page = match &options.ui {
        None => None,
        Some(address) => {
            let (page, port) = options.listeners.page(&broker, &listeners, address)?;
            let _ = output.say(&Showing { page: &page }, format_args!("page {page}"));
            let _ = output.flush();
            Some(port)
        }
    };
    tell_systemd("READY=1");

    // Told a second time, it ends at once: what was acked is safe.
    let round = if broker.cluster().is_ok() { ROUND } else { RENEWAL };
    let (mut renewed, mut told) = (Instant::now(), None);
    while !stop.wait(round) {
        if renewed.elapsed() >= RENEWAL {
            listeners.renew();
            renewed = Instant::now();
        }
        let failure = broker.cluster().ok().and_then(|cluster| cluster.status().failure);
        if let Some(failure) = failure.as_ref().filter(|_| failure != told) {
            note(format_args!("this node takes no part in the cluster: {failure}"));
        }
        told = failure;
    }
    tell_systemd("STOPPING=1");
    drop(page);
    let (since, within) = (Instant::now(), Duration::from_secs(options.stop_within));
    for port in listeners.ports {
        // Who is cut off asks again. What counts is what the broker says.
        let _ = port.close((within / 2).saturating_sub(since.elapsed()));
    }
    Ok(broker.close(within.saturating_sub(since.elapsed()))?)
}

/// Says how far the daemon is, if systemd wants to know.
#[cfg(unix)]
fn tell_systemd(state: &str) {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    // A service that cannot say so is started all the same; systemd will complain.
    let _ = std::os::unix::net::UnixDatagram::unbound().and_then(|socket| socket.send_to(state.as_bytes(), path));
}

#[cfg(not(unix))]
fn tell_systemd(_: &str) {}
