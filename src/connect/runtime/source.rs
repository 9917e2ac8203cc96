//! The [`Source`] trait.

use std::time::Duration;

use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;

/// A function that connects to a source's other system, and returns how many bytes that keeps for the pipeline. It
/// returns `None` if it cannot find out. See [`Source::retention_probe`].
pub type RetentionProbe = Box<dyn FnMut() -> Option<u64> + Send>;

/// A connector that reads another system, so that a pipeline can write its data to topics.
///
/// A source must be able to repeat everything after a [`Checkpoint`]. The runtime drops the repeated records that the
/// log already has, so each record is stored exactly once. All calls come from the pipeline's thread. They may block,
/// but need timeouts, because a pipeline stops only between calls.
///
/// ```
/// use headwater::connect::{Checkpoint, ConnectorError, Context, Emitter, Source, SourcePosition};
/// use headwater::{Broker, Record};
/// use std::time::Duration;
///
/// /// Counts from 0 to 99.
/// struct Counter(u8);
///
/// impl Source for Counter {
///     fn open(&mut self, _: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
///         self.0 = from.map_or(0, |checkpoint| checkpoint.0[0]);
///         Ok(())
///     }
///
///     fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
///         if self.0 == 100 {
///             out.context().wait(wait);
///             return Ok(None);
///         }
///         out.emit(SourcePosition { stream: 0, at: self.0.into() }, Record::new(&self.0.to_string()))?;
///         self.0 += 1;
///         Ok(Some(Checkpoint(vec![self.0])))
///     }
/// }
///
/// let broker = Broker::in_memory()?;
/// broker.source("numbers", Counter(0)).start()?.wait_until_caught_up(Duration::from_secs(60))?;
/// assert_eq!(broker.topic("numbers").open()?.offsets(0)?, 0..100);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Source: Send {
    /// Returns the connector's type, such as `postgres`, for the pipeline's status.
    fn connector(&self) -> &'static str {
        "custom"
    }

    /// Connects, and prepares to read what follows `from`, the last durable checkpoint. It is `None` at the first start.
    ///
    /// # Errors
    /// [`ConnectorError::Gap`] if the data after `from` no longer exists. A source never skips it.
    fn open(&mut self, context: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError>;

    /// Emits the records that are available, waiting up to `wait` for the first. Returns soon after `out`
    /// [is full](Emitter::is_full), even in the middle of a transaction.
    ///
    /// A returned checkpoint must cover every record emitted so far. It may also be returned without any records.
    ///
    /// # Errors
    /// The source's own errors, and those of `out`.
    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError>;

    /// Reports that everything up to `durable` is fsynced in the log, so that the other system may discard it. Not
    /// every checkpoint is confirmed; `from` in [`open`](Self::open) is durable too.
    ///
    /// # Errors
    /// The source's own errors.
    fn confirm(&mut self, durable: &Checkpoint) -> Result<(), ConnectorError> {
        let _ = durable;
        Ok(())
    }

    /// Returns whether the source knows that more records may be on their way, although the last poll had none. The
    /// pipeline then does not count as [caught up](crate::connect::Pipeline::wait_until_caught_up).
    fn is_behind(&self) -> bool {
        false
    }

    /// Keeps the connection open without reading. It is called about once a second instead of [`poll`](Self::poll) while
    /// the log has no space.
    ///
    /// # Errors
    /// The source's own errors.
    fn keep_alive(&mut self) -> Result<(), ConnectorError> {
        Ok(())
    }

    /// Disconnects. It is called after each [`open`](Self::open), also a failed one, when the pipeline stops or retries.
    fn close(&mut self) {}

    /// Returns a function that measures what the other system keeps for `pipeline`, such as the WAL of a replication
    /// slot, while the source cannot [report](Context::set_retained_bytes) that itself. This call must not block.
    ///
    /// While the pipeline is retrying or has failed, another thread calls the function every 10 seconds. The function
    /// needs timeouts, and outlives the source. Without one, the status of such a pipeline has no size.
    fn retention_probe(&self, pipeline: &str) -> Option<RetentionProbe> {
        let _ = pipeline;
        None
    }

    /// Returns whether the source answers requests for snapshots, which only this crate's sources can read.
    #[doc(hidden)]
    fn takes_snapshots(&self) -> bool {
        false
    }

    /// Returns whether the other system may delete unread data while the pipeline waits at a bad record, as the rotation of a log
    /// does. Bad records then go to a dead-letter topic by default.
    #[doc(hidden)]
    fn cannot_wait(&self) -> bool {
        false
    }

    /// Checks the settings, the connection and the privileges, and changes nothing. The pipeline may be running
    /// elsewhere.
    ///
    /// # Errors
    /// The error that would keep the pipeline from running.
    fn check(&mut self, pipeline: &str) -> Result<(), ConnectorError> {
        let _ = pipeline;
        Ok(())
    }

    /// Returns what the owner of the other system should know before the pipeline starts. `pipelines check` shows it after
    /// [`check`](Self::check).
    fn cautions(&self) -> Vec<String> {
        Vec::new()
    }

    /// Deletes what the source has created in the other system, such as a replication slot, because the pipeline is
    /// dropped. Succeeds if there is nothing to delete.
    ///
    /// # Errors
    /// The source's own errors. The pipeline's checkpoint is then kept.
    fn remove(&mut self, pipeline: &str, last: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        let _ = (pipeline, last);
        Ok(())
    }
}

impl<S: Source + ?Sized> Source for Box<S> {
    fn connector(&self) -> &'static str {
        (**self).connector()
    }

    fn open(&mut self, context: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        (**self).open(context, from)
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        (**self).poll(out, wait)
    }

    fn confirm(&mut self, durable: &Checkpoint) -> Result<(), ConnectorError> {
        (**self).confirm(durable)
    }

    fn is_behind(&self) -> bool {
        (**self).is_behind()
    }

    fn keep_alive(&mut self) -> Result<(), ConnectorError> {
        (**self).keep_alive()
    }

    fn close(&mut self) {
        (**self).close();
    }

    fn retention_probe(&self, pipeline: &str) -> Option<RetentionProbe> {
        (**self).retention_probe(pipeline)
    }

    fn takes_snapshots(&self) -> bool {
        (**self).takes_snapshots()
    }

    fn cannot_wait(&self) -> bool {
        (**self).cannot_wait()
    }

    fn check(&mut self, pipeline: &str) -> Result<(), ConnectorError> {
        (**self).check(pipeline)
    }

    fn cautions(&self) -> Vec<String> {
        (**self).cautions()
    }

    fn remove(&mut self, pipeline: &str, last: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        (**self).remove(pipeline, last)
    }
}
