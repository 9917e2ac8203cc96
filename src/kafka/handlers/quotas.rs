//! Handlers for DescribeClientQuotas and AlterClientQuotas.
//!
//! In Kafka, a quota entity is a user, a client ID, or both. Headwater also accepts a topic.

use crate::broker::auth::quota::{Quota, QuotaEntity};
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::error::Error;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::wire::protocol::api_error::{ApiError, denied, invalid, outcome};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, AlteredQuota, AlteredQuotaResult, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, DescribedQuota, EntityData, OpData,
};
use crate::wire::protocol::quotas::{
    CLIENT_ID, FETCH, PRODUCE, Parts, REQUESTS, TOPIC, USER, entity, entity_data, parts_of, values,
};

/// Kafka's entity type for connection rate limits. There are no such quotas here, but tools list them.
const IP: &str = "ip";

/// Handles DescribeClientQuotas.
pub(crate) async fn describe_client_quotas(
    session: &RequestContext,
    request: DescribeClientQuotasRequest<'_>,
    _version: i16,
) -> Option<DescribeClientQuotasResponse<'static>> {
    let described = describe(session, &request);
    let (entries, done) = described.map_or_else(|refused| (None, Err(refused)), |found| (Some(found), Ok(())));
    let (error_code, error_message) = outcome(done);
    Some(DescribeClientQuotasResponse { error_code, error_message, entries, ..Default::default() })
}

fn describe(
    session: &RequestContext,
    request: &DescribeClientQuotasRequest<'_>,
) -> Result<Vec<DescribedQuota<'static>>, ApiError> {
    check(session, Operation::DescribeConfigs, &Resource::CLUSTER).map_err(denied)?;
    let mut wanted: SortedMap<&str, Wanted<'_>> = SortedMap::new();
    for component in &request.components {
        let kind = &*component.entity_type;
        if kind.is_empty() {
            return Err(invalid("The entity type is empty."));
        }
        if ![USER, CLIENT_ID, TOPIC, IP].contains(&kind) {
            let message = format!("Unsupported entity type {kind}");
            return Err(ApiError::new(error_code::UNSUPPORTED_VERSION, message));
        }
        let meant = match (component.match_type, component.match_name.as_deref()) {
            (0, Some(name)) => Wanted::Named(name),
            (1, None) => Wanted::Each,
            (2, None) => Wanted::Any,
            _ => return Err(invalid(format!("Invalid match for entity type {kind}"))),
        };
        if wanted.insert(kind, meant).is_some() {
            return Err(invalid(format!("Entity type {kind} cannot appear more than once in the filter.")));
        }
    }
    if wanted.contains_key(IP) && wanted.len() > 1 {
        return Err(invalid("A filter on ip cannot have another entity type."));
    }
    let fits = |parts: &Parts<'_>| {
        let is_meant = |(kind, wanted): (&&str, &Wanted<'_>)| match (parts.get(*kind), wanted) {
            (Some(name), Wanted::Named(wanted)) => name.as_deref() == Some(*wanted),
            (Some(name), Wanted::Each) => name.is_none(),
            (Some(_), Wanted::Any) => true,
            (None, _) => false,
        };
        wanted.iter().all(is_meant) && (!request.strict || parts.len() == wanted.len())
    };
    let quotas = session.broker().quotas().list()?.into_iter().map(|(entity, quota)| (parts_of(&entity), quota));
    let described = |(parts, quota): (Parts<'static>, Quota)| DescribedQuota {
        entity: entity_data(parts),
        values: values(&quota),
        ..Default::default()
    };
    Ok(quotas.filter(|(parts, _)| fits(parts)).map(described).collect())
}

/// A filter on one component of a quota entity.
enum Wanted<'a> {
    Named(&'a str),
    /// Matches the default entity, such as the default user. Its quota applies to each user or client ID that has no
    /// quota of its own.
    Each,
    Any,
}

/// Handles AlterClientQuotas. Each entity succeeds or fails independently.
pub(crate) async fn alter_client_quotas(
    session: &RequestContext,
    request: AlterClientQuotasRequest<'_>,
    _version: i16,
) -> Option<AlterClientQuotasResponse<'static>> {
    let mut altered = SortedSet::new();
    let alter = |asked: AlteredQuota<'_>| {
        let (error_code, error_message) = outcome(alter(session, &asked, request.validate_only, &mut altered));
        let part = |part: EntityData<'_>| EntityData {
            entity_type: part.entity_type.into_owned().into(),
            entity_name: part.entity_name.map(|name| name.into_owned().into()),
            ..Default::default()
        };
        let entity = asked.entity.into_iter().map(part).collect();
        AlteredQuotaResult { error_code, error_message, entity, ..Default::default() }
    };
    let entries = session.blocking(|| request.entries.into_iter().map(alter).collect()).await;
    Some(AlterClientQuotasResponse { entries, ..Default::default() })
}

/// Changes the quota of one entity, and adds it to `altered`, the entities that the request has named so far.
fn alter(
    session: &RequestContext,
    asked: &AlteredQuota<'_>,
    is_trial: bool,
    altered: &mut SortedSet<QuotaEntity>,
) -> Result<(), ApiError> {
    check(session, Operation::AlterConfigs, &Resource::CLUSTER).map_err(denied)?;
    let entity = entity(&asked.entity)?;
    if !altered.insert(entity.clone()) {
        return Err(invalid("The request names the entity more than once."));
    }
    let mut keys = SortedSet::new();
    if let Some(repeated) = asked.ops.iter().find(|op| !keys.insert(&op.key)) {
        return Err(invalid(format!("Duplicate quota key {:.255}", repeated.key)));
    }
    // As in Kafka, removing a key that is not set succeeds, even if it is unknown.
    let ops = asked.ops.iter().filter(|op| !op.remove || [PRODUCE, FETCH, REQUESTS].contains(&&*op.key));
    let changes: Vec<Limit> = ops.map(Limit::new).collect::<Result<_, _>>()?;
    if is_trial {
        return Ok(());
    }
    let change = |quota: &mut Quota| changes.iter().for_each(|change| *change.field(quota) = change.limit);
    session.broker().quotas().alter([(entity, change)]).map_err(|error| match error {
        Error::InvalidConfig { .. } | Error::Unsupported { .. } => invalid(error.to_string()),
        error => error.into(),
    })
}

/// A change to one limit of a quota. `None` removes the limit.
struct Limit {
    key: &'static str,
    limit: Option<u64>,
}

impl Limit {
    fn new(asked: &OpData<'_>) -> Result<Self, ApiError> {
        let key = [PRODUCE, FETCH, REQUESTS].into_iter().find(|known| *known == asked.key);
        let key = key.ok_or_else(|| {
            invalid(format!(
                "Invalid configuration key {:.255}; the supported keys are {PRODUCE}, {FETCH} and {REQUESTS}",
                asked.key
            ))
        })?;
        if asked.remove {
            return Ok(Self { key, limit: None });
        }
        let value = f64::from_bits(asked.value.cast_unsigned());
        // The limit is Java's `Long.MAX_VALUE`, which tools use for "unlimited".
        if value.fract() != 0.0 || !(0.0..=i64::MAX as f64).contains(&value) {
            return Err(invalid(format!("Configuration {key} must be a whole number, not {value}")));
        }
        Ok(Self { key, limit: Some(value as u64) })
    }

    fn field<'a>(&self, quota: &'a mut Quota) -> &'a mut Option<u64> {
        match self.key {
            PRODUCE => &mut quota.produce_bytes,
            FETCH => &mut quota.fetch_bytes,
            _ => &mut quota.requests,
        }
    }
}
