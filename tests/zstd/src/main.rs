//! Compresses random inputs at every level, and checks each frame with another decoder. The arguments are a seed and a count.

use std::io::Read;

/// A SplitMix64 generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) as usize % end
    }

    /// Returns a number below 2 to the power of `bits`. Each magnitude is equally likely.
    fn size(&mut self, bits: usize) -> usize {
        let bits = self.below(bits + 1);
        self.below(1 << bits)
    }
}

/// Returns literals, runs and repeats. A quarter of the lengths are near a power of two, where blocks and windows end. The
/// allocation has no spare bytes, so the sanitizer sees a read past the end.
fn input(random: &mut Random) -> Box<[u8]> {
    let length = if random.below(4) == 0 { (8 << random.below(16)) + random.below(17) - 8 } else { random.size(18) };
    let (mut bytes, alphabet) = (Vec::new(), 1 + random.size(8));
    while bytes.len() < length {
        let count = 1 + random.size(12);
        if bytes.is_empty() || random.below(3) == 0 {
            bytes.extend((0..count).map(|_| random.below(alphabet) as u8));
        } else {
            let distance = 1 + random.size(18) % bytes.len();
            (0..count).for_each(|_| bytes.push(bytes[bytes.len() - distance]));
        }
    }
    bytes[..length].into()
}

fn main() {
    let numbers = Vec::from_iter(std::env::args().skip(1).map(|text| text.parse::<u64>().expect("a number")));
    let [first, count] = numbers[..] else { panic!("expected a seed and a count") };
    for seed in first..first + count {
        let mut random = Random(seed);
        let (plain, level) = (input(&mut random), random.below(30) as i32 - 7);
        let options = rusty_zstd::CompressOptions { level, checksum: seed % 2 == 0 };
        let packed = rusty_zstd::compress_with(&plain, options).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let mut unpacked = Vec::new();
        let read = ruzstd::decoding::StreamingDecoder::new(&packed[..]).map(|mut it| it.read_to_end(&mut unpacked));
        assert!(matches!(read, Ok(Ok(_))) && unpacked == *plain, "seed {seed}: level {level} gave a wrong frame");
    }
    println!("{count} inputs from seed {first} on were compressed correctly");
}
