//! Stores the state of many files at a cost that depends only on those that have changed.
//!
//! A checkpoint has the latest changes. When they are too many, they move to a new page, which links to the earlier ones.
//! When the pages have become much larger than the state, new ones are written with all files, and the old ones are deleted.

use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::pages::Pages;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::tail::checkpoint::{Files, Reader, Writer, numbers_of};
use crate::connect::tail::followed::Followed;

/// The size of a checkpoint from which its changes move to a page.
const CHECKPOINT_BYTES: usize = 8 << 10;
/// The size from which a page is full.
const PAGE_BYTES: usize = 128 << 10;
/// The bytes by which the pages may exceed twice the size that all files need.
const SLACK_BYTES: usize = 1 << 20;
/// About the size of a file's entry without its paths.
const NUMBERS_BYTES: usize = 64;

pub(super) struct Journal {
    pages: Pages,
    /// The IDs of the pages, oldest first, and their total size.
    chain: Vec<u64>,
    chain_bytes: usize,
    /// The streams that the pages have, and that have been forgotten since.
    forgotten: Vec<u64>,
}

impl Journal {
    /// Returns the journal, the next stream and the files of a checkpoint, and deletes the pages that it does not use.
    pub(super) fn open(context: &Context, from: Option<&Checkpoint>) -> Result<(Self, u64, Files), ConnectorError> {
        let pages = Pages::of(context.ownership.broker(), context.pipeline())?;
        let (mut stored, mut files) = (pages.all()?, Files::new());
        let mut this = Self { pages, chain: Vec::new(), chain_bytes: 0, forgotten: Vec::new() };
        let malformed = || {
            ConnectorError::fatal(
                "the checkpoint is from another kind of source or a newer version; drop or rename the pipeline",
            )
        };
        let opened = from.map(|from| Reader::checkpoint(from, &mut files).ok_or_else(malformed)).transpose()?;
        let (mut id, mut contents) = (opened.as_ref().map_or(0, |(_, latest, _)| *latest), Vec::new());
        while id != 0 {
            // A cluster node may not have received it yet.
            let page = stored.remove(&id).ok_or_else(|| {
                ConnectorError::retry("a page of the checkpoint is missing; if that lasts, reset the pipeline")
            })?;
            this.chain.insert(0, id);
            (id, this.chain_bytes) = (Reader::page(&page).ok_or_else(malformed)?.0, this.chain_bytes + page.len());
            contents.push(page);
        }
        for page in contents.iter().rev() {
            Reader::page(page).and_then(|(_, changes)| changes.apply(&mut files)).ok_or_else(malformed)?;
        }
        files.values_mut().filter(|_| !contents.is_empty()).for_each(mark_as_paged);
        let next_stream = opened.as_ref().map_or(0, |(next_stream, ..)| *next_stream);
        for (stream, has_paths) in
            opened.map_or(Some(Vec::new()), |(.., changes)| changes.apply(&mut files)).ok_or_else(malformed)?
        {
            match files.get_mut(&stream) {
                Some(file) => _ = file.paged.take_if(|_| has_paths),
                None => this.forgotten.push(stream),
            }
        }
        if !stored.is_empty() {
            // This fails if another instance has taken over, whose pages they could be.
            context.ownership.update(|_| {})?;
            this.pages.delete(&Vec::from_iter(stored.into_keys()))?;
        }
        Ok((this, next_stream, files))
    }

    /// Notes that a file is no longer part of the state.
    pub(super) fn forget(&mut self, file: &Followed) {
        self.forgotten.extend(file.is_in_pages.then_some(file.stream));
    }

    /// Returns the checkpoint for `files`. If it replaces the pages, it is durable already.
    pub(super) fn checkpoint(
        &mut self,
        next_stream: u64,
        mut files: Vec<&mut Followed>,
        out: &mut Emitter<'_>,
    ) -> Result<Checkpoint, ConnectorError> {
        let is_changed = |file: &Followed| file.paged.as_deref() != Some(&numbers_of(file));
        let mut inline = Writer::checkpoint(next_stream, self.latest());
        self.forgotten.iter().for_each(|stream| inline.forget(*stream));
        for file in files.iter().filter(|file| is_changed(file)) {
            inline.file(file, file.paged.is_none());
            if inline.bytes.len() >= CHECKPOINT_BYTES {
                break;
            }
        }
        if inline.bytes.len() < CHECKPOINT_BYTES {
            return Ok(Checkpoint(inline.bytes));
        }

        let size =
            |file: &&mut Followed| NUMBERS_BYTES + file.origins().map(|path| path.as_os_str().len()).sum::<usize>();
        let mut obsolete = Vec::new();
        if self.chain_bytes > 2 * files.iter().map(size).sum::<usize>() + SLACK_BYTES {
            (obsolete, self.chain_bytes, self.forgotten) = (std::mem::take(&mut self.chain), 0, Vec::new());
            files.iter_mut().for_each(|file| file.paged = None);
        }
        let mut page = Writer::page(self.latest());
        for stream in std::mem::take(&mut self.forgotten) {
            page.forget(stream);
            self.write_if_above(PAGE_BYTES, &mut page, out.context())?;
        }
        for file in files.into_iter().filter(|file| is_changed(file)) {
            page.file(file, file.paged.is_none());
            mark_as_paged(file);
            self.write_if_above(PAGE_BYTES, &mut page, out.context())?;
        }
        self.write_if_above(0, &mut page, out.context())?;
        let checkpoint = Checkpoint(Writer::checkpoint(next_stream, self.latest()).bytes);
        if !obsolete.is_empty() {
            out.commit(checkpoint.clone())?;
            self.pages.delete(&obsolete)?;
        }
        Ok(checkpoint)
    }

    fn latest(&self) -> u64 {
        self.chain.last().copied().unwrap_or(0)
    }

    /// Stores `page` if it has more than `bytes`, and starts the next.
    fn write_if_above(&mut self, bytes: usize, page: &mut Writer, context: &Context) -> Result<(), ConnectorError> {
        if page.bytes.len() > bytes {
            let id = context.ownership.broker().registry().context().fs.random().max(1);
            let full = std::mem::replace(page, Writer::page(id)).bytes;
            self.chain_bytes += full.len();
            self.pages.put(id, full.into())?;
            self.chain.push(id);
        }
        Ok(())
    }
}

fn mark_as_paged(file: &mut Followed) {
    (file.paged, file.is_in_pages) = (Some(numbers_of(file).into()), true);
}
