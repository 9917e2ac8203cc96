//! The consumer's async methods. The steps of an assignment update that can block run on the blocking pool.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::clients::consumer::Consumer;
use crate::clients::consumer::batch::Batch;
use crate::clients::consumer::builder::ConsumerBuilder;
use crate::clients::consumer::event::Event;
use crate::clients::consumer::start_offsets::Resolved;
use crate::clients::consumer::subscription::{Named, Subscription};
use crate::common::config::Start;
use crate::common::error::Result;
use crate::common::types::{Offset, TopicPartition};
use crate::platform::blocking::{Threads, finish};
use crate::platform::cooperative::charge_fetch;
use crate::ring::{Waiting, arm_all};

/// The result of a blocking step of an assignment update.
pub(super) enum Prepared {
    /// The refreshed subscription, and whether its topics or partitions have changed.
    Subscription(Box<Subscription>, Result<bool>),
    /// The start offsets of the newly assigned partitions.
    Starts(Vec<Result<Resolved>>),
}

impl ConsumerBuilder {
    /// Creates the consumer asynchronously; see [`build`](Self::build). If the future is cancelled, the consumer may
    /// join its group and leave it again.
    ///
    /// # Errors
    /// Returns the same errors as [`build`](Self::build).
    pub async fn build_async(self) -> Result<Consumer> {
        self.threads().unblock(move || self.build()).await
    }

    pub(super) fn threads(&self) -> Threads {
        match (&self.broker, self.subscription.named.first()) {
            (Some(broker), _) => broker.registry().context().threads(),
            (None, Some(Named::Open(topic))) => topic.context().threads(),
            (None, _) => Threads::ALLOWED,
        }
    }
}

impl Consumer {
    /// Waits asynchronously for the next batch of records. This is [`poll`](Self::poll) without a timeout, and it works
    /// on any async runtime.
    ///
    /// This method is cancel-safe: the positions advance only when a batch is returned. During a backlog it
    /// yields to the executor every few polls, so timers and other tasks keep running.
    ///
    /// # Errors
    /// Returns the same errors as [`poll`](Self::poll).
    pub async fn poll_async(&mut self) -> Result<Batch<'_>> {
        self.threads.yield_to_receive().await;
        loop {
            self.update_assignment_async().await?;
            if !self.changes.is_empty() {
                // Dropping the events releases the revoked partitions, which can make the group assign others.
                self.changes.clear();
                continue;
            }
            if self.fetch()? {
                charge_fetch();
                break;
            }
            self.wait_async().await;
        }
        Ok(Batch::new(self))
    }

    /// Waits asynchronously for the next [`Event`]. This is [`poll_event`](Self::poll_event) without a timeout, and it
    /// works on any async runtime.
    ///
    /// This method is cancel-safe: the next call reports any pending change, and the positions advance only when
    /// records are returned.
    ///
    /// # Errors
    /// Returns the same errors as [`poll`](Self::poll).
    pub async fn poll_event_async(&mut self) -> Result<Event<'_>> {
        self.threads.yield_to_receive().await;
        loop {
            let updated = self.update_assignment_async().await;
            if let Some(change) = self.pop_change(updated)? {
                return Ok(change);
            }
            if self.fetch()? {
                charge_fetch();
                break;
            }
            self.wait_async().await;
        }
        Ok(Event::Records(Batch::new(self)))
    }

    /// Seeks asynchronously, to an offset, a time or an end of the log; see [`seek_to`](Self::seek_to). If the future is
    /// cancelled, the position stays.
    ///
    /// # Errors
    /// Returns the same errors as [`seek_to`](Self::seek_to).
    pub async fn seek_to_async(&mut self, partition: &TopicPartition, start: Start) -> Result<Offset> {
        let fetcher = self.fetcher.copy_of(partition)?;
        let name = partition.clone();
        let position = self.threads.unblock(move || fetcher.resolve(&name, start)).await?;
        self.fetcher.move_to(partition, position)
    }

    /// Async form of [`oldest_unread_age`](Self::oldest_unread_age).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn oldest_unread_age_async(&self, partition: &TopicPartition) -> Result<Option<Duration>> {
        let fetcher = self.fetcher.copy_of(partition)?;
        let name = partition.clone();
        self.threads.unblock(move || fetcher.age_of_next(&name)).await
    }

    /// Does the work of `update_assignment` without blocking.
    async fn update_assignment_async(&mut self) -> Result<()> {
        self.fetcher.release_fetched();
        self.permit.check()?;
        self.finish_preparing().await?;
        match self.registry.as_ref().filter(|_| self.subscription.may_open_topics()) {
            None => self.refresh_subscription()?,
            Some(registry) if self.subscription.needs_refresh(registry) => {
                let registry = Arc::clone(registry);
                let mut subscription = Box::new(self.subscription.clone());
                self.prepare(move || {
                    let has_changed = subscription.refresh(&registry);
                    Prepared::Subscription(subscription, has_changed)
                })
                .await?;
            }
            Some(_) => {}
        }
        self.sync_assignment()?;
        if self.needs_start_offsets() {
            let starts = self.start_offsets();
            self.prepare(|| Prepared::Starts(starts.resolve())).await?;
        }
        Ok(())
    }

    /// Runs a blocking step and applies its result.
    async fn prepare(&mut self, step: impl FnOnce() -> Prepared + Send + 'static) -> Result<()> {
        self.preparing = Some(self.threads.if_task_has_waker().await.spawn(step));
        self.finish_preparing().await
    }

    async fn finish_preparing(&mut self) -> Result<()> {
        if self.preparing.is_none() {
            return Ok(());
        }
        let _waits = self.joined.as_ref().map(|joined| joined.member().wait());
        finish(&mut self.preparing).await.map_or(Ok(()), |prepared| self.apply_prepared(prepared))
    }

    /// Applies the result of a blocking step. Nothing changes the subscription or `granted` while such a step runs.
    pub(super) fn apply_prepared(&mut self, prepared: Prepared) -> Result<()> {
        match prepared {
            Prepared::Subscription(subscription, has_changed) => {
                self.subscription = *subscription;
                if has_changed? { self.apply_subscription() } else { Ok(()) }
            }
            Prepared::Starts(starts) => self.start_reading(starts),
        }
    }

    async fn wait_async(&self) {
        let _waits = self.joined.as_ref().map(|joined| joined.member().wait());
        if let Some(joined) = &self.joined {
            joined.member().set_timer();
        }
        let mut waiting: Vec<_> = self.notifiers(true).map(Waiting::new).collect();
        poll_fn(|cx| {
            arm_all(&mut waiting, cx.waker());
            // The timer may have fired for another task, whose delay was shorter.
            if let Some((limiter, left)) = self.fetcher.throttled() {
                self.fetcher.wake_after(left, limiter);
            }
            if self.fetcher.is_ready() || self.has_changes() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        // The wait may have ended at once, and the fetch may still find nothing.
        self.threads.yield_to_receive().await;
    }
}
