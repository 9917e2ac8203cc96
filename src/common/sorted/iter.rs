//! The iterators of a sorted map and a sorted set.

use std::{slice, vec};

/// An iterator over the items of `front`, of each chunk in `middle`, and of `back`.
///
/// It does what `Flatten` does, with less generic code, and can start and end inside a chunk.
#[derive(Clone)]
pub(super) struct Chunked<Chunks, Items> {
    pub(super) front: Items,
    pub(super) middle: Chunks,
    pub(super) back: Items,
    /// The number of items left, if it is known.
    pub(super) len: Option<usize>,
}

impl<Chunks, Items: Default> Chunked<Chunks, Items> {
    /// Returns an iterator over whole chunks, which have `len` items together.
    pub(super) fn new(chunks: Chunks, len: usize) -> Self {
        Self { front: Items::default(), middle: chunks, back: Items::default(), len: Some(len) }
    }
}

impl<Chunks: Iterator<Item: IntoIterator<IntoIter = Items>>, Items: Iterator> Iterator for Chunked<Chunks, Items> {
    type Item = Items::Item;

    fn next(&mut self) -> Option<Items::Item> {
        count_down(&mut self.len);
        loop {
            if let Some(item) = self.front.next() {
                return Some(item);
            }
            let Some(chunk) = self.middle.next() else { return self.back.next() };
            self.front = chunk.into_iter();
        }
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.len.unwrap_or(0), self.len)
    }
}

impl<Chunks, Items> DoubleEndedIterator for Chunked<Chunks, Items>
where
    Chunks: DoubleEndedIterator<Item: IntoIterator<IntoIter = Items>>,
    Items: DoubleEndedIterator,
{
    fn next_back(&mut self) -> Option<Items::Item> {
        count_down(&mut self.len);
        loop {
            if let Some(item) = self.back.next_back() {
                return Some(item);
            }
            let Some(chunk) = self.middle.next_back() else { return self.front.next_back() };
            self.back = chunk.into_iter();
        }
    }
}

#[inline]
fn count_down(len: &mut Option<usize>) {
    if let Some(len) = len {
        *len = len.saturating_sub(1);
    }
}

pub(super) type Shared<'a, K, V> = Chunked<slice::Iter<'a, Vec<(K, V)>>, slice::Iter<'a, (K, V)>>;
pub(super) type Mutable<'a, K, V> = Chunked<slice::IterMut<'a, Vec<(K, V)>>, slice::IterMut<'a, (K, V)>>;
pub(super) type Owned<K, V> = Chunked<vec::IntoIter<Vec<(K, V)>>, vec::IntoIter<(K, V)>>;

/// Defines iterators that yield a part of each entry. `Iterator::map` would do too, but its type cannot be named.
macro_rules! projections {
    ($($name:ident<$($life:lifetime,)? K, V>($entries:ty) -> $item:ty = |$entry:pat_param| $part:expr;)*) => {$(
        pub(crate) struct $name<$($life,)? K, V>(pub(super) $entries);

        impl<$($life,)? K, V> Iterator for $name<$($life,)? K, V> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                let $entry = self.0.next()?;
                Some($part)
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                self.0.size_hint()
            }
        }

        impl<$($life,)? K, V> DoubleEndedIterator for $name<$($life,)? K, V> {
            fn next_back(&mut self) -> Option<$item> {
                let $entry = self.0.next_back()?;
                Some($part)
            }
        }
    )*};
}

projections! {
    Iter<'a, K, V>(Shared<'a, K, V>) -> (&'a K, &'a V) = |(key, value)| (key, value);
    Keys<'a, K, V>(Shared<'a, K, V>) -> &'a K = |(key, _)| key;
    Values<'a, K, V>(Shared<'a, K, V>) -> &'a V = |(_, value)| value;
    IterMut<'a, K, V>(Mutable<'a, K, V>) -> (&'a K, &'a mut V) = |(key, value)| (&*key, value);
    ValuesMut<'a, K, V>(Mutable<'a, K, V>) -> &'a mut V = |(_, value)| value;
    Range<'a, K, V>(Shared<'a, K, V>) -> (&'a K, &'a V) = |(key, value)| (key, value);
    RangeMut<'a, K, V>(Mutable<'a, K, V>) -> (&'a K, &'a mut V) = |(key, value)| (&*key, value);
    KeyRange<'a, K, V>(Shared<'a, K, V>) -> &'a K = |(key, _)| key;
    IntoIter<K, V>(Owned<K, V>) -> (K, V) = |entry| entry;
    IntoKeys<K, V>(Owned<K, V>) -> K = |(key, _)| key;
    IntoValues<K, V>(Owned<K, V>) -> V = |(_, value)| value;
}

// Only the iterators over a range do not know their length.
impl<K, V> ExactSizeIterator for Iter<'_, K, V> {}
impl<K, V> ExactSizeIterator for Keys<'_, K, V> {}
impl<K, V> ExactSizeIterator for Values<'_, K, V> {}

// A derived `Clone` would require keys and values that can be cloned.
impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K, V> Clone for Range<'_, K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K, V> Clone for Keys<'_, K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K, V> Clone for Values<'_, K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}
