//! Reads delimited text and workbooks as rows of JSON objects.
//!
//! A table is read twice, in constant memory. [`Plan::scan`] detects the [`Layout`] from the first rows, validates
//! every row, and gives each column one type. [`Plan::read`] then yields the rows. A file that is still growing has no
//! first pass: its reader combines `Layout::detect`, `split_row` and [`RowEncoder`].
//!
//! Whatever is left out or reinterpreted is listed in [`Plan::notes`]. An ambiguity that the file does not resolve is
//! an error that names the option to pass.
//!
//! ```
//! use std::io::Read;
//! use headwater::input::error::InputError;
//! use headwater::input::table::{Plan, Source, TableOptions};
//!
//! let open = || Ok(Box::new("zip;amount\n02134;19,90\n".as_bytes()) as Box<dyn Read>);
//! let source = Source::Text(&open);
//! let mut json = Vec::new();
//! Plan::scan(&source, &TableOptions::default())?.read(&source, |row| {
//!     row.write_json(&mut json);
//!     Ok::<(), InputError>(())
//! })?;
//! assert_eq!(json, br#"{"zip":"02134","amount":19.90}"#);
//! # Ok::<(), InputError>(())
//! ```

mod options;
mod split;
mod number;
mod cell;
mod delimiter;
mod header;
mod layout;
mod stray_quotes;
mod filter;
mod column;
mod encoder;
#[cfg(feature = "cli")]
mod padding;
#[cfg(feature = "cli")]
mod ods;
#[cfg(feature = "cli")]
mod workbook;
mod source;
mod plan;
#[cfg(test)]
mod tests;

pub use cell::is_null_spelling;
pub use column::Column;
pub use encoder::RowEncoder;
pub use layout::Layout;
pub use options::{ColumnType, DecimalMark, NO_DELIMITER, Quote, TableOptions, parse_delimiter};
pub use plan::{Cells, Plan, Row};
pub use source::Source;
pub(crate) use split::split_row;
pub use split::{Dialect, MAX_COLUMNS, MAX_ROW_BYTES, RawRow};
#[cfg(feature = "cli")]
pub use workbook::{ReadSeek, is_workbook};
