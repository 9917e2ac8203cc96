//! A relay on loopback that makes a broker look like another Kafka release, and helpers to write requests by hand.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;

const API_VERSIONS: i16 = 18;

/// The key and the highest version of the APIs of Kafka 2.1 that the client may use.
#[rustfmt::skip]
pub(crate) const KAFKA_2_1: &[(i16, i16)] = &[
    (0, 7), (1, 10), (2, 4), (3, 7), (8, 6), (9, 5), (10, 2), (11, 3), (12, 2), (13, 2), (14, 2), (15, 2), (16, 2), (18, 2),
    (19, 3), (20, 3), (22, 1), (29, 1), (30, 1), (31, 1), (32, 2), (33, 1), (37, 1), (42, 1),
];

/// Starts a relay to `broker` that offers only the APIs in `highest`, up to those versions, and closes the connection
/// on any other request. `canned` has the bytes after the correlation ID for the APIs that the relay answers itself.
pub(crate) fn relay(broker: SocketAddr, highest: &[(i16, i16)], canned: &[(i16, Vec<u8>)]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address");
    let ranges = highest.iter().map(|(key, highest)| [*key, 0, *highest].map(i16::to_be_bytes).concat());
    let mut canned = canned.to_vec();
    canned.push((API_VERSIONS, [vec![0, 0], array(&ranges.collect::<Vec<_>>())].concat()));
    let highest = highest.to_vec();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (highest, canned) = (highest.clone(), canned.clone());
            thread::spawn(move || serve(client, broker, &highest, &canned));
        }
    });
    address
}

fn serve(
    mut client: TcpStream,
    broker: SocketAddr,
    highest: &[(i16, i16)],
    canned: &[(i16, Vec<u8>)],
) -> io::Result<()> {
    let mut broker = TcpStream::connect(broker)?;
    loop {
        let request = read_frame(&mut client)?;
        let [key, version] = [0, 2].map(|at| i16::from_be_bytes([request[at], request[at + 1]]));
        if !highest.iter().any(|(offered, highest)| *offered == key && version <= *highest) {
            return Ok(());
        }
        let response = match canned.iter().find(|(answered, _)| *answered == key) {
            Some((_, body)) => [&request[4..8], body].concat(),
            None => broker.write_all(&bytes(&request)).and_then(|()| read_frame(&mut broker))?,
        };
        client.write_all(&bytes(&response))?;
    }
}

fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame).map(|()| frame)
}

/// Sends version 0 of a request, and returns the response after its correlation ID.
pub(super) fn request(broker: SocketAddr, key: i16, fields: &[Vec<u8>]) -> Vec<u8> {
    let mut stream = TcpStream::connect(broker).expect("connected");
    let frame = [&key.to_be_bytes()[..], &[0; 6], &string("test"), &fields.concat()].concat();
    stream.write_all(&bytes(&frame)).expect("sent");
    read_frame(&mut stream).expect("a response").split_off(4)
}

pub(super) fn string(text: &str) -> Vec<u8> {
    [&(text.len() as i16).to_be_bytes(), text.as_bytes()].concat()
}

pub(super) fn bytes(content: &[u8]) -> Vec<u8> {
    [&(content.len() as i32).to_be_bytes(), content].concat()
}

pub(super) fn array(items: &[Vec<u8>]) -> Vec<u8> {
    [(items.len() as i32).to_be_bytes().to_vec(), items.concat()].concat()
}
