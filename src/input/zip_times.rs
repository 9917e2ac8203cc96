//! Lets the `zip` crate read an archive whose local headers have other times than its central directory.
//!
//! The crate refuses such an archive as inconsistent. Some programs write them, and spreadsheets and `unzip` read them.

use std::io::{self, BufReader, Read, Seek, SeekFrom};

use zip::ZipArchive;

use crate::common::sorted::SortedMap;

/// The size of a central directory header before its name, and where it has the time and date, the three lengths and the
/// offset of the local header (APPNOTE 4.3.12).
const CENTRAL_BYTES: usize = 46;
const CENTRAL_TIME_AT: usize = 12;
const CENTRAL_LENGTHS_AT: [usize; 3] = [28, 30, 32];
const CENTRAL_OFFSET_AT: usize = 42;
/// Where a local header has the time and date (APPNOTE 4.3.7).
const LOCAL_TIME_AT: u64 = 10;

/// A reader that gives each local header the time of its central one. It leaves any other file as it is.
pub(super) struct SameTimes<R> {
    source: R,
    position: u64,
    /// The bytes to read in place of those of `source`, by position.
    patches: SortedMap<u64, u8>,
}

impl<R: Read + Seek> SameTimes<R> {
    pub(super) fn new(mut source: R) -> io::Result<Self> {
        let directory =
            ZipArchive::new(&mut source).map(|zip| (zip.central_directory_start(), zip.len(), zip.offset()));
        let (start, entries, shift) = directory.unwrap_or_default();
        source.seek(SeekFrom::Start(start))?;
        let (mut headers, mut patches) = (BufReader::new(&mut source), SortedMap::new());
        for _ in 0..entries {
            let mut header = [0; CENTRAL_BYTES];
            headers.read_exact(&mut header)?;
            let short = |at: usize| u16::from_le_bytes([header[at], header[at + 1]]);
            let offset = u32::from(short(CENTRAL_OFFSET_AT)) | u32::from(short(CENTRAL_OFFSET_AT + 2)) << 16;
            // With this value, the offset is in a ZIP64 field.
            if offset != u32::MAX {
                let at = shift + u64::from(offset) + LOCAL_TIME_AT;
                patches.extend((at..).zip(header[CENTRAL_TIME_AT..][..4].iter().copied()));
            }
            headers.seek_relative(CENTRAL_LENGTHS_AT.into_iter().map(|at| i64::from(short(at))).sum())?;
        }
        source.rewind()?;
        Ok(Self { source, position: 0, patches })
    }
}

impl<R: Read> Read for SameTimes<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (start, count) = (self.position, self.source.read(buffer)?);
        self.position += count as u64;
        self.patches.range(start..self.position).for_each(|(at, byte)| buffer[(at - start) as usize] = *byte);
        Ok(count)
    }
}

impl<R: Seek> Seek for SameTimes<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.source.seek(to).inspect(|position| self.position = *position)
    }
}
