//! What a broker can do: the first thing most clients ask.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// Which APIs there are, in which versions.
    struct ApiVersionsRequest: 18, 0..=4, flexible 3 {
        client_software_name: Cow<'a, str> [3..],
        client_software_version: Cow<'a, str> [3..],
    }

    /// All APIs and their versions. Its header never has tagged fields, whatever its own version.
    struct ApiVersionsResponse: 18, 0..=4, flexible 3 {
        error_code: i16,
        api_keys: Vec<ApiVersion<'a>>,
        throttle_time_ms: i32 [1..],
    } tagged {
        /// librdkafka 2.0 cannot read these: all of them stay as they are.
        0 => supported_features: Vec<SupportedFeatureKey<'a>> [3..],
        1 => finalized_features_epoch: i64 [3..] = -1,
        2 => finalized_features: Vec<FinalizedFeatureKey<'a>> [3..],
        3 => zk_migration_ready: bool [3..],
    }

    /// One API.
    struct ApiVersion {
        api_key: i16,
        min_version: i16,
        max_version: i16,
    }

    /// A feature that the broker knows.
    struct SupportedFeatureKey {
        name: Cow<'a, str>,
        min_version: i16,
        max_version: i16,
    }

    /// A feature that the whole cluster has switched on.
    struct FinalizedFeatureKey {
        name: Cow<'a, str>,
        max_version_level: i16,
        min_version_level: i16,
    }
}
