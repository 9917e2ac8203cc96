//! `headwater export`: writes a topic's records to a file that `import` can read.

mod compression;
mod destination;
mod file_type;

use std::ffi::OsString;
use std::io::{self, BufWriter, IntoInnerError, IsTerminal, Write, stdout};
use std::path::Path;

use clap::Args;
use headwater::TopicPartition;
use headwater::client::Positions;
use headwater::input::table::parse_delimiter;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde::Serialize;

use crate::args::offset::TimeRange;
use crate::args::topic::topic_and_operand;
use crate::backend::ReadBackend;
use crate::backend::target::Target;
use crate::commands::consume::{BoundedReader, RangeOptions};
use crate::commands::export::compression::Encoder;
use crate::commands::export::destination::Destination;
use crate::commands::export::file_type::{FileFormat, FileType};
use crate::exit::{Exit, Failure, print_stderr};
use crate::format::delimited::Delimited;
use crate::format::json_line::Line;
use crate::format::table::{Survey, Table, refusal};
use crate::format::terminal;
use crate::format::xlsx::{self, Workbook};
use crate::format::{Format, Printer, TableOptions};
use crate::output::Output;
use crate::signal::StopSignal;

#[derive(Args)]
pub(crate) struct Export {
    /// Topic to export. With --topic, the only operand is the file
    #[arg(value_name = "TOPIC", required_unless_present = "topic")]
    topic_operand: Option<OsString>,
    /// File to write: .jsonl, .ndjson, .json, .csv or .tsv, each with an optional .gz, .zst or .xz, or .xlsx. An existing
    /// file is replaced when the export is complete. `-` means standard output [default: standard output]
    #[arg(value_name = "FILE")]
    file: Option<OsString>,
    /// Topic to export, instead of the operand
    #[arg(long, short)]
    topic: Option<String>,
    #[command(flatten)]
    range: RangeOptions,
    /// Output format. Only json and json-array keep every byte [default: what the file name says, otherwise json]
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<FileFormat>,
    /// In CSV and TSV, write this text for null and absent fields, such as NA or \N [default: nothing]
    #[arg(long, value_name = "TEXT", value_parser = parse_null, conflicts_with = "metadata", allow_hyphen_values = true)]
    null: Option<String>,
    /// In CSV, the character between the cells: comma, semicolon, tab or pipe [default: comma]
    #[arg(long, alias = "separator", value_name = "CHARACTER", value_parser = parse_cell_delimiter)]
    delimiter: Option<u8>,
    /// In CSV and TSV, start with a byte order mark, by which Excel recognises UTF-8
    #[arg(long)]
    bom: bool,
    #[command(flatten)]
    table: TableOptions,
    #[command(flatten)]
    target: Target,
}

/// Accepts the delimiters that `import` detects. Text that contains any of them is always quoted.
fn parse_cell_delimiter(text: &str) -> Result<u8, &'static str> {
    parse_delimiter(text).ok().filter(|byte| b",;\t|".contains(byte)).ok_or("use comma, semicolon, tab or pipe")
}

fn parse_null(text: &str) -> Result<String, &'static str> {
    let needs_quotes = text.contains([',', '"', '\t', '\r', '\n']);
    if needs_quotes { Err("it cannot contain a comma, a quote, a tab or a line break") } else { Ok(text.into()) }
}

#[derive(Serialize)]
struct Exported<'a> {
    topic: &'a str,
    records: u64,
    file: String,
}

pub(crate) fn export(options: &Export, output: &mut Output) -> Result<(), Failure> {
    let (topic, file) = topic_and_operand(options.topic.as_deref(), [&options.topic_operand, &options.file])?;
    // Opening standard output by its name would start at another position than the shell has chosen.
    let file = file.filter(|file| !["-", "/dev/stdout", "/dev/fd/1"].iter().any(|name| file == name)).map(Path::new);
    let FileType { format, compression, note } = FileType::choose(file, options.format)?;
    if format == FileFormat::Xlsx && file.is_none() && stdout().is_terminal() {
        return Err(Failure::usage("a workbook cannot be shown on a terminal; name a file, such as out.xlsx"));
    }
    if format == FileFormat::Value && options.table.metadata {
        return Err(Failure::usage("--metadata applies only to tables; pass --format csv or --format json"));
    }
    if options.null.is_some() && !matches!(format, FileFormat::Csv | FileFormat::Tsv) {
        return Err(Failure::usage("--null applies only to CSV and TSV"));
    }
    if options.bom && !matches!(format, FileFormat::Csv | FileFormat::Tsv) {
        return Err(Failure::usage("--bom applies only to CSV and TSV"));
    }
    if let Some(delimiter) = options.delimiter {
        if format != FileFormat::Csv {
            return Err(Failure::usage("--delimiter applies only to CSV"));
        }
        if options.null.as_ref().is_some_and(|null| null.as_bytes().contains(&delimiter)) {
            return Err(Failure::usage("the text of --null cannot contain the delimiter"));
        }
    }
    let stop = StopSignal::install_with_deadline()?;
    let mut store = options.target.open_to_read(std::slice::from_ref(&topic))?;
    let ends = options.range.ends(&mut *store, &topic)?;
    let starts = options.range.starts_before(&mut *store, &ends)?;
    let (times, limit) = (options.range.times()?, options.range.limit);
    let mut records = Records { store, starts, ends, times, limit, stop, shows_progress: file.is_some(), count: 0 };
    let mut notes = Vec::from_iter(note.map(String::from));
    if let Some(path) = file {
        let file_error = |error| Failure::file(path.display(), &error);
        let destination = Destination::create(path).map_err(file_error)?;
        let mut out = BufWriter::with_capacity(64 << 10, Encoder::new(destination, compression)?);
        notes.extend(write(&mut records, format, options, &mut out)?);
        out.into_inner().map_err(IntoInnerError::into_error)?.finish()?.commit().map_err(file_error)?;
        let file = path.display().to_string();
        let message = format!("{} records of {topic} exported to {file}", records.count);
        output.print(&Exported { topic: topic.as_str(), records: records.count, file }, message)?;
    } else {
        notes.extend(terminal::escaping(output, |mut out| write(&mut records, format, options, &mut out))?);
    }
    output.flush()?;
    for note in notes {
        print_stderr(if output.is_json() {
            serde_json::json!({ "note": note }).to_string()
        } else {
            format!("note: {note}")
        });
    }
    records.store.close()
}

/// Writes the records, and returns notes on what the format did not keep.
fn write(
    records: &mut Records,
    format: FileFormat,
    options: &Export,
    out: &mut dyn Write,
) -> Result<Vec<String>, Failure> {
    match format {
        FileFormat::Value | FileFormat::Json => {
            let mut printer = Printer::new(if format == FileFormat::Json { Format::Json } else { Format::Value });
            records.read(|line| printer.print(out, line.topic, line.partition, line.record))?;
            Ok(Vec::new())
        }
        FileFormat::JsonArray => {
            out.write_all(b"[")?;
            let mut separator = "\n";
            records.read(|line| {
                out.write_all(std::mem::replace(&mut separator, ",\n").as_bytes())?;
                Ok(serde_json::to_writer(&mut *out, line).map_err(io::Error::from)?)
            })?;
            out.write_all(b"\n]\n")?;
            Ok(Vec::new())
        }
        FileFormat::Csv | FileFormat::Tsv => {
            let (table, mut notes) = records.survey(false, options.table.metadata)?;
            let mut null = options.null.clone().unwrap_or_default();
            if table.has_metadata() && !null.is_empty() {
                null.clear();
                notes.push("--null was not applied, because the column _types marks the nulls".into());
            }
            let writer = Delimited {
                delimiter: if format == FileFormat::Csv { options.delimiter.unwrap_or(b',') } else { b'\t' },
                is_raw: options.table.raw,
                null,
            };
            if records.count > 0 {
                if options.bom {
                    out.write_all("\u{feff}".as_bytes())?;
                }
                writer.write_row(out, &table.header())?;
            }
            records.read(|line| Ok(writer.write_row(out, &table.row(line)?)?))?;
            Ok(notes)
        }
        FileFormat::Xlsx => {
            let (table, notes) = records.survey(true, options.table.metadata)?;
            let header = table.header();
            xlsx::check_row(&header).map_err(|reason| {
                Failure::new(Exit::Failed, "invalid_record", format!("the name of {reason}; export to a .csv file"))
            })?;
            let mut workbook = Workbook::new(out, options.table.raw)?;
            workbook.write_row(&header)?;
            records.read(|line| {
                let row = table.row(line)?;
                xlsx::check_row(&row).map_err(|reason| refusal(line, &reason))?;
                Ok(workbook.write_row(&row)?)
            })?;
            workbook.finish()?;
            Ok(notes)
        }
    }
}

/// The records to export: those with the right timestamps in a fixed range of offsets, which can be read more than once.
struct Records {
    store: Box<dyn ReadBackend>,
    starts: Positions,
    ends: Positions,
    times: TimeRange,
    limit: Option<u64>,
    stop: StopSignal,
    shows_progress: bool,
    /// The number of records that the last pass has read.
    count: u64,
}

impl Records {
    /// Reads the records once to choose a table's columns, and narrows the range to the records that it has read. With
    /// `--limit`, another pass might otherwise take different records from each partition.
    fn survey(&mut self, is_workbook: bool, wants_metadata: bool) -> Result<(Table, Vec<String>), Failure> {
        let mut survey = Survey::new(is_workbook);
        let mut ends = self.starts.clone();
        let mut rows = 0;
        self.read(|line| {
            rows += 1;
            if is_workbook && rows > xlsx::MAX_RECORDS {
                let reason = format!(
                    "an Excel sheet holds {} records; select fewer with --from, --until or --limit, or export to a .csv file",
                    xlsx::MAX_RECORDS
                );
                return Err(refusal(line, &reason));
            }
            let partition = TopicPartition { topic: line.topic.clone(), partition: line.partition };
            ends.insert(partition, line.record.offset() + 1);
            survey.add(line)
        })?;
        self.ends = ends;
        Ok(survey.finish(wants_metadata))
    }

    /// Calls `visit` on each record, in offset order within each partition.
    fn read(&mut self, mut visit: impl FnMut(&Line<'_>) -> Result<(), Failure>) -> Result<(), Failure> {
        let progress = if self.shows_progress { self.progress_bar() } else { ProgressBar::hidden() };
        let reader = self.store.reader(self.starts.clone())?;
        let mut reader = BoundedReader::new(reader, Some(self.ends.clone()), self.times, self.limit);
        let mut count = 0;
        while !self.stop.is_requested()
            && reader.poll(&mut |topic, partition, record| {
                count += 1;
                visit(&Line { topic, partition, record })
            })?
        {
            progress.set_position(if self.limit.is_some() { count } else { reader.read });
        }
        self.count = count;
        if self.stop.is_requested() && !reader.is_done()? {
            let detail =
                format!("{count} records were read, and the export is incomplete; no regular file was changed");
            return Err(Failure::interrupted().with_detail(detail));
        }
        Ok(())
    }

    fn progress_bar(&self) -> ProgressBar {
        let length =
            |(partition, start): (_, &u64)| self.ends.get(partition).map_or(0, |end| end.saturating_sub(*start));
        let records = self.starts.iter().map(length).sum::<u64>().min(self.limit.unwrap_or(u64::MAX));
        let style = ProgressStyle::with_template("{bar:40} {pos} of {len} records, {eta} left")
            .expect("the progress bar template is valid");
        ProgressBar::new(records).with_style(style).with_finish(ProgressFinish::AndClear)
    }
}
