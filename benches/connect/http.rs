//! The HTTP sink with its default of requests in flight, beside the same sink with one. The server takes 100 ms for each.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use headwater::connect::http::HttpSink;
use headwater::{Broker, Record, Start};

use crate::rounds::compare;

const PARTITIONS: u32 = 64;
const RECORDS_EACH: u32 = 100;

pub(crate) fn run() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|socket| _ = std::thread::spawn(|| serve(socket)))
    });
    let (ours, single) = (|| post(HttpSink::new(&url)), || post(HttpSink::new(&url).max_in_flight(1)));
    compare("Posting 64 partitions / one request in flight", 8, (PARTITIONS * RECORDS_EACH).into(), ours, single);
}

fn post(sink: HttpSink) -> Duration {
    let broker = Broker::in_memory().expect("a broker");
    let mut producer =
        broker.topic("logs").partitions(PARTITIONS).create().expect("a topic").producer().expect("a producer");
    for number in 0..PARTITIONS * RECORDS_EACH {
        producer.produce(Record::new(r#"{"level":"info"}"#).partition(number % PARTITIONS)).expect("sent");
    }
    let start = Instant::now();
    let pipeline = broker.sink("post", Start::Earliest, sink).topics(["logs"]).start().expect("started");
    pipeline.wait_until_caught_up(Duration::from_secs(600)).expect("caught up");
    start.elapsed()
}

fn serve(socket: TcpStream) -> Option<()> {
    let mut socket = BufReader::new(socket);
    loop {
        let head = (&mut socket).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let length = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).last()?;
        socket.read_exact(&mut vec![0; length]).ok()?;
        std::thread::sleep(Duration::from_millis(100));
        socket.get_mut().write_all(b"HTTP/1.1 204 No Content\r\n\r\n").ok()?;
    }
}
