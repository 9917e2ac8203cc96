//! Copies the values of sequences.

use std::collections::HashMap;

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::literal;
use crate::connect::postgres::switch::catalog::{LOCKS_MAX, Sequence};

/// A sequence's `last_value` and `is_called`.
type State = (i64, bool);

/// The sequences to copy.
#[derive(Default)]
pub(super) struct Sequences {
    all: Vec<Sequence>,
    /// The state that each sequence of the target was last given.
    copied: HashMap<String, State>,
    /// Whether the target's sequences may have been created again since then.
    may_be_new: bool,
}

impl Sequences {
    pub(super) fn replace(&mut self, all: Vec<Sequence>) {
        (self.all, self.may_be_new) = (all, true);
    }

    /// Gives each sequence of the target the source's value, and returns the problems. A sequence goes back only if it
    /// still has the value that it got last. Otherwise the application may have switched, and used the higher values.
    pub(super) fn copy(
        &mut self,
        source: &mut Connection,
        target: &mut Connection,
    ) -> Result<Vec<String>, PostgresError> {
        let mut problems = Vec::new();
        for chunk in self.all.chunks(LOCKS_MAX) {
            let together = read(source, chunk).ok().filter(|states| states.len() == chunk.len());
            for (index, sequence) in chunk.iter().enumerate() {
                let state = match &together {
                    Some(states) => Ok(states.get(index).copied()),
                    None => read(source, &chunk[index..=index]).map(|mut states| states.pop()),
                };
                let (name, last) = (&sequence.target, self.copied.get(&sequence.target).copied());
                let is_unread = state.is_err();
                let result = state.and_then(|state| {
                    let Some((value, is_called)) = state.filter(|_| self.may_be_new || state != last) else { return Ok(()) };
                    let (sign, (old, was_called)) = (if sequence.is_descending { -1 } else { 1 }, last.unwrap_or((value, is_called)));
                    target.query(&format!(
                        "SELECT setval({}, {value}, {is_called}) FROM {name} WHERE (last_value, is_called) = ({old}, {was_called}) \
                         OR (last_value::numeric * {sign}, is_called) < ({value}::numeric * {sign}, {is_called})",
                        literal(name)
                    ))?;
                    self.copied.insert(name.clone(), (value, is_called));
                    Ok(())
                });
                match result {
                    Ok(()) => {}
                    Err(error @ PostgresError::Client(_)) => return Err(error),
                    Err(error) => {
                        self.copied.remove(name);
                        let source = &sequence.source;
                        let advice = match error.code() {
                            "42501" if is_unread => {
                                format!("; in the source, run GRANT SELECT ON {source} TO the source's role")
                            }
                            _ => String::new(),
                        };
                        problems.push(format!("cannot copy the value of the sequence {source}: {error}{advice}"));
                    }
                }
            }
        }
        self.may_be_new = false;
        Ok(problems)
    }
}

fn read(source: &mut Connection, sequences: &[Sequence]) -> Result<Vec<State>, PostgresError> {
    let queries: Vec<_> =
        sequences.iter().map(|it| format!("SELECT last_value, is_called FROM {}", it.source)).collect();
    let rows = source.query(&queries.join("; "))?.into_iter().map(texts);
    Ok(rows.filter_map(|[value, is_called]| Some((value.parse().ok()?, is_called == "t"))).collect())
}
