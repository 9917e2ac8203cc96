//! Disk space that a node sets aside for starting on a full disk.
//!
//! A node must write its identity file and take part in an election before it can serve its records, and both need disk
//! space. The node therefore keeps the preallocated file `cluster/reserve`, and deletes that file if the disk is full
//! at startup (F-27).

use std::io;

use crate::broker::topic::context::{BrokerContext, CLUSTER};

const NAME: &str = "reserve";
const BYTES: u64 = 256 << 10;

/// Deletes the preallocated file `cluster/reserve` if the disk is full, so that the node can start. Creates the file if
/// there is enough free space. Called at each start.
///
/// A failure is ignored: the writes that need the space report a full disk themselves.
pub(crate) fn adjust(context: &BrokerContext) {
    let (fs, dir) = (&*context.fs, context.dir.join(CLUSTER));
    let path = dir.join(NAME);
    let adjust = || -> io::Result<()> {
        let free = fs.free_space(&dir)?;
        if free < BYTES {
            fs.remove(&path)?;
            // ext4 reuses freed blocks only after a journal commit.
            fs.sync_dir(&dir)?;
        } else if free >= context.min_free.saturating_add(2 * BYTES) {
            let file = fs.open(&path).or_else(|_| fs.create(&path))?;
            file.allocate(0..BYTES)?;
            file.sync_data()?;
        }
        Ok(())
    };
    let _ = adjust();
}
