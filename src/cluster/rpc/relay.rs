//! The encoding of calls that a third node passes on, because the caller cannot reach their target.
//!
//! ```text
//! request   0x7f │ lane u8 │ target's node ID u64 │ the request for the target
//! response  0x7f │ the target's response
//! ```
//!
//! No other request starts with that byte. Any other response means that the target was not reached.
//! A relay only calls members, and only directly, so a call never goes round in circles.

use crate::cluster::rpc::connection::Lane;
use crate::cluster::rpc::frame::FRAME_BYTES_MAX;

const TAG: u8 = 0x7f;

/// The way to a node that cannot be reached directly.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Detour {
    /// The address of the node that passes the calls on.
    pub(crate) via: String,
    /// The ID of the target.
    pub(crate) node: u64,
}

pub(super) fn encode_request(node: u64, lane: Lane, request: &[u8]) -> Vec<u8> {
    [&[TAG, lane as u8][..], &node.to_le_bytes(), request].concat()
}

/// Returns the target, the lane and the inner request, or `None` if `request` is meant for this node.
pub(crate) fn decode_request(request: &[u8]) -> Option<(u64, Lane, &[u8])> {
    let [TAG, lane, rest @ ..] = request else { return None };
    let (node, inner) = rest.split_first_chunk()?;
    Some((u64::from_le_bytes(*node), *[Lane::Control, Lane::Bulk, Lane::LongPoll].get(usize::from(*lane))?, inner))
}

/// Encodes the target's response, if there was one.
pub(crate) fn encode_response(response: Option<Vec<u8>>) -> Vec<u8> {
    response
        .filter(|bytes| bytes.len() < FRAME_BYTES_MAX)
        .map(|bytes| [&[TAG][..], &bytes].concat())
        .unwrap_or_default()
}

pub(super) fn decode_response(response: &[u8]) -> Option<Vec<u8>> {
    response.strip_prefix(&[TAG]).map(<[u8]>::to_vec)
}
