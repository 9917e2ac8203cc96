//! Whether a decimal number survives as a float.

use std::fmt::LowerExp;

/// Returns whether the digits of `text` can be read back from `real`, which is the nearest float. Every number of up to
/// `safe_digits` digits can.
pub(crate) fn is_exact_float(text: &str, real: impl LowerExp, safe_digits: usize) -> bool {
    fn significant(text: &str) -> impl Iterator<Item = u8> {
        let mantissa = text.split(['e', 'E']).next().unwrap_or_default();
        mantissa.trim_matches(['+', '-', '.', '0']).bytes().filter(u8::is_ascii_digit)
    }
    let is_printed_as = |printed: String| significant(&printed).eq(significant(text));
    match significant(text).count() {
        count if count <= safe_digits => true,
        // Programs print a float with the fewest digits that identify it, or with a fixed count of them.
        count @ ..=17 => is_printed_as(format!("{real:e}")) || is_printed_as(format!("{real:.*e}", count - 1)),
        _ => false,
    }
}
