//! Row 14: power loss or a kill at every operation while ACLs and quotas change.
//!
//! Acknowledged changes must survive, and each change must be atomic. Once an ACL has existed, a principal without
//! permission must stay denied, even if all ACLs are removed again.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use headwater::fs::Simulated;
use headwater::{Acl, Broker, Operation, Principal, Quota, QuotaEntity, Resource};

use crate::random::Random;
use crate::session::lock;

#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) states: AtomicU64,
    pub(crate) changes: AtomicU64,
}

/// The stored ACLs and quota.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Stored {
    acls: BTreeSet<Acl>,
    /// The default topic quota for producing, in bytes per second.
    quota: Option<u64>,
}

#[derive(Default)]
struct World {
    acked: Stored,
    in_flight: Option<Stored>,
    /// True once the creation of an ACL has been acknowledged.
    is_closed: bool,
    violation: Option<String>,
}

impl World {
    fn check(&self, fs: &Simulated) -> Result<(), String> {
        let broker = open(fs)?;
        let text = |error: headwater::Error| error.to_string();
        let acls = broker.acls().list().map_err(text)?.into_iter().collect();
        let quota = broker.quotas().list().map_err(text)?.first().and_then(|(_, quota)| quota.produce_bytes);
        let found = Stored { acls, quota };
        if found != self.acked && self.in_flight.as_ref() != Some(&found) {
            return Err(format!(
                "found {found:?}, but {:?} was acked and {:?} is in flight",
                self.acked, self.in_flight
            ));
        }
        let stranger = broker.as_principal(Principal::user("stranger")).map_err(text)?;
        let is_out = stranger.topic("t").create().is_err_and(|error| error.kind() == "denied");
        if self.is_closed && !is_out {
            return Err("an ACL has existed, but a user without permission can create topics again".into());
        }
        Ok(())
    }
}

fn open(fs: &Simulated) -> Result<Broker, String> {
    let builder = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0);
    builder.open().map_err(|error| format!("cannot open the broker: {error}"))
}

fn acl(number: u64) -> Acl {
    Acl::allow(Principal::user("alice"), Operation::Read, Resource::topic(format!("topic-{number}")))
}

/// Makes twelve random changes on one disk, and checks a crash at every disk operation.
pub(crate) fn run_seed(seed: u64, tally: &Arc<Tally>) -> Result<(), String> {
    let mut random = Random::new(seed);
    let fs = crate::platform::machine(random.next());
    let broker = open(&fs)?;
    let world: Arc<Mutex<World>> = Arc::default();
    let (watched, forks, counted) = (Arc::clone(&world), Mutex::new(random.clone()), Arc::clone(tally));
    fs.on_operation(move |fs, _| {
        let mut world = lock(&watched);
        let mut random = lock(&forks);
        let fork = if random.one_in(3) { fs.kill() } else { fs.crash(random.next()) };
        counted.states.fetch_add(1, Ordering::Relaxed);
        let checked = world.check(&fork);
        world.violation = world.violation.take().or(checked.err());
    });
    for _ in 0..12 {
        let before = lock(&world).acked.clone();
        let mut after = before.clone();
        let some: Vec<Acl> = (0..1 + random.below(3)).map(|_| acl(random.below(5))).collect();
        let kind = random.below(3);
        match kind {
            0 => after.acls.extend(some.iter().cloned()),
            1 => after.acls.retain(|acl| !some.contains(acl)),
            _ => after.quota = Some(random.below(4)).filter(|bytes| *bytes > 0),
        }
        lock(&world).in_flight = Some(after.clone());
        let changed = match kind {
            0 => broker.acls().add(some),
            1 => broker.acls().remove(|acl| some.contains(acl)).map(drop),
            _ => {
                broker.quotas().set(QuotaEntity::Topic(None), Quota { produce_bytes: after.quota, ..Quota::default() })
            }
        };
        changed.map_err(|error| format!("a change failed: {error}"))?;
        tally.changes.fetch_add(1, Ordering::Relaxed);
        let mut world = lock(&world);
        world.is_closed |= !after.acls.is_empty();
        (world.acked, world.in_flight) = (after, None);
        if let Some(violation) = world.violation.take() {
            return Err(violation);
        }
    }
    fs.on_operation(|_, _| {});
    Ok(())
}
