//! A node's cache of the cluster's access settings (ACLs, quotas and users), with a staleness limit.
//!
//! - ACCESS-1: a committed change takes effect on this node as soon as the node has applied it to its log.
//! - ACCESS-2: only a quorum can confirm that the cache is current. While ACLs or users exist, the node keeps asking
//!   for that confirmation. If it has had none yet, or none within `max_auth_staleness`, it authorizes only super
//!   users.

use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::auth::authorizer::AccessControl;
use crate::broker::state_store::table::ReplicatedStore;
use crate::common::error::Result;
use crate::net::security::users;

/// A node's in-memory copy of the cluster's ACLs, users, quotas and group settings, which it loads from internal topics.
pub(crate) struct AccessCache {
    guard: Arc<AccessControl>,
    /// The ACL and user tables, on which authorization depends.
    auth_stores: [Arc<dyn ReplicatedStore>; 2],
    /// The tables of quotas, group settings and broker settings.
    other_stores: [Arc<dyn ReplicatedStore>; 3],
}

impl AccessCache {
    /// Creates the cache for a broker that has just become a node.
    ///
    /// # Errors
    /// The error from opening the table of users.
    pub(crate) fn of(broker: &Broker) -> Result<Self> {
        let [acls, quotas] = broker.access_stores();
        let guard = Arc::clone(&broker.registry().context().guard);
        let other_stores = [quotas, Arc::clone(broker.group_configs()) as _, Arc::clone(broker.broker_configs()) as _];
        Ok(Self { guard, auth_stores: [acls, users::credential_store(broker)?], other_stores })
    }

    /// Marks the cached ACLs and users as stale (possibly outdated) or current. While they are stale, only super users
    /// are authorized.
    pub(crate) fn set_stale(&self, is_in_doubt: bool) {
        self.guard.set_stale(is_in_doubt);
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.guard.is_stale()
    }

    /// Returns whether ACLs or users have ever been written, as far as this node knows.
    pub(crate) fn has_auth_settings(&self) -> bool {
        self.auth_stores.iter().any(|store| store.has_changelog())
    }

    /// Returns whether [`catch_up`](Self::catch_up) may have changes to load. Does not block.
    pub(crate) fn may_have_updates(&self) -> bool {
        self.auth_stores.iter().chain(&self.other_stores).any(|store| store.has_changelog())
    }

    /// Reads all new changes from this node's replicas of the tables' internal topics into the cache.
    ///
    /// # Errors
    /// The error from reading one of these topics.
    pub(crate) fn catch_up(&self) -> Result<()> {
        self.auth_stores.iter().chain(&self.other_stores).try_for_each(|store| store.catch_up())
    }
}
