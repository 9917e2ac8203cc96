//! Kafka messages for API version negotiation.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// An ApiVersions request, which lists the supported APIs and versions.
    struct ApiVersionsRequest: 18, 0..=4, flexible 3 {
        client_software_name: Cow<'a, str> [3..],
        client_software_version: Cow<'a, str> [3..],
    }

    /// The response to an [`ApiVersionsRequest`]. Its header never has tagged fields, in any version.
    struct ApiVersionsResponse: 18, 0..=4, flexible 3 {
        error_code: i16,
        api_keys: Vec<ApiVersion<'a>>,
        throttle_time_ms: i32 [1..],
    } tagged {
        /// librdkafka 2.0 skips one byte too few of each tagged field. It parses a response with none of them, and one
        /// with the first three, as Kafka sends it, but not every other combination.
        0 => supported_features: Vec<SupportedFeatureKey<'a>> [3..],
        1 => finalized_features_epoch: i64 [3..] = -1,
        2 => finalized_features: Vec<FinalizedFeatureKey<'a>> [3..],
        3 => zk_migration_ready: bool [3..],
    }

    /// An API key with its supported version range in [`ApiVersionsResponse`].
    struct ApiVersion {
        api_key: i16,
        min_version: i16,
        max_version: i16,
    }

    /// A feature that the broker supports in [`ApiVersionsResponse`].
    struct SupportedFeatureKey {
        name: Cow<'a, str>,
        min_version: i16,
        max_version: i16,
    }

    /// A feature that is enabled cluster-wide in [`ApiVersionsResponse`].
    struct FinalizedFeatureKey {
        name: Cow<'a, str>,
        max_version_level: i16,
        min_version_level: i16,
    }
}

/// The key of an entry that is no API. Headwater lists it to its own clients, with the largest size of a request in place of the
/// two versions. A broker closes the connection at a larger request, so the client could not tell that from an outage.
const REQUEST_LIMIT: i16 = 0x4859;

impl ApiVersion<'_> {
    /// Returns the entry that tells the limit `bytes`.
    #[cfg(feature = "listener")]
    pub(crate) fn of_request_limit(bytes: usize) -> Self {
        Self { api_key: REQUEST_LIMIT, min_version: (bytes >> 16) as i16, max_version: bytes as i16, ..Self::default() }
    }

    /// Returns the limit, if this is its entry.
    pub(crate) fn request_limit(&self) -> Option<usize> {
        let [high, low] = [self.min_version, self.max_version].map(|half| usize::from(half.cast_unsigned()));
        (self.api_key == REQUEST_LIMIT).then_some(high << 16 | low)
    }
}
