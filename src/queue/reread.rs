//! Ends the deaths of the jobs that a queue reads again after a reset, so that no job is both ready and dead.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::common::error::Result;
use crate::queue::job_options::JobHeaders;
use crate::queue::migrate;
use crate::queue::open_queue::OpenQueue;
use crate::queue::partition::dead_letter::{DeadLetters, Letters, job_of, origin, removing};
use crate::queue::partition::loader::Loader;
use crate::queue::partition::state::QueuePartition;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::{ParkedJob, RetryDelay};
use crate::queue::store::state_record::StateUpdate;

/// The number of letters that are read at once.
const LETTERS_AT_ONCE: usize = 1024;

/// Returns whether the queue may be about to read jobs that it has finished. Every reset forgets the partition's outcomes.
fn may_read_again(partition: &QueuePartition) -> bool {
    let log = partition.log();
    partition.read_row(|row| row.endings.is_empty() && row.saved.base().max(log.start()) < log.known_end())
}

/// Parks the job of `record` if it has an ID. It could otherwise be dropped as a duplicate, and would neither run nor be dead.
fn keep_if_unique(partition: &QueuePartition, record: &JobRecord) -> Result<()> {
    let view = record.view();
    let Some(options) = JobHeaders::parse(&view).ok().filter(|options| options.id.is_some()) else { return Ok(()) };
    let (mut jobs, now) = partition.lock_and_tick();
    if partition.read_row(|row| row.parked.get(record.offset()).is_none()) {
        let due = options.due.unwrap_or(record.timestamp()).min(partition.clock.now());
        let job = ParkedJob::new(record.offset(), options.priority, RetryDelay::new(due, Duration::ZERO));
        partition.table.append(partition.row, &[StateUpdate::Parked(job)])?;
        jobs.parking.add(&job, true, Duration::ZERO, now);
    }
    Ok(())
}

impl OpenQueue {
    /// Ends the dead jobs that are unfinished in `partitions`, which have just been opened. If that fails, it raises an alert.
    pub(super) fn end_deaths_of_unfinished(&self, partitions: &[Arc<QueuePartition>]) {
        let partitions = Vec::from_iter(
            partitions.iter().map(|partition| &**partition).filter(|partition| may_read_again(partition)),
        );
        let Some(first) = partitions.first() else { return };
        let topics = self.table.read(|state| state.topics_with_letters(self.membership.group()));
        for name in topics.into_iter().filter_map(|id| self.context.meta.name_of(id)) {
            // Reading the letters needs no permission, because nobody gets to see them.
            let anyone = Caller::from_anywhere(Principal::anonymous(), Arc::clone(&self.context.guard));
            let topic = self.dead_letters(name, std::slice::from_ref(first.topic()), anyone);
            if let Err(error) = self.end_deaths_in(&topic, &partitions) {
                let name = topic.name();
                self.report_problem(format!(
                    "jobs that run again after a reset may still count as dead; cannot read {name}: {error}"
                ));
            }
        }
    }

    fn end_deaths_in(&self, topic: &DeadLetters, partitions: &[&QueuePartition]) -> Result<()> {
        migrate::letters(&self.table, &self.context, topic)?;
        topic.scan(LETTERS_AT_ONCE, |Letters { row, records }| {
            let mut ended = Vec::new();
            for letter in records {
                let Some((topic, partition, offset)) = origin(&letter.view()) else { continue };
                let is_its_partition = |queue_partition: &&&QueuePartition| {
                    let name = queue_partition.name();
                    (name.topic.as_str(), name.partition) == (topic, partition)
                };
                let Some(queue_partition) = partitions.iter().find(is_its_partition) else { continue };
                let id = (row, letter.offset());
                let mut loader = Loader::new(&self.context, queue_partition.source());
                let record = job_of(&letter)?.0;
                if offset >= queue_partition.jobs.lock().state.next()
                    && queue_partition.read_row(|row| row.is_unfinished(offset))
                    && queue_partition.is_own_job(&mut loader, id, &record)? == Some(true)
                {
                    keep_if_unique(queue_partition, &record)?;
                    ended.push(id);
                }
            }
            self.table.update_rows(|state| removing(state, &ended)).map(|_| LETTERS_AT_ONCE)
        })
    }
}
