//! Prints every record of the topic `check` in a data directory. Crash tests compare the output with the acks that
//! `durable_writer` printed.
//!
//! `durable_dump DIR [--partitions]`
//!
//! Prints, in offset order, `<offset> <crc32 of value> <len>` for each record and `error <kind> <from> <to>` for each
//! unreadable range. If nothing can be read, it prints a single `error <kind> 0 0`, writes the reason to standard error
//! and exits with status 3. It never panics or hangs, whatever the files contain. With `--partitions`, a record's offset
//! is printed as `<partition>:<offset>`.
//!
//! The directory is opened like any broker's, so crash recovery runs. Corrupt ranges are skipped and left unchanged.

use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use headwater::{Broker, Error, OnCorruption, Start};

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let (dir, with_partitions) = match &words[..] {
        [dir] => (dir, false),
        [dir, flag] if flag == "--partitions" => (dir, true),
        _ => {
            let _ = writeln!(std::io::stderr(), "usage: durable_dump DIR [--partitions]");
            return ExitCode::from(2);
        }
    };
    let mut out = BufWriter::new(std::io::stdout().lock());
    let mut next = 0;
    let dumped = dump(Path::new(dir), with_partitions, &mut out, &mut next);
    let status = match dumped {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(out, "error {} {next} {next}", error.kind());
            let _ = writeln!(std::io::stderr(), "{error}");
            ExitCode::from(3)
        }
    };
    let _ = out.flush();
    status
}

/// Prints the records and the corrupt ranges, and advances `next` to the offset after the last one printed.
fn dump(dir: &Path, with_partitions: bool, out: &mut impl Write, next: &mut u64) -> Result<(), Error> {
    if !dir.is_dir() {
        let reason = "the directory does not exist".into();
        return Err(Error::NotADataDirectory { path: dir.into(), reason });
    }
    let broker = Broker::builder().data_dir(dir).on_corruption(OnCorruption::Skip).open()?;
    let topic = broker.topic("check").open()?;
    let mut consumer = topic.consumer(Start::Earliest).build()?;
    while let Some(batch) = consumer.poll(Duration::ZERO)? {
        // `skipped` lists all corrupt ranges before or between the batch's records. Interleave them by offset.
        let mut skipped = batch.skipped().iter().peekable();
        for record in &batch {
            while let Some(corruption) = skipped.next_if(|corruption| corruption.from < record.offset()) {
                let _ = writeln!(out, "error damaged {} {}", corruption.from, corruption.to);
            }
            let crc = crc32fast::hash(record.value());
            let partition = if with_partitions { format!("{}:", record.partition()) } else { String::new() };
            if writeln!(out, "{partition}{} {crc:08x} {}", record.offset(), record.value().len()).is_err() {
                return Ok(()); // Standard output was closed.
            }
            *next = record.offset() + 1;
        }
        for corruption in skipped {
            let _ = writeln!(out, "error damaged {} {}", corruption.from, corruption.to);
            *next = corruption.to;
        }
    }
    Ok(())
}
