//! Settles the deliveries of a route. Each goes to the direct handle that holds its job, and follows the queue if that is lost.

use std::any::Any;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::broker::topic::context::BrokerContext;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicPartition};
use crate::platform::blocking::Threads;
use crate::platform::time::Deadline;
use crate::queue::delivery::{BoxFuture, Delivery, HeldElsewhere};
use crate::queue::resume::Resumed;
use crate::queue::settlement::Settlement;
use crate::ring::stop::StopHandle;
use crate::worker_session::direct::{Direct, DirectDelivery};
use crate::worker_session::follower::Follower;
use crate::worker_session::held::{HeldJobs, Part};

/// The origin of the deliveries that a route hands out.
pub(super) struct RoutedJobs {
    pub(super) jobs: Arc<HeldJobs>,
    pub(super) follower: Arc<Follower>,
    pub(super) partition: TopicPartition,
    pub(super) was_told: Arc<OnceLock<()>>,
    pub(super) gives_jobs_up: bool,
}

impl RoutedJobs {
    fn of(delivery: &Delivery) -> Arc<Self> {
        let origin = delivery.elsewhere().cloned().and_then(|it| (it as Arc<dyn Any + Send + Sync>).downcast().ok());
        origin.expect("the delivery comes from a route")
    }

    fn expired(&self, offset: Offset) -> Error {
        Error::DeliveryExpired { queue: self.follower.queue().into(), partition: self.partition.clone(), offset }
    }

    /// Returns whether the handler may have given up because it was told that the job is lost. The job then has to run again.
    fn is_abandoned(&self) -> bool {
        self.was_told.get().is_some() && self.jobs.has_moved() && self.context().check_open().is_ok()
    }
}

/// The acks of one call that go to one direct handle.
struct Acks {
    direct: Arc<Direct>,
    deliveries: Vec<DirectDelivery>,
    /// The jobs of those deliveries, and the jobs that this handle does not hold.
    sent: Vec<(Arc<RoutedJobs>, Range<Offset>)>,
    unheld: Vec<(Arc<RoutedJobs>, Range<Offset>)>,
    /// Whether no job is known to be cancelled. The caller must learn that the ack of such a job fails.
    may_defer: bool,
}

impl Acks {
    /// Groups `jobs` by their direct handles. Also returns the error for the first job that must not be acked.
    fn of(jobs: &mut [Delivery]) -> (Vec<Self>, Result<()>) {
        let (mut groups, mut result) = (Vec::<Self>::new(), Ok(()));
        for job in jobs {
            job.set_settled();
            let origin = RoutedJobs::of(job);
            if origin.is_abandoned() {
                result = result.and(Err(origin.expired(job.offset())));
                continue;
            }
            for Part { offsets, direct, delivery } in origin.jobs.borrow(&job.offsets()) {
                let index = groups.iter().position(|group| Arc::ptr_eq(&group.direct, &direct)).unwrap_or_else(|| {
                    groups.push(Self {
                        direct,
                        deliveries: Vec::new(),
                        sent: Vec::new(),
                        unheld: Vec::new(),
                        may_defer: true,
                    });
                    groups.len() - 1
                });
                let group = &mut groups[index];
                group.may_defer &= !origin.jobs.signal.is_stopped();
                if delivery.is_some() { &mut group.sent } else { &mut group.unheld }
                    .push((Arc::clone(&origin), offsets));
                group.deliveries.extend(delivery);
            }
        }
        (groups, result)
    }

    /// Takes the `result` of the direct handle. Returns it, unless the jobs have to follow the queue.
    fn note_result(&mut self, result: Result<()>) -> Result<()> {
        if result.is_err() && self.direct.is_lost() {
            self.unheld.append(&mut self.sent);
            return Ok(());
        }
        result
    }

    /// Acks the jobs that the direct handle does not hold on the queue's present owner. Blocks.
    fn follow(&self, deadline: Deadline) -> Result<()> {
        let Some((first, _)) = self.unheld.first() else { return Ok(()) };
        let acks = self.unheld.iter().map(|(origin, offsets)| origin.jobs.jobs_at(offsets).ack());
        let requests = Vec::from_iter(acks.map(|ack| (ack, StopHandle::new())));
        let results = first.follower.call(deadline, true, |direct| direct.resume(&requests))?;
        let gone = self.unheld.iter().zip(results).find(|(_, result)| !matches!(result, Resumed::Acked));
        gone.map_or(Ok(()), |((origin, offsets), _)| Err(origin.expired(offsets.start)))
    }
}

impl HeldElsewhere for RoutedJobs {
    fn context(&self) -> &Arc<BrokerContext> {
        self.follower.search.context()
    }

    fn queue_name(&self) -> &str {
        self.follower.queue()
    }

    fn partition(&self) -> &TopicPartition {
        &self.partition
    }

    fn was_told(&self) -> &Arc<OnceLock<()>> {
        &self.was_told
    }

    fn ack_all(&self, mut jobs: Vec<Delivery>) -> Result<()> {
        let deadline = self.follower.deadline();
        let (groups, mut result) = Acks::of(&mut jobs);
        for mut acks in groups {
            let acked = acks.direct.ack(std::mem::take(&mut acks.deliveries), acks.may_defer);
            result = result.and(acks.note_result(acked)).and(acks.follow(deadline));
        }
        result
    }

    fn ack_all_async(&self, mut jobs: Vec<Delivery>) -> BoxFuture<'static, Result<()>> {
        let deadline = self.follower.deadline();
        Box::pin(async move {
            let (groups, mut result) = Acks::of(&mut jobs);
            for mut acks in groups {
                let acked = acks.direct.ack_async(std::mem::take(&mut acks.deliveries), acks.may_defer).await;
                result = result.and(acks.note_result(acked));
                if !acks.unheld.is_empty() {
                    result = result.and(Threads::ALLOWED.unblock(move || acks.follow(deadline)).await);
                }
            }
            result
        })
    }

    fn settle(&self, offset: Offset, settlement: Settlement) -> Result<()> {
        let deadline = self.follower.deadline();
        if matches!(settlement, Settlement::AckWith(_)) && self.is_abandoned() {
            return Err(self.expired(offset));
        }
        // The error of an attempt that may have taken effect stands, unless a later one succeeds.
        let (mut in_doubt, mut last_direct) = (None, None);
        // An extension outlives its cancelled future, so it must leave the delivery to the job's next settlement.
        let is_extension = matches!(settlement, Settlement::Extend(_));
        let get = if is_extension { HeldJobs::stand_ins } else { HeldJobs::borrow };
        let put_back = |direct: &Arc<Direct>, delivery| {
            if !is_extension {
                self.jobs.put_back(offset, direct, delivery);
            }
        };
        while let Some(Part { direct, delivery, .. }) = get(&self.jobs, &(offset..offset + 1)).pop() {
            if last_direct.replace(Arc::clone(&direct)).is_some_and(|last| Arc::ptr_eq(&last, &direct)) {
                // The job's lock had ended, so it has not moved on.
                put_back(&direct, delivery);
                break;
            }
            match delivery {
                Some(delivery) if !direct.is_lost() => {
                    let (result, delivery) = delivery.settle(settlement.clone());
                    put_back(&direct, delivery);
                    match (result.and_then(|()| direct.wait_for_quorum(&settlement)), &settlement) {
                        (Ok(()), Settlement::Extend(by)) => {
                            self.jobs.set_lock_end(Deadline::after(*by));
                            return Ok(());
                        }
                        (Err(Error::DeliveryExpired { .. }), _) if direct.is_lost() => {}
                        (Err(error), _) if direct.is_lost() => in_doubt = in_doubt.or(Some(error)),
                        (result, _) => return result.map_err(|error| in_doubt.unwrap_or(error)),
                    }
                }
                None if !direct.is_lost() => break,
                delivery => put_back(&direct, delivery),
            }
            self.follower.direct(deadline, &[])?;
        }
        Err(in_doubt.unwrap_or_else(|| self.expired(offset)))
    }

    fn back_off(&self, offsets: Range<Offset>, delay: Duration) {
        let deliveries = self.jobs.stand_ins(&offsets).into_iter().filter_map(|part| part.delivery);
        deliveries.for_each(|delivery| delivery.end(Settlement::BackOff(delay)));
    }

    fn is_held(&self) -> bool {
        self.jobs.has_delivery()
    }

    fn end(&self, offsets: Range<Offset>, settlement: &Settlement) {
        let deliveries = self.jobs.remove(&offsets).into_iter().filter_map(|part| part.delivery);
        deliveries.for_each(|delivery| delivery.end(settlement.clone()));
    }

    fn gives_jobs_up(&self) -> bool {
        self.gives_jobs_up
    }
}
