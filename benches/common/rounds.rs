//! Comparisons in interleaved rounds: the command line, the order of the two sides, and medians with their ranges.

use std::fs::File;
use std::time::Duration;

use tempfile::TempDir;

/// The command line: `[ROW]... [--OPTION NUMBER]...`.
pub(crate) struct Options {
    rows: Vec<String>,
    numbers: Vec<(String, f64)>,
    /// Whether `--bench` was given, as it is by `cargo bench`. Without it, the defaults make a short smoke test.
    is_bench: bool,
}

impl Options {
    /// Parses the command line of a benchmark that has these `rows` and, besides `--rounds`, these `options`.
    pub(crate) fn parse(rows: &[&str], options: &[&str]) -> Self {
        let mut parsed = Self { rows: Vec::new(), numbers: Vec::new(), is_bench: false };
        let mut words = std::env::args().skip(1);
        while let Some(word) = words.next() {
            if word == "--bench" {
                parsed.is_bench = true;
            } else if word == "--rounds" || options.contains(&word.as_str()) {
                let number = words.next().and_then(|number| number.parse().ok()).filter(|number| *number > 0.0);
                let number = number.unwrap_or_else(|| panic!("{word} needs a positive number"));
                parsed.numbers.push((word, number));
            } else {
                assert!(
                    rows.contains(&word.as_str()),
                    "unknown argument {word}; pass {rows:?}, {options:?} or --rounds"
                );
                parsed.rows.push(word);
            }
        }
        parsed
    }

    /// Returns whether a row was selected. All rows are if none was named.
    pub(crate) fn wants(&self, row: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|wanted| wanted == row)
    }

    /// Returns the value of an option, or its default for a benchmark or for a smoke test.
    pub(crate) fn number(&self, option: &str, default: f64, smoke_test: f64) -> f64 {
        let given = self.numbers.iter().rfind(|(name, _)| name == option);
        given.map_or(if self.is_bench { default } else { smoke_test }, |(_, number)| *number)
    }

    /// Measures both sides in each round, and returns the pairs. The sides take turns to go first.
    pub(crate) fn interleave<T>(&self, mut one: impl FnMut() -> T, mut other: impl FnMut() -> T) -> Vec<(T, T)> {
        let round = |number: usize| {
            if number.is_multiple_of(2) {
                (one(), other())
            } else {
                let first = other();
                (one(), first)
            }
        };
        (0..self.rounds()).map(round).collect()
    }

    pub(crate) fn rounds(&self) -> usize {
        self.number("--rounds", 7.0, 1.0).ceil() as usize
    }
}

/// Prints the median and the range of one figure per round.
pub(crate) fn print_figure(name: &str, decimals: usize, figures: impl IntoIterator<Item = f64>) {
    println!("  {name:<52} {}", spread(decimals, figures));
}

/// Formats the median and the range of one figure per round.
pub(crate) fn spread(decimals: usize, figures: impl IntoIterator<Item = f64>) -> String {
    let mut figures: Vec<f64> = figures.into_iter().collect();
    figures.sort_by(f64::total_cmp);
    let (Some(low), Some(high)) = (figures.first(), figures.last()) else { return "not measured".into() };
    let median = f64::midpoint(figures[(figures.len() - 1) / 2], figures[figures.len() / 2]);
    format!("{median:.decimals$} ({low:.decimals$}–{high:.decimals$})")
}

pub(crate) fn per_second(count: u64, time: Duration) -> f64 {
    count as f64 / time.as_secs_f64()
}

/// Deletes a directory and commits the deletion, so that freeing its blocks does not slow down the next round.
pub(crate) fn remove(dir: TempDir) {
    let parent = dir.path().parent().expect("a scratch directory has a parent").to_path_buf();
    dir.close().expect("cannot delete the scratch directory");
    // Not every platform can fsync a directory.
    let _ = File::open(parent).and_then(|parent| parent.sync_all());
}
