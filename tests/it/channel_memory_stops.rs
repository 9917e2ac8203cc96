//! The ways in which a program with values in memory can end.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use headwater::StopHandle;
use headwater::channel::RecvError;
use headwater::codec::Utf8;
use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;

use crate::channel_memory_first::{after_kill, large, lines, next};
use crate::support::{
    FOREVER, Gate, block_on, close, directory, drain_channel, join_thread, numbered, open_dir, open_on, simulated_fs,
    this_program, wait_until,
};

#[test]
fn stop_of_any_kind_loses_nothing() -> Result<()> {
    for how in ["flush", "sender", "receiver", "close", "stop", "broker", "async", "panic"] {
        let (fs, stop) = (simulated_fs(), StopHandle::new());
        let broker = open_on(&fs);
        let (sender, receiver) = lines(&broker, 1 << 20).until(&stop).open()?;
        sender.send_batch(&mut numbered(0..3))?;
        let held = next(&receiver)?;
        match how {
            "flush" => block_on(sender.flush_async())?,
            "sender" => drop(sender),
            "receiver" => drop(receiver),
            "close" => receiver.close(),
            "stop" => {
                stop.stop();
                assert!(matches!(receiver.recv(), Err(RecvError::Closed)));
            }
            "broker" => close(broker),
            "async" => block_on(broker.close_async())?,
            _ => assert!(thread::spawn(move || panic!("cannot ship {}", *held)).join().is_err()),
        }
        assert_eq!(after_kill(&fs)?, numbered(0..3), "{how}");
    }
    Ok(())
}

#[test]
fn close_that_times_out_still_writes_all_values() -> Result<()> {
    let fs = Simulated::new(1).with_threads();
    let broker = open_on(&fs);
    let (sender, _receiver) = lines(&broker, 1 << 20).open()?;
    sender.send_batch(&mut (0..20).map(large).collect())?;
    let gate = Gate::hold(&fs, OpKind::Create, |_| true);
    let closed = broker.close(Duration::ZERO);
    assert!(closed.is_err_and(|error| error.to_string().contains("in memory")));
    drop(gate);
    wait_until("the close", || sender.is_closed());
    assert_eq!(after_kill(&fs)?.len(), 20);
    Ok(())
}

#[test]
fn stop_writes_the_values_while_the_receiver_is_busy() -> Result<()> {
    let (dir, stop) = (directory(), StopHandle::new());
    let (sender, receiver) =
        open_dir(dir.path()).channel("c", Utf8).memory_first(1 << 20, FOREVER).until(&stop).open()?;
    sender.send_batch(&mut numbered(0..3))?;
    let _held = next(&receiver)?;
    stop.stop();
    wait_until("the write", || sender.backlog().is_ok_and(|backlog| backlog.in_memory.values == 0));
    sender.send("v3".into())?;
    let backlog = sender.backlog()?;
    assert_eq!((backlog.in_memory.values, backlog.on_disk.values), (0, 4));
    Ok(())
}

#[test]
fn channel_that_isopened_during_a_close_keeps_nothing_in_memory() -> Result<()> {
    let fs = Simulated::new(1).with_threads();
    let broker = open_on(&fs);
    let open_late = || broker.channel("late", Utf8).memory_first(1 << 20, FOREVER).open();
    let opened = broker.channel("late", Utf8).acks(headwater::Acks::Appended).open()?;
    opened.0.send("v0".into())?;
    let (sender, _receiver) = lines(&broker, 1 << 20).open()?;
    sender.send_batch(&mut (0..20).map(large).collect())?;
    let gate = Gate::hold(&fs, OpKind::Create, |_| true);
    let closer = broker.clone();
    let closing = thread::spawn(move || close(closer));
    gate.wait_until_blocked();
    let (late, _late_receiver) = open_late()?;
    late.send("v1".into())?;
    drop(gate);
    join_thread("the close", closing);
    assert_eq!(drain_channel(&open_on(&fs.kill()).channel("late", Utf8).open_receiver()?)?, numbered(0..2));
    Ok(())
}

/// Other threads have both halves when `main` ends, so nothing is dropped.
#[test]
fn end_of_the_process_writes_the_values() -> Result<()> {
    const DIRECTORY: &str = "HEADWATER_TEST_DIR";
    if let Some(dir) = std::env::var_os(DIRECTORY) {
        let (sender, receiver) = open_dir(dir.as_ref()).channel("c", Utf8).memory_first(1 << 20, FOREVER).open()?;
        sender.send_batch(&mut numbered(0..4))?;
        next(&receiver)?.ack()?;
        std::mem::forget((next(&receiver)?, sender, receiver));
        return Ok(());
    }
    let dir = directory();
    let output = this_program().arg("end_of_the_process_writes").env(DIRECTORY, dir.path()).output()?;
    assert!(output.status.success(), "{output:?}");
    assert_eq!(drain_channel(&open_dir(dir.path()).channel("c", Utf8).open_receiver()?)?, numbered(1..4));
    Ok(())
}
