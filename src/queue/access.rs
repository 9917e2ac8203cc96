//! The permissions and the quota of every operation on a queue. Handles, worker sessions and an operator's commands all
//! use this table.

use crate::broker::auth::caller::Caller;
use crate::broker::auth::quota::{Meter, QuotaKey, QuotaType};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::context::BrokerContext;
use crate::common::config::OnThrottle;
use crate::common::error::Result;
use crate::common::types::TopicName;
use crate::queue::job_info::{JobAction, JobState};

/// An operation on a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    /// Opening the queue, and taking and settling its jobs.
    Work,
    /// Counting the jobs of the topics that the caller may describe, or listing the workers.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    Count,
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    Describe,
    Peek,
    PeekDead,
    LookUp,
    /// Cancelling or rescheduling a job.
    Steer,
    Pause,
    Redrive,
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    Purge,
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    PurgeDead,
}

/// What an operation needs on the queue's group, on each of its topics and on its dead-letter topics, and the quota that
/// the bytes of its jobs count against.
type Rule = (Operation, &'static [Operation], &'static [Operation], Option<QuotaType>);

impl Access {
    fn rule(self) -> Rule {
        use Operation::{Delete, Describe, Read, Write};
        use QuotaType::{Fetch, Produce};
        match self {
            Self::Work => (Read, &[Read], &[Write], Some(Fetch)),
            Self::Count => (Describe, &[], &[], None),
            Self::Describe => (Describe, &[Describe], &[], None),
            Self::Peek => (Describe, &[Read], &[], Some(Fetch)),
            Self::PeekDead => (Describe, &[Describe], &[Read], Some(Fetch)),
            Self::LookUp => (Describe, &[Read], &[Read], Some(Fetch)),
            Self::Steer => (Read, &[Read], &[Read], Some(Fetch)),
            Self::Pause => (Read, &[Read], &[], None),
            Self::Redrive => (Read, &[Write], &[Read], Some(Produce)),
            Self::Purge => (Delete, &[Read], &[], None),
            Self::PurgeDead => (Delete, &[Describe], &[Read], None),
        }
    }

    /// Returns the operations of which an action on one job consists. Each returns the job's record.
    pub(crate) fn of_action(action: JobAction) -> &'static [Self] {
        match action {
            JobAction::LookUp => &[Self::LookUp],
            JobAction::Cancel | JobAction::RunNow | JobAction::RunAt(_) | JobAction::RunAfter(_) => &[Self::Steer],
            JobAction::Redrive => &[Self::LookUp, Self::Redrive],
        }
    }

    pub(crate) fn of_peek(state: JobState) -> Self {
        if state == JobState::Dead { Self::PeekDead } else { Self::Peek }
    }

    /// Returns the permissions that this operation needs on `queue`, which has the topics `sources` and `dead_letters`.
    pub(crate) fn needs<'a>(
        self,
        queue: &'a str,
        sources: &[&'a str],
        dead_letters: &[&'a str],
    ) -> Vec<(Operation, Resource<'a>)> {
        let (on_group, on_sources, on_dead_letters, _) = self.rule();
        let mut needs = Vec::new();
        for (topics, operations) in [(sources, on_sources), (dead_letters, on_dead_letters)] {
            needs.extend(topics.iter().flat_map(|topic| operations.iter().map(|it| (*it, Resource::topic(*topic)))));
        }
        needs.push((on_group, Resource::group(queue)));
        needs
    }

    /// Checks that `caller` has what the operation [`needs`](Self::needs).
    ///
    /// # Errors
    /// As [`Caller::check`].
    pub(crate) fn check(self, caller: &Caller, queue: &str, sources: &[&str], dead_letters: &[&str]) -> Result<()> {
        self.needs(queue, sources, dead_letters).iter().try_for_each(|(operation, it)| caller.check(*operation, it))
    }

    pub(crate) fn quota(self) -> Option<QuotaType> {
        self.rule().3
    }

    /// Returns the meter for the jobs of `topic` that `caller` moves with this operation, if any quota may apply. The
    /// application itself is exempt.
    pub(crate) fn meter(self, context: &BrokerContext, caller: &Caller, topic: &TopicName) -> Option<Meter> {
        let (principal, quota) = caller.principal().zip(self.quota()).filter(|_| context.limiter.is_on())?;
        let payer = Some(QuotaKey { principal: principal.clone(), client: "".into() });
        Some(Meter::new(&context.limiter, quota, payer, Some(topic.clone())))
    }

    /// Blocks while `caller` has used up its quota for this operation in one of `topics`.
    ///
    /// # Errors
    /// As [`Meter::pass`].
    pub(crate) fn wait_for_quota<'a>(
        self,
        context: &BrokerContext,
        caller: &Caller,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<()> {
        let mut meters = topics.into_iter().filter_map(|topic| self.meter(context, caller, topic));
        meters.try_for_each(|mut meter| meter.pass(|| 0, OnThrottle::Wait, || context.check_open()))
    }

    /// Counts `bytes` of jobs of `topic` against the quota of `caller`.
    pub(crate) fn charge(self, context: &BrokerContext, caller: &Caller, topic: &TopicName, bytes: usize) {
        // A quota that has just been set to zero rejects the next call.
        if let Some(mut meter) = self.meter(context, caller, topic)
            && meter.throttle_time().is_ok()
        {
            meter.charge(bytes);
        }
    }
}

/// Checks that `caller` may create the dead-letter topic `name`, as for any topic.
///
/// # Errors
/// As [`Caller::check`].
pub(crate) fn check_create(caller: &Caller, name: &TopicName) -> Result<()> {
    if caller.may(Operation::Create, &Resource::CLUSTER) {
        return Ok(());
    }
    caller.check(Operation::Create, &Resource::topic(name.as_str()))
}

/// Checks that `caller` may raise the size limit of the dead-letter topic `name`.
///
/// # Errors
/// As [`Caller::check`].
pub(crate) fn check_enlarge(caller: &Caller, name: &TopicName) -> Result<()> {
    caller.check(Operation::AlterConfigs, &Resource::topic(name.as_str()))
}

/// Returns whether a denial of `operation` comes from creating or enlarging a dead-letter topic. Nothing else that a worker
/// does needs these.
pub(crate) fn is_about_dead_letters(operation: &str) -> bool {
    [Operation::Create, Operation::AlterConfigs].iter().any(|it| it.as_str() == operation)
}
