//! Reads records with the library's consumer, from a directory or a running broker, alone or in a consumer group.

use std::collections::BTreeSet;
use std::time::Duration;

use headwater::client::Positions;
use headwater::{Alert, Broker, Consumer, ConsumerBuilder, Error, Event, Start, TopicPartition, Visibility, memory};

use crate::backend::{Reader, RecordCallback};
use crate::exit::{Exit, Failure, escape_control_chars, print_stderr};

/// How long a member that has joined again waits for the partitions that it had.
const REJOIN_WAIT: Duration = Duration::from_secs(1);

/// A [`Reader`] backed by a [`Consumer`].
pub(crate) struct ConsumerReader {
    consumer: Consumer,
    /// The start offsets of the partitions that have no position yet. A group's committed offset takes precedence.
    starts: Positions,
    /// The first position in each partition.
    started: Positions,
    /// The alerts of a remote broker's handle, or `None` for a directory.
    alerts: Option<memory::Consumer<Alert>>,
    is_bounded: bool,
}

/// Returns a builder for a consumer without a group.
pub(crate) fn without_group(broker: &Broker) -> ConsumerBuilder {
    // A reader that stays at the end has the leader epoch there, which a seek to that offset would not give it. The CLI stores
    // no positions, so asking for them need not wait for an fsync.
    broker.reader(Start::Latest).visibility(Visibility::APPENDED)
}

/// Returns a builder for a consumer of only the partitions in `from`.
pub(crate) fn of_partitions(broker: &Broker, from: &Positions) -> ConsumerBuilder {
    from.keys().fold(without_group(broker), |builder, place| builder.assign(place.topic.as_str(), [place.partition]))
}

pub(crate) fn print_alert(alert: &Alert) {
    print_stderr(format_args!("alert {}", escape_control_chars(&alert.to_string())));
}

impl ConsumerReader {
    pub(crate) fn open(
        consumer: Consumer,
        mut starts: Positions,
        alerts: Option<memory::Consumer<Alert>>,
    ) -> Result<Box<dyn Reader>, Error> {
        if consumer.group().is_none() {
            // A partition without a start has just been added.
            consumer.assignment().into_iter().for_each(|place| _ = starts.entry(place).or_insert(0));
        }
        let mut reader = Self { consumer, starts, started: Positions::new(), alerts, is_bounded: false };
        reader.seek_to_starts()?;
        Ok(Box::new(reader))
    }

    fn seek_to_starts(&mut self) -> Result<(), Error> {
        for (place, position) in self.consumer.positions() {
            let start =
                self.starts.remove(&place).filter(|_| self.consumer.committed(&place).is_none()).unwrap_or(position);
            if start != position {
                self.consumer.seek(&place, start)?;
            }
            self.started.entry(place).or_insert(start);
        }
        Ok(())
    }

    fn failure(&self, error: Error) -> Failure {
        if self.alerts.is_some() { Failure::remote(error) } else { error.into() }
    }

    /// Prints the alerts. Fails if a bounded read has lost records that it has returned, because its end may never come.
    fn report_alerts(&mut self) -> Result<(), Failure> {
        while let Some(Ok(Some(alert))) = self.alerts.as_mut().map(memory::Consumer::try_recv) {
            match &alert {
                Alert::LogDiverged { partition, offsets, .. }
                    if self.is_bounded && self.started.get(partition) != Some(&offsets.end) =>
                {
                    let message = format!(
                        "{partition} lost the records {offsets:?} while it was being read; run the command again"
                    );
                    return Err(Failure::new(Exit::Failed, "offset_out_of_range", message));
                }
                alert => print_alert(alert),
            }
        }
        Ok(())
    }

    /// Fails if one of the partitions was `lost` with its topic. The consumer would go on, and the output would look complete.
    fn check_topics(&self, lost: &[TopicPartition]) -> Result<(), Error> {
        let topics = BTreeSet::from_iter(self.consumer.subscription());
        let deleted = lost.iter().find(|place| !topics.contains(&place.topic));
        deleted.map_or(Ok(()), |place| Err(Error::TopicDeleted { topic: place.topic.to_string() }))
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
            let (mut lost, mut has_read) = (Vec::new(), None);
            match self.consumer.poll_event(REJOIN_WAIT) {
                Ok(None | Some(Event::Assigned(_))) => has_read = Some(false),
                Ok(Some(Event::Records(_))) => has_read = Some(true),
                Ok(Some(Event::Lost(partitions))) => lost = partitions,
                other => drop(other?),
            }
            match has_read {
                Some(true) => {
                    return positions.iter().try_for_each(|(place, offset)| self.consumer.seek(place, *offset));
                }
                Some(false) => return self.seek_to_starts(),
                None => self.check_topics(&lost)?,
            }
        }
    }
}

impl Reader for ConsumerReader {
    fn set_bounded(&mut self) {
        self.is_bounded = true;
    }

    fn poll(&mut self, wait: Duration, see: &mut RecordCallback<'_>) -> Result<(), Failure> {
        loop {
            let lost = match self.consumer.poll_event(wait) {
                Ok(None) => return Ok(()),
                Ok(Some(Event::Records(batch))) => {
                    return batch.iter().try_for_each(|record| see(record.topic(), record.partition(), *record));
                }
                Ok(Some(Event::Lost(partitions))) => Ok(partitions),
                other => other.map(|_| Vec::new()),
            };
            let handled = lost.and_then(|lost| self.check_topics(&lost)).and_then(|()| self.seek_to_starts());
            handled.map_err(|error| self.failure(error))?;
            self.report_alerts()?;
        }
    }

    fn positions(&self) -> Positions {
        // A partition whose leader has not responded yet is still to be read.
        let unread = self.consumer.assignment().into_iter().map(|place| (place, 0));
        let mut positions = Positions::from_iter(unread);
        positions.extend(self.consumer.positions());
        positions
    }

    fn commit(&mut self, done: &Positions) -> Result<(), Failure> {
        self.commit_or_rejoin(done).map_err(|error| self.failure(error))?;
        self.report_alerts()
    }
}
