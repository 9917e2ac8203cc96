//! Parsing of sizes (`10M`) and durations (`15m`).

use std::time::Duration;

/// Parses a whole number with an optional suffix K, M or G (powers of 1024, in either case).
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let (number, unit) = match text.strip_suffix(|last: char| last.is_ascii_alphabetic()) {
        Some(number) => (number, text[number.len()..].to_ascii_uppercase()),
        None => (text, String::new()),
    };
    let shift = match &*unit {
        "" => 0,
        "K" => 10,
        "M" => 20,
        "G" => 30,
        _ => return Err(format!("unknown size suffix in {text:?}; use K, M or G, such as 64M")),
    };
    let number: u64 =
        number.parse().map_err(|_| format!("{text:?} is not a valid size; use a whole number such as 4096 or 64M"))?;
    number.checked_mul(1 << shift).ok_or_else(|| format!("{text} is too large for a 64-bit number"))
}

/// Parses a duration such as `90s`, `15m`, `1h`, `7d` or `2w`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let refuse = || format!("{text:?} is not a valid duration; use a value such as 90s, 15m, 1h, 7d or 2w");
    let (number, unit) = text.len().checked_sub(1).and_then(|at| text.split_at_checked(at)).ok_or_else(refuse)?;
    let seconds = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        "w" => 604_800,
        _ => return Err(refuse()),
    };
    let seconds = number.parse::<u64>().ok().and_then(|number| number.checked_mul(seconds));
    seconds.map(Duration::from_secs).ok_or_else(refuse)
}
