//! `headwater cluster`: how a cluster is, as one of its nodes tells, and nodes that leave it.

use std::io::Write;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use headwater::client::{Client, ClusterListing, ClusterNode};
use serde::Serialize;

use crate::backend::connection::Secured;
use crate::confirm::Consent;
use crate::exit::{Exit, Failure};
use crate::output::{EVERYWHERE, Output, Row};

/// How long a node may take to leave before that is told as a failure, and how often somebody looks.
const LEAVING: Duration = Duration::from_secs(120);
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Args)]
pub(crate) struct Cluster {
    #[command(subcommand)]
    command: Command,
    /// Any node of the cluster, or some with commas between them: the first is asked that answers
    #[arg(long, value_name = "HOST:PORT,…", default_value = "127.0.0.1:9092", global = true, help_heading = EVERYWHERE)]
    broker: String,
    #[command(flatten)]
    secured: Secured,
}

#[derive(Subcommand)]
enum Command {
    /// Lists the nodes that clients are told of, whether they answer, how many partitions each leads, and in how many it is in sync
    Status,
    /// Has a node that runs leave for good, and waits until the others have what it had.
    ///
    /// End it then. Its directory is of no more use: it can join again with an empty one.
    Leave {
        /// What the node is called, as `status` shows it
        #[arg(long, value_name = "NAME")]
        node: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Takes out a node that is lost for good: it counts no more when most are to agree
    Remove {
        /// What the node is called, as `status` shows it
        #[arg(value_name = "NAME")]
        node: String,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Serialize)]
struct Node {
    /// The cluster's id.
    cluster: String,
    node: i32,
    name: Option<String>,
    address: String,
    state: &'static str,
    /// Partitions of which it is the leader.
    leads: usize,
    /// Partitions that it has.
    replicas: usize,
    /// Those of them in which it has caught up.
    in_sync: usize,
    /// Whether it looks after groups and transactions.
    coordinator: bool,
}

impl Row for Node {
    const HEAD: &'static [&'static str] = &["NODE", "NAME", "ADDRESS", "STATE", "LEADS", "IN SYNC", "COORDINATOR"];

    fn cells(&self) -> Vec<String> {
        let coordinator = if self.coordinator { "yes" } else { "" };
        let (name, leads) = (self.name.clone().unwrap_or_else(|| "-".into()), self.leads.to_string());
        let in_sync = format!("{} of {}", self.in_sync, self.replicas);
        vec![self.node.to_string(), name, self.address.clone(), self.state.into(), leads, in_sync, coordinator.into()]
    }
}

impl Node {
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

pub(crate) fn cluster(options: &Cluster, output: &mut Output) -> Result<(), Failure> {
    let mut client = options.secured.connect(&options.broker)?;
    let ClusterListing { id, nodes } = client.cluster()?;
    match &options.command {
        Command::Status => {
            if !output.is_json() {
                writeln!(output, "cluster {id}\n")?;
            }
            output.table(&nodes.into_iter().map(|node| Node::new(&id, node)).collect::<Vec<_>>())
        }
        Command::Leave { node: name, consent } => {
            let node = find(nodes, name)?;
            if !node.is_up {
                let words =
                    format!("{name} does not answer; `headwater cluster remove {name}` takes it out if it is lost");
                return Err(Failure::new(Exit::Unreachable, "unreachable", words));
            }
            consent.ask(&format!("have {name} at {} leave the cluster for good", node.address))?;
            dismiss(&mut client, node.id)?;
            let words = format_args!("{name} has left; end it, its directory is of no more use");
            output.say(&Changed { node: node.id, name, done: "left" }, words)
        }
        Command::Remove { node: name, consent } => {
            let node = find(nodes, name)?;
            consent.ask(&format!("take {name} at {} out of the cluster for good", node.address))?;
            dismiss(&mut client, node.id)?;
            output.say(&Changed { node: node.id, name, done: "removed" }, format_args!("{name} is no member any more"))
        }
    }
}

/// The last node of that name: one that was replaced may still be leaving.
fn find(nodes: Vec<ClusterNode>, name: &str) -> Result<ClusterNode, Failure> {
    let found = nodes.into_iter().rfind(|node| node.name.as_deref() == Some(name));
    found.ok_or_else(|| {
        let words = format!("no node is called {name:?}; `headwater cluster status` shows them");
        Failure::new(Exit::NotFound, "unknown_node", words)
    })
}

/// Has a node leave, and waits until it has.
fn dismiss(client: &mut Client, node: i32) -> Result<(), Failure> {
    client.dismiss(node)?;
    let since = Instant::now();
    while client.has_node(node)? {
        if since.elapsed() > LEAVING {
            let words = "it is still leaving, and goes on; `headwater cluster status` shows when it is gone";
            return Err(Failure::new(Exit::Failed, "timeout", words));
        }
        sleep(PAUSE);
    }
    Ok(())
}
