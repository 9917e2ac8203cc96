//! Compares a table that has a key, range by range.

use std::collections::HashSet;

use crate::connect::verify::database::{Datum, Result};
use crate::connect::verify::recheck::{Checksum, Reading, Recheck};
use crate::connect::verify::report::{RowDifference, TableReport, describe};
use crate::connect::verify::rows::{Expected, Pair};

/// The number of suspect keys, and their size, at which the scan pauses to recheck them.
const SUSPECTS_MAX: usize = 20_000;
const SUSPECT_BYTES_MAX: usize = 4 << 20;
/// The numbers of different and of undecided rows after which the rest of a table is not compared. Each batch of suspects
/// has to wait for the pipelines.
const DIFFERENT_ROWS_MAX: u64 = 100_000;
const UNDECIDED_ROWS_MAX: u64 = 1000;

/// The key of a row, in the forms with which each side finds it.
struct Key {
    source: Vec<Datum>,
    target: Vec<Datum>,
}

/// Compares all rows, unless too many differ, and records the result in `report`.
pub(super) fn compare(pair: &mut Pair<'_>, recheck: &Recheck<'_>, report: &mut TableReport) -> Result<()> {
    let mut comparison = Comparison { pair, recheck, report, suspects: Vec::new(), suspect_bytes: 0 };
    for step in [Comparison::check_source_range, Comparison::check_target_keys] {
        let (mut is_first, mut has_more) = (true, true);
        while has_more {
            has_more = step(&mut comparison, std::mem::take(&mut is_first))?;
            if comparison.suspects.len() >= SUSPECTS_MAX || comparison.suspect_bytes >= SUSPECT_BYTES_MAX {
                comparison.recheck_suspects()?;
                let report = &comparison.report;
                if report.different_rows() >= DIFFERENT_ROWS_MAX || report.undecided >= UNDECIDED_ROWS_MAX {
                    return Ok(());
                }
            }
        }
    }
    comparison.recheck_suspects()?;
    comparison.report.is_complete = true;
    Ok(())
}

struct Comparison<'a, 'b> {
    pair: &'a mut Pair<'b>,
    recheck: &'a Recheck<'a>,
    report: &'a mut TableReport,
    suspects: Vec<Key>,
    suspect_bytes: usize,
}

impl Comparison<'_, '_> {
    /// Compares the next key range of the source with the target's rows for its keys. Returns whether more may follow.
    fn check_source_range(&mut self, is_first: bool) -> Result<bool> {
        let (hasher, key_len) = (self.pair.hasher.clone(), self.pair.shape.key_len);
        let (mut keys, mut checksums) = (Vec::new(), Vec::new());
        let has_more = self.pair.read_source(
            |source, visit| source.scan(is_first, visit),
            |_, Expected { source_key, row }| {
                let mut checksum = Checksum::default();
                checksum.add(hasher.hash(&row));
                checksums.push(checksum);
                keys.push(Key { source: source_key, target: row[..key_len].to_vec() });
            },
        )?;
        self.report.rows += keys.len() as u64;
        let found = read_target(self.pair, &Vec::from_iter(&keys))?;
        for (key, _) in keys.into_iter().zip(checksums.iter().zip(found)).filter(|(_, (own, found))| *own != found) {
            self.suspect(key, RowDifference::Missing);
        }
        Ok(has_more)
    }

    /// Looks up the next keys of the target in the source. Returns whether more may follow.
    fn check_target_keys(&mut self, is_first: bool) -> Result<bool> {
        let mut keys = Vec::new();
        let has_more = self.pair.target.scan(is_first, self.pair.shape.key_len, &mut |_, key| {
            keys.push(Key { source: key.clone(), target: key });
            Ok(())
        })?;
        let found = read_source(self.pair, &Vec::from_iter(&keys))?;
        for (key, _) in keys.into_iter().zip(found).filter(|(_, found)| found.rows == 0) {
            self.suspect(key, RowDifference::Extra);
        }
        Ok(has_more)
    }

    /// Keeps a key for a recheck. One with a NULL identifies no row, so it counts as `if_null` at once.
    fn suspect(&mut self, key: Key, if_null: RowDifference) {
        if key.target.contains(&Datum::Null) {
            self.report.count(if_null, 1);
            return self.report.add_example(if_null, || describe(&self.pair.shape, &key.target));
        }
        for datum in key.source.iter().chain(&key.target) {
            let held = if let Datum::Text(bytes) | Datum::Blob(bytes) = datum { bytes.len() } else { 0 };
            self.suspect_bytes += size_of::<Datum>() + held;
        }
        self.suspects.push(key);
    }

    fn recheck_suspects(&mut self) -> Result<()> {
        let Self { pair, recheck, report, .. } = self;
        let suspects = std::mem::take(&mut self.suspects);
        self.suspect_bytes = 0;
        let mut seen = HashSet::new();
        let distinct = (0..suspects.len()).filter(|id| seen.insert(&suspects[*id].target));
        let found = recheck.run(distinct, report, |ids| {
            let keys: Vec<_> = ids.iter().map(|id| &suspects[*id]).collect();
            let sides = read_source(pair, &keys)?.into_iter().zip(read_target(pair, &keys)?);
            Ok(sides.map(|(source, target)| Reading { source, target }).collect())
        })?;
        for (id, difference, rows) in found {
            report.count(difference, rows);
            report.add_example(difference, || describe(&pair.shape, &suspects[id].source));
        }
        Ok(())
    }
}

/// Returns the checksum of the source's rows for each key.
fn read_source(pair: &mut Pair<'_>, keys: &[&Key]) -> Result<Vec<Checksum>> {
    let (hasher, mut checksums) = (pair.hasher.clone(), vec![Checksum::default(); keys.len()]);
    pair.read_source(
        |source, visit| source.look_up(&Vec::from_iter(keys.iter().map(|key| &key.source[..])), visit),
        |index, Expected { row, .. }| {
            if row.starts_with(&keys[index].target) {
                checksums[index].add(hasher.hash(&row));
            }
        },
    )?;
    Ok(checksums)
}

/// Returns the checksum of the target's rows for each key.
fn read_target(pair: &mut Pair<'_>, keys: &[&Key]) -> Result<Vec<Checksum>> {
    let (Pair { target, hasher, .. }, mut checksums) = (pair, vec![Checksum::default(); keys.len()]);
    target.look_up(&Vec::from_iter(keys.iter().map(|key| &key.target[..])), &mut |index, row| {
        if row.starts_with(&keys[index].target) {
            checksums[index].add(hasher.hash(&row));
        }
        Ok(())
    })?;
    Ok(checksums)
}
