//! The administration of a remote broker's ACLs, quotas and users, with Kafka's admin APIs.

use std::sync::Arc;

use super::replication::RemoteBroker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::quota::{Quota, QuotaEntity};
use crate::broker::state_store::acls::RemoteAcls;
use crate::broker::state_store::quotas::RemoteQuotas;
use crate::common::error::Result;
use crate::net::security::scram::ScramHash;
use crate::net::security::users::{RemoteUsers, User};
use crate::remote::client::Client;
use crate::remote::connector::Connector;

struct AccessAdmin(Connector);

/// Makes the ACL, quota and user handles send their calls to the remote broker.
pub(super) fn install(remote: &RemoteBroker, connector: &Connector) {
    let admin = Arc::new(AccessAdmin(connector.clone()));
    remote.offer::<dyn RemoteAcls>(Arc::clone(&admin) as _);
    remote.offer::<dyn RemoteQuotas>(Arc::clone(&admin) as _);
    remote.offer::<dyn RemoteUsers>(admin);
}

impl RemoteAcls for AccessAdmin {
    fn list(&self) -> Result<Vec<Acl>> {
        self.0.call("listing the ACLs", Client::acls)
    }

    fn add(&self, acls: &[Acl]) -> Result<()> {
        self.0.call("adding ACLs", |client| client.add_acls(acls))?;
        self.0.await_nodes(|client| client.acls().map(|listed| acls.iter().all(|acl| listed.contains(acl))));
        Ok(())
    }

    fn remove(&self, acls: &[Acl]) -> Result<()> {
        self.0.call("removing ACLs", |client| client.remove_acls(acls))?;
        self.0.await_nodes(|client| client.acls().map(|listed| !acls.iter().any(|acl| listed.contains(acl))));
        Ok(())
    }
}

impl RemoteQuotas for AccessAdmin {
    fn list(&self) -> Result<Vec<(QuotaEntity, Quota)>> {
        self.0.call("listing the quotas", Client::quotas)
    }

    fn set(&self, entity: &QuotaEntity, quota: Quota) -> Result<()> {
        self.0.call("setting the quota", |client| client.set_quota(entity, quota))?;
        let listed = |quotas: Vec<(QuotaEntity, Quota)>| quotas.into_iter().find(|it| it.0 == *entity).map(|it| it.1);
        self.0.await_nodes(|client| Ok(listed(client.quotas()?).unwrap_or_default() == quota));
        Ok(())
    }
}

impl RemoteUsers for AccessAdmin {
    fn list(&self) -> Result<Vec<User>> {
        self.0.call("listing the users", Client::users)
    }

    fn add(&self, name: &str, password: &[u8]) -> Result<()> {
        self.0.call("adding the user", |client| client.set_password(name, password))?;
        let is_complete = |user: &User| user.name == name && user.mechanisms.len() == ScramHash::ALL.len();
        self.0.await_nodes(|client| Ok(client.users()?.iter().any(is_complete)));
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<bool> {
        let has_existed = self.0.call("removing the user", |client| client.remove_user(name))?;
        self.0.await_nodes(|client| Ok(client.users()?.iter().all(|user| user.name != name)));
        Ok(has_existed)
    }
}
