//! One client's bytes: cut into requests, with what holds for all of them. No sockets, no time, no waiting.
//!
//! A frame is its length (`i32`) and so many bytes: a header, which says what is asked for in which version, and the
//! body. Whatever comes in, there is a request, a wait for more, or a [`Refusal`] after which the connection is of no
//! use: nobody knows any more where the next frame begins.

use std::ops::Range;
use std::sync::Arc;

use crate::kafka::protocol::messages::header::RequestHeader;
use crate::kafka::protocol::wire::{Reader, WireError};

/// The length before each frame.
const LENGTH_BYTES: usize = 4;
/// The smallest buffer; most requests fit.
const BUFFER_MIN: usize = 4 << 10;
/// How much room a longer frame gets before anything of it has come.
const AHEAD: usize = 64 << 10;

/// What has been received, and where the next request begins in it.
#[derive(Debug)]
pub(crate) struct Connection {
    /// Grows with what has arrived, never with what a length claims.
    received: Vec<u8>,
    /// What lies before has been answered.
    start: usize,
    frame_bytes_max: usize,
    /// What the client called itself last: it hardly ever changes.
    client_id: Arc<str>,
}

/// A request as it lies in the buffer.
#[derive(Debug)]
pub(crate) struct Request<'a> {
    pub(crate) header: RequestHeader<'a>,
    pub(crate) client_id: Arc<str>,
    /// What follows the header.
    pub(crate) body: Reader<'a>,
}

/// Why a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("a frame of {length} bytes was announced, and {max} are allowed")]
    Length { length: i32, max: usize },
    #[error("an answer of {bytes} bytes was asked for, and all connections together have room for {max}")]
    Answer { bytes: usize, max: usize },
    #[error("a request could not be read: {0}")]
    Malformed(#[from] WireError),
}

impl Connection {
    /// `frame_bytes_max` is the longest frame that is taken.
    pub(crate) fn new(frame_bytes_max: usize) -> Self {
        Self { received: Vec::new(), start: 0, frame_bytes_max, client_id: "".into() }
    }

    /// Where to put what arrives next: behind what is there, with room for some more.
    pub(crate) fn room(&mut self) -> &mut Vec<u8> {
        if self.start > 0 {
            self.received.copy_within(self.start.., 0);
            self.received.truncate(self.received.len() - self.start);
            self.start = 0;
        }
        if self.received.len() == self.received.capacity() {
            // Not beyond the frame: what is large comes alone, and then nothing has to be moved.
            let missing = self.announced().unwrap_or(0).saturating_sub(self.received.len());
            self.received.reserve_exact(missing.min(self.received.len().max(AHEAD)).max(BUFFER_MIN));
        }
        &mut self.received
    }

    /// The longest frame that is taken from now on.
    pub(crate) fn allow(&mut self, frame_bytes_max: usize) {
        self.frame_bytes_max = frame_bytes_max;
    }

    /// Bytes that have arrived and were not taken as a request.
    pub(crate) fn pending(&self) -> usize {
        self.received.len() - self.start
    }

    /// How long the frame is that has begun, with its length; `None` until that is known. It may be refused yet.
    pub(crate) fn announced(&self) -> Option<usize> {
        let length = self.received.get(self.start..)?.first_chunk::<LENGTH_BYTES>()?;
        Some(usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0) + LENGTH_BYTES)
    }

    /// Gives back the memory beyond what has come of the next frame.
    pub(crate) fn shrink(&mut self) {
        let pending = self.received.get(self.start..).unwrap_or_default().to_vec();
        (self.received, self.start) = (pending, 0);
    }

    /// Whether the next request is there in full.
    ///
    /// # Errors
    /// [`Refusal::Length`], before anything of the frame is waited for.
    pub(crate) fn has_request(&self) -> Result<bool, Refusal> {
        Ok(self.next_frame()?.is_some())
    }

    /// Takes the next request, if it is there in full. It stays where it is until [`room`](Self::room) is asked for.
    ///
    /// # Errors
    /// [`Refusal`]: the connection is to be closed.
    pub(crate) fn next_request(&mut self) -> Result<Option<Request<'_>>, Refusal> {
        let Some(frame) = self.next_frame()? else { return Ok(None) };
        self.start = frame.end;
        let mut body = Reader::new(self.received.get(frame).expect("it was found there"));
        let header = RequestHeader::read(&mut body)?;
        let client_id = header.client_id.as_deref().unwrap_or_default();
        if *client_id != *self.client_id {
            self.client_id = client_id.into();
        }
        Ok(Some(Request { header, client_id: Arc::clone(&self.client_id), body }))
    }

    /// Takes the next frame as it is, where it is no request but a part of a login.
    ///
    /// # Errors
    /// As [`next_request`](Self::next_request).
    pub(crate) fn next_token(&mut self) -> Result<Option<&[u8]>, Refusal> {
        let Some(frame) = self.next_frame()? else { return Ok(None) };
        self.start = frame.end;
        Ok(self.received.get(frame))
    }

    /// Where the next frame lies, without its length; `None` while it is not there in full.
    fn next_frame(&self) -> Result<Option<Range<usize>>, Refusal> {
        let bytes = self.received.get(self.start..).unwrap_or_default();
        let Some((length, bytes)) = bytes.split_first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
        let (length, max) = (i32::from_be_bytes(*length), self.frame_bytes_max);
        let frame = usize::try_from(length).ok().filter(|frame| (1..=max).contains(frame));
        let frame = frame.ok_or(Refusal::Length { length, max })?;
        let from = self.start + LENGTH_BYTES;
        Ok((frame <= bytes.len()).then(|| from..from + frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::protocol::messages::header::request_frame;
    use crate::kafka::protocol::messages::metadata::MetadataRequest;
    use proptest::prelude::*;

    fn frame(correlation_id: i32, client_id: &str) -> Vec<u8> {
        request_frame(correlation_id, Some(client_id), &MetadataRequest::default(), 9).to_vec()
    }

    #[test]
    fn a_length_that_is_refused_is_refused_before_its_bytes_come() {
        for length in [-1, 0, i32::MIN, 1001, i32::MAX, i32::from_be_bytes(*b"GET "), 0x1603_0102] {
            let mut connection = Connection::new(1000);
            connection.room().extend(length.to_be_bytes());
            let refusal = connection.next_request().unwrap_err();
            assert_eq!(refusal, Refusal::Length { length, max: 1000 });
        }
    }

    #[test]
    fn memory_grows_with_what_has_come_and_not_with_what_was_announced() {
        let mut connection = Connection::new(100 << 20);
        connection.room().extend((100_i32 << 20).to_be_bytes());
        assert!(connection.next_request().unwrap().is_none());
        while connection.pending() < 2 << 20 {
            let come = connection.pending();
            let room = connection.room().capacity();
            assert!(room <= 2 * come + AHEAD, "room for {room} bytes when {come} had come");
            connection.room().resize(room, 0);
        }
    }

    #[test]
    fn a_connection_at_rest_has_no_buffer_and_loses_nothing_that_has_come() {
        let mut connection = Connection::new(1000);
        connection.room().extend(frame(1, "a"));
        connection.room().push(0);
        assert_eq!(connection.next_request().unwrap().unwrap().header.correlation_id, 1);
        connection.shrink();
        assert_eq!(connection.pending(), 1);
        connection.room().extend(&frame(2, "a")[1..]);
        assert_eq!(connection.next_request().unwrap().unwrap().header.correlation_id, 2);
        connection.shrink();
        assert_eq!(connection.received.capacity(), 0);
    }

    proptest! {
        /// However the network cuts them, the same requests come out.
        #[test]
        fn requests_come_out_as_they_went_in(
            clients in prop::collection::vec("[a-z]{0,300}", 0..20),
            cuts in prop::collection::vec(1_usize..5000, 1..50),
        ) {
            let frames = (0..).zip(&clients).map(|(index, client)| frame(index, client));
            let bytes = frames.collect::<Vec<_>>().concat();
            let mut connection = Connection::new(1000);
            let mut found = Vec::new();
            let (mut rest, mut cuts) = (&bytes[..], cuts.iter().cycle());
            while !rest.is_empty() {
                let (now, later) = rest.split_at(rest.len().min(*cuts.next().unwrap()));
                connection.room().extend(now);
                rest = later;
                while let Some(request) = connection.next_request().unwrap() {
                    prop_assert_eq!(request.header.correlation_id as usize, found.len());
                    found.push(request.client_id.to_string());
                }
            }
            prop_assert_eq!(found, clients);
            prop_assert_eq!(connection.pending(), 0);
        }

        /// Any bytes give requests, a wait for more, or a refusal.
        #[test]
        fn strange_bytes_do_no_harm(bytes in prop::collection::vec(any::<u8>(), 0..2000), length in 0_i32..300) {
            let mut connection = Connection::new(1000);
            connection.room().extend(length.to_be_bytes());
            connection.room().extend(bytes);
            while let Ok(Some(_)) = connection.next_request() {}
        }
    }
}
