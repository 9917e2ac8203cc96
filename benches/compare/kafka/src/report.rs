//! Formats the results as Markdown tables.

use std::fmt::Write;
use std::path::Path;

use crate::machine;
use crate::plan::Table;

/// The median, minimum and maximum of one measurement over all rounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    min: f64,
    max: f64,
}

impl Spread {
    pub(crate) fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        Some(Self { median: *values.get(values.len() / 2)?, min: *values.first()?, max: *values.last()? })
    }
}

/// The unit of a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    BytesPerSecond,
    PerSecond,
    Seconds,
    Bytes,
}

impl Unit {
    /// Returns the factor by which `own` is better than `peer`. Above 1, `own` is better.
    fn ratio(self, own: f64, peer: f64) -> f64 {
        match self {
            Unit::BytesPerSecond | Unit::PerSecond => own / peer,
            Unit::Seconds | Unit::Bytes => peer / own,
        }
    }

    fn show(self, value: f64) -> String {
        let scales: &[(f64, &str)] = match self {
            Unit::BytesPerSecond => &[(1e9, " GB/s"), (1e6, " MB/s"), (0.0, " kB/s")],
            Unit::PerSecond => &[(1e6, " M"), (1e3, " k"), (0.0, "")],
            Unit::Seconds => &[(1.0, " s"), (1e-3, " ms"), (0.0, " µs")],
            Unit::Bytes => &[(1e9, " GB"), (1e6, " MB"), (0.0, " kB")],
        };
        let smallest = match self {
            Unit::BytesPerSecond | Unit::Bytes => 1e3,
            Unit::PerSecond => 1.0,
            Unit::Seconds => 1e-6,
        };
        let (scale, name) = scales.iter().find(|(scale, _)| value >= *scale).copied().unwrap_or((0.0, ""));
        format!("{}{name}", three_digits(value / if scale == 0.0 { smallest } else { scale }))
    }
}

/// Formats a value with about three significant digits. Results on a shared machine are no more precise than that.
fn three_digits(value: f64) -> String {
    let decimals = if value >= 100.0 {
        0
    } else if value >= 10.0 {
        1
    } else {
        2
    };
    format!("{value:.decimals$}")
}

/// Returns the report header: command, date, machine, file system and librdkafka version.
pub(crate) fn head(command: &str, dir: &Path) -> String {
    let librdkafka = rdkafka::util::get_rdkafka_version().1;
    format!(
        "# Headwater's Kafka listener and its peers\n\n\
         - command: `{command}`\n- date: {}\n- machine: {}\n- file system: {}\n- librdkafka: {librdkafka}\n\n\
         Each result is the median of the rounds, with the minimum and maximum. Bytes are value bytes. × compares \
         Headwater with the row, using the same client and batch size (16 KiB batches for JetStream): above 1, \
         Headwater is better.\n",
        machine::date(),
        machine::summary(),
        machine::file_system(dir)
    )
}

/// Formats one table, followed by the errors of its failed rows.
pub(crate) fn table(table: &Table, outcomes: &[Result<Vec<Spread>, String>]) -> String {
    let mut text = format!("\n## {}\n\n| server | client |", table.title);
    for (column, _) in &table.columns {
        let _ = write!(text, " {column} | × |");
    }
    text.push_str("\n|---|---|");
    text.push_str(&"--:|--:|".repeat(table.columns.len()));
    text.push('\n');
    let mut remarks = String::new();
    for (row, outcome) in table.rows.iter().zip(outcomes) {
        let _ = write!(text, "| {} | {} |", row.server.name(), row.client);
        let own = row.versus.and_then(|versus| outcomes.get(versus)?.as_ref().ok());
        match outcome {
            Err(error) => {
                text.push_str(&" failed | – |".repeat(table.columns.len()));
                let _ = writeln!(remarks, "- {}, {}: {error}", row.server.name(), row.client);
            }
            Ok(spreads) => {
                for (index, (spread, (_, unit))) in spreads.iter().zip(&table.columns).enumerate() {
                    let ratio = own
                        .and_then(|own| own.get(index))
                        .map_or("–".into(), |own| three_digits(unit.ratio(own.median, spread.median)));
                    let [median, min, max] = [spread.median, spread.min, spread.max].map(|value| unit.show(value));
                    let _ = write!(text, " **{median}** ({min}–{max}) | {ratio} |");
                }
            }
        }
        text.push('\n');
    }
    if !remarks.is_empty() {
        let _ = write!(text, "\n{remarks}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{Spread, Unit};

    #[test]
    fn figures_have_three_digits_and_a_unit() {
        assert_eq!(Unit::BytesPerSecond.show(512_300_000.0), "512 MB/s");
        assert_eq!(Unit::Seconds.show(0.000_021_4), "21.4 µs");
        assert_eq!(Unit::PerSecond.show(950.0), "950");
        assert_eq!(Unit::Bytes.show(12_000.0), "12.0 kB");
    }

    #[test]
    fn ratio_above_one_means_better_for_every_unit() {
        assert_eq!(Unit::BytesPerSecond.ratio(8.0, 2.0), 4.0);
        assert_eq!(Unit::Seconds.ratio(2.0, 8.0), 4.0);
    }

    #[test]
    fn spread_of_no_values_is_none() {
        assert!(Spread::of(Vec::new()).is_none());
    }
}
