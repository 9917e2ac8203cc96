//! Formats the results as Markdown tables.

use std::fmt::Write;
use std::path::Path;

use crate::digits::three_digits;
use crate::figures::Spread;
use crate::machine;
use crate::plan::Table;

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
