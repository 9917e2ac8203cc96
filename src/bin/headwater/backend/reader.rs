//! Reads records with the library's consumer, from a directory or a running broker, alone or in a consumer group.

use std::time::Duration;

use headwater::client::Positions;
use headwater::{Broker, Consumer, ConsumerBuilder, Error, Event, Start, Visibility};

use crate::backend::{Reader, RecordCallback};
use crate::exit::{Failure, print_stderr};

/// How long a member that has joined again waits for the partitions that it had.
const REJOIN_WAIT: Duration = Duration::from_secs(1);

/// A [`Reader`] backed by a [`Consumer`].
pub(crate) struct ConsumerReader {
    consumer: Consumer,
    broker: Broker,
    /// The start offsets of the partitions that have not been assigned yet. A group's committed offset takes precedence.
    starts: Positions,
    to_failure: fn(Error) -> Failure,
}

/// Returns a builder for a consumer without a group that reads only the partitions in `from`.
pub(crate) fn of_partitions(broker: &Broker, from: &Positions) -> ConsumerBuilder {
    // The CLI stores no positions, so asking for them need not wait for an fsync.
    let builder = broker.reader(Start::Earliest).visibility(Visibility::APPENDED);
    from.keys().fold(builder, |builder, place| builder.assign(place.topic.as_str(), [place.partition]))
}

impl ConsumerReader {
    pub(crate) fn open(
        broker: &Broker,
        builder: ConsumerBuilder,
        starts: Positions,
        to_failure: fn(Error) -> Failure,
    ) -> Result<Box<dyn Reader>, Failure> {
        let mut reader =
            Self { consumer: builder.build().map_err(to_failure)?, broker: broker.clone(), starts, to_failure };
        reader.seek_to_starts().map_err(to_failure)?;
        Ok(Box::new(reader))
    }

    fn seek_to_starts(&mut self) -> Result<(), Error> {
        for (place, _) in self.consumer.positions() {
            if let Some(start) = self.starts.remove(&place).filter(|_| self.consumer.committed(&place).is_none()) {
                self.consumer.seek(&place, start)?;
            }
        }
        Ok(())
    }

    /// Commits `done` in the partitions that the member owns.
    ///
    /// The group may have removed the member while its output blocked. It then joins again and repeats the commit, or a slow
    /// reader of the output would get the same records for ever.
    fn commit_or_rejoin(&mut self, done: &Positions) -> Result<(), Error> {
        let (consumer, mut done) = (&self.consumer, done.clone());
        done.retain(|place, offset| consumer.position(place).is_some() && consumer.committed(place) != Some(*offset));
        if done.is_empty() {
            return Ok(());
        }
        let before = Vec::from_iter(done.keys().map(|place| consumer.committed(place)));
        match consumer.commit_offsets(done.clone()) {
            Err(Error::Evicted { may_rejoin: true, .. }) => self.rejoin()?,
            Err(Error::Revoked { .. }) => {}
            committed => return committed,
        }
        for ((place, offset), before) in done.into_iter().zip(before) {
            // Outside this range, somebody else has moved the group in the meantime.
            let is_ours = self.consumer.position(&place).is_some()
                && (before..=Some(offset)).contains(&self.consumer.committed(&place));
            let commit = || {
                self.consumer
                    .seek(&place, offset)
                    .and_then(|()| self.consumer.commit_offsets([(place.clone(), offset)]))
            };
            match is_ours.then(commit) {
                None | Some(Err(Error::Evicted { may_rejoin: true, .. } | Error::Revoked { .. })) => {
                    print_stderr(format_args!(
                        "warning: the group rebalanced before offset {offset} of {place} was committed, so the latest records \
                     may be delivered again"
                    ))
                }
                Some(committed) => committed?,
            }
        }
        Ok(())
    }

    /// Polls up to the next assignment, without consuming records.
    fn rejoin(&mut self) -> Result<(), Error> {
        loop {
            let positions = self.consumer.positions();
            let has_read = match self.consumer.poll_event(REJOIN_WAIT)? {
                None | Some(Event::Assigned(_)) => false,
                Some(Event::Records(_)) => true,
                Some(_) => continue,
            };
            return match has_read {
                true => positions.iter().try_for_each(|(place, offset)| self.consumer.seek(place, *offset)),
                false => self.seek_to_starts(),
            };
        }
    }
}

impl Reader for ConsumerReader {
    fn poll(&mut self, wait: Duration, see: &mut RecordCallback<'_>) -> Result<(), Failure> {
        loop {
            match self.consumer.poll_event(wait).map_err(self.to_failure)? {
                None => return Ok(()),
                Some(Event::Records(batch)) => {
                    return batch.iter().try_for_each(|record| see(record.topic(), record.partition(), *record));
                }
                // The consumer would go on without a deleted topic, and the output would look complete.
                Some(Event::Lost(lost)) => {
                    for places in lost.chunk_by(|one, next| one.topic == next.topic) {
                        if let Err(error @ Error::UnknownTopic { .. }) =
                            self.broker.topic(places[0].topic.as_str()).open()
                        {
                            return Err(error.into());
                        }
                    }
                }
                Some(_) => {}
            }
            self.seek_to_starts().map_err(self.to_failure)?;
        }
    }

    fn positions(&self) -> Positions {
        // A partition whose leader has not responded yet is still to be read.
        let mut positions = if self.consumer.group().is_none() { self.starts.clone() } else { Positions::new() };
        positions.extend(self.consumer.positions());
        positions
    }

    fn commit(&mut self, done: &Positions) -> Result<(), Failure> {
        self.commit_or_rejoin(done).map_err(self.to_failure)
    }
}
