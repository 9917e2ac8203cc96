//! Tells the records of a broker from earlier ones that had the same offsets (F-78).
//!
//! A restored backup and a cluster after a forced recovery give their new records offsets that a server has seen before. Each
//! such history has another *origin*. The sink stores its first origin, and adds any other to its IDs and keys.

use crate::broker::backup::target::{NEW_TIMELINE, TIMELINE_MARKER};
use crate::broker::topic::context::{BrokerContext, CLUSTER, IDENTITY};
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;
use crate::platform::sync::plain::Mutex;

/// Held while the marker of a backup is renamed, because several sinks open at once.
static RENAMING: Mutex<()> = Mutex::new(());

/// Returns the broker's origin. That of a node is its cluster. That of a standalone broker is 0 until it is restored.
pub(super) fn origin(context: &BrokerContext) -> Result<u128> {
    let (fs, dir) = (&*context.fs, &*context.dir);
    if !context.role().is_standalone() {
        let path = dir.join(CLUSTER).join(IDENTITY);
        let bytes = fs.read(&path).map_err(|error| Error::io("read", &path, error))?;
        return Ok(Identity::decode(&path, &bytes)?.cluster);
    }
    let _renaming = RENAMING.lock();
    let names = fs.list(dir).map_err(|error| Error::io("list", dir, error))?;
    let number = |name: &String| u128::from_str_radix(name.strip_prefix(TIMELINE_MARKER)?, 16).ok();
    let mut origin = names.iter().filter_map(number).fold(0, |all, one| all ^ one);
    if names.iter().any(|name| name == NEW_TIMELINE) {
        // One backup can be restored many times, so its number is drawn only now.
        let drawn = u128::from(fs.random().max(1));
        let marker = dir.join(format!("{TIMELINE_MARKER}{drawn:x}"));
        fs.rename(&dir.join(NEW_TIMELINE), &marker).map_err(|error| Error::io("create", &marker, error))?;
        origin ^= drawn;
    }
    if origin != 0 {
        fs.sync_dir(dir).map_err(|error| Error::io("sync", dir, error))?;
    }
    Ok(origin)
}
