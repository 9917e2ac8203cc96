//! Reads numbers as people write them, and rewrites them in JSON syntax. No digit passes through a float.

use super::options::DecimalMark;

/// The parts of a number in a cell.
#[derive(Clone, Copy)]
pub(super) struct Number<'a> {
    is_negative: bool,
    /// The digits before the decimal mark, with any thousands separators.
    integer: &'a str,
    fraction: &'a str,
    /// The exponent, including its `e`.
    exponent: &'a str,
    /// Whether codes are written this way too: `12E3`, `+49`, `(5)`, `123 456`, `10.100.200.250`.
    may_be_code: bool,
}

/// Returns whether `text` is an integer in JSON syntax, as most numeric cells are.
#[inline]
pub(super) fn is_plain_integer(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text).as_bytes();
    matches!(digits, [b'0'] | [b'1'..=b'9', ..]) && digits.iter().all(u8::is_ascii_digit)
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

impl<'a> Number<'a> {
    /// Parses `text` with `mark` as its decimal mark. The other mark, a space or an apostrophe can separate thousands.
    pub(super) fn parse(text: &'a str, mark: DecimalMark) -> Option<Self> {
        let accounting = || text.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')).or(text.strip_suffix('-'));
        let (unsigned, is_negative, has_unusual_sign) = if let Some(rest) = text.strip_prefix(['-', '\u{2212}']) {
            (rest, true, false)
        } else if let Some(rest) = text.strip_prefix('+') {
            (rest, false, true)
        } else if let Some(rest) = accounting() {
            (rest, true, true)
        } else {
            (text, false, false)
        };
        let (mark, other_mark) = if mark == DecimalMark::Point { ('.', ',') } else { (',', '.') };
        if !unsigned.starts_with(|first: char| first.is_ascii_digit() || first == mark) {
            return None;
        }
        let (mantissa, exponent) = unsigned.split_at(unsigned.find(['e', 'E']).unwrap_or(unsigned.len()));
        let mut has_bare_exponent = false;
        if let Some(power) = exponent.get(1..) {
            let digits = power.strip_prefix(['+', '-']).unwrap_or(power);
            // A longer exponent is beyond the range of every JSON reader, and more likely part of a hash.
            if !(1..=3).contains(&digits.len()) || !is_digits(digits) {
                return None;
            }
            has_bare_exponent = digits == power;
        }
        let (integer, fraction) = mantissa.split_once(mark).unwrap_or((mantissa, ""));
        if !is_digits(fraction) || (integer.is_empty() && fraction.is_empty()) {
            return None;
        }
        let mut has_unusual_groups = false;
        if let Some(separator) = integer.chars().find(|character| !character.is_ascii_digit()) {
            let is_separator = separator == other_mark || " \u{a0}\u{202f}\u{2009}'\u{2019}".contains(separator);
            if !is_separator || !exponent.is_empty() || !is_grouped(integer, separator) {
                return None;
            }
            has_unusual_groups = separator == ' ' || integer.matches('.').count() == 3;
        }
        let is_unusual = has_unusual_sign || has_bare_exponent || has_unusual_groups || mantissa.ends_with(mark);
        Some(Self { is_negative, integer, fraction, exponent, may_be_code: is_unusual && fraction.is_empty() })
    }

    /// Returns whether the number has leading zeros, which mark an identifier such as `02134`.
    pub(super) fn is_padded(&self) -> bool {
        self.integer.len() > 1 && self.integer.starts_with('0')
    }

    /// Returns whether a number with a decimal comma could be a list of two integers instead.
    pub(super) fn may_be_pair(&self) -> bool {
        is_plain_integer(self.integer) && is_plain_integer(self.fraction) && self.exponent.is_empty()
    }

    pub(super) fn decimals(&self) -> usize {
        self.fraction.len()
    }

    pub(super) fn may_be_code(&self) -> bool {
        self.may_be_code
    }

    /// Returns whether the number has a fraction or a minus sign, which shows that its column holds quantities.
    pub(super) fn is_quantity(&self) -> bool {
        !self.may_be_code && (self.is_negative || !self.fraction.is_empty() || !self.exponent.is_empty())
    }

    pub(super) fn write_json(&self, json: &mut Vec<u8>) {
        if self.is_negative {
            json.push(b'-');
        }
        match self.integer.trim_start_matches('0') {
            "" => json.push(b'0'),
            digits => json.extend(digits.bytes().filter(u8::is_ascii_digit)),
        }
        if !self.fraction.is_empty() {
            json.push(b'.');
            json.extend_from_slice(self.fraction.as_bytes());
        }
        json.extend_from_slice(self.exponent.as_bytes());
    }
}

/// Returns whether `integer` has groups of three digits, or the groups of two that India uses before the last three.
fn is_grouped(integer: &str, separator: char) -> bool {
    let Some((first, rest)) = integer.split_once(separator) else { return false };
    let has_groups_of = |size: usize| {
        let mut groups = rest.rsplit(separator);
        (1..=size).contains(&first.len())
            && groups.next().is_some_and(|last| last.len() == 3)
            && groups.all(|group| group.len() == size)
    };
    !first.starts_with('0')
        && rest.split(separator).all(is_digits)
        && (has_groups_of(3) || (separator == ',' && has_groups_of(2)))
}

/// Returns whether `text` is a number with either decimal mark.
pub(super) fn is_number(text: &str) -> bool {
    Number::parse(text, DecimalMark::Point).or_else(|| Number::parse(text, DecimalMark::Comma)).is_some()
}
