//! Disk space that a node sets aside for starting on a full disk.
//!
//! A node cannot serve what it has before it has written its identity file and taken part in an election. So it keeps
//! the file `cluster/reserve`, which has blocks and no content, and deletes it at a start that finds no space (F-27).

use std::io;

use crate::broker::topic::context::{BrokerContext, CLUSTER};

const NAME: &str = "reserve";
const BYTES: u64 = 256 << 10;

/// Releases the reserve if the disk is full, and creates it if there is room. Called at each start.
///
/// A failure is ignored: the writes that need the space report a full disk themselves.
pub(crate) fn adjust(home: &BrokerContext) {
    let (fs, dir) = (&*home.fs, home.dir.join(CLUSTER));
    let path = dir.join(NAME);
    let adjust = || -> io::Result<()> {
        let free = fs.free_space(&dir)?;
        if free < BYTES {
            fs.remove(&path)?;
            // ext4 reuses freed blocks only after a journal commit.
            fs.sync_dir(&dir)?;
        } else if free >= home.min_free.saturating_add(2 * BYTES) {
            let file = fs.open(&path).or_else(|_| fs.create(&path))?;
            file.allocate(0..BYTES)?;
            file.sync_data()?;
        }
        Ok(())
    };
    let _ = adjust();
}
