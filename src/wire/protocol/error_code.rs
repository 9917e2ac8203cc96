//! Kafka's error codes, and the mapping from Headwater's errors to them.
//!
//! Clients act on the code alone: they retry, refresh their metadata, or fail. Each error is therefore mapped to the
//! code that triggers the right reaction.

#![allow(dead_code, reason = "some of Kafka's codes are listed but never sent")]

use std::fmt;

use crate::common::error::Error;

/// A Kafka protocol error code. The associated constants have Kafka's names.
///
/// ```
/// use headwater::fault::ErrorCode;
/// assert_eq!(ErrorCode::NOT_LEADER_OR_FOLLOWER, ErrorCode(6));
/// assert_eq!(ErrorCode(6).to_string(), "NOT_LEADER_OR_FOLLOWER");
/// assert_eq!(ErrorCode(999).to_string(), "error 999"); // clients treat unknown codes as UNKNOWN_SERVER_ERROR
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ErrorCode(pub i16);

/// Defines each error code as an `i16` constant and as an [`ErrorCode`] constant.
macro_rules! codes {
    ($($number:literal $name:ident)*) => {
        $(#[allow(missing_docs, reason = "Kafka's names say what they mean")] pub(crate) const $name: i16 = $number;)*

        impl ErrorCode {
            $(#[doc = concat!("Kafka's error ", stringify!($number), ".")] pub const $name: Self = Self($number);)*

            fn name(self) -> Option<&'static str> {
                match self.0 {
                    $($number => Some(stringify!($name)),)*
                    _ => None,
                }
            }
        }
    };
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => f.write_str(name),
            None => write!(f, "error {}", self.0),
        }
    }
}

codes! {
    -1 UNKNOWN_SERVER_ERROR
    0 NONE
    1 OFFSET_OUT_OF_RANGE
    2 CORRUPT_MESSAGE
    3 UNKNOWN_TOPIC_OR_PARTITION
    4 INVALID_FETCH_SIZE
    5 LEADER_NOT_AVAILABLE
    6 NOT_LEADER_OR_FOLLOWER
    7 REQUEST_TIMED_OUT
    8 BROKER_NOT_AVAILABLE
    9 REPLICA_NOT_AVAILABLE
    10 MESSAGE_TOO_LARGE
    11 STALE_CONTROLLER_EPOCH
    12 OFFSET_METADATA_TOO_LARGE
    13 NETWORK_EXCEPTION
    14 COORDINATOR_LOAD_IN_PROGRESS
    15 COORDINATOR_NOT_AVAILABLE
    16 NOT_COORDINATOR
    17 INVALID_TOPIC_EXCEPTION
    18 RECORD_LIST_TOO_LARGE
    19 NOT_ENOUGH_REPLICAS
    20 NOT_ENOUGH_REPLICAS_AFTER_APPEND
    21 INVALID_REQUIRED_ACKS
    22 ILLEGAL_GENERATION
    23 INCONSISTENT_GROUP_PROTOCOL
    24 INVALID_GROUP_ID
    25 UNKNOWN_MEMBER_ID
    26 INVALID_SESSION_TIMEOUT
    27 REBALANCE_IN_PROGRESS
    28 INVALID_COMMIT_OFFSET_SIZE
    29 TOPIC_AUTHORIZATION_FAILED
    30 GROUP_AUTHORIZATION_FAILED
    31 CLUSTER_AUTHORIZATION_FAILED
    32 INVALID_TIMESTAMP
    33 UNSUPPORTED_SASL_MECHANISM
    34 ILLEGAL_SASL_STATE
    35 UNSUPPORTED_VERSION
    36 TOPIC_ALREADY_EXISTS
    37 INVALID_PARTITIONS
    38 INVALID_REPLICATION_FACTOR
    39 INVALID_REPLICA_ASSIGNMENT
    40 INVALID_CONFIG
    41 NOT_CONTROLLER
    42 INVALID_REQUEST
    43 UNSUPPORTED_FOR_MESSAGE_FORMAT
    44 POLICY_VIOLATION
    45 OUT_OF_ORDER_SEQUENCE_NUMBER
    46 DUPLICATE_SEQUENCE_NUMBER
    47 INVALID_PRODUCER_EPOCH
    48 INVALID_TXN_STATE
    49 INVALID_PRODUCER_ID_MAPPING
    50 INVALID_TRANSACTION_TIMEOUT
    51 CONCURRENT_TRANSACTIONS
    52 TRANSACTION_COORDINATOR_FENCED
    53 TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    54 SECURITY_DISABLED
    55 OPERATION_NOT_ATTEMPTED
    56 KAFKA_STORAGE_ERROR
    57 LOG_DIR_NOT_FOUND
    58 SASL_AUTHENTICATION_FAILED
    59 UNKNOWN_PRODUCER_ID
    60 REASSIGNMENT_IN_PROGRESS
    61 DELEGATION_TOKEN_AUTH_DISABLED
    62 DELEGATION_TOKEN_NOT_FOUND
    63 DELEGATION_TOKEN_OWNER_MISMATCH
    64 DELEGATION_TOKEN_REQUEST_NOT_ALLOWED
    65 DELEGATION_TOKEN_AUTHORIZATION_FAILED
    66 DELEGATION_TOKEN_EXPIRED
    67 INVALID_PRINCIPAL_TYPE
    68 NON_EMPTY_GROUP
    69 GROUP_ID_NOT_FOUND
    70 FETCH_SESSION_ID_NOT_FOUND
    71 INVALID_FETCH_SESSION_EPOCH
    72 LISTENER_NOT_FOUND
    73 TOPIC_DELETION_DISABLED
    74 FENCED_LEADER_EPOCH
    75 UNKNOWN_LEADER_EPOCH
    76 UNSUPPORTED_COMPRESSION_TYPE
    77 STALE_BROKER_EPOCH
    78 OFFSET_NOT_AVAILABLE
    79 MEMBER_ID_REQUIRED
    80 PREFERRED_LEADER_NOT_AVAILABLE
    81 GROUP_MAX_SIZE_REACHED
    82 FENCED_INSTANCE_ID
    83 ELIGIBLE_LEADERS_NOT_AVAILABLE
    84 ELECTION_NOT_NEEDED
    85 NO_REASSIGNMENT_IN_PROGRESS
    86 GROUP_SUBSCRIBED_TO_TOPIC
    87 INVALID_RECORD
    88 UNSTABLE_OFFSET_COMMIT
    89 THROTTLING_QUOTA_EXCEEDED
    90 PRODUCER_FENCED
    91 RESOURCE_NOT_FOUND
    92 DUPLICATE_RESOURCE
    93 UNACCEPTABLE_CREDENTIAL
    94 INCONSISTENT_VOTER_SET
    95 INVALID_UPDATE_VERSION
    96 FEATURE_UPDATE_FAILED
    97 PRINCIPAL_DESERIALIZATION_FAILURE
    98 SNAPSHOT_NOT_FOUND
    99 POSITION_OUT_OF_RANGE
    100 UNKNOWN_TOPIC_ID
    101 DUPLICATE_BROKER_REGISTRATION
    102 BROKER_ID_NOT_REGISTERED
    103 INCONSISTENT_TOPIC_ID
    104 INCONSISTENT_CLUSTER_ID
    105 TRANSACTIONAL_ID_NOT_FOUND
    106 FETCH_SESSION_TOPIC_ID_ERROR
    107 INELIGIBLE_REPLICA
    108 NEW_LEADER_ELECTED
    109 OFFSET_MOVED_TO_TIERED_STORAGE
    110 FENCED_MEMBER_EPOCH
    111 UNRELEASED_INSTANCE_ID
    112 UNSUPPORTED_ASSIGNOR
    113 STALE_MEMBER_EPOCH
    114 MISMATCHED_ENDPOINT_TYPE
    115 UNSUPPORTED_ENDPOINT_TYPE
    116 UNKNOWN_CONTROLLER_ID
    117 UNKNOWN_SUBSCRIPTION_ID
    118 TELEMETRY_TOO_LARGE
    119 INVALID_REGISTRATION
    120 TRANSACTION_ABORTABLE
    121 INVALID_RECORD_STATE
    122 SHARE_SESSION_NOT_FOUND
    123 INVALID_SHARE_SESSION_EPOCH
    124 FENCED_STATE_EPOCH
    125 INVALID_VOTER_KEY
    126 DUPLICATE_VOTER
    127 VOTER_NOT_FOUND
    128 INVALID_REGULAR_EXPRESSION
    129 REBOOTSTRAP_REQUIRED
    130 STREAMS_INVALID_TOPOLOGY
    131 STREAMS_INVALID_TOPOLOGY_EPOCH
    132 STREAMS_TOPOLOGY_FENCED
    133 SHARE_SESSION_LIMIT_REACHED
}

/// Returns the Kafka error code for an error that a request encountered.
pub(crate) fn code(error: &Error) -> i16 {
    match error {
        Error::UnknownTopic { .. } | Error::TopicDeleted { .. } | Error::UnknownPartition { .. } => {
            UNKNOWN_TOPIC_OR_PARTITION
        }
        Error::InvalidName(_) => INVALID_TOPIC_EXCEPTION,
        Error::InvalidConfig { .. } => INVALID_CONFIG,
        Error::TopicExists { .. } => TOPIC_ALREADY_EXISTS,
        Error::TooManyTopics { .. } | Error::NoQuota { .. } => POLICY_VIOLATION,
        Error::RecordTooLarge { .. } => MESSAGE_TOO_LARGE,
        Error::InvalidRecord { .. } => INVALID_RECORD,
        Error::InvalidTimestamp { .. } => INVALID_TIMESTAMP,
        Error::OffsetOutOfRange { .. } => OFFSET_OUT_OF_RANGE,
        Error::OutOfOrderSequence { .. } => OUT_OF_ORDER_SEQUENCE_NUMBER,
        Error::ProducerFenced { .. } => INVALID_PRODUCER_EPOCH,
        Error::NoTransaction { .. } => INVALID_TXN_STATE,
        // Clients retry this code until their own timeout expires.
        Error::StorageFull { .. } | Error::Io { .. } | Error::Fenced { .. } | Error::Damaged(_) => KAFKA_STORAGE_ERROR,
        // This node cannot use its files, or relays another node's failure as text. The request is not at fault.
        Error::Unsupported { .. }
        | Error::UnsupportedVersion { .. }
        | Error::NotADataDirectory { .. }
        | Error::Locked { .. } => KAFKA_STORAGE_ERROR,
        Error::Throttled { .. } => THROTTLING_QUOTA_EXCEEDED,
        Error::Denied { resource, .. } => match resource.split(' ').next() {
            Some("topic") => TOPIC_AUTHORIZATION_FAILED,
            Some("group") => GROUP_AUTHORIZATION_FAILED,
            Some("transactional") => TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            _ => CLUSTER_AUTHORIZATION_FAILED,
        },
        Error::Closed { .. } | Error::NotAMember => NOT_LEADER_OR_FOLLOWER,
        Error::Timeout { .. } | Error::OutOfTouch => REQUEST_TIMED_OUT,
        Error::NotEnoughReplicas { .. } => NOT_ENOUGH_REPLICAS,
        Error::UnknownGroup { .. } => GROUP_ID_NOT_FOUND,
        Error::GroupNotEmpty { .. } => NON_EMPTY_GROUP,
        Error::GroupInUse { .. } | Error::InconsistentGroup { .. } => INCONSISTENT_GROUP_PROTOCOL,
        Error::Evicted { .. } => UNKNOWN_MEMBER_ID,
        Error::NotCoordinator { .. } => NOT_COORDINATOR,
        Error::Revoked { .. } => REBALANCE_IN_PROGRESS,
        _ => UNKNOWN_SERVER_ERROR,
    }
}

/// Returns the Kafka error code for a failed group request.
///
/// Consumers treat a partition-level error code from a coordinator as fatal, even if the code is retriable. Such errors
/// are therefore mapped to coordinator error codes, as in Kafka's `CoordinatorOperationExceptionHelper`.
pub(crate) fn coordinator_code(error: &Error) -> i16 {
    match code(error) {
        _ if error.is_closed() => COORDINATOR_NOT_AVAILABLE,
        KAFKA_STORAGE_ERROR | NOT_LEADER_OR_FOLLOWER => NOT_COORDINATOR,
        REQUEST_TIMED_OUT | THROTTLING_QUOTA_EXCEEDED | NOT_ENOUGH_REPLICAS => COORDINATOR_NOT_AVAILABLE,
        code => code,
    }
}

/// Maps an error code to one that is safe to send for a partition in a Fetch response.
///
/// The Java consumer retries only a fixed list of codes in that position. It throws on any other code, even a retriable
/// one.
pub(crate) fn for_fetch(code: i16) -> i16 {
    match code {
        REQUEST_TIMED_OUT | NOT_COORDINATOR | THROTTLING_QUOTA_EXCEEDED => NOT_LEADER_OR_FOLLOWER,
        INVALID_TOPIC_EXCEPTION => UNKNOWN_TOPIC_OR_PARTITION,
        code => code,
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::broker::auth::resource::Resource;
    use crate::common::error::Corruption;
    use crate::common::types::{TopicName, TopicPartition};

    /// The codes of Kafka's `Errors.java` whose exception extends `RetriableException`. The producer retries these.
    const RETRIABLE: [i16; 31] = [
        2, 3, 5, 6, 7, 9, 13, 14, 15, 16, 19, 20, 41, 51, 56, 70, 71, 72, 74, 75, 78, 80, 83, 84, 88, 89, 100, 103,
        106, 122, 123,
    ];
    /// The errors after which Kafka's `FetchCollector` fetches again, apart from `UNKNOWN_SERVER_ERROR`.
    const RETRIED_BY_FETCH: [i16; 9] = [3, 6, 9, 56, 74, 75, 78, 100, 103];
    /// The errors that all of Kafka's handlers for JoinGroup, SyncGroup, Heartbeat, ConsumerGroupHeartbeat, OffsetCommit
    /// and OffsetFetch retry.
    const RETRIED_BY_GROUPS: [i16; 2] = [15, 16];

    fn partition() -> TopicPartition {
        TopicPartition { topic: TopicName::new("t").expect("a name"), partition: 0 }
    }

    #[test]
    fn every_client_retries_when_the_node_is_at_fault() {
        let source = || Arc::new(io::Error::other("EIO"));
        let damage = Corruption { partition: partition(), path: "f".into(), position: 0, from: 0, to: 1, reason: "" };
        let errors = [
            Error::io("write", "f", io::ErrorKind::StorageFull.into()),
            Error::Io { what: "write", path: "f".into(), source: source() },
            Error::Fenced { partition: partition(), durable_end: 0, source: source() },
            Error::Damaged(Arc::new(damage)),
            Error::Unsupported { what: String::new() },
            Error::UnsupportedVersion { path: "f".into(), found: 9, supported: 1 },
            Error::NotADataDirectory { path: "d".into(), reason: String::new() },
            Error::Locked { path: "d".into(), holder: None },
            Error::Closed { what: "the broker" },
            Error::NotAMember,
            Error::OutOfTouch,
            Error::NotCoordinator { what: String::new() },
            Error::Timeout { what: "", after: Duration::ZERO, way_out: "" },
            Error::Throttled { who: String::new(), what: "", per_second: 1, retry_after: Duration::ZERO },
        ];
        for error in &errors {
            assert!(RETRIABLE.contains(&code(error)), "{error:?}");
            assert!(RETRIED_BY_FETCH.contains(&for_fetch(code(error))), "Fetch: {error:?}");
            assert!(RETRIED_BY_GROUPS.contains(&coordinator_code(error)), "groups: {error:?}");
        }
    }

    #[test]
    fn no_client_retries_a_request_that_is_at_fault() {
        let denied = |resource: Resource<'_>| Error::Denied {
            principal: String::new(),
            operation: "READ",
            resource: resource.to_string(),
        };
        let (name, producer_id) = (String::new, 1);
        let table = [
            (Error::OffsetOutOfRange { partition: partition(), offset: 9, first: 0, end: 1 }, 1),
            (Error::RecordTooLarge { topic: name(), size: 2, limit: 1 }, 10),
            (TopicName::new("/").expect_err("no name").into(), 17),
            (Error::InconsistentGroup { group: name(), reason: name() }, 23),
            (Error::GroupInUse { group: name() }, 23),
            (Error::Evicted { group: name(), reason: "", may_rejoin: true }, 25),
            (Error::Revoked { group: name(), partition: partition() }, 27),
            (denied(Resource::topic("t")), 29),
            (denied(Resource::group("g")), 30),
            (denied(Resource::CLUSTER), 31),
            (Error::TopicExists { topic: name() }, 36),
            (Error::InvalidConfig { setting: "", value: name(), limit: name() }, 40),
            (Error::TooManyTopics { topic: name(), limit: 1 }, 44),
            (Error::NoQuota { who: name(), what: "" }, 44),
            (Error::OutOfOrderSequence { partition: partition(), producer_id, expected: 0, found: 9 }, 45),
            (Error::ProducerFenced { producer_id, epoch: 0, current: 1 }, 47),
            (Error::NoTransaction { partition: partition(), producer_id }, 48),
            (denied(Resource::transactional_id("x")), 53),
            (Error::GroupNotEmpty { group: name(), members: 1 }, 68),
            (Error::UnknownGroup { group: name() }, 69),
            (Error::InvalidRecord { what: name() }, 87),
        ];
        for (error, expected) in &table {
            assert_eq!((code(error), coordinator_code(error)), (*expected, *expected), "{error:?}");
            assert!(!RETRIABLE.contains(expected), "{error:?}");
        }
    }
}
