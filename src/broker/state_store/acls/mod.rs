//! The ACLs of a broker as they are stored, listed and changed.

pub(crate) mod record;

use std::fmt;
use std::sync::Arc;

use crate::broker::auth::acl::Acl;
use crate::broker::auth::acl_index::Rules;
use crate::broker::auth::authorizer::Guard;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::state_store::acls::record::Entry;
use crate::broker::state_store::changelog::{Change, Strange};
use crate::broker::state_store::table::{Ledger, Table};
use crate::common::error::{Error, Result};

/// The ACLs of a broker: see [`Broker::acls`](crate::Broker::acls).
#[derive(Clone)]
pub struct Acls {
    ledger: Arc<Ledger<Rulebook>>,
    caller: Caller,
}

/// The guard's rules, as a ledger keeps them.
#[derive(Debug)]
pub(crate) struct Rulebook(pub(crate) Arc<Guard>);

impl Acls {
    pub(crate) fn new(ledger: &Arc<Ledger<Rulebook>>, caller: &Caller) -> Self {
        Self { ledger: Arc::clone(ledger), caller: caller.clone() }
    }

    /// All that there are, by resource.
    ///
    /// # Errors
    /// [`Error::Denied`] to whoever may not `Describe` the cluster.
    #[doc(alias = "describeAcls")]
    pub fn list(&self) -> Result<Vec<Acl>> {
        self.caller.check(Operation::Describe, &Resource::CLUSTER)?;
        Ok(self.guard().with_rules(|rules| rules.iter().cloned().collect()))
    }

    /// Adds some, which hold at once and for handles that are open; returns when they are on the disk. One that is
    /// there already stays. A crash in between leaves all of them or none, if they are few: some hundred.
    ///
    /// # Errors
    /// [`Error::Denied`] to whoever may not `Alter` the cluster. [`Error::InvalidConfig`] for one that is about
    /// nothing. [`Error::Unsupported`] if the broker has an [authorizer](crate::BrokerBuilder::authorizer) of its own.
    /// [`Error::Closed`], [`Error::StorageFull`], [`Error::Io`]: nothing has changed. [`Error::Fenced`]: they hold, and may
    /// not after a power cut. [`Error::Timeout`] without most nodes of a cluster: they may hold yet.
    #[doc(alias = "createAcls")]
    pub fn add(&self, acls: impl IntoIterator<Item = Acl>) -> Result<()> {
        self.check_may_change()?;
        let acls: Vec<Acl> = acls.into_iter().collect();
        acls.iter().try_for_each(Acl::check)?;
        self.ledger.change(|_| Ok(acls.iter().cloned().map(Entry::Holds).collect()))
    }

    /// Takes out those that `which` says, at once and for handles that are open; returns them when that is on the disk.
    ///
    /// What was allowed by the last of them is denied from then on, for ever: only a broker that has never had an ACL
    /// allows everything.
    ///
    /// # Errors
    /// As [`add`](Self::add).
    #[doc(alias = "deleteAcls")]
    pub fn remove(&self, which: impl Fn(&Acl) -> bool) -> Result<Vec<Acl>> {
        self.check_may_change()?;
        // A stranger's code: no lock is held.
        let mut meant = self.guard().with_rules(|rules| rules.iter().cloned().collect::<Vec<_>>());
        meant.retain(|acl| which(acl));
        let mut gone = Vec::new();
        self.ledger.change(|table| {
            gone = table.0.with_rules(|rules| meant.iter().filter(|acl| rules.contains(acl)).cloned().collect());
            Ok(gone.iter().cloned().map(Entry::Gone).collect())
        })?;
        Ok(gone)
    }

    fn guard(&self) -> &Guard {
        &self.ledger.table().0
    }

    fn check_may_change(&self) -> Result<()> {
        self.caller.check(Operation::Alter, &Resource::CLUSTER)?;
        if self.guard().has_authorizer() {
            let what =
                "this broker asks an authorizer of its own, which heeds no ACLs; change what that one knows".into();
            return Err(Error::Unsupported { what });
        }
        Ok(())
    }
}

impl Table for Rulebook {
    type Entry = Entry;
    const TOPIC: &str = "__acls";

    fn encode(entry: &Entry) -> Change {
        entry.encode()
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Entry, Strange> {
        Entry::decode(key, value)
    }

    fn apply(&self, entries: Vec<Entry>) {
        self.0.change(|rules| {
            for entry in entries {
                match entry {
                    Entry::Holds(acl) => rules.insert(acl),
                    Entry::Gone(acl) => rules.remove(&acl),
                }
            }
        });
    }

    fn entries(&self) -> Vec<Entry> {
        self.0.with_rules(|rules| rules.iter().cloned().map(Entry::Holds).collect())
    }

    fn len(&self) -> usize {
        self.0.with_rules(Rules::len)
    }
}

impl fmt::Debug for Acls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acls").field("count", &self.ledger.table().len()).finish_non_exhaustive()
    }
}
