//! The checkpoint of the tail source: a version, the next stream, and about 50 bytes and the name of each file.
//!
//! Numbers are LEB128. A path is stored as the length that it shares with the previous one, and the rest. A file
//! ends with flags, and the optional numbers that they announce.

use std::path::{Path, PathBuf};

use crate::connect::error::ConnectorError;
use crate::connect::position::Checkpoint;
use crate::connect::state::BLOB_BYTES_MAX;
use crate::connect::tail::file::{FileId, path_from_bytes};
use crate::connect::tail::followed::{Expecting, Fingerprint, Followed, WINDOW};

const MAGIC: &[u8] = b"tail1";
const EXPECTING: [Expecting; 5] =
    [Expecting::FirstLine, Expecting::Line, Expecting::LineEnd, Expecting::FileEnd, Expecting::LineFeed];
/// The flags above the bits for [`EXPECTING`].
const HAS_UNPACKED: u8 = 8;
const HAS_SAMPLE: u8 = 16;

pub(super) fn encode(next_stream: u64, files: &[Followed]) -> Result<Checkpoint, ConnectorError> {
    let (mut out, mut previous) = (MAGIC.to_vec(), Path::new(""));
    put_number(next_stream, &mut out);
    for file in files {
        put_path(&file.origin, previous, &mut out);
        put_path(&file.path, &file.origin, &mut out);
        previous = &file.origin;
        let Fingerprint { head_len, head_hash, offset, tail_hash } = file.fingerprint;
        let numbers = [file.stream, file.id.inode, file.id.created, file.size, file.modified];
        for number in numbers.into_iter().chain([head_len, head_hash.into(), offset, tail_hash.into()]) {
            put_number(number, &mut out);
        }
        let sample_len = Some(file.sample_len).filter(|length| *length > 0);
        out.push(
            file.expecting as u8 | file.unpacked.map_or(0, |_| HAS_UNPACKED) | sample_len.map_or(0, |_| HAS_SAMPLE),
        );
        file.unpacked.into_iter().chain(sample_len).for_each(|number| put_number(number, &mut out));
    }
    if out.len() > BLOB_BYTES_MAX {
        return Err(ConnectorError::fatal(format!(
            "the positions in {} files take more than the {BLOB_BYTES_MAX} bytes of a checkpoint; delete old files, \
             narrow the patterns, or divide the files among several pipelines",
            files.len()
        )));
    }
    Ok(Checkpoint(out))
}

pub(super) fn decode(checkpoint: &Checkpoint) -> Result<(u64, Vec<Followed>), ConnectorError> {
    checkpoint.0.strip_prefix(MAGIC).and_then(|bytes| Reader(bytes).files()).ok_or_else(|| {
        ConnectorError::fatal(
            "the checkpoint is from another kind of source or a newer version; drop or rename the pipeline",
        )
    })
}

fn put_number(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn put_path(path: &Path, previous: &Path, out: &mut Vec<u8>) {
    let (path, previous) = (path.as_os_str().as_encoded_bytes(), previous.as_os_str().as_encoded_bytes());
    let shared = path.iter().zip(previous).take_while(|(a, b)| a == b).count();
    put_number(shared as u64, out);
    put_number((path.len() - shared) as u64, out);
    out.extend_from_slice(&path[shared..]);
}

struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn files(&mut self) -> Option<(u64, Vec<Followed>)> {
        let (next_stream, mut files) = (self.number()?, Vec::<Followed>::new());
        while !self.0.is_empty() {
            let origin = self.path(files.last().map_or(Path::new(""), |previous| &previous.origin))?;
            let (path, stream) = (self.path(&origin)?, self.number()?);
            let id = FileId { inode: self.number()?, created: self.number()? };
            let mut file = Followed::new(stream, origin, path, id);
            (file.size, file.modified) = (self.number()?, self.number()?);
            file.fingerprint = Fingerprint {
                head_len: self.number().filter(|length| *length <= WINDOW)?,
                head_hash: self.number()?,
                offset: self.number()?,
                tail_hash: self.number()?,
            };
            let flags: u8 = self.number()?;
            file.expecting = *EXPECTING.get(usize::from(flags & !(HAS_UNPACKED | HAS_SAMPLE)))?;
            file.unpacked = if flags & HAS_UNPACKED == 0 { None } else { Some(self.number()?) };
            file.sample_len = if flags & HAS_SAMPLE == 0 { 0 } else { self.number::<u32>()?.into() };
            files.push(file);
        }
        Some((next_stream, files))
    }

    fn number<T: TryFrom<u64>>(&mut self) -> Option<T> {
        let length = self.0.iter().take(10).position(|byte| *byte < 0x80)? + 1;
        let bytes = self.0.split_off(..length)?;
        bytes.iter().rfold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)).try_into().ok()
    }

    fn path(&mut self, previous: &Path) -> Option<PathBuf> {
        let (shared, length) = (self.number::<usize>()?, self.number::<usize>()?);
        let start = previous.as_os_str().as_encoded_bytes().get(..shared)?;
        Some(path_from_bytes(&[start, self.0.split_off(..length)?].concat()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes are written from the module's description. Checkpoints of this version must stay readable.
    #[test]
    fn version_1_is_decoded_and_encoded() {
        let golden = b"tail1\x08\x00\x07/l/a.lg\x07\x02.1\x07\xac\x02\x03\x09\x05\x09\x0a\x06\x0b\x01";
        let (next_stream, files) = decode(&Checkpoint(golden.to_vec())).unwrap();
        let [file] = &files[..] else { panic!("{} files", files.len()) };
        assert_eq!((&*file.origin, &*file.path), (Path::new("/l/a.lg"), Path::new("/l/a.lg.1")));
        assert_eq!((next_stream, file.stream, file.size, file.modified), (8, 7, 9, 5));
        assert_eq!((file.id, file.expecting), (FileId { inode: 300, created: 3 }, Expecting::Line));
        assert_eq!(file.fingerprint, Fingerprint { head_len: 9, head_hash: 10, offset: 6, tail_hash: 11 });
        assert_eq!(encode(next_stream, &files).unwrap().0, golden);
        for length in 7..golden.len() {
            assert!(decode(&Checkpoint(golden[..length].to_vec())).is_err(), "{length} bytes");
        }
    }
}
