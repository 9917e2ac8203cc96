//! Reads records with the library's consumer, from a directory or a running broker, alone or in a consumer group.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use headwater::client::Positions;
use headwater::{
    Alert, Broker, Consumer, ConsumerBuilder, Error, Event, Offset, Start, Topic, TopicPartition, Visibility, memory,
};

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
    topics: Vec<Topic>,
    /// The offsets at which the read ends, if it does.
    ends: Option<Positions>,
}

/// Returns a builder for a consumer without a group.
pub(crate) fn without_group(broker: &Broker) -> ConsumerBuilder {
    // A reader that stays at the end has the leader epoch there, which a seek to that offset would not give it. The CLI stores
    // no positions, so asking for them need not wait for an fsync.
    broker.reader(Start::Latest).visibility(Visibility::Committed)
}

/// Returns a builder for a consumer of only the partitions in `from`.
pub(crate) fn of_partitions(broker: &Broker, from: &Positions) -> ConsumerBuilder {
    from.keys().fold(without_group(broker), |builder, place| builder.assign(place.topic.as_str(), [place.partition]))
}

pub(crate) fn print_alert(alert: &Alert) {
    print_stderr(format_args!("alert {}", escape_control_chars(&alert.to_string())));
}

fn lost_records(partition: &TopicPartition, offsets: &Range<Offset>) -> Failure {
    let message = format!("{partition} lost the records {offsets:?} while it was being read; run the command again");
    Failure::new(Exit::Failed, "offset_out_of_range", message)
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
        let topics = consumer.subscription();
        let mut reader = Self { consumer, starts, started: Positions::new(), alerts, topics, ends: None };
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

    fn to_failure(&self) -> fn(Error) -> Failure {
        if self.alerts.is_some() { Failure::remote } else { Failure::from }
    }

    /// Prints the alerts. Fails if a bounded read has lost records that it has returned, because its end may never come.
    fn report_alerts(&mut self) -> Result<(), Failure> {
        while let Some(Ok(Some(alert))) = self.alerts.as_mut().map(memory::Consumer::try_recv) {
            match &alert {
                // A group's commit may have diverged before the command started.
                Alert::LogDiverged { partition, offsets, .. }
                    if self.ends.is_some()
                        && (self.consumer.group().is_none() || self.started.get(partition) != Some(&offsets.end)) =>
                {
                    return Err(lost_records(partition, offsets));
                }
                alert => print_alert(alert),
            }
        }
        Ok(())
    }

    /// Fails if a topic has been deleted. The consumer would go on, and the output would look complete.
    fn check_topics(&self) -> Result<(), Error> {
        let left = BTreeSet::from_iter(self.consumer.subscription().iter().map(Topic::id));
        let deleted = self.topics.iter().find(|topic| !left.contains(&topic.id()));
        deleted.map_or(Ok(()), |topic| Err(Error::TopicDeleted { topic: topic.name().to_string() }))
    }

    /// Fails if a remote log ends before the read does. Call it after a poll that has found nothing.
    fn check_ends(&self) -> Result<(), Failure> {
        for (place, end) in self.ends.iter().flatten().filter(|_| self.alerts.is_some()) {
            if let (Some(position), Some(0)) = (self.consumer.position(place), self.consumer.partition_lag(place))
                && position < *end
            {
                return Err(lost_records(place, &(position..*end)));
            }
        }
        Ok(())
    }

    /// Commits `done` in the partitions that the member owns.
    ///
    /// The group may have removed the member while its output blocked. It then joins again and repeats the commit, or a slow
    /// reader of the output would get the same records for ever.
    fn commit_or_rejoin(&mut self, done: &Positions) -> Result<(), Error> {
        let (consumer, mut done) = (&mut self.consumer, done.clone());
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
                false => self.check_topics().and_then(|()| self.seek_to_starts()),
            };
        }
    }
}

impl Reader for ConsumerReader {
    fn set_ends(&mut self, ends: &Positions) {
        self.ends = Some(ends.clone());
    }

    fn poll(&mut self, wait: Duration, see: &mut RecordCallback<'_>) -> Result<(), Failure> {
        let to_failure = self.to_failure();
        loop {
            let has_records = match self.consumer.poll_event(wait).map_err(to_failure)? {
                Some(Event::Records(batch)) => {
                    batch.iter().try_for_each(|record| see(record.topic(), record.partition(), *record))?;
                    // The caller commits the offsets that it has written out.
                    batch.mark_processed();
                    Some(true)
                }
                event => event.map(|_| false),
            };
            self.check_topics().map_err(to_failure)?;
            self.report_alerts()?;
            match has_records {
                None => return self.check_ends(),
                Some(true) => return Ok(()),
                Some(false) => self.seek_to_starts().map_err(to_failure)?,
            }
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
        self.commit_or_rejoin(done).map_err(self.to_failure())?;
        self.report_alerts()
    }
}
