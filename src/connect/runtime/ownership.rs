//! The right to run a pipeline or to change its state.
//!
//! Reserving the pipeline's group keeps other instances waiting. A cluster node may not notice at once that it has lost
//! the reservation, so each new owner also writes a random number to the pipeline's row, and checks it
//! at every write and before every read of records.

use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::group::exclusive::ExclusiveGroup;
use crate::broker::group::offsets::Commit;
use crate::broker::pipeline_status::PipelineKind;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PIPELINE_GROUP_PREFIX, TopicIdPartition};
use crate::connect::runtime::fingerprint::Fingerprint;
use crate::connect::runtime::state::{PipelineStore, SinkState, SourceState, StoredPipeline};
use crate::platform::sync::plain::Mutex;

/// The longest name of a pipeline. The names of its group and of its producers are built from it.
const NAME_LEN_MAX: usize = 200;

/// Returns the name of the pipeline's consumer group, which is also the name of its idempotent producers.
pub(in crate::connect) fn group_of(pipeline: &str) -> String {
    format!("{PIPELINE_GROUP_PREFIX}{pipeline}")
}

/// Validates a pipeline's name.
///
/// # Errors
/// [`Error::InvalidName`], or [`Error::InvalidConfig`] if it is too long.
pub(in crate::connect) fn check_name(name: &str) -> Result<()> {
    crate::common::types::check_name("pipeline name", name)?;
    if name.len() > NAME_LEN_MAX {
        let limit = format!("it must have at most {NAME_LEN_MAX} characters");
        return Err(Error::InvalidConfig { setting: "pipeline name", value: name.into(), limit });
    }
    Ok(())
}

/// The exclusive right to run a pipeline and to change its row.
pub(in crate::connect) struct Ownership {
    broker: Broker,
    name: String,
    store: Arc<PipelineStore>,
    /// The reservation, until it is released. A connector may keep its context for longer.
    group: Mutex<Option<Arc<ExclusiveGroup>>>,
    /// The row as this owner last wrote it.
    row: Mutex<StoredPipeline>,
    /// The offsets of the group, as this owner last committed them.
    committed: Mutex<SortedMap<TopicIdPartition, Offset>>,
    /// Whether a write of the row has failed, so that `row` may be wrong.
    has_failed: Mutex<bool>,
    /// The last record that a sink has received from each partition.
    pub(super) fingerprints: Mutex<SortedMap<TopicIdPartition, Fingerprint>>,
}

impl Ownership {
    /// Takes over the pipeline `name`, and creates its row if there is none.
    ///
    /// # Errors
    /// [`Error::GroupInUse`] if another instance runs it, [`Error::InvalidConfig`] if its row belongs to another kind
    /// of pipeline or connector, or an error of the log.
    pub(in crate::connect) fn take(broker: &Broker, name: &str, kind: PipelineKind, connector: &str) -> Result<Self> {
        let store = PipelineStore::of(broker)?;
        let group = broker.all_groups().take(&group_of(name))?;
        let new = StoredPipeline {
            owner: broker.registry().context().fs.random(),
            kind,
            connector: connector.into(),
            failure: String::new(),
            topics: SortedMap::new(),
            source: SourceState::default(),
            sink: SinkState::default(),
        };
        let mut row = new.clone();
        store.change(name, |stored| {
            let stored = stored.unwrap_or_else(|| new.clone());
            if (stored.kind, &*stored.connector) != (kind, connector) {
                let (kind, connector) = (stored.kind.as_str(), stored.connector);
                let limit =
                    format!("it has the state of a {connector} {kind}; drop that pipeline, or use another name");
                return Err(Error::InvalidConfig { setting: "pipeline name", value: name.into(), limit });
            }
            row = StoredPipeline { owner: new.owner, failure: String::new(), ..stored };
            Ok(Some(row.clone()))
        })?;
        let committed = Mutex::new(group.committed().into_iter().map(|(place, offset, _)| (place, offset)).collect());
        let (group, row, has_failed) = (Mutex::new(Some(Arc::new(group))), Mutex::new(row), Mutex::new(false));
        Ok(Self {
            broker: broker.clone(),
            name: name.into(),
            store,
            group,
            row,
            committed,
            has_failed,
            fingerprints: Mutex::default(),
        })
    }

    pub(in crate::connect) fn name(&self) -> &str {
        &self.name
    }

    pub(in crate::connect) fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Returns the pipeline's row.
    pub(in crate::connect) fn state(&self) -> StoredPipeline {
        self.row.lock().clone()
    }

    /// Returns the pipeline's group.
    ///
    /// # Errors
    /// [`Error::Evicted`] or [`Error::GroupInUse`] if the ownership has ended, or [`Error::Closed`].
    pub(in crate::connect) fn group(&self) -> Result<Arc<ExclusiveGroup>> {
        self.broker.registry().context().check_open()?;
        let group = self.group.lock().clone().ok_or(Error::Closed { what: "the pipeline" })?;
        group.check()?;
        // A node reserves the group again by itself after an election, even if another has owned the pipeline since.
        let owner = self.row.lock().owner;
        if self.store.owner(&self.name)? != Some(owner) {
            return Err(Error::GroupInUse { group: group_of(&self.name) });
        }
        Ok(group)
    }

    /// Returns whether the ownership may have ended, and must be taken anew.
    pub(in crate::connect) fn is_in_doubt(&self) -> bool {
        self.group().is_err() || *self.has_failed.lock()
    }

    /// Returns the offsets of the pipeline's group.
    pub(in crate::connect) fn committed(&self) -> SortedMap<TopicIdPartition, Offset> {
        self.committed.lock().clone()
    }

    /// Commits offsets to the pipeline's group, and blocks until they are durable if `is_durable` is set.
    ///
    /// # Errors
    /// Those of [`group`](Self::group), or an error of the log.
    pub(in crate::connect) fn commit(
        &self,
        offsets: &SortedMap<TopicIdPartition, Offset>,
        is_durable: bool,
    ) -> Result<()> {
        let commits = offsets.iter().map(|(&(topic, partition), &offset)| Commit { topic, partition, offset });
        match (self.group()?, commits.collect::<Vec<_>>()) {
            (_, commits) if commits.is_empty() => {}
            (group, commits) if is_durable => group.commit_durably(&commits, "")?,
            (group, commits) => group.commit(&commits, "")?,
        }
        self.committed.lock().extend(offsets);
        Ok(())
    }

    /// Ends the reservation, so that another instance can take over.
    pub(in crate::connect) fn release(&self) {
        let _group = self.group.lock().take();
    }

    /// Changes the pipeline's row, and blocks until the change is durable.
    ///
    /// # Errors
    /// [`Error::GroupInUse`] if another instance has taken over, or an error of the log.
    pub(in crate::connect) fn update(&self, change: impl FnOnce(&mut StoredPipeline)) -> Result<()> {
        let mut row = self.state();
        change(&mut row);
        self.replace(Some(&row))?;
        *self.row.lock() = row;
        Ok(())
    }

    /// Deletes the pipeline's row.
    ///
    /// # Errors
    /// Those of [`update`](Self::update).
    pub(in crate::connect) fn delete(&self) -> Result<()> {
        self.replace(None)
    }

    fn replace(&self, row: Option<&StoredPipeline>) -> Result<()> {
        let owner = self.row.lock().owner;
        let replaced = self.store.change(&self.name, |stored| match stored {
            Some(stored) if stored.owner == owner => Ok(row.cloned()),
            _ => Err(Error::GroupInUse { group: group_of(&self.name) }),
        });
        *self.has_failed.lock() = replaced.is_err();
        replaced
    }
}
