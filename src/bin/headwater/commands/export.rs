//! `headwater export`: writes a topic's records to a file that `import` can read.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use clap::Args;
use headwater::TopicName;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use crate::backend::target::{IfMissing, Target};
use crate::commands::consume::{BoundedReader, RangeOptions};
use crate::exit::Failure;
use crate::format::{Format, Printer};
use crate::output::Output;
use crate::signal::StopSignal;

#[derive(Args)]
pub(crate) struct Export {
    /// File to write, which is overwritten if it exists; `-` means standard output [default: standard output]
    file: Option<PathBuf>,
    /// Topic to export
    #[arg(long)]
    topic: String,
    #[command(flatten)]
    range: RangeOptions,
    /// Output format. Only json is lossless [default: csv for a .csv file, otherwise json]
    #[arg(long, value_enum)]
    format: Option<Format>,
    #[command(flatten)]
    target: Target,
}

#[derive(Serialize)]
struct Exported<'a> {
    topic: &'a str,
    records: u64,
    file: String,
}

pub(crate) fn export(options: &Export, output: &mut Output) -> Result<(), Failure> {
    let topic = TopicName::new(&options.topic).map_err(headwater::Error::from)?;
    let file = options.file.as_ref().filter(|file| file.as_os_str() != "-");
    let is_csv = file.and_then(|file| file.extension()).is_some_and(|extension| extension == "csv");
    let format = options.format.unwrap_or(if is_csv { Format::Csv } else { Format::Json });
    let mut stop = StopSignal::install_with_deadline()?;
    let mut store = options.target.open(IfMissing::Fail)?;
    store.set_isolation_level(options.range.isolation_level());
    let ends = options.range.ends(&mut *store, &topic)?;
    let starts = options.range.starts(&mut *store, &topic)?;
    let wanted = starts.iter().map(|(place, start)| ends.get(place).map_or(0, |end| end.saturating_sub(*start))).sum();
    let progress = if file.is_some() { bar(wanted) } else { ProgressBar::hidden() };
    let mut out: Box<dyn Write + '_> = match file {
        Some(path) => {
            let file = File::create(path).map_err(|error| Failure::file(path.display(), &error))?;
            Box::new(BufWriter::new(NamedFile { file, name: path.display().to_string() }))
        }
        None => Box::new(&mut *output),
    };
    let mut printer = Printer::new(format);
    let mut reading = BoundedReader::new(store.reader(starts)?, Some(ends), options.range.limit);
    let mut records = 0;
    while !stop.is_requested()
        && reading.poll(&mut |topic, partition, record| {
            records += 1;
            printer.print(&mut out, topic, partition, record)
        })?
    {
        progress.set_position(records);
    }
    out.flush()?;
    drop(out);
    progress.finish_and_clear();
    let is_interrupted = stop.is_requested() && !reading.is_done()?;
    reading.end()?;
    if is_interrupted {
        return Err(Failure::interrupted().with_detail(format_args!("{records} records were exported")));
    }
    if let Some(path) = file {
        let file = path.display().to_string();
        let words = format!("{records} records of {topic} exported to {file}");
        output.print(&Exported { topic: topic.as_str(), records, file }, words)?;
    }
    store.close()
}

/// A file writer that adds the file's name to the message of each write error.
struct NamedFile {
    file: File,
    name: String,
}

impl Write for NamedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.name)))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn bar(records: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{bar:40} {pos} of {len} records, {eta} left")
        .expect("the progress bar template is valid");
    ProgressBar::new(records).with_style(style)
}
