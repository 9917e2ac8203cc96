//! Interleaved rounds of two measurements, printed as a row of a Markdown table.

use std::fmt::Display;
use std::time::Duration;

/// Returns the number in the environment variable `name`, or `default`.
pub(crate) fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

pub(crate) fn print_header() {
    println!("| Case | Headwater, rows/s | Peer, rows/s | Ratio: median (range) | Target |\n|---|--:|--:|--:|--:|");
}

/// Runs `ours` and `peer` in turn, `ROUNDS` times (default 5). Each moves `rows` rows and returns the time that it took.
pub(crate) fn compare(
    case: &str,
    target: impl Display,
    rows: u64,
    mut ours: impl FnMut() -> Duration,
    mut peer: impl FnMut() -> Duration,
) {
    let rate = |took: Duration| rows as f64 / took.as_secs_f64();
    let rounds: Vec<(f64, f64)> = (0..setting("ROUNDS", 5)).map(|_| (rate(ours()), rate(peer()))).collect();
    let spread = |of: fn(&(f64, f64)) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(of).collect();
        values.sort_by(f64::total_cmp);
        (values[values.len() / 2], values[0], values[values.len() - 1])
    };
    let ((ours, ..), (peer, ..)) = (spread(|round| round.0), spread(|round| round.1));
    let (ratio, low, high) = spread(|round| round.0 / round.1);
    println!("| {case} | {ours:.0} | {peer:.0} | {ratio:.2} ({low:.2}–{high:.2}) | {target} |");
}
