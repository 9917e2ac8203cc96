//! The timer of a standalone broker's transaction coordinator. In a cluster, the coordinator's node has a task instead.
//!
//! The timer aborts timed-out transactions, expires transactional IDs and prunes the index of aborted transactions. It
//! runs without a listener or requests. Its thread starts only once the broker has had a transaction.

use std::sync::{Arc, Once};
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::state_store::changelog::Changelog;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicIdPartition};
use crate::log::isolation::{AbortResult, TRANSACTION_TOPIC, TransactionCoordinator};
use crate::platform::sync::plain::Mutex;
use crate::platform::timer::{Timed, Timer};

use super::coordinator::Transactions;

/// Maximum time between two checks for timed-out transactions. It limits how late the timer notices a new transaction,
/// a failed abort or a change of the system clock.
const TICK_MAX: Duration = Duration::from_secs(1);
/// Delay of the first check. It is not zero, so that a manual clock needs no thread.
const FIRST_TICK: Duration = Duration::from_millis(1);
/// Interval at which expired transactional IDs and obsolete aborted transactions are removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

impl Broker {
    /// Sets up the transaction coordinator of a newly opened broker. A standalone broker also finishes the transactions
    /// that were committing, aborting or timed out at the restart, and starts the timeout timer.
    pub(crate) fn start_transaction_coordinator(&self, is_node: bool) {
        let context = self.registry().context();
        let timer = self.service(|| TransactionTimer {
            ticker: Arc::new(Ticker {
                state: Mutex::new(Some(TickState { broker: self.detached(), cleanup_at: Duration::ZERO })),
                timer: context.timers.create("headwater-transactions", &context.clock),
            }),
            transactions: Transactions::of(self),
            context: Arc::clone(context),
            started: Once::new(),
        });
        context.transaction_coordinator.get_or_init(|| Arc::<TransactionTimer>::downgrade(&timer));
        if !is_node && Changelog::exists(self.registry(), TRANSACTION_TOPIC) {
            timer.ticker.tick();
            // Start the timer even if the transaction changelog could not be read, so that the next tick retries.
            timer.start_timer();
        }
    }
}

/// Handle that keeps the transaction timeout timer running. The broker holds a reference. So does each `read_committed`
/// reader, because a reader may outlive the `Broker` value.
struct TransactionTimer {
    ticker: Arc<Ticker>,
    transactions: Arc<Transactions>,
    context: Arc<BrokerContext>,
    started: Once,
}

/// The state of the transaction timeout timer. [`TransactionTimer`] shares it with the thread that runs the checks.
#[derive(Debug)]
struct Ticker {
    /// The timer's broker handle and cleanup schedule, locked during each tick. Dropping the [`TransactionTimer`] sets
    /// this to `None`, so that the timer thread cannot keep the data directory locked.
    state: Mutex<Option<TickState>>,
    timer: Timer,
}

#[derive(Debug)]
struct TickState {
    broker: Broker,
    /// The uptime of the broker's clock at which expired transactional IDs and obsolete aborted transactions are next
    /// removed.
    cleanup_at: Duration,
}

impl Ticker {
    /// Aborts the timed-out transactions and, when due, removes expired transactional IDs and obsolete aborted
    /// transactions. Returns the time until the next call, or `None` once the broker is closed.
    fn tick(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let TickState { broker, cleanup_at } = state.as_mut()?;
        let context = broker.registry().context();
        context.check_open().ok()?;
        let Ok(Some(coordinator)) = Transactions::if_any(broker) else { return Some(TICK_MAX) };
        if !seeded_bug!("timer_never_aborts_transactions") {
            coordinator.expire(broker);
        }
        if context.clock.uptime() >= *cleanup_at {
            *cleanup_at = context.clock.uptime().saturating_add(CLEANUP_INTERVAL);
            coordinator.clean_up(broker);
        }
        // A deadline in the past belongs to a failed abort, which is retried after `TICK_MAX`.
        let next = coordinator.next_timeout(context.clock.now()).filter(|next| !next.is_zero());
        Some(next.map_or(TICK_MAX, |next| next.min(TICK_MAX)))
    }
}

impl Timed for Ticker {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let next = self.tick().map(|delay| self.timer.due_in(delay));
        if next.is_none() {
            self.timer.stop();
        }
        next
    }
}

impl TransactionCoordinator for TransactionTimer {
    fn last_stable_offset(&self, partition: TopicIdPartition, end: Offset) -> Result<Offset> {
        // A remote broker cannot read the internal topics.
        if self.context.check_has_data().is_err() {
            return Ok(end);
        }
        Ok(self.transactions.coordinator()?.map_or(end, |coordinator| coordinator.stable_end(partition, end)))
    }

    fn abort(&self, partition: TopicIdPartition, producer_id: i64, epoch: i16) -> Result<AbortResult> {
        let broker = self.ticker.state.lock().as_ref().map(|state| state.broker.clone());
        let broker = broker.ok_or(Error::Closed { what: "the broker" })?;
        let Some(coordinator) = Transactions::if_any(&broker)? else { return Ok(AbortResult::NotOpen) };
        coordinator.abort_in_partition(&broker, partition, producer_id, epoch)
    }

    fn start_timer(&self) {
        // Without a timer, client requests still abort timed-out transactions.
        self.started.call_once(|| _ = self.ticker.timer.after(FIRST_TICK, &self.ticker));
    }
}

impl BrokerService for TransactionTimer {
    fn end(&self) {}

    fn wait_ended(&self) {
        drop(self.ticker.state.lock());
    }
}

impl Drop for TransactionTimer {
    fn drop(&mut self) {
        let state = self.ticker.state.lock().take();
        drop(state);
    }
}
