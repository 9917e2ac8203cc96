//! Turns text from another process into the `&'static str` that some fields of [`Error`](crate::Error) need.

use crate::common::sorted::SortedSet;
use crate::platform::sync::plain::Mutex;

/// The most text that a pool ever keeps, in bytes. It is never freed.
const BYTES_MAX: usize = 256 << 10;
const TEXT_BYTES_MAX: usize = 1 << 10;

/// Texts and their total length. No other lock is taken while this one is held.
pub(crate) struct TextPool(Mutex<(SortedSet<&'static str>, usize)>);

impl TextPool {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new((SortedSet::new(), 0)))
    }

    /// Returns a copy of `text` that lives for ever, or `None` if it is too long or the pool is full.
    pub(crate) fn intern(&self, text: &str) -> Option<&'static str> {
        let (texts, bytes) = &mut *self.0.lock();
        if !texts.contains(text) && text.len() <= TEXT_BYTES_MAX && *bytes + text.len() <= BYTES_MAX {
            *bytes += text.len();
            texts.insert(String::from(text).leak());
        }
        texts.get(text).copied()
    }
}

/// Interns a text that is a constant in the broker's code, so that there are few of them.
pub(crate) fn intern(text: &str) -> Option<&'static str> {
    static CONSTANTS: TextPool = TextPool::new();
    CONSTANTS.intern(text)
}
