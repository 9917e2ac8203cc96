//! Chooses the initial members among the nodes behind one seed name, such as that of a headless service.
//!
//! The nodes may see different answers from DNS, and in any order. So a node proposes a cluster only if it knows every node
//! behind the name, none of them has a cluster, and that has been so for a while. Of two such views one contains the other,
//! and the node with the larger view then meets the other's identity.

use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::node::Node;
use crate::cluster::protocol::node::NodeInfo;
use crate::cluster::rpc::transport::RESOLVED_TO;
use crate::common::sorted::SortedSet;

/// How long the same nodes must have responded.
const STABLE_TIME: Duration = Duration::from_secs(3);

fn is_v6(address: &str) -> bool {
    address.contains(&format!("{RESOLVED_TO}["))
}

/// Returns whether nodes may be running that `node` cannot reach: its shared seed leads nowhere, or to an address that does not
/// respond. `probed` has the probed addresses, each with whether it has responded.
pub(super) fn may_hide_nodes<'a>(node: &Node, probed: impl Iterator<Item = (&'a String, bool)>) -> bool {
    let Some(seed) = node.config().shared_seed() else { return false };
    let of_seed = Vec::from_iter(probed.filter(|(address, _)| *address == seed || address.contains(RESOLVED_TO)));
    let is_complete = |v6: bool| {
        let mut family = of_seed.iter().filter(|(address, _)| is_v6(address) == v6).peekable();
        family.peek().is_some() && family.all(|(_, has_responded)| *has_responded)
    };
    !is_complete(false) && !is_complete(true)
}

/// The names and addresses of the nodes behind the seed, and since when they have been the same.
#[derive(Default)]
pub(super) struct SharedSeed(Option<(SortedSet<(String, String)>, Instant)>);

impl SharedSeed {
    /// Notes the response at each of the seed's addresses, and returns the `expect` initial members if they are known.
    ///
    /// # Errors
    /// What bootstrap is waiting for, if an operator can change that.
    pub(super) fn observe(
        &mut self,
        responses: &[(String, Option<NodeInfo>)],
        expect: u32,
    ) -> Result<Vec<(String, String)>, String> {
        // A name such as `localhost` also has addresses of a family on which no node listens.
        let is_used =
            |address: &str| responses.iter().any(|(other, it)| it.is_some() && is_v6(other) == is_v6(address));
        let (mut nodes, before) = (SortedSet::new(), self.0.take());
        for (address, response) in responses.iter().filter(|(address, _)| is_used(address)) {
            let info =
                response.as_ref().ok_or_else(|| format!("{address} does not respond, and may belong to a cluster"))?;
            if info.node != 0 {
                return Ok(Vec::new());
            }
            if info.expect != expect {
                return Err(format!("{} expects {} initial members, and this node {expect}", info.name, info.expect));
            }
            nodes.insert((info.name.clone(), info.address.clone()));
        }
        if nodes.len() < expect as usize {
            return Err(format!("the seed leads to {} of the {expect} initial members; start the others", nodes.len()));
        }
        let since = before.filter(|(known, _)| *known == nodes).map_or_else(Instant::now, |(_, since)| since);
        let members =
            nodes.iter().take(if since.elapsed() < STABLE_TIME { 0 } else { expect as usize }).cloned().collect();
        self.0 = Some((nodes, since));
        Ok(members)
    }
}
