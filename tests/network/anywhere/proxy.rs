//! A proxy between a client and a listener.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use anyhow::Result;
use headwater::Broker;

use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, wait_until};

/// A proxy in front of a listener, through which a test breaks connections and watches requests.
pub(crate) struct Proxy {
    pub(super) address: SocketAddr,
    state: Arc<Mutex<ProxyState>>,
}

#[derive(Default)]
pub(super) struct ProxyState {
    pub(super) clients: Vec<TcpStream>,
    pub(super) is_down: bool,
    /// Whether requests vanish, and the broker does not learn of closed connections, as after the loss of a host.
    pub(super) is_frozen: bool,
    /// The connections to the broker that stay open for that.
    pub(super) frozen: Vec<TcpStream>,
    /// Whether the broker appears to lack Headwater's own API.
    pub(super) hides_native_api: bool,
    /// The next response that contains these bytes is lost with its connection.
    pub(super) loses: Option<&'static [u8]>,
    /// All responses that contain these bytes are lost with their connections, and so many have been.
    withholds: Option<&'static [u8]>,
    withheld: usize,
    /// Whether new connections are closed at once.
    refuses: bool,
    /// Whether the broker appears to lack DescribeConfigs.
    pub(super) hides_settings: bool,
    /// Each response has the first bytes replaced with the second, which are as long.
    pub(super) replaces: Vec<(Vec<u8>, Vec<u8>)>,
    pub(super) answers: Option<Answers>,
    /// The start of each request and of each response.
    requests: Vec<Vec<u8>>,
    responses: Vec<Vec<u8>>,
    received: usize,
}

/// A function that gets each request with its API key, and may return the response after the correlation ID.
type Answers = fn(i16, &[u8]) -> Option<Vec<u8>>;

const KEPT_BYTES: usize = 4096;

fn read_frame(mut stream: &TcpStream) -> std::io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame).map(|()| frame)
}

fn write_frame(mut stream: &TcpStream, frame: &[u8]) -> std::io::Result<()> {
    stream.write_all(&[&(frame.len() as u32).to_be_bytes()[..], frame].concat())
}

impl Proxy {
    pub(crate) fn start(target: SocketAddr) -> Result<Self> {
        let (listener, state) =
            (TcpListener::bind(addresses(1).remove(0))?, Arc::new(Mutex::new(ProxyState::default())));
        let proxy = Self { address: listener.local_addr()?, state: Arc::clone(&state) };
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let mut locked = state.lock().expect("not poisoned");
                if locked.is_frozen && !locked.is_down {
                    locked.clients.push(client);
                    continue;
                }
                if locked.is_down {
                    return;
                }
                if locked.refuses {
                    continue;
                }
                let Ok(server) = TcpStream::connect(target) else { continue };
                [&client, &server].iter().for_each(|stream| drop(stream.set_nodelay(true)));
                let copy = |stream: &TcpStream| stream.try_clone().expect("a descriptor");
                locked.clients.push(copy(&client));
                let (from, to, for_requests, state) =
                    (copy(&client), copy(&server), Arc::clone(&state), Arc::clone(&state));
                thread::spawn(move || Self::request(&for_requests, &from, to));
                thread::spawn(move || {
                    let _ = Self::respond(&state, &server, &client);
                    if !state.lock().expect("not poisoned").is_frozen {
                        let _ = client.shutdown(Shutdown::Both);
                    }
                });
            }
        });
        Ok(proxy)
    }

    fn request(state: &Mutex<ProxyState>, client: &TcpStream, server: TcpStream) {
        loop {
            let frame = read_frame(client);
            let mut state = state.lock().expect("not poisoned");
            if state.is_frozen {
                return state.frozen.push(server);
            }
            let Ok(frame) = frame else { return drop(server.shutdown(Shutdown::Both)) };
            state.requests.push(frame[..frame.len().min(KEPT_BYTES)].to_vec());
            let answer = state.answers.and_then(|answers| answers(i16::from_be_bytes([frame[0], frame[1]]), &frame));
            drop(state);
            let written = match answer {
                Some(answer) => write_frame(client, &[&frame[4..8], &answer].concat()),
                None => write_frame(&server, &frame),
            };
            if written.is_err() {
                return drop(server.shutdown(Shutdown::Both));
            }
        }
    }

    fn respond(state: &Mutex<ProxyState>, server: &TcpStream, client: &TcpStream) -> std::io::Result<()> {
        /// The entry of API 0x4858, with versions 0 to 0, in the first response of a connection.
        const NATIVE_API: &[u8] = b"HX\0\0\0\x01";
        let mut is_first = true;
        loop {
            let mut frame = read_frame(server)?;
            let find = |frame: &[u8], part: &[u8]| frame.windows(part.len()).position(|window| window == part);
            let mut state = state.lock().expect("not poisoned");
            if state.loses.take_if(|part| find(&frame, part).is_some()).is_some() {
                return Ok(());
            }
            if state.withholds.is_some_and(|part| find(&frame, part).is_some()) {
                state.withheld += 1;
                return Ok(());
            }
            if let Some(at) = find(&frame, NATIVE_API).filter(|_| state.hides_native_api && is_first) {
                frame[at] = b'Z';
            }
            // The entry of API 32.
            let describe_configs = || (10..frame.len()).step_by(6).find(|at| frame[*at..].starts_with(&[0, 32]));
            if let Some(at) = (state.hides_settings && is_first).then(describe_configs).flatten() {
                frame[at] = b'Z';
            }
            for (old, new) in &state.replaces {
                if let Some(at) = find(&frame, old) {
                    frame[at..][..new.len()].copy_from_slice(new);
                }
            }
            state.received += frame.len();
            state.responses.push(frame[..frame.len().min(KEPT_BYTES)].to_vec());
            drop(state);
            is_first = false;
            write_frame(client, &frame)?;
        }
    }

    pub(crate) fn connect(&self) -> headwater::Result<Broker> {
        Broker::connect([self.address.to_string()]).insecure().request_timeout(TEST_TIMEOUT).open()
    }

    /// Returns the requests of one API so far.
    pub(super) fn requests(&self, key: i16) -> Vec<Vec<u8>> {
        let state = self.state.lock().expect("not poisoned");
        state.requests.iter().filter(|request| request.starts_with(&key.to_be_bytes())).cloned().collect()
    }

    /// Returns the size of all responses so far.
    pub(super) fn received(&self) -> usize {
        self.state.lock().expect("not poisoned").received
    }

    pub(super) fn has_received(&self, part: &[u8]) -> bool {
        let state = self.state.lock().expect("not poisoned");
        state.responses.iter().any(|response| response.windows(part.len()).any(|window| window == part))
    }

    pub(super) fn set(&self, change: impl FnOnce(&mut ProxyState)) {
        change(&mut self.state.lock().expect("not poisoned"));
    }

    /// Forwards nothing during `work`.
    pub(super) fn while_paused<T>(&self, work: impl FnOnce() -> T) -> T {
        let _state = self.state.lock().expect("not poisoned");
        work()
    }

    /// Loses the responses that contain `part` during `work`, which starts once one is lost. `start` makes the request.
    pub(crate) fn while_withholding<S, T>(
        &self,
        part: &'static [u8],
        start: impl FnOnce() -> S,
        work: impl FnOnce() -> T,
    ) -> (S, T) {
        self.set(|state| state.withholds = Some(part));
        let started = start();
        wait_until("a lost response", || self.state.lock().expect("not poisoned").withheld > 0);
        let result = work();
        self.set(|state| state.withholds = None);
        (started, result)
    }

    /// Closes all connections, and accepts none during `work`.
    pub(crate) fn while_broken<T>(&self, work: impl FnOnce() -> T) -> T {
        self.set(|state| {
            state.refuses = true;
            state.clients.iter().for_each(|client| drop(client.shutdown(Shutdown::Both)));
        });
        let result = work();
        self.set(|state| state.refuses = false);
        result
    }

    /// Closes all connections, and accepts no more.
    pub(crate) fn cut(&self) {
        self.set(|state| {
            state.is_down = true;
            state.clients.iter().for_each(|client| drop(client.shutdown(Shutdown::Both)));
        });
    }
}
