//! The quota table, and the public API for listing and changing quotas.

pub(crate) mod record;

use std::fmt;
use std::sync::Arc;

use crate::broker::auth::caller::Caller;
use crate::broker::auth::quota::{Quota, QuotaEntity, QuotaManager};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::replication::{Role, Service};
use crate::broker::state_store::changelog::{Change, RecordDecodeError};
use crate::broker::state_store::quotas::record::Entry;
use crate::broker::state_store::table::{StateStore, Table};
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::platform::blocking::Threads;

/// A handle for managing a broker's quotas. See [`Broker::quotas`](crate::Broker::quotas).
#[derive(Clone)]
pub struct Quotas {
    store: Arc<StateStore<QuotaTable>>,
    caller: Caller,
    remote: Service<dyn RemoteQuotas>,
}

/// The quotas of a broker on another host.
pub(crate) trait RemoteQuotas: Send + Sync {
    fn list(&self) -> Result<Vec<(QuotaEntity, Quota)>>;
    fn set(&self, entity: &QuotaEntity, quota: Quota) -> Result<()>;
}

/// Adapter that lets a `StateStore` persist the in-memory quotas in a changelog topic.
#[derive(Debug)]
pub(crate) struct QuotaTable(pub(crate) Arc<QuotaManager>);

impl Quotas {
    pub(in crate::broker) fn admin_threads(&self) -> Threads {
        self.store.admin_threads()
    }

    pub(crate) fn new(state_store: &Arc<StateStore<QuotaTable>>, caller: &Caller, role: &Role) -> Self {
        Self { store: Arc::clone(state_store), caller: caller.clone(), remote: role.service() }
    }

    /// Returns all configured quotas.
    ///
    /// # Errors
    /// [`Error::Denied`] without `DescribeConfigs` permission on the cluster.
    #[doc(alias = "describeClientQuotas")]
    pub fn list(&self) -> Result<Vec<(QuotaEntity, Quota)>> {
        self.caller.check(Operation::DescribeConfigs, &Resource::CLUSTER)?;
        if let Some(remote) = self.remote.clone()? {
            return remote.list();
        }
        let all = |quotas: &SortedMap<QuotaEntity, Quota>| quotas.clone().into_iter().collect();
        Ok(self.store.table_to_list()?.0.with_quotas(all))
    }

    /// Sets or replaces the quota of `entity` and blocks until the change is durable. A quota without any limit removes
    /// the entity's quota.
    ///
    /// The change takes effect immediately, including for open handles and connections. It resets the recorded usage of
    /// all entities.
    ///
    /// # Errors
    /// - [`Error::Denied`] without `AlterConfigs` permission on the cluster.
    /// - [`Error::InvalidConfig`] for an empty client ID or a request rate of 0. Use an [ACL](crate::Acl) to deny
    ///   requests.
    /// - [`Error::Closed`], [`Error::StorageFull`] or [`Error::Io`]. Nothing has changed.
    /// - [`Error::Fenced`] if the fsync failed. The quota is in effect but may be lost in a power failure.
    /// - [`Error::Timeout`] if the cluster has no quorum. The quota may still take effect.
    #[doc(alias = "alterClientQuotas")]
    pub fn set(&self, entity: QuotaEntity, quota: Quota) -> Result<()> {
        if let Some(remote) = self.remote.clone()? {
            self.caller.check(Operation::AlterConfigs, &Resource::CLUSTER)?;
            return check(&entity, &quota).and_then(|()| remote.set(&entity, quota));
        }
        self.alter([(entity, |old: &mut Quota| *old = quota)])
    }

    /// Changes several quotas in one durable update. Each function in `changes` modifies the current quota of its
    /// entity.
    ///
    /// # Errors
    /// See [`set`](Self::set).
    pub(crate) fn alter<F: Fn(&mut Quota)>(&self, changes: impl IntoIterator<Item = (QuotaEntity, F)>) -> Result<()> {
        self.caller.check(Operation::AlterConfigs, &Resource::CLUSTER)?;
        let changes: Vec<_> = changes.into_iter().collect();
        self.store.change(|QuotaTable(limiter)| {
            let entry = |(entity, change): &(QuotaEntity, F)| {
                let mut quota = limiter.with_quotas(|quotas| quotas.get(entity).copied()).unwrap_or_default();
                change(&mut quota);
                check(entity, &quota)?;
                let quota = Some(quota).filter(|quota| *quota != Quota::default());
                Ok(Entry { entity: entity.clone(), quota })
            };
            changes.iter().map(entry).collect()
        })
    }
}

fn check(entity: &QuotaEntity, quota: &Quota) -> Result<()> {
    let is_nameless = match entity {
        QuotaEntity::Client(client) | QuotaEntity::PrincipalClient(_, client) => client.as_deref() == Some(""),
        QuotaEntity::Principal(_) | QuotaEntity::Topic(_) => false,
    };
    let refuse = |setting, value: &str, limit: &str| {
        Err(Error::InvalidConfig { setting, value: value.into(), limit: limit.into() })
    };
    if is_nameless {
        return refuse("client.id", "\"\"", "the client ID must not be empty; name a client or set the default quota");
    }
    if quota.requests == Some(0) {
        return refuse("request_rate", "0", "the rate must be at least 1; use an ACL to deny requests");
    }
    Ok(())
}

impl Table for QuotaTable {
    type Entry = Entry;
    const TOPIC: &str = "__quotas";

    fn encode(entry: &Entry) -> Change {
        entry.encode()
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Entry, RecordDecodeError> {
        Entry::decode(key, value)
    }

    fn apply(&self, entries: Vec<Entry>) {
        self.0.change(|quotas| {
            for Entry { entity, quota } in entries {
                match quota {
                    Some(quota) => quotas.insert(entity, quota),
                    None => quotas.remove(&entity),
                };
            }
        });
    }

    fn entries(&self) -> Vec<Entry> {
        let entry = |(entity, quota): (&QuotaEntity, &Quota)| Entry { entity: entity.clone(), quota: Some(*quota) };
        self.0.with_quotas(|quotas| quotas.iter().map(entry).collect())
    }

    fn len(&self) -> usize {
        self.0.with_quotas(SortedMap::len)
    }
}

impl fmt::Debug for Quotas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Quotas").field("count", &self.store.table().len()).finish_non_exhaustive()
    }
}
