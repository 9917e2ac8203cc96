//! Tests of RPCs between simulated hosts: responses, broken connections and the errors that callers get.
//!
//! They guard against late heartbeats, a request that runs twice because it was reported as not sent, a node that hangs
//! on a dead connection, and an untrusted peer that is accepted as a node.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::client::RpcClient;
use super::connection::Lane;
use super::connection::{CallError, Failure};
use super::handshake::{HandshakeError, Hello};
use super::security::PeerSecurity;
use super::server::{Caller, Limits, Service, serve};
use super::transport::{BoxFuture, Net, Sockets};
use super::turmoil::TurmoilNet;
use crate::platform::sync::plain::Mutex;

const CLUSTER: u128 = 7;
const SERVER: &str = "server:7400";
const LONG: Duration = Duration::from_secs(3600);

/// A test service that chooses its behaviour by the first byte of the request.
#[derive(Default)]
struct TestService {
    /// Notified when a request that never completes has started. `has_stopped` is notified when it is cancelled.
    has_begun: Notify,
    has_stopped: Notify,
}

struct Stops(Arc<TestService>);

impl Drop for Stops {
    fn drop(&mut self) {
        self.0.has_stopped.notify_one();
    }
}

impl Service for TestService {
    fn call(self: Arc<Self>, from: Caller, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        Box::pin(async move {
            match request.split_first().expect("a letter") {
                (b'e', rest) => rest.to_vec(),
                (b's', rest) => {
                    sleep(Duration::from_millis(rest[0].into())).await;
                    rest.to_vec()
                }
                (b'n', _) => from.hello.node.to_le_bytes().to_vec(),
                (b'w', _) => {
                    let _stops = Stops(Arc::clone(&self));
                    self.has_begun.notify_one();
                    pending().await
                }
                (letter, _) => panic!("planted: there is no {letter}"),
            }
        })
    }

    fn admits(&self, hello: &Hello) -> Result<(), HandshakeError> {
        if hello.cluster == CLUSTER { Ok(()) } else { Err(HandshakeError::OtherCluster { cluster: CLUSTER }) }
    }
}

fn peers(security: PeerSecurity) -> RpcClient {
    RpcClient::new(Arc::new(TurmoilNet), Hello { cluster: CLUSTER, node: 3 }, security)
}

/// Runs `client` beside a host that serves.
fn simulate(clerk: &Arc<TestService>, security: PeerSecurity, client: impl Future<Output = ()> + 'static) {
    let (mut builder, latency) = (turmoil::Builder::new(), Duration::from_millis(5));
    builder.min_message_latency(latency).max_message_latency(latency);
    let mut sim = builder.rng_seed(1).simulation_duration(LONG).build();
    let clerk = Arc::clone(clerk);
    sim.host("server", move || {
        let (clerk, security) = (Arc::clone(&clerk), security.clone());
        async move {
            let acceptor = TurmoilNet.listen(SERVER).await?;
            serve(acceptor, clerk, security, Limits::default()).await;
            Ok(())
        }
    });
    sim.client("client", async move {
        client.await;
        Ok(())
    });
    sim.run().unwrap();
}

#[test]
fn concurrent_calls_share_one_connection() {
    simulate(&Arc::default(), PeerSecurity::Insecure, async {
        let peers = peers(PeerSecurity::Insecure);
        let mut calls = JoinSet::new();
        for number in 0..500_u32 {
            let peers = peers.clone();
            calls.spawn(async move {
                let body = number.wrapping_mul(0x9E37_79B9).to_be_bytes();
                let answer = peers.call(SERVER, Lane::Control, [b"s", &body[..]].concat(), LONG).await.unwrap();
                assert_eq!(answer, body);
            });
        }
        while let Some(call) = calls.join_next().await {
            call.unwrap();
        }
        assert_eq!(turmoil::established_tcp_stream_count_on("client"), 1);
        let long = vec![b'e'; 8 << 20];
        assert!(peers.call(SERVER, Lane::Bulk, long.clone(), LONG).await.unwrap() == long[1..]);
        assert_eq!(turmoil::established_tcp_stream_count_on("client"), 2);
        let error = peers.call(SERVER, Lane::Bulk, vec![b'e'; (8 << 20) + 1], LONG).await.unwrap_err();
        assert!(matches!(error, CallError { was_sent: false, source: Failure::TooLong { .. }, .. }), "{error}");
    });
}

#[test]
fn interrupted_call_reports_whether_it_was_sent() {
    let clerk = Arc::<TestService>::default();
    simulate(&clerk.clone(), PeerSecurity::Insecure, async move {
        let peers = peers(PeerSecurity::Insecure);
        let calling = peers.clone();
        let call = tokio::spawn(async move { calling.call(SERVER, Lane::Control, b"w".into(), LONG).await });
        clerk.has_begun.notified().await;
        turmoil::partition("client", "server");
        let error = call.await.unwrap().unwrap_err();
        assert!(matches!(error, CallError { was_sent: true, source: Failure::Broken(_), .. }), "{error}");
        clerk.has_stopped.notified().await;

        let error = peers.call(SERVER, Lane::Control, b"e".into(), LONG).await.unwrap_err();
        assert!(matches!(error, CallError { was_sent: false, source: Failure::Broken(_), .. }), "{error}");
        turmoil::repair("client", "server");
        assert_eq!(peers.call(SERVER, Lane::Control, b"ea".into(), LONG).await.unwrap(), b"a");
    });
}

#[test]
fn timed_out_or_dropped_call_cancels_handler() {
    let clerk = Arc::<TestService>::default();
    simulate(&clerk.clone(), PeerSecurity::Insecure, async move {
        let peers = peers(PeerSecurity::Insecure);
        let error = peers.call(SERVER, Lane::Bulk, b"w".into(), Duration::from_secs(5)).await.unwrap_err();
        assert!(matches!(error, CallError { was_sent: true, source: Failure::Timeout(_), .. }), "{error}");
        clerk.has_stopped.notified().await;

        clerk.has_begun.notified().await;
        let calling = peers.clone();
        let call = tokio::spawn(async move { calling.call(SERVER, Lane::Bulk, b"w".into(), LONG).await });
        clerk.has_begun.notified().await;
        call.abort();
        clerk.has_stopped.notified().await;
        assert_eq!(turmoil::established_tcp_stream_count_on("client"), 1);
    });
}

#[test]
fn handler_panic_fails_only_its_own_call() {
    simulate(&Arc::default(), PeerSecurity::Insecure, async {
        let peers = peers(PeerSecurity::Insecure);
        let calling = peers.clone();
        let other = tokio::spawn(async move { calling.call(SERVER, Lane::Control, vec![b's', 255], LONG).await });
        let error = peers.call(SERVER, Lane::Control, b"?".into(), LONG).await.unwrap_err();
        assert!(matches!(error, CallError { was_sent: true, source: Failure::Panicked, .. }), "{error}");
        assert_eq!(other.await.unwrap().unwrap(), [255]);
    });
}

#[test]
fn handshake_rejects_node_of_another_cluster() {
    simulate(&Arc::default(), PeerSecurity::Insecure, async {
        let peers = RpcClient::new(Arc::new(TurmoilNet), Hello { cluster: 8, node: 0 }, PeerSecurity::Insecure);
        let error = peers.call(SERVER, Lane::Control, b"n".into(), LONG).await.unwrap_err();
        let rejection = HandshakeError::OtherCluster { cluster: CLUSTER };
        assert!(
            matches!(error, CallError { was_sent: false, source: Failure::Refused(r), .. } if r == rejection),
            "{error}"
        );
        peers.set_hello(Hello { cluster: CLUSTER, node: 5 });
        assert_eq!(peers.call(SERVER, Lane::Control, b"n".into(), LONG).await.unwrap(), 5_u64.to_le_bytes());
        // A new identity is checked even if the old one was accepted.
        peers.set_hello(Hello { cluster: 8, node: 5 });
        let error = peers.call(SERVER, Lane::Control, b"n".into(), LONG).await.unwrap_err();
        assert!(matches!(error.source, Failure::Refused(r) if r == rejection), "{error}");
    });
}

#[test]
fn real_sockets_carry_one_megabyte() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let acceptor = Sockets.listen("127.0.0.1:0").await.unwrap();
        let address = acceptor.address().to_string();
        let serving =
            tokio::spawn(serve(acceptor, Arc::<TestService>::default(), PeerSecurity::Insecure, Limits::default()));
        let peers = RpcClient::new(Arc::new(Sockets), Hello { cluster: CLUSTER, node: 1 }, PeerSecurity::Insecure);
        let request: Vec<u8> = (0..1 << 20).map(|n: u32| if n == 0 { b'e' } else { n as u8 }).collect();
        assert!(peers.call(&address, Lane::Bulk, request.clone(), LONG).await.unwrap() == request[1..]);
        serving.abort();
    });
}

/// A log of calls: the time, the caller and callee, and whether the call succeeded.
type CallLog = Vec<(Duration, String, bool)>;

/// Runs three nodes that call each other for 30 seconds of random link failures, then checks that all can reach each
/// other.
fn run_with_link_failures(seed: u64) -> CallLog {
    const NODES: [&str; 3] = ["a", "b", "c"];
    let story = Arc::new(Mutex::new(CallLog::new()));
    let mut builder = turmoil::Builder::new();
    let builder = builder.rng_seed(seed).simulation_duration(LONG).tick_duration(Duration::from_millis(5));
    let mut sim = builder.fail_rate(0.01).repair_rate(0.05).build();
    for node in NODES {
        let story = Arc::clone(&story);
        sim.client(node, async move {
            let acceptor = TurmoilNet.listen("0.0.0.0:7400").await?;
            tokio::spawn(serve(acceptor, Arc::<TestService>::default(), PeerSecurity::Insecure, Limits::default()));
            let (peers, start) = (peers(PeerSecurity::Insecure), Instant::now());
            let others = NODES.into_iter().filter(|other| *other != node);
            for number in 0_u32.. {
                let is_fair = start.elapsed() > Duration::from_secs(40);
                for other in others.clone() {
                    let body = [node.as_bytes(), &number.to_le_bytes()].concat();
                    let request = [b"e", &body[..]].concat();
                    let address = format!("{other}:7400");
                    let answer = peers.call(&address, Lane::Control, request, Duration::from_millis(500)).await;
                    assert!(answer.as_ref().is_ok_and(|answer| *answer == body) || answer.is_err());
                    assert!(answer.is_ok() || !is_fair, "{node} does not reach {other}: {answer:?}");
                    story.lock().push((start.elapsed(), format!("{node}{other}"), answer.is_ok()));
                }
                if is_fair {
                    break;
                }
                sleep(Duration::from_millis(50)).await;
            }
            // Keep serving until the other nodes have finished.
            sleep(Duration::from_secs(5)).await;
            Ok(())
        });
    }
    while !sim.step().unwrap() {
        if sim.elapsed() == Duration::from_secs(30) {
            sim.set_fail_rate(0.0);
            for (one, other) in [("a", "b"), ("a", "c"), ("b", "c")] {
                sim.repair(one, other);
            }
        }
    }
    drop(sim);
    std::mem::take(&mut *story.lock())
}

#[test]
fn broken_links_reconnect_and_runs_are_deterministic() {
    for seed in 0..2 {
        println!("seed {seed}");
        let story = run_with_link_failures(seed);
        let answered = story.iter().filter(|(.., is_answered)| *is_answered).count();
        assert!(
            answered > 100 && answered + 10 < story.len(),
            "{answered} of {} calls succeeded; expected both successes and failures",
            story.len()
        );
        assert_eq!(story, run_with_link_failures(seed));
    }
}

#[cfg(feature = "tls")]
mod tls {
    use super::*;
    use crate::cluster::rpc::handshake::client_handshake;
    use crate::net::security::test_ca::Authority;
    use crate::net::security::tls::Tls;
    use rcgen::{CertificateParams, date_time_ymd};
    use tokio_rustls::TlsConnector;
    use tokio_rustls::rustls::pki_types::ServerName;

    #[test]
    fn tls_requires_valid_certificate_from_trusted_ca() {
        let (ours, other) = (Authority::new("ours"), Authority::new("another"));
        let mut expired = CertificateParams::new(["client".to_string()]).unwrap();
        expired.not_after = date_time_ymd(2020, 1, 1);
        let shown = [ours.sign("client"), other.sign("client"), ours.sign_params(expired), ours.sign("client")];
        let believed = [&ours, &ours, &ours, &other];
        let [good, strange, expired, distrustful] = std::array::from_fn(|index| {
            let signed = &shown[index];
            Tls::pem_bytes(&signed.certificate, &signed.key, &believed[index].certificate).unwrap()
        });
        let untrusted = ours.anonymous_client();
        simulate(&Arc::default(), PeerSecurity::Tls(ours.tls("server")), async move {
            let call = async |security| peers(security).call(SERVER, Lane::Control, b"ea".into(), LONG).await;
            assert_eq!(call(PeerSecurity::Tls(good)).await.unwrap(), b"a");
            for (tls, reason) in
                [(strange, "UnknownCA"), (expired, "CertificateExpired"), (distrustful, "UnknownIssuer")]
            {
                let error = call(PeerSecurity::Tls(tls)).await.unwrap_err();
                assert!(!error.was_sent && error.to_string().contains(reason), "{error} is not {reason}");
            }
            let error = call(PeerSecurity::Insecure).await.unwrap_err();
            assert!(!error.was_sent, "{error}");

            let stream = TurmoilNet.connect(SERVER).await.unwrap();
            let name = ServerName::try_from("server").unwrap();
            let mut stream = TlsConnector::from(untrusted).connect(name, stream).await.unwrap();
            client_handshake(&mut stream, Hello { cluster: CLUSTER, node: 1 }, "").await.unwrap_err();
        });
    }
}
