//! Decisions that must not rest on records that are only in the page cache.

use std::ops::ControlFlow;
use std::sync::Arc;

use anyhow::Result;
use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::inspect::Directory;
use headwater::{Acks, Broker, Record, Retention};

#[test]
fn record_limit_remains_after_a_power_cut() -> Result<()> {
    let machine = Simulated::new(1);
    let broker = Broker::builder().fs(machine.clone()).data_dir("/data").open()?;
    let topic = broker.topic("t").segment_bytes(64 << 10).retention(Retention::forever().max_records(4)).create()?;
    // The last of these records starts the second segment.
    (0..4).try_for_each(|_| topic.producer()?.produce(Record::new(&[0; 20_000])).map(drop))?;
    let mut unsynced = topic.producer_builder().acks(Acks::Appended).build()?;
    (0..3).try_for_each(|_| unsynced.produce(Record::new("v")).map(drop))?;
    assert_eq!(broker.housekeep()?.segments_deleted, 1);

    let broker = Broker::builder().fs(machine.crash(0)).data_dir("/data").open()?;
    assert_eq!(broker.topic("t").open()?.offsets(0)?, 3..7);
    Ok(())
}

#[test]
fn inspection_after_a_failed_fsync_finds_what_recovery_keeps() -> Result<()> {
    let mut lost = 0;
    for seed in 0..10 {
        let machine = Simulated::new(seed).without_write_back();
        let broker = Broker::builder().fs(machine.clone()).data_dir("/data").open()?;
        let mut producer = broker.topic("t").create()?.producer()?;
        producer.produce(Record::new("acked"))?;
        machine.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData));
        assert!(producer.produce(Record::new(&[1; 5000])).is_err());

        let after = machine.kill();
        let directory = Directory::open_on(Arc::new(after.kill()), "/data".as_ref())?;
        let inspected = directory.read(&directory.partitions()[0], |_| ControlFlow::Continue(()))?.offsets;
        let recovered = Broker::builder().fs(after).data_dir("/data").open()?.topic("t").open()?.offsets(0)?;
        assert_eq!(inspected, recovered, "seed {seed}");
        lost += 2 - recovered.end;
    }
    assert!(lost > 0, "no failed fsync has lost its record");
    Ok(())
}
