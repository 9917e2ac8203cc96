//! Adapters for the in-memory peers, one per file. Each also describes the behaviour found in the peer's source code.

pub(crate) mod block_on;
pub(crate) mod bus;
pub(crate) mod crossbeam;
pub(crate) mod crossfire;
pub(crate) mod disruptor;
pub(crate) mod flume;
pub(crate) mod kanal;
pub(crate) mod multiqueue;
pub(crate) mod rtrb;
pub(crate) mod tokio;

pub(crate) use rtrb::CopiesInto;

use crate::memory::{Cell, Stream};

/// Returns whether a plain channel can run `cell`, that is, whether each value goes to only one consumer.
fn is_channel_work(cell: &Cell) -> bool {
    matches!(cell, Cell::Stream(Stream { groups: 1, .. }) | Cell::Rally(_))
}

/// Returns `first` and `n - 1` clones of it. No extra handle stays alive, so a channel can detect that it has a single
/// sender.
fn handles<T: Clone>(first: T, n: usize) -> Vec<T> {
    let mut handles = vec![first];
    while handles.len() < n {
        handles.push(handles[0].clone());
    }
    handles
}
