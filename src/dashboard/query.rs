//! What stands behind the question mark of a request.

use std::borrow::Cow;
use std::str::FromStr;

use crate::common::error::{Error, Result};

/// Rows of a table that a page asks for at most.
const ROWS_MAX: usize = 200;
const ROWS_DEFAULT: usize = 50;

/// Names and what was said for them; what nobody asks about does no harm.
pub(super) struct Question<'a>(Vec<(Cow<'a, str>, Cow<'a, str>)>);

impl<'a> Question<'a> {
    pub(super) fn new(query: &'a str) -> Self {
        Self(form_urlencoded::parse(query.as_bytes()).collect())
    }

    /// What was said, if something was.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(its, said)| its == name && !said.is_empty()).map(|(_, said)| &**said)
    }

    /// What has to be said.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`].
    pub(super) fn required(&self, name: &'static str) -> Result<&str> {
        self.text(name).ok_or_else(|| refused(name, "nothing", "something is to be named"))
    }

    /// A number, if one was said.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for what is none, or is too large.
    pub(super) fn number<T: FromStr>(&self, name: &'static str) -> Result<Option<T>> {
        let parse = |text: &str| text.parse().map_err(|_| refused(name, text, "a whole number is expected"));
        self.text(name).map(parse).transpose()
    }

    /// Which rows of a table are wanted: how many are before them, and how many at most.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`].
    pub(super) fn rows(&self) -> Result<(usize, usize)> {
        let limit = self.number("limit")?.unwrap_or(ROWS_DEFAULT);
        if !(1..=ROWS_MAX).contains(&limit) {
            return Err(refused("limit", &limit.to_string(), &format!("1 to {ROWS_MAX} rows are given at a time")));
        }
        Ok((self.number("skip")?.unwrap_or(0), limit))
    }

    /// Whether a name has in it what was asked for, in capital letters or not.
    pub(super) fn finds(&self) -> impl Fn(&str) -> bool {
        let wanted = self.text("filter").map(str::to_lowercase);
        move |name| wanted.as_ref().is_none_or(|wanted| name.to_lowercase().contains(&**wanted))
    }
}

pub(super) fn refused(setting: &'static str, value: &str, limit: &str) -> Error {
    Error::InvalidConfig { setting, value: value.chars().take(100).collect(), limit: limit.into() }
}

/// The rows that are wanted, of all that there are.
pub(super) fn page<T>(mut rows: Vec<T>, (skip, limit): (usize, usize)) -> Vec<T> {
    rows.drain(..skip.min(rows.len()));
    rows.truncate(limit);
    rows
}
