//! What only a remote queue meets: broken connections, restarts, lost nodes, ACLs, and brokers other than Headwater.

use std::collections::BTreeSet;
use std::net::{Shutdown, SocketAddr};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use headwater::codec::Utf8;
use headwater::{
    Acl, Alert, AtomicBatch, Backoff, Broker, ClusterConfig, Delivery, Job, JobAction, Operation, Principal, Queue,
    QueueBuilder, Record, Resource, Sasl, StopHandle,
};

use super::proxy::Proxy;
use super::queues::StopOnDrop;
use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, wait_until};

const SHARE_GROUP_HEARTBEAT: i16 = 76;
const SHARE_FETCH: i16 = 78;

fn connect(address: impl ToString) -> Result<Broker> {
    Ok(Broker::connect([address.to_string()]).insecure().open()?)
}

fn send(broker: &Broker, value: &str) -> Result<()> {
    broker.topic("jobs").open_or_create()?.producer()?.produce(Record::new(value))?;
    Ok(())
}

fn builder(broker: &Broker) -> QueueBuilder {
    let builder = broker.queue("mailers").topic("jobs").dead_letter("jobs.dead");
    builder.backoff(Backoff::fixed(Duration::ZERO)).visibility_timeout(Duration::from_secs(3600))
}

fn take(queue: &Queue) -> Result<Delivery> {
    queue.take(TEST_TIMEOUT)?.context("no job has arrived")
}

fn kind<T>(result: headwater::Result<T>) -> &'static str {
    result.map_or_else(|error| error.kind(), |_| "ok")
}

#[test]
fn jobs_of_a_dead_connection_return_and_its_client_says_so() -> Result<()> {
    let server = Broker::in_memory()?;
    send(&server, "a")?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    let client =
        Broker::connect([proxy.address.to_string()]).insecure().request_timeout(Duration::from_secs(6)).open()?;
    let (remote, local, mut alerts) = (builder(&client).build()?, builder(&server).build()?, client.alerts()?);
    let held = take(&remote)?;
    assert!(local.take(Duration::ZERO)?.is_none());

    proxy.cut();
    let again = take(&local)?;
    assert_eq!(again.delivery_count(), 2);
    assert_eq!((kind(held.ack()), kind(remote.take(Duration::MAX))), ("timeout", "timeout"));
    wait_until("an alert", || {
        let alert = alerts.recv_timeout(Duration::ZERO).ok().flatten();
        matches!(alert, Some(Alert::QueueProblem { queue, .. }) if queue == "mailers")
    });
    Ok(again.ack()?)
}

#[test]
fn stopping_worker_reports_a_timed_out_ack_after_an_earlier_outage() -> Result<()> {
    let server = Broker::in_memory()?;
    server.topic("jobs").create()?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    let client =
        Broker::connect([proxy.address.to_string()]).insecure().request_timeout(Duration::from_secs(6)).open()?;
    let (queue, mut alerts, stop) = (builder(&client).build()?, client.alerts()?, StopHandle::new());
    let mut until_alert = |words: &str| {
        wait_until(words, || {
            let alert = alerts.recv_timeout(Duration::ZERO).ok().flatten();
            matches!(alert, Some(Alert::QueueProblem { problem, .. }) if problem.contains(words))
        });
    };
    proxy.set(|state| state.is_frozen = true);
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            queue.worker(Utf8).until(&stop).run(|_: Job<String>| {
                proxy.cut();
                stop.stop();
                anyhow::Ok(())
            })
        });
        let _stopping = StopOnDrop(&stop);
        until_alert("a worker cannot take jobs");
        proxy.set(|state| state.is_frozen = false);
        send(&server, "a")?;
        until_alert("a worker cannot settle a job, which may therefore run again");
        anyhow::Ok(worker.join().expect("no panic")?)
    })?;
    assert_eq!(take(&builder(&server).build()?)?.record().value(), b"a");
    Ok(())
}

#[test]
fn take_whose_response_is_lost_gets_its_job() -> Result<()> {
    let server = Broker::in_memory()?;
    send(&server, "the only job")?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    let queue = builder(&connect(proxy.address)?).build()?;
    proxy.set(|state| state.loses = Some(b"the only job"));
    let job = take(&queue)?;
    proxy.set(|state| assert!(state.loses.is_none(), "no response was lost"));
    assert_eq!((job.delivery_count(), queue.metrics().expect("known").delivered), (1, 1));
    Ok(job.ack()?)
}

#[test]
fn closing_the_client_releases_its_jobs_and_ends_its_worker() -> Result<()> {
    let server = Broker::in_memory()?;
    send(&server, "a")?;
    let listener = server.listen("127.0.0.1:0")?;
    let client = connect(listener.addr())?;
    let queue = builder(&client).build()?;
    let (held, worker) = (take(&queue)?, queue.worker(Utf8));
    let working = thread::spawn(move || worker.run(|_: Job<String>| anyhow::Ok(())));
    client.close(TEST_TIMEOUT)?;
    working.join().expect("no panic")?;
    assert_eq!((kind(held.ack()), kind(queue.take(Duration::ZERO))), ("closed", "closed"));
    assert_eq!(take(&builder(&server).build()?)?.delivery_count(), 1);
    Ok(())
}

/// Runs a worker on `queue` during `test`, which gets a function that waits until a job with some value has run.
fn with_worker(queue: &Queue, test: impl FnOnce(&dyn Fn(&str)) -> Result<()>) -> Result<()> {
    let (stop, done) = (StopHandle::new(), Mutex::new(BTreeSet::new()));
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            queue.worker(Utf8).concurrency(2).until(&stop).run(|job: Job<String>| {
                done.lock().expect("not poisoned").insert(job.into_value());
                anyhow::Ok(())
            })
        });
        let stopping = StopOnDrop(&stop);
        test(&|value| {
            wait_until(value, || worker.is_finished() || done.lock().expect("not poisoned").contains(value))
        })?;
        let has_ended = worker.is_finished();
        drop(stopping);
        worker.join().expect("no panic")?;
        assert!(!has_ended, "the worker has ended by itself");
        Ok(())
    })
}

#[test]
fn worker_and_acks_survive_a_restart_of_the_broker() -> Result<()> {
    let (directory, address) = (tempfile::tempdir()?, addresses(1).remove(0));
    let server = Broker::open(directory.path())?;
    ["acked", "held"].iter().try_for_each(|value| send(&server, value))?;
    let listener = server.listen(address.as_str())?;
    let queue = builder(&connect(&address)?).build()?;
    take(&queue)?.ack()?;
    let held = take(&queue)?;
    with_worker(&queue, |until_run| {
        server.close(TEST_TIMEOUT)?;
        drop(listener);
        let server = Broker::open(directory.path())?;
        let _listener = server.listen(address.as_str())?;
        send(&server, "after the restart")?;
        until_run("after the restart");
        assert!(!held.is_cancelled());
        held.ack()?;
        wait_until("both acks", || queue.metrics().expect("known").acked == 2);
        assert_eq!((queue.metrics().expect("known").delivered, queue.metrics().expect("known").unfinished()), (1, 0));
        Ok(())
    })
}

#[test]
fn restarted_broker_keeps_a_running_job_for_its_worker() -> Result<()> {
    let (directory, address) = (tempfile::tempdir()?, addresses(1).remove(0));
    let server = Broker::open(directory.path())?;
    send(&server, "running")?;
    let listener = server.listen(address.as_str())?;
    let queue = builder(&connect(&address)?).build()?;
    let held = take(&queue)?;
    server.close(TEST_TIMEOUT)?;
    drop(listener);
    let server = Broker::open(directory.path())?;
    send(&server, "ready")?;
    // Another worker is the first to reach the broker.
    let first = server.listen("127.0.0.1:0")?;
    let other = builder(&connect(first.addr())?).build()?;
    assert_eq!(take(&other)?.record().value(), b"ready");
    let _listener = server.listen(address.as_str())?;
    Ok(held.ack()?)
}

#[test]
fn cancelled_extension_leaves_the_job_to_its_next_settlement() -> Result<()> {
    let server = Broker::in_memory()?;
    send(&server, "a")?;
    let listener = server.listen("127.0.0.1:0")?;
    let queue = builder(&connect(listener.addr())?).max_deliveries(1).build()?;
    for pause in 0..50 {
        let mut job = take(&queue)?;
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let _ = std::pin::pin!(job.extend_async(Duration::from_secs(60))).poll(&mut context);
        thread::sleep(Duration::from_micros(20 * pause));
        job.release(Duration::ZERO)?;
    }
    Ok(take(&queue)?.ack()?)
}

#[test]
fn last_delivery_of_a_dead_worker_does_not_drop_the_next_job_with_its_id() -> Result<()> {
    let server = Broker::in_memory()?;
    let mut producer = server.topic("jobs").create()?.producer()?;
    let options = headwater::JobOptions::new().id("report").unique_until_finished();
    producer.produce(Record::new("first").job(&options))?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    let client =
        Broker::connect([proxy.address.to_string()]).insecure().request_timeout(Duration::from_secs(3)).open()?;
    let _held = take(&builder(&client).max_deliveries(1).build()?)?;
    proxy.cut();
    wait_until("the queue to close", || server.snapshot().is_ok_and(|snapshot| snapshot.queues.is_empty()));
    producer.produce(Record::new("second").job(&options))?;
    let queue = builder(&connect(listener.addr())?).max_deliveries(1).build()?;
    assert_eq!(take(&queue)?.record().value(), b"second");
    Ok(())
}

#[test]
fn ack_does_not_finish_another_job_at_its_offset() -> Result<()> {
    let (directory, address) = (tempfile::tempdir()?, addresses(1).remove(0));
    let server = Broker::open(directory.path())?;
    send(&server, "old")?;
    let listener = server.listen(address.as_str())?;
    let queue = builder(&connect(&address)?).build()?;
    let held = take(&queue)?;
    server.close(TEST_TIMEOUT)?;
    drop(listener);
    let server = Broker::open(directory.path())?;
    server.delete_topic("jobs")?;
    send(&server, "new")?;
    let _listener = server.listen(address.as_str())?;
    assert_eq!(kind(held.ack()), "delivery_expired");
    assert_eq!(take(&queue)?.record().value(), b"new");
    Ok(())
}

#[test]
fn worker_continues_when_its_broker_becomes_a_cluster() -> Result<()> {
    let (directory, addresses) = (tempfile::tempdir()?, addresses(2));
    let server = Broker::open(directory.path())?;
    send(&server, "before")?;
    let listener = server.listen(addresses[0].as_str())?;
    let queue = builder(&connect(&addresses[0])?).build()?;
    with_worker(&queue, |until_run| {
        until_run("before");
        server.close(TEST_TIMEOUT)?;
        drop(listener);
        let cluster = ClusterConfig::new("a", &addresses[1]).insecure();
        let node = Broker::builder().data_dir(directory.path()).cluster(cluster).open()?;
        let _listener = node.listen(addresses[0].as_str())?;
        send(&node, "after")?;
        until_run("after");
        wait_until("all acks", || queue.metrics().expect("known").unfinished() == 0);
        Ok(())
    })
}

#[test]
fn silent_client_loses_its_jobs_and_a_live_one_keeps_them() -> Result<()> {
    let server = Broker::in_memory()?;
    ["kept", "lost"].iter().try_for_each(|value| send(&server, value))?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    let live = take(&builder(&connect(listener.addr())?).build()?)?;
    let _silent = take(&builder(&connect(proxy.address)?).build()?)?;
    proxy.set(|state| state.is_frozen = true);
    let again = take(&builder(&server).build()?)?;
    assert_eq!((again.record().value(), again.delivery_count()), (&b"lost"[..], 2));
    Ok(live.ack()?)
}

/// Returns a builder for a queue in which one interrupted delivery makes a job a suspect.
fn strict(broker: &Broker) -> QueueBuilder {
    builder(broker).max_deliveries(2)
}

/// Sends a job, and lets a client die while it holds the job.
fn make_suspect(server: &Broker, listener: SocketAddr) -> Result<()> {
    send(server, "suspect")?;
    let proxy = Proxy::start(listener)?;
    let queue = strict(&connect(proxy.address)?).build()?;
    let held = take(&queue)?;
    proxy.cut();
    drop(held);
    Ok(())
}

#[test]
fn suspect_in_the_brokers_process_does_not_stop_a_client() -> Result<()> {
    let server = Broker::in_memory()?;
    let listener = server.listen("127.0.0.1:0")?;
    send(&server, "long")?;
    let (local, remote) = (strict(&server).build()?, strict(&connect(listener.addr())?).build()?);
    let _long = take(&remote)?;
    make_suspect(&server, listener.addr())?;
    let suspect = take(&local)?;
    assert_eq!((suspect.record().value(), suspect.delivery_count()), (&b"suspect"[..], 2));
    send(&server, "healthy")?;
    assert!(local.take(Duration::ZERO)?.is_none());
    assert_eq!(take(&remote)?.record().value(), b"healthy");
    Ok(())
}

#[test]
fn suspect_runs_alone_in_its_client_and_stops_no_other_queue_or_process() -> Result<()> {
    let server = Broker::in_memory()?;
    let listener = server.listen("127.0.0.1:0")?;
    make_suspect(&server, listener.addr())?;
    let client = connect(listener.addr())?;
    let (remote, other_queue) = (strict(&client).build()?, client.queue("auditors").topic("jobs").build()?);
    let suspect = take(&remote)?;
    assert_eq!(suspect.delivery_count(), 2);
    ["a", "b", "c"].iter().try_for_each(|value| send(&server, value))?;
    assert!(remote.take(Duration::ZERO)?.is_none());
    take(&other_queue)?.ack()?;
    let _held = [take(&strict(&server).build()?)?, take(&strict(&connect(listener.addr())?).build()?)?];
    suspect.ack()?;
    assert_eq!(take(&remote)?.record().value(), b"c");
    Ok(())
}

#[test]
fn dropped_broker_frees_its_directory_despite_a_remote_queue() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let server = Broker::open(directory.path())?;
    send(&server, "a")?;
    let listener = server.listen("127.0.0.1:0")?;
    let queue = builder(&connect(listener.addr())?).build()?;
    let _held = take(&queue)?;
    drop((server, listener));
    wait_until("the directory to be free", || Broker::open(directory.path()).is_ok());
    Ok(())
}

#[test]
fn worker_follows_its_queue_to_the_application_and_outlives_that_node() -> Result<()> {
    let mut nodes = crate::cluster::open();
    send(&nodes[0].1, "first")?;
    let queue = builder(&connect(nodes[0].0.addr())?).build()?;
    with_worker(&queue, |until_run| {
        until_run("first");
        // Only one node has the queue open, so at least one of these takes it over.
        wait_until("the queue to move to the second node", || builder(&nodes[1].1).build().is_ok());
        let mut local = None;
        wait_until("the queue to move", || local.insert(builder(&nodes[0].1).build()).is_ok());
        send(&nodes[2].1, "second")?;
        until_run("second");

        let (listener, node) = nodes.remove(0);
        drop((local, listener, node));
        wait_until("a send without the first node", || send(&nodes[0].1, "third").is_ok());
        until_run("third");
        wait_until("all acks", || queue.metrics().expect("known").unfinished() == 0);
        Ok(())
    })
}

#[test]
fn any_node_serves_a_queue_that_is_open_on_another() -> Result<()> {
    let mut nodes = crate::cluster::open();
    send(&nodes[2].1, "a")?;
    // The node of the application has no listener.
    let (listener, node) = nodes.remove(2);
    drop(listener);
    let (local, client) = (builder(&node).build()?, connect(nodes[0].0.addr())?);
    let remote = builder(&client).build()?;
    take(&remote)?.retry()?;
    let held = take(&remote)?;
    assert_eq!((held.delivery_count(), local.metrics().expect("known").in_flight), (2, 1));
    client.close(TEST_TIMEOUT)?;
    assert_eq!(take(&local)?.delivery_count(), 2);
    Ok(())
}

#[test]
fn calls_are_authorized_like_local_ones() -> Result<()> {
    let server = Broker::builder().in_memory().deny_by_default().open()?;
    ["a", "b"].iter().try_for_each(|value| send(&server, value))?;
    server.topic("payments").create()?;
    let listener = server.listen("127.0.0.1:0")?;
    let allow = |operation, resource| server.acls().add([Acl::allow(Principal::anonymous(), operation, resource)]);
    allow(Operation::Describe, Resource::topic("payments"))?;
    let client = connect(listener.addr())?;
    let needed = [
        (Operation::Read, Resource::topic("jobs")),
        (Operation::Write, Resource::topic("jobs.dead")),
        (Operation::Read, Resource::group("mailers")),
        (Operation::Create, Resource::topic("jobs.dead")),
    ];
    for (operation, resource) in needed {
        assert_eq!(kind(builder(&client).build()), "denied");
        allow(operation, resource)?;
    }
    drop(builder(&client).build()?);
    // The topic exists now.
    server.acls().remove(|acl| acl.operation == Operation::Create)?;
    let queue = builder(&client).build()?;
    assert_eq!(kind(queue.redrive(1)), "denied");

    allow(Operation::Write, Resource::topic("payments"))?;
    let (jobs, mut output) = ([take(&queue)?, take(&queue)?], AtomicBatch::new());
    output.produce(&mut client.topic("payments").open()?.producer()?, Record::new("250 EUR"))?;
    let [first, second] = jobs;
    server.acls().remove(|acl| acl.operation == Operation::Write)?;
    assert_eq!(kind(first.ack_with(output).map_err(Into::into)), "denied");
    assert_eq!(server.topic("payments").open()?.offsets(0)?, 0..0);
    assert_eq!(kind(queue.take(TEST_TIMEOUT)), "denied");
    Ok(second.ack()?)
}

#[test]
fn rejected_login_ends_a_take() -> Result<()> {
    let server = Broker::in_memory()?;
    send(&server, "a")?;
    server.users().add("shop", "open sesame")?;
    let listener = server.port().sasl(Sasl::scram()).allow_insecure().listen("127.0.0.1:0")?;
    let client = Broker::connect([listener.addr().to_string()]).insecure().user("shop", "open sesame").open()?;
    let queue = builder(&client).build()?;
    // The first take opens a connection.
    server.users().remove("shop")?;
    assert_eq!(kind(queue.take(TEST_TIMEOUT)), "authentication");
    Ok(())
}

#[test]
fn overlong_list_of_calls_is_not_decoded() -> Result<()> {
    const NATIVE: i16 = 0x4858;
    const UNSUPPORTED_VERSION: i64 = 35;
    let server = Broker::in_memory()?;
    let listener = server.listen("127.0.0.1:0")?;
    let error_code = |count: &[u8], calls: usize| {
        // `Queue`, the name "q", empty settings, and `Calls` of session 0 in lane 0 with sequence 1. Each call is `Metrics`.
        let request = [&[2, 1, b'q'][..], &[0; 12], &[2, 0, 0, 1], count, &vec![3; calls]].concat();
        let body = [&(request.len() as u32).to_be_bytes()[..], &request].concat();
        let mut response = crate::cluster::ask(listener.addr(), NATIVE, 0, &body)?;
        let _throttle_time = response.number::<4>();
        anyhow::Ok(response.number::<2>())
    };
    assert_eq!(error_code(&[1], 1)?, 0);
    assert_eq!(error_code(&[0x80, 0x80, 0x40], 1 << 20)?, UNSUPPORTED_VERSION);
    Ok(())
}

#[test]
fn open_handle_notices_a_replaced_broker() -> Result<()> {
    let server = Broker::in_memory()?;
    let listener = server.listen("127.0.0.1:0")?;
    server.topic("jobs").create()?;
    let proxy = Proxy::start(listener.addr())?;
    let topic = connect(proxy.address)?.topic("jobs").open()?;
    for (hides_native_api, expected) in [(true, "needs a Headwater broker"), (false, "built")] {
        proxy.set(|state| {
            state.hides_native_api = hides_native_api;
            state.clients.iter().for_each(|client| drop(client.shutdown(Shutdown::Both)));
        });
        wait_until(expected, || {
            let built = topic.producer_builder().build_idempotent("loader");
            built.map_or_else(|error| error.to_string(), |_| "built".into()).contains(expected)
        });
    }
    Ok(())
}

#[test]
fn queue_on_another_kind_of_broker_is_a_share_group() -> Result<()> {
    let server = Broker::in_memory()?;
    ["ack", "retry", "reject", "later"].iter().try_for_each(|value| send(&server, value))?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    proxy.set(|state| state.hides_native_api = true);
    let client = connect(proxy.address)?;
    assert_eq!(kind(builder(&client).build()), "unsupported");
    assert_eq!(kind(client.queue("mailers").topic("missing").build()), "unknown_topic");

    let queue = client.queue("mailers").topic("jobs").build()?;
    let [mut ack, retry, reject, later] = [take(&queue)?, take(&queue)?, take(&queue)?, take(&queue)?];
    assert_eq!((ack.record().value(), later.offset(), later.delivery_count()), (&b"ack"[..], 3, 1));
    ack.extend(Duration::from_secs(1))?;
    ack.ack()?;
    retry.retry()?;
    reject.reject()?;
    assert_eq!((kind(later.retry_after(TEST_TIMEOUT)), kind(queue.redrive(1))), ("unsupported", "unsupported"));
    assert_eq!([kind(queue.job("id", JobAction::LookUp)), kind(queue.set_paused(true))], ["unsupported"; 2]);
    let again = [take(&queue)?, take(&queue)?];
    assert_eq!(again.each_ref().map(|job| (job.offset(), job.delivery_count())), [(1, 2), (3, 2)]);
    queue.ack_all(again)?;
    assert!(queue.take(Duration::from_millis(10))?.is_none());

    send(&server, "new")?;
    take(&queue)?.ack()?;
    drop(queue);
    assert_eq!(server.queue("mailers").topic("jobs").build()?.metrics().expect("known").unfinished(), 0);
    Ok(())
}

/// Kafka divides the partitions among the members of a share group, whether or not they fetch.
#[test]
fn idle_handle_leaves_its_share_group_and_locks_no_job() -> Result<()> {
    let server = Broker::in_memory()?;
    send(&server, "first")?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    proxy.set(|state| state.hides_native_api = true);
    let client = connect(proxy.address)?;
    let queue = client.queue("mailers").topic("jobs").build()?;
    take(&queue)?.ack()?;
    assert!(queue.take(Duration::from_millis(200))?.is_none());
    wait_until("the member to leave", || client.group("mailers").describe().is_ok_and(|it| it.members.is_empty()));
    send(&server, "second")?;
    assert_eq!(queue.take(Duration::ZERO)?.map(|job| (job.offset(), job.delivery_count())), Some((1, 1)));
    Ok(())
}

#[test]
fn cancelled_take_in_a_share_group_uses_up_no_delivery() -> Result<()> {
    let server = Broker::in_memory()?;
    send(&server, "job")?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    proxy.set(|state| state.hides_native_api = true);
    let client = connect(proxy.address)?;
    let queue = client.queue("mailers").topic("jobs").build()?;
    // The next take asks for fewer jobs, so it does not adopt this one.
    let mut cancelled = Box::pin(queue.take_batch_async(2));
    let waker = std::task::Waker::from(std::sync::Arc::new(crate::support::CountingWaker::default()));
    let polled = proxy.while_paused(|| cancelled.as_mut().poll(&mut std::task::Context::from_waker(&waker)));
    assert!(polled.is_pending());
    drop(cancelled);
    assert_eq!(take(&queue)?.delivery_count(), 1);
    Ok(())
}

#[test]
fn share_group_goes_on_without_a_deleted_topic() -> Result<()> {
    let server = Broker::in_memory()?;
    send(&server, "first")?;
    server.topic("gone").create()?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    proxy.set(|state| state.hides_native_api = true);
    let queue = connect(proxy.address)?.queue("mailers").topic("gone").topic("jobs").build()?;
    take(&queue)?.ack()?;
    server.delete_topic("gone")?;
    assert!(queue.take(Duration::from_millis(200))?.is_none());
    send(&server, "second")?;
    assert_eq!(take(&queue)?.offset(), 1);
    server.delete_topic("jobs")?;
    wait_until("an error, once no topic is left", || queue.take(Duration::ZERO).is_err());
    Ok(())
}

/// librdkafka's share consumer also names the topic, and goes on with the others.
#[test]
fn share_group_names_a_denied_topic_and_goes_on() -> Result<()> {
    use headwater::{Acl, Operation, Principal, Resource};
    let server = Broker::in_memory()?;
    send(&server, "first")?;
    server.topic("secret").create()?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    proxy.set(|state| state.hides_native_api = true);
    let queue = connect(proxy.address)?.queue("mailers").topic("secret").topic("jobs").build()?;
    take(&queue)?.ack()?;
    let allow = |resource| Acl::allow(Principal::anonymous(), Operation::Read, resource);
    server.acls().add([Resource::group("mailers"), Resource::topic("jobs")].map(allow))?;
    wait_until("the denial", || {
        queue.take(Duration::ZERO).is_err_and(|error| error.to_string().contains("topic secret"))
    });
    send(&server, "second")?;
    wait_until("the job", || queue.take(Duration::ZERO).is_ok_and(|job| job.is_some_and(|job| job.offset() == 1)));
    Ok(())
}

#[test]
fn share_group_reports_a_denied_topic_once_and_then_waits_for_jobs() -> Result<()> {
    for may_describe in [false, true] {
        let server = Broker::in_memory()?;
        send(&server, "first")?;
        server.topic("secret").create()?;
        let listener = server.listen("127.0.0.1:0")?;
        let proxy = Proxy::start(listener.addr())?;
        proxy.set(|state| state.hides_native_api = true);
        let client = connect(proxy.address)?;
        let (queue, mut alerts) = (client.queue("mailers").topic("secret").topic("jobs").build()?, client.alerts()?);
        take(&queue)?.ack()?;
        let allow = |operation, resource| Acl::allow(Principal::anonymous(), operation, resource);
        let reads = [Resource::group("mailers"), Resource::topic("jobs")].map(|it| allow(Operation::Read, it));
        let describe = may_describe.then(|| allow(Operation::Describe, Resource::topic("secret")));
        server.acls().add(reads.into_iter().chain(describe))?;
        assert_eq!(kind(queue.take(TEST_TIMEOUT)), "denied");
        let heartbeats = proxy.requests(SHARE_GROUP_HEARTBEAT).len();
        assert!(queue.take(Duration::from_millis(200))?.is_none());
        // A heartbeat asks for the topic again.
        wait_until("a heartbeat", || {
            assert!(queue.take(Duration::from_millis(200)).expect("no second denial").is_none());
            proxy.requests(SHARE_GROUP_HEARTBEAT).len() > heartbeats
        });
        send(&server, "second")?;
        assert_eq!(take(&queue)?.offset(), 1);
        let raised = std::iter::from_fn(|| alerts.recv_timeout(Duration::ZERO).ok().flatten());
        assert_eq!(raised.filter(|alert| matches!(alert, Alert::QueueProblem { .. })).count(), 1);
    }
    Ok(())
}

#[test]
fn share_group_asks_for_its_only_topic_again_at_the_next_take() -> Result<()> {
    let server = Broker::in_memory()?;
    send(&server, "first")?;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    proxy.set(|state| state.hides_native_api = true);
    let queue = connect(proxy.address)?.queue("mailers").topic("jobs").build()?;
    take(&queue)?.ack()?;
    let allow = |resource| server.acls().add([Acl::allow(Principal::anonymous(), Operation::Read, resource)]);
    allow(Resource::group("mailers"))?;
    assert_eq!([kind(queue.take(Duration::ZERO)), kind(queue.take(Duration::ZERO))], ["denied"; 2]);
    allow(Resource::topic("jobs"))?;
    send(&server, "second")?;
    assert_eq!(take(&queue)?.offset(), 1);
    Ok(())
}

#[test]
fn share_group_pauses_while_a_leader_does_not_know_a_listed_topic() -> Result<()> {
    let server = Broker::in_memory()?;
    let id = server.topic("jobs").create()?.id().0;
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    proxy.set(|state| {
        state.hides_native_api = true;
        // Metadata and the assignment have an ID that the leader does not know.
        state.replaces = vec![(id.to_be_bytes().into(), (id ^ 1).to_be_bytes().into())];
    });
    let queue = connect(proxy.address)?.queue("mailers").topic("jobs").build()?;
    let since = Instant::now();
    assert!(queue.take(Duration::from_millis(500))?.is_none());
    let (fetches, elapsed) = (proxy.requests(SHARE_FETCH).len() as u128, since.elapsed());
    // One fetch is the take's, and one starts each wait of 50 ms.
    assert!((1..=3 + elapsed.as_millis() / 50).contains(&fetches), "{fetches} fetches in {elapsed:?}");
    Ok(())
}
