//! What is closed releases what it holds, without a further call and while other handles still exist.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use headwater::connect::files::FileSink;
use headwater::{Acks, Broker, CleanupPolicy, ClusterConfig, Follower, Record, Retention, Start};

use crate::process::{PATIENCE, files, run_alone, threads, until, until_idle, until_none};
use crate::workload::{
    Mode, RECORDS, SEGMENT, Site, block_on, check_timed_flush, drain, fill, member, node, node_address,
};

fn alone(body: impl Fn() -> Result<()>) {
    run_alone(|| body().expect("the calls succeed"));
}

/// Waits until no thread whose name starts with `prefix` is left.
#[track_caller]
fn until_no_threads(prefix: &str) {
    until_none("threads", || threads().into_iter().filter(|name| name.starts_with(prefix)).collect());
}

/// Waits until no descriptor or map whose target contains `text` is left. The small file through which a broker wakes
/// followers stays mapped until the last handle is dropped.
#[track_caller]
fn until_no_files(text: &str) {
    let is_activity = |file: &String| file.starts_with("map ") && file.ends_with("/activity");
    until_none("open files", || files(text).into_iter().filter(|file| !is_activity(file)).collect());
}

/// Uses most features of `broker`, and returns a handle of each kind. Each consumer has polled to the end.
fn idle_handles(broker: &Broker) -> Result<impl Sized + use<>> {
    let topic = broker.topic("t").segment_bytes(SEGMENT).cleanup_policy(CleanupPolicy::CompactAndDelete);
    let topic = topic.retention(Retention::days(1)).create()?;
    fill(topic.producer_builder())?;
    let mut producer = topic.producer()?;
    block_on(producer.produce_nowait(Record::new("{}").key("k"))?)?;
    let mut idempotent = topic.producer_builder().build_idempotent("p")?;
    idempotent.produce(1, Record::new("{}").key("i"))?;
    let mut consumer = member(broker).build()?;
    while consumer.positions().first().is_none_or(|(_, position)| *position < RECORDS + 2) {
        block_on(consumer.poll_async())?.commit()?;
    }
    ensure!(consumer.poll(Duration::ZERO)?.is_none());
    broker.topic("dead").create()?;
    let queue = broker.queue("q").topic("t").dead_letter("dead").max_deliveries(2).build()?;
    queue.take(PATIENCE)?.context("a job")?.retry_after(Duration::from_secs(3600))?;
    queue.take(PATIENCE)?.context("a job")?.ack()?;
    Ok((broker.clone(), topic, producer, idempotent, consumer, queue))
}

#[test]
fn closed_broker_keeps_no_thread_file_or_port() {
    alone(|| {
        let site = Site::open(Mode::Embedded)?;
        let _handles = idle_handles(&site.broker)?;
        check_timed_flush(&site.broker)?;
        let wide = site.broker.topic("wide").partitions(8).atomic_batches().create()?;
        let records: Vec<_> = (0..8).map(|partition| Record::new("v").partition(partition)).collect();
        wide.producer()?.send_batch(&records)?;
        site.broker.housekeep()?;
        let sockets = files("socket:");
        let listener = site.broker.listen("127.0.0.1:0")?;
        let dashboard = site.broker.dashboard("127.0.0.1:0")?;
        let remote = Broker::connect([listener.addr().to_string()]).insecure().open()?;
        drain(remote.consumer("remote", Start::Earliest).topics(["t"]), RECORDS)?;
        remote.queue("remote-q").topic("t").build()?.take(PATIENCE)?.context("a job")?.ack()?;
        remote.close(PATIENCE)?;
        let out = tempfile::tempdir()?;
        let pipeline = site.broker.sink("s", Start::Earliest, FileSink::directory(out.path())).topics(["t"]).start()?;
        pipeline.wait_until_caught_up(PATIENCE)?;

        site.broker.close(PATIENCE)?;
        drop((TcpListener::bind(listener.addr())?, TcpListener::bind(dashboard.addr())?));
        until_no_files(&site.dir.path().to_string_lossy());
        until_no_threads("");
        until_none("sockets", || files("socket:").into_iter().filter(|it| !sockets.contains(it)).collect());
        Ok(Broker::open(site.dir.path()).map(drop)?)
    });
}

#[test]
fn closed_node_keeps_no_thread_file_or_port() {
    alone(|| {
        let site = Site::open(Mode::Node)?;
        let _handles = (idle_handles(&site.broker)?, site.broker.cluster()?);
        let address = node_address(&site.broker)?;
        site.broker.close(PATIENCE)?;
        drop(TcpListener::bind(address)?);
        until_no_files(&site.dir.path().to_string_lossy());
        until_no_threads("");
        Ok(Broker::builder().data_dir(site.dir.path()).cluster(node()).open().map(drop)?)
    });
}

#[test]
fn closed_remote_broker_keeps_no_thread_or_connection() {
    alone(|| {
        let server = Broker::in_memory()?;
        let listener = server.listen("127.0.0.1:0")?;
        let remote = Broker::connect([listener.addr().to_string()]).insecure().open()?;
        let _handles = idle_handles(&remote)?;
        remote.close(PATIENCE)?;
        until_none("connections", || vec!["a connection".into(); listener.metrics().connections]);
        server.close(PATIENCE)?;
        until_no_threads("");
        Ok(())
    });
}

#[test]
fn dropped_broker_keeps_no_thread_or_file() {
    let body = |mode| -> Result<()> {
        let site = Site::open(mode)?;
        let (handles, dir) = (idle_handles(&site.broker)?, site.dir.path().to_owned());
        drop((handles, site));
        until_no_files(&dir.to_string_lossy());
        until_no_threads("");
        Ok(())
    };
    alone(|| [Mode::Embedded, Mode::Remote, Mode::Node].into_iter().try_for_each(body));
}

#[test]
fn deleted_topic_frees_its_disk_space() {
    alone(|| {
        for mode in [Mode::Embedded, Mode::Node] {
            let site = Site::open(mode)?;
            let _handles = idle_handles(&site.broker)?;
            let id = site.broker.topic("t").open()?.id().to_string();
            ensure!(!files(&id).is_empty());
            site.broker.delete_topic("t")?;
            until_no_files(&id);
        }
        Ok(())
    });
}

#[test]
fn dropped_clients_release_their_threads_files_and_records() {
    alone(|| {
        Site::run(Mode::Embedded, |site, topic| {
            let mut producer = topic.producer_builder().acks(Acks::Appended).linger(Duration::MAX).build()?;
            let sent = producer.produce_nowait(Record::new("{}"))?;
            drop(producer);
            ensure!(sent.wait()? == RECORDS);

            let queue = site.broker.queue("q").topic("t").build()?;
            queue.take(PATIENCE)?.context("a job")?.retry_after(Duration::from_secs(3600))?;
            drop(queue);
            until_no_threads("headwater-queue");

            let out = tempfile::tempdir()?;
            let pipeline =
                site.broker.sink("s", Start::Earliest, FileSink::directory(out.path())).topics(["t"]).start()?;
            pipeline.wait_until_caught_up(PATIENCE)?;
            pipeline.stop(PATIENCE)?;
            until_no_threads("headwater-pipe");
            until_no_files(&out.path().to_string_lossy());
            Ok(())
        })
    });
}

#[test]
fn dropped_follower_consumer_keeps_no_segment() {
    alone(|| {
        let site = Site::open(Mode::Embedded)?;
        fill(site.broker.topic("t").segment_bytes(SEGMENT).create()?.producer_builder())?;
        site.broker.close(PATIENCE)?;
        let follower = Follower::open(site.dir.path())?;
        let mut consumer = follower.consumer(Start::Earliest).topics(["t"]).max_poll_records(1).build()?;
        ensure!(consumer.poll(PATIENCE)?.is_some() && follower.offsets("t", 0)? == (0..RECORDS));
        drop(consumer);
        until_no_files(&site.dir.path().join("topics").to_string_lossy());
        drop(follower);
        until_no_files(&site.dir.path().to_string_lossy());
        until_no_threads("");
        Ok(())
    });
}

#[test]
fn dropped_listener_frees_its_address_before_the_drop_returns() {
    alone(|| {
        let broker = Broker::in_memory()?;
        let mut listener = broker.serve_metrics("127.0.0.1:0")?;
        for _ in 0..50 {
            let address = listener.addr();
            let mut stream = TcpStream::connect(address)?;
            stream.write_all(b"GET /health HTTP/1.1\r\n\r\n")?;
            stream.read_to_end(&mut Vec::new())?;
            drop(listener);
            listener = broker.serve_metrics(address)?;
        }
        until_idle();
        Ok(())
    });
}

#[test]
fn closed_memory_topic_drops_its_values_with_its_last_handle() {
    let (broker, value) = (Broker::in_memory().unwrap(), Arc::new(()));
    let topic = broker.memory_topic("topic").create().unwrap();
    let other = broker.memory_topic("other").close_after_producers().create().unwrap();
    let consumer = topic.consumer();
    topic.producer().unwrap().send(Arc::clone(&value)).unwrap();
    other.producer().unwrap().send(Arc::clone(&value)).unwrap();
    topic.close();
    assert_eq!(Arc::strong_count(&value), 3);
    drop((topic, consumer, other));
    assert_eq!(Arc::strong_count(&value), 1, "the broker keeps the values of closed topics");
}

#[test]
fn close_of_a_node_reports_the_sends_that_it_gives_up() -> Result<()> {
    let open = |config: ClusterConfig| Broker::builder().in_memory().cluster(config).open();
    let first = open(node().request_timeout(Duration::from_secs(5)))?;
    let cluster = first.cluster()?;
    until("the topic exists", || first.topic("t").open_or_create().is_ok());
    let topic = first.topic("t").open()?;
    let seed = node_address(&first)?;
    let second = open(ClusterConfig::new("b", "127.0.0.1:0").seeds([seed]).insecure())?;
    until("both nodes vote", || cluster.status().shards.iter().all(|shard| shard.voters.len() == 2));
    let mut producer = topic.producer_builder().linger(Duration::MAX).build()?;
    second.close(PATIENCE)?;
    let sent = producer.produce_nowait(Record::new("never stored"))?;
    let closed = first.close(PATIENCE);
    ensure!(sent.wait().is_err() && closed.is_err_and(|error| !error.to_string().contains("closing the broker")));
    Ok(())
}

#[test]
fn consumer_with_a_backlog_releases_its_segment_with_the_error() {
    alone(|| {
        let site = Site::open(Mode::Embedded)?;
        for name in ["deleted", "closed"] {
            let topic = site.broker.topic(name).segment_bytes(SEGMENT).create()?;
            fill(topic.producer_builder())?;
            let member = site.broker.consumer(name, Start::Earliest).topics([name]);
            let mut consumers =
                [member.max_poll_records(1).build()?, topic.consumer(Start::Earliest).max_poll_records(1).build()?];
            for consumer in &mut consumers {
                ensure!(consumer.poll(PATIENCE)?.is_some());
            }
            if name == "deleted" {
                site.broker.delete_topic(name)?
            } else {
                site.broker.clone().close(PATIENCE)?
            }
            for consumer in &mut consumers {
                ensure!(!matches!(consumer.poll(Duration::ZERO), Ok(Some(_))));
            }
            until_no_files(&topic.id().to_string());
        }
        Ok(())
    });
}

#[test]
fn retention_frees_segments_that_a_paused_consumer_has_read() {
    alone(|| {
        Site::run(Mode::Embedded, |site, topic| {
            let mut consumer = topic.consumer(Start::Earliest).max_poll_records(1).build()?;
            ensure!(consumer.poll(PATIENCE)?.is_some());
            consumer.pause(&consumer.positions()[0].0)?;
            ensure!(consumer.poll(Duration::ZERO)?.is_none());
            topic.delete_records_before(0, RECORDS)?;
            site.broker.housekeep()?;
            until_no_files(".log (deleted)");
            Ok(())
        })
    });
}
