//! The ways in which a program with values in memory can end.

use std::thread;
use std::time::Duration;

use anyhow::Result;
use headwater::channel::{RecvError, SendError, Sender};
use headwater::codec::Utf8;
use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;
use headwater::{OnFull, StopHandle};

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

#[test]
fn logger_that_sends_to_the_channel_does_not_wait_for_the_write_that_logs() -> Result<()> {
    const IS_CHILD: &str = "HEADWATER_TEST_LOGGER";
    struct Shipper(Sender<String>);
    impl log::Log for Shipper {
        fn enabled(&self, _: &log::Metadata<'_>) -> bool {
            true
        }
        fn log(&self, record: &log::Record<'_>) {
            let _ = self.0.try_send(record.args().to_string());
        }
        fn flush(&self) {}
    }
    // A process has only one logger.
    if std::env::var_os(IS_CHILD).is_none() {
        let output = this_program().arg("logger_that_sends_to_the_channel").env(IS_CHILD, "1").output()?;
        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
        return Ok(());
    }
    let fs = Simulated::new(1).with_threads();
    let (sender, _receiver) = lines(&open_on(&fs), 100_000).on_full(OnFull::Reject).open()?;
    assert!(log::set_logger(Box::leak(Box::new(Shipper(sender.clone())))).is_ok());
    log::set_max_level(log::LevelFilter::Warn);
    fs.set_capacity(0);
    let sending = thread::spawn(move || (0..).try_for_each(|number| sender.send(large(number))));
    assert!(matches!(join_thread("the sender", sending), Err(SendError::Full(_))));
    Ok(())
}
