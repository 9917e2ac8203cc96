//! Typed topics. Values survive a round trip, and each read reports an undecodable record once, with its position and
//! bytes.

use std::sync::Arc;
use std::time::Duration;

use headwater::codec::{Bytes, Codec, CodecError, Utf8};
use headwater::{Acks, Broker, Error, Record, Start, Timestamp, TypedRecord};

use crate::support::{FOREVER, block_on, close, directory, open_dir, unsynced_producer};

/// Codec for decimal numbers. It fails to encode 7, as JSON fails to encode some values.
struct Decimal;

impl Codec<u32> for Decimal {
    fn encode(&self, value: &u32, into: &mut Vec<u8>) -> Result<(), CodecError> {
        into.extend_from_slice(value.to_string().as_bytes());
        if *value == 7 { Err(CodecError::new("7 has no digits")) } else { Ok(()) }
    }

    fn decode(&self, bytes: &[u8]) -> Result<u32, CodecError> {
        std::str::from_utf8(bytes).map_err(CodecError::new)?.parse().map_err(CodecError::new)
    }
}

/// A decoded value, or the raw bytes and the error message.
type Read = Result<Option<u32>, (Vec<u8>, String)>;

/// Reads and decodes the topic from the start.
fn read(topic: &headwater::Topic) -> Vec<Read> {
    let mut consumer = topic.typed(Decimal).consumer(Start::Earliest).expect("a consumer");
    let mut all = Vec::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        all.extend(batch.iter().map(|record| match record {
            Ok(record) => Ok(record.into_value()),
            Err(refused) => Err((refused.record.value().to_vec(), refused.error.to_string())),
        }));
    }
    all
}

#[test]
fn typed_sends_preserve_value_key_headers_timestamp_and_order() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = broker.topic("t").partitions(3).create().expect("a topic");
    let numbers = topic.typed(Decimal);
    let mut producer =
        numbers.producer_with(|builder| builder.acks(Acks::Appended).linger(FOREVER)).expect("a producer");
    producer.send(&0).expect("sent");
    producer.send_keyed("k", &1).expect("sent");
    let ticket = producer.send_nowait(&2).expect("accepted");
    drop(producer.send_keyed_nowait("k", &3).expect("accepted"));
    let whole = TypedRecord::new(&4).key("k").header("h", b"x").timestamp(Timestamp(44)).partition(2);
    let sent = producer.clone().send_batch([whole.clone(), TypedRecord::tombstone("k").partition(2)]).expect("sent");
    assert_eq!((sent[0].partition, sent[1].offset), (2, sent[0].offset + 1));
    producer.send_batch(&[5, 6]).expect("plain values, too");
    producer.flush().expect("flushed");
    ticket.wait().expect("an offset");
    close(broker);

    let topic = open_dir(dir.path()).topic("t").open().expect("the topic");
    let mut consumer = topic.typed(Decimal).consumer(Start::Earliest).expect("a consumer");
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
    let records: Vec<_> = batch.iter().map(|record| record.expect("a value")).collect();
    let mut values: Vec<_> = records.iter().map(|record| record.value().copied()).collect();
    values.sort();
    assert_eq!(values, [None, Some(0), Some(1), Some(2), Some(3), Some(4), Some(5), Some(6)]);
    let keyed: Vec<_> = records.iter().filter(|record| record.key().is_some() && record.partition() != 2).collect();
    assert!(keyed.iter().is_sorted_by_key(|record| record.value()));
    let with_all = records.iter().find(|record| record.value() == Some(&4)).expect("it was sent");
    assert_eq!((with_all.key(), with_all.timestamp(), with_all.partition()), (Some(&b"k"[..]), Timestamp(44), 2));
    assert_eq!(with_all.headers().next().map(|header| header.name), Some("h"));
    assert_eq!(with_all.untyped().value(), b"4");
    assert_eq!(batch.iter().len(), 8);
}

#[test]
fn null_decodes_to_none_and_empty_is_not_null() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut producer = topic.typed(Bytes).producer().expect("a producer");
    producer.send(&Vec::new()).expect("sent");
    producer.send(TypedRecord::tombstone("k")).expect("sent");
    let mut consumer = topic.typed(Bytes).consumer(Start::Earliest).expect("a consumer");
    let batch = block_on(consumer.poll_async()).expect("a batch");
    let values: Vec<_> = batch.iter().map(|record| record.expect("bytes").into_value()).collect();
    assert_eq!(values, [Some(Vec::new()), None]);
    let mut strict = topic.typed(Decimal).consumer(Start::Earliest).expect("a consumer");
    let batch = strict.poll(Duration::ZERO).expect("a poll").expect("records");
    let is_decoded: Vec<_> = batch.iter().map(|record| record.is_ok()).collect();
    assert_eq!(is_decoded, [false, true], "an empty value is not a number, and a tombstone is not decoded");
}

#[test]
fn unencodable_value_is_rejected_before_sending() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut producer = topic.typed(Decimal).producer().expect("a producer");
    let refusal = producer.send(&7).expect_err("a 7");
    let said = "a value of type u32 cannot be encoded, so it was not sent to topic t: 7 has no digits";
    assert_eq!((refusal.to_string().as_str(), refusal.kind(), refusal.is_invalid_input()), (said, "codec", true));
    assert!(matches!(producer.send_nowait(&7).expect_err("a 7"), Error::Codec { .. }));
    let refusal = producer.send_batch(&[6, 7, 8]).expect_err("a 7 among them");
    assert_eq!((refusal.sent, refusal.error.kind()), (vec![None; 3], "codec"));
    assert_eq!(topic.offsets(0).expect("partition 0"), 0..0);
    // The partial output of the failed encoding must not leak into the next record.
    producer.send(&8).expect("sent");
    assert_eq!(read(&topic), [Ok(Some(8))]);
}

#[test]
fn undecodable_record_is_reported_and_next_poll_continues() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    unsynced_producer(&topic).send_batch(&["1", "one", "2"].map(Record::new)).expect("sent");
    let group = || broker.consumer("g", Start::Earliest).topics(["t"]).max_poll_records(2).build().expect("a member");

    // A consumer that stops at the error has committed nothing, so the next consumer gets the same error.
    for _ in 0..2 {
        let mut stopping = group().typed::<u32, _>(Decimal);
        let batch = stopping.poll(Duration::ZERO).expect("a poll").expect("records");
        let sum: headwater::Result<u32> = batch.iter().map(|record| Ok(record?.into_value().unwrap_or_default())).sum();
        let refusal = sum.expect_err("`one` is no number");
        assert_eq!(refusal.to_string(), "offset 1 of t-0 cannot be decoded as u32: invalid digit found in string");
        assert!(matches!(refusal, Error::Codec { .. }));
        drop(batch);
        let batch = stopping.poll(Duration::ZERO).expect("a poll").expect("the position has advanced");
        assert_eq!(batch.iter().next().and_then(|record| record.ok()?.into_value()), Some(2));
    }
    // A commit moves the group past the undecodable record.
    let mut stopping = group().typed::<u32, _>(Decimal);
    stopping.poll(Duration::ZERO).expect("a poll").expect("records").commit().expect("committed");
    drop(stopping);
    assert_eq!(group().positions()[0].1, 2);

    // A consumer that ignores the error continues with the next record.
    let mut passing =
        topic.typed(Decimal).consumer_with(Start::Earliest, |b| b.max_poll_records(1)).expect("a consumer");
    let mut seen = Vec::new();
    while let Some(batch) = passing.poll(Duration::ZERO).expect("a poll") {
        for record in &batch {
            seen.push(record.map(|record| record.into_value()).map_err(|refused| refused.record.value().to_vec()));
        }
    }
    assert_eq!(seen, [Ok(Some(1)), Err(b"one".to_vec()), Ok(Some(2))]);
}

#[test]
fn dyn_codec_is_shared_between_threads() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let codec: Arc<dyn Codec<u32>> = Arc::new(Decimal);
    let numbers = topic.typed(codec);
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let numbers = numbers.clone();
            scope.spawn(move || {
                let mut producer = numbers.producer_with(|builder| builder.acks(Acks::Appended)).expect("a producer");
                for number in 0..100 {
                    drop(producer.send_nowait(&(100 + 100 * thread + number)).expect("accepted"));
                }
                producer.close(FOREVER).expect("closed");
            });
        }
    });
    let mut values: Vec<_> = read(&topic).into_iter().map(|value| value.expect("a value").expect("not null")).collect();
    values.sort_unstable();
    assert_eq!(values, (100..500).collect::<Vec<u32>>());
}

#[test]
fn utf8_codec_reads_bytes_only_if_valid() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let (mut text, mut bytes) =
        (topic.typed(Utf8).producer().expect("a producer"), topic.typed(Bytes).producer().expect("a producer"));
    text.send(&"Grüße".to_owned()).expect("sent");
    bytes.send(&vec![0xff]).expect("sent");
    let mut consumer = topic.typed(Utf8).consumer(Start::Earliest).expect("a consumer");
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
    let texts: Vec<_> = batch.iter().map(|record| record.map(|record| record.into_value()).ok()).collect();
    assert_eq!(texts, [Some(Some("Grüße".to_owned())), None]);
    assert_eq!(batch.untyped().len(), 2);
}

#[cfg(all(feature = "json", feature = "postcard"))]
#[test]
fn serde_values_round_trip_as_json_and_postcard() {
    use headwater::codec::{Json, Postcard};

    #[derive(Clone, PartialEq, Debug, serde::Serialize, serde::Deserialize)]
    struct Order {
        customer: u32,
        items: Vec<String>,
        note: Option<String>,
    }
    let order = Order { customer: 9, items: vec!["tea".into(), "cup".into()], note: None };
    let broker = Broker::in_memory().expect("a broker");
    let (json, small) =
        (broker.topic("json").create().expect("created"), broker.topic("small").create().expect("created"));
    json.typed(Json).producer().expect("a producer").send(&order).expect("sent");
    small.typed(Postcard).producer().expect("a producer").send(&order).expect("sent");

    let mut consumer = json.typed::<Order, _>(Json).consumer(Start::Earliest).expect("a consumer");
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
    let record = batch.iter().next().expect("a record").expect("an order");
    assert_eq!(record.value(), Some(&order));
    assert_eq!(record.untyped().value(), br#"{"customer":9,"items":["tea","cup"],"note":null}"#);

    let mut consumer = small.typed::<Order, _>(Postcard).consumer(Start::Earliest).expect("a consumer");
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
    let record = batch.iter().next().expect("a record").expect("an order");
    assert_eq!((record.value(), record.untyped().value().len()), (Some(&order), 11));

    // Postcard bytes do not decode as JSON.
    let mut consumer = small.typed::<Order, _>(Json).consumer(Start::Earliest).expect("a consumer");
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
    let refused = batch.iter().next().expect("a record").expect_err("not JSON");
    assert!(refused.to_string().starts_with("offset 0 of small-0 cannot be decoded as it::codec::"), "{refused}");
}

#[test]
#[cfg(feature = "json")]
fn json_returns_every_finite_float_bit_for_bit() {
    use headwater::codec::Json;
    fn round_trip<T: serde::Serialize + serde::de::DeserializeOwned>(value: T) -> T {
        let mut bytes = Vec::new();
        Json.encode(&value, &mut bytes).expect("encoded");
        Json.decode(&bytes).expect("decoded")
    }
    let bits = || (0..10_000_u64).map(|number| number.wrapping_mul(0x9E37_79B9_7F4A_7C15));
    for double in bits().map(f64::from_bits).chain([-0.0, 5e-324, f64::MAX]).filter(|it| it.is_finite()) {
        assert_eq!(round_trip(double).to_bits(), double.to_bits(), "{double:e}");
    }
    // The last one changes if it is rounded to an `f64` first.
    let edges = [-0.0, 1e-45, f32::MAX, 7.038_531e-26];
    for single in bits().map(|bits| f32::from_bits(bits as u32)).chain(edges).filter(|it| it.is_finite()) {
        assert_eq!(round_trip(single).to_bits(), single.to_bits(), "{single:e}");
    }
}

#[cfg(all(feature = "json", feature = "postcard"))]
#[test]
fn value_that_cannot_be_read_back_is_not_sent() -> anyhow::Result<()> {
    use headwater::codec::{Json, Postcard};
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(tag = "type")]
    enum Event {
        Paid,
    }
    let topic = Broker::in_memory()?.topic("events").create()?;
    let mut events = topic.typed(Postcard).producer()?;
    assert_eq!(events.send_nowait(&Event::Paid).expect_err("postcard has no tags").kind(), "codec");
    assert!(headwater::AtomicBatch::new().produce_typed(&mut events, &Event::Paid).is_err());
    let mut prices = topic.typed(Json).producer()?;
    prices.send(&1.5)?;
    assert_eq!(prices.send(&f64::NAN).expect_err("JSON has no NaN").kind(), "codec");
    assert_eq!(prices.check_round_trip(false).send(&f64::NAN).expect_err("no option allows it").kind(), "codec");
    topic.typed(Postcard).producer()?.check_round_trip(false).send(&Event::Paid)?;

    let mut reader = topic.typed::<f64, _>(Json).consumer(Start::Earliest)?;
    let batch = reader.poll(Duration::ZERO)?.expect("two records");
    let read = Vec::from_iter(batch.records().map(|record| anyhow::Ok(record?.into_value())));
    assert!(matches!(read[..], [Ok(Some(1.5)), Err(_)]), "{read:?}");
    Ok(())
}

#[cfg(feature = "json")]
#[test]
fn json_with_a_skipped_field_is_sent_unless_its_own_type_must_read_it() -> anyhow::Result<()> {
    use headwater::codec::Json;
    #[derive(serde::Serialize, serde::Deserialize, Default)]
    struct User {
        #[serde(skip_serializing)]
        _password: String,
    }
    let broker = Broker::in_memory()?;
    let mut users = broker.topic("users").create()?.typed(Json).producer()?;
    users.send(&User::default())?;
    assert!(users.check_round_trip(true).send(&User::default()).is_err());
    assert!(broker.channel("c", Json).open_sender()?.send(User::default()).is_err());
    Ok(())
}

#[cfg(feature = "json")]
#[test]
fn json_rejects_a_value_that_would_come_back_as_none() {
    use headwater::codec::Json;
    use serde::{Deserialize, Deserializer, Serialize};
    use std::collections::BTreeMap;
    fn encode<T: Serialize + serde::de::DeserializeOwned>(value: T) -> Result<String, String> {
        let mut bytes = Vec::new();
        Json.encode(&value, &mut bytes).map_err(|error| error.to_string())?;
        Ok(String::from_utf8(bytes).expect("JSON is UTF-8"))
    }
    #[derive(Serialize, Deserialize)]
    struct Wrapper<T>(T);
    #[derive(Serialize, Deserialize)]
    enum Limit {
        Newtype(Option<f32>),
        Tuple(u128, Option<f64>),
        Struct { limit: Option<f64> },
    }
    for refused in [
        encode(Some(f64::INFINITY)),
        encode(vec![(1, Wrapper(Some(f64::NAN)))]),
        encode(BTreeMap::from([(1, Limit::Newtype(Some(f32::NEG_INFINITY)))])),
        encode(Limit::Tuple(1, Some(f64::NAN))),
        encode(Limit::Struct { limit: Some(f64::NAN) }),
    ] {
        assert!(refused.as_ref().is_err_and(|error| error.contains("JSON has no")), "{refused:?}");
    }
    for refused in [encode(Some(None::<u8>)), encode([Some(Wrapper(()))]), encode(Some(serde_json::Value::Null))] {
        assert!(refused.as_ref().is_err_and(|error| error.contains("`None`")), "{refused:?}");
    }
    assert_eq!(encode((Limit::Tuple(1, None), Some([()]))).as_deref(), Ok(r#"[{"Tuple":[1,null]},[null]]"#));
    assert_eq!(encode(Some(Limit::Newtype(None))).as_deref(), Ok(r#"{"Newtype":null}"#));

    // This type tells a null from an absent field.
    fn present<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Option<u8>>, D::Error> {
        Option::deserialize(field).map(Some)
    }
    #[derive(Serialize, Deserialize)]
    struct Patch {
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        age: Option<Option<u8>>,
    }
    assert_eq!(encode(Patch { age: Some(None) }).as_deref(), Ok(r#"{"age":null}"#));
}
