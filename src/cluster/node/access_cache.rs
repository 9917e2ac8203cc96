//! The rules of a cluster as one of its nodes knows them: ACLs, quotas and users, and how old that knowledge may be.
//!
//! - what most nodes have decided holds here as soon as this node has it in its log.
//! - whether there is more, only most nodes can say. While there are ACLs or users a node asks again and again; one
//!   that has had no answer for as long as it was told to go by what it knows, or has none yet, allows nobody anything.

use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::auth::authorizer::Guard;
use crate::broker::state_store::table::Shared;
use crate::common::error::Result;
use crate::net::security::users;

/// What a node keeps of them.
pub(crate) struct Rules {
    guard: Arc<Guard>,
    /// On them depends who may do something.
    on_people: [Arc<dyn Shared>; 2],
    quotas: Arc<dyn Shared>,
}

impl Rules {
    /// Those of a broker that has just become a node.
    ///
    /// # Errors
    /// As [`users::ledger`].
    pub(crate) fn of(broker: &Broker) -> Result<Self> {
        let [acls, quotas] = broker.ledgers();
        let guard = Arc::clone(&broker.registry().home().guard);
        Ok(Self { guard, on_people: [acls, users::ledger(broker)?], quotas })
    }

    /// Has the guard allow nothing until others have said what holds, or go by the rules again.
    pub(crate) fn set_doubt(&self, is_in_doubt: bool) {
        self.guard.set_doubt(is_in_doubt);
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.guard.is_in_doubt()
    }

    /// Whether there are any that say who may do something, as far as this node knows.
    pub(crate) fn are_any(&self) -> bool {
        self.on_people.iter().any(|ledger| ledger.is_begun())
    }

    /// Whether there may be something to [catch up](Self::catch_up) with. It waits for nothing.
    pub(crate) fn have_news(&self) -> bool {
        self.on_people.iter().chain([&self.quotas]).any(|ledger| ledger.is_begun())
    }

    /// Has hold here what this node has in its log.
    ///
    /// # Errors
    /// Why that cannot be read.
    pub(crate) fn catch_up(&self) -> Result<()> {
        self.on_people.iter().chain([&self.quotas]).try_for_each(|ledger| ledger.catch_up())
    }
}
