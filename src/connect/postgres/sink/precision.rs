//! The values that PostgreSQL would round or cut to fit a column, without an error.

use crate::connect::sql::number::is_exact_float;

/// The fractional digits of a second that a type has without a modifier.
const SECOND_DIGITS: usize = 6;
/// The bits of an interval's modifier for years, months, days, hours, minutes and seconds.
const INTERVAL_FIELD_BITS: [u32; 6] = [2, 1, 3, 10, 11, 12];

/// The precision with which a type stores a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::connect::postgres) enum Precision {
    /// This many digits after the decimal point.
    Scale(i64),
    Real,
    Double,
    Date,
    Time {
        digits: usize,
        has_date: bool,
        has_zone: bool,
    },
    /// The first `fields` of years, months, days, hours, minutes and seconds.
    Interval {
        digits: usize,
        fields: usize,
    },
    /// This many characters. The server refuses more, unless they are spaces.
    Length {
        characters: usize,
        is_padded: bool,
    },
    Bytes(usize),
}

impl Precision {
    /// Returns the precision of the built-in type `oid` with the modifier `typmod`, if it can lose anything.
    pub(in crate::connect::postgres) fn of(oid: u32, typmod: i32, money_scale: i64) -> Option<Self> {
        let modifier = usize::try_from(typmod).ok();
        let time = |has_date, has_zone| Self::Time { digits: modifier.unwrap_or(SECOND_DIGITS), has_date, has_zone };
        Some(match oid {
            18 => Self::Bytes(1),
            19 => Self::Bytes(63),
            700 => Self::Real,
            701 => Self::Double,
            790 => Self::Scale(money_scale),
            1042 | 1043 => Self::Length { characters: modifier?.checked_sub(4)?, is_padded: oid == 1042 },
            1082 => Self::Date,
            1083 => time(false, false),
            1114 => time(true, false),
            1184 => time(true, true),
            1186 => {
                let last = INTERVAL_FIELD_BITS.iter().rposition(|bit| typmod >> (16 + bit) & 1 == 1)?;
                Self::Interval { digits: usize::from(typmod as u16).min(SECOND_DIGITS), fields: last + 1 }
            }
            1266 => time(false, true),
            // The scale is a signed number of 11 bits.
            1700 => Self::Scale(((modifier?.checked_sub(4)? & 0x7ff) as i64 ^ 1024) - 1024),
            _ => return None,
        })
    }

    /// Returns whether the type keeps all of `text`. Text that is not a value of the type is left for the server to refuse.
    pub(in crate::connect::postgres) fn keeps(self, text: &str) -> bool {
        let is_zero = |digits: &str| !digits.bytes().any(|byte| matches!(byte, b'1'..=b'9'));
        match self {
            Self::Scale(scale) => needed_scale(text.trim_ascii()).is_none_or(|needed| needed <= scale),
            Self::Real => {
                text.parse().map_or(true, |real: f32| is_exact_float(text, real, if real.is_normal() { 6 } else { 0 }))
            }
            Self::Double => {
                text.parse().map_or(true, |real: f64| is_exact_float(text, real, if real.is_normal() { 15 } else { 0 }))
            }
            Self::Date => split_time(text).is_none_or(|(_, clock, _)| is_zero(clock)),
            Self::Time { digits, has_date, has_zone } => split_time(text).is_none_or(|(date, clock, zone)| {
                fraction_digits(clock) <= digits && (has_date || is_zero(date)) && (has_zone || is_zero(zone))
            }),
            Self::Interval { digits, fields } => match text.strip_prefix('P') {
                Some(iso) => {
                    let (date, time) = iso.split_once('T').unwrap_or((iso, ""));
                    let parts = [(date, "YMD", 0), (time, "HMS", 3)].into_iter().flat_map(|(parts, units, first)| {
                        let field = move |part: &str| Some(first + units.find(part.chars().next_back()?)?);
                        parts.split_inclusive(char::is_alphabetic).map(move |part| (field(part), part))
                    });
                    parts.filter(|(_, part)| !is_zero(part)).all(|(field, part)| {
                        field.is_none_or(|field| field < fields && (field < 5 || fraction_digits(part) <= digits))
                    })
                }
                None => split_time(text).is_none_or(|(_, clock, _)| {
                    fraction_digits(clock) <= digits && clock.split(':').skip(fields.saturating_sub(3)).all(is_zero)
                }),
            },
            Self::Length { characters, is_padded } if text.ends_with(' ') => {
                let count = text.chars().count();
                count == characters || count < characters && !is_padded
            }
            Self::Length { .. } => true,
            // One byte above 127 is written as an octal escape.
            Self::Bytes(bytes) => text.len() <= bytes || text.len() == 4 && text.starts_with('\\'),
        }
    }

    /// Returns whether the type keeps `text` apart from the digits that programs write by accident: those of a time below
    /// a microsecond, and those of a float after the fifteenth. `is_number` is whether `text` is a JSON number.
    pub(super) fn keeps_all_but_noise(self, text: &str, is_number: bool) -> bool {
        let meant = match self {
            Self::Time { .. } | Self::Interval { .. } => text.rsplit_once('.').map(|(start, rest)| {
                let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
                format!("{start}.{}{}", &rest[..digits.min(SECOND_DIGITS)], &rest[digits..])
            }),
            Self::Scale(_) | Self::Real | Self::Double if is_number && text.contains(['.', 'e', 'E']) => {
                text.parse().ok().filter(|real: &f64| real.is_normal()).map(|real| format!("{real:.14e}"))
            }
            _ => None,
        };
        meant.is_some_and(|meant| self.keeps(&meant))
    }
}

/// Returns the smallest scale that holds a decimal number, or `None` if it is zero or not a number.
fn needed_scale(text: &str) -> Option<i64> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let last = mantissa.rfind(|digit| matches!(digit, '1'..='9'))? as i64;
    let point = mantissa.find('.').unwrap_or(mantissa.len()) as i64;
    Some(last - point + i64::from(last < point) - i64::from(exponent.parse::<i32>().ok()?))
}

/// Splits a value that has a time of day into what precedes that, the time, and what follows it.
fn split_time(text: &str) -> Option<(&str, &str, &str)> {
    let date = text[..text.find(':')?].trim_end_matches(|digit: char| digit.is_ascii_digit());
    let rest = &text[date.len()..];
    let (clock, zone) = rest.split_at(rest.find(|it| !matches!(it, '0'..='9' | ':' | '.')).unwrap_or(rest.len()));
    Some((date, clock, zone))
}

/// Returns the number of digits after the decimal point, without trailing zeros.
fn fraction_digits(text: &str) -> usize {
    text.split_once('.').map_or(0, |(_, fraction)| fraction.trim_end_matches(['0', 'S']).len())
}
