//! Our Kafka messages beside those of the crate `kafka-protocol`, which come from the same schemas by another way:
//!
//! ```text
//! cargo test --manifest-path tests/interop/oracle/Cargo.toml
//! ```
//!
//! For every version of every message that we serve, both must have the same defaults and the same headers, and bytes
//! that we write must come back from the oracle as they were, and be read by us as what was written. Then it measures
//! how much memory a stranger's bytes can take. In the field a difference here is a client that reads rubbish.
#![cfg_attr(not(test), allow(dead_code, unused))]

#[cfg(not(test))]
compile_error!("`cargo test` runs this: it needs the samples, which are compiled for tests only");

#[allow(unused, reason = "not all of it is used here")]
#[macro_use]
#[path = "../../../../src/kafka/protocol/messages/mod.rs"]
mod messages;
#[allow(unused, reason = "not all of it is used here")]
#[path = "../../../../src/kafka/protocol/wire.rs"]
mod wire;

use std::collections::BTreeMap;
use std::process::ExitCode;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages as oracle;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Message as _};
use peak_alloc::PeakAlloc;

use messages::sample::{Entropy, Sample};
use messages::*;
use wire::{Message, Reader, Writer};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Versions that the oracle does not know. They were compared with Kafka's own Java classes, as all others, by hand.
const NOT_KNOWN: [(&str, i16); 10] = [
    ("ListOffsetsRequest", 11),
    ("ListOffsetsResponse", 11),
    ("OffsetCommitRequest", 10),
    ("OffsetFetchRequest", 10),
    ("DescribeShareGroupOffsetsRequest", 1),
    ("DescribeShareGroupOffsetsResponse", 1),
    ("ShareFetchRequest", 2),
    ("ShareFetchResponse", 2),
    ("ShareAcknowledgeRequest", 2),
    ("ShareAcknowledgeResponse", 2),
];

/// Samples of each message in each version.
const SAMPLES: u64 = 300;

/// What a message may take in memory: so many times its bytes on the wire, and something to begin with. Four empty
/// texts are 3 to 5 bytes on the wire and 96 in memory, and an array has up to twice the room it needs.
const TIMES_MAX: usize = 80;
const BASE_MAX: usize = 64 << 10;

/// How each API and version did.
#[derive(Default)]
struct Verdicts {
    /// How many of request and response agree.
    agreed: BTreeMap<(i16, i16), u8>,
    differing: Vec<String>,
}

impl Verdicts {
    fn note(&mut self, name: &str, key: i16, version: i16, verdict: Result<(), String>) {
        match (verdict, NOT_KNOWN.contains(&(name, version))) {
            (Ok(()), false) => *self.agreed.entry((key, version)).or_default() += 1,
            (Err(_), true) => println!("not known to the oracle: {name} {version}"),
            (Err(difference), false) => self.differing.push(format!("{name} {version}: {difference}")),
            (Ok(()), true) => self.differing.push(format!("{name} {version}: the oracle knows it now")),
        }
    }
}

fn written<'a>(message: &impl Message<'a>, version: i16) -> Vec<u8> {
    let mut writer = Writer::new();
    message.write(&mut writer, version);
    writer.finish().to_vec()
}

/// Bytes from a seed, as many as the largest sample takes.
fn entropy(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    };
    (0..seed % 1500).map(|_| next()).collect()
}

/// The oracle reads our bytes and writes them again.
fn through<T: Encodable + Decodable>(bytes: &[u8], version: i16) -> Result<Vec<u8>, String> {
    let mut rest = Bytes::copy_from_slice(bytes);
    let message = T::decode(&mut rest, version).map_err(|error| format!("it cannot read {bytes:02x?}: {error}"))?;
    if !rest.is_empty() {
        return Err(format!("it leaves {} bytes of {bytes:02x?}", rest.len()));
    }
    let mut again = BytesMut::new();
    message.encode(&mut again, version).map_err(|error| format!("it cannot write what it read: {error}"))?;
    Ok(again.to_vec())
}

macro_rules! compare {
    ($($module:ident::$message:ident)*) => {
        fn compare(verdicts: &mut Verdicts) {
            $({
                let (name, key) = (stringify!($message), $module::$message::KEY);
                for version in $module::$message::VERSIONS {
                    let verdict = || -> Result<(), String> {
                        let theirs = oracle::$message::VERSIONS;
                        if !(theirs.min..=theirs.max).contains(&version) {
                            return Err(format!("it has only {} to {}", theirs.min, theirs.max));
                        }
                        let is_flexible = version >= $module::$message::FLEXIBLE_FROM;
                        let header = if name.ends_with("Request") { 1 + i16::from(is_flexible) }
                            else { i16::from(is_flexible && name != "ApiVersionsResponse") };
                        if oracle::$message::header_version(version) != header {
                            return Err(format!("its header has not version {header}"));
                        }
                        let mut default = BytesMut::new();
                        oracle::$message::default().encode(&mut default, version).map_err(|error| error.to_string())?;
                        let ours = written(&$module::$message::default(), version);
                        if default[..] != ours[..] {
                            return Err(format!("its default is {:02x?}, ours {ours:02x?}", &default[..]));
                        }
                        for seed in 0..SAMPLES {
                            let entropy = entropy(seed);
                            let sample = $module::$message::sample(&mut Entropy::new(&entropy), version);
                            let bytes = written(&sample, version);
                            let again = through::<oracle::$message>(&bytes, version)?;
                            if again != bytes {
                                return Err(format!("of {bytes:02x?} it makes {again:02x?}, seed {seed}"));
                            }
                            if $module::$message::read(&mut Reader::new(&again), version).as_ref() != Ok(&sample) {
                                return Err(format!("we read {again:02x?} otherwise, seed {seed}"));
                            }
                        }
                        Ok(())
                    };
                    verdicts.note(name, key, version, verdict());
                }
            })*
        }
    };
}
every_message!(compare);

macro_rules! measure {
    ($($module:ident::$message:ident)*) => {
        /// The most that bytes have taken in memory for each byte of theirs, beyond [`BASE_MAX`].
        fn measure(bytes: &[u8]) -> (f64, &'static str, i16) {
            let mut worst = (0.0, "", 0);
            $(for version in $module::$message::VERSIONS {
                MEMORY.reset_peak_usage();
                let before = MEMORY.current_usage();
                let _ = std::hint::black_box($module::$message::read(&mut Reader::new(bytes), version));
                let taken = (MEMORY.peak_usage() - before).saturating_sub(BASE_MAX);
                let times = taken as f64 / bytes.len() as f64;
                if times > worst.0 {
                    worst = (times, stringify!($message), version);
                }
            })*
            worst
        }
    };
}
every_message!(measure);

/// Bodies that mean to take memory: counts as high as they can be, and elements as small as they can be.
fn greedy() -> impl Iterator<Item = Vec<u8>> {
    let len = 1_usize << 17;
    let fill = [0_u8, 1, 2, 0x7f, 0xff].into_iter().map(move |byte| vec![byte; len]);
    // A plain count for each place where an array may begin, and as a varint.
    let counts = (0..48).flat_map(move |at| {
        [&(len as i32 / 12).to_be_bytes()[..], &[0xff, 0xff, 0x03], &[0x80, 0x80, 0x02]].map(|count| {
            let mut body = vec![0; len];
            body[at..at + count.len()].copy_from_slice(count);
            body
        })
    });
    // The smallest structs there are: an empty text or array, and no tagged fields.
    let small = [&[0, 0][..], &[1, 0], &[1, 1, 0], &[1, 1, 1, 0]].into_iter().flat_map(move |element| {
        let count = (len / element.len()) as u32;
        let varint = [count as u8 | 0x80, (count >> 7) as u8 | 0x80, (count >> 14) as u8];
        (0..12).map(move |at| [&vec![0; at][..], &varint, &element.repeat(count as usize)].concat())
    });
    fill.chain(counts).chain(small).chain((0..200).map(entropy).filter(|bytes| !bytes.is_empty()))
}

fn main() -> ExitCode {
    let mut verdicts = Verdicts::default();
    compare(&mut verdicts);
    let pairs = verdicts.agreed.values().filter(|sides| **sides == 2).count();
    println!("{pairs} pairs of API and version agree, request and response, with {SAMPLES} samples each");
    for difference in &verdicts.differing {
        println!("DIFFERS: {difference:.600}");
    }
    let worst = greedy().map(|body| measure(&body)).max_by(|a, b| a.0.total_cmp(&b.0)).expect("there are bodies");
    let (times, message, version) = worst;
    println!("at most {times:.1} bytes are allocated for each that is read: {message} {version}");
    let is_bounded = times <= TIMES_MAX as f64;
    if verdicts.differing.is_empty() && is_bounded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
