//! A table and its copy, with the rows of both in the target's canonical form.

use std::hash::{BuildHasher, RandomState};

use crate::connect::verify::database::{
    Datum, Result, Shape, SourceRow, SourceTable, TargetTable, Visit, parse_values,
};

/// The size of the source rows that are converted together. A target may need a round trip for each conversion.
const CONVERSION_BYTES: usize = 256 << 10;

/// A source table and its copy.
pub(super) struct Pair<'a> {
    pub(super) source: &'a mut dyn SourceTable,
    pub(super) target: &'a mut dyn TargetTable,
    pub(super) shape: Shape,
    pub(super) hasher: RowHasher,
}

/// The hash function for rows. Its key is random, so no two rows collide in every comparison.
#[derive(Clone, Default)]
pub(super) struct RowHasher(RandomState);

impl RowHasher {
    pub(super) fn hash(&self, row: &[Datum]) -> u64 {
        self.0.hash_one(row)
    }
}

/// A source row as the sink would store it.
pub(super) struct Expected {
    /// The key as the source has it.
    pub(super) source_key: Vec<Datum>,
    pub(super) row: Vec<Datum>,
}

impl Pair<'_> {
    /// Passes the source rows that `read` finds to `visit`, converted for the target.
    pub(super) fn read_source<T>(
        &mut self,
        read: impl FnOnce(&mut dyn SourceTable, Visit<'_, SourceRow>) -> Result<T>,
        mut visit: impl FnMut(usize, Expected),
    ) -> Result<T> {
        let Self { source, target, .. } = self;
        let mut convert = |batch: &mut Vec<(usize, SourceRow)>| -> Result<()> {
            let values: Vec<_> = batch.iter().map(|(_, row)| parse_values(&row.json)).collect::<Result<_>>()?;
            let rows = target.expect(&values)?;
            for ((index, SourceRow { key, .. }), row) in batch.drain(..).zip(rows) {
                visit(index, Expected { source_key: key, row });
            }
            Ok(())
        };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let outcome = read(*source, &mut |index, row| {
            bytes += row.json.len();
            batch.push((index, row));
            if bytes >= CONVERSION_BYTES {
                bytes = 0;
                convert(&mut batch)?;
            }
            Ok(())
        })?;
        convert(&mut batch).map(|()| outcome)
    }
}
