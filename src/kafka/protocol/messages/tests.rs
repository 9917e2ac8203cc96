//! Every message in every version, there and back, and whatever a stranger may send instead.
//!
//! In the field a mistake here is a client that reads rubbish, or one that takes the broker down with a few bytes.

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

/// Reads a message that takes all of the bytes.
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

/// What a stranger does to a good message.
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
        // Half of them keep their length.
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
                // A message, then: one that can be written and read.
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
    fn every_message_in_every_version_is_read_as_it_was_written(entropy in entropy()) {
        there_and_back(&entropy);
    }

    #[test]
    fn any_bytes_are_a_message_or_an_error(entropy in entropy(), damage in damage()) {
        damaged(&entropy, &damage);
    }
}

/// From the protocol guide, by hand: a length of 16 bits before each text, of 32 before each array.
#[test]
fn a_plain_message_is_as_the_protocol_guide_has_it() {
    let bytes = b"\0\x01g\0\0\x27\x10\0\0\xea\x60\0\0\0\x08consumer\0\0\0\x01\0\x05range\0\0\0\x02\xca\xfe";
    let request: JoinGroupRequest<'_> = read_whole(bytes, 1).unwrap();
    assert_eq!((&*request.group_id, request.session_timeout_ms, request.rebalance_timeout_ms), ("g", 10_000, 60_000));
    assert_eq!((&*request.member_id, &*request.protocol_type), ("", "consumer"));
    assert_eq!((&*request.protocols[0].name, &*request.protocols[0].metadata), ("range", &b"\xca\xfe"[..]));
    assert_eq!(request.group_instance_id, None);
    assert_eq!(written(&request, 1), bytes);
}

/// Lengths are varints and one more than they say; each struct ends with its tagged fields, here one nobody knows.
#[test]
fn a_flexible_message_may_have_tagged_fields_that_nobody_knows() {
    let id = *b"0123456789abcdef";
    let bytes = [&b"\x02"[..], &id, b"\x00\x01\x63\x02hi\x01\0\0"].concat();
    let request: MetadataRequest<'_> = read_whole(&bytes, 13).unwrap();
    let topics = request.topics.as_deref().unwrap();
    assert_eq!((topics[0].topic_id, &topics[0].name), (id, &None));
    assert!(request.allow_auto_topic_creation);
    assert_eq!(written(&request, 13), [&b"\x02"[..], &id, b"\0\0\x01\0\0"].concat());
}

/// 154 GB were asked of the allocator for such a body, by others.
#[test]
fn a_count_that_the_bytes_cannot_hold_is_refused_at_once() {
    let read = |bytes: &'static [u8], version| MetadataRequest::read(&mut Reader::new(bytes), version).unwrap_err();
    assert_eq!(read(b"\x7f\xff\xff\xff\0", 1), WireError::Count { count: 0x7fff_ffff, left: 1 });
    assert_eq!(read(b"\xff\xff\xff\xff\x0f", 9), WireError::Count { count: 0xffff_fffe, left: 0 });
    assert_eq!(read(b"\xff\xff\xff\xff\x1f", 9), WireError::Varint);
    assert_eq!(read(b"\x80\x80\x80\x80\x80\x00", 9), WireError::Varint);
    assert_eq!(read(b"\xff\xff\xff\xfe", 1), WireError::Length { length: -2 });
    assert_eq!(read(b"\0\0\0\x01\0\x02\xc3\x28", 1), WireError::Utf8);
    assert_eq!(read(b"\0\0\0\x01\0\x05abc", 1), WireError::Short { wanted: 5, left: 3 });
    assert_eq!(read(b"", 14), WireError::Version { version: 14 });
}

/// Two bytes each on the wire, forty in memory: a frame of 100 MB would take gigabytes.
#[test]
fn many_small_elements_may_not_take_more_memory_than_any_client_needs() {
    let count = 4_000_000_i32;
    let bytes = [&count.to_be_bytes()[..], &vec![0; 2 * count as usize]].concat();
    assert_eq!(MetadataRequest::read(&mut Reader::new(&bytes), 1).unwrap_err(), WireError::Large);
}

#[test]
fn null_is_refused_where_a_version_has_none_and_written_empty() {
    let null = b"\xff\xff\xff\xff";
    assert_eq!(MetadataRequest::read(&mut Reader::new(null), 0).unwrap_err(), WireError::Null);
    assert_eq!(MetadataRequest::read(&mut Reader::new(null), 1).unwrap().topics, None);
    assert_eq!(DeleteRecordsRequest::read(&mut Reader::new(null), 0).unwrap_err(), WireError::Null);

    let response = JoinGroupResponse { protocol_name: None, ..Default::default() };
    assert_eq!(written(&response, 0), b"\0\0\xff\xff\xff\xff\0\0\0\0\0\0\0\0\0\0");
    assert_eq!(written(&response, 7)[10..], *b"\0\0\x01\x01\x01\0");
}

#[test]
fn what_consumers_say_to_each_other_is_never_flexible() {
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
