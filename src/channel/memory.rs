//! Creating a channel in memory.

use crate::channel::receiver::{self, Receiver};
use crate::channel::sender::{self, Sender};
use crate::common::config::OnFull;
use crate::common::error::{Error, Result};
use crate::ring::capacity::CAPACITY_MAX;
use crate::ring::mpmc;

/// Creates a channel in memory that is full at exactly `capacity` values. It needs no broker and no codec.
///
/// # Panics
/// If [`try_bounded`] would fail. In particular, there is no channel with a capacity of 0.
#[track_caller]
pub fn bounded<T>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    bounded_with(capacity, OnFull::Block)
}

/// Creates a channel like [`bounded`], whose sends follow `on_full` when it is full.
///
/// With [`OnFull::Reject`], they fail with [`SendError::Full`](super::SendError::Full). With [`OnFull::DropOldest`], each drops the
/// oldest value, and [`Backlog::dropped`](super::Backlog::dropped) counts it. While permits have all slots, a send drops its own value,
/// and `reserve` fails.
///
/// ```
/// let (sender, receiver) = headwater::channel::bounded_with(2, headwater::OnFull::DropOldest);
/// sender.send_batch(&mut vec![1, 2, 3])?;
/// assert_eq!(receiver.recv_batch(10)?.ack()?, [2, 3]);
/// assert_eq!(receiver.backlog()?.dropped, 1);
/// # anyhow::Ok(())
/// ```
///
/// # Panics
/// As [`bounded`].
#[track_caller]
pub fn bounded_with<T>(capacity: usize, on_full: OnFull) -> (Sender<T>, Receiver<T>) {
    match with_policy(capacity, on_full) {
        Ok(halves) => halves,
        Err(error) => panic!("{error}"),
    }
}

/// Creates a channel like [`bounded`], for a capacity that comes from a user.
///
/// # Errors
/// [`Error::InvalidConfig`] unless the capacity is from 1 to 2^30, and its slots can be allocated.
pub fn try_bounded<T>(capacity: usize) -> Result<(Sender<T>, Receiver<T>)> {
    with_policy(capacity, OnFull::Block)
}

fn with_policy<T>(capacity: usize, on_full: OnFull) -> Result<(Sender<T>, Receiver<T>)> {
    let invalid = |limit| Error::InvalidConfig { setting: "capacity", value: capacity.to_string(), limit };
    if !(1..=CAPACITY_MAX).contains(&capacity) {
        return Err(invalid(format!("1 to {CAPACITY_MAX} values are allowed")));
    }
    let no_memory = || invalid("there is no memory for this many values; use a smaller capacity".into());
    mpmc::bounded_with(capacity, on_full).map(halves).ok_or_else(no_memory)
}

/// Creates a channel in memory that is never full, so a send never waits. It frees its memory as its values are received, in
/// steps of up to 64 MiB.
///
/// Only the process's memory limits the backlog. Prefer [`bounded`] wherever a sender can be faster than its receivers.
pub fn unbounded<T>() -> (Sender<T>, Receiver<T>) {
    halves(mpmc::unbounded())
}

#[inline]
fn halves<T>((writer, reader): (mpmc::Writer<T>, mpmc::Reader<T>)) -> (Sender<T>, Receiver<T>) {
    (Sender(sender::Flavor::Memory(writer)), Receiver::new(receiver::Flavor::Memory(reader)))
}
