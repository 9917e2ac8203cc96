//! Compares Headwater's Kafka messages with those of the `kafka-protocol` crate (the oracle), an independent
//! implementation of the same schemas:
//!
//! ```text
//! cargo test --manifest-path tests/interop/oracle/Cargo.toml
//! ```
//!
//! For every supported version of every message, both implementations must have the same defaults and header versions.
//! The oracle must decode and re-encode our bytes unchanged, and we must decode the result to the original message. A
//! difference means that a real client could misread a message.
//!
//! The program also measures how much memory the decoding of untrusted bytes can allocate.
#![cfg_attr(not(test), allow(dead_code, unused))]

#[cfg(not(test))]
compile_error!("run this package with `cargo test`: it needs sample messages that are compiled only for tests");

#[allow(unused, reason = "only part of the included module is used")]
#[macro_use]
#[path = "../../../../src/wire/protocol/messages/mod.rs"]
mod messages;
#[allow(unused, reason = "only part of the included module is used")]
#[path = "../../../../src/wire/protocol/wire.rs"]
mod wire;

use std::any::Any;
use std::collections::BTreeMap;
use std::process::ExitCode;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages as oracle;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Message as _};
use peak_alloc::PeakAlloc;

use messages::arbitrary::{Entropy, Sample};
use messages::*;
use wire::{Message, Reader, Writer};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Message versions that the oracle does not support. Like all other versions, they were compared with Kafka's Java
/// classes outside this test.
const NOT_KNOWN: [(&str, i16); 14] = [
    ("WriteTxnMarkersRequest", 2),
    ("WriteTxnMarkersResponse", 2),
    ("DescribeLogDirsRequest", 5),
    ("DescribeLogDirsResponse", 5),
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

/// Number of random samples for each version of each message.
const SAMPLES: u64 = 300;

/// Limit on the memory that a decoded message may use: `TIMES_MAX` times its wire size, plus [`BASE_MAX`]. Four empty
/// strings take 3 to 5 bytes on the wire and 96 in memory, and an array's capacity can be twice its length.
const TIMES_MAX: usize = 80;
const BASE_MAX: usize = 64 << 10;

/// Results of the comparison, by API and version.
#[derive(Default)]
struct Verdicts {
    /// For each API key and version, the number of messages (request and response) that match the oracle: 1 or 2.
    agreed: BTreeMap<(i16, i16), u8>,
    differing: Vec<String>,
}

impl Verdicts {
    fn note(&mut self, name: &str, key: i16, version: i16, verdict: Result<(), String>) {
        match (verdict, NOT_KNOWN.contains(&(name, version))) {
            (Ok(()), false) => *self.agreed.entry((key, version)).or_default() += 1,
            (Err(_), true) => println!("not known to the oracle: {name} {version}"),
            (Err(difference), false) => self.differing.push(format!("{name} {version}: {difference}")),
            (Ok(()), true) => self.differing.push(format!("{name} {version}: now supported; remove from NOT_KNOWN")),
        }
    }
}

fn written<'a>(message: &impl Message<'a>, version: i16) -> Vec<u8> {
    let mut writer = Writer::new();
    message.write(&mut writer, version);
    writer.finish().to_vec()
}

/// Returns up to 1,499 pseudo-random bytes derived from `seed`, from which a sample message is generated.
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

/// Decodes `bytes` with the oracle and returns the oracle's encoding of the result.
fn through<T: Encodable + Decodable>(bytes: &[u8], version: i16) -> Result<Vec<u8>, String> {
    let mut rest = Bytes::copy_from_slice(bytes);
    let message =
        T::decode(&mut rest, version).map_err(|error| format!("the oracle cannot decode {bytes:02x?}: {error}"))?;
    if !rest.is_empty() {
        return Err(format!("the oracle left {} bytes of {bytes:02x?} unread", rest.len()));
    }
    let mut again = BytesMut::new();
    message.encode(&mut again, version).map_err(|error| format!("the oracle cannot re-encode: {error}"))?;
    Ok(again.to_vec())
}

/// Gives a default response a null error message. Kafka's schemas of these responses default to an empty string, which some clients
/// take for an error.
fn without_error_message<T: Any>(mut message: T) -> T {
    macro_rules! clear {
        ($($response:ident)*) => {$(
            if let Some(response) = (&mut message as &mut dyn Any).downcast_mut::<oracle::$response>() {
                response.error_message = None;
            }
        )*};
    }
    clear!(
        AlterPartitionReassignmentsResponse DescribeAclsResponse DescribeClientQuotasResponse DescribeQuorumResponse
        DescribeUserScramCredentialsResponse FindCoordinatorResponse ListPartitionReassignmentsResponse SaslAuthenticateResponse
        UnregisterBrokerResponse UpdateFeaturesResponse
    );
    message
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
                            return Err(format!("the oracle supports only versions {} to {}", theirs.min, theirs.max));
                        }
                        let is_flexible = version >= $module::$message::FLEXIBLE_FROM;
                        let header = if name.ends_with("Request") { 1 + i16::from(is_flexible) }
                            else { i16::from(is_flexible && name != "ApiVersionsResponse") };
                        if oracle::$message::header_version(version) != header {
                            return Err(format!("the oracle's header version is not {header}"));
                        }
                        let mut default = BytesMut::new();
                        without_error_message(oracle::$message::default()).encode(&mut default, version).map_err(|error| error.to_string())?;
                        let ours = written(&$module::$message::default(), version);
                        if default[..] != ours[..] {
                            return Err(format!("the oracle's default is {:02x?}, ours {ours:02x?}", &default[..]));
                        }
                        for seed in 0..SAMPLES {
                            let entropy = entropy(seed);
                            let sample = $module::$message::sample(&mut Entropy::new(&entropy), version);
                            let bytes = written(&sample, version);
                            let again = through::<oracle::$message>(&bytes, version)?;
                            if again != bytes {
                                return Err(format!("the oracle re-encodes {bytes:02x?} as {again:02x?}, seed {seed}"));
                            }
                            if $module::$message::read(&mut Reader::new(&again), version).as_ref() != Ok(&sample) {
                                return Err(format!("{again:02x?} does not decode to the sample, seed {seed}"));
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
        /// Decodes `bytes` as every version of every message. Returns the highest ratio of allocated bytes (beyond
        /// [`BASE_MAX`]) to input bytes, with the message and version that caused it.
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

/// Returns message bodies designed to maximize allocation: very large array counts with very small elements.
fn greedy() -> impl Iterator<Item = Vec<u8>> {
    let len = 1_usize << 17;
    let fill = [0_u8, 1, 2, 0x7f, 0xff].into_iter().map(move |byte| vec![byte; len]);
    // A large count, as a 32-bit integer or a varint, at each offset where an array may start.
    let counts = (0..48).flat_map(move |at| {
        [&(len as i32 / 12).to_be_bytes()[..], &[0xff, 0xff, 0x03], &[0x80, 0x80, 0x02]].map(|count| {
            let mut body = vec![0; len];
            body[at..at + count.len()].copy_from_slice(count);
            body
        })
    });
    // Arrays of the smallest possible structs: empty strings or arrays, and no tagged fields.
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
    println!("at most {times:.1} bytes are allocated per input byte: {message} {version}");
    let is_bounded = times <= TIMES_MAX as f64;
    if verdicts.differing.is_empty() && is_bounded { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
