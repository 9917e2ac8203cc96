//! A ledger that somebody else changes, and one that is there and not read.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::auth::acl::Acl;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::state_store::changelog::{Change, Strange};
use crate::broker::state_store::table::{Ledger, Shared, Table};
use crate::platform::fs::{Fs, Simulated};
use crate::platform::sync::plain::Mutex;

/// Names that hold.
#[derive(Default)]
struct Names(Mutex<BTreeSet<String>>);

impl Table for Names {
    type Entry = (String, bool);
    const TOPIC: &str = "__names";

    fn encode((name, holds): &Self::Entry) -> Change {
        // Long, so that they fill segments.
        Change { key: name.clone().into_bytes(), value: holds.then(|| vec![7; 30_000]) }
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self::Entry, Strange> {
        Ok((String::from_utf8(key.to_vec()).map_err(|_| Strange::Malformed("it is no name"))?, value.is_some()))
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

/// As if it held for ever: somebody who was denied would be let in.
#[test]
fn what_was_taken_back_while_nobody_listened_holds_no_more_though_the_log_tells_nothing_of_it() {
    let broker = Broker::in_memory().expect("opened");
    let ledger = || Ledger::open(Arc::clone(broker.registry()), Names::default()).expect("opened");
    let (ours, theirs) = (ledger(), ledger());
    let note = |name: &str, holds| ours.change(|_| Ok(vec![(name.into(), holds)])).expect("noted");
    note("shop", true);
    theirs.catch_up().expect("read");
    assert_eq!(theirs.table().entries(), ours.table().entries());
    note("shop", false);
    (0..50).for_each(|_| note("other", true));
    assert!(ours.rewrite_now().expect("written anew") > 2, "it was let go of");
    theirs.catch_up().expect("read");
    assert_eq!(theirs.table().entries(), [("other".to_string(), true)]);
}

/// Everybody could do everything.
#[test]
fn acls_hold_on_beside_a_directory_for_a_cluster_that_there_never_was() {
    let machine = Simulated::memory();
    let open = || Broker::builder().fs(machine.clone()).data_dir("/data").min_free_bytes(0).open().expect("opened");
    let allowed = Acl::allow(Principal::user("shop"), Operation::Write, Resource::topic("orders"));
    open().acls().add([allowed]).expect("added");
    machine.create_dir(Path::new("/data/cluster")).expect("made");
    let theirs = open().as_principal(Principal::user("mallory")).expect("a handle");
    assert_eq!(theirs.topic("orders").create().expect_err("nobody allowed it").kind(), "denied");
}
