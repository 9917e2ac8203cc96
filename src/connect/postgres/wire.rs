//! The framing of PostgreSQL's messages, and waits that end when the pipeline stops.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use bytes::BytesMut;

use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::socket::{Socket, TICK};
use crate::connect::postgres::url::Url;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::platform::time::Deadline;

/// The usual size of the receive buffer. It grows for a larger message, and shrinks afterwards.
const BUFFER_BYTES: usize = 256 << 10;

/// The size of the largest message that PostgreSQL can build.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// How long a wait continues after a stop request. A stopping pipeline still commits, so it cannot be zero.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// The limit of a wait without a pipeline that could be stopped, as in `check` and `remove`.
const UNATTENDED_TIMEOUT: Duration = Duration::from_secs(60);

/// The conditions under which a wait for the server is given up.
struct Patience {
    context: Option<Context>,
    /// The end of the time for connecting and authenticating.
    login: Deadline,
    /// The limit of one wait.
    timeout: Option<Duration>,
    /// The server's address and database, for messages.
    place: String,
}

impl Patience {
    /// Fails if a wait must end. `deadline` is the wait's own state, and starts as `None`.
    fn check(&self, deadline: &mut Option<Deadline>) -> Result<(), PostgresError> {
        let deadline = deadline.get_or_insert_with(|| self.timeout.map_or(Deadline::never(), Deadline::after));
        match &self.context {
            Some(context) if context.is_stopping() => *deadline = deadline.earlier(Deadline::after(STOP_GRACE)),
            Some(_) => {}
            None => *deadline = deadline.earlier(Deadline::after(UNATTENDED_TIMEOUT)),
        }
        match deadline.earlier(self.login).left() {
            Some(_) => Ok(()),
            None => Err(ConnectorError::retry(format!("PostgreSQL at {} did not answer in time", self.place)).into()),
        }
    }

    fn failed(&self, error: &io::Error) -> PostgresError {
        let place = &self.place;
        let reason = match error.kind() {
            ErrorKind::UnexpectedEof => format!("PostgreSQL at {place} closed the connection"),
            _ => format!("the connection to PostgreSQL at {place} failed: {error}"),
        };
        ConnectorError::retry(reason).into()
    }
}

/// A message from the server. [`Wire::body`] returns its content until the next read.
pub(super) struct Message {
    pub(super) tag: u8,
    body: Range<usize>,
}

/// A socket with buffers for the messages in both directions.
pub(super) struct Wire {
    pub(super) socket: Socket,
    /// The messages that [`flush`](Self::flush) will send.
    pub(super) output: BytesMut,
    input: Vec<u8>,
    /// The part of `input` that has been received and not yet returned.
    unread: Range<usize>,
    patience: Patience,
    /// Whether a wait for an answer was given up. That answer would be taken for the next query's.
    is_abandoned: bool,
}

impl Wire {
    /// Connects. The URL's timeout applies to all waits until [`end_login`](Self::end_login).
    pub(super) fn connect(url: &Url, context: Option<&Context>) -> Result<Self, PostgresError> {
        let login = Deadline::after(url.connect_timeout);
        let patience = Patience { context: context.cloned(), login, timeout: None, place: url.to_string() };
        let connecting = Socket::connect_in_background(url).map_err(|error| patience.failed(&error))?;
        let mut deadline = None;
        let socket = loop {
            match connecting.recv_timeout(TICK) {
                Ok(result) => break result.map_err(|error| patience.failed(&error))?,
                Err(RecvTimeoutError::Timeout) => patience.check(&mut deadline)?,
                Err(RecvTimeoutError::Disconnected) => return Err(patience.failed(&ErrorKind::Other.into())),
            }
        };
        Ok(Self {
            socket,
            output: BytesMut::new(),
            input: vec![0; BUFFER_BYTES],
            unread: 0..0,
            patience,
            is_abandoned: false,
        })
    }

    pub(super) fn end_login(&mut self) {
        self.patience.login = Deadline::never();
    }

    pub(super) fn set_timeout(&mut self, timeout: Option<Duration>) {
        self.patience.timeout = timeout;
    }

    /// Calls `step` until it returns `true`. Each call must return within a [`TICK`] unless it makes progress.
    pub(super) fn repeat(&mut self, mut step: impl FnMut(&mut Self) -> io::Result<bool>) -> Result<(), PostgresError> {
        let mut deadline = None;
        while !step(self).map_err(|error| self.patience.failed(&error))? {
            self.patience.check(&mut deadline)?;
        }
        Ok(())
    }

    /// Sends the queued messages.
    pub(super) fn flush(&mut self) -> Result<(), PostgresError> {
        if self.is_abandoned {
            return Err(self.patience.failed(&ErrorKind::TimedOut.into()));
        }
        let mut output = std::mem::take(&mut self.output);
        let mut rest = &output[..];
        let result = self.repeat(|wire| {
            let is_done = wire.socket.write(&mut rest)?;
            // The server may have stopped reading because it cannot write its answers.
            while !is_done && wire.fill(Duration::ZERO)? {}
            Ok(is_done)
        });
        if output.capacity() <= 64 * BUFFER_BYTES {
            output.clear();
            self.output = output;
        }
        result
    }

    /// Blocks until the next message has arrived.
    pub(super) fn receive(&mut self) -> Result<Message, PostgresError> {
        let mut deadline = None;
        loop {
            let received = self.unread.len();
            match self.receive_within(TICK)? {
                Some(message) => return Ok(message),
                None if self.unread.len() > received => deadline = None,
                None => self.patience.check(&mut deadline).inspect_err(|_| self.is_abandoned = true)?,
            }
        }
    }

    /// Returns the next message, or `None` if it is not complete after `timeout`.
    #[inline]
    pub(super) fn receive_within(&mut self, timeout: Duration) -> Result<Option<Message>, PostgresError> {
        if let Some(message) = self.next_buffered()? {
            return Ok(Some(message));
        }
        let (deadline, mut left) = (Deadline::after(timeout), timeout);
        loop {
            self.fill(left).map_err(|error| self.patience.failed(&error))?;
            match (self.next_buffered()?, deadline.left()) {
                (None, Some(time)) => left = time,
                (message, _) => return Ok(message),
            }
        }
    }

    /// Returns whether any part of a message has arrived after `timeout`.
    pub(super) fn has_input(&mut self, timeout: Duration) -> Result<bool, PostgresError> {
        Ok(!self.unread.is_empty() || self.fill(timeout).map_err(|error| self.patience.failed(&error))?)
    }

    #[inline]
    pub(super) fn body(&self, message: &Message) -> &[u8] {
        &self.input[message.body.clone()]
    }

    #[inline]
    fn next_buffered(&mut self) -> Result<Option<Message>, PostgresError> {
        let Some(&[tag, length @ ..]) = self.input[self.unread.clone()].first_chunk::<5>() else { return Ok(None) };
        let length = u32::from_be_bytes(length) as usize;
        if !(4..=MESSAGE_BYTES_MAX).contains(&length) {
            return Err(PostgresError::protocol(format_args!("a message of {length} bytes")));
        }
        if self.unread.len() <= length {
            return Ok(None);
        }
        let body = self.unread.start + 5..self.unread.start + 1 + length;
        self.unread.start = body.end;
        Ok(Some(Message { tag, body }))
    }

    /// Reads from the socket once. Returns whether anything has arrived.
    fn fill(&mut self, timeout: Duration) -> io::Result<bool> {
        if self.unread.start > 0 {
            self.input.copy_within(self.unread.clone(), 0);
            self.unread = 0..self.unread.len();
            if self.input.len() > 16 * BUFFER_BYTES && self.unread.end < BUFFER_BYTES {
                self.input.truncate(BUFFER_BYTES);
                self.input.shrink_to_fit();
            }
        }
        // The buffer grows with the bytes that arrive, not with the length that a header claims.
        if self.unread.end == self.input.len() {
            self.input.resize(self.input.len() + self.input.len() / 2, 0);
        }
        let count = self.socket.read(&mut self.input[self.unread.end..], timeout)?;
        self.unread.end += count;
        Ok(count > 0)
    }
}
