//! A relay in front of every port of the cluster, which can hold back or reset the connections of any node or client.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

/// The length of the handshake that a node sends first. Its last eight bytes are the node ID.
const HANDSHAKE_LEN: usize = 32;
/// The length of a Kafka request up to its client ID. The last two bytes are the length of that ID.
const REQUEST_PREFIX_LEN: usize = 14;

/// One end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Party {
    Node(usize),
    /// A client process. Its number is its Kafka client ID, and is not reused after a kill.
    Client(u32),
    /// A node or client that has not given an ID yet.
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Port {
    Cluster,
    Kafka,
}

#[derive(Default)]
pub(super) struct Links {
    /// The real address of each port of the running nodes.
    pub(super) targets: BTreeMap<(usize, Port), SocketAddr>,
    /// The index of the node with each ID.
    pub(super) ids: BTreeMap<u64, usize>,
    /// The directions in which bytes are held back. They arrive later, as on a network that retransmits.
    pub(super) held: BTreeSet<(Party, Party)>,
    /// The parties whose hosts are off: nothing reaches or leaves them, not even a reset.
    pub(super) silent: BTreeSet<Party>,
    /// The parties whose processes are gone: their connections are closed at once.
    pub(super) refused: BTreeSet<Party>,
    resets: BTreeMap<Party, u64>,
}

impl Links {
    /// Closes the current connections of `party`, and drops the bytes that are held back.
    pub(super) fn reset(&mut self, party: Party) {
        *self.resets.entry(party).or_default() += 1;
    }

    fn passes(&self, from: Party, to: Party) -> bool {
        let is_gone = |party| self.silent.contains(&party) || self.refused.contains(&party);
        !self.held.contains(&(from, to)) && !is_gone(from) && !is_gone(to)
    }
}

/// The relays of one run. Dropping it closes all their sockets.
pub(super) struct Network {
    links: Arc<watch::Sender<Links>>,
    runtime: Runtime,
}

impl Network {
    pub(super) fn new() -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_io().build().expect("a runtime");
        Self { links: Arc::default(), runtime }
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut Links)) {
        self.links.send_modify(change);
    }

    /// Starts the relay for a port of `node`, and returns the address that others must use.
    pub(super) fn relay(&self, node: usize, port: Port) -> SocketAddr {
        let listener = self.runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a free port");
        let (address, links) = (listener.local_addr().expect("an address"), Arc::clone(&self.links));
        self.runtime.spawn(async move {
            loop {
                if let Ok((caller, _)) = listener.accept().await {
                    // After an error, both ends see their connection close.
                    tokio::spawn(forward(Arc::clone(&links), caller, node, port));
                }
            }
        });
        address
    }
}

/// Reads the first bytes of a connection, and returns them with their sender.
async fn identify(links: &watch::Sender<Links>, caller: &mut TcpStream, port: Port) -> io::Result<(Party, Vec<u8>)> {
    let mut first = vec![0; if port == Port::Cluster { HANDSHAKE_LEN } else { REQUEST_PREFIX_LEN }];
    caller.read_exact(&mut first).await?;
    if port == Port::Cluster {
        let id = u64::from_le_bytes(*first.last_chunk().expect("a whole handshake"));
        return Ok((links.borrow().ids.get(&id).map_or(Party::Unknown, |node| Party::Node(*node)), first));
    }
    let mut id = vec![0; u16::from_be_bytes(*first.last_chunk().expect("a whole prefix")).into()];
    caller.read_exact(&mut id).await?;
    let number = String::from_utf8_lossy(&id).parse().map_err(io::Error::other)?;
    Ok((Party::Client(number), [first, id].concat()))
}

async fn forward(links: Arc<watch::Sender<Links>>, mut caller: TcpStream, node: usize, port: Port) -> io::Result<()> {
    let (to, mut called) = (Party::Node(node), None);
    if port == Port::Kafka {
        // A client gives its ID from its second request on.
        until_open(&links, Party::Unknown, to).await;
        let called = called.insert(dial(&links, node, port).await?);
        copy_frame(&mut caller, called).await?;
        copy_frame(called, &mut caller).await?;
    }
    let (from, first) = identify(&links, &mut caller, port).await?;
    let resets = |links: &Links| [from, to].map(|party| links.resets.get(&party).copied());
    let (before, mut changes) = (resets(&links.borrow()), links.subscribe());
    let is_reset = |links: &Links| resets(links) != before || [from, to].iter().any(|it| links.refused.contains(it));
    let copy = async {
        until_open(&links, from, to).await;
        let mut called = if let Some(called) = called { called } else { dial(&links, node, port).await? };
        caller.set_nodelay(true).and(called.set_nodelay(true))?;
        called.write_all(&first).await?;
        let ((requests, to_caller), (responses, to_called)) = (caller.split(), called.split());
        tokio::select! {
            ended = pump(&links, requests, to_called, from, to) => ended,
            ended = pump(&links, responses, to_caller, to, from) => ended,
        }
    };
    tokio::select! {
        biased;
        () = async { drop(changes.wait_for(is_reset).await) } => Ok(()),
        ended = copy => ended,
    }
}

async fn dial(links: &watch::Sender<Links>, node: usize, port: Port) -> io::Result<TcpStream> {
    let target = links.borrow().targets.get(&(node, port)).copied();
    TcpStream::connect(target.ok_or(io::ErrorKind::ConnectionRefused)?).await
}

/// Copies one Kafka request or response.
async fn copy_frame(source: &mut TcpStream, sink: &mut TcpStream) -> io::Result<()> {
    let len = source.read_u32().await?;
    let mut frame = len.to_be_bytes().to_vec();
    source.take(len.into()).read_to_end(&mut frame).await?;
    sink.write_all(&frame).await
}

async fn until_open(links: &watch::Sender<Links>, from: Party, to: Party) {
    drop(links.subscribe().wait_for(|links| links.passes(from, to)).await);
}

/// Copies one direction of a connection. Its end is held back like its bytes.
async fn pump(
    links: &watch::Sender<Links>,
    mut source: ReadHalf<'_>,
    mut sink: WriteHalf<'_>,
    from: Party,
    to: Party,
) -> io::Result<()> {
    let mut bytes = vec![0; 16 << 10];
    loop {
        let len = source.read(&mut bytes).await.unwrap_or(0);
        until_open(links, from, to).await;
        if len == 0 {
            return Ok(());
        }
        // A receiver that has gone is noticed by the other direction.
        let _ = sink.write_all(&bytes[..len]).await;
    }
}
