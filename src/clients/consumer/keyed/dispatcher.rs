//! The thread that polls, hands records to the workers, commits, and gives up what the group wants back.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::broker::group::membership::Waits;
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::partition::Partition;
use crate::clients::consumer::commit::Done;
use crate::clients::consumer::event::Revoked;
use crate::clients::consumer::keyed::Settings;
use crate::clients::consumer::keyed::pool::{Pool, State, Work};
use crate::clients::consumer::keyed::schedule::TrackId;
use crate::clients::consumer::{Change, Consumer};
use crate::common::error::{Damage, Error, Result};
use crate::common::types::{Offset, TopicId, TopicPartition};
use crate::platform::time::Deadline;

pub(crate) struct Feeder<'r, E> {
    consumer: &'r mut Consumer,
    settings: &'r Settings,
    pool: &'r Pool<E>,
    /// What was polled from, by track. A partition that goes and comes back has another track then.
    fed: Vec<Fed>,
    /// The tracks of the partitions that are this consumer's now.
    tracks: BTreeMap<TopicIdPartition, TrackId>,
    /// Partitions that are going.
    leaving: Vec<Leaving>,
    skipped: Vec<Damage>,
}

/// A partition that was polled from.
struct Fed {
    topic: TopicId,
    partition: Arc<Partition>,
    /// What is committed, or need not be.
    committed: Offset,
}

/// Partitions that go once nothing of them is at work any more.
struct Leaving {
    tracks: Vec<TrackId>,
    /// Gives them up when it is dropped; `None` for those that are gone already.
    revoked: Option<Revoked>,
}

/// What the feeder finds.
struct Looked {
    /// How many records may be read.
    room: usize,
    is_idle: bool,
    has_failed: bool,
}

impl<'r, E> Feeder<'r, E> {
    pub(crate) fn new(consumer: &'r mut Consumer, settings: &'r Settings, pool: &'r Pool<E>) -> Self {
        let (fed, tracks, leaving, skipped) = (Vec::new(), BTreeMap::new(), Vec::new(), Vec::new());
        Self { consumer, settings, pool, fed, tracks, leaving, skipped }
    }

    /// Polls, hands out and commits until it is to end.
    pub(crate) fn feed(&mut self) -> Result<()> {
        let Settings { commit_every, idle_timeout, stop, .. } = self.settings;
        let mut next_commit = Deadline::after(*commit_every);
        let mut idle_until = None;
        loop {
            let Looked { room, is_idle, has_failed } = self.look();
            if stop.is_stopped() || has_failed {
                return Ok(());
            }
            self.take_up()?;
            self.hand_over()?;
            if next_commit.left().is_none() {
                self.commit_done().or_else(unless_taken_away)?;
                next_commit = Deadline::after(*commit_every);
            }
            if room > 0 && self.hand_out(room)? {
                idle_until = None;
                continue;
            }
            // Idle before nothing was found: what was done in between may have had something behind it.
            if is_idle {
                let until = idle_timeout.map_or(Deadline::never(), Deadline::after);
                if idle_until.get_or_insert(until).left().is_none() {
                    return Ok(());
                }
            }
            let commit_at = if self.has_to_commit() { next_commit } else { Deadline::never() };
            self.wait(commit_at.earlier(idle_until.unwrap_or(Deadline::never())), is_idle);
        }
    }

    /// Commits what is done and gives up what is leaving, when no worker is left. Has the consumer go on behind what is
    /// done. What the commit came to, and the damage that was passed over.
    pub(crate) fn end(mut self) -> (Result<()>, Vec<Damage>) {
        let handed_over = self.hand_over();
        let committed = handed_over.and(self.commit_done());
        let state = self.pool.state();
        for (place, track) in &self.tracks {
            self.consumer.fetcher.turn_back(*place, state.schedule.done_to(*track));
        }
        drop(state);
        (committed, self.skipped)
    }

    fn look(&self) -> Looked {
        let mut state = self.pool.state();
        let room = self.pool.room(&state);
        state.wants_room = room == 0;
        Looked { room, is_idle: state.schedule.is_idle(), has_failed: state.has_failed() }
    }

    /// Hears what the group and the registry want: partitions that are to go are worked on no further than they are.
    fn take_up(&mut self) -> Result<()> {
        // What failed is met again; what has changed is not.
        let taken_up = self.consumer.take_up();
        for change in std::mem::take(&mut self.consumer.changes) {
            match change {
                Change::Assigned(_) | Change::Unopened(..) => {}
                Change::Revoked(revoked) => {
                    let tracks = self.tracks_of(revoked.positions().map(|(partition, _)| partition));
                    tracks.iter().for_each(|track| self.pool.state().schedule.end_track(*track));
                    self.leaving.push(Leaving { tracks, revoked: Some(revoked) });
                }
                Change::Lost(partitions) => {
                    let tracks = self.tracks_of(partitions.iter());
                    tracks.iter().for_each(|track| self.pool.state().schedule.give_up(*track));
                    self.leaving.push(Leaving { tracks, revoked: None });
                }
            }
        }
        taken_up
    }

    /// The tracks of partitions that are no longer this consumer's.
    fn tracks_of<'a>(&mut self, partitions: impl Iterator<Item = &'a TopicPartition>) -> Vec<TrackId> {
        let gone: Vec<_> = partitions.collect();
        let fed = &self.fed;
        self.tracks.extract_if(.., |_, track| gone.contains(&fed[*track].partition.name())).map(|gone| gone.1).collect()
    }

    /// Commits and gives up what is leaving, where all that was begun is done.
    fn hand_over(&mut self) -> Result<()> {
        let (gone, leaving) = std::mem::take(&mut self.leaving).into_iter().partition(|it| self.has_ended(it));
        self.leaving = leaving;
        let mut handed_over = Ok(());
        for Leaving { tracks, revoked } in Vec::into_iter(gone) {
            if revoked.is_some() {
                handed_over = handed_over.and(self.commit(&tracks).or_else(unless_taken_away));
            }
            tracks.iter().for_each(|track| self.pool.state().schedule.forget(*track));
            drop(revoked);
        }
        handed_over
    }

    fn has_ended(&self, leaving: &Leaving) -> bool {
        let state = self.pool.state();
        leaving.tracks.iter().all(|track| state.schedule.has_ended(*track))
    }

    /// Has the consumer count as alive though it does not poll, until the guard is dropped.
    pub(crate) fn waits(&self) -> Option<Waits> {
        self.consumer.joined.as_ref().map(|joined| joined.member().wait())
    }

    /// Waits for whatever there is to be done. Records are not waited for where there is no room for them.
    fn wait(&self, deadline: Deadline, is_known_idle: bool) {
        let Self { consumer, settings, pool, leaving, .. } = self;
        let waits = self.waits();
        let group = consumer.joined.as_ref().map_or_else(Deadline::never, |joined| joined.member().deadline());
        let has_room = !pool.state().wants_room;
        let partitions = if has_room { consumer.fetcher.news() } else { Vec::new() };
        let news: Vec<_> = consumer.news(&partitions).chain([pool.news(), settings.stop.news()]).collect();
        let is_new = |state: &State<E>| {
            state.has_failed()
                || state.wants_room && pool.room(state) > 0
                || !is_known_idle && state.schedule.is_idle()
                || leaving.iter().any(|it| it.tracks.iter().all(|track| state.schedule.has_ended(*track)))
        };
        crate::ring::wait_any(&news, deadline.earlier(group), || {
            let has_news = settings.stop.is_stopped()
                || consumer.has_changes()
                || has_room && consumer.fetcher.has_news()
                || is_new(&pool.state());
            has_news.then_some(())
        });
        drop(waits);
    }

    /// Reads at most so many records and hands them to the workers. Whether there was anything.
    fn hand_out(&mut self, room: usize) -> Result<bool> {
        let found = self.consumer.fetcher.fetch_at_most(room);
        let found = self.consumer.unless_gone(found)?;
        let fetcher = &self.consumer.fetcher;
        self.skipped.extend_from_slice(fetcher.skipped());
        let touched = fetcher.lent();
        let mut state = self.pool.state();
        for index in 0..fetcher.len() {
            let (record, topic, partition) = fetcher.record(index).expect("it is one of those that are lent");
            let place = (topic.id(), partition);
            let track = *self.tracks.entry(place).or_insert_with(|| {
                let touched = touched.iter().find(|done| done.place() == place).expect("a record of it is lent");
                let partition = Arc::clone(&touched.partition);
                self.fed.push(Fed { topic: place.0, partition, committed: record.offset() });
                state.schedule.add_track(record.offset())
            });
            let held = fetcher.hold(index).expect("it is one of those that are lent");
            let work = Work { held, partition: Arc::clone(&self.fed[track].partition) };
            state.schedule.add(track, record.offset(), record.key(), work);
        }
        for Done { topic, partition, offset } in touched {
            // Where there was no record yet, what was passed over is committed with the first one.
            if let Some(track) = self.tracks.get(&(topic, partition.name().partition)) {
                state.schedule.pass_to(*track, offset);
            }
        }
        drop(state);
        self.pool.tell_workers();
        Ok(found)
    }

    /// Whether there is something to commit, or soon will be.
    fn has_to_commit(&self) -> bool {
        let state = self.pool.state();
        let is_behind = |track: &TrackId| self.fed[*track].committed < state.schedule.done_to(*track);
        self.consumer.joined.is_some() && (state.schedule.outstanding() > 0 || self.tracks.values().any(is_behind))
    }

    /// Commits what is done of the partitions that stay.
    fn commit_done(&mut self) -> Result<()> {
        let tracks: Vec<_> = self.tracks.values().copied().collect();
        self.commit(&tracks)
    }

    fn commit(&mut self, tracks: &[TrackId]) -> Result<()> {
        let Some(joined) = &self.consumer.joined else { return Ok(()) };
        let state = self.pool.state();
        let done_to = |track: &TrackId| (*track, state.schedule.done_to(*track));
        let is_behind = |(track, offset): &(TrackId, Offset)| self.fed[*track].committed < *offset;
        let further: Vec<_> = tracks.iter().map(done_to).filter(is_behind).collect();
        drop(state);
        if further.is_empty() {
            return Ok(());
        }
        let done = |(track, offset): &(TrackId, Offset)| {
            let Fed { topic, partition, .. } = &self.fed[*track];
            Done { topic: *topic, partition: Arc::clone(partition), offset: *offset }
        };
        joined.committer.commit(&further.iter().map(done).collect::<Vec<_>>())?;
        further.into_iter().for_each(|(track, offset)| self.fed[track].committed = offset);
        Ok(())
    }
}

/// A commit that came too late ends nothing: the partition is another's, which does again what was not committed, and
/// the next poll tells of it. Anything else is an error.
fn unless_taken_away(error: Error) -> Result<()> {
    match error {
        Error::Revoked { .. } | Error::Evicted { may_rejoin: true, .. } => Ok(()),
        error => Err(error),
    }
}
