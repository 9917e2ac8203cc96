//! The settings of listeners, remote brokers and cluster nodes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::num::NonZeroU64;
use std::time::Duration;

use anyhow::{Result, ensure};
use headwater::fault::{Api, ErrorCode, Fault};
use headwater::{
    Broker, BrokerBuilder, ClusterBackup, ClusterClientBuilder, ClusterConfig, Listener, ListenerBuilder, Sasl,
};

use crate::process::{PATIENCE, until_idle};
use crate::table::Expect::{Fails, MayFail, Works};
use crate::table::{Value, check, row};
use crate::workload::{Mode, Site, node, node_address, send_and_read};

fn client(address: impl ToString) -> ClusterClientBuilder {
    Broker::connect([address.to_string()]).insecure()
}

fn use_and_close(broker: Broker) -> Result<()> {
    send_and_read(&broker)?;
    until_idle();
    Ok(broker.close(PATIENCE)?)
}

/// Uses a Kafka listener and an HTTP listener with the same settings.
fn served(builder: BrokerBuilder, set: impl Fn(ListenerBuilder) -> ListenerBuilder) -> Result<()> {
    let broker = builder.in_memory().open()?;
    let (kafka, http) = (set(broker.port()).listen("127.0.0.1:0")?, set(broker.port()).serve_metrics("127.0.0.1:0")?);
    let (mut stream, mut answer) = (TcpStream::connect(http.addr())?, String::new());
    stream.write_all(b"GET /health HTTP/1.1\r\n\r\n")?;
    stream.read_to_string(&mut answer)?;
    ensure!(answer.starts_with("HTTP/1.1 200"), "the answer is {answer:?}");
    use_and_close(client(kafka.addr()).open()?)
}

fn listener(set: impl Fn(ListenerBuilder) -> ListenerBuilder) -> Result<()> {
    served(Broker::builder(), set)
}

/// Uses a listener with a limit on connections. As in Kafka, a limit of zero refuses every client.
fn limited(connections: usize, set: fn(ListenerBuilder, usize) -> ListenerBuilder) -> Result<()> {
    if connections > 0 {
        return listener(|it| set(it, connections));
    }
    let broker = Broker::in_memory()?;
    let listener = set(broker.port(), 0).listen("127.0.0.1:0")?;
    ensure!(TcpStream::connect(listener.addr())?.read(&mut [0])? == 0 && listener.metrics().refused == 1);
    Ok(())
}

fn with_listener(work: impl FnOnce(Listener) -> Result<()>) -> Result<()> {
    let broker = Broker::in_memory()?;
    work(broker.listen("127.0.0.1:0")?)
}

/// Runs `work` with a node and the address of its cluster port.
fn with_node(work: impl FnOnce(&Site, &str) -> Result<()>) -> Result<()> {
    Site::run(Mode::Node, |site, _| work(site, &node_address(&site.broker)?))
}

fn cluster(set: impl Fn(ClusterConfig) -> ClusterConfig) -> Result<()> {
    let dir = tempfile::tempdir()?;
    use_and_close(Broker::builder().data_dir(dir.path()).cluster(set(node())).open()?)
}

fn backup(set: impl FnOnce(ClusterBackup) -> ClusterBackup) -> Result<()> {
    with_node(|_, address| {
        Ok(set(ClusterBackup::new([address]).insecure()).run(tempfile::tempdir()?.path()).map(drop)?)
    })
}

#[test]
#[rustfmt::skip]
fn listener_settings() {
    check(&[
        row("BrokerBuilder::request_memory", Works, Works, |v| served(Broker::builder().request_memory(v), |l| l)),
        row("ListenerBuilder::max_connections", Works, Works, |v| limited(v, ListenerBuilder::max_connections)),
        row("ListenerBuilder::max_connections_per_address", Works, Works, |v| limited(v, ListenerBuilder::max_connections_per_address)),
        row("ListenerBuilder::max_request_bytes", Fails("request.max.bytes"), Fails("request.max.bytes"), |v| {
            listener(|l| l.max_request_bytes(v))
        }),
        row("ListenerBuilder::idle_timeout", Fails("connections.max.idle.ms"), Works, |v| listener(|l| l.idle_timeout(v))),
        row("ListenerBuilder::frame_timeout", Fails("frame_timeout"), Works, |v| listener(|l| l.frame_timeout(v))),
        // A classic group waits for the smaller of the delay and the member's rebalance timeout.
        row("ListenerBuilder::group_initial_rebalance_delay", Works, Works, |v| listener(|l| l.group_initial_rebalance_delay(v))),
        row("ListenerBuilder::min_session_timeout", Works, Fails("group.min.session.timeout.ms"), |v| listener(|l| l.min_session_timeout(v))),
        row("ListenerBuilder::max_session_timeout", Fails("group.max.session.timeout.ms"), Works, |v| listener(|l| l.max_session_timeout(v))),
        row("ListenerBuilder::broker_id", Works, Works, |v: u32| listener(|l| l.broker_id(i32::try_from(v).unwrap_or(i32::MAX)))),
        // No client connects, because nothing of this test listens on the advertised port.
        row("ListenerBuilder::advertised", Works, Works, |v| {
            Ok(Broker::in_memory()?.port().advertised("localhost", v).listen("127.0.0.1:0")?.close(PATIENCE)?)
        }),
        row("Sasl::session_lifetime", Fails("connections.max.reauth.ms"), Works, |v| {
            let broker = Broker::in_memory()?;
            broker.users().add("ann", "a long password")?;
            let listener = broker.port().sasl(Sasl::scram().session_lifetime(v)).listen("127.0.0.1:0")?;
            use_and_close(client(listener.addr()).user("ann", "a long password").open()?)
        }),
        row("Listener::close, MetricsListener::close, Listener::wait_for_faults", MayFail("requests in flight"), Works, |v| {
            with_listener(|listener| {
                use_and_close(client(listener.addr()).open()?)?;
                listener.wait_for_faults(v)?;
                Ok(listener.close(v)?)
            })
        }),
        row("Fault::delay, Fault::after, Fault::times", Works, Works, |level| with_listener(|listener| {
            let broker = client(listener.addr()).open()?;
            let mut producer = broker.topic("t").create()?.producer()?;
            listener.inject_fault(Fault::delay(Api::Produce, Value::at(level)))?;
            let late = Fault::error(Api::Heartbeat, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS).after(Value::at(level));
            listener.inject_fault(late.times(Value::at(level)))?;
            drop(producer.produce_nowait(headwater::Record::new("v"))?);
            while listener.faults()[0].struck == 0 {
                until_idle();
            }
            until_idle();
            // Dropping them would wait for the response that never comes.
            std::mem::forget((producer, broker));
            Ok(())
        })),
        row("ClusterClientBuilder::request_timeout", Fails("request_timeout"), Works, |v| {
            with_listener(|listener| use_and_close(client(listener.addr()).request_timeout(v).open()?))
        }),
        row("ClusterClientBuilder::read_ahead_total", Fails("read_ahead_total"), Works, |v| {
            with_listener(|listener| use_and_close(client(listener.addr()).read_ahead_total(v).open()?))
        }),
        row("ClusterClientBuilder::read_ahead", Fails("read_ahead"), Fails("read_ahead"), |v| {
            with_listener(|listener| use_and_close(client(listener.addr()).read_ahead(v).open()?))
        }),
    ]);
}

#[test]
#[rustfmt::skip]
fn cluster_settings() {
    check(&[
        row("ClusterConfig::bootstrap_expect", Fails("bootstrap_expect"), Fails("bootstrap_expect"), |v| cluster(|c| c.bootstrap_expect(v))),
        row("ClusterConfig::shards", Fails("shards"), Fails("shards"), |v| cluster(|c| c.shards(v))),
        row("ClusterConfig::replication_factor", Fails("replication_factor"), Fails("replication_factor"), |v| {
            cluster(|c| c.replication_factor(v))
        }),
        row("ClusterConfig::request_timeout", Fails("request_timeout"), Works, |v| cluster(|c| c.request_timeout(v))),
        row("ClusterConfig::log_segment_bytes", Fails("log_segment_bytes"), Fails("log_segment_bytes"), |v| cluster(|c| c.log_segment_bytes(v))),
        row("ClusterConfig::catch_up_rate", Works, Works, |v| cluster(|c| c.catch_up_rate(NonZeroU64::new(v).unwrap_or(NonZeroU64::MIN)))),
        row("ClusterConfig::max_auth_staleness, ClusterConfig::rules_max_age", Fails("max_auth_staleness"), Works, |v| {
            cluster(|c| c.max_auth_staleness(v))
        }),
        row("ClusterConfig::scrub_interval", Works, Works, |v: Duration| cluster(|c| c.scrub_interval(v))),
        row("ClusterConfig::rebuild_after", Works, Works, |v: Duration| cluster(|c| c.rebuild_after(v))),
        row("ClusterHandle::set_replication_factor", Fails("replication_factor"), Fails("replication_factor"), |v| {
            with_node(|site, _| Ok(site.broker.cluster()?.set_replication_factor(v)?))
        }),
        row("ClusterHandle::require_replicas", Works, Fails("replication_factor"), |v| {
            with_node(|site, _| Ok(site.broker.cluster()?.require_replicas(&site.broker.topic("kept").open_or_create()?, v)?))
        }),
        row("Broker::drain_queues", Works, Works, |v| with_node(|site, _| {
            site.broker.drain_queues(v);
            Ok(())
        })),
        row("ClusterHandle::leave", Fails("last member"), Fails("last member"), |v| with_node(|site, _| Ok(site.broker.cluster()?.leave(v)?))),
        row("NodeBuilder::plan_recovery", Works, Works, |v| {
            let site = Site::open(Mode::Node)?;
            send_and_read(&site.broker)?;
            site.broker.close(PATIENCE)?;
            Ok(Broker::builder().data_dir(site.dir.path()).cluster(node()).plan_recovery(v).map(drop)?)
        }),
        row("ClusterBackup::request_timeout", Fails("request_timeout"), Works, |v| backup(|b| b.request_timeout(v))),
        row("ClusterBackup::min_free_bytes", Works, Fails("min_free_bytes"), |v| backup(|b| b.min_free_bytes(v))),
    ]);
}
