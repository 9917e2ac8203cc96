//! Finds the waiting jobs that a new queue will miss, because other queues have moved them out of the topic.

use std::time::Duration;

use crate::broker::state_store::changelog::Changelog;
use crate::broker::topic::handle::Topic;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{JOB_STORE_TOPIC, QUEUE_TOPIC};
use crate::queue::open_queue::OpenQueue;
use crate::queue::store::stored_state::StoredState;

impl OpenQueue {
    /// Raises an alert for each other queue that has unfinished jobs of `topic` whose records retention has deleted. Call
    /// this when the queue first reads the topic, for example after a release has renamed it.
    pub(super) fn report_missed_jobs(&self, topic: &Topic) {
        let name = topic.name();
        match self.jobs_of_others(topic) {
            Ok(queues) => queues.into_iter().for_each(|(other, count)| {
                self.report_problem(format!(
                    "it will not get {count} waiting jobs of {name}, which only the queue {other:?} still has; keep a worker \
                     of that queue until they have run"
                ));
            }),
            Err(error) => self.report_problem(format!("it may miss waiting jobs of {name} that other queues have: {error}")),
        }
    }

    fn jobs_of_others(&self, topic: &Topic) -> Result<SortedMap<String, u64>> {
        let starts = (0..topic.partition_count()).map(|partition| Ok(topic.partition(partition)?.log().start()));
        let starts = starts.collect::<Result<Vec<_>>>()?;
        let mut counts = SortedMap::<String, u64>::new();
        let mut count = |state: &StoredState| {
            let rows = state.rows_from("").map(|(_, row)| row);
            for row in rows.filter(|row| row.key.topic == topic.id() && row.key.queue != self.membership.group()) {
                let deleted =
                    starts.get(row.key.partition as usize).map_or(0, |start| row.parked.count_in(&(0..*start)));
                if deleted > 0 {
                    *counts.entry(row.key.queue.clone()).or_default() += deleted;
                }
            }
        };
        if self.context.role().is_standalone() {
            self.table.read(count);
        } else if starts.iter().any(|start| *start > 0) {
            // Only a queue with a job store can have such jobs.
            for store in self.registry.names() {
                let Some(suffix) = store.as_str().strip_prefix(JOB_STORE_TOPIC) else { continue };
                let changelog = format!("{QUEUE_TOPIC}{suffix}");
                let mut state = StoredState::default();
                if Changelog::exists(&self.registry, &changelog) {
                    Changelog::follow(&self.registry, &changelog, Duration::ZERO, |key, value| {
                        state.apply(key, value).map(drop)
                    })?;
                    count(&state);
                }
            }
        }
        Ok(counts)
    }
}
