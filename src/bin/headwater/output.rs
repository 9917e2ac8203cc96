//! Command output on stdout: tables and text, or one JSON object per line with `--json`.

use std::fmt::Display;
use std::io::{self, BufWriter, Stdout, Write};

use console::style;
use serde::Serialize;

use crate::exit::{Failure, escape_control_chars};

/// The help heading for options that commands share, which separates them from a command's own options.
pub(crate) const COMMON_HEADING: &str = "Common options";

/// The table cell for a value that cannot be found out. A dash means that there is none.
pub(crate) const UNKNOWN: &str = "?";

/// Formats whole seconds for a table. `is_none` says that a missing value does not exist, rather than being unknown.
pub(crate) fn seconds_cell(seconds: Option<f64>, is_none: bool) -> String {
    seconds.map_or_else(|| if is_none { "-" } else { UNKNOWN }.into(), |seconds| format!("{}s", seconds.floor()))
}

/// Buffered stdout, in text or JSON mode.
pub(crate) struct Output {
    out: BufWriter<Stdout>,
    is_json: bool,
}

/// A row of a command's table output. With `--json` its field names are the JSON keys, so they must stay stable across
/// releases.
pub(crate) trait Row: Serialize {
    /// The column headings.
    const HEAD: &'static [&'static str];

    fn cells(&self) -> Vec<String>;
}

impl Output {
    pub(crate) fn new(is_json: bool) -> Self {
        Self { out: BufWriter::new(io::stdout()), is_json }
    }

    pub(crate) fn is_json(&self) -> bool {
        self.is_json
    }

    /// Writes `rows` as an aligned table, or as one JSON object per row.
    pub(crate) fn table<R: Row>(&mut self, rows: &[R]) -> Result<(), Failure> {
        if self.is_json {
            return rows.iter().try_for_each(|row| self.json(row));
        }
        let shown = |row: &R| row.cells().iter().map(|cell| escape_control_chars(cell)).collect();
        let cells: Vec<Vec<String>> = rows.iter().map(shown).collect();
        let columns: Vec<Column> = (0..R::HEAD.len()).map(|at| Column::new(R::HEAD[at], &cells, at)).collect();
        let head = columns.iter().zip(R::HEAD).map(|(column, name)| column.pad(name)).collect::<Vec<_>>().join("  ");
        writeln!(self.out, "{}", style(head.trim_end()).bold())?;
        for row in &cells {
            let line = columns.iter().zip(row).map(|(column, cell)| column.pad(cell)).collect::<Vec<_>>().join("  ");
            writeln!(self.out, "{}", line.trim_end())?;
        }
        Ok(())
    }

    /// Prints the ACLs or quotas that a command has removed: as a table under `removed:`, or with `--json` as objects
    /// with `"done":"removed"`.
    pub(crate) fn removed<R: Row>(&mut self, rows: &[R]) -> Result<(), Failure> {
        #[derive(Serialize)]
        struct Removed<'a, R> {
            #[serde(flatten)]
            row: &'a R,
            done: &'static str,
        }
        if self.is_json {
            return rows.iter().try_for_each(|row| self.json(&Removed { row, done: "removed" }));
        }
        writeln!(self.out, "removed:")?;
        self.table(rows)
    }

    /// Writes one line to stdout: `object` as JSON with `--json`, and the text `words` otherwise.
    pub(crate) fn print(&mut self, object: &impl Serialize, words: impl Display) -> Result<(), Failure> {
        if self.is_json { self.json(object) } else { Ok(writeln!(self.out, "{words}")?) }
    }

    fn json(&mut self, object: &impl Serialize) -> Result<(), Failure> {
        serde_json::to_writer(&mut self.out, object).map_err(io::Error::from)?;
        Ok(writeln!(self.out)?)
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// The width and alignment of a table column.
struct Column {
    width: usize,
    is_numeric: bool,
}

impl Column {
    fn new(name: &str, rows: &[Vec<String>], at: usize) -> Self {
        let cells = || rows.iter().map(|row| &row[at]);
        let width = cells().map(|cell| cell.chars().count()).chain([name.len()]).max().unwrap_or(0);
        let is_number = |cell: &String| cell.bytes().all(|byte| byte.is_ascii_digit());
        // A missing or unknown value does not affect the alignment.
        let mut known = cells().filter(|cell| *cell != "-" && *cell != UNKNOWN).peekable();
        Self { width, is_numeric: known.peek().is_some() && known.all(is_number) }
    }

    fn pad(&self, cell: &str) -> String {
        let width = self.width;
        if self.is_numeric { format!("{cell:>width$}") } else { format!("{cell:<width$}") }
    }
}
