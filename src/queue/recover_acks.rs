//! Stores the acks that a killed process has left in its [ack files](crate::queue::store::ack_file).

use std::ops::Range;

use crate::broker::Broker;
use crate::broker::topic::data_dir::{ACKS_PREFIX, list};
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::queue::builder::table_if_any;
use crate::queue::store::ack_file;
use crate::queue::store::endings::{Ending, JobOutcome};
use crate::queue::store::state_record::{Key, StateUpdate};

impl Broker {
    /// Stores the acks of all ack files, and removes those. A standalone broker calls this before any producer can append (ACKFILE-2).
    ///
    /// # Errors
    /// [`Error::Io`] if a file cannot be removed.
    pub(crate) fn recover_acks(&self) -> Result<()> {
        let context = self.registry().context();
        let (fs, dir) = (&context.fs, &context.dir);
        let mut names = list(&**fs, dir)?.unwrap_or_default();
        names.retain(|name| name.starts_with(ACKS_PREFIX));
        for path in names.iter().map(|name| dir.join(name)) {
            if let Some((key, acked)) = fs.read(&path).ok().and_then(|bytes| ack_file::decode(&bytes))
                && let Err(error) = self.store_acks(&key, acked)
            {
                let problem = format!("its latest acks cannot be stored, so their values are delivered again: {error}");
                context.alerts.raise(crate::alert::Alert::QueueProblem { queue: key.queue, problem });
            }
            fs.remove(&path).map_err(|error| Error::io("remove", &path, error))?;
        }
        if names.is_empty() { Ok(()) } else { fs.sync_dir(dir).map_err(|error| Error::io("fsync", dir, error)) }
    }

    fn store_acks(&self, key: &Key, acked: Vec<Range<Offset>>) -> Result<()> {
        let context = self.registry().context();
        if acked.is_empty() || context.meta.name_of(key.topic).is_none() {
            return Ok(());
        }
        let Some(table) = table_if_any(self, &key.queue)? else { return Ok(()) };
        let partition = self.registry().partition((key.topic, key.partition))?;
        let end = partition.log().end();
        partition.log().sync_to(end)?;
        let end = if seeded_bug!("queue_recovers_acks_of_lost_records") { Offset::MAX } else { end };
        let ending = Ending::new(JobOutcome::Succeeded, context.clock.now());
        let kept = acked.into_iter().map(|range| range.start..range.end.min(end)).filter(|range| !range.is_empty());
        let _pin = table.pin(&key.queue);
        table.append(table.row(key), &Vec::from_iter(kept.map(|range| StateUpdate::Ended(range, ending)))).map(drop)
    }
}
