//! The table of supported Kafka APIs, and their request handlers.
//!
//! Each line of the `apis!` table below maps an API key and a version range to a handler:
//! `key, versions => module::handler;`. The macro generates both the dispatcher, [`answer`], and the list that
//! ApiVersions advertises, so the two always agree.
//!
//! To add an API:
//!
//! 1. Define its request and response in [`messages`](crate::wire::protocol::messages), if they are not there yet.
//! 2. Write the handler in the module for its area: an `async fn` that takes `&RequestContext`, the request and the
//!    `i16` version, and returns `Some(response)`, or `None` if the client expects no response. The handler must
//!    authorize the request itself.
//! 3. Add a line to the table. If only the coordinator may handle the API, also list it in [`not_coordinator`].

pub(crate) mod cost;
pub(crate) mod produce;
pub(super) mod describe_producers;
mod commit_check;
pub(super) mod fetch;
pub(super) mod list_offsets;
pub(super) mod metadata;
pub(super) mod configs;
pub(super) mod config_resources;
pub(super) mod log_dirs;
pub(super) mod replicas;
pub(super) mod quorum;
pub(super) mod unregister_broker;
pub(super) mod topics;
pub(super) mod classic_group;
pub(super) mod offset_commit;
pub(super) mod share_group;
pub(super) mod share_fetch;
pub(super) mod share_offsets;
pub(super) mod queue_admin;
pub(super) mod group_admin;
pub(super) mod consumer_group;
pub(super) mod init_producer_id;
pub(super) mod transactions;
pub(super) mod txn_admin;
pub(crate) mod sasl;
pub(super) mod scram_credentials;
pub(crate) mod acls;
pub(crate) mod quotas;
pub(super) mod native;
pub(super) mod error_response;
pub(super) mod not_coordinator;

use std::future::Future;

use self::cost::cost_for;
use crate::kafka::context::RequestContext;
use crate::wire::native::VERSION as NATIVE_VERSION;
use crate::wire::protocol::messages::header::{RequestHeader, read_request, response_frame};
use crate::wire::protocol::messages::native::NATIVE;
use crate::wire::protocol::messages::queue_admin::QUEUE_ADMIN;
use crate::wire::protocol::wire::{Message, Pieces, Reader, WireError};

/// A supported API and the version range that ApiVersions advertises for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Api {
    key: i16,
    /// Lowest version of this API that ApiVersions advertises. It may be below the lowest implemented one; a request in
    /// an unimplemented version closes the connection.
    min_version: i16,
    max_version: i16,
}

/// Generates the API table and the dispatcher. Each line is `key, versions => handler;`.
///
/// A line that ends in `told from N;` makes ApiVersions advertise N as the lowest version, although that version is not
/// implemented. Some clients check for old versions without using them.
macro_rules! apis {
    ($($key:literal, $first:literal..=$last:literal => $family:ident::$handler:ident $(advertised from $advertised:literal)?;)*) => {
        const APIS: &[Api] = &[$(Api {
            key: $key,
            min_version: { let _first = $first; $(let _first = $advertised;)? _first },
            max_version: $last,
        }),*];

        /// Returns the memory that the handler of a request needs, in bytes. See [`cost`].
        ///
        /// # Errors
        /// The body is malformed or has too many elements. The caller must close the connection.
        pub(crate) fn memory_needed(header: &RequestHeader<'_>, body: &Reader<'_>) -> Result<usize, WireError> {
            let version = header.api_version;
            match (header.api_key, version) {
                $(($key, $first..=$last) => cost_for($family::$handler, body, version),)*
                (QUEUE_ADMIN, 0..=NATIVE_VERSION) => cost_for(queue_admin::queue_admin, body, version),
                (NATIVE, 0..=NATIVE_VERSION) => cost_for(native::native, body, version),
                _ => Ok(0),
            }
        }

        /// Dispatches a request to its handler and returns the response frame, or `None` if the client expects no
        /// response.
        ///
        /// # Errors
        /// The API or version is unsupported, or the body is malformed. The caller must close the connection.
        pub(crate) async fn answer<'a>(
            session: &'a RequestContext,
            header: &RequestHeader<'_>,
            body: &mut Reader<'a>,
        ) -> Result<Option<Pieces>, WireError> {
            match (header.api_key, header.api_version) {
                $(($key, $first..=$last) => {
                    call::<$key, _, _, _>(session, header, body, $family::$handler).await
                })*
                // Headwater's own APIs are not in the table, because other clients are not told of them.
                (QUEUE_ADMIN, 0..=NATIVE_VERSION) => call::<QUEUE_ADMIN, _, _, _>(session, header, body, queue_admin::queue_admin).await,
                (NATIVE, 0..=NATIVE_VERSION) => call::<NATIVE, _, _, _>(session, header, body, native::native).await,
                (API_VERSIONS, _) => Ok(Some(metadata::unknown_api_versions(header.correlation_id))),
                (api_key, version) => Err(WireError::Version { api_key, version }),
            }
        }
    };
}

// One line per API, grouped by area and ordered by key.
apis! {
    // ── produce ──
    0, 3..=13 => produce::produce advertised from 0;

    // ── fetch ──
    1, 4..=18 => fetch::fetch;

    // ── offsets ──
    2, 1..=11 => list_offsets::list_offsets;
    21, 0..=2 => list_offsets::delete_records;
    23, 2..=4 => list_offsets::offset_for_leader_epoch;

    // ── metadata ──
    3, 0..=13 => metadata::metadata;
    18, 0..=4 => metadata::api_versions;
    60, 0..=2 => metadata::describe_cluster;
    75, 0..=0 => metadata::describe_topic_partitions;

    // ── members ──
    64, 0..=0 => unregister_broker::unregister_broker;

    // ── topics ──
    19, 2..=7 => topics::create_topics;
    20, 1..=6 => topics::delete_topics;
    37, 0..=3 => topics::create_partitions;

    // ── configs ──
    32, 1..=4 => configs::describe_configs;
    33, 0..=2 => configs::alter_configs;
    44, 0..=1 => configs::incremental_alter_configs;

    // ── groups ──
    8, 2..=10 => offset_commit::offset_commit;
    9, 1..=10 => offset_commit::offset_fetch;
    10, 0..=6 => classic_group::find_coordinator;
    11, 0..=9 => classic_group::join_group;
    12, 0..=4 => classic_group::heartbeat;
    13, 0..=5 => classic_group::leave_group;
    14, 0..=5 => classic_group::sync_group;
    47, 0..=0 => offset_commit::offset_delete;
    68, 0..=1 => consumer_group::consumer_group_heartbeat;

    // ── group_admin ──
    15, 0..=6 => group_admin::describe_groups;
    16, 0..=5 => group_admin::list_groups;
    42, 0..=2 => group_admin::delete_groups;
    69, 0..=1 => consumer_group::consumer_group_describe;

    // ── producer_ids ──
    22, 0..=5 => init_producer_id::init_producer_id;

    // ── transactions ──
    24, 0..=5 => transactions::add_partitions_to_txn;
    25, 0..=4 => transactions::add_offsets_to_txn;
    26, 0..=5 => transactions::end_txn;
    28, 0..=5 => transactions::txn_offset_commit;

    // ── sasl ──
    17, 0..=1 => sasl::sasl_handshake;
    36, 0..=2 => sasl::sasl_authenticate;

    // ── users ──
    50, 0..=0 => scram_credentials::describe_user_scram_credentials;
    51, 0..=0 => scram_credentials::alter_user_scram_credentials;

    // ── acls ──
    29, 1..=3 => acls::describe_acls;
    30, 1..=3 => acls::create_acls;
    31, 1..=3 => acls::delete_acls;

    // ── quotas ──
    48, 0..=1 => quotas::describe_client_quotas;
    49, 0..=1 => quotas::alter_client_quotas;

    // ── config_resources ──
    74, 0..=1 => config_resources::list_config_resources;

    // ── log_dirs ──
    34, 1..=2 => log_dirs::alter_replica_log_dirs;
    35, 1..=5 => log_dirs::describe_log_dirs;

    // ── replicas ──
    43, 0..=2 => replicas::elect_leaders;
    45, 0..=1 => replicas::alter_partition_reassignments;
    46, 0..=0 => replicas::list_partition_reassignments;

    // ── quorum ──
    55, 0..=2 => quorum::describe_quorum;
    57, 0..=2 => quorum::update_features;

    // ── describe_producers ──
    61, 0..=0 => describe_producers::describe_producers;

    // ── txn_admin ──
    27, 1..=2 => txn_admin::write_txn_markers;
    65, 0..=0 => txn_admin::describe_transactions;
    66, 0..=2 => txn_admin::list_transactions;

    // ── share_group ──
    76, 1..=1 => share_group::share_group_heartbeat;
    77, 1..=1 => share_group::share_group_describe;

    // ── share_fetch ──
    78, 1..=2 => share_fetch::share_fetch;
    79, 1..=2 => share_fetch::share_acknowledge;

    // ── share_offsets ──
    90, 0..=1 => share_offsets::describe_share_group_offsets;
    91, 0..=0 => share_offsets::alter_share_group_offsets;
    92, 0..=0 => share_offsets::delete_share_group_offsets;
}

/// Returns the advertised API keys with their version ranges.
#[cfg(any(test, fuzzing))]
pub(crate) fn served() -> Vec<(i16, std::ops::RangeInclusive<i16>)> {
    APIS.iter().map(|api| (api.key, api.min_version..=api.max_version)).collect()
}

/// API key of Produce. A connection reads the next Produce request while earlier ones wait to become durable.
pub(crate) const PRODUCE: i16 = 0;
/// API key of Fetch. A fetch may wait long and has no side effects, so it can be cancelled when its client disconnects.
pub(crate) const FETCH: i16 = 1;
/// API key of ApiVersions. Every version gets a response, because the client does not yet know what the broker
/// supports.
const API_VERSIONS: i16 = 18;
/// API keys allowed before authentication: ApiVersions, SaslHandshake and SaslAuthenticate.
pub(crate) const UNAUTHENTICATED_APIS: [i16; 3] = [API_VERSIONS, 17, 36];

/// Decodes the request, runs the handler, and encodes the response.
async fn call<'a, const KEY: i16, Request, Response, Answer>(
    session: &'a RequestContext,
    header: &RequestHeader<'_>,
    body: &mut Reader<'a>,
    handler: impl FnOnce(&'a RequestContext, Request, i16) -> Answer,
) -> Result<Option<Pieces>, WireError>
where
    Request: Message<'a>,
    Response: Message<'static>,
    Answer: Future<Output = Option<Response>>,
{
    const { assert!(Request::KEY == KEY && Response::KEY == KEY, "the handler does not match its API key") };
    let version = header.api_version;
    let request = read_request(body, version)?;
    let response = handler(session, request, version).await;
    Ok(response.map(|response| framed(session, header, response)))
}

/// Sets the throttle time in a response and encodes the response as a frame.
pub(super) fn framed(
    session: &RequestContext,
    header: &RequestHeader<'_>,
    mut response: impl Message<'static>,
) -> Pieces {
    response.throttle(session.throttle_time_ms());
    response_frame(header.correlation_id, &response, header.api_version)
}
