//! Dates and times that are written with separators or English month names, in any of the usual orders.

use jiff::civil::{Date, Time};
use jiff::tz::Offset;

use crate::input::time::number::split_digits;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const FILLER_WORDS: [&str; 7] = ["t", "at", "of", "st", "nd", "rd", "th"];

/// The order of the numbers in a date such as `03/04/24`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DateOrder {
    /// Day, month, year.
    DayFirst,
    /// Month, day, year.
    MonthFirst,
    /// Year, month, day.
    YearFirst,
}

impl DateOrder {
    pub(super) const ALL: [Self; 3] = [Self::DayFirst, Self::MonthFirst, Self::YearFirst];

    pub(super) fn description(self) -> &'static str {
        match self {
            Self::DayFirst => "day first",
            Self::MonthFirst => "month first",
            Self::YearFirst => "year first",
        }
    }
}

/// The parts of a written date and time.
#[derive(Default)]
pub(super) struct Written<'a> {
    numbers: [&'a str; 3],
    count: usize,
    month_name: Option<i8>,
    has_dots: bool,
    /// Whether the time comes before the date, as in `15:30 2024-03-04`.
    is_time_first: bool,
    pub(super) time: Option<Time>,
    pub(super) offset: Option<Offset>,
    /// The abbreviation of a time zone, such as `UTC` or `CEST`.
    pub(super) abbreviation: Option<&'a str>,
}

impl<'a> Written<'a> {
    /// Splits `text` into its parts. Returns `None` if a part has no meaning or the date is incomplete.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        // Web server logs put brackets around the time, and mail and JavaScript append the zone's name in parentheses.
        let text = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
        let comment = text.strip_suffix(')').and_then(|text| text.rsplit_once('('));
        let (mut written, mut rest) = (Self::default(), comment.map_or(text, |(before, _)| before));
        while let Some(first) = rest.chars().next() {
            let after = &rest[first.len_utf8()..];
            rest = match first {
                '0'..='9' => written.read_number(rest)?,
                'a'..='z' | 'A'..='Z' => written.read_word(rest)?,
                '+' | '-' | '−' if written.time.is_some() && (!written.is_time_first || written.has_date()) => {
                    written.read_offset(first == '+', after)?
                }
                '.' => {
                    written.has_dots |= written.count == 1;
                    after
                }
                '/' | '-' | ',' | ':' | '_' | '年' | '月' | '日' => after,
                _ if first.is_whitespace() => after,
                _ => return None,
            };
        }
        let has_zone = written.offset.is_some() || written.abbreviation.is_some();
        (written.has_date() && (comment.is_none() || has_zone)).then_some(written)
    }

    fn has_date(&self) -> bool {
        self.count + usize::from(self.month_name.is_some()) == 3
    }

    fn read_number(&mut self, text: &'a str) -> Option<&'a str> {
        let (digits, rest) = split_digits(text);
        if self.time.is_none() && digits.len() <= 2 && (self.has_date() || rest.starts_with(':')) {
            self.is_time_first = self.count == 0;
            return self.read_clock(digits, rest);
        }
        *self.numbers.get_mut(self.count)? = digits;
        self.count += 1;
        Some(rest)
    }

    /// Reads the minutes, seconds, fraction and AM or PM that follow `hour`.
    fn read_clock(&mut self, hour: &str, mut rest: &'a str) -> Option<&'a str> {
        let (mut hour, mut parts, mut count) = (hour.parse::<i8>().ok()?, [0, 0], 0);
        while count < 2
            && let Some((digits, after)) = rest.strip_prefix([':', '.']).map(split_digits)
            && matches!(digits.len(), 1 | 2)
        {
            (parts[count], count, rest) = (digits.parse::<i8>().ok()?, count + 1, after);
        }
        let mut nanoseconds = 0;
        if let Some((digits, after)) = rest.strip_prefix(['.', ',']).map(split_digits).filter(|_| count == 2) {
            let digits = digits.bytes().chain(std::iter::repeat(b'0')).take(9);
            (nanoseconds, rest) = (digits.fold(0, |sum, digit| sum * 10 + i32::from(digit - b'0')), after);
        }
        let halves = [("am", 0), ("a.m.", 0), ("pm", 12), ("p.m.", 12)];
        match halves.iter().find_map(|(word, hours)| Some((strip_word(rest.trim_start(), word)?, hours))) {
            Some((after, hours)) if (1..=12).contains(&hour) => (hour, rest) = (hour % 12 + hours, after),
            None if count > 0 => {}
            _ => return None,
        }
        // A leap second counts as the second before it, as in Unix time.
        let second = if parts[1] == 60 { 59 } else { parts[1] };
        self.time = Some(Time::new(hour, parts[0], second, nanoseconds).ok()?);
        Some(rest)
    }

    fn read_offset(&mut self, is_east: bool, text: &'a str) -> Option<&'a str> {
        let (digits, rest) = split_digits(text);
        let (hours, (minutes, rest)) = match digits.len() {
            1 | 2 => (digits, rest.strip_prefix(':').map_or(("0", rest), split_digits)),
            4 => (&digits[..2], (&digits[2..], rest)),
            _ => return None,
        };
        let minutes = minutes.parse::<i32>().ok().filter(|minutes| *minutes < 60)?;
        let seconds = hours.parse::<i32>().ok()? * 3600 + minutes * 60;
        let offset = Offset::from_seconds(if is_east { seconds } else { -seconds }).ok()?;
        self.offset.replace(offset).is_none().then_some(rest)
    }

    fn read_word(&mut self, text: &'a str) -> Option<&'a str> {
        let (word, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_alphabetic).count());
        let abbreviates =
            |name: &&str| word.len() >= 3 && name.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word));
        let is_valid = if let Some(month) = MONTHS.iter().position(abbreviates) {
            self.month_name.replace(month as i8 + 1).is_none()
        } else if WEEKDAYS.iter().any(abbreviates) || FILLER_WORDS.iter().any(|it| it.eq_ignore_ascii_case(word)) {
            true
        } else {
            // An AM or PM that does not follow the time must not pass for the name of an offset.
            let is_half = word.eq_ignore_ascii_case("am") || word.eq_ignore_ascii_case("pm");
            self.time.is_some() && !is_half && word.len() <= 5 && self.abbreviation.replace(word).is_none()
        };
        is_valid.then_some(rest)
    }

    /// Returns the order that the spelling itself shows: that of a month name, a leading year or dots.
    pub(super) fn evident_order(&self) -> Option<DateOrder> {
        if self.numbers[0].len() == 4 {
            Some(DateOrder::YearFirst)
        } else {
            (self.month_name.is_some() || self.has_dots).then_some(DateOrder::DayFirst)
        }
    }

    /// Returns the date if it exists when read in `order`. A year of two digits is one from 1969 to 2068, as in POSIX.
    pub(super) fn date(&self, order: DateOrder) -> Option<Date> {
        let [first, second, third] = self.numbers;
        let order = if first.len() == 4 { DateOrder::YearFirst } else { order };
        let (year, month, day) = match (self.month_name, order) {
            (Some(month), DateOrder::YearFirst) if second.len() <= 2 => (first, month, second),
            (Some(month), _) => (second, month, first),
            (None, DateOrder::DayFirst) => (third, second.parse().ok()?, first),
            (None, DateOrder::MonthFirst) => (third, first.parse().ok()?, second),
            (None, DateOrder::YearFirst) => (first, second.parse().ok()?, third),
        };
        let year = match (year.len(), year.parse::<i16>().ok()?) {
            (4, year) => year,
            (2, year) => year + if year < 69 { 2000 } else { 1900 },
            _ => return None,
        };
        Date::new(year, month, day.parse().ok().filter(|_| day.len() <= 2)?).ok()
    }
}

/// Removes `word`, in any case, from the start of `text`, unless it is only the start of a longer word.
fn strip_word<'a>(text: &'a str, word: &str) -> Option<&'a str> {
    let (start, rest) = text.split_at_checked(word.len())?;
    (start.eq_ignore_ascii_case(word) && !rest.starts_with(char::is_alphabetic)).then_some(rest)
}

/// Returns the offset of a zone abbreviation that has one meaning in common use. `CST`, `IST` and `BST` have several.
pub(super) fn abbreviation_offset(abbreviation: &str) -> Option<Offset> {
    let hours = match abbreviation.to_ascii_uppercase().as_str() {
        "Z" | "UT" | "UTC" | "GMT" | "WET" => 0,
        "CET" | "WEST" => 1,
        "CEST" | "EET" => 2,
        "EEST" => 3,
        "JST" | "KST" => 9,
        "EDT" => -4,
        "EST" | "CDT" => -5,
        "MDT" => -6,
        "MST" | "PDT" => -7,
        "PST" => -8,
        _ => return None,
    };
    Offset::from_hours(hours).ok()
}
