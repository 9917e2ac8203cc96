//! Tests of the Raft storage: openraft's own suite, and a model test of the WAL under power failures.
//!
//! They guard against a node that forgets a vote or an accepted entry, which would let the cluster commit conflicting
//! entries.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Waker};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::storage::{RaftStateMachine, StorageHelper};
use openraft::testing::{StoreBuilder, Suite, log_id};
use proptest::prelude::*;

use crate::broker::Broker;
use crate::broker::topic::context::{CLUSTER, IDENTITY};
use crate::cluster::raft::command::{Command, Item, RequestId};
use crate::cluster::raft::log_store::ShardLog;
use crate::cluster::raft::snapshot::ShardSnapshot;
use crate::cluster::raft::state_machine::{ShardCount, ShardState, StateMachine};
use crate::cluster::raft::wal::{Extent, Wal};
use crate::cluster::raft::{Entry, LogId, ShardId, StorageError, Types, Vote};
use crate::common::record::Record;
use crate::common::shard_layout::Layout;
use crate::platform::fs::Simulated;
use crate::platform::fs::replace::replace_file;
use crate::platform::sync::{AtomicU64, Ordering};

/// The smallest segment size, so that the log rolls and deletes segments often.
const SEGMENT_BYTES: u64 = 64 << 10;
const SHARDS: ShardId = 3;

fn broker(machine: &Simulated) -> Broker {
    let builder = Broker::builder().fs(machine.clone()).data_dir("/data").min_free_bytes(0);
    let broker = builder.for_node().open().expect("the broker opens");
    // A directory with a Raft log and no identity does not open again.
    let (context, dir) = (broker.registry().context(), broker.data_dir().join(CLUSTER));
    context.make_dir(&dir).expect("made");
    replace_file(&*context.fs, &dir, "identity.new", &dir.join(IDENTITY), b"").expect("written");
    broker
}

fn wal(broker: &Broker, is_new: bool) -> Wal {
    Wal::open(broker.registry().context(), is_new, SEGMENT_BYTES).expect("the log opens")
}

struct Stores;

impl StoreBuilder<Types, ShardLog, StateMachine, Broker> for Stores {
    async fn build(&self) -> Result<(Broker, ShardLog, StateMachine), StorageError> {
        let broker = broker(&Simulated::memory());
        let log = ShardLog { wal: wal(&broker, true).into(), shard: 0, node: 1, snapshot_index: None, stager: None };
        let metadata =
            ShardState::open(broker.registry(), &ShardCount::new(Layout::plain(2)), 0, None).expect("the ledger opens");
        Ok((broker, log, StateMachine(metadata)))
    }
}

#[test]
fn storage_passes_openraft_suite() {
    Suite::test_all(Stores).expect("no storage error");
}

/// As in figure 8 of the Raft paper, an entry of term 2 is committed although this node has one of term 3.
#[test]
fn log_that_ends_before_the_snapshot_is_purged_whatever_its_term() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    runtime.block_on(async {
        let (_broker, mut log, mut machine) = Stores.build().await.expect("the stores open");
        let blank = |log_id| Entry { log_id, payload: EntryPayload::Blank };
        let (stale, applied) = (log_id(3, 1, 1), log_id(2, 2, 4));
        log.wal.append(0, [log_id(1, 1, 0), stale].map(blank)).expect("appended");
        machine.apply([blank(applied)]).await.expect("applied");

        StorageHelper::new(&mut log, &mut machine).get_initial_state().await.expect("a state");
        assert_eq!(log.wal.extent(0).last, Some(stale), "openraft no longer needs `finish_purge`");

        log.finish_purge(&mut machine).await.expect("purged");
        assert_eq!(log.wal.extent(0), Extent { purged: Some(applied), last: Some(applied) });
    });
}

/// Otherwise a re-elected leader could serve consumers without knowing the shard's open transactions.
#[test]
fn shard_resumes_only_after_metadata_reaches_snapshot_dependency() {
    let broker = broker(&Simulated::memory());
    let first =
        ShardState::open(broker.registry(), &ShardCount::new(Layout::plain(2)), 0, None).expect("the ledger opens");
    first.applied().advance(4);
    let home = broker.registry().context();
    home.make_dir(&home.dir.join("cluster")).expect("made");
    ShardSnapshot { after: 5, ..ShardSnapshot::default() }.write(home, 1).expect("written");
    let mut machine = StateMachine(
        ShardState::open(broker.registry(), &ShardCount::new(Layout::plain(2)), 1, Some(&first))
            .expect("the ledger opens"),
    );
    let mut applying = pin!(machine.apply([Entry { log_id: log_id(1, 1, 1), payload: EntryPayload::Blank }]));
    let mut context = Context::from_waker(Waker::noop());
    assert!(applying.as_mut().poll(&mut context).is_pending());
    first.applied().advance(5);
    assert!(applying.poll(&mut context).is_ready());
}

/// A full node acts on deletions before it applies them. One that the state machine skips would empty a live topic.
#[test]
fn command_filter_predicts_which_commands_are_applied() {
    const CLIENT: u64 = RequestId::CLIENT_BIT | 1;
    let broker = broker(&Simulated::memory());
    let state =
        ShardState::open(broker.registry(), &ShardCount::new(Layout::plain(2)), 0, None).expect("the state opens");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let (mut machine, mut index) = (StateMachine(state.clone()), 0);
    let mut is_applied = |origin| {
        index += 1;
        let (name, before) = (index.to_string(), state.members().last_id);
        let items = vec![Item::RegisterNode { address: name.clone(), name, attempt: index }];
        let payload = EntryPayload::Normal(Command { origin, at: 0, after: 0, items });
        runtime.block_on(machine.apply([Entry { log_id: log_id(1, 1, index), payload }])).expect("applied");
        state.members().last_id > before
    };
    let id = |(node, incarnation, number)| RequestId { node, incarnation, number };
    assert_eq!([(1, 1, 5), (CLIENT, 1, 5)].map(id).map(&mut is_applied), [true; 2]);

    let mut filter = state.command_filter();
    let ahead = [(1, 1, 5), (CLIENT, 1, 4), (1, 1, 7), (1, 1, 6), (2, 1, 1), (1, 2, 1), (1, 1, 8)].map(id);
    let expected = [false, false, true, false, true, true, false];
    assert_eq!(ahead.map(|origin| filter.admits(origin)), expected);
    assert_eq!(ahead.map(is_applied), expected);
}

/// Without its admission, a transaction's batches are rejected, so the later ones would not match those in the log.
#[test]
fn replay_ends_where_a_deleted_topic_misses_an_admission() {
    let (broker, count) = (broker(&Simulated::memory()), ShardCount::new(Layout::plain(2)));
    let topic = broker.topic("t").create().expect("created");
    topic.producer().expect("a producer").send_batch(&vec![Record::new("v"); 3]).expect("sent");
    let first = ShardState::open(broker.registry(), &count, 0, None).expect("the state opens");
    let mut machine =
        StateMachine(ShardState::open(broker.registry(), &count, 1, Some(&first)).expect("the state opens"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let mut is_applied = |number, item| {
        let origin = RequestId { node: 1, incarnation: 1, number };
        let payload = EntryPayload::Normal(Command { origin, at: 0, after: 0, items: vec![item] });
        runtime.block_on(machine.apply([Entry { log_id: log_id(1, 1, number), payload }])).expect("applied")[0].0[0]
            .is_ok()
    };
    let place = (topic.id().0, 0);
    let append = |count| Item::Append {
        place,
        expected: None,
        count,
        max_timestamp: 0,
        batch: crate::batch::filler(count).to_vec().into(),
    };
    assert!(is_applied(1, append(1)));
    broker.delete_topic("t").expect("deleted");
    assert!(!is_applied(2, Item::Admit { place, producer_id: 1, epoch: 0, coordinator: 1 }));
    assert!(!is_applied(3, append(5)));
}

// ── Model test of the WAL ──

#[derive(Clone, Debug)]
enum Step {
    /// Appends the given number of entries, each of the given size.
    Append(ShardId, u8, usize),
    /// Truncates the given number of entries from the end.
    Cut(ShardId, u64),
    /// Purges all but about the given number of entries. Small values purge past the end of the log.
    Purge(ShardId, u64),
    Vote(ShardId),
    CarryForward(ShardId),
    /// Cuts the power between two steps, with the given crash seed.
    PowerCut(u64),
    /// Cuts the power at the given file operation of the next step.
    PowerCutAt(u64),
}

/// The expected contents of a shard's log.
#[derive(Clone, PartialEq, Debug, Default)]
struct Model {
    vote: Option<Vote>,
    purged: Option<LogId>,
    entries: Vec<Entry>,
}

impl Model {
    fn last(&self) -> Option<LogId> {
        self.entries.last().map(|entry| entry.log_id).or(self.purged)
    }

    fn of(wal: &Wal, shard: ShardId) -> Self {
        Self::try_of(wal, shard).expect("it can be read")
    }

    /// Reads a shard's state from the WAL. Fails if the power is cut during the read.
    fn try_of(wal: &Wal, shard: ShardId) -> crate::common::error::Result<Self> {
        let Extent { purged, last } = wal.extent(shard);
        let entries = wal.read(shard, 0..u64::MAX, usize::MAX)?;
        let this = Self { vote: wal.vote(shard), purged, entries };
        assert_eq!(this.last(), last, "what the log says of its end");
        Ok(this)
    }
}

fn step() -> impl Strategy<Value = Step> {
    let shard = || 0..SHARDS;
    prop_oneof![
        6 => (shard(), 1..5_u8, 0..9000_usize).prop_map(|(shard, count, bytes)| Step::Append(shard, count, bytes)),
        1 => (shard(), 0..4_u64).prop_map(|(shard, back)| Step::Cut(shard, back)),
        2 => (shard(), 0..6_u64).prop_map(|(shard, kept)| Step::Purge(shard, kept)),
        1 => shard().prop_map(Step::Vote),
        2 => shard().prop_map(Step::CarryForward),
        1 => any::<u64>().prop_map(Step::PowerCut),
        1 => (0..12_u64).prop_map(Step::PowerCutAt),
    ]
}

fn entry(number: u64, index: u64, bytes: usize) -> Entry {
    let origin = RequestId { node: 1, incarnation: 1, number };
    let (place, batch) = ((7, 0), Bytes::from(vec![number as u8; bytes]));
    let items = vec![Item::Append { place, expected: None, count: 1, max_timestamp: 0, batch }];
    let command = Command { origin, at: 0, after: 0, items };
    Entry { log_id: log_id(number, 1, index), payload: EntryPayload::Normal(command) }
}

/// Applies a step to the WAL and to the model. Returns whether the WAL succeeded, and every state that a power failure
/// during the step may leave, ending with the complete one.
fn take(wal: &Wal, shard: ShardId, model: &Model, step: &Step, number: u64) -> (bool, Vec<Model>) {
    let mut states = vec![model.clone()];
    let mut after = model.clone();
    let next = model.last().map_or(0, |last| last.index + 1);
    let done = match *step {
        Step::Append(_, count, bytes) => {
            let entries: Vec<Entry> = (next..next + u64::from(count)).map(|at| entry(number, at, bytes)).collect();
            for entry in &entries {
                after.entries.push(entry.clone());
                states.push(after.clone());
            }
            wal.append(shard, entries)
        }
        Step::Cut(_, back) => {
            after.entries.truncate(after.entries.len().saturating_sub(back as usize));
            let from = after.last().map_or(0, |last| last.index + 1);
            wal.cut(shard, from)
        }
        Step::Purge(_, kept) => {
            let index = (next + 2).saturating_sub(kept);
            if after.purged.is_some_and(|purged| purged.index >= index) {
                return (true, states);
            }
            let known = after.entries.iter().map(|entry| entry.log_id).find(|id| id.index == index);
            let last = known.unwrap_or(log_id(number, 1, index));
            after.purged = Some(last);
            after.entries.retain(|entry| entry.log_id.index > index);
            wal.purge(shard, last).and_then(|()| wal.delete_old_segments())
        }
        Step::CarryForward(_) => wal.carry_forward(shard).and_then(|()| wal.delete_old_segments()),
        _ => {
            after.vote = Some(Vote::new(number, 1));
            wal.save_vote(shard, Vote::new(number, 1))
        }
    };
    states.push(after);
    (done.is_ok(), states)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn wal_keeps_acknowledged_writes_across_power_failures(steps in proptest::collection::vec(step(), 1..60)) {
        let mut machine = Simulated::new(1);
        let mut models: BTreeMap<ShardId, Model> = (0..SHARDS).map(|shard| (shard, Model::default())).collect();
        let mut here = broker(&machine);
        let mut log = wal(&here, true);
        for (number, step) in (1..).zip(&steps) {
            let shard = match step {
                Step::Append(shard, ..) | Step::Cut(shard, _) | Step::Purge(shard, _) | Step::Vote(shard) => *shard,
                Step::CarryForward(shard) => *shard,
                Step::PowerCutAt(at) => {
                    let left = AtomicU64::new(*at);
                    // Relaxed: one thread counts.
                    let is_it = move || left.fetch_sub(1, Ordering::Relaxed) == 0;
                    machine.on_operation(move |machine, _| if is_it() { machine.cut_power() });
                    continue;
                }
                Step::PowerCut(seed) => {
                    machine.cut_power();
                    drop((log, here));
                    machine = machine.crash(*seed);
                    here = broker(&machine);
                    log = wal(&here, false);
                    for (shard, model) in &models {
                        prop_assert_eq!(&Model::of(&log, *shard), model, "shard {} after a power cut", shard);
                    }
                    continue;
                }
            };
            let (is_done, mut states) = take(&log, shard, &models[&shard], step, number);
            if !is_done {
                drop((log, here));
                machine = machine.crash(number);
                here = broker(&machine);
                log = wal(&here, false);
                let found = Model::of(&log, shard);
                prop_assert!(states.contains(&found), "shard {} has neither before nor after: {:?}", shard, found);
                states.push(found);
            }
            models.insert(shard, states.pop().expect("there is one"));
            if models.keys().any(|shard| Model::try_of(&log, *shard).is_err()) {
                drop((log, here));
                machine = machine.crash(number);
                here = broker(&machine);
                log = wal(&here, false);
            }
            for (shard, model) in &models {
                prop_assert_eq!(&Model::of(&log, *shard), model, "shard {} after {:?}", shard, step);
            }
        }
    }
}
