//! Share sessions: the partitions that a member fetches from this node, and the epoch that orders its requests.
//!
//! A session ends with its last request or with the connection that opened it. The member's jobs in its partitions are
//! then released.

use std::sync::Weak;

use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::TopicIdPartition;
use crate::kafka::context::connection_state::ConnectionState;
use crate::kafka::share::messages::{QueueOperation, QueueRequest, Refusal};
use crate::wire::protocol::error_code;

/// The epoch of the request that opens a session.
pub(crate) const INITIAL_EPOCH: i32 = 0;
/// The epoch of the request that closes a session.
pub(crate) const FINAL_EPOCH: i32 = -1;

/// The maximum number of sessions on a node. Kafka's `group.share.max.share.sessions`.
const SESSIONS_MAX: usize = 2000;
/// The maximum number of partitions in all sessions on a node together.
const PARTITIONS_MAX: usize = 1_000_000;

/// A group and one of its members.
pub(crate) type SessionKey = (String, String);

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    open: SortedMap<SessionKey, Session>,
    /// The number of partitions in all sessions.
    partitions: usize,
}

#[derive(Debug)]
struct Session {
    /// The epoch that the next request must have.
    epoch: i32,
    partitions: SortedSet<TopicIdPartition>,
    connection: Weak<ConnectionState>,
}

impl Session {
    fn is_connected(&self) -> bool {
        self.connection.strong_count() > 0
    }
}

impl Sessions {
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Opens a session without partitions, in place of any that the member has. As in Kafka, the member keeps its jobs.
    ///
    /// # Errors
    /// `SHARE_SESSION_LIMIT_REACHED`.
    pub(crate) fn open(&mut self, key: &SessionKey, connection: Weak<ConnectionState>) -> Result<(), Refusal> {
        self.close(key);
        if self.open.len() >= SESSIONS_MAX {
            return Err(limit_reached());
        }
        self.open.insert(key.clone(), Session { epoch: 1, partitions: SortedSet::new(), connection });
        Ok(())
    }

    /// Checks the epoch of a request in an open session, and advances it.
    ///
    /// # Errors
    /// `SHARE_SESSION_NOT_FOUND` or `INVALID_SHARE_SESSION_EPOCH`.
    pub(crate) fn advance(&mut self, key: &SessionKey, epoch: i32) -> Result<(), Refusal> {
        let session = self.open.get_mut(key).filter(|session| session.is_connected()).ok_or_else(not_found)?;
        if epoch == session.epoch {
            session.epoch = epoch.checked_add(1).unwrap_or(1);
        } else if epoch != FINAL_EPOCH {
            let message = format!("the share session's epoch is {}, not {epoch}", session.epoch);
            return Err(Refusal::new(error_code::INVALID_SHARE_SESSION_EPOCH, message));
        }
        Ok(())
    }

    /// Adds and then removes partitions, and returns all partitions of the session.
    ///
    /// # Errors
    /// `SHARE_SESSION_NOT_FOUND`, or `SHARE_SESSION_LIMIT_REACHED`, which also closes the session.
    pub(crate) fn update(
        &mut self,
        key: &SessionKey,
        added: &SortedSet<TopicIdPartition>,
        removed: impl Iterator<Item = TopicIdPartition>,
    ) -> Result<Vec<TopicIdPartition>, Refusal> {
        let partitions = &mut self.open.get_mut(key).ok_or_else(not_found)?.partitions;
        self.partitions -= partitions.len();
        partitions.extend(added);
        removed.for_each(|place| _ = partitions.remove(&place));
        self.partitions += partitions.len();
        if self.partitions <= PARTITIONS_MAX {
            return Ok(partitions.iter().copied().collect());
        }
        self.close(key);
        Err(limit_reached())
    }

    /// Closes a session, and returns the request that releases its jobs.
    pub(crate) fn close(&mut self, key: &SessionKey) -> Option<QueueRequest> {
        let ((group, member), session) = self.open.remove_entry(key)?;
        self.partitions -= session.partitions.len();
        let partitions = session.partitions.into_iter().collect();
        Some(QueueRequest { group, operation: QueueOperation::Release { member, partitions } })
    }

    /// Closes a session like [`close`](Self::close) if its connection has closed.
    pub(crate) fn close_if_disconnected(&mut self, key: &SessionKey) -> Option<QueueRequest> {
        if self.open.get(key)?.is_connected() { None } else { self.close(key) }
    }

    /// Closes all sessions whose connection has closed, and returns the requests that release their jobs.
    pub(crate) fn close_disconnected(&mut self) -> Vec<QueueRequest> {
        let gone = self.open.iter().filter(|(_, session)| !session.is_connected());
        let gone: Vec<_> = gone.map(|(key, _)| key.clone()).collect();
        gone.iter().filter_map(|key| self.close(key)).collect()
    }
}

fn not_found() -> Refusal {
    Refusal::new(error_code::SHARE_SESSION_NOT_FOUND, "the member has no share session; open one with epoch 0")
}

fn limit_reached() -> Refusal {
    let message = format!("a node has at most {SESSIONS_MAX} share sessions, with {PARTITIONS_MAX} partitions in all");
    Refusal::new(error_code::SHARE_SESSION_LIMIT_REACHED, message)
}
