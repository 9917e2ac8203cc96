//! Recognises compressed files by their first bytes, and decompresses them as a stream. Also writes zstd frames.

use std::fmt;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};

use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// The largest window of a zstd or xz file. It covers every compression level of both tools.
const WINDOW_BYTES_MAX: u32 = 128 << 20;
/// How many bytes at the start of a file are examined.
pub const HEAD_BYTES: usize = 1024;

/// Compresses `plain` into one zstd frame, at the default level of the `zstd` tool.
///
/// The encoder is young, so another library verifies its output. If that fails, the other library's weaker encoder is used.
pub fn zstd_frame(plain: &[u8]) -> Vec<u8> {
    let options = rusty_zstd::CompressOptions { level: 3, checksum: true };
    let is_right = |packed: &Vec<u8>| {
        let mut unpacked = Vec::with_capacity(plain.len());
        let read = Compression::Zstd.decompress(&packed[..]).and_then(|mut it| it.read_to_end(&mut unpacked));
        read.is_ok() && unpacked == plain
    };
    let packed = std::panic::catch_unwind(|| rusty_zstd::compress_with(plain, options).ok());
    let weaker = || ruzstd::encoding::compress_to_vec(plain, ruzstd::encoding::CompressionLevel::Fastest);
    packed.ok().flatten().filter(is_right).unwrap_or_else(weaker)
}

/// A stream of bytes.
pub type Bytes<'a> = Box<dyn Read + Send + 'a>;

/// How a file is compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Compression {
    /// One or more gzip members.
    Gzip,
    /// One or more zstd frames.
    Zstd,
    /// One or more xz streams.
    Xz,
    /// A zip archive.
    Zip,
}

impl Compression {
    /// Returns the compression of the file that starts with `head`.
    pub(crate) fn detect(head: &[u8]) -> Option<Self> {
        match head {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            // `pzstd` starts with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            [0xfd, b'7', b'z', b'X', b'Z', ..] => Some(Self::Xz),
            [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] => Some(Self::Zip),
            _ => None,
        }
    }

    /// Returns the decompressed content of `source`. Reading it fails with [`ErrorKind::InvalidData`] if the data is
    /// truncated or corrupt.
    ///
    /// # Errors
    ///
    /// Fails for a zip archive, whose table of contents is at its end.
    pub fn decompress<'a>(self, source: impl Read + Send + 'a) -> io::Result<Bytes<'a>> {
        let source = BufReader::with_capacity(64 << 10, source);
        let decoder: Bytes<'a> = match self {
            Self::Gzip => Box::new(GzipMembers(Some(flate2::bufread::GzDecoder::new(source)))),
            Self::Zstd => {
                let mut frame = FrameDecoder::new();
                frame.set_max_window_size(WINDOW_BYTES_MAX.into());
                Box::new(ZstdFrames { source, frame, is_in_frame: false })
            }
            // The limit includes the decoder's own tables.
            Self::Xz => Box::new(lzma_rust2::XzReader::new_mem_limit(source, true, (WINDOW_BYTES_MAX >> 10) + 1024)),
            Self::Zip => return Err(invalid("it is a zip archive, which cannot be read as a stream; unzip it first")),
        };
        Ok(Box::new(Explained { decoder, compression: self }))
    }

    fn explain(self, error: io::Error) -> io::Error {
        match error.kind() {
            _ if error.raw_os_error().is_some() => error,
            ErrorKind::Interrupted => error,
            ErrorKind::OutOfMemory => invalid(format!(
                "the {self} data needs a window of more than {} MiB; decompress it first",
                WINDOW_BYTES_MAX >> 20
            )),
            _ => invalid(format!("the {self} data is truncated or corrupt ({error}); get a complete copy of the file")),
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
            Self::Xz => "xz",
            Self::Zip => "zip",
        })
    }
}

/// Returns a file name without the extension that a compression program has added, in any case.
pub fn strip_extension(name: &str) -> &str {
    let is_added = |end: &str| ["gz", "gzip", "zst", "zstd", "xz", "zip"].iter().any(|e| end.eq_ignore_ascii_case(e));
    name.rsplit_once('.').filter(|(_, end)| is_added(end)).map_or(name, |(stem, _)| stem)
}

/// Returns what the file that starts with `head` is and what to do with it, if it has a well-known binary format.
pub(crate) fn binary_format(head: &[u8]) -> Option<&'static str> {
    Some(match head {
        [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A', b'Y', ..] | [b'B', b'Z', b'h', b'1'..=b'9', 0x17, ..] => {
            "compressed with bzip2; decompress it with `bzip2 -d`"
        }
        [0x04, 0x22, 0x4d, 0x18, ..] => "compressed with lz4; decompress it with `lz4 -d`",
        [0x1f, 0x9d, ..] => "compressed with `compress`; decompress it with `gzip -d`",
        [b'7', b'z', 0xbc, 0xaf, ..] => "a 7z archive; extract it",
        [b'R', b'a', b'r', b'!', 0x1a, ..] => "a RAR archive; extract it",
        [b'P', b'A', b'R', b'1', 0x15, ..] => "a Parquet file; convert it to CSV or JSON Lines",
        [b'O', b'b', b'j', 1, ..] => "an Avro file; convert it to JSON Lines",
        [b'A', b'R', b'R', b'O', b'W', b'1', 0, ..] => "an Arrow file; convert it to CSV or JSON Lines",
        [b'%', b'P', b'D', b'F', b'-', ..] => "a PDF document; export its data as CSV",
        [0xd0, 0xcf, 0x11, 0xe0, ..] => "an old or encrypted Microsoft Office file; save it as CSV",
        [0x89, b'P', b'N', b'G', ..] | [0xff, 0xd8, 0xff, ..] => "an image; choose a text file",
        _ if head.starts_with(b"SQLite format 3\0") => "an SQLite database; export a table as CSV",
        _ if matches!(head.get(257..263), Some(b"ustar\0" | b"ustar ")) && head.contains(&0) => {
            "a tar archive; extract it with `tar -xf`"
        }
        _ if Compression::detect(head).is_some() => "an archive inside an archive; extract it",
        _ => return None,
    })
}

/// Returns an error about the content of a file.
pub(super) fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message.into())
}

/// Returns the first bytes of `source`, and a stream that still starts with them.
///
/// It does not wait for more than the first line, because the writer of a pipe may be slow.
pub(super) fn peek<'a>(mut source: impl Read + Send + 'a) -> io::Result<(Vec<u8>, Bytes<'a>)> {
    let (mut head, mut buffer) = (Vec::new(), [0; HEAD_BYTES]);
    while head.len() < HEAD_BYTES && !head.contains(&b'\n') {
        match source.read(&mut buffer[head.len()..]) {
            Ok(0) => return Ok((head.clone(), Box::new(Cursor::new(head)))),
            Ok(count) => head.extend_from_slice(&buffer[head.len()..][..count]),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok((head.clone(), Box::new(Cursor::new(head).chain(source))))
}

/// A decoder whose errors name the format and the remedy.
struct Explained<'a> {
    decoder: Bytes<'a>,
    compression: Compression,
}

impl Read for Explained<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() {
            return Ok(0);
        }
        self.decoder.read(buffer).map_err(|error| self.compression.explain(error))
    }
}

/// The members of a gzip file. Like `gzip`, it accepts zeros after a member.
struct GzipMembers<R>(Option<flate2::bufread::GzDecoder<R>>);

impl<R: BufRead> Read for GzipMembers<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let count = member.read(buffer)?;
            if count > 0 {
                return Ok(count);
            }
            let rest = member.get_mut().fill_buf()?;
            match rest.iter().take_while(|byte| **byte == 0).count() {
                0 if rest.is_empty() => self.0 = None,
                0 => self.0 = self.0.take().map(|member| flate2::bufread::GzDecoder::new(member.into_inner())),
                zeros => member.get_mut().consume(zeros),
            }
        }
        Ok(0)
    }
}

/// The frames of a zstd file. `ruzstd` reads one frame, and leaves its checksum to the caller.
struct ZstdFrames<R> {
    source: R,
    frame: FrameDecoder,
    is_in_frame: bool,
}

impl<R: BufRead> ZstdFrames<R> {
    fn start_frame(&mut self) -> io::Result<()> {
        match self.frame.reset(&mut self.source) {
            Ok(()) => self.is_in_frame = true,
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                if io::copy(&mut self.source.by_ref().take(length.into()), &mut io::sink())? < u64::from(length) {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
            }
            Err(FrameDecoderError::WindowSizeTooBig { .. }) => return Err(ErrorKind::OutOfMemory.into()),
            Err(error) => return Err(io::Error::other(error)),
        }
        Ok(())
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if !self.is_in_frame {
                if self.source.fill_buf()?.is_empty() {
                    return Ok(0);
                }
                self.start_frame()?;
            } else if self.frame.can_collect() > 0 {
                return self.frame.read(buffer);
            } else if !self.frame.is_finished() {
                let one_block = BlockDecodingStrategy::UptoBlocks(1);
                self.frame.decode_blocks(&mut self.source, one_block).map_err(io::Error::other)?;
            } else {
                let stored = self.frame.get_checksum_from_data();
                if stored.is_some() && stored != self.frame.get_calculated_checksum() {
                    return Err(io::Error::other("wrong checksum"));
                }
                self.is_in_frame = false;
            }
        }
    }
}

#[cfg(feature = "cli")]
pub(super) use archive::unzip;

#[cfg(feature = "cli")]
mod archive {
    use std::io::{self, Read, Seek, SeekFrom};

    use zip::{CompressionMethod, ZipArchive};

    use super::{Bytes, Compression, Explained, invalid};
    use crate::input::zip_times::SameTimes;

    /// Returns the name and the content of the only file in a zip archive.
    pub(in super::super) fn unzip<'a>(source: impl Read + Seek + Send + 'a) -> io::Result<(String, Bytes<'a>)> {
        let corrupt = |error| Compression::Zip.explain(io::Error::other(error));
        let mut zip = ZipArchive::new(SameTimes::new(source)?).map_err(corrupt)?;
        let mut files = Vec::new();
        for index in 0..zip.len() {
            let entry = zip.by_index_raw(index).map_err(corrupt)?;
            let name = String::from_utf8_lossy(entry.name_raw()).into_owned();
            if !entry.is_dir() && !name.starts_with("__MACOSX/") && !name.ends_with(".DS_Store") {
                files.push((index, name));
            }
        }
        let [(index, name)] = <[_; 1]>::try_from(files).map_err(|files| {
            invalid(format!("it is a zip archive with {} files, not one; unzip it and choose a file", files.len()))
        })?;

        // The entry's own reader borrows the archive, so it cannot be returned.
        let entry = zip.by_index_raw(index).map_err(corrupt)?;
        let (method, length, checksum) = (entry.compression(), entry.compressed_size(), entry.crc32());
        let is_known = [CompressionMethod::STORE, CompressionMethod::DEFLATE].contains(&method) && !entry.encrypted();
        let Some(start) = entry.data_start().filter(|_| is_known) else {
            return Err(invalid("the zip archive is encrypted, or uses another method than deflate; unzip it first"));
        };
        drop(entry);
        let mut source = zip.into_inner();
        source.seek(SeekFrom::Start(start))?;
        let mut content: Bytes<'a> = Box::new(source.take(length));
        if method == CompressionMethod::DEFLATE {
            content = Box::new(flate2::read::DeflateDecoder::new(content));
        }
        let decoder = Box::new(Checked { content: flate2::CrcReader::new(content), checksum });
        Ok((name, Box::new(Explained { decoder, compression: Compression::Zip })))
    }

    /// A stream that must have a given CRC-32.
    struct Checked<'a> {
        content: flate2::CrcReader<Bytes<'a>>,
        checksum: u32,
    }

    impl Read for Checked<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            match self.content.read(buffer)? {
                0 if self.content.crc().sum() != self.checksum => Err(io::Error::other("wrong checksum")),
                count => Ok(count),
            }
        }
    }
}
