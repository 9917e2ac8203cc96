//! The identity of a cluster node, and its encoding in `cluster/identity` (format rule F-27).
//!
//! It tells which partitions a node's data directory holds. A follower needs to know that in a build that has
//! no cluster code.

use std::path::Path;

use crate::common::error::{Error, Result};
use crate::common::shard_layout::Layout;
use crate::common::sorted::SortedSet;

const FIRST_LINE: &str = "headwater cluster "; // F-27: followed by the version
/// Version 5 has the lines of version 4. It keeps the previous release from starting a node whose peers count on this one (F-27).
const VERSION: u32 = 5; // F-18

/// The persistent identity of a node, as stored in `cluster/identity`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Identity {
    pub(crate) cluster: u128,
    pub(crate) node: u64,
    /// The shards that the node knows.
    pub(crate) layout: Layout,
    /// A counter that increases at each start of the node.
    pub(crate) incarnation: u64,
    /// True while an unsafe recovery (`force_new_cluster`), which makes this node the only member of a new cluster, is
    /// in progress.
    pub(crate) is_recovering: bool,
    /// True once another node has begun to form a new cluster from this one's data. This node then never votes again.
    pub(crate) is_retired: bool,
    /// The shards that the node reads from other nodes, because its own copy of their records is partial or absent.
    pub(crate) remote: SortedSet<u32>,
    /// The names and addresses of the initial members, in node ID order. Empty once bootstrap is complete.
    pub(crate) initial_members: Vec<(String, String)>,
}

impl Identity {
    /// Decodes the contents of the identity file at `path`.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`] if the file is corrupt, [`Error::UnsupportedVersion`].
    pub(crate) fn decode(path: &Path, bytes: &[u8]) -> Result<Self> {
        let refuse = || Error::NotADataDirectory {
            path: path.into(),
            reason: "the node identity file is corrupt; restore it, or empty the directory and join as a new node"
                .into(),
        };
        let text = std::str::from_utf8(bytes).map_err(|_| refuse())?;
        let version = text.lines().next().and_then(|line| line.strip_prefix(FIRST_LINE)).ok_or_else(refuse)?;
        match version.parse::<u32>() {
            Ok(1..=VERSION) => parse(text).ok_or_else(refuse),
            Ok(found) => Err(Error::UnsupportedVersion { path: path.into(), found, supported: VERSION }),
            Err(_) => Err(refuse()),
        }
    }
}

/// Encodes the contents of the identity file.
#[cfg(any(test, feature = "listener"))]
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) fn print(identity: &Identity) -> String {
    let Identity { cluster, node, layout, incarnation, is_recovering, is_retired, remote, initial_members } = identity;
    let Layout { buckets, initial, shards } = layout;
    let mut text =
        format!("{FIRST_LINE}{VERSION}\ncluster {cluster:032x}\nnode {node}\nshards {shards}\nstart {incarnation}\n");
    text += &format!("buckets {buckets}\ninitial {initial}\n");
    if *is_recovering {
        text += "alone\n";
    }
    if *is_retired {
        text += "retired\n";
    }
    for shard in remote {
        text += &format!("remote {shard}\n");
    }
    for (name, address) in initial_members {
        text += &format!("founder {name} {address}\n");
    }
    let crc = crc32fast::hash(text.as_bytes());
    text + &format!("crc32 {crc:08x}\n")
}

fn parse(text: &str) -> Option<Identity> {
    let (body, last) = text.split_at(text.strip_suffix('\n')?.rfind('\n')? + 1);
    if last != format!("crc32 {:08x}\n", crc32fast::hash(body.as_bytes())) {
        return None;
    }
    let mut lines = body.lines().skip(1).peekable();
    let mut next = |name: &str| lines.next()?.strip_prefix(name)?.strip_prefix(' ');
    let cluster = u128::from_str_radix(next("cluster")?, 16).ok()?;
    let (node, shards, incarnation) =
        (next("node")?.parse().ok()?, next("shards")?.parse().ok()?, next("start")?.parse().ok()?);
    let mut number = |name: &str| lines.next_if(|line| line.starts_with(name))?[name.len()..].parse().ok();
    let (buckets, initial) = (number("buckets ").unwrap_or(shards), number("initial ").unwrap_or(shards));
    let layout = Some(Layout { buckets, initial, shards }).filter(|layout| layout.is_valid())?;
    let is_recovering = lines.next_if_eq(&"alone").is_some();
    let is_retired = lines.next_if_eq(&"retired").is_some();
    let remote = std::iter::from_fn(|| lines.next_if(|line| line.starts_with("remote ")));
    let remote = remote.map(|line| line.split_once(' ')?.1.parse().ok()).collect::<Option<_>>()?;
    let founder = |line: &str| {
        let (name, address) = line.strip_prefix("founder ")?.split_once(' ')?;
        Some((name.to_string(), address.to_string()))
    };
    let founders = lines.map(founder).collect::<Option<_>>()?;
    Some(Identity { cluster, node, layout, incarnation, is_recovering, is_retired, remote, initial_members: founders })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_round_trips_and_detects_any_flipped_byte() {
        let founders = vec![("a".to_string(), "10.0.0.1:7400".to_string()), ("b".into(), "b.example:1".into())];
        let identity = Identity {
            cluster: 7 << 90,
            node: 3,
            layout: Layout::plain(6),
            incarnation: 41,
            is_recovering: true,
            is_retired: false,
            remote: [4].into(),
            initial_members: founders,
        };
        let version_2 = "headwater cluster 2\ncluster 000000001c0000000000000000000000\nnode 3\nshards 6\nstart 41\nalone\n\
                         remote 4\nfounder a 10.0.0.1:7400\nfounder b b.example:1\n"; // F-27
        let version_2 = format!("{version_2}crc32 {:08x}\n", crc32fast::hash(version_2.as_bytes()));
        assert_eq!(parse(&version_2), Some(identity.clone()));
        assert_eq!(parse(&print(&identity)), Some(identity.clone()));
        let identity = Identity { layout: Layout::new(4).with_slots(6), ..identity };
        let text = print(&identity);
        assert!(
            text.starts_with("headwater cluster 5\n")
                && text.contains("shards 7\nstart 41\nbuckets 3\ninitial 4\nalone")
        );
        assert_eq!(parse(&text), Some(identity));
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            let changed = String::from_utf8(bytes).expect("ASCII stays ASCII");
            assert_eq!(parse(&changed), None, "byte {at}");
        }
    }
}
