//! Amounts as people say them: `10M` bytes, `15m`.

use std::time::Duration;

/// Reads a number, also with K, M or G behind it, which are powers of 1024.
pub(crate) fn amount(text: &str) -> Result<u64, String> {
    let (number, unit) = match text.strip_suffix(|last: char| last.is_ascii_alphabetic()) {
        Some(number) => (number, text[number.len()..].to_ascii_uppercase()),
        None => (text, String::new()),
    };
    let shift = match &*unit {
        "" => 0,
        "K" => 10,
        "M" => 20,
        "G" => 30,
        _ => return Err(format!("{unit:?} is none of K, M and G")),
    };
    let number: u64 = number.parse().map_err(|_| format!("{text:?} is no number"))?;
    number.checked_mul(1 << shift).ok_or_else(|| format!("{text} is too much"))
}

/// Reads how long something lasts: `90s`, `15m`, `1h`, `7d`, `2w`.
pub(crate) fn span(text: &str) -> Result<Duration, String> {
    let refuse = || format!("{text:?} is no span of time; such are 90s, 15m, 1h, 7d, 2w");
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
