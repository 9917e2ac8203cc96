//! A minimal Kafka-compatible server, which black-box tests run against.
//!
//! `broker --dir DIR --listen ADDR`
//!
//! Serves the topics in DIR until SIGTERM or SIGINT, and prints `listening ADDR` once clients can connect. Topics are
//! created on demand, with four partitions. On an error it prints `error <kind> <message>` and exits with status 3. For
//! a configurable server, use `headwater serve`.

use std::io::Write;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use headwater::{Broker, Result, TopicConfig};

const USAGE: &str = "usage: broker --dir DIR --listen ADDR";

struct Options {
    dir: String,
    listen: String,
}

impl Options {
    fn parse(mut words: impl Iterator<Item = String>) -> Option<Self> {
        let (mut dir, mut listen) = (None, None);
        while let Some(word) = words.next() {
            match &*word {
                "--dir" => dir = Some(words.next()?),
                "--listen" => listen = Some(words.next()?),
                _ => return None,
            }
        }
        Some(Self { dir: dir?, listen: listen? })
    }
}

fn main() -> ExitCode {
    let Some(options) = Options::parse(std::env::args().skip(1)) else {
        let _ = writeln!(std::io::stderr(), "{USAGE}");
        return ExitCode::from(2);
    };
    match serve(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(std::io::stdout(), "error {} {error}", error.kind());
            ExitCode::from(3)
        }
    }
}

fn serve(options: &Options) -> Result<()> {
    let (stop, stopped) = mpsc::channel();
    ctrlc::set_handler(move || {
        let _ = stop.send(());
    })
    .expect("cannot install the signal handler");

    let mut config = TopicConfig::default();
    config.partitions = 4;
    let broker = Broker::builder().data_dir(&options.dir).create_topics_on_demand(config).open()?;
    // Client test suites often request a replication factor of 3, so accept any value.
    let port = broker.port().any_replication_factor().listen(&options.listen)?;
    let _ = writeln!(std::io::stdout(), "listening {}", port.addr());

    let _ = stopped.recv();
    // Give in-flight requests 5 s to finish. Clients retry the requests that take longer.
    let _ = port.close(Duration::from_secs(5));
    broker.close(Duration::from_secs(30))
}
