//! The client's errors, and which of them a retry can overcome.

use std::io;

use crate::wire::protocol::error_code::{self, ErrorCode};

/// The codes in Kafka's `Errors.java` whose exception extends `RetriableException`.
const RETRIABLE: [i16; 32] = [
    2, 3, 5, 6, 7, 9, 13, 14, 15, 16, 19, 20, 41, 51, 56, 70, 71, 72, 74, 75, 78, 80, 83, 84, 88, 89, 100, 103, 106,
    122, 123, 133,
];

/// The codes with which a coordinator refuses a request from someone who is not a current member of the group.
pub(crate) const MEMBERSHIP_ERRORS: [i16; 5] = [
    error_code::ILLEGAL_GENERATION,
    error_code::UNKNOWN_MEMBER_ID,
    error_code::REBALANCE_IN_PROGRESS,
    error_code::FENCED_MEMBER_EPOCH,
    error_code::STALE_MEMBER_EPOCH,
];

/// The error codes for a topic that does not exist, in requests with names and with IDs.
pub(crate) const UNKNOWN_TOPIC_ERRORS: [i16; 2] =
    [error_code::UNKNOWN_TOPIC_OR_PARTITION, error_code::UNKNOWN_TOPIC_ID];

/// An error from a request to a broker.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The connection could not be opened, or it broke.
    #[error("the connection to {address} failed: {source}; check the address, and that the broker is running")]
    Io {
        /// The broker's address.
        address: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The peer sent a response that this client cannot understand.
    #[error("unexpected response from {address}: {what}")]
    Strange {
        /// The peer's address.
        address: String,
        /// The problem with the response.
        what: String,
    },
    /// The client's TLS or SASL settings do not match the broker's, or the broker is in another cluster.
    #[error("{address} {mismatch}")]
    Mismatch {
        /// The broker's address.
        address: String,
        /// The way in which the client's and the broker's security settings differ.
        mismatch: Mismatch,
    },
    /// The broker rejected the request.
    #[error("{what}: {reason}")]
    Refused {
        /// The operation or resource that the error is about.
        what: String,
        /// The Kafka error code.
        code: ErrorCode,
        /// The error message.
        reason: String,
    },
}

/// A mismatch between the security settings or clusters of client and broker. A [`Dial`](super::Dial) function reports
/// one by wrapping it in an [`io::Error`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    /// The broker answered with a TLS record, but the client used plaintext.
    #[error("did not respond to a plaintext request and probably requires TLS")]
    WantsTls,
    /// The client used TLS, but the broker does not.
    #[error("does not use TLS")]
    SpeaksNoTls,
    /// The peer closed a new plaintext connection without a byte. A listener with TLS would have sent an alert.
    #[error(
        "closed the connection without a response; it may be at its connection limit (max.connections), restarting, \
         cut off from its cluster, or not a Kafka listener, such as a cluster port"
    )]
    NoResponse,
    /// The peer closed the connection during the TLS handshake, without an alert.
    #[error(
        "closed the connection during the TLS handshake; it may be at its connection limit (max.connections) or \
         restarting, or else it does not use TLS"
    )]
    NoHandshake,
    /// The client does not trust the broker's certificate.
    #[error("presented an untrusted certificate: {why}")]
    Certificate {
        /// The reason why verification failed.
        why: String,
    },
    /// The broker requires a trusted client certificate, and the client has none.
    #[error("requires a client certificate signed by a CA that it trusts")]
    WantsCertificate,
    /// The broker requires a SASL login, but the client has no credentials.
    #[error("closed the connection, probably because it requires a SASL login")]
    WantsLogin,
    /// The client tried to log in, but the broker does not use SASL.
    #[error("does not use SASL logins")]
    KnowsNoLogins,
    /// The broker does not support the client's SASL mechanism.
    #[error("supports only these SASL mechanisms: {known}")]
    Mechanism {
        /// The mechanisms that the broker supports, by their Kafka names.
        known: String,
    },
    /// The client would have to send its password unencrypted over the network.
    #[error("would get the password or token unencrypted with SASL PLAIN or OAUTHBEARER; use TLS or SCRAM")]
    PlainPassword,
    /// The broker is not in the cluster to which the client has first connected.
    #[error("belongs to the cluster {found}, not to {expected}; connect again if the cluster has been replaced")]
    Cluster {
        /// The cluster ID at the first connection.
        expected: String,
        /// The broker's cluster ID.
        found: String,
    },
}

impl ClientError {
    /// Returns whether a retry may succeed within seconds, for example after a node failure or a change of leader or
    /// coordinator.
    ///
    /// Call this only after an earlier request has succeeded. Before that, a wrong address cannot be distinguished from
    /// a temporary outage.
    pub fn may_pass(&self) -> bool {
        match self.code() {
            // Kafka's clients retry these, but they usually last until an operator acts.
            Some(
                error_code::CORRUPT_MESSAGE
                | error_code::UNKNOWN_TOPIC_OR_PARTITION
                | error_code::UNKNOWN_TOPIC_ID
                | error_code::KAFKA_STORAGE_ERROR
                | error_code::THROTTLING_QUOTA_EXCEEDED,
            ) => false,
            // A new coordinator does not know the group's members.
            Some(code) if MEMBERSHIP_ERRORS.contains(&code) => true,
            _ => self.is_retriable(),
        }
    }

    /// Returns whether the broker lacks the API or the feature that was asked for.
    pub(crate) fn is_unsupported(&self) -> bool {
        self.code() == Some(error_code::UNSUPPORTED_VERSION)
    }

    /// Returns whether a batch or a request was refused for its size.
    pub(crate) fn is_too_large(&self) -> bool {
        self.code() == Some(error_code::MESSAGE_TOO_LARGE)
    }

    /// Returns whether the connection was silent for too long.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::TimedOut)
    }

    /// Returns whether Kafka's own clients would send the request again.
    pub(crate) fn is_retriable(&self) -> bool {
        match self {
            Self::Io { .. } | Self::Mismatch { .. } => true,
            Self::Refused { code, .. } => RETRIABLE.contains(&code.0),
            Self::Strange { .. } => false,
        }
    }

    /// Returns the Kafka error code, if the broker rejected the request.
    pub(crate) fn code(&self) -> Option<i16> {
        if let Self::Refused { code, .. } = self { Some(code.0) } else { None }
    }

    pub(crate) fn is_unknown_topic(&self) -> bool {
        self.code().is_some_and(|code| UNKNOWN_TOPIC_ERRORS.contains(&code))
    }

    pub(crate) fn is_denied_topic(&self) -> bool {
        self.code() == Some(error_code::TOPIC_AUTHORIZATION_FAILED)
    }

    /// Returns a copy, for an error that concerns several partitions or records.
    pub(crate) fn duplicate(&self) -> Self {
        match self {
            Self::Io { address, source } => {
                Self::Io { address: address.clone(), source: io::Error::new(source.kind(), source.to_string()) }
            }
            Self::Strange { address, what } => Self::Strange { address: address.clone(), what: what.clone() },
            Self::Mismatch { address, mismatch } => {
                Self::Mismatch { address: address.clone(), mismatch: mismatch.clone() }
            }
            Self::Refused { what, code, reason } => {
                Self::Refused { what: what.clone(), code: *code, reason: reason.clone() }
            }
        }
    }

    pub(crate) fn io(address: &str, source: io::Error) -> Self {
        let address = address.into();
        match source.downcast() {
            Ok(mismatch) => Self::Mismatch { address, mismatch },
            // A socket timeout is reported as `WouldBlock`.
            Err(source) if source.kind() == io::ErrorKind::WouldBlock => Self::Io {
                address,
                source: io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for a response"),
            },
            Err(source) => Self::Io { address, source },
        }
    }

    /// Replaces a "connection closed without a response" error with `mismatch`, which names the likely
    /// causes. Other errors are returned unchanged.
    pub(super) fn or_mismatch(self, mismatch: Mismatch) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        match self {
            Self::Io { address, source }
                if matches!(source.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof) =>
            {
                Self::Mismatch { address, mismatch }
            }
            other => other,
        }
    }

    /// Converts a Kafka error code into a result. `what` describes the operation or resource for the error message.
    pub(crate) fn check(code: i16, reason: Option<&str>, what: impl FnOnce() -> String) -> Result<(), Self> {
        if code == error_code::NONE { Ok(()) } else { Err(Self::refused(code, reason, what())) }
    }

    /// Creates the error for a Kafka error code other than `NONE`.
    pub(crate) fn refused(code: i16, reason: Option<&str>, what: String) -> Self {
        let code = ErrorCode(code);
        let reason = match (reason.filter(|reason| !reason.is_empty()), default_message(code.0)) {
            (Some(reason), _) => reason.into(),
            (None, Some(meaning)) => format!("{meaning} ({code})"),
            (None, None) => format!("the broker returned {code}"),
        };
        Self::Refused { what, code, reason }
    }
}

/// Returns a default description of `code`, for responses that have an error code but no error message.
fn default_message(code: i16) -> Option<&'static str> {
    Some(match code {
        error_code::UNKNOWN_TOPIC_OR_PARTITION | error_code::UNKNOWN_TOPIC_ID => "there is no such topic or partition",
        error_code::OFFSET_OUT_OF_RANGE => "the offset is out of range",
        error_code::MESSAGE_TOO_LARGE => "a record is larger than max.message.bytes of its topic",
        error_code::GROUP_ID_NOT_FOUND => "there is no such group",
        error_code::NON_EMPTY_GROUP => "the group has members; close them first",
        error_code::GROUP_SUBSCRIBED_TO_TOPIC => "members of the group read this topic; close them first",
        error_code::UNKNOWN_MEMBER_ID => "the group no longer has this member",
        error_code::ILLEGAL_GENERATION | error_code::REBALANCE_IN_PROGRESS | error_code::STALE_MEMBER_EPOCH => {
            "the group is rebalancing; try again when it is stable"
        }
        error_code::INCONSISTENT_GROUP_PROTOCOL => {
            "it is a share group, or its members use another protocol or assignor; choose another group"
        }
        error_code::INVALID_GROUP_ID => "invalid group name",
        error_code::GROUP_MAX_SIZE_REACHED => "the group has as many members as the broker allows",
        error_code::CORRUPT_MESSAGE => {
            "the records are corrupt; check the broker's log, or run `headwater verify` on its directory"
        }
        error_code::LEADER_NOT_AVAILABLE | error_code::NOT_LEADER_OR_FOLLOWER | error_code::OFFSET_NOT_AVAILABLE => {
            "the partition has no reachable leader; check that the nodes with its replicas are running"
        }
        error_code::COORDINATOR_NOT_AVAILABLE | error_code::NOT_COORDINATOR => {
            "no coordinator is available; check that a majority of the cluster's nodes is running, and see the broker's log"
        }
        error_code::COORDINATOR_LOAD_IN_PROGRESS => {
            "the coordinator is not ready; try again when the cluster has started"
        }
        error_code::NOT_CONTROLLER => "the cluster has no reachable controller; check that its nodes are running",
        error_code::REQUEST_TIMED_OUT | error_code::NETWORK_EXCEPTION | error_code::BROKER_NOT_AVAILABLE => {
            "the broker got no response from other nodes in time; check that they are running and can reach each other"
        }
        error_code::NOT_ENOUGH_REPLICAS | error_code::NOT_ENOUGH_REPLICAS_AFTER_APPEND => {
            "too few replicas are in sync; check that the cluster's nodes are running, and the topic's min.insync.replicas"
        }
        error_code::UNSTABLE_OFFSET_COMMIT => {
            "an open transaction is changing the committed offset; wait for it to end"
        }
        error_code::THROTTLING_QUOTA_EXCEEDED => "a quota is exceeded; try again later",
        error_code::TOPIC_AUTHORIZATION_FAILED => {
            "permission denied on the topic; check the user's ACLs, and that no quota is 0"
        }
        error_code::GROUP_AUTHORIZATION_FAILED => "permission denied on the group; check the user's ACLs",
        error_code::CLUSTER_AUTHORIZATION_FAILED => "permission denied on the cluster; check the user's ACLs",
        error_code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED => {
            "permission denied on the transactional ID; check the user's ACLs"
        }
        error_code::TOPIC_DELETION_DISABLED => "the broker does not delete topics; see its delete.topic.enable setting",
        error_code::FENCED_MEMBER_EPOCH => "this member was fenced and its partitions were reassigned",
        error_code::KAFKA_STORAGE_ERROR => "the broker's disk failed, or is full",
        error_code::INVALID_TOPIC_EXCEPTION => "invalid topic name",
        _ => return None,
    })
}
