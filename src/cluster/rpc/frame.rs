//! What nodes say to each other after their greeting: frames, which both sides send when they like.
//!
//! ```text
//! frame   length u32 │ crc u32 │ kind u8 │ correlation u64 │ `length` bytes
//! ```
//!
//! | kind | | sent by | bytes |
//! |---|---|---|---|
//! | 0 | alive: nothing else was to be sent for a second | both | none |
//! | 1 | a request, under a number of its own | the caller | the request |
//! | 2 | the answer to the request of that number | the other side | the answer |
//! | 3 | there is no answer: what worked on it broke | the other side | none |
//! | 4 | the answer to the request of that number is no longer wanted | the caller | none |
//!
//! All numbers are little-endian. A frame is valid if and only if (1) `length` is at most [`FRAME_BYTES_MAX`], (2) the
//! kind is one of these, and (3) `crc` is the CRC-32C of the frame with zeros in its place, or 0 over TLS. Behind one
//! that is not valid nothing is read: nobody knows where the next would begin.
//!
//! Whoever hears nothing for [`SILENCE_MAX`] takes the other side for gone. TCP alone notices that after minutes, and
//! carries on after a cut only when its next try is due.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::time::Duration;

use crc_fast::{CrcAlgorithm, Digest};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;

use crate::cluster::rpc::security::Integrity;

/// The longest request, and the longest answer.
pub(super) const FRAME_BYTES_MAX: usize = 8 << 20;
/// After so long without a frame to send, a sign of life is sent.
const ALIVE_EVERY: Duration = Duration::from_secs(1);
/// After so long without a byte, the other side is gone.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The slowest that a long frame may come, in bytes a second.
const RATE_MIN: usize = 64 << 10;
/// Room for what was announced and has not come: as long as nothing does, the machine has not given it yet.
const AHEAD: usize = 1 << 20;
/// Frames in one call to the system.
const FRAMES_AT_ONCE: usize = 32;

const HEAD_BYTES: usize = 17;
const CRC_AT: usize = 4;
const KIND_AT: usize = 8;
const CORRELATION_AT: usize = 9;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Alive = 0,
    Request = 1,
    Answer = 2,
    Failed = 3,
    Cancel = 4,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Frame {
    pub(super) kind: Kind,
    pub(super) correlation: u64,
    pub(super) body: Vec<u8>,
}

/// A frame that waits to be written, and its place among those that may wait.
pub(super) type Parcel = (Frame, Option<OwnedSemaphorePermit>);

impl Frame {
    /// Without bytes.
    pub(super) fn bare(kind: Kind, correlation: u64) -> Self {
        Self { kind, correlation, body: Vec::new() }
    }

    /// What it takes of the room for frames: also one without bytes takes some.
    pub(super) fn cost(&self) -> u32 {
        const COST_MIN: usize = 32 << 10;
        u32::try_from(self.body.len().max(COST_MIN)).expect("it is no longer than a frame may be")
    }

    fn head(&self, integrity: Integrity) -> [u8; HEAD_BYTES] {
        let length = u32::try_from(self.body.len()).expect("it is no longer than a frame may be");
        let mut head = [0; HEAD_BYTES];
        head[..CRC_AT].copy_from_slice(&length.to_le_bytes());
        head[KIND_AT] = self.kind as u8;
        head[CORRELATION_AT..].copy_from_slice(&self.correlation.to_le_bytes());
        let crc = checksum(&head, &self.body, integrity);
        head[CRC_AT..KIND_AT].copy_from_slice(&crc.to_le_bytes());
        head
    }
}

/// Of a head that has zeros where the checksum belongs.
fn checksum(head: &[u8; HEAD_BYTES], body: &[u8], integrity: Integrity) -> u32 {
    if integrity == Integrity::Sealed {
        return 0;
    }
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    digest.update(head);
    digest.update(body);
    u32::try_from(digest.finalize()).expect("a CRC-32C has 32 bits")
}

/// The frames that arrive on a connection.
#[derive(Debug)]
pub(super) struct FrameReader<R> {
    stream: BufReader<R>,
    integrity: Integrity,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(stream: R, integrity: Integrity) -> Self {
        Self { stream: BufReader::new(stream), integrity }
    }

    /// The next frame.
    ///
    /// # Errors
    /// Also when the other side has closed the connection, is silent, or sends what is no frame.
    pub(super) async fn next(&mut self) -> io::Result<Frame> {
        let mut head = [0; HEAD_BYTES];
        unless_silent(self.stream.read_exact(&mut head)).await?;
        let word = |at| u32::from_le_bytes(*head[at..].first_chunk().expect("a head is longer"));
        let (length, crc) = (usize::try_from(word(0)).unwrap_or(usize::MAX), word(CRC_AT));
        let correlation = u64::from_le_bytes(*head[CORRELATION_AT..].first_chunk().expect("it ends there"));
        if length > FRAME_BYTES_MAX {
            return Err(garbled(format!("it announces {length} bytes, and {FRAME_BYTES_MAX} are allowed")));
        }
        let kind = match head[KIND_AT] {
            0 => Kind::Alive,
            1 => Kind::Request,
            2 => Kind::Answer,
            3 => Kind::Failed,
            4 => Kind::Cancel,
            kind => return Err(garbled(format!("there is no kind {kind}"))),
        };
        let patience = SILENCE_MAX + Duration::from_secs((length / RATE_MIN) as u64);
        let body = timeout(patience, self.body(length)).await??;
        head[CRC_AT..KIND_AT].fill(0);
        if crc != checksum(&head, &body, self.integrity) {
            return Err(garbled("its checksum does not hold".into()));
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

/// Writes the frames that come out of `outbox` and are still wanted when their turn has come.
///
/// # Errors
/// When the connection is broken; before that it does not end.
pub(super) async fn write(
    mut stream: impl AsyncWrite + Unpin,
    integrity: Integrity,
    mut outbox: UnboundedReceiver<Parcel>,
    is_wanted: impl Fn(&Frame) -> bool,
) -> io::Result<Infallible> {
    let mut parcels = Vec::new();
    loop {
        match timeout(ALIVE_EVERY, outbox.recv_many(&mut parcels, FRAMES_AT_ONCE)).await {
            Ok(0) => return Err(io::ErrorKind::BrokenPipe.into()),
            Ok(_) => parcels.retain(|(frame, _)| is_wanted(frame)),
            Err(_) => parcels.push((Frame::bare(Kind::Alive, 0), None)),
        }
        write_all(&mut stream, integrity, &parcels).await?;
        parcels.clear();
    }
}

async fn write_all(stream: &mut (impl AsyncWrite + Unpin), integrity: Integrity, parcels: &[Parcel]) -> io::Result<()> {
    let heads: Vec<_> = parcels.iter().map(|(frame, _)| frame.head(integrity)).collect();
    let frames = heads.iter().zip(parcels);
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
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("nothing was heard for {SILENCE_MAX:?}")))
    })
}

fn garbled(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the other side sent a frame that is of no use: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tokio::io::duplex;
    use tokio::sync::mpsc::unbounded_channel;

    /// Runs on a clock that jumps to the next deadline when everybody waits.
    fn run<T>(test: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(test)
    }

    fn bytes_of(frame: &Frame, integrity: Integrity) -> Vec<u8> {
        [&frame.head(integrity)[..], &frame.body].concat()
    }

    #[test]
    fn a_length_that_lies_takes_no_memory_and_no_more_time_than_silence() {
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
    fn a_connection_on_which_nothing_is_said_stays_alive() {
        run(async {
            let (here, there) = duplex(100);
            let (outbox, parcels) = unbounded_channel();
            let writing = tokio::spawn(write(here, Integrity::Checksums, parcels, |frame| frame.correlation != 1));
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
        let kind = prop::sample::select(vec![Kind::Alive, Kind::Request, Kind::Answer, Kind::Failed, Kind::Cancel]);
        (kind, any::<u64>(), prop::collection::vec(any::<u8>(), 0..3000)).prop_map(|(kind, correlation, body)| Frame {
            kind,
            correlation,
            body,
        })
    }

    proptest! {
        /// However the network cuts them.
        #[test]
        fn frames_come_out_as_they_went_in(frames in prop::collection::vec(any_frame(), 1..9), cut in 10_usize..2000) {
            let found = run(async {
                let (here, there) = duplex(cut);
                let (outbox, parcels) = unbounded_channel();
                for frame in &frames {
                    outbox.send((frame.clone(), None)).unwrap();
                }
                tokio::spawn(write(here, Integrity::Checksums, parcels, |_| true));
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
        fn a_frame_with_a_byte_changed_is_none(frame in any_frame(), at in any::<prop::sample::Index>(), by in 1_u8..) {
            let mut bytes = bytes_of(&frame, Integrity::Checksums);
            let at = at.index(bytes.len());
            bytes[at] ^= by;
            prop_assert!(run(FrameReader::new(&bytes[..], Integrity::Checksums).next()).is_err());
        }

        #[test]
        fn strange_bytes_do_no_harm(kind in 0_u8..6, length in 0_u32..100, bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let head = [&length.to_le_bytes()[..], &[0; 4], &[kind]].concat();
            let bytes = [head, bytes].concat();
            let mut reader = FrameReader::new(&bytes[..], Integrity::Sealed);
            while run(reader.next()).is_ok() {}
        }
    }
}
