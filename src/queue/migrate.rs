//! Converts the queue state of earlier releases, so that an open queue knows only one form (F-74, F-81).
//!
//! A migration runs when a queue opens. If it fails there, as on a full disk, the queue still works on its jobs, and the first
//! call that needs the new form runs it again. Each append leaves a valid state, so a crash loses only progress. Users' records
//! are never rewritten. The previous release reads everything that is written here.

use std::sync::Arc;

use crate::broker::partition::Partition;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::Result;
use crate::common::types::Offset;
use crate::queue::partition::dead_letter::{DeadLetters, end_of, entry_of};
use crate::queue::partition::loader::Loader;
use crate::queue::partition::state::QueuePartition;
use crate::queue::store::dead_jobs::LetterPlace;
use crate::queue::store::job_ids::Claim;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::ParkedJob;
use crate::queue::store::state_record::{StateUpdate, UPDATES_PER_RECORD};
use crate::queue::store::state_store::Table;
use crate::queue::store::stored_state::RowId;

/// The number of letters whose entries fit into one record of the changelog, together with the progress.
const LETTERS_AT_ONCE: usize = UPDATES_PER_RECORD - 1;

/// Gives an entry to each dead job that has only its letter, as those of releases up to 0.1.3 have. That reads each partition of
/// the dead-letter topic once in a queue's life. Call it before a letter is written or looked for.
///
/// # Errors
/// Any error from reading the topic or appending to the queue's state.
pub(super) fn letters(table: &Table, context: &BrokerContext, dead: &DeadLetters) -> Result<()> {
    let Some(topic) = dead.existing()? else { return Ok(()) };
    for number in 0..topic.partition_count() {
        let row = dead.row_of(LetterPlace { topic: topic.id(), partition: number, offset: 0 });
        if !table.read(|state| state.at(row).untracked().is_empty()) {
            let partition = topic.partition(number)?;
            // A replica that is behind would leave letters out.
            context.knowledge.catch_up([partition.shard()])?;
            letters_of_partition(table, dead, partition, row)?;
        }
    }
    Ok(())
}

fn letters_of_partition(table: &Table, dead: &DeadLetters, partition: &Arc<Partition>, row: RowId) -> Result<()> {
    let untracked = table.read(|state| state.at(row).untracked());
    let end = untracked.end.min(end_of(partition)?.offset);
    let add_entries = |letters: &[JobRecord], next: Offset| {
        // Another thread may have migrated these letters meanwhile, and ended their deaths.
        table.update(row, |state| {
            let row = state.at(row);
            let new =
                letters.iter().filter(|letter| row.is_untracked(letter.offset()) && !row.dead.has(letter.offset()));
            let entries = new.map(|letter| StateUpdate::Dead(entry_of(&letter.view())));
            entries.chain([StateUpdate::Untracked(next..end)]).collect()
        })
    };
    let offsets = untracked.start..end;
    dead.read(partition, &[offsets], LETTERS_AT_ONCE, &mut |letters, next| {
        add_entries(&letters, next).map(|_| LETTERS_AT_ONCE)
    })?;
    add_entries(&[], end).map(drop)
}

/// Stores the offsets of the unfinished jobs whose IDs release 0.1.2 has stored without them. That reads each of their records.
/// Call it before a job is looked up by its ID.
///
/// # Errors
/// Any error from reading the records or appending to the queue's state.
pub(super) fn job_ids(partition: &QueuePartition) -> Result<()> {
    if !partition.read_row(|row| row.has_ids_without_offsets) {
        return Ok(());
    }
    let jobs = partition.jobs.lock();
    let (first, scanned) = (jobs.state.first_unfinished(), jobs.scanned);
    drop(jobs);
    let mut claims = Vec::new();
    partition.read_log(first, scanned, |record| claims.extend(partition.claim_of(&record)))?;
    let start = partition.log().start();
    let mut loader = Loader::new(partition.topic().context(), partition.source());
    let is_earlier = |job: &ParkedJob| job.offset < first.max(start);
    for offset in
        partition.read_row(|row| Vec::from_iter(row.parked.iter().take_while(is_earlier).map(|job| job.offset)))
    {
        let record = partition.wait_for_parked(&mut loader, offset)?;
        claims.extend(record.and_then(|record| partition.claim_of(&record)));
    }
    for claims in claims.chunks(UPDATES_PER_RECORD) {
        partition.table.update(partition.row, |state| {
            let is_old = |claim: &&Claim| {
                let mut stored = state.ids(partition.row).with_hash(claim.id.hash);
                claim.offset.is_some_and(|offset| state.at(partition.row).is_unfinished(offset))
                    && stored.any(|(_, old)| old.offset.is_none() && old.id.sent == claim.id.sent)
            };
            claims.iter().filter(is_old).copied().map(StateUpdate::Named).collect()
        })?;
    }
    partition.table.note_ids_located(partition.row);
    Ok(())
}
