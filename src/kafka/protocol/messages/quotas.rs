//! How much clients may have.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// Which quotas fit a filter.
    struct DescribeClientQuotasRequest: 48, 0..=1, flexible 1 {
        components: Vec<ComponentData<'a>>,
        strict: bool,
    }

    /// What one part of an entity must be.
    struct ComponentData {
        entity_type: Cow<'a, str>,
        match_type: i8,
        match_name: Option<Cow<'a, str>>,
    }

    /// The quotas.
    struct DescribeClientQuotasResponse: 48, 0..=1, flexible 1 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        entries: Option<Vec<DescribedQuota<'a>>>,
    }

    /// Those of one entity.
    struct DescribedQuota {
        entity: Vec<EntityData<'a>>,
        values: Vec<ValueData<'a>>,
    }

    /// A part of an entity; without a name it is each that has no quota of its own.
    struct EntityData {
        entity_type: Cow<'a, str>,
        entity_name: Option<Cow<'a, str>>,
    }

    /// One limit. The value is the bits of a 64-bit float.
    struct ValueData {
        key: Cow<'a, str>,
        value: i64,
    }

    /// New quotas.
    struct AlterClientQuotasRequest: 49, 0..=1, flexible 1 {
        entries: Vec<AlteredQuota<'a>>,
        validate_only: bool,
    }

    /// Those of one entity.
    struct AlteredQuota {
        entity: Vec<EntityData<'a>>,
        ops: Vec<OpData<'a>>,
    }

    /// One limit, or its end. The value is the bits of a 64-bit float.
    struct OpData {
        key: Cow<'a, str>,
        value: i64,
        remove: bool,
    }

    /// What became of them.
    struct AlterClientQuotasResponse: 49, 0..=1, flexible 1 {
        throttle_time_ms: i32,
        entries: Vec<AlteredQuotaResult<'a>>,
    }

    /// One entity.
    struct AlteredQuotaResult {
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        entity: Vec<EntityData<'a>>,
    }
}
