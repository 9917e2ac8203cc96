//! Round-trip tests of every message in every version, and tests with malformed input.
//!
//! They guard against responses that clients misread, and against short requests that crash the broker.

use proptest::prelude::*;
use proptest::sample::Index;

use super::super::wire::{Field, Message, Reader, WireError, Writer};
use super::arbitrary::{Entropy, Sample};
use super::consumer_protocol::{ConsumerProtocolAssignment, ConsumerProtocolSubscription, TopicPartition};
use super::groups::{JoinGroupRequest, JoinGroupResponse};
use super::metadata::MetadataRequest;
use super::offsets::DeleteRecordsRequest;
use super::*;

fn written<'a>(message: &impl Message<'a>, version: i16) -> Vec<u8> {
    let mut writer = Writer::new();
    message.write(&mut writer, version);
    writer.finish().to_vec()
}

/// Decodes a message and asserts that it consumes all bytes.
fn read_whole<'a, M: Message<'a>>(bytes: &'a [u8], version: i16) -> Result<M, WireError> {
    let mut reader = Reader::new(bytes);
    let message = M::read(&mut reader, version)?;
    assert!(reader.rest().is_empty(), "{} bytes are left of API {} version {version}", reader.rest().len(), M::KEY);
    Ok(message)
}

macro_rules! there_and_back {
    ($($module:ident::$message:ident)*) => {
        fn there_and_back(entropy: &[u8]) {
            $(for version in $module::$message::VERSIONS {
                let sample = $module::$message::sample(&mut Entropy::new(entropy), version);
                let bytes = written(&sample, version);
                assert_eq!(read_whole(&bytes, version), Ok(sample), "version {version}");
            })*
        }
    };
}
every_message!(there_and_back);

/// Random corruption to apply to a valid message.
#[derive(Clone, Debug)]
struct Damage {
    cut: Index,
    put: Vec<(Index, u8)>,
}

impl Damage {
    fn on(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        for (at, byte) in &self.put {
            if !bytes.is_empty() {
                let at = at.index(bytes.len());
                bytes[at] = *byte;
            }
        }
        // About half of the inputs are not truncated.
        bytes.truncate(self.cut.index(2 * bytes.len() + 1));
        bytes
    }
}

macro_rules! damaged {
    ($($module:ident::$message:ident)*) => {
        fn damaged(entropy: &[u8], damage: &Damage) {
            $(for version in $module::$message::VERSIONS {
                let sample = $module::$message::sample(&mut Entropy::new(entropy), version);
                let bytes = damage.on(written(&sample, version));
                // If the bytes still decode, the message must round-trip.
                if let Ok(message) = $module::$message::read(&mut Reader::new(&bytes), version) {
                    let again = written(&message, version);
                    assert_eq!(read_whole(&again, version), Ok(message), "version {version}");
                }
            })*
        }
    };
}
every_message!(damaged);

fn entropy() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(any::<u8>(), 0..1500)
}

fn damage() -> impl Strategy<Value = Damage> {
    let put = proptest::collection::vec((any::<Index>(), any::<u8>()), 0..6);
    (any::<Index>(), put).prop_map(|(cut, put)| Damage { cut, put })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn every_message_round_trips_in_every_version(entropy in entropy()) {
        there_and_back(&entropy);
    }

    #[test]
    fn corrupt_bytes_decode_or_fail_without_panic(entropy in entropy(), damage in damage()) {
        damaged(&entropy, &damage);
    }
}

/// The expected bytes follow Kafka's protocol guide: a 16-bit length before each string, a 32-bit one before each
/// array.
#[test]
fn non_flexible_encoding_matches_protocol_guide() {
    let bytes = b"\0\x01g\0\0\x27\x10\0\0\xea\x60\0\0\0\x08consumer\0\0\0\x01\0\x05range\0\0\0\x02\xca\xfe";
    let request: JoinGroupRequest<'_> = read_whole(bytes, 1).unwrap();
    assert_eq!((&*request.group_id, request.session_timeout_ms, request.rebalance_timeout_ms), ("g", 10_000, 60_000));
    assert_eq!((&*request.member_id, &*request.protocol_type), ("", "consumer"));
    assert_eq!((&*request.protocols[0].name, &*request.protocols[0].metadata), ("range", &b"\xca\xfe"[..]));
    assert_eq!(request.group_instance_id, None);
    assert_eq!(written(&request, 1), bytes);
}

/// Lengths are varints of the length plus one. Each struct ends with its tagged fields, here including an unknown one.
#[test]
fn flexible_message_skips_unknown_tagged_fields() {
    let id = *b"0123456789abcdef";
    let bytes = [&b"\x02"[..], &id, b"\x00\x01\x63\x02hi\x01\0\0"].concat();
    let request: MetadataRequest<'_> = read_whole(&bytes, 13).unwrap();
    let topics = request.topics.as_deref().unwrap();
    assert_eq!((topics[0].topic_id, &topics[0].name), (id, &None));
    assert!(request.allow_auto_topic_creation);
    assert_eq!(written(&request, 13), [&b"\x02"[..], &id, b"\0\0\x01\0\0"].concat());
}

/// Another implementation tried to allocate 154 GB for such a body.
#[test]
fn array_count_beyond_input_is_rejected_early() {
    let read = |bytes: &'static [u8], version| MetadataRequest::read(&mut Reader::new(bytes), version).unwrap_err();
    assert_eq!(read(b"\x7f\xff\xff\xff\0", 1), WireError::Count { count: 0x7fff_ffff, left: 1 });
    assert_eq!(read(b"\xff\xff\xff\xff\x0f", 9), WireError::Count { count: 0xffff_fffe, left: 0 });
    assert_eq!(read(b"\xff\xff\xff\xff\x1f", 9), WireError::Varint);
    assert_eq!(read(b"\x80\x80\x80\x80\x80\x00", 9), WireError::Varint);
    assert_eq!(read(b"\xff\xff\xff\xfe", 1), WireError::Length { length: -2 });
    assert_eq!(read(b"\0\0\0\x01\0\x02\xc3\x28", 1), WireError::Utf8);
    assert_eq!(read(b"\0\0\0\x01\0\x05abc", 1), WireError::Short { wanted: 5, left: 3 });
    assert_eq!(read(b"", 14), WireError::Version { api_key: 3, version: 14 });
}

/// Each element takes two bytes on the wire and forty in memory, so a 100 MB frame would need gigabytes.
#[test]
fn many_small_elements_hit_array_memory_limit() {
    let count = 4_000_000_i32;
    let bytes = [&count.to_be_bytes()[..], &vec![0; 2 * count as usize]].concat();
    assert_eq!(MetadataRequest::read(&mut Reader::new(&bytes), 1).unwrap_err(), WireError::Large);
}

#[test]
fn non_nullable_version_rejects_null_and_writes_empty() {
    let null = b"\xff\xff\xff\xff";
    assert_eq!(MetadataRequest::read(&mut Reader::new(null), 0).unwrap_err(), WireError::Null);
    assert_eq!(MetadataRequest::read(&mut Reader::new(null), 1).unwrap().topics, None);
    assert_eq!(DeleteRecordsRequest::read(&mut Reader::new(null), 0).unwrap_err(), WireError::Null);

    let response = JoinGroupResponse { protocol_name: None, ..Default::default() };
    assert_eq!(written(&response, 0), b"\0\0\xff\xff\xff\xff\0\0\0\0\0\0\0\0\0\0");
    assert_eq!(written(&response, 7)[10..], *b"\0\0\x01\x01\x01\0");
}

#[test]
fn consumer_protocol_payloads_are_never_flexible() {
    let owned_partitions = vec![TopicPartition { topic: "t".into(), partitions: vec![2], ..Default::default() }];
    let topics = vec!["t".into()];
    let wanted = ConsumerProtocolSubscription { topics, owned_partitions, ..Default::default() };
    let bytes = b"\0\0\0\x01\0\x01t\xff\xff\xff\xff\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x02";
    let mut writer = Writer::new();
    wanted.write_field(&mut writer, 1);
    assert_eq!(writer.finish().to_vec(), bytes);
    assert_eq!(ConsumerProtocolSubscription::read_field(&mut Reader::new(bytes), 1), Ok(wanted));

    let bytes = b"\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x02\0\0\0\x01u";
    let given = ConsumerProtocolAssignment::read_field(&mut Reader::new(bytes), 3).unwrap();
    assert_eq!((&given.assigned_partitions[0].partitions, given.user_data.as_deref()), (&vec![2], Some(&b"u"[..])));
}

macro_rules! stretched_requests {
    ($($module:ident::$request:ident $_answers:ident::$_response:ident)*) => {
        impl super::stretch::Shape {
            /// Generates the request in which the stretched field has the length `len`.
            #[cfg_attr(not(all(feature = "listener", target_os = "linux")), allow(dead_code))]
            pub(crate) fn request(self, len: usize) -> super::stretch::Stretch {
                let mut entropy = Entropy::new(&[]);
                entropy.stretch = Some(super::stretch::Stretch::new(self, len));
                let frame = match self.key {
                    $(super::$module::$request::KEY => {
                        let request = super::$module::$request::sample(&mut entropy, self.version);
                        super::header::request_frame(0, None, &request, self.version)
                    })*
                    key => panic!("API {key} has no messages"),
                };
                let mut stretch = entropy.stretch.expect("it was set above");
                stretch.frame = frame.to_vec();
                stretch
            }
        }
    };
}
every_message!(stretched_requests);
