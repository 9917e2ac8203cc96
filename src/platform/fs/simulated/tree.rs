//! The simulator's directory tree. Each directory has a *live* version, which the application sees, and a *durable*
//! version, which is on disk. An ordered list of pending changes separates the two until the directory is fsynced.
//!
//! Entries refer to directories and files by ID, so that forked machines can share the entry maps.

use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use crate::common::sorted::{Entry, SortedMap};
use crate::platform::fs::simulated::inode::{Content, FileId, Inode};

/// The ID of a simulated directory.
pub(super) type DirId = u64;

/// All directories and files of a simulated machine.
#[derive(Debug)]
pub(super) struct Tree {
    dirs: SortedMap<DirId, Dir>,
    /// Every file that has a directory entry, or may have one after a crash.
    files: SortedMap<FileId, Arc<Inode>>,
    /// The next unused directory or file ID.
    next_id: u64,
    names: Durability,
    pub(super) platform: Platform,
}

/// An operating system whose rules a [`Simulated`](super::Simulated) machine follows.
///
/// On the two besides Linux, names that differ only in case are the same, files are not sparse, maps are only for reading,
/// and a process cannot tell whether the machine has rebooted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Platform {
    /// The default.
    #[default]
    Linux,
    /// macOS.
    MacOs,
    /// Windows, where a mapped file can be renamed, but neither removed nor replaced.
    Windows,
}

/// The condition under which a directory change becomes durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Durability {
    /// A create, rename or remove becomes durable only when its directory is fsynced.
    Sync,
    /// Directory changes apply immediately and no history is kept, because this file system does not simulate crashes.
    Nothing,
}

#[derive(Clone, Default, Debug)]
struct Dir {
    live: Names,
    durable: Names,
    pending: Vec<Change>,
}

type Names = Arc<SortedMap<Arc<str>, Node>>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Node {
    File(FileId),
    Dir(DirId),
}

/// A change of a directory that is not durable yet.
#[derive(Clone, Debug)]
enum Change {
    Add { name: Arc<str>, node: Node },
    Rename { from: Arc<str>, to: Arc<str>, node: Node, replaced: Option<Node> },
    Remove { name: Arc<str>, node: Node },
}

/// A create, rename or remove that has not been fsynced, with full paths, as `Simulated::unsynced` reports it.
#[derive(Debug)]
pub(super) enum PendingName {
    Added(PathBuf),
    Renamed(PathBuf, PathBuf),
    Removed(PathBuf),
}

impl Tree {
    pub(super) fn new(names: Durability) -> Self {
        let dirs = SortedMap::from([(ROOT, Dir::default())]);
        Self { dirs, files: SortedMap::new(), next_id: ROOT + 1, names, platform: Platform::Linux }
    }

    pub(super) fn durability(&self) -> Durability {
        self.names
    }

    pub(super) fn file(&self, path: &Path) -> io::Result<Arc<Inode>> {
        match self.node(path)? {
            Node::File(id) => Ok(Arc::clone(self.inode(id))),
            Node::Dir(_) => Err(io::ErrorKind::IsADirectory.into()),
        }
    }

    pub(super) fn create(&mut self, path: &Path) -> io::Result<Arc<Inode>> {
        let (dir, name) = self.split(path)?;
        if self.dirs[&dir].live.contains_key(&name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = Arc::new(Inode::new(self.next_id, Content::default()));
        self.files.insert(inode.id, Arc::clone(&inode));
        self.add(dir, &name, Node::File);
        Ok(inode)
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let ((from_dir, from), (dir, to)) = (self.split(from)?, self.split(to)?);
        if from_dir != dir {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "cannot rename a file into another directory"));
        }
        let live = &self.dirs[&dir].live;
        let node = *live.get(&from).ok_or(io::ErrorKind::NotFound)?;
        let replaced = live.get(&to).copied();
        if matches!(node, Node::Dir(_)) || matches!(replaced, Some(Node::Dir(_))) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        if from != to {
            replaced.map_or(Ok(()), |replaced| self.check_removable(replaced))?;
            self.change(dir, Change::Rename { from, to, node, replaced });
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, path: &Path) -> io::Result<()> {
        let (dir, name) = self.split(path)?;
        match self.dirs[&dir].live.get(&name) {
            None => Err(io::ErrorKind::NotFound.into()),
            Some(Node::Dir(_)) => Err(io::ErrorKind::IsADirectory.into()),
            Some(node @ Node::File(_)) => {
                let node = *node;
                self.check_removable(node)?;
                self.change(dir, Change::Remove { name, node });
                Ok(())
            }
        }
    }

    pub(super) fn create_dir(&mut self, path: &Path) -> io::Result<()> {
        let mut dir = ROOT;
        for name in names_of(path) {
            let name = name?;
            dir = match self.dirs[&dir].live.get(self.spelling(dir, name)) {
                Some(Node::Dir(id)) => *id,
                Some(Node::File(_)) => return Err(io::ErrorKind::NotADirectory.into()),
                None => {
                    let id = self.next_id;
                    self.dirs.insert(id, Dir::default());
                    self.add(dir, name, Node::Dir);
                    id
                }
            };
        }
        Ok(())
    }

    pub(super) fn remove_dir(&mut self, path: &Path) -> io::Result<()> {
        let (parent, name) = self.split(path)?;
        let dir = self.dir(path)?;
        self.check_removable(Node::Dir(dir))?;
        self.empty(dir);
        self.change(parent, Change::Remove { name, node: Node::Dir(dir) });
        Ok(())
    }

    /// Removes a directory's entries recursively and one at a time, as an application would, so a crash may keep some
    /// of them.
    fn empty(&mut self, dir: DirId) {
        for (name, node) in self.dirs[&dir].live.as_ref().clone() {
            if let Node::Dir(below) = node {
                self.empty(below);
            }
            self.change(dir, Change::Remove { name, node });
        }
    }

    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        Ok(self.dirs[&self.dir(path)?].live.keys().map(|name| name.to_string()).collect())
    }

    /// Simulates an fsync of the directory at `path`: makes its oldest `count` unsynced changes durable, or all of them
    /// if there are fewer.
    pub(super) fn sync_dir(&mut self, path: &Path, count: usize) -> io::Result<()> {
        let id = self.dir(path)?;
        let dir = self.dirs.get_mut(&id).expect("a directory that was just found");
        let count = count.min(dir.pending.len());
        let durable: Vec<Change> = dir.pending.drain(..count).collect();
        if dir.pending.is_empty() {
            dir.durable = Arc::clone(&dir.live);
        } else {
            durable.iter().for_each(|change| change.apply(Arc::make_mut(&mut dir.durable)));
        }
        durable.iter().filter_map(Change::displaced).for_each(|node| self.forget(node));
        Ok(())
    }

    /// Returns the number of unsynced creates, renames and removes in the directory at `path`.
    pub(super) fn pending_count(&self, path: &Path) -> io::Result<usize> {
        Ok(self.dirs[&self.dir(path)?].pending.len())
    }

    /// Returns all files that the application can currently see, with their paths, sorted by path.
    pub(super) fn live_files(&self) -> Vec<(PathBuf, Arc<Inode>)> {
        let mut found = Vec::new();
        self.find_live_files(ROOT, Path::new("/"), &mut found);
        found
    }

    fn find_live_files(&self, dir: DirId, path: &Path, found: &mut Vec<(PathBuf, Arc<Inode>)>) {
        for (name, node) in &*self.dirs[&dir].live {
            let path = path.join(&**name);
            match node {
                Node::File(id) => found.push((path, Arc::clone(self.inode(*id)))),
                Node::Dir(id) => self.find_live_files(*id, &path, found),
            }
        }
    }

    /// Returns the total disk space in bytes used by the files that the application can currently see.
    pub(super) fn used_bytes(&self) -> u64 {
        self.live_files().iter().map(|(_, inode)| inode.content.lock().used_bytes()).sum()
    }

    /// Returns every file that has a directory entry or may have one after a crash, in ID order.
    pub(super) fn files(&self) -> impl ExactSizeIterator<Item = &Arc<Inode>> {
        self.files.values()
    }

    /// Returns the number of unsynced creates, renames and removes in all directories.
    pub(super) fn pending_total(&self) -> usize {
        self.dirs.values().map(|dir| dir.pending.len()).sum()
    }

    /// Returns all unsynced creates, renames and removes, grouped by directory and in the order in which they were
    /// made.
    pub(super) fn pending_names(&self) -> Vec<PendingName> {
        let paths = self.all_paths();
        let describe = |(id, dir): (&DirId, &Dir)| {
            let at = |name: &Arc<str>| paths.get(&Node::Dir(*id).key()).cloned().unwrap_or_default().join(&**name);
            let described = dir.pending.iter().map(|change| match change {
                Change::Add { name, .. } => PendingName::Added(at(name)),
                Change::Rename { from, to, .. } => PendingName::Renamed(at(from), at(to)),
                Change::Remove { name, .. } => PendingName::Removed(at(name)),
            });
            described.collect::<Vec<_>>()
        };
        self.dirs.iter().flat_map(describe).collect()
    }

    /// Maps the ID of every directory and file to its current path, or to a former path if it has been removed.
    pub(super) fn all_paths(&self) -> SortedMap<u64, PathBuf> {
        let mut paths = SortedMap::from([(ROOT, PathBuf::from("/"))]);
        let mut open = vec![ROOT];
        while let Some(id) = open.pop() {
            let dir = &self.dirs[&id];
            let at = paths[&id].clone();
            let past = dir.pending.iter().map(Change::target);
            let names = dir.live.iter().chain(&*dir.durable).map(|(name, node)| (name, *node)).chain(past);
            for (name, node) in names {
                if let Entry::Vacant(entry) = paths.entry(node.key()) {
                    entry.insert(at.join(&**name));
                    open.extend(node.dir());
                }
            }
        }
        paths
    }

    /// Returns the tree after a power loss. `kept_names` says which directory changes survive, in the order of
    /// [`pending_names`](Self::pending_names). `content` computes the content of each surviving file.
    pub(super) fn after_crash(&self, kept_names: &[bool], mut content: impl FnMut(&Inode) -> Content) -> Self {
        let mut kept = kept_names.iter();
        let mut names: SortedMap<DirId, Names> = SortedMap::new();
        for (id, dir) in &self.dirs {
            let mut found = Arc::clone(&dir.durable);
            for (change, _) in dir.pending.iter().zip(kept.by_ref()).filter(|(_, is_kept)| **is_kept) {
                change.apply(Arc::make_mut(&mut found));
            }
            names.insert(*id, found);
        }
        let mut after = Self { next_id: self.next_id, platform: self.platform, ..Self::new(self.names) };
        let mut open = vec![ROOT];
        while let Some(id) = open.pop() {
            let live = names.remove(&id).expect("a directory has one name at most");
            for node in live.values() {
                match node {
                    Node::Dir(id) => open.push(*id),
                    Node::File(id) => {
                        let inode = Arc::new(Inode::new(*id, content(self.inode(*id))));
                        after.files.insert(*id, inode);
                    }
                }
            }
            after.dirs.insert(id, Dir { durable: Arc::clone(&live), live, pending: Vec::new() });
        }
        after
    }

    /// Returns an independent copy of all directories and files, including their unsynced changes, for use in a copy of
    /// the simulated file system.
    pub(super) fn duplicate(&self) -> Self {
        // Copying takes long. A write to a later file must not get into the copy without the earlier writes to other files.
        let locked = Vec::from_iter(self.files.iter().map(|(id, inode)| (*id, inode.content.lock())));
        let files = locked.iter().map(|(id, content)| (*id, Arc::new(Inode::new(*id, content.duplicate())))).collect();
        Self { dirs: self.dirs.clone(), files, next_id: self.next_id, names: self.names, platform: self.platform }
    }

    /// Splits a path into the ID of its parent directory and its final component.
    fn split(&self, path: &Path) -> io::Result<(DirId, Arc<str>)> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name"));
        };
        let dir = self.dir(parent)?;
        Ok((dir, self.spelling(dir, name.to_str().ok_or(io::ErrorKind::InvalidInput)?).into()))
    }

    /// Returns `name` as the directory has it.
    fn spelling<'a>(&'a self, dir: DirId, name: &'a str) -> &'a str {
        let mut names = self.dirs[&dir].live.keys().take_while(|_| self.platform != Platform::Linux);
        names.find(|other| other.eq_ignore_ascii_case(name)).map_or(name, |other| other)
    }

    /// Fails if the platform cannot remove or replace `node`, because it is or contains a mapped file.
    fn check_removable(&self, node: Node) -> io::Result<()> {
        match node {
            _ if self.platform != Platform::Windows => Ok(()),
            Node::File(id) if self.inode(id).content.lock().is_mapped() => Err(io::ErrorKind::PermissionDenied.into()),
            Node::File(_) => Ok(()),
            Node::Dir(id) => self.dirs[&id].live.values().try_for_each(|node| self.check_removable(*node)),
        }
    }

    fn dir(&self, path: &Path) -> io::Result<DirId> {
        self.node(path)?.dir().ok_or_else(|| io::ErrorKind::NotADirectory.into())
    }

    fn node(&self, path: &Path) -> io::Result<Node> {
        names_of(path).try_fold(Node::Dir(ROOT), |node, name| {
            let dir = node.dir().ok_or(io::ErrorKind::NotADirectory)?;
            self.dirs[&dir].live.get(self.spelling(dir, name?)).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
        })
    }

    fn inode(&self, id: FileId) -> &Arc<Inode> {
        self.files.get(&id).expect("a name leads to a file")
    }

    fn add(&mut self, dir: DirId, name: &str, kind: impl FnOnce(u64) -> Node) {
        let node = kind(self.next_id);
        self.next_id += 1;
        self.change(dir, Change::Add { name: name.into(), node });
    }

    fn change(&mut self, dir: DirId, change: Change) {
        let names = self.dirs.get_mut(&dir).expect("a directory that was just found");
        change.apply(Arc::make_mut(&mut names.live));
        match self.names {
            Durability::Sync => names.pending.push(change),
            Durability::Nothing => change.displaced().into_iter().for_each(|node| self.forget(node)),
        }
    }

    /// Removes a file or directory from the tree once its deletion is durable. Open handles keep a removed file alive.
    fn forget(&mut self, node: Node) {
        match node {
            Node::File(id) => drop(self.files.remove(&id)),
            Node::Dir(id) => {
                let Some(dir) = self.dirs.remove(&id) else { return };
                let past = dir.pending.iter().map(|change| change.target().1);
                let nodes: Vec<Node> = dir.live.values().chain(dir.durable.values()).copied().chain(past).collect();
                nodes.into_iter().for_each(|node| self.forget(node));
            }
        }
    }
}

impl Change {
    /// Applies this change to a directory's entries. It must work even if earlier changes were not applied, because a
    /// crash may lose any of them.
    fn apply(&self, names: &mut SortedMap<Arc<str>, Node>) {
        match self {
            Self::Add { name, node } => {
                names.insert(Arc::clone(name), *node);
            }
            Self::Rename { to, node, .. } => {
                // Remove the file under any name: it must have only one, even if an earlier rename was lost.
                names.retain(|_, other| other != node);
                names.insert(Arc::clone(to), *node);
            }
            Self::Remove { name, node } => {
                if names.get(name) == Some(node) {
                    names.remove(name);
                }
            }
        }
    }

    /// Returns the file or directory that loses its entry once this change is durable.
    fn displaced(&self) -> Option<Node> {
        match self {
            Self::Add { .. } => None,
            Self::Rename { replaced, .. } => *replaced,
            Self::Remove { node, .. } => Some(*node),
        }
    }

    /// Returns the changed file or directory, with its new name, or its former name if it was removed.
    fn target(&self) -> (&Arc<str>, Node) {
        match self {
            Self::Add { name, node } | Self::Remove { name, node } => (name, *node),
            Self::Rename { to, node, .. } => (to, *node),
        }
    }
}

impl Node {
    fn dir(self) -> Option<DirId> {
        match self {
            Self::Dir(id) => Some(id),
            Self::File(_) => None,
        }
    }

    /// Returns the node's ID. Files and directories share one ID space, so the ID is unique.
    fn key(self) -> u64 {
        match self {
            Self::Dir(id) | Self::File(id) => id,
        }
    }
}

/// Returns the components of a path, from the root. There is no working directory, so relative paths also start at the
/// root.
fn names_of(path: &Path) -> impl Iterator<Item = io::Result<&str>> {
    path.components().filter_map(|component| match component {
        Component::Normal(name) => Some(name.to_str().ok_or_else(|| io::ErrorKind::InvalidInput.into())),
        Component::ParentDir => Some(Err(io::ErrorKind::InvalidInput.into())),
        Component::Prefix(_) | Component::RootDir | Component::CurDir => None,
    })
}

const ROOT: DirId = 0;
