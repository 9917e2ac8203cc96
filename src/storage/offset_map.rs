//! Map from record key to latest offset, used by compaction. It has a fixed capacity and uses 24 bytes per slot.
//!
//! The map stores a 128-bit hash instead of the key. A collision would delete a record that was not superseded, so the
//! hash is SipHash with a new random secret for every map. Among 2^32 keys the probability of a collision is 2^-65, and
//! an attacker who chooses the keys cannot raise it. (Kafka uses MD5, for which collisions can be constructed.)

use crate::common::types::Offset;

/// Open-addressing hash table from key hash to latest offset.
pub(crate) struct OffsetMap {
    secret: [u64; 2],
    /// The hash table's slots. Each holds the two halves of a key's hash, and the key's offset plus one. An all-zero
    /// slot is empty, so a new map uses no physical memory until it is written.
    slots: Vec<[u64; 3]>,
    len: usize,
    len_max: usize,
}

/// The 128-bit hash of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Hash([u64; 2]);

/// The size of one hash table slot in bytes.
const SLOT_BYTES: usize = size_of::<[u64; 3]>();
/// The maximum load factor in percent, chosen to keep probe sequences short.
const FULL_PERCENT: usize = 75;
/// The minimum number of hash table slots, so that compaction makes progress even with a tiny memory limit.
const SLOTS_MIN: usize = 1024;

impl OffsetMap {
    /// Creates a map for `keys` keys, or for as many as fit into `bytes_max` bytes if that is fewer. `secret` is the
    /// SipHash key.
    pub(crate) fn new(keys: u64, bytes_max: usize, secret: [u64; 2]) -> Self {
        let wanted = usize::try_from(keys).unwrap_or(usize::MAX).saturating_mul(100) / FULL_PERCENT + 1;
        let places = wanted.min(bytes_max / SLOT_BYTES).max(SLOTS_MIN);
        Self { secret, slots: vec![[0; 3]; places], len: 0, len_max: places.saturating_mul(FULL_PERCENT) / 100 }
    }

    /// Hashes a key with this map's secret. The result is meaningful only for this map.
    pub(crate) fn hash(&self, key: &[u8]) -> Hash {
        Hash(sip_hash::<1, 3>(self.secret, key))
    }

    /// Loads the hash table slots for `hashes` into the CPU cache. The map is usually larger than the CPU caches, and
    /// loading many slots together overlaps the cache misses.
    pub(crate) fn prefetch(&self, hashes: impl Iterator<Item = Hash>) {
        let all = hashes.fold(0, |all, hash| all ^ self.slots[self.first_slot(hash)][2]);
        std::hint::black_box(all);
    }

    /// Records `offset` as the latest offset of a key. Offsets must be inserted in non-decreasing order. Returns
    /// `false` and changes nothing if the key is new and the map is full.
    pub(crate) fn insert(&mut self, hash: Hash, offset: Offset) -> bool {
        let at = self.find_slot(hash);
        if self.slots[at][2] == 0 {
            if self.len >= self.len_max {
                return false;
            }
            self.len += 1;
        }
        self.slots[at] = [hash.0[0], hash.0[1], offset + 1];
        true
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the latest offset recorded for a key.
    pub(crate) fn last(&self, hash: Hash) -> Option<Offset> {
        self.slots[self.find_slot(hash)][2].checked_sub(1)
    }

    /// Returns the index of the slot that holds `hash`, or of the empty slot where it would be inserted.
    fn find_slot(&self, hash: Hash) -> usize {
        let mut at = self.first_slot(hash);
        loop {
            let place = &self.slots[at];
            if place[2] == 0 || place[..2] == hash.0 {
                return at;
            }
            at = if at + 1 == self.slots.len() { 0 } else { at + 1 };
        }
    }

    /// Returns the first slot to probe for `hash`. It multiplies the hash by the slot count and takes the upper bits,
    /// which is as uniform as a modulo and avoids a division.
    fn first_slot(&self, hash: Hash) -> usize {
        ((u128::from(hash.0[0]) * self.slots.len() as u128) >> 64) as usize
    }
}

/// Computes SipHash-`C`-`D` with a 128-bit result.
fn sip_hash<const C: usize, const D: usize>(secret: [u64; 2], bytes: &[u8]) -> [u64; 2] {
    let [k0, k1] = secret;
    let mut v = [
        k0 ^ 0x736f_6d65_7073_6575,
        k1 ^ 0x646f_7261_6e64_6f6d ^ 0xee,
        k0 ^ 0x6c79_6765_6e65_7261,
        k1 ^ 0x7465_6462_7974_6573,
    ];
    let (words, rest) = bytes.as_chunks::<8>();
    for word in words {
        absorb::<C>(&mut v, u64::from_le_bytes(*word));
    }
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    last[7] = bytes.len() as u8; // SipHash uses the length modulo 256
    absorb::<C>(&mut v, u64::from_le_bytes(last));
    v[2] ^= 0xee;
    let low = finish::<D>(&mut v);
    v[1] ^= 0xdd;
    [low, finish::<D>(&mut v)]
}

#[inline]
fn absorb<const C: usize>(v: &mut [u64; 4], word: u64) {
    v[3] ^= word;
    (0..C).for_each(|_| round(v));
    v[0] ^= word;
}

#[inline]
fn finish<const D: usize>(v: &mut [u64; 4]) -> u64 {
    (0..D).for_each(|_| round(v));
    v[0] ^ v[1] ^ v[2] ^ v[3]
}

#[inline]
fn round(v: &mut [u64; 4]) {
    v[0] = v[0].wrapping_add(v[1]);
    v[2] = v[2].wrapping_add(v[3]);
    v[1] = v[1].rotate_left(13) ^ v[0];
    v[3] = v[3].rotate_left(16) ^ v[2];
    v[0] = v[0].rotate_left(32);
    v[2] = v[2].wrapping_add(v[1]);
    v[0] = v[0].wrapping_add(v[3]);
    v[1] = v[1].rotate_left(17) ^ v[2];
    v[3] = v[3].rotate_left(21) ^ v[0];
    v[2] = v[2].rotate_left(32);
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::common::sorted::SortedMap;

    #[test]
    fn sip_hash_matches_reference_vectors() {
        // The first of the vectors that come with SipHash-2-4-128: secret 00 01 .. 0f, messages of 0 and 1 bytes.
        let secret = [0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908];
        let bytes = |hash: [u64; 2]| [hash[0].to_le_bytes(), hash[1].to_le_bytes()].concat();
        let expected = [0xa3, 0x81, 0x7f, 0x04, 0xba, 0x25, 0xa8, 0xe6, 0x6d, 0xf6, 0x72, 0x14, 0xc7, 0x55, 0x02, 0x93];
        assert_eq!(bytes(sip_hash::<2, 4>(secret, &[])), expected);
        let expected = [0xda, 0x87, 0xc1, 0xd8, 0x6b, 0x99, 0xaf, 0x44, 0x34, 0x76, 0x59, 0x11, 0x9b, 0x22, 0xfc, 0x45];
        assert_eq!(bytes(sip_hash::<2, 4>(secret, &[0])), expected);
    }

    #[test]
    fn every_key_leads_to_its_last_offset() {
        let mut map = OffsetMap::new(1_000, usize::MAX, [1, 2]);
        let mut model = SortedMap::new();
        for offset in 0..5_000_u64 {
            let key = (offset * 7919 % 1_000).to_string().into_bytes();
            assert!(map.insert(map.hash(&key), offset), "there is room for every key");
            model.insert(key, offset);
        }
        for (key, offset) in model {
            assert_eq!(map.last(map.hash(&key)), Some(offset));
        }
        assert_eq!(map.last(map.hash(b"another")), None);
        let empty = OffsetMap::new(0, 0, [1, 2]);
        assert_eq!((empty.is_empty(), empty.last(empty.hash(b"any"))), (true, None));
    }

    #[test]
    fn full_map_rejects_new_keys_but_updates_existing_ones() {
        let mut map = OffsetMap::new(u64::MAX, 0, [1, 2]);
        let secret = OffsetMap::new(0, 0, [1, 2]);
        let key = |number: u64| secret.hash(&number.to_le_bytes());
        let full = (0..).find(|number| !map.insert(key(*number), *number)).expect("it is bounded");
        assert!((500..1024).contains(&full), "{full} keys in {SLOTS_MIN} places");
        assert!(map.insert(key(0), 5_000));
        assert_eq!((map.last(key(0)), map.last(key(full))), (Some(5_000), None));
    }
}
