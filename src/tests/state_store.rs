//! Tests that a state store catches up with another writer's changes, and that stored ACLs are always loaded.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::state_store::changelog::{Change, RecordDecodeError};
use crate::broker::state_store::table::{ReplicatedStore, StateStore, Table};
use crate::platform::fs::{Fs, Simulated};
use crate::platform::sync::plain::Mutex;

/// A set of names. The entry `(name, true)` adds a name, and `(name, false)` removes it.
#[derive(Default)]
struct Names(Mutex<BTreeSet<String>>);

impl Table for Names {
    type Entry = (String, bool);
    const TOPIC: &str = "__headwater_names";

    fn encode((name, holds): &Self::Entry) -> Change {
        // Values are large so that a few changes fill a segment.
        Change { key: name.clone().into_bytes(), value: holds.then(|| vec![7; 30_000]) }
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self::Entry, RecordDecodeError> {
        Ok((
            String::from_utf8(key.to_vec()).map_err(|_| RecordDecodeError::Malformed("the key is not UTF-8"))?,
            value.is_some(),
        ))
    }

    fn apply(&self, entries: Vec<Self::Entry>) {
        let mut names = self.0.lock();
        for (name, holds) in entries {
            if holds { _ = names.insert(name) } else { _ = names.remove(&name) }
        }
    }

    fn entries(&self) -> Vec<Self::Entry> {
        self.0.lock().iter().map(|name| (name.clone(), true)).collect()
    }

    fn len(&self) -> usize {
        self.0.lock().len()
    }
}

/// A reader that misses a tombstone must still drop the entry. Otherwise a revoked ACL would keep granting access.
#[test]
fn catch_up_drops_entry_whose_tombstone_was_truncated() {
    let broker = Broker::in_memory().expect("opened");
    let store = || StateStore::open(Arc::clone(broker.registry()), Names::default()).expect("opened");
    let (ours, theirs) = (store(), store());
    let note = |name: &str, holds| ours.change(|_| Ok(vec![(name.into(), holds)])).expect("recorded");
    note("shop", true);
    theirs.catch_up().expect("read");
    assert_eq!(theirs.table().entries(), ours.table().entries());
    note("shop", false);
    (0..50).for_each(|_| note("other", true));
    assert!(ours.rewrite_now().expect("rewritten") > 2, "the tombstone was truncated");
    theirs.catch_up().expect("read");
    assert_eq!(theirs.table().entries(), [("other".to_string(), true)]);
}

/// A leftover empty `cluster` directory must not stop the ACLs from loading, which would allow every operation.
#[test]
fn acls_are_enforced_despite_empty_cluster_directory() {
    let machine = Simulated::memory();
    let open = || Broker::builder().fs(machine.clone()).data_dir("/data").min_free_bytes(0).open().expect("opened");
    let allowed = Acl::allow(Principal::user("shop"), Operation::Write, Resource::topic("orders"));
    open().acls().add([allowed]).expect("added");
    machine.create_dir(Path::new("/data/cluster")).expect("created");
    let theirs = open().as_principal(Principal::user("mallory")).expect("a handle");
    assert_eq!(theirs.topic("orders").create().expect_err("no ACL allows it").kind(), "denied");
}
