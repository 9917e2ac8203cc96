//! The text form of setting values, which follows Kafka's `ConfigDef`.

use crate::common::error::{Error, Result};

/// The type of a setting's value, with Kafka's wire code.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ValueType {
    Boolean = 1,
    String = 2,
    Int = 3,
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    Short = 4,
    Long = 5,
    Double = 6,
    List = 7,
}

/// The values that a setting accepts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Syntax {
    Boolean,
    /// A 32-bit number between two inclusive bounds.
    Int(i32, i32),
    /// A 64-bit number with a lower bound.
    Long(i64),
    /// A number from 0 to 1.
    Ratio,
    OneOf(&'static [&'static str]),
    /// Any of these words, separated by commas.
    ListOf(&'static [&'static str]),
    /// A value of `value_type` that `is_valid` accepts. `expected` describes such values.
    Checked {
        value_type: ValueType,
        expected: &'static str,
        is_valid: fn(&str) -> bool,
    },
}

/// The maximum length of a value, in bytes. Kafka's controller has the same limit.
const VALUE_LEN_MAX: usize = i16::MAX as usize;

impl Syntax {
    pub(crate) fn value_type(self) -> ValueType {
        match self {
            Self::Boolean => ValueType::Boolean,
            Self::Int(..) => ValueType::Int,
            Self::Long(_) => ValueType::Long,
            Self::Ratio => ValueType::Double,
            Self::OneOf(_) => ValueType::String,
            Self::ListOf(_) => ValueType::List,
            Self::Checked { value_type, .. } => value_type,
        }
    }

    /// Parses `text` as the value of `setting`, and returns it in the form in which Kafka describes it.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`], which says what the setting accepts.
    pub(crate) fn parse(self, setting: &'static str, text: &str) -> Result<String> {
        let normal = (text.len() <= VALUE_LEN_MAX).then(|| normalize(self.value_type(), trim(text))).flatten();
        normal.filter(|normal| self.allows(normal)).ok_or_else(|| Error::InvalidConfig {
            setting,
            value: text.chars().take(100).collect(),
            limit: format!("expected {}", self.expected(setting)),
        })
    }

    fn allows(self, text: &str) -> bool {
        match self {
            Self::Boolean => true,
            Self::Int(min, max) => text.parse().is_ok_and(|number| (min..=max).contains(&number)),
            Self::Long(min) => text.parse().is_ok_and(|number: i64| number >= min),
            Self::Ratio => text.parse().is_ok_and(|number: f64| (0.0..=1.0).contains(&number)),
            Self::OneOf(words) => words.contains(&text),
            Self::ListOf(words) => list_items(text).iter().all(|item| words.contains(item)),
            Self::Checked { is_valid, .. } => is_valid(text),
        }
    }

    fn expected(self, setting: &str) -> String {
        let unit = match setting.rsplit('.').next() {
            Some("ms") => " of milliseconds",
            Some("bytes") => " of bytes",
            _ => "",
        };
        match self {
            Self::Boolean => "`true` or `false`".into(),
            Self::Int(min, max) => format!("a whole number{unit} from {min} to {max}"),
            Self::Long(i64::MIN) => format!("a whole number{unit}"),
            Self::Long(min) => format!("a whole number{unit}, at least {min}"),
            Self::Ratio => "a number from 0 to 1".into(),
            Self::OneOf(words) => format!("one of `{}`", words.join("`, `")),
            Self::ListOf(words) => format!("any of `{}`, separated by commas", words.join("`, `")),
            Self::Checked { expected, .. } => expected.into(),
        }
    }
}

/// Removes what Java's `String.trim` removes.
pub(crate) fn trim(text: &str) -> &str {
    text.trim_matches(|c| c <= ' ')
}

/// Splits a list value. An empty text is an empty list.
pub(crate) fn list_items(text: &str) -> Vec<&str> {
    if trim(text).is_empty() { Vec::new() } else { text.split(',').map(trim).collect() }
}

fn normalize(value_type: ValueType, text: &str) -> Option<String> {
    match value_type {
        ValueType::Boolean => {
            ["true", "false"].into_iter().find(|word| word.eq_ignore_ascii_case(text)).map(Into::into)
        }
        ValueType::String => Some(text.into()),
        ValueType::Int | ValueType::Short => text.parse::<i32>().ok().map(|number| number.to_string()),
        ValueType::Long => text.parse::<i64>().ok().map(|number| number.to_string()),
        ValueType::Double => text.strip_suffix(['d', 'D', 'f', 'F']).unwrap_or(text).parse().ok().map(java_double),
        ValueType::List => {
            let mut seen = crate::common::sorted::SortedSet::new();
            Some(list_items(text).into_iter().filter(|item| seen.insert(*item)).collect::<Vec<_>>().join(","))
        }
    }
}

/// Formats a number below ten million as Java's `Double.toString` does.
fn java_double(number: f64) -> String {
    if number == 0.0 || number.abs() >= 0.001 {
        return format!("{number:?}");
    }
    let text = format!("{number:E}");
    if text.contains('.') { text } else { text.replacen('E', ".0E", 1) }
}
