//! Converts ACLs to and from their wire form, for the handlers and the client.

use std::borrow::Cow;

use crate::broker::auth::acl::{Acl, Permission};
use crate::broker::auth::resource::{Operation, PatternType, ResourceKind, ResourcePattern};
use crate::common::error::Error;
use crate::wire::protocol::api_error::{ApiError, invalid};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::acls::{AclCreation, AclDescription};

/// Kafka's host value for an ACL that applies to all hosts.
pub(crate) const EVERYWHERE: &str = "*";

/// Converts an ACL from its wire form.
///
/// # Errors
/// Names the field that is invalid or unsupported.
pub(crate) fn read(creation: &AclCreation<'_>) -> Result<Acl, ApiError> {
    let resource = ResourcePattern {
        kind: known(creation.resource_type, "resourceType", ResourceKind::from_code)?,
        name: creation.resource_name.to_string(),
        matches: known(creation.resource_pattern_type, "patternType", PatternType::from_code)?,
    };
    let host = match &*creation.host {
        EVERYWHERE => None,
        host => Some(host.parse().map_err(|_| invalid(format!("Invalid host {host}: expected an IP address or *")))?),
    };
    let acl = Acl {
        resource,
        principal: creation.principal.parse().map_err(|error: Error| invalid(error.to_string()))?,
        host: None,
        operation: known(creation.operation, "operation", Operation::from_code)?,
        permission: known(creation.permission_type, "permissionType", Permission::from_code)?,
    };
    let acl = match host {
        Some(host) => acl.from_host(host),
        None => acl,
    };
    acl.check().map_err(refused)?;
    Ok(acl)
}

/// Converts an ACL to its wire form.
pub(crate) fn creation(acl: &Acl) -> AclCreation<'static> {
    let AclDescription { principal, host, operation, permission_type, .. } = described(acl);
    AclCreation {
        resource_type: acl.resource.kind.code().cast_signed(),
        resource_name: acl.resource.name.clone().into(),
        resource_pattern_type: acl.resource.matches.code().cast_signed(),
        principal,
        host,
        operation,
        permission_type,
        ..Default::default()
    }
}

pub(crate) fn described(acl: &Acl) -> AclDescription<'static> {
    AclDescription {
        principal: acl.principal.to_string().into(),
        host: host_of(acl),
        operation: acl.operation.code().cast_signed(),
        permission_type: acl.permission.code().cast_signed(),
        ..Default::default()
    }
}

pub(crate) fn host_of(acl: &Acl) -> Cow<'static, str> {
    acl.host.map_or(EVERYWHERE.into(), |host| host.to_string().into())
}

pub(crate) fn refused(error: Error) -> ApiError {
    match &error {
        Error::InvalidConfig { .. } => invalid(error.to_string()),
        Error::Unsupported { .. } => ApiError::new(error_code::SECURITY_DISABLED, error.to_string()),
        _ => error.into(),
    }
}

pub(crate) fn known<T>(code: i8, what: &str, find: impl Fn(u8) -> Option<T>) -> Result<T, ApiError> {
    u8::try_from(code).ok().and_then(find).ok_or_else(|| invalid(format!("Invalid {what} {code}")))
}
