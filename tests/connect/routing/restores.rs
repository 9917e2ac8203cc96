//! A broker that is restored from a backup, and gives new records the offsets of delivered ones (F-84).

use headwater::connect::sqlite::SqliteSource;
use headwater::{Broker, OwnedRecord, Start, Timestamp};

use super::rig::{Rig, Table, assert_contains, finish};

for_both_sinks!(
    other_record_at_a_delivered_offset_is_a_gap_at_every_start,
    restored_broker_that_has_the_delivered_records_continues,
    offsets_table_of_an_earlier_release_gets_the_fingerprint,
);

fn inserts<const N: usize>(ids: [u32; N]) -> [OwnedRecord; N] {
    let insert = |id| Table::new("db.public.t", "*id integer").insert(&format!(r#"{{"id":{id}}}"#));
    ids.map(|id| OwnedRecord { timestamp: Timestamp(5), ..insert(id) })
}

/// Delivers the rows 1 to 3, and continues with a backup that has only the first.
fn restore(rig: &mut Rig) -> tempfile::TempDir {
    let root = tempfile::tempdir().expect("a directory");
    rig.broker = Broker::open(root.path().join("data")).expect("a broker");
    rig.broker.topic("in").create().expect("a topic");
    rig.deliver(inserts([1]));
    rig.broker.backup(root.path().join("backup")).expect("a backup");
    rig.deliver(inserts([2, 3]));
    rig.broker = Broker::open(root.path().join("backup")).expect("a broker");
    root
}

fn other_record_at_a_delivered_offset_is_a_gap_at_every_start(rig: &mut Rig) {
    let _root = restore(rig);
    let failed = rig.run();
    crate::support::failure(&failed);
    assert_eq!(failed.status().lag, None);
    for id in [4, 5, 6] {
        assert_contains(&rig.failure(inserts([id])), "from offset 1 on");
    }
    rig.pipeline("copy").topics(["in"]).reset(Start::Offset(1)).expect("reset");
    rig.deliver([]);
    assert_eq!(rig.rows("t"), "1\n2\n3\n4\n5\n6");

    let sink = rig.pipeline("copy").topics(["in"]).allow_data_loss(true);
    rig.sql("UPDATE headwater_offsets SET last_record = '3-00000000'");
    let sink = sink.start().expect("started");
    finish(&sink);
    assert_eq!(sink.status().gaps, 1);
}

#[test]
#[cfg(feature = "kafka")]
fn marker_at_a_delivered_offset_is_a_gap() {
    use headwater::connect::kafka::{KafkaConfig, KafkaSink};

    let rig = &mut Rig::sqlite();
    let _root = restore(rig);
    // An exactly-once Kafka sink writes one record and its commit marker.
    let (server, gateway) = (rig.broker.listen("127.0.0.1:0").expect("a listener"), Rig::sqlite());
    gateway.send(inserts([4]));
    let sink = KafkaSink::new(KafkaConfig::new([server.addr()])).exactly_once();
    finish(&gateway.broker.sink("out", Start::Earliest, sink).topics(["in"]).start().expect("started"));
    crate::support::until("the marker", || {
        rig.broker.topic("in").open().and_then(|it| it.offsets(0)).is_ok_and(|it| it.end == 3)
    });
    assert_contains(&rig.failure([]), "from offset 1 on");
}

fn restored_broker_that_has_the_delivered_records_continues(rig: &mut Rig) {
    let _root = restore(rig);
    rig.deliver(inserts([2, 3, 4]));
    assert_eq!(rig.rows("t"), "1\n2\n3\n4");
}

fn offsets_table_of_an_earlier_release_gets_the_fingerprint(rig: &mut Rig) {
    rig.deliver(inserts([1]));
    rig.sql("ALTER TABLE headwater_offsets DROP last_record");
    rig.deliver([OwnedRecord { timestamp: Timestamp(5), key: Some(b"k".into()), ..OwnedRecord::default() }]);
    // Python's zlib.crc32(struct.pack("<q", 5) + b"k").
    assert_eq!(rig.sql("SELECT next_offset, last_record FROM headwater_offsets"), "2|1-76fee931");
}

#[test]
fn copy_of_a_table_that_a_reset_source_has_forgotten_is_left_over() {
    let (rig, directory) = (Rig::sqlite(), tempfile::tempdir().unwrap());
    let path = directory.path().join("shop");
    let shop = rusqlite::Connection::open(&path).unwrap();
    shop.execute_batch("CREATE TABLE t (id INTEGER PRIMARY KEY); CREATE TABLE u (id INTEGER PRIMARY KEY)").unwrap();
    let source = |tables: &[&str]| rig.broker.source("in", SqliteSource::new(&path).tables(tables.to_vec()));
    super::rig::finish(&source(&["t", "u"]).start().unwrap());
    rig.deliver([]);
    source(&["t", "u"]).drop_pipeline().unwrap();
    source(&["t"]).start().unwrap();
    crate::support::until_error(&rig.run(), "the table u is left over");
}
