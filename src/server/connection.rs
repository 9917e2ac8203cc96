//! Helpers that Kafka and HTTP connections share: the reasons for closing, and writes with a timeout.

use std::future::Future;
use std::io::{self, IoSlice};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, timeout, timeout_at};

use crate::kafka::framing::Refusal;
use crate::kafka::protocol::wire::Pieces;
use crate::net::stream::Stream;
use crate::net::task::Panicked;

/// Lent pieces in one call to the system.
const SLICES: usize = 64;

/// Why a connection ended, other than by the client's wish or the broker's.
#[derive(Debug)]
pub(super) enum End {
    Refused(Refusal),
    Broken(io::Error),
    Late,
    /// It has not logged in, or not in time.
    Denied,
    Panicked,
}

impl From<Refusal> for End {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<Panicked> for End {
    fn from(Panicked: Panicked) -> Self {
        Self::Panicked
    }
}

impl From<io::Error> for End {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}

/// Writes an answer. `patience` is for the client to read some of it.
pub(super) async fn send(stream: &mut Stream<'_>, mut answer: Pieces, patience: Duration) -> Result<(), End> {
    while !answer.is_empty() {
        let mut slices = [IoSlice::new(&[]); SLICES];
        let written = timeout(patience, stream.write_vectored(answer.slices(&mut slices))).await;
        match written.map_err(|_| End::Late)?? {
            0 => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
            written => answer.advance(written),
        }
    }
    // What TLS has taken may not have left yet.
    Ok(timeout(patience, stream.flush()).await.map_err(|_| End::Late)??)
}

/// The output of `future`, which has until `late`, if there is such a time.
pub(super) async fn in_time<T>(late: Option<Instant>, future: impl Future<Output = Result<T, End>>) -> Result<T, End> {
    match late {
        Some(late) => timeout_at(late, future).await.map_err(|_| End::Late)?,
        None => future.await,
    }
}
