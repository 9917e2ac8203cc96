//! Makes records of JSON input.

use std::borrow::Cow;
use std::io::BufRead;

use headwater::input::error::InputError;
use headwater::input::json::{JsonError, JsonErrorKind, JsonLayout, JsonReader, JsonRecord};
use headwater::json_record::ParsedRecord;
use serde_json::value::RawValue;

use crate::commands::dump_verify::is_corruption_report;
use crate::commands::import::batch::Entry;
use crate::commands::import::options::InputFormat;
use crate::commands::import::reader::{NOT_RESTORED, Pass, Reader};
use crate::commands::import::times::{Times, check_options, now};
use crate::exit::{escape_control_chars, print_stderr};
use crate::format::json_fields::Fields;
use crate::format::json_line;

/// How many levels of objects are searched for an array that may hold the records.
const WRAPPER_DEPTH: usize = 3;

/// Checks the options, and all records unless the input is a stream.
pub(super) fn check(reader: &mut Reader) -> Result<(), InputError> {
    let options = &reader.options;
    if let Some(option) = options.table.given_option() {
        return Err(InputError::Usage(format!("{option} applies to tables, but the input is JSON; see --format")));
    }
    reader.times = options.times.column().map(|name| Times::new(name, &options.times));
    check_options(&options.times, reader.times.is_some())?;
    if !reader.input.is_stream() {
        read(reader, Pass::First)?;
        if reader.times.as_ref().is_some_and(|times| times.needs_another_pass) {
            read(reader, Pass::Check)?;
        }
    }
    Ok(())
}

/// Makes one pass over the input.
pub(super) fn read(reader: &mut Reader, pass: Pass<'_>) -> Result<(), InputError> {
    let layout = match (reader.options.records.as_deref(), reader.input.format, reader.input.named_format) {
        (Some("."), ..) => JsonLayout::Elements(Vec::new()),
        (Some(path), ..) => JsonLayout::Elements(path.trim_start_matches('.').split('.').map(str::to_owned).collect()),
        (None, InputFormat::Jsonl, _) => JsonLayout::Values,
        (None, _, Some(InputFormat::Jsonl)) => JsonLayout::PreferValues,
        (None, ..) => JsonLayout::Detect,
    };
    let is_detected = matches!(layout, JsonLayout::Detect | JsonLayout::PreferValues);
    let mut text = reader.input.text()?;
    let mut json = JsonReader::new(&mut text, layout, reader.tally.limits.json_bytes());
    reader.tally.start_pass();
    reader.notes.clear();
    read_records(reader, &mut json, pass, is_detected)?;
    if reader.input.is_parquet() {
        reader.detected.format = "parquet";
        return Ok(());
    }
    reader.detected.format = if json.is_array() { "json" } else { "jsonl" };
    reader.detected.note_text(&text);
    Ok(())
}

fn read_records(
    reader: &mut Reader,
    json: &mut JsonReader<impl BufRead>,
    pass: Pass<'_>,
    is_detected: bool,
) -> Result<(), InputError> {
    let Some(first) = json.next_record().map_err(explain)? else { return Ok(()) };
    let (line, is_multiline) = (first.line, first.is_multiline);
    let (text, original) = (first.text.to_owned(), first.original.to_owned());
    let first = JsonRecord { line, text: &text, original: &original, is_multiline };
    let is_export = ParsedRecord::read(&text).is_some();
    if is_export && !reader.restores() {
        reader.notes.push(NOT_RESTORED.into());
    }
    let may_wrap = is_detected && !json.is_array() && !is_export;
    let wrapped = may_wrap.then(|| find_wrapped_array(&text, WRAPPER_DEPTH)).flatten();
    let advice = wrapped.map(|path| {
        format!(
            "pass `--records {}` to import each object of its array, or `--format jsonl` to keep it whole",
            if path.is_empty() { "." } else { &path }
        )
    });
    // One pretty-printed object around an array may be a record or a list of records, so look for a second value before
    // storing it. A single line is valid JSON Lines, and stays one record.
    let is_held_back = advice.is_some() && is_multiline;
    if !is_held_back {
        add(reader, pass, first).map_err(|error| match (error, &advice) {
            (InputError::Invalid { line, message }, Some(advice)) => {
                InputError::Invalid { line, message: format!("{message}; {advice}") }
            }
            (error, _) => error,
        })?;
    }
    let mut next = json.next_record().map_err(explain)?;
    match (advice, next) {
        (Some(advice), None) if is_held_back => {
            return Err(InputError::invalid(format_args!("the records are ambiguous in one JSON object; {advice}")));
        }
        (Some(advice), None) => {
            reader.notes.push(format!("the input is one JSON value and makes one record; {advice}"))
        }
        _ if is_held_back => add(reader, pass, first)?,
        _ => {}
    }
    while let Some(record) = next {
        add(reader, pass, record)?;
        next = json.next_record().map_err(explain)?;
    }
    Ok(())
}

fn add(reader: &mut Reader, pass: Pass<'_>, record: JsonRecord<'_>) -> Result<(), InputError> {
    let JsonRecord { line, text, original, is_multiline } = record;
    let at_line = |why: String| InputError::at(line, why);
    if reader.restores() {
        if is_corruption_report(text) {
            if matches!(pass, Pass::Send(_)) {
                let text = escape_control_chars(text);
                print_stderr(format!(
                    "line {line} is a damage report from `dump`, not a record, and was skipped: {text}"
                ));
            }
            return Ok(());
        }
        // `export` writes a record on one line, also in an array, and the spaces in its value are data.
        let text = if is_multiline { text } else { original };
        if let Some(exported) = text.contains("\"offset\"").then(|| ParsedRecord::read(text)).flatten() {
            let (partition, record) = (exported.partition, exported.into_record(json_line::time).map_err(at_line)?);
            return reader.tally.add(
                pass,
                line,
                &Entry::restored(partition, &record, reader.options.times.is_now().then(now)),
            );
        }
    }
    if reader.options.key.is_none() && reader.times.is_none() {
        return reader.tally.add(pass, line, &Entry::new(None, text.as_bytes(), now()));
    }
    let fields: Fields<'_> = serde_json::from_str(text)
        .map_err(|_| at_line("the value is not a JSON object, so --key and --time cannot name a field of it".into()))?;
    let timestamp = match &mut reader.times {
        Some(times) => {
            let value = find_field(&fields, &times.name).map_err(at_line)?;
            let text = value.map(field_text).transpose().map_err(at_line)?.flatten();
            times.read(line, text.as_deref(), matches!(pass, Pass::First))?
        }
        None => Some(now()),
    };
    let Some(timestamp) = timestamp else {
        reader.tally.skipped += 1;
        return Ok(());
    };
    let key_of = |name| field_text(find_field(&fields, name)?.ok_or_else(|| format!("key field {name:?} is missing"))?);
    let key = reader.options.key.as_deref().map(key_of).transpose().map_err(at_line)?.flatten();
    reader.tally.add(pass, line, &Entry::new(key.as_deref(), text.as_bytes(), timestamp))
}

/// Returns the field called `name`, or else the nested field that the parts of `name` between dots lead to.
fn find_field<'a>(fields: &Fields<'a>, name: &str) -> Result<Option<&'a RawValue>, String> {
    let mut values = fields.0.iter().filter(|(field, _)| field == name).map(|(_, value)| *value);
    match (values.next(), name.split_once('.')) {
        (Some(first), _) if values.any(|other| other.get() != first.get()) => {
            Err(format!("field {name:?} is ambiguous: the object has it twice, with different values"))
        }
        (None, Some((outer, inner))) => {
            let object = find_field(fields, outer)?.and_then(|value| serde_json::from_str(value.get()).ok());
            object.map_or(Ok(None), |object| find_field(&object, inner))
        }
        (value, _) => Ok(value),
    }
}

/// Returns the content of a string, `None` for null, and the JSON text of any other value.
fn field_text(value: &RawValue) -> Result<Option<Cow<'_, str>>, String> {
    match value.get() {
        "null" => Ok(None),
        text if !text.starts_with('"') => Ok(Some(text.into())),
        text if !text.contains('\\') => Ok(Some(text[1..text.len() - 1].into())),
        text => serde_json::from_str(text).map(Some).map_err(|error| format!("invalid JSON string: {error}")),
    }
}

/// Returns the path of the longest array of objects in `text`. The path is empty if `text` is such an array.
fn find_wrapped_array(text: &str, depth: usize) -> Option<String> {
    if let Some(elements) = text.strip_prefix('[') {
        return elements.trim_start().starts_with('{').then(String::new);
    }
    let fields: Fields<'_> = serde_json::from_str(text).ok().filter(|_| depth > 0)?;
    let found = fields.0.iter().filter_map(|(name, value)| {
        let inner = find_wrapped_array(value.get(), depth - 1)?;
        Some((value.get().len(), if inner.is_empty() { name.to_string() } else { format!("{name}.{inner}") }))
    });
    found.max().map(|(_, path)| path)
}

fn explain(error: JsonError) -> InputError {
    let remedy = match error.kind {
        JsonErrorKind::Io(error) => return error.into(),
        JsonErrorKind::TooLong { .. } => "; if it holds an array of records, pass `--records FIELD`",
        JsonErrorKind::TextAfterArray => {
            "; pass `--records .` to import the elements of each array, or `--format jsonl` to keep each array whole"
        }
        JsonErrorKind::NoArray { .. } => "; check --records",
        JsonErrorKind::Syntax(_) | JsonErrorKind::TooDeep => "",
    };
    InputError::at(error.line, format_args!("{}{remedy}", error.kind))
}
