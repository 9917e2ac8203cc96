//! Client calls that read and change ACLs, users and quotas with Kafka's admin APIs.

use super::Client;
use super::error::ClientError;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::quota::{Quota, QuotaEntity};
use crate::common::sorted::CompactSort;
use crate::net::security::random::random;
use crate::net::security::scram::{ITERATIONS_MIN, ScramHash};
use crate::net::security::users::{SALT_LEN, User};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::acls::{
    AclCreation, AclDescription, CreateAclsRequest, CreateAclsResponse, DeleteAclsFilter, DeleteAclsRequest,
    DeleteAclsResponse, DescribeAclsRequest, DescribeAclsResponse,
};
use crate::wire::protocol::messages::quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, AlteredQuota, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, OpData,
};
use crate::wire::protocol::messages::scram::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, DescribeUserScramCredentialsRequest,
    DescribeUserScramCredentialsResponse, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use crate::wire::protocol::{acls, quotas};

/// The code that matches any value in an ACL filter.
const ANY: i8 = 1;

impl Client {
    /// Returns all ACLs, grouped by resource. The list is empty if the broker has authorization disabled.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn acls(&mut self) -> Result<Vec<Acl>, ClientError> {
        let request = DescribeAclsRequest {
            resource_type_filter: ANY,
            resource_name_filter: None,
            pattern_type_filter: ANY,
            principal_filter: None,
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
            ..Default::default()
        };
        let answer = self.request(None, &request, 3)?;
        let response: DescribeAclsResponse<'_> = answer.read()?;
        if response.error_code == error_code::SECURITY_DISABLED {
            return Ok(Vec::new()); // Authorization is disabled.
        }
        ClientError::check(response.error_code, response.error_message.as_deref(), || "listing ACLs".into())?;
        let mut listed = Vec::new();
        for resource in response.resources {
            for AclDescription { principal, host, operation, permission_type, .. } in resource.acls {
                let acl = acls::read(&AclCreation {
                    resource_type: resource.resource_type,
                    resource_name: resource.resource_name.clone(),
                    resource_pattern_type: resource.pattern_type,
                    principal,
                    host,
                    operation,
                    permission_type,
                    ..Default::default()
                });
                listed.push(acl.map_err(|refused| answer.unexpected(format!("invalid ACL: {}", refused.message)))?);
            }
        }
        Ok(listed)
    }

    /// Adds ACLs. Adding an existing ACL has no effect.
    ///
    /// # Errors
    /// [`ClientError`]; some ACLs may have been added.
    pub fn add_acls(&mut self, new: &[Acl]) -> Result<(), ClientError> {
        let creations = new.iter().map(acls::creation).collect();
        let answer = self.request(None, &CreateAclsRequest { creations, ..Default::default() }, 3)?;
        let response: CreateAclsResponse<'_> = answer.read()?;
        new.iter().zip(&response.results).try_for_each(|(acl, result)| {
            ClientError::check(result.error_code, result.error_message.as_deref(), || format!("the ACL \"{acl}\""))
        })
    }

    /// Removes the ACLs that exactly match those in `old`.
    ///
    /// # Errors
    /// [`ClientError`]; some ACLs may have been removed.
    pub fn remove_acls(&mut self, old: &[Acl]) -> Result<(), ClientError> {
        let filter = |acl: &Acl| {
            let acl = acls::creation(acl);
            DeleteAclsFilter {
                resource_type_filter: acl.resource_type,
                resource_name_filter: Some(acl.resource_name),
                pattern_type_filter: acl.resource_pattern_type,
                principal_filter: Some(acl.principal),
                host_filter: Some(acl.host),
                operation: acl.operation,
                permission_type: acl.permission_type,
                ..Default::default()
            }
        };
        let request = DeleteAclsRequest { filters: old.iter().map(filter).collect(), ..Default::default() };
        let answer = self.request(None, &request, 3)?;
        let response: DeleteAclsResponse<'_> = answer.read()?;
        old.iter().zip(&response.filter_results).try_for_each(|(acl, result)| {
            ClientError::check(result.error_code, result.error_message.as_deref(), || format!("the ACL \"{acl}\""))
        })
    }

    /// Returns the SASL users, sorted by name.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn users(&mut self) -> Result<Vec<User>, ClientError> {
        let answer =
            self.request(None, &DescribeUserScramCredentialsRequest { users: None, ..Default::default() }, 0)?;
        let response: DescribeUserScramCredentialsResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, response.error_message.as_deref(), || "listing users".into())?;
        let mut users = Vec::new();
        for user in response.results {
            ClientError::check(user.error_code, user.error_message.as_deref(), || format!("user {}", user.user))?;
            let hashes =
                user.credential_infos.iter().filter_map(|info| ScramHash::from_number(info.mechanism.cast_unsigned()));
            users.push(User { name: user.user.into_owned(), mechanisms: hashes.map(Into::into).collect() });
        }
        users.compact_sort_by(|one, other| one.name.cmp(&other.name));
        Ok(users)
    }

    /// Adds a user, or changes an existing user's password. Only the salted password is sent to the broker.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn set_password(&mut self, user: &str, password: impl AsRef<[u8]>) -> Result<(), ClientError> {
        let mut upsertions = Vec::new();
        for hash in ScramHash::ALL {
            let salt =
                random::<SALT_LEN>().map_err(|error| ClientError::io(&self.seed, std::io::Error::other(error)))?;
            upsertions.push(ScramCredentialUpsertion {
                name: user.into(),
                mechanism: hash.number().cast_signed(),
                iterations: ITERATIONS_MIN.cast_signed(),
                salted_password: hash.salted(password.as_ref(), &salt, ITERATIONS_MIN).into(),
                salt: salt.to_vec().into(),
                ..Default::default()
            });
        }
        let per_request = self.mechanisms_per_request()?;
        upsertions.chunks(per_request).try_for_each(|some| {
            self.alter_users(&AlterUserScramCredentialsRequest { upsertions: some.to_vec(), ..Default::default() })
        })
    }

    /// Removes a user, and returns `false` if there is no such user.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn remove_user(&mut self, user: &str) -> Result<bool, ClientError> {
        let Some(known) = self.users()?.into_iter().find(|known| known.name == user) else { return Ok(false) };
        // Name only the mechanisms that the user has: Kafka deletes nothing if one of them is missing.
        let hashes = known.mechanisms.iter().filter_map(|mechanism| mechanism.scram_hash());
        let deletion = |hash: ScramHash| ScramCredentialDeletion {
            name: user.into(),
            mechanism: hash.number().cast_signed(),
            ..Default::default()
        };
        for some in Vec::from_iter(hashes.map(deletion)).chunks(self.mechanisms_per_request()?) {
            self.alter_users(&AlterUserScramCredentialsRequest { deletions: some.to_vec(), ..Default::default() })?;
        }
        Ok(true)
    }

    /// Kafka refuses a request that names a user twice (KIP-554). Headwater changes all mechanisms atomically.
    fn mechanisms_per_request(&mut self) -> Result<usize, ClientError> {
        Ok(if self.is_headwater()? { ScramHash::ALL.len() } else { 1 })
    }

    fn alter_users(&mut self, request: &AlterUserScramCredentialsRequest<'_>) -> Result<(), ClientError> {
        let answer = self.request(None, request, 0)?;
        let response: AlterUserScramCredentialsResponse<'_> = answer.read()?;
        response.results.iter().try_for_each(|user| {
            ClientError::check(user.error_code, user.error_message.as_deref(), || format!("user {}", user.user))
        })
    }

    /// Returns all client quotas, sorted by entity. Entity and quota types that Headwater does not support are omitted.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn quotas(&mut self) -> Result<Vec<(QuotaEntity, Quota)>, ClientError> {
        let answer = self.request(None, &DescribeClientQuotasRequest::default(), 1)?;
        let response: DescribeClientQuotasResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, response.error_message.as_deref(), || "listing quotas".into())?;
        let known = response.entries.iter().flatten().filter_map(|described| {
            let entity = quotas::entity(&described.entity).ok()?;
            let quota = quotas::quota(&described.values);
            (quota != Quota::default()).then_some((entity, quota))
        });
        let mut known: Vec<_> = known.collect();
        known.compact_sort_by(|(one, _), (other, _)| one.cmp(other));
        Ok(known)
    }

    /// Replaces the quota of `entity`. A quota without any limit removes it.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn set_quota(&mut self, entity: &QuotaEntity, quota: Quota) -> Result<(), ClientError> {
        let old = self.quotas()?.into_iter().find(|(known, _)| known == entity).map(|(_, old)| old).unwrap_or_default();
        // Send only the limits that change, because a broker may not support every quota type.
        let op = |(key, new): (&'static str, Option<u64>)| OpData {
            key: key.into(),
            value: (new.unwrap_or_default() as f64).to_bits().cast_signed(),
            remove: new.is_none(),
            ..Default::default()
        };
        let limits = quotas::limits(&quota).into_iter().zip(quotas::limits(&old));
        let ops = limits.filter(|(new, old)| new != old).map(|(new, _)| op(new)).collect();
        let entry = AlteredQuota { entity: quotas::data_of(entity), ops, ..Default::default() };
        let answer = self.request(None, &AlterClientQuotasRequest { entries: vec![entry], ..Default::default() }, 1)?;
        let response: AlterClientQuotasResponse<'_> = answer.read()?;
        response.entries.iter().try_for_each(|altered| {
            let what = || format!("the quota of {entity}");
            ClientError::check(altered.error_code, altered.error_message.as_deref(), what)
        })
    }
}
