//! Compares Headwater's Kafka listener with other servers over loopback.
//!
//! This process runs the clients. Each cell starts a new server process in an empty directory. The servers are:
//! - Headwater.
//! - NATS JetStream with file storage.
//! - *Plain sockets*, which only read the requests and write the responses. They show the upper limit for loopback on
//!   this machine.
//!
//! There are two kinds of client. *The loop* (`kafka.rs`, `jetstream.rs`) encodes one batch and pipelines requests, so
//! it measures the server. librdkafka shows what a typical application gets. `benches/compare/README.md` describes the
//! method and its caveats.

#[path = "../../src/machine.rs"]
mod machine;
#[path = "../../src/digits.rs"]
mod digits;
mod figures;
mod meter;
mod kafka;
mod jetstream;
mod librdkafka;
mod server;
mod plan;
mod report;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use rustix::process::{Resource, getrlimit, setrlimit};

use crate::plan::Scale;
use crate::server::Kind;

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: headwater-compare-kafka [--quick] [--rows TEXT] [--servers TEXT,…] [--rounds N] [--dir DIR]
       [--nats PROGRAM]… [--out FILE]

  --quick     Use short runs and one round, which is less accurate
  --rows      Run only the tables whose title contains TEXT, ignoring case
  --servers   Run only the servers whose name starts with one of these prefixes
  --rounds    Runs per measurement, of which the median is reported (default: 3)
  --dir       Directory for the servers' data (default: ./target/compare)
  --nats      Path of a nats-server; repeatable (default: target/peers/bin/nats-server and the one in $PATH)
  --out       Also write the tables to FILE, replacing its contents

The tables go to standard output, the progress to standard error.";

fn main() -> ExitCode {
    let mut words = std::env::args().skip(1).peekable();
    let done = if words.next_if(|word| word == server::SERVE).is_some() {
        server::serve(words)
    } else {
        Options::parse(words).and_then(|options| match options {
            Some(options) => options.run(),
            None => {
                println!("{USAGE}");
                Ok(())
            }
        })
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

struct Options {
    scale: Scale,
    /// Lower-case text that a table's title must contain. Empty selects all tables.
    rows: String,
    /// Lower-case name prefixes of the servers to run. Empty selects all servers.
    servers: Vec<String>,
    dir: PathBuf,
    nats: Vec<PathBuf>,
    out: Option<PathBuf>,
}

impl Options {
    /// Parses the command line. Returns `None` if it asks for help.
    fn parse(mut words: impl Iterator<Item = String>) -> Result<Option<Self>> {
        let mut options = Options {
            scale: Scale::FULL,
            rows: String::new(),
            servers: Vec::new(),
            dir: PathBuf::from("target/compare"),
            nats: Vec::new(),
            out: None,
        };
        let mut rounds = None;
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} needs a value\n\n{USAGE}"));
            match word.as_str() {
                "--quick" => options.scale = Scale::QUICK,
                "--rows" => options.rows = value()?.to_lowercase(),
                "--servers" => options.servers = value()?.to_lowercase().split(',').map(str::to_owned).collect(),
                "--rounds" => rounds = Some(value()?.parse()?),
                "--dir" => options.dir = value()?.into(),
                "--nats" => options.nats.push(value()?.into()),
                "--out" => options.out = Some(value()?.into()),
                // `cargo bench` adds this to every benchmark.
                "--bench" => {}
                "--help" | "-h" => return Ok(None),
                _ => return Err(format!("unknown argument {word}\n\n{USAGE}").into()),
            }
        }
        options.scale.rounds = rounds.unwrap_or(options.scale.rounds);
        if options.scale.rounds == 0 {
            return Err("--rounds must be at least 1".into());
        }
        Ok(Some(options))
    }

    fn run(self) -> Result<()> {
        allow_many_connections()?;
        std::fs::create_dir_all(&self.dir)?;
        let dir = self.dir.canonicalize()?;
        let mut file = self.out.as_ref().map(std::fs::File::create).transpose()?;
        let mut say = |text: String| -> Result<()> {
            print!("{text}");
            std::io::stdout().flush()?;
            file.as_mut().map_or(Ok(()), |file| file.write_all(text.as_bytes()))?;
            Ok(())
        };
        let command: Vec<String> = std::env::args().collect();
        say(report::head(&command.join(" "), &dir))?;
        let mut tables = plan::tables(&self.found()?);
        tables.retain(|table| table.title.to_lowercase().contains(&self.rows));
        for table in tables {
            say(report::table(&table, &table.measure(&self.scale, &dir)))?;
        }
        Ok(())
    }

    /// Returns the selected servers that are installed.
    fn found(&self) -> Result<Vec<Kind>> {
        let mut servers = vec![Kind::Headwater];
        let here = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/peers");
        let mut nats = self.nats.clone();
        if nats.is_empty() {
            nats.extend(Some(here.join("bin/nats-server")).filter(|program| program.exists()));
            nats.push("nats-server".into());
        }
        for program in nats {
            match Kind::jet_stream(&program) {
                Ok(server) if !servers.contains(&server) => servers.push(server),
                Ok(_) => {}
                Err(error) => eprintln!("skipping {}: {error}", program.display()),
            }
        }
        servers.push(Kind::Hollow);
        servers.retain(|server| {
            let name = server.name().to_lowercase();
            self.servers.is_empty() || self.servers.iter().any(|begin| name.starts_with(begin))
        });
        Ok(servers)
    }
}

/// Raises the soft limit on open files, usually 1,024, to the hard limit. The servers inherit the new limit.
fn allow_many_connections() -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    Ok(setrlimit(Resource::Nofile, limit)?)
}
