//! `headwater cluster`: shows a cluster's status as one node reports it, and removes nodes.

use std::io::Write;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use headwater::client::{Client, ClusterListing, ClusterNode};
use serde::Serialize;

use crate::backend::connection::{BROKER_ALIASES, SecurityOptions, parse_brokers};
use crate::confirm::Confirmation;
use crate::exit::{Exit, Failure};
use crate::output::{COMMON_HEADING, Output, Row};

/// The time to wait for a node's removal before reporting a timeout.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args)]
pub(crate) struct ClusterCommand {
    #[command(subcommand)]
    command: Command,
    /// Client addresses of one or more nodes, separated by commas; the first that responds is used
    #[arg(long, short, visible_aliases = BROKER_ALIASES, value_name = "HOST:PORT,…", value_parser = parse_brokers)]
    #[arg(default_value = "127.0.0.1:9092", global = true, help_heading = COMMON_HEADING)]
    broker: String,
    #[command(flatten)]
    secured: SecurityOptions,
}

#[derive(Subcommand)]
enum Command {
    /// List the nodes, whether each is up, how many partitions it leads, and how many of its replicas are in sync (the
    /// default subcommand)
    Status,
    /// Permanently remove a running node, and wait until the other nodes have taken over its replicas
    ///
    /// Stop the node afterwards. Its data directory cannot be reused; it can rejoin with an empty one.
    Leave {
        #[command(flatten)]
        node: NodeArg,
        #[command(flatten)]
        consent: Confirmation,
    },
    /// Permanently remove a lost node, so that it no longer counts towards the quorum
    Remove {
        #[command(flatten)]
        node: NodeArg,
        #[command(flatten)]
        consent: Confirmation,
    },
}

#[derive(Args)]
#[group(required = true, multiple = false)]
struct NodeArg {
    /// Node name, as shown by `headwater cluster status`
    name: Option<String>,
    /// Node name, instead of the operand
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

impl NodeArg {
    fn name(&self) -> &str {
        self.name.as_deref().or(self.node.as_deref()).unwrap_or_default()
    }
}

#[derive(Serialize)]
struct NodeRow {
    /// The cluster ID.
    cluster: String,
    node: i32,
    name: Option<String>,
    address: String,
    state: &'static str,
    /// The number of partitions that the node leads.
    leads: usize,
    /// The number of partitions of which the node has a replica.
    replicas: usize,
    /// The number of the node's replicas that are in sync.
    in_sync: usize,
    /// Whether the node is the group and transaction coordinator.
    coordinator: bool,
}

impl Row for NodeRow {
    const HEAD: &'static [&'static str] = &["NODE", "NAME", "ADDRESS", "STATE", "LEADS", "IN SYNC", "COORDINATOR"];

    fn cells(&self) -> Vec<String> {
        let coordinator = if self.coordinator { "yes" } else { "" };
        let (name, leads) = (self.name.clone().unwrap_or_else(|| "-".into()), self.leads.to_string());
        let in_sync = format!("{} of {}", self.in_sync, self.replicas);
        vec![self.node.to_string(), name, self.address.clone(), self.state.into(), leads, in_sync, coordinator.into()]
    }
}

impl NodeRow {
    fn new(cluster: &str, node: ClusterNode) -> Self {
        let ClusterNode { id, name, address, is_up, leads, replicas, in_sync, is_coordinator } = node;
        let state = if is_up { "up" } else { "down" };
        Self {
            cluster: cluster.into(),
            node: id,
            name,
            address,
            state,
            leads,
            replicas,
            in_sync,
            coordinator: is_coordinator,
        }
    }
}

#[derive(Serialize)]
struct Changed<'a> {
    node: i32,
    name: &'a str,
    done: &'static str,
}

pub(crate) fn cluster(options: &ClusterCommand, output: &mut Output) -> Result<(), Failure> {
    let mut client = options.secured.connect(&options.broker)?;
    let ClusterListing { id, nodes } = client.cluster()?;
    match &options.command {
        Command::Status => {
            if !output.is_json() {
                writeln!(output, "cluster {id}\n")?;
            }
            output.table(&nodes.into_iter().map(|node| NodeRow::new(&id, node)).collect::<Vec<_>>())
        }
        Command::Leave { node, consent } => {
            let name = node.name();
            let node = find(nodes, name)?;
            if !node.is_up {
                let words =
                    format!("node {name} is down; if it is permanently lost, run `headwater cluster remove {name}`");
                return Err(Failure::new(Exit::Unreachable, "unreachable", words));
            }
            consent.ask(&format!("make node {name} at {} leave the cluster permanently", node.address))?;
            remove_node(&mut client, node.id)?;
            let words =
                format_args!("{name} has left the cluster; stop its process; its data directory cannot be reused");
            output.print(&Changed { node: node.id, name, done: "left" }, words)
        }
        Command::Remove { node, consent } => {
            let name = node.name();
            let node = find(nodes, name)?;
            consent.ask(&format!("permanently remove node {name} at {} from the cluster", node.address))?;
            remove_node(&mut client, node.id)?;
            output.print(
                &Changed { node: node.id, name, done: "removed" },
                format_args!("{name} was removed from the cluster"),
            )
        }
    }
}

/// Returns the last of `nodes` that is called `name`, and fails if there is none. Two nodes can share a name while one
/// is leaving the cluster and its replacement has already joined.
fn find(nodes: Vec<ClusterNode>, name: &str) -> Result<ClusterNode, Failure> {
    let found = nodes.into_iter().rfind(|node| node.name.as_deref() == Some(name));
    found.ok_or_else(|| {
        let words = format!("the cluster has no node {name:?}; run `headwater cluster status` to list the nodes");
        Failure::new(Exit::NotFound, "unknown_node", words)
    })
}

/// Requests the removal of `node` from the cluster, and blocks until it is no longer a member. Fails if that takes
/// longer than `REMOVAL_TIMEOUT`.
fn remove_node(client: &mut Client, node: i32) -> Result<(), Failure> {
    client.dismiss(node)?;
    let since = Instant::now();
    while client.has_node(node)? {
        if since.elapsed() > REMOVAL_TIMEOUT {
            let words =
                "timed out waiting for the node to leave; the removal continues, see `headwater cluster status`";
            return Err(Failure::new(Exit::Failed, "timeout", words));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}
