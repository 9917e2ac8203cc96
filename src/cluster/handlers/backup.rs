//! Serves shard snapshots to a [backup](crate::cluster::backup).

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};

use crate::alert::Alert;
use crate::cluster::node::Node;
use crate::cluster::protocol::client::SnapshotPage;
use crate::cluster::protocol::node::{Fault, encode};
use crate::cluster::raft::ShardId;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::snapshot::ShardSnapshot;
use crate::common::release::PREVIOUS_RELEASE;
use crate::platform::sync::plain::Mutex;

/// The size of a page, which is half the limit of an RPC.
const PAGE_BYTES: usize = 4 << 20;
/// How long a request waits for a new snapshot. The caller asks again afterwards.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(10);
/// The interval at which a snapshot is requested again, because openraft ignores the trigger while it is building one.
const TRIGGER_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the page at byte `from` of a snapshot of `shard`. A request for the first page waits until the snapshot includes
/// every entry that was committed before the request.
///
/// # Errors
/// [`Fault::NotLeader`] unless a quorum confirms that this node leads the shard, or [`Fault::NotReady`].
pub(super) async fn current_snapshot(node: &Node, shard: ShardId, from: u64) -> Result<SnapshotPage, Fault> {
    let committed = node.read_index(shard).await?;
    let (raft, saved) = (&node.rafts()[shard as usize], node.shard(shard).state.snapshot_index());
    let catching_up = async {
        while from == 0 && saved.index() < committed {
            // This fails only if the replica has stopped, and the wait then times out.
            let _ = raft.trigger().snapshot().await;
            let _ = timeout(TRIGGER_INTERVAL, saved.until(committed)).await;
        }
    };
    timeout(SNAPSHOT_WAIT, catching_up).await.map_err(|_| Fault::NotReady)?;
    let read = blocking(|| ShardSnapshot::read(node.registry().context(), shard).map(|it| encode(&it)));
    let whole = read.map_err(|_| Fault::NotReady)?;
    let rest = usize::try_from(from).ok().and_then(|from| whole.get(from..)).unwrap_or_default();
    let bytes = Bytes::copy_from_slice(&rest[..rest.len().min(PAGE_BYTES)]);
    Ok(SnapshotPage { checksum: crc32fast::hash(&whole), is_last: bytes.len() == rest.len(), bytes })
}

/// The time of the last alert about a refused caller. The lock guards only this field.
#[derive(Default)]
struct LastAlert(Mutex<Option<Instant>>);

/// Returns the refusal for a backup tool that is too old, and raises an alert.
pub(super) fn refuse_old_tool(node: &Node) -> Fault {
    let reason = format!("the backup tool is older than {PREVIOUS_RELEASE}; upgrade the tool to the cluster's release");
    alert_rarely(node, format!("a backup was refused, because {reason}"));
    Fault::Refused(reason)
}

/// Raises an alert if the cluster writes formats that a backup tool of feature level `level` may be unable to read.
pub(super) fn report_old_tool(node: &Node, level: u32) {
    if node.proposals().levels.lowest() > Some(level) {
        alert_rarely(
            node,
            "a backup tool of the previous release is in use, and may fail on newer data; upgrade the tool".into(),
        );
    }
}

/// Raises at most one alert a minute. A refused program often runs unattended, so its own error may go unnoticed.
pub(crate) fn alert_rarely(node: &Node, problem: String) {
    let last = node.broker().extension(LastAlert::default);
    let mut last = last.0.lock();
    if last.is_none_or(|at| at.elapsed() >= Duration::from_secs(60)) {
        *last = Some(Instant::now());
        drop(last);
        node.registry().context().alerts.raise(Alert::ClusterProblem { problem });
    }
}
