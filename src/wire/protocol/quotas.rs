//! Converts quotas to and from their wire form, for the handlers and the client.

use std::borrow::Cow;

use crate::broker::auth::principal::Principal;
use crate::broker::auth::quota::{Quota, QuotaEntity};
use crate::common::sorted::SortedMap;
use crate::common::types::TopicName;
use crate::wire::protocol::api_error::{ApiError, invalid};
use crate::wire::protocol::messages::quotas::{EntityData, ValueData};

pub(crate) const USER: &str = "user";
pub(crate) const CLIENT_ID: &str = "client-id";
pub(crate) const TOPIC: &str = "topic";
pub(crate) const PRODUCE: &str = "producer_byte_rate";
pub(crate) const FETCH: &str = "consumer_byte_rate";
pub(crate) const REQUESTS: &str = "request_rate";

/// The components of a quota entity, by entity type. A `None` name means the default entity of that type.
pub(crate) type Parts<'a> = SortedMap<Cow<'a, str>, Option<Cow<'a, str>>>;

pub(crate) fn parts_of(entity: &QuotaEntity) -> Parts<'static> {
    let user = |who: &Option<Principal>| (USER.into(), who.as_ref().map(|who| who.name().to_owned().into()));
    let client = |name: &Option<String>| (CLIENT_ID.into(), name.clone().map(Into::into));
    match entity {
        QuotaEntity::Principal(who) => Parts::from([user(who)]),
        QuotaEntity::Client(name) => Parts::from([client(name)]),
        QuotaEntity::PrincipalClient(who, name) => Parts::from([user(who), client(name)]),
        QuotaEntity::Topic(name) => Parts::from([(TOPIC.into(), name.as_ref().map(|name| name.to_string().into()))]),
    }
}

pub(crate) fn entity_data(parts: Parts<'static>) -> Vec<EntityData<'static>> {
    let part = |(entity_type, entity_name)| EntityData { entity_type, entity_name, ..Default::default() };
    parts.into_iter().map(part).collect()
}

/// Converts a quota entity to its wire form.
pub(crate) fn data_of(entity: &QuotaEntity) -> Vec<EntityData<'static>> {
    entity_data(parts_of(entity))
}

/// Converts a quota entity from its wire form.
///
/// # Errors
/// Fails if a name is invalid, or the combination of entity types is unsupported.
pub(crate) fn entity(parts: &[EntityData<'_>]) -> Result<QuotaEntity, ApiError> {
    let name = |part: &EntityData<'_>| match part.entity_name.as_deref() {
        Some("") => Err(invalid(format!("Empty {} not supported", part.entity_type))),
        name => Ok(name.map(str::to_owned)),
    };
    let user = |part| Ok::<_, ApiError>(name(part)?.map(|name| Principal::user(&name)));
    let is = |part: &EntityData<'_>, kind: &str| part.entity_type == kind;
    match parts {
        [one] if is(one, USER) => Ok(QuotaEntity::Principal(user(one)?)),
        [one] if is(one, CLIENT_ID) => Ok(QuotaEntity::Client(name(one)?)),
        [one] if is(one, TOPIC) => {
            let topic = name(one)?.map(|name| TopicName::new_for_users(&name)).transpose();
            Ok(QuotaEntity::Topic(topic.map_err(|error| invalid(error.to_string()))?))
        }
        [one, other] if is(one, USER) && is(other, CLIENT_ID) => {
            Ok(QuotaEntity::PrincipalClient(user(one)?, name(other)?))
        }
        [one, other] if is(one, CLIENT_ID) && is(other, USER) => {
            Ok(QuotaEntity::PrincipalClient(user(other)?, name(one)?))
        }
        _ => Err(invalid("A quota entity must be a user, a client-id, both of them, or a topic.")),
    }
}

/// Returns a quota's limits with their Kafka config keys.
pub(crate) fn limits(quota: &Quota) -> [(&'static str, Option<u64>); 3] {
    [(PRODUCE, quota.produce_bytes), (FETCH, quota.fetch_bytes), (REQUESTS, quota.requests)]
}

/// Builds a quota from the values in a response, ignoring unknown keys.
pub(crate) fn quota(values: &[ValueData<'_>]) -> Quota {
    let limit = |key: &str| {
        let value = values.iter().find(|value| value.key == key)?;
        // Other brokers may report fractional values. The cast truncates and saturates.
        Some(f64::from_bits(value.value.cast_unsigned()) as u64)
    };
    Quota { produce_bytes: limit(PRODUCE), fetch_bytes: limit(FETCH), requests: limit(REQUESTS) }
}

#[cfg_attr(not(feature = "listener"), allow(dead_code))]
pub(crate) fn values(quota: &Quota) -> Vec<ValueData<'static>> {
    let value = |(key, limit): (&'static str, Option<u64>)| {
        // Kafka sends quotas as floats, which are exact up to 2^53.
        let value = (limit? as f64).to_bits().cast_signed();
        Some(ValueData { key: key.into(), value, ..Default::default() })
    };
    limits(quota).into_iter().filter_map(value).collect()
}
