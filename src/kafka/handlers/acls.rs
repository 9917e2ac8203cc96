//! Handlers for DescribeAcls, CreateAcls and DeleteAcls.

use crate::broker::auth::acl::{Acl, Permission};
use crate::broker::auth::resource::{Operation, PatternType, Resource, ResourceKind, ResourcePattern};
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::wire::protocol::acls::{described, host_of, known, read, refused};
use crate::wire::protocol::api_error::{ApiError, denied, outcome};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::acls::{
    AclCreationResult, AclDescription, CreateAclsRequest, CreateAclsResponse, DeleteAclsFilter, DeleteAclsFilterResult,
    DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest, DescribeAclsResource,
    DescribeAclsResponse,
};

/// Kafka's wire code that matches any value in a field of an ACL filter.
const ANY: i8 = 1;
/// Kafka's filter pattern type `MATCH`: selects every pattern that applies to a resource with the given name.
const MATCH: i8 = 2;

/// Handles DescribeAcls, grouping the matching ACLs by resource pattern.
pub(crate) async fn describe_acls(
    session: &RequestContext,
    request: DescribeAclsRequest<'_>,
    _version: i16,
) -> Option<DescribeAclsResponse<'static>> {
    let filter = Filter::new(Fields {
        resource_type: request.resource_type_filter,
        name: request.resource_name_filter.as_deref(),
        pattern_type: request.pattern_type_filter,
        principal: request.principal_filter.as_deref(),
        host: request.host_filter.as_deref(),
        operation: request.operation,
        permission_type: request.permission_type,
    });
    let listed = check_allowed(session, Operation::Describe).and_then(|()| {
        let filter = filter?;
        let acls = session.broker().acls().list()?;
        Ok(acls.into_iter().filter(|acl| filter.fits(acl)).collect::<Vec<_>>())
    });
    let (acls, done) = listed.map_or_else(|refused| (Vec::new(), Err(refused)), |acls| (acls, Ok(())));
    let (error_code, error_message) = outcome(done);
    let resource = |of_one: &[Acl]| {
        let ResourcePattern { kind, name, matches } = of_one[0].resource.clone();
        DescribeAclsResource {
            resource_type: kind.code().cast_signed(),
            resource_name: name.into(),
            pattern_type: matches.code().cast_signed(),
            acls: of_one.iter().map(described).collect(),
            ..Default::default()
        }
    };
    let resources = acls.chunk_by(|one, next| one.resource == next.resource).map(resource).collect();
    Some(DescribeAclsResponse { error_code, error_message, resources, ..Default::default() })
}

/// Handles CreateAcls. The valid ACLs are added together, and each invalid one gets its own error.
pub(crate) async fn create_acls(
    session: &RequestContext,
    request: CreateAclsRequest<'_>,
    _version: i16,
) -> Option<CreateAclsResponse<'static>> {
    let allowed = check_allowed(session, Operation::Alter);
    let wanted: Vec<Result<Acl, ApiError>> =
        request.creations.iter().map(|creation| allowed.clone().and_then(|()| read(creation))).collect();
    let valid: Vec<Acl> = wanted.iter().flatten().cloned().collect();
    let added = session.blocking(|| session.broker().acls().add(valid)).await.map_err(refused);
    let result = |wanted: Result<Acl, ApiError>| {
        let (error_code, error_message) = outcome(wanted.and_then(|_| added.clone()));
        AclCreationResult { error_code, error_message, ..Default::default() }
    };
    Some(CreateAclsResponse { results: wanted.into_iter().map(result).collect(), ..Default::default() })
}

/// Handles DeleteAcls, returning the deleted ACLs for each filter.
pub(crate) async fn delete_acls(
    session: &RequestContext,
    request: DeleteAclsRequest<'_>,
    _version: i16,
) -> Option<DeleteAclsResponse<'static>> {
    let delete = |asked: &DeleteAclsFilter<'_>| {
        check_allowed(session, Operation::Alter)?;
        let filter = Filter::new(Fields {
            resource_type: asked.resource_type_filter,
            name: asked.resource_name_filter.as_deref(),
            pattern_type: asked.pattern_type_filter,
            principal: asked.principal_filter.as_deref(),
            host: asked.host_filter.as_deref(),
            operation: asked.operation,
            permission_type: asked.permission_type,
        })?;
        session.broker().acls().remove(|acl| filter.fits(acl)).map_err(refused)
    };
    let result = |deleted: Result<Vec<Acl>, ApiError>| {
        let (acls, done) = deleted.map_or_else(|refused| (Vec::new(), Err(refused)), |acls| (acls, Ok(())));
        let (error_code, error_message) = outcome(done);
        let matching_acls = acls.iter().map(gone).collect();
        DeleteAclsFilterResult { error_code, error_message, matching_acls, ..Default::default() }
    };
    let filter_results = session.blocking(|| request.filters.iter().map(delete).map(result).collect()).await;
    Some(DeleteAclsResponse { filter_results, ..Default::default() })
}

fn gone(acl: &Acl) -> DeleteAclsMatchingAcl<'static> {
    let AclDescription { principal, host, operation, permission_type, .. } = described(acl);
    DeleteAclsMatchingAcl {
        resource_type: acl.resource.kind.code().cast_signed(),
        resource_name: acl.resource.name.clone().into(),
        pattern_type: acl.resource.matches.code().cast_signed(),
        principal,
        host,
        operation,
        permission_type,
        ..Default::default()
    }
}

/// Checks that the client may perform `operation` on the cluster, as listing or changing ACLs requires. While
/// authorization is not enabled, only super users may.
fn check_allowed(session: &RequestContext, operation: Operation) -> Result<(), ApiError> {
    check(session, operation, &Resource::CLUSTER).map_err(denied)?;
    let guard = &session.registry().context().guard;
    if !session.caller().principal().is_some_and(|principal| guard.is_on() || guard.is_super(principal)) {
        let message = "No Authorizer is configured: the broker was not opened to deny by default, and has no ACLs yet. \
            Only a super user (`serve --super-user`) can add the first one.";
        return Err(ApiError::new(error_code::SECURITY_DISABLED, message));
    }
    if operation == Operation::Alter && session.caller().check_administrator().is_err() {
        let message = "Only a super user (`serve --super-user`) can change ACLs, or a principal that an ACL allows Alter on \
            the cluster.";
        return Err(ApiError::new(error_code::CLUSTER_AUTHORIZATION_FAILED, message));
    }
    Ok(())
}

/// The raw wire fields of an ACL filter.
struct Fields<'a> {
    resource_type: i8,
    name: Option<&'a str>,
    pattern_type: i8,
    principal: Option<&'a str>,
    host: Option<&'a str>,
    operation: i8,
    permission_type: i8,
}

/// A parsed ACL filter. A `None` field matches any value.
struct Filter<'a> {
    /// Whether the filter names a resource type or an operation that only Kafka has, so that no ACL matches.
    is_for_kafka_only: bool,
    kind: Option<ResourceKind>,
    name: Option<&'a str>,
    patterns: Patterns,
    principal: Option<&'a str>,
    host: Option<&'a str>,
    operation: Option<Operation>,
    permission: Option<Permission>,
}

/// The way in which an ACL filter's name selects resource patterns.
enum Patterns {
    Named,
    /// Selects the patterns that apply to a resource with the filter's name.
    Fitting,
    NamedSo(PatternType),
}

impl<'a> Filter<'a> {
    fn new(fields: Fields<'a>) -> Result<Self, ApiError> {
        fn unless_any<T>(code: i8, what: &str, find: impl Fn(u8) -> Option<T>) -> Result<Option<T>, ApiError> {
            if code == ANY { Ok(None) } else { known(code, what, find).map(Some) }
        }
        let patterns = match fields.pattern_type {
            ANY => Patterns::Named,
            MATCH => Patterns::Fitting,
            code => Patterns::NamedSo(known(code, "patternType", PatternType::from_code)?),
        };
        // The resource types DelegationToken and User, and the operations CreateTokens, DescribeTokens and TwoPhaseCommit.
        let resource_type = if matches!(fields.resource_type, 6 | 7) { ANY } else { fields.resource_type };
        let operation = if matches!(fields.operation, 13..=15) { ANY } else { fields.operation };
        Ok(Self {
            is_for_kafka_only: (resource_type, operation) != (fields.resource_type, fields.operation),
            kind: unless_any(resource_type, "resourceType", ResourceKind::from_code)?,
            name: fields.name,
            patterns,
            principal: fields.principal,
            host: fields.host,
            operation: unless_any(operation, "operation", Operation::from_code)?,
            permission: unless_any(fields.permission_type, "permissionType", Permission::from_code)?,
        })
    }

    fn fits(&self, acl: &Acl) -> bool {
        let ResourcePattern { kind, name, matches } = &acl.resource;
        let is_named = self.name.is_none_or(|wanted| wanted == name);
        let is_meant = match self.patterns {
            Patterns::Named => is_named,
            Patterns::NamedSo(wanted) => is_named && wanted == *matches,
            Patterns::Fitting => self.name.is_none_or(|name| acl.resource.matches(&Resource::new(*kind, name))),
        };
        is_meant
            && !self.is_for_kafka_only
            && self.kind.is_none_or(|wanted| wanted == *kind)
            && self.principal.is_none_or(|wanted| wanted == acl.principal.as_str())
            && self.host.is_none_or(|wanted| wanted == host_of(acl))
            && self.operation.is_none_or(|wanted| wanted == acl.operation)
            && self.permission.is_none_or(|wanted| wanted == acl.permission)
    }
}
