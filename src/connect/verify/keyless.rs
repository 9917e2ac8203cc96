//! Compares a table whose rows cannot be looked up. Rows are grouped by their hash, and each reading scans both tables.

use crate::common::sorted::SortedMap;
use crate::connect::verify::database::{Datum, Result};
use crate::connect::verify::recheck::{Reading, Recheck};
use crate::connect::verify::report::{EXAMPLES_MAX, RowDifference, TableReport, describe};
use crate::connect::verify::rows::Pair;

/// The number of groups. A group agrees in a reading if none of its rows is written meanwhile.
const GROUPS: usize = 1 << 18;
/// The suspect that stands for the number of rows. A row that is updated all the time is in another group at each reading,
/// so only that number shows that it is missing.
const ROW_COUNT: usize = GROUPS;
/// The most distinct rows that are held in the search for examples.
const CANDIDATES_MAX: usize = 20_000;

/// Compares all rows, and records the result in `report`.
pub(super) fn compare(pair: &mut Pair<'_>, recheck: &Recheck<'_>, report: &mut TableReport) -> Result<()> {
    let (mut fewest, mut most) = (u64::MAX, 0);
    let mut read = || -> Result<Vec<Reading>> {
        let mut groups = vec![Reading::default(); GROUPS + 1];
        scan_both(pair, |is_source, hash, _| {
            for (group, hash) in [(group_of(hash), hash), (ROW_COUNT, 0)] {
                let Reading { source, target } = &mut groups[group];
                if is_source { source.add(hash) } else { target.add(hash) }
            }
        })?;
        // Between two readings, the source may have had any number of rows between theirs.
        let count = &mut groups[ROW_COUNT];
        (fewest, most) = (fewest.min(count.source.rows), most.max(count.source.rows));
        if (fewest..=most).contains(&count.target.rows) {
            count.target = count.source;
        }
        Ok(groups)
    };
    let first = read()?;
    report.rows = first[ROW_COUNT].source.rows;
    let suspects = first.into_iter().enumerate().filter(|(_, it)| it.source != it.target).map(|(group, _)| group);
    let mut found = recheck.run(suspects, report, |ids| read().map(|all| ids.iter().map(|id| all[*id]).collect()))?;

    let is_certain = |difference: &RowDifference| *difference != RowDifference::Undecided;
    let count_is_certain = found.iter().any(|(group, difference, _)| *group == ROW_COUNT && is_certain(difference));
    // The groups say more than the number of rows, unless only that is certain.
    if found.iter().any(|(group, difference, _)| *group != ROW_COUNT && (is_certain(difference) || !count_is_certain)) {
        found.retain(|(group, ..)| *group != ROW_COUNT);
    }
    found.iter().for_each(|(_, difference, rows)| report.count(*difference, *rows));
    report.is_complete = true;
    found.retain(|(group, difference, _)| *group != ROW_COUNT && is_certain(difference));
    add_examples(pair, &Vec::from_iter(found.iter().map(|(group, ..)| *group).take(2 * EXAMPLES_MAX)), report)
}

/// Finds the rows in which `groups` differ.
fn add_examples(pair: &mut Pair<'_>, groups: &[usize], report: &mut TableReport) -> Result<()> {
    if groups.is_empty() {
        return Ok(());
    }
    let (shape, mut surplus) = (pair.shape.clone(), SortedMap::new());
    scan_both(pair, |is_source, hash, row| {
        if groups.contains(&group_of(hash)) && surplus.len() < CANDIDATES_MAX {
            surplus.entry(hash).or_insert_with(|| (0_i64, describe(&shape, row))).0 += if is_source { 1 } else { -1 };
        }
    })?;
    if surplus.len() < CANDIDATES_MAX {
        for (count, row) in surplus.into_values().filter(|(count, _)| *count != 0) {
            report.add_example(if count > 0 { RowDifference::Missing } else { RowDifference::Extra }, || row);
        }
    }
    Ok(())
}

fn group_of(hash: u64) -> usize {
    (hash % GROUPS as u64) as usize
}

/// Passes each row of the source and then of the target to `visit`, with whether it is the source's and with its hash.
fn scan_both(pair: &mut Pair<'_>, mut visit: impl FnMut(bool, u64, &[Datum])) -> Result<()> {
    let (hasher, width) = (pair.hasher.clone(), pair.shape.columns.len());
    let mut visit = |is_source, row: &[Datum]| visit(is_source, hasher.hash(row), row);
    let mut is_first = true;
    while pair.read_source(|source, found| source.scan(is_first, found), |_, found| visit(true, &found.row))? {
        is_first = false;
    }
    is_first = true;
    while pair.target.scan(is_first, width, &mut |_, row| {
        visit(false, &row);
        Ok(())
    })? {
        is_first = false;
    }
    Ok(())
}
