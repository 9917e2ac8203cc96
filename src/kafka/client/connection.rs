//! One connection to a broker: a request goes out, and its answer is waited for.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;

use crate::kafka::protocol::error_code::{self, ErrorCode};
use crate::kafka::protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use crate::kafka::protocol::messages::header::{read_response, request_frame};
use crate::kafka::protocol::wire::{Message, Reader};
use crate::platform::time::Deadline;

/// What brokers call this client.
const CLIENT_ID: &str = "headwater";
/// With what TLS begins where it is not spoken to, behind which stands its version, 3.x. No answer is that long.
const TLS_ALERT: u8 = 21;
const TLS_HANDSHAKE: u8 = 22;

/// Bytes to a broker and back: a socket, or what is wrapped around one.
pub trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

/// Why a broker could not be asked, or what it said to it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// There is no connection, or it broke.
    #[error("the connection to {address} failed: {source}")]
    Io {
        /// Where to.
        address: String,
        /// What the system said.
        source: io::Error,
    },
    /// Something answers, in a way that is not understood.
    #[error("{address} does not answer as a broker does: {what}")]
    Strange {
        /// Who.
        address: String,
        /// What was wrong with it.
        what: String,
    },
    /// It is secured in another way than it was spoken to.
    #[error("{address} {mismatch}")]
    Mismatch {
        /// Who.
        address: String,
        /// In which way.
        mismatch: Mismatch,
    },
    /// The broker refused.
    #[error("{what}: {reason}")]
    Refused {
        /// What it refused, or what it was about.
        what: String,
        /// The reason by its number.
        code: ErrorCode,
        /// The reason in words.
        reason: String,
    },
}

/// What a broker expects of its clients, or they of it, that is not so. Inside of an [`io::Error`] it comes from whoever
/// reaches the address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    /// TLS, which was not spoken.
    #[error("does not answer in the clear, as a port with TLS does")]
    WantsTls,
    /// No TLS, which was.
    #[error("does not speak TLS")]
    SpeaksNoTls,
    /// Another certificate of the broker's.
    #[error("shows a certificate that is not believed: {why}")]
    Certificate {
        /// What is wrong with it.
        why: String,
    },
    /// Another certificate of the client's, or one at all.
    #[error("lets nobody in without a certificate that it believes")]
    WantsCertificate,
    /// A login.
    #[error("answers nobody who has not logged in")]
    WantsLogin,
    /// No login.
    #[error("has nobody log in")]
    KnowsNoLogins,
    /// Another way to log in.
    #[error("has other ways to log in: {known}")]
    Mechanism {
        /// Those that it has, by Kafka's names.
        known: String,
    },
}

impl ClientError {
    /// Whether the same may succeed a little later, or at another node: one has ended, or another one leads or coordinates
    /// now. So it is only of what has succeeded before.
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
                    // Another node coordinates now, which has never heard of the group's members.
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
            // So the system says that the time is up.
            Err(source) if source.kind() == io::ErrorKind::WouldBlock => {
                Self::Io { address, source: io::Error::new(io::ErrorKind::TimedOut, "there was no answer in time") }
            }
            Err(source) => Self::Io { address, source },
        }
    }

    /// Takes a connection that has ended without an answer for what it most probably means.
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

    /// Takes a broker's error code: 0 is none. `what` says what it is about.
    pub(super) fn check(code: i16, reason: Option<&str>, what: impl FnOnce() -> String) -> Result<(), Self> {
        if code == error_code::NONE {
            return Ok(());
        }
        let said = reason.filter(|reason| !reason.is_empty()).map(Into::into);
        let reason = said.or_else(|| words(code).map(Into::into));
        let code = ErrorCode(code);
        Err(Self::Refused { what: what(), code, reason: reason.unwrap_or_else(|| format!("the broker says {code}")) })
    }
}

/// What a person is told where the broker sends a number only.
fn words(code: i16) -> Option<&'static str> {
    Some(match code {
        error_code::UNKNOWN_TOPIC_OR_PARTITION | error_code::UNKNOWN_TOPIC_ID => "there is no such topic or partition",
        error_code::OFFSET_OUT_OF_RANGE => "the log does not have that offset, or no longer",
        error_code::MESSAGE_TOO_LARGE => "a record is larger than max.message.bytes of its topic",
        error_code::GROUP_ID_NOT_FOUND => "there is no such group",
        error_code::NON_EMPTY_GROUP | error_code::UNKNOWN_MEMBER_ID => "the group has members; close them first",
        error_code::FENCED_MEMBER_EPOCH => "the group has given this member's partitions to others",
        error_code::KAFKA_STORAGE_ERROR => "the broker's disk failed, or is full",
        error_code::INVALID_TOPIC_EXCEPTION => "that is no name for a topic",
        _ => return None,
    })
}

/// A connection.
pub(super) struct Link {
    address: String,
    stream: Box<dyn Stream>,
    /// The id of the last request.
    last: i32,
    /// What the broker has of each API.
    versions: BTreeMap<i16, RangeInclusive<i16>>,
    pub(super) access: Access,
}

/// How far the client has come in being answered.
#[derive(Clone, Copy)]
pub(super) enum Access {
    /// Nobody has had to log in, as far as is known.
    Untried,
    Answered,
    /// Until then it is logged in.
    Until(Deadline),
}

impl Link {
    /// Asks first of all what the broker can do.
    ///
    /// # Errors
    /// As [`ask`](Self::ask).
    pub(super) fn new(address: &str, stream: Box<dyn Stream>) -> Result<Self, ClientError> {
        let (versions, access) = (BTreeMap::new(), Access::Untried);
        let mut link = Self { address: address.into(), stream, last: 0, versions, access };
        let answer = link.exchange(&ApiVersionsRequest::default(), 0);
        let answer = answer.map_err(|error| error.or_mismatch(Mismatch::WantsTls))?;
        let response: ApiVersionsResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, None, || format!("asking {address} what it can do"))?;
        link.versions = response.api_keys.iter().map(|api| (api.api_key, api.min_version..=api.max_version)).collect();
        Ok(link)
    }

    /// Sends a request and waits for the answer.
    ///
    /// # Errors
    /// [`ClientError::Io`]; [`ClientError::Strange`] also where the broker has no version of the API that is known here.
    pub(super) fn ask<'a, Q: Message<'a>>(&mut self, request: &Q, highest: i16) -> Result<Answer, ClientError> {
        let theirs = self.versions.get(&Q::KEY);
        let common = theirs.map(|theirs| (highest.min(*theirs.end()), theirs));
        match common.filter(|(version, theirs)| theirs.contains(version) && Q::VERSIONS.contains(version)) {
            Some((version, _)) => self.exchange(request, version),
            None => Err(ClientError::Strange {
                address: self.address.clone(),
                what: format!(
                    "it has {theirs:?} of API {}, where {:?} would do",
                    Q::KEY,
                    *Q::VERSIONS.start()..=highest
                ),
            }),
        }
    }

    fn exchange<'a, Q: Message<'a>>(&mut self, request: &Q, version: i16) -> Result<Answer, ClientError> {
        self.last = self.last.wrapping_add(1);
        let frame = request_frame(self.last, Some(CLIENT_ID), request, version);
        let sent = frame.iter().try_for_each(|piece| self.stream.write_all(piece)).and_then(|()| self.stream.flush());
        let bytes = sent.and_then(|()| self.receive()).map_err(|e| ClientError::io(&self.address, e))?;
        Ok(Answer { address: self.address.clone(), to: self.last, version, bytes })
    }

    fn receive(&mut self) -> io::Result<Vec<u8>> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        if matches!(length, [TLS_ALERT | TLS_HANDSHAKE, 3, ..]) {
            return Err(io::Error::other(Mismatch::WantsTls));
        }
        let length = u32::from_be_bytes(length).into();
        let mut bytes = Vec::new();
        // Memory follows what has come, not what was announced.
        let come = Read::by_ref(&mut self.stream).take(length).read_to_end(&mut bytes)?;
        if come as u64 == length { Ok(bytes) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

/// An answer that was not read yet.
pub(super) struct Answer {
    address: String,
    /// The id of the request.
    to: i32,
    version: i16,
    bytes: Vec<u8>,
}

impl Answer {
    /// Reads it.
    ///
    /// # Errors
    /// [`ClientError::Strange`].
    pub(super) fn read<'a, A: Message<'a>>(&'a self) -> Result<A, ClientError> {
        let (to, answer) =
            read_response(&mut Reader::new(&self.bytes), self.version).map_err(|e| self.strange(e.to_string()))?;
        if to == self.to { Ok(answer) } else { Err(self.strange(format!("it answers request {to}, not {}", self.to))) }
    }

    /// Says that its sender is secured in another way.
    pub(super) fn mismatch(&self, mismatch: Mismatch) -> ClientError {
        ClientError::Mismatch { address: self.address.clone(), mismatch }
    }

    /// Says what is wrong with it.
    pub(super) fn strange(&self, what: String) -> ClientError {
        ClientError::Strange { address: self.address.clone(), what }
    }
}
