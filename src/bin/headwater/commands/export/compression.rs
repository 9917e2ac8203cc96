//! Compression of an exported file, in constant memory.

use std::io::{self, Write};

use flate2::write::GzEncoder;
use headwater::input::compression::zstd_frame;
use lzma_rust2::{XzOptions, XzWriter};

/// The amount of input in one Zstandard frame. The encoder compresses only whole inputs, and a file may have many frames.
const ZSTD_FRAME_BYTES: usize = 4 << 20;
/// A preset that needs about 30 MiB, and is several times as fast as the default of `xz`.
const XZ_PRESET: u32 = 3;

#[derive(Clone, Copy)]
pub(super) enum Compression {
    Gzip,
    Zstd,
    Xz,
}

impl Compression {
    pub(super) fn from_extension(extension: &str) -> Option<Self> {
        match extension {
            "gz" | "gzip" => Some(Self::Gzip),
            "zst" | "zstd" => Some(Self::Zstd),
            "xz" => Some(Self::Xz),
            _ => None,
        }
    }
}

/// A writer that compresses its input, or passes it on unchanged.
pub(super) enum Encoder<W: Write> {
    Plain(W),
    Gzip(Box<GzEncoder<W>>),
    Zstd { out: W, frame: Vec<u8> },
    Xz(Box<XzWriter<W>>),
}

impl<W: Write> Encoder<W> {
    pub(super) fn new(out: W, compression: Option<Compression>) -> io::Result<Self> {
        Ok(match compression {
            None => Self::Plain(out),
            Some(Compression::Gzip) => Self::Gzip(Box::new(GzEncoder::new(out, flate2::Compression::default()))),
            Some(Compression::Zstd) => Self::Zstd { out, frame: Vec::new() },
            Some(Compression::Xz) => Self::Xz(Box::new(XzWriter::new(out, XzOptions::with_preset(XZ_PRESET))?)),
        })
    }

    /// Writes the end of the compressed stream.
    pub(super) fn finish(self) -> io::Result<W> {
        match self {
            Self::Plain(out) => Ok(out),
            Self::Gzip(encoder) => encoder.finish(),
            Self::Zstd { mut out, frame } => write_frame(&mut out, &frame).map(|()| out),
            Self::Xz(encoder) => encoder.finish(),
        }
    }
}

impl<W: Write> Write for Encoder<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(out) => out.write(bytes),
            Self::Gzip(encoder) => encoder.write(bytes),
            Self::Xz(encoder) => encoder.write(bytes),
            Self::Zstd { out, frame } => {
                if frame.len() >= ZSTD_FRAME_BYTES {
                    write_frame(out, frame)?;
                    frame.clear();
                }
                frame.write(bytes)
            }
        }
    }

    /// Does nothing, because a compressed stream is complete only after [`Encoder::finish`].
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_frame(out: &mut impl Write, input: &[u8]) -> io::Result<()> {
    out.write_all(&zstd_frame(input))
}
