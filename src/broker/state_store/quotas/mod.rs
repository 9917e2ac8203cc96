//! The quotas of a broker as they are stored, listed and changed.

pub(crate) mod record;

use std::fmt;
use std::sync::Arc;

use crate::broker::auth::caller::Caller;
use crate::broker::auth::quota::{Limiter, Quota, QuotaEntity};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::linger::Holder;
use crate::broker::state_store::changelog::{Change, Strange};
use crate::broker::state_store::quotas::record::Entry;
use crate::broker::state_store::table::{Ledger, Table};
use crate::common::error::{Error, Result};

/// The quotas of a broker: see [`Broker::quotas`](crate::Broker::quotas).
#[derive(Clone)]
pub struct Quotas {
    ledger: Arc<Ledger<Tariff>>,
    caller: Caller,
}

/// The limiter's quotas, as a ledger keeps them.
#[derive(Debug)]
pub(crate) struct Tariff(pub(crate) Arc<Limiter>);

impl Quotas {
    pub(crate) fn new(ledger: &Arc<Ledger<Tariff>>, caller: &Caller) -> Self {
        Self { ledger: Arc::clone(ledger), caller: caller.clone() }
    }

    /// All that there are.
    ///
    /// # Errors
    /// [`Error::Denied`] to whoever may not `DescribeConfigs` of the cluster.
    #[doc(alias = "describeClientQuotas")]
    pub fn list(&self) -> Result<Vec<(QuotaEntity, Quota)>> {
        self.caller.check(Operation::DescribeConfigs, &Resource::CLUSTER)?;
        let all = |quotas: &std::collections::BTreeMap<QuotaEntity, Quota>| quotas.clone().into_iter().collect();
        Ok(self.ledger.table().0.with_quotas(all))
    }

    /// Gives somebody a quota instead of the one they had, at once, also for handles and connections that are open; one
    /// without any limit takes it away. Returns when that is on the disk. What anybody had used up is forgotten.
    ///
    /// # Errors
    /// [`Error::Denied`] to whoever may not `AlterConfigs` of the cluster. [`Error::InvalidConfig`] for an empty name,
    /// and for no requests at all: a denial is what an [ACL](crate::Acl) is for. [`Error::Closed`],
    /// [`Error::StorageFull`], [`Error::Io`]: nothing has changed. [`Error::Fenced`]: it holds, and may not after a power
    /// cut. [`Error::Timeout`] without most nodes of a cluster: it may hold yet.
    #[doc(alias = "alterClientQuotas")]
    pub fn set(&self, entity: QuotaEntity, quota: Quota) -> Result<()> {
        self.alter([(entity, |old: &mut Quota| *old = quota)])
    }

    /// Changes some quotas together.
    ///
    /// # Errors
    /// As [`set`](Self::set).
    pub(crate) fn alter<F: Fn(&mut Quota)>(&self, changes: impl IntoIterator<Item = (QuotaEntity, F)>) -> Result<()> {
        self.caller.check(Operation::AlterConfigs, &Resource::CLUSTER)?;
        let changes: Vec<_> = changes.into_iter().collect();
        self.ledger.change(|Tariff(limiter)| {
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
        return refuse("client.id", "\"\"", "a quota is for a client with a name, or for each");
    }
    if quota.requests == Some(0) {
        return refuse("request_rate", "0", "at least 1 is allowed; an ACL denies requests");
    }
    Ok(())
}

impl Table for Tariff {
    type Entry = Entry;
    const TOPIC: &str = "__quotas";

    fn encode(entry: &Entry) -> Change {
        entry.encode()
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Entry, Strange> {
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
        self.0.with_quotas(std::collections::BTreeMap::len)
    }
}

/// Has the linger thread wake tasks whose time has come.
impl Holder for Limiter {
    fn submit_held(&self) {}

    fn submit_due(self: Arc<Self>) {
        self.news().notify_all();
    }
}

impl fmt::Debug for Quotas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Quotas").field("count", &self.ledger.table().len()).finish_non_exhaustive()
    }
}
