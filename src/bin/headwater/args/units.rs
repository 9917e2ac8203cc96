//! Parsing of sizes (`10M`), durations (`15m`), and topic settings that have such a value.

use std::time::Duration;

/// Parses a number of bytes with an optional suffix K, M, G or T, in either case. `10G`, `10GB` and `10GiB` are the
/// same size: every suffix is a power of 1024.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let number = text.trim_end_matches(|last: char| last.is_ascii_alphabetic());
    let shift = match &*text[number.len()..].to_ascii_uppercase() {
        "" | "B" => 0,
        "K" | "KB" | "KI" | "KIB" => 10,
        "M" | "MB" | "MI" | "MIB" => 20,
        "G" | "GB" | "GI" | "GIB" => 30,
        "T" | "TB" | "TI" | "TIB" => 40,
        _ => return Err(format!("unknown size suffix in {text:?}; use K, M, G or T, such as 64M")),
    };
    scale(number.trim_end(), 1 << shift)
        .ok_or_else(|| format!("{text:?} is not a valid size, or is too large; use a value such as 4096, 64M or 1.5G"))
}

/// Parses a duration such as `500ms`, `90s`, `15m`, `1.5h`, `7d`, `2w` or `1h30m`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let refuse = || format!("{text:?} is not a valid duration; use a value such as 500ms, 90s, 15m, 1h, 7d or 2w");
    let (mut rest, mut total) = (text, 0u64);
    loop {
        let (number, tail) = rest.split_at(rest.find(|it: char| it.is_ascii_alphabetic()).ok_or_else(refuse)?);
        let (unit, tail) = tail.split_at(tail.find(|it: char| !it.is_ascii_alphabetic()).unwrap_or(tail.len()));
        // `M` is not accepted, because it can mean minutes or months.
        let unit = match unit {
            "ms" => 1,
            "s" | "sec" | "second" | "seconds" => 1000,
            "m" | "min" | "minute" | "minutes" => 60_000,
            "h" | "H" | "hour" | "hours" => 3_600_000,
            "d" | "D" | "day" | "days" => 86_400_000,
            "w" | "W" | "week" | "weeks" => 604_800_000,
            _ => return Err(refuse()),
        };
        total = scale(number.trim(), unit).and_then(|part| total.checked_add(part)).ok_or_else(refuse)?;
        if tail.is_empty() {
            return Ok(Duration::from_millis(total));
        }
        rest = tail;
    }
}

/// Multiplies a decimal number by `unit`, rounding down. Returns `None` on overflow, and for a fraction of the smallest
/// unit.
fn scale(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() || (unit == 1 && !fraction.is_empty()) {
        return None;
    }
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10u128.checked_pow(fraction.len().try_into().ok()?)?;
    (digits.checked_mul(unit.into())? / divisor).try_into().ok()
}

/// Parses a topic setting `NAME=VALUE`. If the name ends in `.ms` or `.bytes` and the value has a unit, converts the
/// value to the plain number that Kafka expects.
pub(crate) fn parse_setting(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("the `=` is missing; use NAME=VALUE")?;
    let (name, value) = (name.trim(), value.trim());
    let has_unit = value.starts_with(|it: char| it.is_ascii_digit()) && value.ends_with(char::is_alphabetic);
    let value = match name.rsplit('.').next() {
        Some("ms") if has_unit => parse_duration(value)?.as_millis().to_string(),
        Some("bytes") if has_unit => parse_size(value)?.to_string(),
        _ if name.starts_with("retention.") && matches!(value, "forever" | "infinite" | "unlimited") => "-1".into(),
        _ => value.into(),
    };
    Ok((name.into(), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_with_units_become_plain_numbers() {
        for (text, expected) in [
            ("retention.ms=7d", "604800000"),
            ("retention.ms=1h30m", "5400000"),
            ("retention.ms=1.5 hours", "5400000"),
            ("segment.ms=250ms", "250"),
            ("retention.ms=-1", "-1"),
            ("retention.ms=forever", "-1"),
            ("retention.bytes=10G", "10737418240"),
            ("segment.bytes=1.5MiB", "1572864"),
            ("cleanup.policy=compact,delete", "compact,delete"),
        ] {
            assert_eq!(parse_setting(text).unwrap().1, expected, "{text}");
        }
        for wrong in
            ["a", "a.ms=1M", "a.ms=1y", "a.ms=1.5ms", "a.ms=1h-5m", "a.bytes=7d", "a.bytes=1,5G", "a.bytes=99999999T"]
        {
            parse_setting(wrong).expect_err(wrong);
        }
    }
}
