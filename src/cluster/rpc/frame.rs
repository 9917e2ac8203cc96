//! RPC framing. After the handshake, either side may send a frame at any time.
//!
//! ```text
//! frame   length u32 │ crc u32 │ kind u8 │ correlation u64 │ `length` bytes
//! ```
//!
//! | kind | meaning | sent by | bytes |
//! |---|---|---|---|
//! | 0 | keepalive, sent after one idle second | both | none |
//! | 1 | a request, with a new correlation ID | the client | the request |
//! | 2 | the response to the request with that ID | the server | the response |
//! | 3 | the handler of the request with that ID panicked | the server | none |
//! | 4 | cancels the request with that ID | the client | none |
//!
//! All numbers are little-endian. A frame is valid if and only if (1) `length` is at most [`FRAME_BYTES_MAX`], (2) the
//! kind is one of these, and (3) `crc` is the CRC-32C of the frame with zeros in its place, or 0 over TLS. An invalid
//! frame closes the connection, because the start of the next frame is unknown.
//!
//! A side that receives nothing for [`SILENCE_MAX`] treats the peer as dead. TCP alone takes minutes to notice, and after
//! a network partition it resumes only at its next retransmission.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::time::Duration;

use crc_fast::{CrcAlgorithm, Digest};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

use crate::cluster::rpc::security::Integrity;

/// The maximum size of a request or response body.
pub(super) const FRAME_BYTES_MAX: usize = 8 << 20;
/// The idle time after which a keepalive frame is sent.
const ALIVE_EVERY: Duration = Duration::from_secs(1);
/// The time without incoming data after which the peer is considered dead.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The slowest accepted transfer rate of a large frame, in bytes per second.
const RATE_MIN: usize = 64 << 10;
/// The initial allocation for a frame body that has not arrived yet. The OS commits the pages only as data arrives.
const AHEAD: usize = 1 << 20;
/// The maximum number of frames in one vectored write.
const FRAMES_AT_ONCE: usize = 32;

const HEAD_BYTES: usize = 17;
const CRC_AT: usize = 4;
const KIND_AT: usize = 8;
const CORRELATION_AT: usize = 9;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Alive = 0,
    Request = 1,
    Response = 2,
    Failed = 3,
    Cancel = 4,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Frame {
    pub(super) kind: Kind,
    pub(super) correlation: u64,
    pub(super) body: Vec<u8>,
}

/// An RPC frame queued for writing, with the semaphore permit that counts its size against the connection's memory
/// limit.
pub(super) type QueuedFrame = (Frame, Option<OwnedSemaphorePermit>);

impl Frame {
    /// Creates a frame with an empty body.
    pub(super) fn bare(kind: Kind, correlation: u64) -> Self {
        Self { kind, correlation, body: Vec::new() }
    }

    /// Returns the number of bytes that this frame counts against a connection's memory limit. Every frame counts as at
    /// least 32 KiB, which also limits the number of small frames.
    pub(super) fn cost(&self) -> u32 {
        const COST_MIN: usize = 32 << 10;
        u32::try_from(self.body.len().max(COST_MIN)).expect("the body is within the frame size limit")
    }

    fn head(&self, integrity: Integrity) -> [u8; HEAD_BYTES] {
        let length = u32::try_from(self.body.len()).expect("the body is within the frame size limit");
        let mut head = [0; HEAD_BYTES];
        head[..CRC_AT].copy_from_slice(&length.to_le_bytes());
        head[KIND_AT] = self.kind as u8;
        head[CORRELATION_AT..].copy_from_slice(&self.correlation.to_le_bytes());
        let crc = checksum(&head, &self.body, integrity);
        head[CRC_AT..KIND_AT].copy_from_slice(&crc.to_le_bytes());
        head
    }
}

/// Computes a frame's CRC-32C, or returns 0 over TLS. The checksum field in `head` must be zero.
fn checksum(head: &[u8; HEAD_BYTES], body: &[u8], integrity: Integrity) -> u32 {
    if integrity == Integrity::Tls {
        return 0;
    }
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    digest.update(head);
    digest.update(body);
    u32::try_from(digest.finalize()).expect("a CRC-32C has 32 bits")
}

/// A reader of the frames that arrive on a connection.
#[derive(Debug)]
pub(super) struct FrameReader<R> {
    stream: BufReader<R>,
    integrity: Integrity,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(stream: R, integrity: Integrity) -> Self {
        Self { stream: BufReader::new(stream), integrity }
    }

    /// Reads the next frame.
    ///
    /// # Errors
    /// An I/O error, or the peer closed the connection, timed out or sent an invalid frame.
    pub(super) async fn next(&mut self) -> io::Result<Frame> {
        let mut head = [0; HEAD_BYTES];
        unless_silent(self.stream.read_exact(&mut head)).await?;
        let word = |at| u32::from_le_bytes(*head[at..].first_chunk().expect("the field is inside the header"));
        let (length, crc) = (usize::try_from(word(0)).unwrap_or(usize::MAX), word(CRC_AT));
        let correlation =
            u64::from_le_bytes(*head[CORRELATION_AT..].first_chunk().expect("the header ends with the ID"));
        if length > FRAME_BYTES_MAX {
            return Err(garbled(format!("length {length} exceeds the limit of {FRAME_BYTES_MAX} bytes")));
        }
        let kind = match head[KIND_AT] {
            0 => Kind::Alive,
            1 => Kind::Request,
            2 => Kind::Response,
            3 => Kind::Failed,
            4 => Kind::Cancel,
            kind => return Err(garbled(format!("unknown frame kind {kind}"))),
        };
        let patience = SILENCE_MAX + Duration::from_secs((length / RATE_MIN) as u64);
        let body = timeout(patience, self.body(length)).await??;
        head[CRC_AT..KIND_AT].fill(0);
        if crc != checksum(&head, &body, self.integrity) {
            return Err(garbled("checksum mismatch".into()));
        }
        Ok(Frame { kind, correlation, body })
    }

    async fn body(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        while body.len() < length {
            let missing = length - body.len();
            if body.len() == body.capacity() {
                body.reserve_exact(missing.min(body.len().max(AHEAD)));
            }
            let mut rest = (&mut self.stream).take(missing as u64);
            if unless_silent(rest.read_buf(&mut body)).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(body)
    }
}

/// Writes the frames from `outbox`, skipping those that `is_wanted` rejects, and sends keepalives when idle.
///
/// # Errors
/// The error that broke the connection. The function does not return otherwise.
pub(super) async fn write(
    mut stream: impl AsyncWrite + Unpin,
    integrity: Integrity,
    mut outbox: UnboundedReceiver<QueuedFrame>,
    is_wanted: impl Fn(&Frame) -> bool,
) -> io::Result<Infallible> {
    let mut batches = Vec::new();
    loop {
        match timeout(ALIVE_EVERY, outbox.recv_many(&mut batches, FRAMES_AT_ONCE)).await {
            Ok(0) => return Err(io::ErrorKind::BrokenPipe.into()),
            Ok(_) => batches.retain(|(frame, _)| is_wanted(frame)),
            Err(_) => batches.push((Frame::bare(Kind::Alive, 0), None)),
        }
        write_all(&mut stream, integrity, &batches).await?;
        batches.clear();
    }
}

async fn write_all(
    stream: &mut (impl AsyncWrite + Unpin),
    integrity: Integrity,
    batches: &[QueuedFrame],
) -> io::Result<()> {
    let heads: Vec<_> = batches.iter().map(|(frame, _)| frame.head(integrity)).collect();
    let frames = heads.iter().zip(batches);
    let mut slices: Vec<_> =
        frames.flat_map(|(head, (frame, _))| [IoSlice::new(head), IoSlice::new(&frame.body)]).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match stream.write_vectored(rest).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => IoSlice::advance_slices(&mut rest, written),
        }
    }
    stream.flush().await
}

async fn unless_silent<T>(reading: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(SILENCE_MAX, reading).await.unwrap_or_else(|_| {
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("the peer sent nothing for {SILENCE_MAX:?}")))
    })
}

fn garbled(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the peer sent an invalid frame: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tokio::io::duplex;
    use tokio::sync::mpsc::unbounded_channel;

    /// Runs a test on a paused clock, which jumps to the next deadline when all tasks are idle.
    fn run<T>(test: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(test)
    }

    fn bytes_of(frame: &Frame, integrity: Integrity) -> Vec<u8> {
        [&frame.head(integrity)[..], &frame.body].concat()
    }

    #[test]
    fn false_frame_length_is_rejected_or_times_out() {
        let mut head = Frame::bare(Kind::Request, 1).head(Integrity::Checksums);
        head[..CRC_AT].copy_from_slice(&u32::MAX.to_le_bytes());
        let refused = run(FrameReader::new(&head[..], Integrity::Checksums).next()).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::InvalidData, "{refused}");

        head[..CRC_AT].copy_from_slice(&u32::try_from(FRAME_BYTES_MAX).unwrap().to_le_bytes());
        let refused = run(async {
            let (mut liar, stream) = duplex(100);
            liar.write_all(&head).await.unwrap();
            FrameReader::new(stream, Integrity::Checksums).next().await.unwrap_err()
        });
        assert_eq!(refused.kind(), io::ErrorKind::TimedOut, "{refused}");
    }

    #[test]
    fn idle_connection_sends_keepalives() {
        run(async {
            let (here, there) = duplex(100);
            let (outbox, batches) = unbounded_channel();
            let writing = tokio::spawn(write(here, Integrity::Checksums, batches, |frame| frame.correlation != 1));
            let mut frames = FrameReader::new(there, Integrity::Checksums);
            for _ in 0..10 {
                assert_eq!(frames.next().await.unwrap().kind, Kind::Alive);
            }
            for correlation in 0..3 {
                outbox.send((Frame::bare(Kind::Cancel, correlation), None)).unwrap();
            }
            assert_eq!(frames.next().await.unwrap().correlation, 0);
            assert_eq!(frames.next().await.unwrap().correlation, 2, "1 was no longer wanted");
            writing.abort();
            assert_eq!(frames.next().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        });
    }

    fn any_frame() -> impl Strategy<Value = Frame> {
        let kind = prop::sample::select(vec![Kind::Alive, Kind::Request, Kind::Response, Kind::Failed, Kind::Cancel]);
        (kind, any::<u64>(), prop::collection::vec(any::<u8>(), 0..3000)).prop_map(|(kind, correlation, body)| Frame {
            kind,
            correlation,
            body,
        })
    }

    proptest! {
        /// Frames are decoded correctly however the stream is split into reads.
        #[test]
        fn frames_round_trip(frames in prop::collection::vec(any_frame(), 1..9), cut in 10_usize..2000) {
            let found = run(async {
                let (here, there) = duplex(cut);
                let (outbox, batches) = unbounded_channel();
                for frame in &frames {
                    outbox.send((frame.clone(), None)).unwrap();
                }
                tokio::spawn(write(here, Integrity::Checksums, batches, |_| true));
                let mut reader = FrameReader::new(there, Integrity::Checksums);
                let mut found = Vec::new();
                while found.len() < frames.len() {
                    found.push(reader.next().await.unwrap());
                }
                found
            });
            prop_assert_eq!(found, frames);
        }

        #[test]
        fn frame_with_changed_byte_is_rejected(frame in any_frame(), at in any::<prop::sample::Index>(), by in 1_u8..) {
            let mut bytes = bytes_of(&frame, Integrity::Checksums);
            let at = at.index(bytes.len());
            bytes[at] ^= by;
            prop_assert!(run(FrameReader::new(&bytes[..], Integrity::Checksums).next()).is_err());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(kind in 0_u8..6, length in 0_u32..100, bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let head = [&length.to_le_bytes()[..], &[0; 4], &[kind]].concat();
            let bytes = [head, bytes].concat();
            let mut reader = FrameReader::new(&bytes[..], Integrity::Tls);
            while run(reader.next()).is_ok() {}
        }
    }
}
