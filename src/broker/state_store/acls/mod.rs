//! The ACL table, and the public API for listing and changing ACLs.

pub(crate) mod record;

use std::fmt;
use std::sync::Arc;

use crate::broker::auth::acl::Acl;
use crate::broker::auth::acl_index::AclIndex;
use crate::broker::auth::authorizer::AccessControl;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::replication::{Role, Service};
use crate::broker::state_store::acls::record::Entry;
use crate::broker::state_store::changelog::{Change, RecordDecodeError};
use crate::broker::state_store::table::{StateStore, Table};
use crate::common::error::{Error, Result};
use crate::platform::blocking::Threads;

/// A handle for managing a broker's ACLs. See [`Broker::acls`](crate::Broker::acls).
#[derive(Clone)]
pub struct Acls {
    store: Arc<StateStore<AclTable>>,
    caller: Caller,
    remote: Service<dyn RemoteAcls>,
}

/// The ACLs of a broker on another host.
pub(crate) trait RemoteAcls: Send + Sync {
    fn list(&self) -> Result<Vec<Acl>>;
    fn add(&self, acls: &[Acl]) -> Result<()>;
    fn remove(&self, acls: &[Acl]) -> Result<()>;
}

/// Adapter that lets a `StateStore` persist the authorizer's in-memory ACLs in a changelog topic.
#[derive(Debug)]
pub(crate) struct AclTable(pub(crate) Arc<AccessControl>);

impl Acls {
    pub(in crate::broker) fn admin_threads(&self) -> Threads {
        self.store.admin_threads()
    }

    pub(crate) fn new(state_store: &Arc<StateStore<AclTable>>, caller: &Caller, role: &Role) -> Self {
        Self { store: Arc::clone(state_store), caller: caller.clone(), remote: role.service() }
    }

    /// Returns all ACLs, ordered by resource.
    ///
    /// # Errors
    /// [`Error::Denied`] without `Describe` permission on the cluster.
    #[doc(alias = "describeAcls")]
    pub fn list(&self) -> Result<Vec<Acl>> {
        self.caller.check(Operation::Describe, &Resource::CLUSTER)?;
        self.all()
    }

    fn all(&self) -> Result<Vec<Acl>> {
        match self.remote.clone()? {
            Some(remote) => remote.list(),
            None => Ok(self.store.table_to_list()?.0.with_rules(|rules| rules.iter().cloned().collect())),
        }
    }

    /// Adds ACLs and blocks until they are durable. They take effect immediately, including for open handles.
    ///
    /// Adding an existing ACL has no effect. A call with up to a few hundred ACLs is atomic with respect to crashes.
    ///
    /// # Errors
    /// - [`Error::Denied`] unless the caller is the application or a super user, or an ACL allows it `Alter` on the cluster.
    /// - [`Error::InvalidConfig`] if a resource name is empty, or the cluster resource is not named `kafka-cluster`.
    /// - [`Error::Unsupported`] if the broker uses a custom [authorizer](crate::BrokerBuilder::authorizer).
    /// - [`Error::Closed`], [`Error::StorageFull`] or [`Error::Io`]. Nothing has changed.
    /// - [`Error::Fenced`] if the fsync failed. The ACLs are in effect but may be lost in a power failure.
    /// - [`Error::Timeout`] if the cluster has no quorum. The ACLs may still take effect.
    #[doc(alias = "createAcls")]
    pub fn add(&self, acls: impl IntoIterator<Item = Acl>) -> Result<()> {
        self.check_may_change()?;
        let acls: Vec<Acl> = acls.into_iter().collect();
        acls.iter().try_for_each(Acl::check)?;
        if let Some(remote) = self.remote.clone()? {
            return remote.add(&acls);
        }
        self.store.change(|_| Ok(acls.iter().cloned().map(Entry::Added).collect()))
    }

    /// Removes the ACLs for which `which` returns `true`, and returns them once the removal is durable. The removal
    /// takes effect immediately, including for open handles.
    ///
    /// Removing the last ACL does not restore open access: only a broker that has never had an ACL allows everything.
    ///
    /// # Errors
    /// See [`add`](Self::add).
    #[doc(alias = "deleteAcls")]
    pub fn remove(&self, which: impl Fn(&Acl) -> bool) -> Result<Vec<Acl>> {
        self.check_may_change()?;
        // `which` is user code, so run it on a copy with no lock held.
        let mut meant = self.all()?;
        meant.retain(|acl| which(acl));
        if let Some(remote) = self.remote.clone()? {
            return remote.remove(&meant).map(|()| meant);
        }
        let mut gone = Vec::new();
        self.store.change(|table| {
            gone = table.0.with_rules(|rules| meant.iter().filter(|acl| rules.contains(acl)).cloned().collect());
            Ok(gone.iter().cloned().map(Entry::Removed).collect())
        })?;
        Ok(gone)
    }

    fn guard(&self) -> &AccessControl {
        &self.store.table().0
    }

    fn check_may_change(&self) -> Result<()> {
        self.caller.check_administrator()?;
        if self.guard().has_authorizer() {
            let what =
                "this broker uses a custom authorizer, which ignores ACLs; change the authorizer's rules instead"
                    .into();
            return Err(Error::Unsupported { what });
        }
        Ok(())
    }
}

impl Table for AclTable {
    type Entry = Entry;
    const TOPIC: &str = "__acls";

    fn encode(entry: &Entry) -> Change {
        entry.encode()
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Entry, RecordDecodeError> {
        Entry::decode(key, value)
    }

    fn apply(&self, entries: Vec<Entry>) {
        self.0.change(|rules| {
            for entry in entries {
                match entry {
                    Entry::Added(acl) => rules.insert(acl),
                    Entry::Removed(acl) => rules.remove(&acl),
                }
            }
        });
    }

    fn entries(&self) -> Vec<Entry> {
        self.0.with_rules(|rules| rules.iter().cloned().map(Entry::Added).collect())
    }

    fn len(&self) -> usize {
        self.0.with_rules(AclIndex::len)
    }
}

impl fmt::Debug for Acls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acls").field("count", &self.store.table().len()).finish_non_exhaustive()
    }
}
