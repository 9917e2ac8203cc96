//! Workloads F to N: channels and rings between the threads of one process.

mod payload;
pub(crate) mod harness;
mod cores;
pub(crate) mod stream;
mod rally;
pub(crate) mod peers;
#[cfg(feature = "memory")]
pub(crate) mod headwater;

use std::fmt;

use crate::harness::Result;

pub(crate) use harness::PARKS;
pub(crate) use payload::PayloadKind;
pub(crate) use rally::{Pause, Rally};
pub(crate) use stream::{LOST, Stream};

/// One in-memory workload with its parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cell {
    /// Workloads F to M: throughput.
    Stream(Stream),
    /// Workload N: ping-pong latency.
    Rally(Rally),
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cell::Stream(stream) => write!(f, "stream {stream}"),
            Cell::Rally(rally) => write!(f, "rally {rally}"),
        }
    }
}

impl Cell {
    /// Parses the words of the `Display` output.
    pub(crate) fn parse(words: &[&str]) -> Result<Self> {
        match words {
            ["stream", words @ ..] => Ok(Cell::Stream(Stream::parse(words)?)),
            ["rally", words @ ..] => Ok(Cell::Rally(Rally::parse(words)?)),
            _ => Err(format!("cannot parse the in-memory cell `{}`", words.join(" ")).into()),
        }
    }
}
