//! The iterators of a sorted map and a sorted set.

use std::{slice, vec};

use crate::common::sorted::order::Slots;

/// Defines iterators that yield a part of the entries in some slots.
macro_rules! shared {
    ($($name:ident -> $item:ty = |$entry:pat_param| $part:expr;)*) => {$(
        pub(crate) struct $name<'a, K, V>(pub(super) &'a [(K, V)], pub(super) Slots<'a>);

        impl<'a, K, V> Iterator for $name<'a, K, V> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                let $entry = &self.0[self.1.next()?];
                Some($part)
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                (self.1.len.unwrap_or(0), self.1.len)
            }
        }

        impl<'a, K, V> DoubleEndedIterator for $name<'a, K, V> {
            fn next_back(&mut self) -> Option<$item> {
                let $entry = &self.0[self.1.next_back()?];
                Some($part)
            }
        }

        // A derived `Clone` would require keys and values that can be cloned.
        impl<K, V> Clone for $name<'_, K, V> {
            fn clone(&self) -> Self {
                Self(self.0, self.1.clone())
            }
        }
    )*};
}

shared! {
    Iter -> (&'a K, &'a V) = |(key, value)| (key, value);
    Keys -> &'a K = |(key, _)| key;
    Values -> &'a V = |(_, value)| value;
    Range -> (&'a K, &'a V) = |(key, value)| (key, value);
    KeyRange -> &'a K = |(key, _)| key;
}

// Only the iterators over a range do not know their length.
impl<K, V> ExactSizeIterator for Iter<'_, K, V> {}
impl<K, V> ExactSizeIterator for Keys<'_, K, V> {}
impl<K, V> ExactSizeIterator for Values<'_, K, V> {}

/// Defines iterators that yield a part of each entry of a sorted vector. `Iterator::map` would do too, but its type cannot
/// be named.
macro_rules! exclusive {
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

exclusive! {
    IterMut<'a, K, V>(slice::IterMut<'a, (K, V)>) -> (&'a K, &'a mut V) = |(key, value)| (&*key, value);
    ValuesMut<'a, K, V>(slice::IterMut<'a, (K, V)>) -> &'a mut V = |(_, value)| value;
    IntoKeys<K, V>(vec::IntoIter<(K, V)>) -> K = |(key, _)| key;
    IntoValues<K, V>(vec::IntoIter<(K, V)>) -> V = |(_, value)| value;
}
