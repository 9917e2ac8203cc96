//! Turns text from another process into the `&'static str` that some fields of [`Error`](crate::Error) need.

use std::collections::BTreeSet;

use crate::platform::sync::plain::Mutex;

/// The most text that is ever kept, in bytes. It is never freed.
const BYTES_MAX: usize = 256 << 10;
const TEXT_BYTES_MAX: usize = 1 << 10;

/// The texts and their total length. No other lock is taken while this one is held.
static TEXTS: Mutex<(BTreeSet<&'static str>, usize)> = Mutex::new((BTreeSet::new(), 0));

/// Returns a copy of `text` that lives for ever, or `None` if it is too long or too many different texts were kept.
pub(crate) fn intern(text: &str) -> Option<&'static str> {
    let (texts, bytes) = &mut *TEXTS.lock();
    if !texts.contains(text) && text.len() <= TEXT_BYTES_MAX && *bytes + text.len() <= BYTES_MAX {
        *bytes += text.len();
        texts.insert(String::from(text).leak());
    }
    texts.get(text).copied()
}
