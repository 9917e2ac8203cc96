//! The handle through which a source writes records.

use std::fmt::{self, Display};

use crate::broker::topic::handle::Topic;
use crate::common::config::TopicConfig;
use crate::common::record::Record;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::output::Output;
use crate::connect::runtime::position::{Checkpoint, SourcePosition};

/// The buffer for a source's records. The runtime writes it to the log between two polls.
///
/// A topic that does not exist is created, with the pipeline's [settings](crate::connect::SourceBuilder::topic_config).
/// A record goes to its explicit partition, else to
/// that of its key, else to one chosen by its stream. It must go to the same topic and partition when it is repeated.
pub struct Emitter<'a>(pub(in crate::connect) &'a mut Output);

impl Emitter<'_> {
    /// Returns the pipeline's context.
    pub fn context(&self) -> &Context {
        self.0.context()
    }

    /// Returns the name of the pipeline's topic.
    pub fn topic(&self) -> &str {
        self.0.default_topic()
    }

    /// Returns whether the pipeline's topic is compacted.
    #[cfg(any(feature = "files", feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn is_topic_compacted(&self) -> Result<bool, ConnectorError> {
        self.is_compacted(self.topic())
    }

    /// Returns whether `topic` is compacted.
    #[cfg(any(feature = "files", feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn is_compacted(&self, topic: &str) -> Result<bool, ConnectorError> {
        Ok(self.0.is_compacted(topic)?)
    }

    /// Returns the highest position of `stream` that the log has beyond the durable checkpoint.
    #[cfg(any(feature = "postgres", feature = "files"))]
    pub(in crate::connect) fn stored_position(&self, stream: u64) -> Option<u128> {
        self.0.stored_position(stream)
    }

    /// Returns whether the records that an earlier run has stored beyond its checkpoint end exactly at `position`.
    #[cfg(feature = "files")]
    pub(in crate::connect) fn is_marked(&self, position: SourcePosition) -> bool {
        self.0.is_marked(position)
    }

    /// Emits a record to the pipeline's topic.
    ///
    /// A record without a position is never recognised as a repeat. Use that for data that cannot be read twice in the
    /// same order, such as a snapshot. A record that is too large for the topic, or that a transform fails on, is
    /// [rejected](Self::reject).
    ///
    /// # Errors
    /// An error of the log or of `reject`. The source must return it.
    #[inline]
    pub fn emit(
        &mut self,
        position: impl Into<Option<SourcePosition>>,
        record: Record<'_>,
    ) -> Result<(), ConnectorError> {
        self.0.emit(None, position.into(), record)
    }

    /// Emits a record like `model` for each position in `stream` and value.
    #[cfg(feature = "files")]
    pub(in crate::connect) fn emit_run<'r>(
        &mut self,
        stream: u64,
        model: &Record<'r>,
        run: &[(u128, &'r [u8])],
    ) -> Result<(), ConnectorError> {
        self.0.emit_run(stream, model, run)
    }

    /// Emits a record to `topic`. See [`emit`](Self::emit).
    ///
    /// # Errors
    /// Those of `emit`, and [`ConnectorError::Fatal`] if the name is invalid.
    #[inline]
    pub fn emit_to(
        &mut self,
        topic: &str,
        position: impl Into<Option<SourcePosition>>,
        record: Record<'_>,
    ) -> Result<(), ConnectorError> {
        self.0.emit(Some(topic), position.into(), record)
    }

    /// Returns whether records may be changed before they are stored.
    #[cfg(any(feature = "files", feature = "kafka"))]
    pub(in crate::connect) fn has_transforms(&self) -> bool {
        !self.0.transforms.is_empty()
    }

    /// Returns the number of records that the source has emitted or rejected in this session.
    #[cfg(feature = "postgres")]
    pub(in crate::connect) fn emitted(&self) -> u64 {
        self.0.emitted()
    }

    /// Returns the number of records that have become dead letters in this session.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn rejected(&self) -> u64 {
        self.0.rejected
    }

    /// Calls `emit`, which emits one record with `notice` as its header `hw-table`. If that record is dropped or becomes a
    /// dead letter, a tombstone in `topic` carries the header instead.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn with_notice(
        &mut self,
        topic: Option<&str>,
        notice: &[u8],
        emit: impl FnOnce(&mut Self) -> Result<(), ConnectorError>,
    ) -> Result<(), ConnectorError> {
        let before = (self.0.rejected, self.0.dropped);
        emit(self)?;
        if before == (self.0.rejected, self.0.dropped) {
            return Ok(());
        }
        let record = crate::connect::runtime::position::notice_record(notice, self.context().now());
        self.0.emit_unchanged(topic, record.as_record().partition(0))
    }

    /// Reports a record that cannot be stored as it is. If the pipeline has a dead-letter topic, the record goes there
    /// and the source continues. `reason` should say where the record is in the source.
    ///
    /// # Errors
    /// [`ConnectorError::BadRecord`] if the pipeline has no dead-letter topic. The source must return it.
    pub fn reject(
        &mut self,
        position: impl Into<Option<SourcePosition>>,
        record: Record<'_>,
        reason: impl Display,
    ) -> Result<(), ConnectorError> {
        self.0.reject(position.into(), record, &reason.to_string())
    }

    /// Creates `topic` with `partitions` partitions, or adds partitions until it has that many.
    ///
    /// # Errors
    /// An error of the log. The source must return it.
    pub fn ensure_topic(&mut self, topic: &str, partitions: u32) -> Result<(), ConnectorError> {
        // The default count must not hide that a new topic was asked to have no partitions.
        let is_invalid = partitions == 0 && self.context().ownership.broker().topic(topic).open().is_err();
        let count = |present: u32| if is_invalid { 0 } else { present.max(partitions) };
        self.configure_topic(topic, |config| config.partitions = count(config.partitions)).map(drop)
    }

    /// Creates `topic` with the settings that `change` makes, or changes those of the existing one.
    pub(in crate::connect) fn configure_topic(
        &mut self,
        topic: &str,
        change: impl Fn(&mut TopicConfig),
    ) -> Result<Topic, ConnectorError> {
        self.0.ensure_topic(topic, change)
    }

    /// Starts a source transaction, which may span many polls and be larger than memory. In each partition, all its
    /// records but the last get the header [`CONTINUES_HEADER`](crate::connect::CONTINUES_HEADER), so that a sink can
    /// commit them together. The source must return no checkpoint before the transaction ends.
    pub fn begin_transaction(&mut self) {
        self.0.begin_transaction();
    }

    /// Ends the source transaction.
    ///
    /// # Errors
    /// An error of the log. The source must return it.
    pub fn end_transaction(&mut self) -> Result<(), ConnectorError> {
        self.0.end_transaction()
    }

    /// Returns whether the buffer has reached its 4 MiB. The poll should then return, so that the source can
    /// [keep its connection alive](crate::connect::Source::keep_alive) if the log has no space. If it goes on to 16 MiB,
    /// `emit` writes the buffer itself.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.0.is_full()
    }

    /// Makes the emitted records and `checkpoint` durable before it returns. Use it where a restart must know of a step
    /// that the source is about to take, such as creating a replication slot or reading a new stream.
    ///
    /// # Errors
    /// An error of the log. The source must return it.
    pub fn commit(&mut self, checkpoint: Checkpoint) -> Result<(), ConnectorError> {
        self.0.set_checkpoint(checkpoint)?;
        self.0.flush(&mut || Ok(()))
    }
}

impl fmt::Debug for Emitter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Emitter").field("topic", &self.topic()).finish_non_exhaustive()
    }
}
