//! Remote workers and receivers whose broker goes away.

use std::time::Duration;

use anyhow::{Context, Result};
use headwater::codec::Utf8;
use headwater::fs::Simulated;
use headwater::{Broker, JobFilter, JobOptions, JobState, Queue, Record, StopHandle};

use crate::anywhere::proxy::Proxy;
use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, join_thread, open_on};

fn connect(address: &str) -> Result<Broker> {
    Ok(Broker::connect([address]).insecure().request_timeout(10 * TEST_TIMEOUT).open()?)
}

fn payers(broker: &Broker) -> Result<Queue> {
    Ok(broker.queue("payers").topic("payments").dead_letter("dead").max_deliveries(1).build()?)
}

fn pay(broker: &Broker) -> Result<()> {
    let options = JobOptions::new().id("order-7").unique_until_finished();
    broker.topic("payments").open_or_create()?.producer()?.produce(Record::new("19.90").job(&options))?;
    Ok(())
}

/// Kills a broker during the last delivery of a remote job, and sends that again. Returns the offset that another worker then gets.
fn duplicate_after_a_kill(comes_back: bool) -> Result<Option<u64>> {
    let (fs, address) = (Simulated::new(1).with_threads(), addresses(1).remove(0));
    let broker = open_on(&fs);
    let listener = broker.listen(address.as_str())?;
    pay(&broker)?;
    let link = Proxy::start(listener.addr())?;
    let first = payers(&link.connect()?)?.take(TEST_TIMEOUT)?.context("no job")?;
    let broker = open_on(&fs.kill());
    drop(listener);

    // The first worker does not know this address, so the other one is faster.
    let other_port = broker.listen("127.0.0.1:0")?;
    let other = payers(&connect(&other_port.addr().to_string())?)?;
    pay(&broker)?;
    assert!(other.take(Duration::from_millis(500))?.is_none(), "the duplicate runs beside the first job");
    if !comes_back {
        link.cut();
        return Ok(other.take(TEST_TIMEOUT)?.map(|job| job.offset()));
    }
    let _listener = broker.listen(address.as_str())?;
    first.ack()?;
    Ok(other.take(Duration::from_secs(1))?.map(|job| job.offset()))
}

#[test]
fn job_keeps_its_id_while_its_worker_comes_back_after_a_kill() -> Result<()> {
    assert_eq!(duplicate_after_a_kill(true)?, None);
    Ok(())
}

#[test]
fn duplicate_runs_once_the_worker_of_a_last_delivery_has_stayed_away() -> Result<()> {
    assert_eq!(duplicate_after_a_kill(false)?, Some(1));
    Ok(())
}

#[test]
fn worker_keeps_its_job_through_an_orderly_stop_of_any_length() -> Result<()> {
    let (fs, address) = (Simulated::new(1).with_threads(), addresses(1).remove(0));
    let broker = open_on(&fs);
    let listener = broker.listen(address.as_str())?;
    pay(&broker)?;
    let first = payers(&connect(&address)?)?.take(TEST_TIMEOUT)?.context("no job")?;
    drop(listener);
    broker.close(TEST_TIMEOUT)?;
    // A manual clock would turn the reservation of 10 s off.
    std::thread::sleep(Duration::from_secs(11));

    let broker = open_on(&fs);
    let other_port = broker.listen("127.0.0.1:0")?;
    let other = payers(&connect(&other_port.addr().to_string())?)?;
    assert!(other.take(Duration::from_millis(500))?.is_none(), "the job runs twice");
    let _listener = broker.listen(address.as_str())?;
    Ok(first.ack()?)
}

/// Kills a broker after it has counted a delivery, and before `receive` has the job. Returns what that then gets.
fn delivery_after_a_lost_answer(receive: fn(&Broker) -> Result<u32>) -> Result<u32> {
    let (fs, address) = (Simulated::new(1).with_threads(), addresses(1).remove(0));
    let broker = open_on(&fs);
    let listener = broker.listen(address.as_str())?;
    broker.topic("payments").create()?.producer()?.produce(Record::new("19.90"))?;
    let link = Proxy::start(listener.addr())?;
    let client = link.connect()?;
    let restart = || {
        let broker = open_on(&fs.kill());
        drop(listener);
        broker.listen(address.as_str()).map(|listener| (listener, broker))
    };
    let (taking, restarted) =
        link.while_withholding(b"19.90", || std::thread::spawn(move || receive(&client)), restart);
    let _serving = restarted?;
    join_thread("the worker", taking)
}

#[test]
fn delivery_that_is_lost_with_its_broker_does_not_count() -> Result<()> {
    let as_job = |client: &Broker| Ok(payers(client)?.take(TEST_TIMEOUT)?.context("no job")?.delivery_count());
    assert_eq!(delivery_after_a_lost_answer(as_job)?, 1);
    // A value with one delivery comes only if the first has not counted.
    let as_value = |client: &Broker| {
        let channel = client.channel::<String>("payments", Utf8);
        let receiver = channel.queue(|queue| queue.dead_letter("dead").max_deliveries(1)).open_receiver()?;
        receiver.recv_timeout(TEST_TIMEOUT)?.context("no value")?.ack()?;
        Ok(1)
    };
    assert_eq!(delivery_after_a_lost_answer(as_value)?, 1);
    Ok(())
}

#[test]
fn last_delivery_outlasts_a_broken_connection() -> Result<()> {
    for has_other_worker in [true, false] {
        let broker = Broker::in_memory()?;
        let listener = broker.listen("127.0.0.1:0")?;
        pay(&broker)?;
        let link = Proxy::start(listener.addr())?;
        let queue = payers(&link.connect()?)?;
        let job = queue.take(TEST_TIMEOUT)?.context("no job")?;
        let _other = has_other_worker.then(|| payers(&broker)).transpose()?;
        let taken = link.while_broken(|| {
            // The broker ends the session within a second.
            std::thread::sleep(Duration::from_secs(2));
            anyhow::Ok(payers(&broker)?.take(Duration::from_millis(500))?.is_some())
        })?;
        assert!(!taken, "the job runs twice");
        job.ack()?;
        assert_eq!(queue.peek(JobFilter::new(JobState::Dead))?.len(), 0);
    }
    Ok(())
}

#[test]
fn last_delivery_of_a_value_outlasts_a_broken_connection() -> Result<()> {
    let broker = Broker::in_memory()?;
    let listener = broker.listen("127.0.0.1:0")?;
    let link = Proxy::start(listener.addr())?;
    let channel = link.connect()?.channel::<String>("payments", Utf8);
    let (sender, receiver) = channel.queue(|queue| queue.dead_letter("dead").max_deliveries(1)).open()?;
    sender.send("19.90".into())?;
    let value = receiver.recv()?;
    // For 10 s after its first worker has connected, a broker reserves every interrupted job.
    std::thread::sleep(Duration::from_secs(9));
    link.while_broken(|| std::thread::sleep(Duration::from_secs(2)));
    assert_eq!(value.ack()?, "19.90");
    Ok(())
}

/// Breaks the connection of a worker during a job's last delivery, and sends the job again. Returns the offset that another worker then gets.
fn duplicate_after_a_broken_connection(stays_open: bool, comes_back: bool) -> Result<Option<u64>> {
    let broker = Broker::in_memory()?;
    let listener = broker.listen("127.0.0.1:0")?;
    pay(&broker)?;
    let link = Proxy::start(listener.addr())?;
    let first = payers(&link.connect()?)?.take(TEST_TIMEOUT)?.context("no job")?;
    let _open = stays_open.then(|| payers(&broker)).transpose()?;
    // For 10 s after its first worker has connected, a broker reserves every interrupted job.
    std::thread::sleep(Duration::from_secs(9));
    let (other, taken) = link.while_broken(|| {
        std::thread::sleep(Duration::from_secs(2));
        pay(&broker)?;
        let other = payers(&broker)?;
        let taken = other.take(if comes_back { Duration::from_millis(500) } else { TEST_TIMEOUT })?;
        anyhow::Ok((other, taken.map(|job| job.offset())))
    })?;
    if comes_back {
        first.ack()?;
    }
    Ok(taken.or(other.take(Duration::from_secs(1))?.map(|job| job.offset())))
}

#[test]
fn duplicate_waits_for_the_worker_whose_connection_has_broken() -> Result<()> {
    let cases = [(true, true), (true, false), (false, true), (false, false)].map(|(stays_open, comes_back)| {
        (comes_back, std::thread::spawn(move || duplicate_after_a_broken_connection(stays_open, comes_back)))
    });
    for (comes_back, case) in cases {
        assert_eq!(join_thread("a case", case)?, (!comes_back).then_some(1));
    }
    Ok(())
}

#[test]
fn last_delivery_of_a_value_stays_reserved_while_other_receivers_come_and_go() -> Result<()> {
    let open = |broker: &Broker| {
        broker.channel::<String>("payments", Utf8).queue(|queue| queue.dead_letter("dead").max_deliveries(1)).open()
    };
    let (fs, address) = (Simulated::new(1).with_threads(), addresses(1).remove(0));
    let broker = open_on(&fs);
    let listener = broker.listen(address.as_str())?;
    let (sender, receiver) = open(&connect(&address)?)?;
    sender.send("19.90".into())?;
    let value = receiver.recv()?;
    let broker = open_on(&fs.kill());
    drop(listener);

    let other_port = broker.listen("127.0.0.1:0")?;
    for _ in 0..3 {
        let (_, other) = open(&connect(&other_port.addr().to_string())?)?;
        assert!(other.recv_timeout(Duration::from_millis(200))?.is_none());
    }
    let _listener = broker.listen(address.as_str())?;
    assert_eq!(value.ack()?, "19.90");
    Ok(())
}

#[test]
fn stop_ends_the_opening_of_a_receiver_during_an_outage() -> Result<()> {
    let broker = Broker::in_memory()?;
    let listener = broker.listen(addresses(1).remove(0))?;
    let (client, stop) = (connect(&listener.addr().to_string())?, StopHandle::new());
    stop.stop();
    drop(listener);
    let channel = client.channel::<String>("lines", Utf8).until(&stop);
    let opening = std::thread::spawn(move || channel.open_receiver().map(drop));
    assert!(join_thread("the opening", opening).is_err_and(|error| error.is_closed()));
    Ok(())
}

#[test]
#[cfg(all(feature = "cli", target_os = "linux"))]
fn consumer_that_exits_during_a_fetch_raises_no_sigpipe() -> Result<()> {
    use std::io::Write;
    use std::sync::atomic::{AtomicBool, Ordering};

    let was_raised = std::sync::Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(signal_hook::consts::SIGPIPE, was_raised.clone())?;
    let broker = Broker::in_memory()?;
    let mut producer = broker.topic("orders").create()?.producer()?;
    (0..200).try_for_each(|_| producer.produce(Record::new(&[7; 100_000][..])).map(drop))?;
    let listener = broker.listen("127.0.0.1:0")?;
    // Fetch version 4, for up to 50 MiB from offset 0.
    let header = [&[0, 1, 0, 4][..], &1_i32.to_be_bytes(), &[0xff; 2]].concat();
    let limits = [-1_i32, 500, 1, 50 << 20].map(i32::to_be_bytes).concat();
    let topic =
        [&[0, 0, 0, 0, 1, 0, 6][..], b"orders", &[0, 0, 0, 1], &[0; 12], &(50_i32 << 20).to_be_bytes()].concat();
    let request = [header, limits, topic].concat();
    for _ in 0..20 {
        let mut consumer = std::net::TcpStream::connect(listener.addr())?;
        consumer.write_all(&[&(request.len() as u32).to_be_bytes()[..], &request].concat())?;
        drop(consumer);
        crate::support::wait_until("the connection to close", || listener.metrics().connections == 0);
    }
    drop(listener);
    assert!(!was_raised.load(Ordering::Relaxed));
    Ok(())
}
