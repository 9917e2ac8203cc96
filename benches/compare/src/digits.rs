//! The precision of printed figures.

/// Formats a value with about three significant digits. Results on a shared machine are no more precise than that.
pub(crate) fn three_digits(value: f64) -> String {
    let decimals = if value >= 100.0 {
        0
    } else if value >= 10.0 {
        1
    } else {
        2
    };
    format!("{value:.decimals$}")
}
