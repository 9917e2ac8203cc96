//! `headwater cluster health`: one verdict on the cluster, also as the exit code.

use std::thread::sleep;
use std::time::Duration;

use headwater::client::Client;
use headwater::{ClusterHealth, ClusterSnapshot};
use serde::Serialize;

use crate::exit::{Exit, Failure, escape_control_chars, warn};
use crate::output::Output;

/// The time in which a node of an earlier release finishes its current check of the others, pauses, and makes another. Each takes up to a second.
const CHECK_TIME: Duration = Duration::from_millis(3100);

#[derive(Serialize)]
struct Verdict {
    health: ClusterHealth,
    /// The cluster ID. `None` for a standalone broker.
    cluster: Option<String>,
    problems: Vec<String>,
    /// The number of shards whose replicas are moving.
    moving: usize,
}

pub(super) fn health(client: &mut Client, output: &mut Output) -> Result<(), Failure> {
    let ((mut cluster, mut own_problems), is_checked) = current_report(client)?;
    // The report may predate the stop of another node, and a rolling restart must not move on because of it.
    if !is_checked && cluster.as_ref().is_some_and(|it| it.members.len() > 1 && it.health() == ClusterHealth::Healthy) {
        sleep(CHECK_TIME);
        ((cluster, own_problems), _) = current_report(client)?;
    }
    let least = if own_problems.is_empty() { ClusterHealth::Healthy } else { ClusterHealth::Degraded };
    let verdict = Verdict {
        health: cluster.as_ref().map_or(least, |cluster| cluster.health().max(least)),
        problems: cluster.iter().flat_map(|cluster| cluster.problems()).chain(own_problems).collect(),
        moving: cluster.iter().flat_map(|cluster| &cluster.shards).filter(|shard| shard.is_moving()).count(),
        cluster: cluster.and_then(|cluster| cluster.cluster),
    };
    let mut lines = vec![verdict.health.to_string()];
    lines.extend(verdict.problems.iter().map(|problem| format!("  {}", escape_control_chars(problem))));
    lines.extend((verdict.moving > 0).then(|| format!("  replicas are moving in {} shard(s)", verdict.moving)));
    output.print(&verdict, lines.join("\n"))?;
    match verdict.health {
        ClusterHealth::Healthy => Ok(()),
        ClusterHealth::Degraded => Err(Failure::new(Exit::Degraded, "degraded", "the cluster is degraded")),
        ClusterHealth::Unavailable => Err(Failure::new(Exit::Unavailable, "unavailable", "the cluster is unavailable")),
    }
}

/// A cluster as one broker sees it, and the other problems that this broker knows.
type Report = (Option<ClusterSnapshot>, Vec<String>);

/// Returns the broker's report, and whether it rests on a new check of the members. If the broker has left, or is cut off
/// from a shard, prefers the report of a node that is not.
fn current_report(client: &mut Client) -> Result<(Report, bool), Failure> {
    let (report, is_checked) = client.checked_health()?;
    let Some((id, view)) = report.0.as_ref().and_then(|view| view.cluster.as_ref().zip(Some(view))) else {
        return Ok((report, is_checked));
    };
    let is_unavailable = |view: &ClusterSnapshot| view.health() == ClusterHealth::Unavailable;
    if (view.stale.is_some() || is_unavailable(view))
        && let Some(current) = client.current_health(id)
        && (view.stale.is_some() || !current.0.as_ref().is_some_and(is_unavailable))
    {
        let reason = view.stale.as_deref().unwrap_or("this node does not hear the leaders of all shards");
        warn(&format!("{reason}; showing the view of another node"));
        return Ok((current, false));
    }
    Ok((report, is_checked))
}
