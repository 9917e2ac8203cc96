//! The first words on a connection between nodes: who calls, and whether it is let in.
//!
//! ```text
//! greeting   magic "HWPR" │ version u16 │ length u16 │ `length` bytes
//!   of the caller                                      cluster u128 │ node u64
//!   in answer                                          verdict u8 │ detail u128
//! ```
//!
//! All numbers are little-endian. The first eight bytes are the same in every version, so that two that do not know each
//! other can still say so. A later version may add bytes at the end; what is not known here is passed over.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::cluster::rpc::transport::Stream;

const MAGIC: [u8; 4] = *b"HWPR";
/// Of greetings and frames together.
const VERSION: u16 = 3;
/// The longest greeting that is read: whoever sends it was not let in yet.
const LENGTH_MAX: u16 = 1016;

const ADMITTED: u8 = 0;
const OTHER_VERSION: u8 = 1;
const OTHER_CLUSTER: u8 = 2;
const REMOVED: u8 = 3;

/// Who calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Hello {
    /// 0 until the node knows its cluster.
    pub(crate) cluster: u128,
    /// 0 until the cluster has given the node an id. [`VISITOR`](Self::VISITOR) for who is none and never will be.
    pub(crate) node: u64,
}

impl Hello {
    pub(crate) const VISITOR: u64 = u64::MAX;
}

/// Why a node is not let in. Trying again does not help.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "it speaks version {version} of what nodes say to each other, this node version {VERSION}; update the older"
    )]
    OtherVersion {
        /// The version of the node that refuses.
        version: u16,
    },
    #[error(
        "it belongs to cluster {cluster:032x}, and a node stays with its cluster for ever: check the addresses, or join with an empty data directory"
    )]
    OtherCluster {
        /// The cluster of the node that refuses.
        cluster: u128,
    },
    #[error("this node was removed from the cluster, which never uses an id again: join with an empty data directory")]
    Removed,
}

impl Refusal {
    /// Verdict and detail.
    fn encode(self) -> (u8, u128) {
        match self {
            Self::OtherVersion { version } => (OTHER_VERSION, version.into()),
            Self::OtherCluster { cluster } => (OTHER_CLUSTER, cluster),
            Self::Removed => (REMOVED, 0),
        }
    }
}

/// Says who calls, and hears whether it is let in.
pub(super) async fn introduce(stream: &mut dyn Stream, hello: Hello) -> io::Result<Result<(), Refusal>> {
    // Where the other side has closed already, reading fails as well, and may say why: TLS tells it so.
    let _ = send(stream, &[&hello.cluster.to_le_bytes()[..], &hello.node.to_le_bytes()].concat()).await;
    let (version, answer) = receive(stream).await?;
    let Some(([verdict], detail)) = answer.split_first_chunk() else { return Err(garbled("it is too short")) };
    let Some(detail) = detail.first_chunk().map(|bytes| u128::from_le_bytes(*bytes)) else {
        return Err(garbled("it is too short"));
    };
    match *verdict {
        ADMITTED => Ok(Ok(())),
        OTHER_VERSION => Ok(Err(Refusal::OtherVersion { version })),
        OTHER_CLUSTER => Ok(Err(Refusal::OtherCluster { cluster: detail })),
        REMOVED => Ok(Err(Refusal::Removed)),
        _ => Err(garbled("it refuses for a reason that this version does not know")),
    }
}

/// Hears who calls, and says whether it is let in.
///
/// # Errors
/// Also when it is not.
pub(super) async fn receive_caller(
    stream: &mut dyn Stream,
    admits: impl FnOnce(&Hello) -> Result<(), Refusal>,
) -> io::Result<Hello> {
    let (version, greeting) = receive(stream).await?;
    let hello =
        if version == VERSION { Ok(decode_hello(&greeting)?) } else { Err(Refusal::OtherVersion { version: VERSION }) };
    let admitted = hello.and_then(|hello| admits(&hello).map(|()| hello));
    let (verdict, detail) = admitted.map_or_else(Refusal::encode, |_| (ADMITTED, 0));
    send(stream, &[&[verdict][..], &detail.to_le_bytes()].concat()).await?;
    admitted.map_err(|refusal| io::Error::new(io::ErrorKind::PermissionDenied, refusal))
}

fn decode_hello(bytes: &[u8]) -> io::Result<Hello> {
    let (cluster, rest) = bytes.split_first_chunk().ok_or_else(|| garbled("it is too short"))?;
    let node = rest.first_chunk().ok_or_else(|| garbled("it is too short"))?;
    Ok(Hello { cluster: u128::from_le_bytes(*cluster), node: u64::from_le_bytes(*node) })
}

async fn send(stream: &mut dyn Stream, bytes: &[u8]) -> io::Result<()> {
    let length = u16::try_from(bytes.len()).expect("greetings are short");
    stream.write_all(&[&MAGIC[..], &VERSION.to_le_bytes(), &length.to_le_bytes(), bytes].concat()).await?;
    stream.flush().await
}

/// The other side's version and what it says.
async fn receive(stream: &mut dyn Stream) -> io::Result<(u16, Vec<u8>)> {
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await?;
    if magic != MAGIC {
        return Err(garbled("it is not a node's; perhaps one side speaks TLS and the other does not"));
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
    io::Error::new(io::ErrorKind::InvalidData, format!("the other side's greeting is of no use: {reason}"))
}
