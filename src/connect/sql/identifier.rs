//! Names of tables and columns in SQL text.

use std::fmt::{self, Display};

/// A name that is displayed as a quoted SQL identifier. It must have passed [`check_name`].
pub(crate) struct Quoted<'a>(pub(crate) &'a str);

impl Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.replace('"', "\"\""))
    }
}

/// Checks that quoting can represent `name`. `kind` is `table` or `column`.
pub(crate) fn check_name(kind: &str, name: &str) -> Result<(), String> {
    if name.is_empty() || name.contains('\0') {
        return Err(format!("{name:?} cannot be the name of a {kind}: it is empty or contains a NUL character"));
    }
    Ok(())
}
