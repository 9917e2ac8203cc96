//! One spelling for each decimal number, whichever numeric type has printed it.

/// The largest exponent that is written out. It covers every float.
const EXPONENT_MAX: u32 = 400;

/// Returns a number without an exponent and without needless zeros, or `None` if `text` is not a finite number.
pub(super) fn plain_decimal(text: &str) -> Option<String> {
    let text = text.trim_ascii();
    let (sign, text) = text.strip_prefix('-').map_or(("", text.strip_prefix('+').unwrap_or(text)), |rest| ("-", rest));
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let exponent = exponent.parse::<i32>().ok().filter(|exponent| exponent.unsigned_abs() <= EXPONENT_MAX)?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    if whole.len() + fraction.len() == 0 || !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let zeros = "0".repeat(exponent.unsigned_abs() as usize);
    let digits = format!("{zeros}{whole}{fraction}{zeros}");
    let (whole, fraction) = digits.split_at((zeros.len() + whole.len()).checked_add_signed(exponent as isize)?);
    Some(match (whole.trim_start_matches('0'), fraction.trim_end_matches('0')) {
        ("", "") => "0".into(),
        ("", fraction) => format!("{sign}0.{fraction}"),
        (whole, "") => format!("{sign}{whole}"),
        (whole, fraction) => format!("{sign}{whole}.{fraction}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_numbers_get_one_spelling() {
        for (text, plain) in
            [("1.50", "1.5"), ("1e+3", "1000"), ("-12.5E-3", "-0.0125"), ("-0.00", "0"), (" +007.", "7"), (".5", "0.5")]
        {
            assert_eq!(plain_decimal(text).as_deref(), Some(plain));
        }
        for text in ["", ".", "-", "e5", "1e", "NaN", "Infinity", "1e999", "1.2.3", "é"] {
            assert_eq!(plain_decimal(text), None, "{text}");
        }
    }
}
