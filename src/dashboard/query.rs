//! Parsing of the URL query string of API requests.

use std::borrow::Cow;
use std::str::FromStr;

use crate::common::error::{Error, Result};

/// The largest `limit` query parameter allowed: the number of topics, groups, partitions or records in one page of the
/// web UI.
const ROWS_MAX: usize = 200;
const ROWS_DEFAULT: usize = 50;

/// The decoded parameters of a query string. Unknown parameters are ignored.
pub(super) struct Query<'a>(Vec<(Cow<'a, str>, Cow<'a, str>)>);

impl<'a> Query<'a> {
    pub(super) fn new(query: &'a str) -> Self {
        Self(form_urlencoded::parse(query.as_bytes()).collect())
    }

    /// Returns the first non-empty value of the parameter `name`.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(its, said)| its == name && !said.is_empty()).map(|(_, said)| &**said)
    }

    /// Returns the value of the required parameter `name`.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the parameter is missing or empty.
    pub(super) fn required(&self, name: &'static str) -> Result<&str> {
        self.text(name).ok_or_else(|| invalid_parameter(name, "(missing)", "this query parameter is required"))
    }

    /// Parses the parameter `name` as an integer, or returns `None` if it is absent.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the value is not an integer or is out of range for `T`.
    pub(super) fn number<T: FromStr>(&self, name: &'static str) -> Result<Option<T>> {
        let parse = |text: &str| text.parse().map_err(|_| invalid_parameter(name, text, "a whole number is expected"));
        self.text(name).map(parse).transpose()
    }

    /// Returns the query parameters `(skip, limit)`: the number of table rows to skip, and the maximum number to
    /// return.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if either is not an integer, or if `limit` is out of range.
    pub(super) fn rows(&self) -> Result<(usize, usize)> {
        let limit = self.number("limit")?.unwrap_or(ROWS_DEFAULT);
        if !(1..=ROWS_MAX).contains(&limit) {
            return Err(invalid_parameter(
                "limit",
                &limit.to_string(),
                &format!("request 1 to {ROWS_MAX} rows at a time"),
            ));
        }
        Ok((self.number("skip")?.unwrap_or(0), limit))
    }

    /// Returns a predicate that tests whether a name contains the `filter` parameter, ignoring case.
    pub(super) fn name_filter(&self) -> impl Fn(&str) -> bool {
        let wanted = self.text("filter").map(str::to_lowercase);
        move |name| wanted.as_ref().is_none_or(|wanted| name.to_lowercase().contains(&**wanted))
    }
}

pub(super) fn invalid_parameter(setting: &'static str, value: &str, limit: &str) -> Error {
    Error::InvalidConfig { setting, value: value.chars().take(100).collect(), limit: limit.into() }
}

/// Returns at most `limit` of `rows`, after skipping the first `skip`.
pub(super) fn page<T>(mut rows: Vec<T>, (skip, limit): (usize, usize)) -> Vec<T> {
    rows.drain(..skip.min(rows.len()));
    rows.truncate(limit);
    rows
}
