//! The state of one client connection.

use std::any::Any;
use std::collections::HashMap;
use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::batch::ProducerStamp;
use crate::broker::listener_stats::ClientSnapshot;
use crate::broker::partition::append_request::FailureLatch;
use crate::kafka::context::misdirection::Refusals;
use crate::net::security::auth_state::AuthState;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::wire::protocol::messages::queue_admin::CLI_CLIENT_ID;

/// The kind of client on a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClientKind {
    /// The Rust API or the CLI.
    Headwater,
    Kafka,
}

/// The maximum number of failed or undecided batches that a connection remembers. They take a few MiB.
const PREVIOUS_BATCHES_MAX: usize = 32 << 10;

/// Per-connection state that lasts across requests.
#[derive(Debug)]
pub(crate) struct ConnectionState {
    pub(super) address: SocketAddr,
    /// The local host and port that the client connected to.
    pub(super) reached: (String, u16),
    /// The `client.id` of the connection's most recent request. This lock guards no other data.
    pub(super) client_id: Mutex<Arc<str>>,
    /// Whether a request has had Headwater's `client.id`. Its clients start every connection with one, whichever ID the
    /// application has chosen.
    is_headwater: AtomicBool,
    /// The progress of the client's authentication on this connection. This lock guards no other data.
    pub(super) auth_state: Mutex<AuthState>,
    /// A value that a request handler has cached for the connection's next request, such as the log segments that a
    /// fetch has open.
    pub(super) kept: Mutex<Option<Box<dyn Any + Send>>>,
    /// The batches on which the client's next ones depend. This lock guards no other data.
    pub(crate) produce_order: Mutex<ProduceOrder>,
    /// This lock guards no other data.
    pub(super) refusals: Mutex<Refusals>,
}

impl ConnectionState {
    pub(crate) fn new(address: SocketAddr, reached: SocketAddr, standing: AuthState) -> Self {
        let reached = (reached.ip().to_canonical().to_string(), reached.port());
        let client_id = Mutex::new("".into());
        let (auth_state, kept, produce_order) = (Mutex::new(standing), Mutex::default(), Mutex::default());
        Self {
            address,
            reached,
            client_id,
            is_headwater: AtomicBool::new(false),
            auth_state,
            kept,
            produce_order,
            refusals: Mutex::default(),
        }
    }

    /// Records the `client.id` of the latest request.
    pub(crate) fn set_client_id(&self, client_id: &Arc<str>) {
        let mut known = self.client_id.lock();
        if !Arc::ptr_eq(&known, client_id) {
            *known = Arc::clone(client_id);
            // Relaxed: the flag guards no other data, and a connection reads its requests in order.
            self.is_headwater.fetch_or(&**client_id == CLI_CLIENT_ID, Ordering::Relaxed);
        }
    }

    pub(super) fn client_kind(&self) -> ClientKind {
        // Relaxed: see `set_client_id`.
        if self.is_headwater.load(Ordering::Relaxed) { ClientKind::Headwater } else { ClientKind::Kafka }
    }

    /// Returns the client's ID, principal and address for monitoring.
    pub(crate) fn snapshot(&self) -> ClientSnapshot {
        ClientSnapshot {
            client_id: self.client_id.lock().to_string(),
            principal: self.auth_state.lock().principal(),
            addr: self.address,
        }
    }

    /// Returns whether the client has authenticated.
    pub(crate) fn is_known(&self) -> bool {
        self.auth_state.lock().is_authenticated()
    }

    /// Returns whether the client's user has been removed, or has another password, since it logged in.
    pub(crate) fn is_revoked(&self) -> bool {
        self.auth_state.lock().is_revoked()
    }

    /// Completes when the client's current login [is revoked](Self::is_revoked).
    pub(crate) async fn revoked(&self) {
        let revocation = self.auth_state.lock().revocation().cloned();
        match revocation {
            Some(revocation) => revocation.wait().await,
            None => std::future::pending().await,
        }
    }

    /// Returns whether the next frame is a raw SASL token rather than a request.
    pub(crate) fn expects_token(&self) -> bool {
        self.auth_state.lock().expects_token()
    }

    /// Drops the value that a request handler cached for the connection's next request, such as open log segments.
    /// Called when the connection is idle.
    pub(crate) fn drop_cached(&self) {
        let kept = self.kept.lock().take();
        // Drop the value outside the lock, because it may be large.
        drop(kept);
    }
}

/// The last batch of each idempotent producer and partition on a connection, if it has failed or may still fail with a
/// retriable error. The batch that directly follows it must then fail too.
///
/// No producer gets stuck: the batch that it sends again does not follow the last one, so it starts afresh.
#[derive(Debug, Default)]
pub(crate) struct ProduceOrder {
    /// The sequence of the next batch, and the last batch's outcome. The key is a randomly keyed hash of the partition,
    /// producer ID and epoch, so that a long topic name takes no space.
    last: HashMap<u64, (i32, PreviousBatch)>,
    /// The number of entries at which those of committed batches are removed.
    prune_at: usize,
}

/// The outcome of the batch before the one that is being handled.
#[derive(Debug)]
pub(crate) enum PreviousBatch {
    /// It was rejected with this retriable error code.
    Rejected(i16),
    /// It was proposed to Raft with this latch.
    Proposed(FailureLatch),
}

/// A partition as a Produce request identifies it, which need not exist: the topic's name, its ID, and the index.
type RequestedPartition<'a> = (&'a str, [u8; 16], i32);

impl ProduceOrder {
    /// Forgets the last batch of `producer` for `partition`, and returns its outcome if the batch with the base sequence
    /// of `producer` directly follows it. A batch that is resent after a gap gets a new latch with one retry less.
    pub(crate) fn take_previous(
        &mut self,
        partition: RequestedPartition<'_>,
        producer: ProducerStamp,
    ) -> Option<PreviousBatch> {
        if self.last.is_empty() {
            return None;
        }
        let (next_sequence, outcome) = self.last.remove(&self.key(partition, producer))?;
        if let PreviousBatch::Proposed(latch) = &outcome
            && latch.sequence_after_gap().is_some_and(|sequence| u64::try_from(producer.base_sequence) == Ok(sequence))
        {
            return Some(PreviousBatch::Proposed(latch.for_gap_retry()));
        }
        (next_sequence == producer.base_sequence).then_some(outcome)
    }

    /// Records the `outcome` of a batch for the one that starts at `next_sequence`. Returns `false` if there is no room,
    /// in which case the connection must close before it reads another request.
    pub(crate) fn remember(
        &mut self,
        partition: RequestedPartition<'_>,
        producer: ProducerStamp,
        next_sequence: i32,
        outcome: PreviousBatch,
    ) -> bool {
        if self.last.len() >= self.prune_at {
            self.last.retain(|_, (_, last)| match last {
                PreviousBatch::Rejected(_) => true,
                PreviousBatch::Proposed(latch) => !latch.is_spent(),
            });
            self.prune_at = self.last.len() + self.last.len() / 4 + 64;
        }
        let has_room = self.last.len() < PREVIOUS_BATCHES_MAX;
        if has_room {
            self.last.insert(self.key(partition, producer), (next_sequence, outcome));
        }
        has_room
    }

    fn key(&self, partition: RequestedPartition<'_>, producer: ProducerStamp) -> u64 {
        self.last.hasher().hash_one((partition, producer.id, producer.epoch))
    }
}
