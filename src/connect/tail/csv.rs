//! Turns the rows of a CSV file into JSON objects.
//!
//! A growing file cannot be scanned whole, so its first rows fix the columns and suggest their types. The checkpoint has
//! the length of that sample, from which a restart arrives at the same result.

use std::io::Read;

use crate::connect::tail::format::{TextFormat, Value};
use crate::input::error::InputError;
use crate::input::table::{DecimalMark, Dialect, Layout, Plan, RawRow, RowEncoder, Source, TableOptions, split_row};

/// The state of the quotes at the end of some lines.
#[derive(PartialEq, Eq)]
pub(super) enum Quoting {
    Closed,
    Open,
    Malformed,
}

/// The columns of one file.
pub(super) struct Table {
    /// The position of the first line after the header.
    pub(super) data_start: u64,
    /// How separators in numbers were read, where the file leaves doubt.
    pub(super) guesses: Vec<String>,
    dialect: Dialect,
    encoder: RowEncoder,
    row: RawRow,
    json: Vec<u8>,
    misfits: Vec<u8>,
}

impl Table {
    /// Detects the columns from the first lines of a file. Returns `None` if more of them are needed.
    pub(super) fn detect(
        text: TextFormat,
        sample: &[u8],
        is_whole: bool,
        options: &TableOptions,
    ) -> Result<Option<Self>, String> {
        // Where each line starts, in UTF-8 and in the file.
        let (mut decoded, mut starts, mut rest) = (Vec::new(), Vec::new(), sample);
        while !rest.is_empty() {
            starts.push((decoded.len(), sample.len() - rest.len()));
            let (line, after) = rest.split_at(text.find_end(rest).map_or(rest.len(), |end| end + text.width));
            let line = if after.is_empty() { text.trim_padding(line) } else { line };
            match text.decode(line) {
                Ok(line) => decoded.extend_from_slice(&line),
                Err(_) if text.width == 1 => decoded.extend_from_slice(String::from_utf8_lossy(line).as_bytes()),
                Err(_) => {}
            }
            rest = after;
        }
        let Some(layout) = Layout::detect(&decoded, is_whole, options).map_err(explain)? else { return Ok(None) };
        if layout.names.iter().any(|name| name.contains(char::REPLACEMENT_CHARACTER)) {
            return Err("its header is not valid UTF-8; name its encoding, as in `encoding = \"windows-1252\"`".into());
        }
        let data_start = starts.iter().find(|(start, _)| *start >= layout.data_start);
        let plan = scan(&decoded, &layout, options).map_err(explain)?;

        let decimal = options.decimal.or(plan.decimal_comma.then_some(DecimalMark::Comma));
        let mut encoder = RowEncoder::new(&layout, &TableOptions { decimal, ..options.clone() }).map_err(explain)?;
        encoder.guess(&plan.columns);
        Ok(Some(Self {
            data_start: data_start.map_or(sample.len(), |(_, start)| *start) as u64,
            guesses: plan
                .notes
                .iter()
                .filter(|note| note.contains("--decimal"))
                .map(|note| with_keys(note.clone()))
                .collect(),
            dialect: layout.dialect,
            encoder,
            row: RawRow::default(),
            json: Vec::new(),
            misfits: Vec::new(),
        }))
    }

    /// Returns the first line end in `bytes` that is not inside quotes, given the `first` of all.
    pub(super) fn find_row_end(&mut self, text: TextFormat, bytes: &[u8], first: usize) -> Option<usize> {
        let (mut start, mut end) = (0, first);
        loop {
            // Only a line with a quote can open or close a cell.
            let has_quote =
                self.dialect.quote.is_some_and(|quote| bytes.get(start..end).is_some_and(|line| line.contains(&quote)));
            match has_quote.then(|| self.quoting(text, &bytes[..end])) {
                Some(Quoting::Closed) => return Some(end),
                // An unclosed quote may have met the opening quote of a later row, so only the first line is bad.
                Some(Quoting::Malformed) if self.starts_row(text, &bytes[start..end]) => return Some(first),
                Some(Quoting::Malformed) => return Some(end),
                None if start == 0 => return Some(end),
                Some(Quoting::Open) | None => {}
            }
            start = end + text.width;
            end = start + text.find_end(bytes.get(start..)?)?;
        }
    }

    /// Returns whether a line is a valid row by itself, or can be the first line of one.
    fn starts_row(&mut self, text: TextFormat, line: &[u8]) -> bool {
        self.quoting(text, line) == Quoting::Open
            || text.decode(text.trim(line)).is_ok_and(|row| self.encode(&row).is_ok())
    }

    pub(super) fn quoting(&mut self, text: TextFormat, bytes: &[u8]) -> Quoting {
        let bytes = text.trim(bytes);
        let line = [
            &text.decode(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned().into_bytes().into()),
            &b"\n\n"[..],
        ]
        .concat();
        match split_row(&self.dialect, &line, false, &mut self.row) {
            Ok(Some(_)) => Quoting::Closed,
            Ok(None) => Quoting::Open,
            Err(_) => Quoting::Malformed,
        }
    }

    /// Returns a row as a JSON object, or `None` if it is blank, a comment or a repeated header.
    pub(super) fn encode(&mut self, line: &[u8]) -> Result<Option<Value<'_>>, String> {
        if split_row(&self.dialect, line, true, &mut self.row).map_err(explain)?.is_none() {
            return Ok(None);
        }
        self.json.clear();
        self.misfits.clear();
        let is_data =
            self.encoder.encode_noting_misfits(&self.row, &mut self.json, &mut self.misfits).map_err(explain)?;
        Ok(is_data.then_some(Value { bytes: &self.json, misfits: &self.misfits }))
    }
}

/// Types the columns of `sample` by its well-formed rows. The others become bad records when they are read.
fn scan(sample: &[u8], layout: &Layout, options: &TableOptions) -> Result<Plan, InputError> {
    let mut options = TableOptions { delimiter: Some(layout.dialect.delimiter), types: Vec::new(), ..options.clone() };
    let (encoder, mut row) = (RowEncoder::new(layout, &options)?, RawRow::default());
    let (heading, mut rest) = sample.split_at(layout.data_start);
    let mut kept = heading.to_vec();
    while !rest.is_empty() {
        let parsed = split_row(&layout.dialect, rest, true, &mut row).ok().flatten().filter(|length| *length > 0);
        let line = || memchr::memchr2(b'\n', b'\r', rest).map_or(rest.len(), |end| end + 1);
        let (bytes, after) = rest.split_at(parsed.unwrap_or_else(line));
        if parsed.is_some() && encoder.encode(&row, &mut Vec::new()).is_ok() {
            kept.extend_from_slice(bytes);
        }
        rest = after;
    }
    let open = || Ok(Box::new(&kept[..]) as Box<dyn Read>);
    Plan::scan(&Source::Text(&open), &options).or_else(|error| {
        // A last row that looks like totals is refused, but here it need not be the last.
        options.skip_footer = 1;
        Plan::scan(&Source::Text(&open), &options)
            .ok()
            .filter(|_| error.to_string().contains("--skip-footer"))
            .ok_or(error)
    })
}

/// Words an error of the input layer, which names the flags of `headwater import`, for a pipeline.
fn explain(error: InputError) -> String {
    with_keys(match error {
        InputError::Invalid { message, .. } => message,
        other => other.to_string(),
    })
}

/// Replaces the flags of `headwater import` in `message` by the keys of a pipeline.
pub(super) fn with_keys(message: String) -> String {
    let keys = [
        ("--type COLUMN=text", "`types`"),
        ("--type", "`types`"),
        ("--decimal point or --decimal comma", "`decimal`"),
        ("--decimal comma", "`decimal = \"comma\"`"),
        ("--decimal", "`decimal`"),
        ("--encoding utf-16le", "encoding = \"utf-16le\""),
        ("--delimiter", "`delimiter`"),
        ("--skip-rows", "`skip_rows`"),
        ("--no-header", "`header = false`"),
        ("--header", "`header = true`"),
        ("--columns NAMES", "`columns`"),
        ("--quote none", "`quote = \"none\"`"),
        ("--quote '\"'", "`quote = '\"'`"),
        ("--pad-rows", "`pad_rows`"),
        ("--null", "`nulls`"),
        (", or --skip-footer N if the last N rows are not data", ""),
        ("--columns", "`columns`"),
        ("pass `", "set `"),
    ];
    keys.iter().fold(message, |message, (flag, key)| message.replace(flag, key))
}
