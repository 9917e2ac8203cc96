//! Compresses `examples/data/flights.csv` in pieces of 16 KiB and of 1 MiB with each library, and decompresses the C
//! library's output. The C library checks every frame. A rate is the median of five rounds.
//!
//! ```text
//! cargo run --release --manifest-path benches/compare/zstd/Cargo.toml
//! ```

use std::io::Read;
use std::time::Instant;

use ruzstd::encoding::CompressionLevel::Fastest;
use structured_zstd::encoding::CompressionLevel;

const INPUT: &[u8] = include_bytes!("../../../../examples/data/flights.csv");

/// A library's name, its encoder, which returns `None` for a level that it lacks, and its decoder.
type Library = (&'static str, fn(&[u8], i32) -> Option<Vec<u8>>, fn(&[u8]) -> Option<Vec<u8>>);

const LIBRARIES: [Library; 5] = [
    ("zstd (C)", |plain, level| zstd::bulk::compress(plain, level).ok(), |packed| zstd::decode_all(packed).ok()),
    (
        "rusty_zstd",
        |plain, level| rusty_zstd::compress_with(plain, rusty_zstd::CompressOptions { level, checksum: false }).ok(),
        |packed| rusty_zstd::decompress(packed).ok(),
    ),
    (
        "structured-zstd",
        |plain, level| Some(structured_zstd::encoding::compress_slice_to_vec(plain, CompressionLevel::Level(level))),
        |packed| read_all(structured_zstd::decoding::StreamingDecoder::new(packed)),
    ),
    ("zrip", |plain, level| zrip::compress(plain, level).ok(), |packed| zrip::decompress(packed).ok()),
    (
        "ruzstd",
        |plain, level| (level == 1).then(|| ruzstd::encoding::compress_to_vec(plain, Fastest)),
        |packed| read_all(ruzstd::decoding::StreamingDecoder::new(packed).ok()?),
    ),
];

fn main() {
    println!("| Piece | Level | Library | Size, % | Compress, MB/s | Decompress, MB/s |\n|--:|--:|---|--:|--:|--:|");
    for (piece, level) in [16 << 10, 1 << 20].into_iter().flat_map(|piece| [1, 3, 9].map(|level| (piece, level))) {
        let (_, reference, check) = LIBRARIES[0];
        let frames = Vec::from_iter(INPUT.chunks(piece).filter_map(|plain| reference(plain, level)));
        for (name, encode, decode) in LIBRARIES {
            let compress = || INPUT.chunks(piece).map(|plain| encode(plain, level)).collect::<Option<Vec<_>>>();
            let Some(packed) = compress().map(|frames| frames.concat()) else { continue };
            assert!(check(&packed).is_some_and(|plain| plain == INPUT), "{name} wrote a wrong frame");
            let size = 100.0 * packed.len() as f64 / INPUT.len() as f64;
            let writes = rate(|| assert!(compress().is_some()));
            let reads = rate(|| assert!(frames.iter().all(|frame| decode(frame).is_some())));
            println!("| {} KiB | {level} | {name} | {size:.1} | {writes:.0} | {reads:.0} |", piece >> 10);
        }
    }
}

fn read_all(mut decoder: impl Read) -> Option<Vec<u8>> {
    let mut plain = Vec::new();
    decoder.read_to_end(&mut plain).ok().map(|_| plain)
}

fn rate(work: impl Fn()) -> f64 {
    let mut times = [(); 5].map(|()| {
        let start = Instant::now();
        work();
        start.elapsed()
    });
    times.sort();
    INPUT.len() as f64 / times[2].as_secs_f64() / 1e6
}
