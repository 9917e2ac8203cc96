//! Checks a data directory as a whole: do its top-level files exist, and do they belong together?
//!
//! The broker, `headwater verify` and backups all call [`check`], so they agree. Nothing here writes, and a broker may be
//! running meanwhile. Files inside a partition's directory are checked by `storage::recovery`.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::broker::partition::producer_state::ids::{self, NEXT_ID_MARKER, PRODUCERS};
use crate::broker::topic::context::{CLUSTER, IDENTITY, parse_partition_dir};
use crate::broker::topic::metadata::{META, MetadataStore, proves_meta_existed};
use crate::common::error::{Error, Result};
#[cfg(any(feature = "queues", feature = "http"))]
use crate::common::node_identity::Identity;
use crate::common::sorted::CompactSort;
use crate::platform::fs::Fs;
use crate::storage::activity::layout::ACTIVITY;
use crate::storage::activity::writer::has_activity_file;
use crate::storage::control_file::{Control, Owner};
use crate::storage::file_name::{FileName, partition_dir};
use crate::storage::shared_log::view::WalView;

/// The name of the file that a broker keeps locked while it has the data directory open (format rule F-2).
pub(crate) const LOCK: &str = "LOCK";
/// The subdirectory of the data directory that contains one directory per partition (format rule F-4).
pub(crate) const TOPICS: &str = "topics";
/// The name of the marker file of an incomplete backup. It is removed once all other files of the backup are durable.
pub(crate) const BACKUP_UNFINISHED: &str = "backup-unfinished";
/// The name of the empty file that shows that the directory has had a `cluster/identity` (format rule F-56).
pub(crate) const NODE_MARKER: &str = "cluster-node";

/// Names that file systems, operating systems and version control put into a directory that its user considers empty.
const SYSTEM_NAMES: [&str; 18] = [
    "lost+found",
    "aquota.user",
    "aquota.group",
    ".snapshot",
    ".snapshots",
    ".zfs",
    ".DS_Store",
    ".fseventsd",
    ".Spotlight-V100",
    ".TemporaryItems",
    ".Trashes",
    ".Trash",
    "System Volume Information",
    "$RECYCLE.BIN",
    "Thumbs.db",
    "desktop.ini",
    ".keep",
    ".gitkeep",
];

/// The largest accepted difference between the next free producer ID in the `producers` file and the copy of it in the
/// name of the empty file `next-producer-id-<ID>`. The copy can lag, because that file's rename is not fsynced.
///
/// Each data directory starts at a random ID below 2^61, so a larger difference means that the `producers` file comes
/// from another directory.
const MARKER_LAG_MAX: i64 = 1 << 32;

/// Returns whether `name` is a file that system tools create, and that is ignored when checking that a directory is
/// empty.
pub(crate) fn is_system_name(name: &str) -> bool {
    SYSTEM_NAMES.contains(&name) || name.starts_with(".Trash-")
}

/// Returns whether a file or directory called `name` shows that a broker has used its parent as a data directory.
pub(crate) fn is_broker_name(name: &str) -> bool {
    [LOCK, META, TOPICS, BACKUP_UNFINISHED].contains(&name) || proves_meta_existed(name)
}

/// The start of the names of the files with a channel's latest acks (F-86).
pub(crate) const ACKS_PREFIX: &str = "acks-";

/// Returns whether `name` is that of an entry of a data directory that a broker or `headwater serve` creates, and that has
/// content.
pub(crate) fn is_own_name(name: &str) -> bool {
    // A file that is being replaced has a temporary name.
    let name = name.strip_suffix(".new").unwrap_or(name);
    [LOCK, META, PRODUCERS, ACTIVITY, TOPICS, CLUSTER, "quarantine"].contains(&name)
        || ["wal-", "pipeline-", ACKS_PREFIX].iter().any(|prefix| name.starts_with(prefix))
}

/// Lists a directory, or returns `None` if it does not exist.
pub(crate) fn list(fs: &dyn Fs, dir: &Path) -> Result<Option<Vec<String>>> {
    match fs.list(dir) {
        Ok(names) => Ok(Some(names)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => Err(invalid_directory(dir, "it is a file")),
        Err(error) => Err(Error::io("list", dir, error)),
    }
}

/// Fails if `dir` contains unrelated files and none that a broker creates, so that another program's directory is not
/// used as a data directory. Accepts a directory that does not exist.
pub(crate) fn check_not_foreign(fs: &dyn Fs, dir: &Path) -> Result<()> {
    let names = list(fs, dir)?.unwrap_or_default();
    let is_harmless = |name: &str| is_system_name(name) || name == ACTIVITY && has_activity_file(fs, dir);
    match names.iter().find(|name| !is_harmless(name)) {
        Some(foreign) if !names.iter().any(|name| is_broker_name(name)) => {
            Err(invalid_directory(dir, format!("it contains {foreign:?}")))
        }
        _ => Ok(()),
    }
}

/// Fails unless `dir` exists and contains a file that shows that a broker has used it as a data directory.
pub(crate) fn check_used(fs: &dyn Fs, dir: &Path) -> Result<()> {
    match list(fs, dir)? {
        None => Err(invalid_directory(dir, "there is no such directory")),
        Some(names) if names.iter().any(|name| is_broker_name(name)) => Ok(()),
        Some(_) => Err(invalid_directory(dir, "it contains no topics")),
    }
}

/// Checks that the top-level files of the data directory `dir`, such as `meta`, `producers` and `topics/`, are
/// consistent with each other. Returns the list of topics.
///
/// # Errors
/// [`Error::NotADataDirectory`] names the file and the remedy; [`Error::UnsupportedVersion`], [`Error::Io`].
pub(crate) fn check(fs: &Arc<dyn Fs>, dir: &Path) -> Result<MetadataStore> {
    // List the directories before reading `meta`, so that `meta` covers every topic that a running broker has written
    // to by the time of the listing.
    let names = list(&**fs, dir)?.unwrap_or_default();
    if names.iter().any(|name| name == BACKUP_UNFINISHED) {
        return Err(invalid_directory(
            dir,
            "it is a backup that was not finished; delete it and make the backup again",
        ));
    }
    let partitions = partitions(&**fs, dir)?;
    let meta = MetadataStore::open(Arc::clone(fs), dir.into())?;
    if !meta.has_file() && seeded_bug!("missing_meta_ignored") {
        return Ok(meta);
    }
    let is_node = check_identity(&**fs, dir)?;
    if !is_node && names.iter().any(|name| name == NODE_MARKER) {
        let reason = format!(
            "it belongs to a cluster node, but `{CLUSTER}/` is missing; restore it, or start the node with an empty \
             directory, and it copies the data from the other nodes; if no other node is left, delete `{NODE_MARKER}` \
             to open this node's part of the records as a standalone broker"
        );
        return Err(invalid_directory(dir, reason));
    }
    let unlisted = unlisted(fs, dir, Some(&meta), partitions.as_deref().unwrap_or_default(), is_node)?;
    let salvage = "`headwater dump` can still read the records";
    if !meta.has_file() && (!unlisted.is_empty() || names.iter().any(|name| proves_meta_existed(name))) {
        return Err(invalid_directory(
            dir,
            format!("`{META}`, the list of its topics, is missing; restore it from a backup; {salvage}"),
        ));
    }
    if let Some(Owner { topic, partition }) = unlisted.first() {
        let reason = format!(
            "`{META}` is outdated or from another directory: it does not list {TOPICS}/{topic}-{partition}, which holds \
             records; restore the right `{META}`, or move the {} unlisted partition(s) elsewhere; {salvage}",
            unlisted.len()
        );
        return Err(invalid_directory(dir, reason));
    }
    // A node fetches missing partitions from the other nodes.
    if partitions.is_none() && !is_node && !meta.topics().is_empty() {
        let reason = format!(
            "`{TOPICS}/` is missing although `{META}` lists topics; mount it or restore it from a backup; to continue \
             without their records, create it empty and skip corrupt data"
        );
        return Err(invalid_directory(dir, reason));
    }
    match check_producers(&**fs, dir, &names) {
        // F-18: an unsupported version is reported later, when a producer needs the file.
        Ok(()) | Err(Error::UnsupportedVersion { .. }) => Ok(meta),
        Err(error) => Err(error),
    }
}

/// Returns the partitions that have a directory, in order, or `None` if `topics/` does not exist.
pub(crate) fn partitions(fs: &dyn Fs, dir: &Path) -> Result<Option<Vec<Owner>>> {
    Ok(list(fs, &dir.join(TOPICS))?.map(|names| {
        let mut owners: Vec<Owner> = names.iter().filter_map(|name| parse_partition_dir(name)).collect();
        owners.compact_sort_by_key(|owner| (owner.topic, owner.partition));
        owners
    }))
}

/// Returns the entries of `partitions`, which is sorted, that are missing from the `meta` file although records were written to them.
///
/// The broker durably adds a partition to `meta` before the first append. An interrupted topic creation therefore
/// leaves only empty directories, which are not returned.
///
/// A running broker may create or delete a topic during the check, and the shared log keeps the records of a deleted
/// one. A partition is therefore returned only if a second look at `meta` agrees, and its directory still exists after
/// that: `meta` forgets a deleted topic only when its directories are gone.
pub(crate) fn unlisted(
    fs: &Arc<dyn Fs>,
    dir: &Path,
    meta: Option<&MetadataStore>,
    partitions: &[Owner],
    is_node: bool,
) -> Result<Vec<Owner>> {
    let suspects = unlisted_in(&**fs, dir, meta, partitions, is_node)?;
    if suspects.is_empty() || meta.is_none() {
        return Ok(suspects);
    }
    let meta = MetadataStore::open(Arc::clone(fs), dir.into())?;
    let mut remaining = self::partitions(&**fs, dir)?.unwrap_or_default();
    let key = |owner: &Owner| (owner.topic, owner.partition);
    remaining.retain(|owner| suspects.binary_search_by_key(&key(owner), key).is_ok());
    unlisted_in(&**fs, dir, Some(&meta), &remaining, is_node)
}

/// Returns the entries of `partitions` that have records and that `meta`, as it was read, does not list.
fn unlisted_in(
    fs: &dyn Fs,
    dir: &Path,
    meta: Option<&MetadataStore>,
    partitions: &[Owner],
    is_node: bool,
) -> Result<Vec<Owner>> {
    let (counts, deleted) = meta.map(|meta| (meta.partition_counts(), meta.deleted())).unwrap_or_default();
    // A node that replays its Raft log may list fewer partitions of a topic than it has had.
    let is_listed = |owner: &Owner| counts.get(&owner.topic).is_some_and(|count| is_node || owner.partition < *count);
    let candidates: Vec<_> =
        partitions.iter().filter(|owner| !is_listed(owner) && !deleted.contains(&owner.topic)).collect();
    // After a power loss, all records of a partition may be in the shared write-ahead log.
    let wal = if candidates.is_empty() { WalView::default() } else { WalView::open(fs, dir)? };
    let mut unlisted = Vec::new();
    for owner in candidates {
        let dir = partition_dir(&dir.join(TOPICS), owner.topic, owner.partition);
        let is_segment =
            |name: &String| matches!(FileName::parse(name), Some(FileName::Segment(_) | FileName::Swap(_)));
        if wal.has_records(*owner)
            || list(fs, &dir)?.unwrap_or_default().iter().any(is_segment)
            || Control::read(fs, &dir, *owner)?.is_some_and(|control| control.recovery_point.offset > 0)
        {
            unlisted.push(*owner);
        }
    }
    Ok(unlisted)
}

/// Returns whether the data directory belongs to a cluster node. Fails if it has Raft state but no `cluster/identity`
/// file (format rule F-27).
fn check_identity(fs: &dyn Fs, dir: &Path) -> Result<bool> {
    let names = list(fs, &dir.join(CLUSTER))?.unwrap_or_default();
    let is_node = names.iter().any(|name| name == IDENTITY);
    if !is_node && names.iter().any(|name| name == "log" || name.starts_with("shard-")) {
        let reason = format!(
            "it belongs to a cluster node, but `{CLUSTER}/{IDENTITY}` is missing; start the node with an empty \
             directory, and it copies the data from the other nodes"
        );
        return Err(invalid_directory(dir, reason));
    }
    Ok(is_node)
}

/// Fails if the `producers` file, which stores the allocated producer IDs (format rule F-19), is corrupt, missing,
/// outdated or from another directory. `names` lists the files in `dir`.
///
/// With an outdated file the broker would give out producer ids again, and drop new records as duplicates. Without the
/// file, named producers would get new ids and store their records a second time.
fn check_producers(fs: &dyn Fs, dir: &Path, names: &[String]) -> Result<()> {
    let next = ids::read_file(fs, dir)?.map(|table| table.next);
    let marked = names.iter().filter_map(|name| name.strip_prefix(NEXT_ID_MARKER)?.parse::<i64>().ok()).max();
    let Some(marked) = marked else { return Ok(()) };
    let state = match next {
        Some(next) if (0..MARKER_LAG_MAX).contains(&next.saturating_sub(marked)) => return Ok(()),
        Some(_) => "outdated or from another directory",
        None => "missing",
    };
    let reason = format!(
        "`{PRODUCERS}`, the list of producer ids, is {state}; restore the current one, or delete `{PRODUCERS}` and \
         `{NEXT_ID_MARKER}{marked}` and accept that named producers may store records twice"
    );
    Err(invalid_directory(dir, reason))
}

/// Reads a cluster node's identity from a data directory that need not be open. Returns `None` if the file does not exist.
#[cfg(any(feature = "queues", feature = "http"))]
pub(crate) fn read_identity(fs: &dyn Fs, dir: &Path) -> Result<Option<Identity>> {
    let path = dir.join(CLUSTER).join(IDENTITY);
    match fs.read(&path) {
        Ok(bytes) => Identity::decode(&path, &bytes).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io("read", &path, error)),
    }
}

/// Fsyncs `dir` and all its ancestors, which makes their directory entries durable. The ancestors are included because
/// an earlier open may have created them and failed before syncing them.
pub(crate) fn sync_names(fs: &dyn Fs, dir: &Path) -> Result<()> {
    let sync = |path: &Path| fs.sync_dir(path).map_err(|e| Error::io("sync", path, e));
    sync(dir)?;
    for (distance, above) in dir.ancestors().skip(1).enumerate() {
        let above = if above.as_os_str().is_empty() { Path::new(".") } else { above };
        match sync(above) {
            // The broker cannot have created an ancestor that it has no permission to open, so skip it.
            Err(Error::Io { source, .. }) if distance > 0 && source.kind() == io::ErrorKind::PermissionDenied => {}
            synced => synced?,
        }
    }
    Ok(())
}

fn invalid_directory(dir: &Path, reason: impl Into<String>) -> Error {
    Error::NotADataDirectory { path: dir.into(), reason: reason.into() }
}
