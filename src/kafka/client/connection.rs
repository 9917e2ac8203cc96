//! A blocking connection to one broker, and the client's error types.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;

use crate::kafka::protocol::error_code::{self, ErrorCode};
use crate::kafka::protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use crate::kafka::protocol::messages::header::{read_response, request_frame};
use crate::kafka::protocol::wire::{Message, Reader};
use crate::platform::time::Deadline;

/// The `client.id` that this client sends.
const CLIENT_ID: &str = "headwater";
/// The TLS record types for an alert and a handshake. A response that starts with one of these bytes, followed by the
/// version byte 3, comes from a TLS listener. Read as a Kafka length prefix, those bytes would be implausibly large.
const TLS_ALERT: u8 = 21;
const TLS_HANDSHAKE: u8 = 22;

/// A byte stream to a broker: a socket, or a wrapper such as TLS.
pub trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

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
    /// The client's TLS or SASL settings do not match the broker's.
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

/// A mismatch between the security settings of client and broker. A [`Dial`](super::Dial) function reports one by
/// wrapping it in an [`io::Error`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    /// The broker appears to require TLS, but the client used plaintext.
    #[error("did not respond to a plaintext request and probably requires TLS")]
    WantsTls,
    /// The client used TLS, but the broker does not.
    #[error("does not use TLS")]
    SpeaksNoTls,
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
    #[error("requires a SASL login")]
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
}

impl ClientError {
    /// Returns whether a retry may succeed later or on another node, for example after a node failure or a change of
    /// leader or coordinator.
    ///
    /// Call this only after an earlier request has succeeded. Before that, a wrong address cannot be distinguished from
    /// a temporary outage.
    pub fn may_pass(&self) -> bool {
        match self {
            Self::Io { .. } | Self::Mismatch { .. } => true,
            Self::Refused { code, .. } => matches!(
                code.0,
                error_code::NOT_LEADER_OR_FOLLOWER
                    | error_code::LEADER_NOT_AVAILABLE
                    | error_code::COORDINATOR_NOT_AVAILABLE
                    | error_code::COORDINATOR_LOAD_IN_PROGRESS
                    | error_code::NOT_COORDINATOR
                    | error_code::REQUEST_TIMED_OUT
                    // A new coordinator does not know the group's members.
                    | error_code::ILLEGAL_GENERATION
                    | error_code::UNKNOWN_MEMBER_ID
                    | error_code::FENCED_MEMBER_EPOCH
                    | error_code::STALE_MEMBER_EPOCH
            ),
            Self::Strange { .. } => false,
        }
    }

    pub(super) fn io(address: &str, source: io::Error) -> Self {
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

    /// Replaces a "connection closed without a response" error with `mismatch`, the security setting that most likely
    /// caused it. Other errors are returned unchanged.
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
    pub(super) fn check(code: i16, reason: Option<&str>, what: impl FnOnce() -> String) -> Result<(), Self> {
        if code == error_code::NONE {
            return Ok(());
        }
        let said = reason.filter(|reason| !reason.is_empty()).map(Into::into);
        let reason = said.or_else(|| default_message(code).map(Into::into));
        let code = ErrorCode(code);
        Err(Self::Refused {
            what: what(),
            code,
            reason: reason.unwrap_or_else(|| format!("the broker returned {code}")),
        })
    }
}

/// Returns a default description of `code`, for responses that have an error code but no error message.
fn default_message(code: i16) -> Option<&'static str> {
    Some(match code {
        error_code::UNKNOWN_TOPIC_OR_PARTITION | error_code::UNKNOWN_TOPIC_ID => "there is no such topic or partition",
        error_code::OFFSET_OUT_OF_RANGE => "the offset is out of range",
        error_code::MESSAGE_TOO_LARGE => "a record is larger than max.message.bytes of its topic",
        error_code::GROUP_ID_NOT_FOUND => "there is no such group",
        error_code::NON_EMPTY_GROUP | error_code::UNKNOWN_MEMBER_ID => "the group has members; close them first",
        error_code::FENCED_MEMBER_EPOCH => "this member was fenced and its partitions were reassigned",
        error_code::KAFKA_STORAGE_ERROR => "the broker's disk failed, or is full",
        error_code::INVALID_TOPIC_EXCEPTION => "invalid topic name",
        _ => return None,
    })
}

/// A blocking connection to one broker.
pub(super) struct BrokerConnection {
    address: String,
    stream: Box<dyn Stream>,
    /// The correlation ID of the last request.
    last: i32,
    /// The version range that the broker supports for each API key.
    versions: BTreeMap<i16, RangeInclusive<i16>>,
    pub(super) access: Access,
}

/// The authentication state of a connection, as the client sees it.
#[derive(Clone, Copy)]
pub(super) enum Access {
    /// The client has sent only ApiVersions so far, so it does not know yet whether the broker requires a login.
    Untried,
    Answered,
    /// The client is logged in, and must re-authenticate at this deadline.
    Until(Deadline),
}

impl BrokerConnection {
    /// Wraps `stream` and requests the broker's API versions.
    ///
    /// # Errors
    /// As [`request`](Self::request).
    pub(super) fn new(address: &str, stream: Box<dyn Stream>) -> Result<Self, ClientError> {
        let (versions, access) = (BTreeMap::new(), Access::Untried);
        let mut link = Self { address: address.into(), stream, last: 0, versions, access };
        let answer = link.exchange(&ApiVersionsRequest::default(), 0);
        let answer = answer.map_err(|error| error.or_mismatch(Mismatch::WantsTls))?;
        let response: ApiVersionsResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, None, || format!("requesting API versions from {address}"))?;
        link.versions = response.api_keys.iter().map(|api| (api.api_key, api.min_version..=api.max_version)).collect();
        Ok(link)
    }

    /// Sends a request in the newest version up to `highest` that the broker supports, and waits for the response.
    ///
    /// # Errors
    /// [`ClientError::Io`], or [`ClientError::Strange`] if client and broker have no version of the API in common.
    pub(super) fn request<'a, Q: Message<'a>>(
        &mut self,
        request: &Q,
        highest: i16,
    ) -> Result<RawResponse, ClientError> {
        let theirs = self.versions.get(&Q::KEY);
        let common = theirs.map(|theirs| (highest.min(*theirs.end()), theirs));
        match common.filter(|(version, theirs)| theirs.contains(version) && Q::VERSIONS.contains(version)) {
            Some((version, _)) => self.exchange(request, version),
            None => Err(ClientError::Strange {
                address: self.address.clone(),
                what: format!(
                    "the broker supports versions {theirs:?} of API {}, but this client needs one of {:?}",
                    Q::KEY,
                    *Q::VERSIONS.start()..=highest
                ),
            }),
        }
    }

    fn exchange<'a, Q: Message<'a>>(&mut self, request: &Q, version: i16) -> Result<RawResponse, ClientError> {
        self.last = self.last.wrapping_add(1);
        let frame = request_frame(self.last, Some(CLIENT_ID), request, version);
        let sent = frame.iter().try_for_each(|piece| self.stream.write_all(piece)).and_then(|()| self.stream.flush());
        let bytes = sent.and_then(|()| self.receive()).map_err(|e| ClientError::io(&self.address, e))?;
        Ok(RawResponse { address: self.address.clone(), to: self.last, version, bytes })
    }

    fn receive(&mut self) -> io::Result<Vec<u8>> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        if matches!(length, [TLS_ALERT | TLS_HANDSHAKE, 3, ..]) {
            return Err(io::Error::other(Mismatch::WantsTls));
        }
        let length = u32::from_be_bytes(length).into();
        let mut bytes = Vec::new();
        // Grow the buffer as data arrives, instead of trusting the length prefix.
        let come = Read::by_ref(&mut self.stream).take(length).read_to_end(&mut bytes)?;
        if come as u64 == length { Ok(bytes) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

/// A response that has been received but not decoded.
pub(super) struct RawResponse {
    address: String,
    /// The correlation ID of the request that this response must answer.
    to: i32,
    version: i16,
    bytes: Vec<u8>,
}

impl RawResponse {
    /// Decodes the response and checks its correlation ID.
    ///
    /// # Errors
    /// [`ClientError::Strange`].
    pub(super) fn read<'a, A: Message<'a>>(&'a self) -> Result<A, ClientError> {
        let (to, answer) =
            read_response(&mut Reader::new(&self.bytes), self.version).map_err(|e| self.unexpected(e.to_string()))?;
        if to == self.to {
            Ok(answer)
        } else {
            Err(self.unexpected(format!("correlation ID {to}, expected {}", self.to)))
        }
    }

    /// Creates an error for a security mismatch with the broker that sent this response.
    pub(super) fn mismatch(&self, mismatch: Mismatch) -> ClientError {
        ClientError::Mismatch { address: self.address.clone(), mismatch }
    }

    /// Creates an error that describes a problem with this response.
    pub(super) fn unexpected(&self, what: String) -> ClientError {
        ClientError::Strange { address: self.address.clone(), what }
    }
}
