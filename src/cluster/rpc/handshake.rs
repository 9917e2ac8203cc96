//! The RPC handshake: the client identifies itself, and the server accepts or rejects the connection.
//!
//! ```text
//! handshake  magic "HWPR" │ version u16 │ length u16 │ `length` bytes
//!   client hello                                       cluster u128 │ node u64 │ the address that it has dialled
//!   server reply                                       verdict u8 │ detail u128 │ the address that it advertises
//! ```
//!
//! All numbers are little-endian. The first eight bytes have the same layout in every version, so that incompatible
//! peers can report the mismatch. An address only makes the client dial again; it does not authenticate the peer.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::cluster::rpc::transport::Stream;

const MAGIC: [u8; 4] = *b"HWPR";
/// The protocol version, which covers both the handshake and the frames.
const VERSION: u16 = 3;
/// The maximum size of a handshake message. It is small because the sender has not been accepted yet.
const LENGTH_MAX: u16 = 1016;

const ADMITTED: u8 = 0;
const OTHER_VERSION: u8 = 1;
const OTHER_CLUSTER: u8 = 2;
const REMOVED: u8 = 3;

/// The identity that a client sends in the handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Hello {
    /// The caller's cluster ID, or 0 if it has none yet.
    pub(crate) cluster: u128,
    /// The caller's node ID, or 0 if it has none yet.
    pub(crate) node: u64,
}

impl Hello {
    /// What `Broker::connect` of release 0.1.5 sends to a cluster port.
    pub(crate) const APPLICATION: u64 = u64::MAX;
}

/// The reason why a server rejected a handshake. Retrying does not help.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error(
        "the peer uses cluster protocol version {version}, but this node uses version {VERSION}; update the older one"
    )]
    OtherVersion {
        /// The protocol version of the rejecting node.
        version: u16,
    },
    #[error(
        "the peer belongs to cluster {cluster:032x}, and a node cannot change clusters; check the addresses, or join with an empty data directory"
    )]
    OtherCluster {
        /// The cluster ID of the rejecting node.
        cluster: u128,
    },
    #[error("this node was removed from the cluster and its ID cannot be reused; join with an empty data directory")]
    Removed,
    #[error("a cluster port serves no applications; connect to a listener")]
    Application,
}

impl HandshakeError {
    /// Encodes this rejection for the server's handshake reply: a reason code, and the server's protocol version or
    /// cluster ID (0 if neither applies).
    fn encode(self) -> (u8, u128) {
        match self {
            Self::OtherVersion { version } => (OTHER_VERSION, version.into()),
            Self::OtherCluster { cluster } => (OTHER_CLUSTER, cluster),
            Self::Removed => (REMOVED, 0),
            Self::Application => (OTHER_VERSION, 0),
        }
    }
}

/// Performs the client side of the RPC handshake. The outer error is an I/O or decoding failure; the inner error means
/// that the server rejected the connection. Returns the address that the server advertises, which is empty if it sends none.
pub(super) async fn client_handshake(
    stream: &mut dyn Stream,
    hello: Hello,
    dialled: &str,
) -> io::Result<Result<String, HandshakeError>> {
    // Ignore a write error. If the server has closed the connection, the read fails too and may carry a TLS alert.
    let _ = send(
        stream,
        VERSION,
        &[&hello.cluster.to_le_bytes()[..], &hello.node.to_le_bytes(), encode_address(dialled)].concat(),
    )
    .await;
    let (version, answer) = receive(stream).await?;
    let Some(([verdict], detail)) = answer.split_first_chunk() else { return Err(garbled("it is too short")) };
    let Some((detail, address)) = detail.split_first_chunk() else { return Err(garbled("it is too short")) };
    let detail = u128::from_le_bytes(*detail);
    match *verdict {
        ADMITTED => Ok(Ok(String::from_utf8_lossy(address).into())),
        OTHER_VERSION => Ok(Err(HandshakeError::OtherVersion { version })),
        OTHER_CLUSTER => Ok(Err(HandshakeError::OtherCluster { cluster: detail })),
        REMOVED => Ok(Err(HandshakeError::Removed)),
        _ => Err(garbled("it rejects the connection with an unknown code")),
    }
}

/// Performs the server side of the handshake for the node at `address`, and returns the client's identity. `admits` also
/// gets the address that the client has dialled.
///
/// # Errors
/// An I/O error, a malformed handshake, or `PermissionDenied` if the client is rejected.
pub(super) async fn server_handshake(
    stream: &mut dyn Stream,
    address: &str,
    admits: impl FnOnce(&Hello, &[u8]) -> Result<(), HandshakeError>,
) -> io::Result<Hello> {
    let (version, greeting) = receive(stream).await?;
    let hello = if version == VERSION {
        Ok(decode_hello(&greeting)?)
    } else {
        Err(HandshakeError::OtherVersion { version: VERSION })
    };
    let admitted = hello.and_then(|(hello, dialled)| admits(&hello, dialled).map(|()| hello));
    let (verdict, detail) = admitted.map_or_else(HandshakeError::encode, |_| (ADMITTED, 0));
    // Such a client can only be told to update. The new release then names the listener.
    let version = VERSION + u16::from(admitted == Err(HandshakeError::Application));
    send(stream, version, &[&[verdict][..], &detail.to_le_bytes(), encode_address(address)].concat()).await?;
    admitted.map_err(|rejection| io::Error::new(io::ErrorKind::PermissionDenied, rejection))
}

/// Returns the bytes of `address`, or none if it is longer than any host name with a port.
fn encode_address(address: &str) -> &[u8] {
    const ADDRESS_BYTES_MAX: usize = 512;
    if address.len() <= ADDRESS_BYTES_MAX { address.as_bytes() } else { &[] }
}

fn decode_hello(bytes: &[u8]) -> io::Result<(Hello, &[u8])> {
    let (cluster, rest) = bytes.split_first_chunk().ok_or_else(|| garbled("it is too short"))?;
    let (node, dialled) = rest.split_first_chunk().ok_or_else(|| garbled("it is too short"))?;
    Ok((Hello { cluster: u128::from_le_bytes(*cluster), node: u64::from_le_bytes(*node) }, dialled))
}

async fn send(stream: &mut dyn Stream, version: u16, bytes: &[u8]) -> io::Result<()> {
    let length = u16::try_from(bytes.len()).expect("a handshake message fits a u16 length");
    stream.write_all(&[&MAGIC[..], &version.to_le_bytes(), &length.to_le_bytes(), bytes].concat()).await?;
    stream.flush().await
}

/// Reads a handshake message and returns the peer's protocol version and the payload.
async fn receive(stream: &mut dyn Stream) -> io::Result<(u16, Vec<u8>)> {
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await?;
    if magic != MAGIC {
        return Err(garbled("wrong magic number; check the port, and that both sides use TLS or neither does"));
    }
    let (version, length) = (stream.read_u16_le().await?, stream.read_u16_le().await?);
    if length > LENGTH_MAX {
        return Err(garbled("it is too long"));
    }
    let mut bytes = vec![0; length.into()];
    stream.read_exact(&mut bytes).await?;
    Ok((version, bytes))
}

fn garbled(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the peer sent an invalid handshake: {reason}"))
}
