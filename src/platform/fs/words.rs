//! Byte access to the atomic words of a file in memory.

use std::sync::atomic::{AtomicU64, Ordering};

/// The ordering of all accesses to a simulated file's bytes. Relaxed is enough: the file's mutex orders reads and
/// writes, and code that writes through a memory map does its own synchronization, as it must with a real file.
pub(super) const RELAXED: Ordering = Ordering::Relaxed;

pub(super) const WORD_BYTES: u64 = size_of::<u64>() as u64;

/// Copies bytes from `words` into `buf`, starting at byte position `at`, which need not be aligned.
pub(crate) fn copy_out(words: &[AtomicU64], at: u64, buf: &mut [u8]) {
    let (first, skip) = ((at / WORD_BYTES) as usize, (at % WORD_BYTES) as usize);
    let (head, rest) = buf.split_at_mut(if skip == 0 { 0 } else { (8 - skip).min(buf.len()) });
    let load = |word: usize| words.get(word).map_or([0; 8], |word| word.load(RELAXED).to_ne_bytes());
    if !head.is_empty() {
        head.copy_from_slice(&load(first)[skip..skip + head.len()]);
    }
    let first = first + usize::from(!head.is_empty());
    let (whole, tail) = rest.as_chunks_mut();
    // An index loop, because iterators are slow in unoptimised test builds.
    let (mut word, count) = (0, whole.len().min(words.len().saturating_sub(first)));
    while word < count {
        whole[word] = words[first + word].load(RELAXED).to_ne_bytes();
        word += 1;
    }
    if !tail.is_empty() {
        tail.copy_from_slice(&load(first + whole.len())[..tail.len()]);
    }
}

/// Copies `bytes` into `words` at byte position `at`, which need not be aligned. The other bytes of a partly written
/// word are preserved, even under concurrent stores.
pub(crate) fn copy_in(words: &[AtomicU64], at: u64, bytes: &[u8]) {
    let (first, skip) = ((at / WORD_BYTES) as usize, (at % WORD_BYTES) as usize);
    let (head, rest) = bytes.split_at(if skip == 0 { 0 } else { (8 - skip).min(bytes.len()) });
    let mut words = words[first..].iter();
    let store_part = |word: Option<&AtomicU64>, skip: usize, part: &[u8]| {
        let word = word.expect("the file was made long enough for the write");
        // The closure always returns `Some`, so the update cannot fail.
        let _ = word.fetch_update(RELAXED, RELAXED, |old| {
            let mut new = old.to_ne_bytes();
            new[skip..skip + part.len()].copy_from_slice(part);
            Some(u64::from_ne_bytes(new))
        });
    };
    if !head.is_empty() {
        store_part(words.next(), skip, head);
    }
    let (whole, tail) = rest.as_chunks();
    for (from, to) in whole.iter().zip(words.by_ref()) {
        to.store(u64::from_ne_bytes(*from), RELAXED);
    }
    if !tail.is_empty() {
        store_part(words.next(), 0, tail);
    }
}
