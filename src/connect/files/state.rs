//! What the file sink stores in the broker: its offsets, and the files that it is about to publish.

use serde::{Deserialize, Serialize};

use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId};
#[cfg(feature = "parquet")]
use crate::connect::files::schema::Schema;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::state::BLOB_BYTES_MAX;

const VERSION: u32 = 1;

/// The sink's state. It is stored as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct State {
    version: u32,
    /// The topics by name. A re-created topic replaces the earlier one.
    pub(super) topics: SortedMap<String, TopicState>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TopicState {
    pub(super) id: u128,
    /// The start of the names of the topic's files. Within a series, no offset is in two files.
    pub(super) series: String,
    /// The offset in each partition below which all records are in published files.
    pub(super) next: SortedMap<PartitionId, Offset>,
    /// The file that starts at `next`, if it may have been published.
    pub(super) planned: SortedMap<PartitionId, PlannedFile>,
    /// The folder by date from which a start looks for later files. It only moves forward, and a file that goes to an earlier
    /// folder is [late](PlannedFile::is_late). It is empty if all folders must be searched.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) recent_from: String,
    #[cfg(feature = "parquet")]
    #[serde(default)]
    pub(super) schema: Schema,
}

/// A range of offsets whose file name is fixed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PlannedFile {
    /// The name, without the topic's directory.
    pub(super) name: String,
    /// The offset of the last record.
    pub(super) last: Offset,
    /// The random ID of the files that were planned together.
    pub(super) batch: u64,
    /// The file's index in that batch. With folders, that of its first part.
    pub(super) index: usize,
    /// A random number that stays the same when the file is built again. The first plans have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) id: Option<u64>,
    /// The folders by date that get a part of the range under this name, largest part first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) folders: Vec<String>,
    /// Whether one of those is before [`TopicState::recent_from`]. The plan is made again before each upload.
    #[serde(skip)]
    #[cfg_attr(not(feature = "s3"), expect(dead_code, reason = "a directory is always searched whole"))]
    pub(super) is_late: bool,
}

impl PlannedFile {
    /// Returns the parts of the range, one for each folder.
    pub(super) fn parts<'a>(&'a self, topic: &str) -> impl Iterator<Item = Part<'a>> {
        let mut directories = Vec::from_iter(self.folders.iter().map(|folder| format!("{topic}/{folder}")));
        if directories.is_empty() {
            directories.push(topic.into());
        }
        (self.index..).zip(directories).map(|(index, directory)| Part { directory, plan: self, index })
    }
}

/// One file in the target.
pub(super) struct Part<'a> {
    /// The path of its directory, below the target's root.
    pub(super) directory: String,
    pub(super) plan: &'a PlannedFile,
    /// Its index in the batch.
    pub(super) index: usize,
}

#[cfg(feature = "s3")]
impl Part<'_> {
    /// Returns the file's path below the target's root.
    pub(super) fn path(&self) -> String {
        format!("{}/{}", self.directory, self.plan.name)
    }
}

impl State {
    pub(super) fn load(context: &Context) -> Result<Self, ConnectorError> {
        let saved = context.saved_state();
        if saved.is_empty() {
            return Ok(Self { version: VERSION, topics: SortedMap::new() });
        }
        let Ok(mut state @ Self { version: VERSION, .. }) = serde_json::from_slice(&saved) else {
            let message = "a newer version of Headwater wrote the file sink's state; upgrade, or drop the pipeline";
            return Err(ConnectorError::fatal(message));
        };
        // A topic that the pipeline no longer reads may come back, so it is forgotten only when space is short.
        if saved.len() > BLOB_BYTES_MAX / 2 {
            let subscribed = context.ownership.state().topics;
            state.topics.retain(|name, _| subscribed.contains_key(name));
        }
        Ok(state)
    }

    /// Stores the state, and blocks until it is durable.
    pub(super) fn save(&self, context: &Context) -> Result<(), ConnectorError> {
        let encode = |state: &Self| serde_json::to_vec(state).ok().filter(|bytes| bytes.len() <= BLOB_BYTES_MAX);
        let bytes = encode(self);
        // Without the schemas, the files after a restart are still correct, but their columns can be narrower.
        #[cfg(feature = "parquet")]
        let bytes = bytes.or_else(|| {
            let mut smaller = self.clone();
            smaller.topics.values_mut().for_each(|topic| topic.schema = Schema::default());
            encode(&smaller)
        });
        let bytes = bytes.ok_or_else(|| {
            ConnectorError::fatal(
                "the file sink has too many partitions for its state; divide the topics among several pipelines",
            )
        })?;
        context.save_state(&bytes)
    }
}

impl TopicState {
    /// Returns a text that sorts after the names of the files that are published or planned in the series and partition of
    /// the file `name`, and before those of later ones. Returns `None` for a file of another series.
    pub(super) fn end_of_known_files(&self, name: &str) -> Option<String> {
        let partition: PartitionId = name.strip_prefix(&self.series)?.split('-').nth(1)?.parse().ok()?;
        let next = self.planned.get(&partition).map(|file| file.last + 1).or(self.next.get(&partition).copied());
        Some(format!("{}-{partition:05}-{:020}", self.series, next.unwrap_or(0)))
    }

    /// Returns the path up to which a search for later files can skip, once it has reached `path` below the topic's directory.
    #[cfg(feature = "s3")]
    pub(super) fn end_of_search_at(&self, path: &str) -> String {
        let (folder, file) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        if folder.starts_with("dt=") && path < self.recent_from.as_str() {
            return self.recent_from.clone();
        }
        // The files of earlier series come first in a folder.
        let known = self.end_of_known_files(file).unwrap_or_else(|| file.max(&self.series).into());
        format!("{folder}{known}")
    }

    /// Returns whether the sink has published the file `name` after it had this state, in this series or after a reset.
    pub(super) fn is_later_file(&self, name: &str) -> bool {
        match self.end_of_known_files(name) {
            Some(end) => name > end.as_str(),
            None => name > self.series.as_str() && name.split('-').nth(1) == self.series.split('-').nth(1),
        }
    }

    /// Records that the partition's planned file is published.
    pub(super) fn complete(&mut self, partition: PartitionId) {
        if let Some(file) = self.planned.remove(&partition) {
            self.next.insert(partition, file.last + 1);
        }
    }
}

#[cfg(all(test, feature = "parquet"))]
mod tests {
    use super::*;

    /// Pipelines that are running have this in their data directories.
    #[test]
    fn version_1_keeps_its_layout() {
        let saved = concat!(
            r#"{"version":1,"topics":{"orders":{"id":340282366920938463463374607431768211455,"series":"1-a","next":{"0":5},"#,
            r#""planned":{"0":{"name":"n.parquet","last":9,"batch":7,"index":0}},"schema":[["a","Null"],["b","Boolean"],"#,
            r#"["c","Integer"],["d","Long"],["e","Decimal"],["f","Double"],["g","Text"]]}}}"#,
        );
        assert_eq!(serde_json::to_string(&serde_json::from_str::<State>(saved).unwrap()).unwrap(), saved);
    }
}
