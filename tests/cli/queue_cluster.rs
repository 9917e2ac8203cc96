//! `headwater queues` on a node that forwards the command to the node of the queue.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use headwater::{Broker, ClusterConfig, Record};

use crate::ports::addresses;
use crate::support::{directory, run};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Relays connections to the node at `to`. It passes on a request that contains `marker`, but loses the reply.
fn lose_replies(listener: TcpListener, to: String, marker: &'static [u8]) {
    let relay = move |mut caller: TcpStream, to: &str| -> std::io::Result<()> {
        let (mut called, mut bytes) = (TcpStream::connect(to)?, vec![0; 64 << 10]);
        let (mut replies, mut back) = (called.try_clone()?, caller.try_clone()?);
        std::thread::spawn(move || (std::io::copy(&mut replies, &mut back), back.shutdown(Shutdown::Both)));
        while let len @ 1.. = caller.read(&mut bytes)? {
            if bytes[..len].windows(marker.len()).any(|window| window == marker) {
                caller.shutdown(Shutdown::Both)?;
            }
            called.write_all(&bytes[..len])?;
        }
        called.shutdown(Shutdown::Write)
    };
    std::thread::spawn(move || {
        for (caller, to) in listener.incoming().map_while(Result::ok).zip(std::iter::repeat(to)) {
            std::thread::spawn(move || relay(caller, &to));
        }
    });
}

#[test]
fn change_whose_reply_is_lost_is_not_run_again() {
    let (bound, dir, relay) = (addresses(2), directory(), TcpListener::bind("127.0.0.1:0").unwrap());
    let seeds = [bound[0].clone(), relay.local_addr().unwrap().to_string()];
    // The queue's name, and `Redrive(1)` in postcard.
    lose_replies(relay, bound[1].clone(), b"\x07mailers\x03\x01");
    let nodes = [0, 1].map(|at| {
        let cluster = ClusterConfig::new(format!("n{at}"), &seeds[at]).listen(&bound[at]).seeds(&seeds);
        let cluster = cluster.bootstrap_expect(2).shards(1).insecure();
        Broker::builder().data_dir(dir.path().join(at.to_string())).cluster(cluster).open().unwrap()
    });
    let mut jobs = nodes[1].topic("jobs").create().unwrap().producer().unwrap();
    jobs.send_batch(&["a", "b"].map(Record::new)).unwrap();
    let queue = nodes[1].queue("mailers").topic("jobs").dead_letter("dead").build().unwrap();
    (0..2).for_each(|_| queue.take(TIMEOUT).unwrap().unwrap().reject().unwrap());
    let port = nodes[0].listen("127.0.0.1:0").unwrap();
    let (address, deadline) = (port.addr().to_string(), Instant::now() + TIMEOUT);
    while !run(&["queues", "list", "--json", "--broker", &address]).1.contains(r#""dead":2"#) {
        assert!(Instant::now() < deadline, "the other node does not show the dead letters");
    }
    let (code, _, errors) = run(&["queues", "redrive", "mailers", "-n", "1", "--broker", &address]);
    assert!(code != 0 && errors.contains("its outcome is unknown"), "{errors}");
}
