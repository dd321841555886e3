//! The directory tree: its current entries, and the states that it may have after a power loss.
//!
//! Guarantees: the entries of a directory are durable once the directory is synced. Each directory keeps a
//! prefix of its unsynced changes, and a rename is atomic. A node that is no longer reachable by name is
//! deleted. Syncing a file does not make its name durable, and syncing a directory does not make the content
//! of its files durable. This is stricter than any file system in use, but POSIX allows it.
//!
//! Non-goals: owners, permissions and times are as durable as the file itself. Renames between directories
//! and hard links are rejected.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::time::SystemTime;

use rustix::io::Errno;

use super::content::Content;
use super::rng::LossRng;

/// Inode number of the root directory.
pub const ROOT: u64 = 1;

/// The type and content of a node.
#[derive(Clone, Debug)]
pub enum Kind {
    /// A file.
    File(Content),
    /// A directory.
    Directory(Directory),
    /// A symbolic link.
    Link(PathBuf),
    /// A socket or a pipe. The value is its mode.
    Special(fuser::FileType),
}

/// One file, directory or link.
#[derive(Clone, Debug)]
pub struct Node {
    /// The type and content.
    pub kind: Kind,
    /// Permissions.
    pub mode: u32,
    /// User id of the owner.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Time of the last change.
    pub changed: SystemTime,
    /// The node's most recent name, for behaviour that depends on the file name.
    pub name: OsString,
    /// Number of open handles.
    pub open: u64,
}

/// The entries of a directory, with its synced state and the unsynced changes since.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    entries: BTreeMap<OsString, u64>,
    synced: BTreeMap<OsString, u64>,
    changes: Vec<Vec<(OsString, Option<u64>)>>,
}

impl Directory {
    /// Iterates over the names and inode numbers.
    pub fn entries(&self) -> impl Iterator<Item = (&OsString, u64)> {
        self.entries.iter().map(|(name, node)| (name, *node))
    }

    fn apply(&mut self, change: Vec<(OsString, Option<u64>)>) {
        for (name, node) in &change {
            match node {
                Some(node) => self.entries.insert(name.clone(), *node),
                None => self.entries.remove(name),
            };
        }
        self.changes.push(change);
    }

    fn sync(&mut self) {
        self.synced.clone_from(&self.entries);
        self.changes.clear();
    }

    fn lose_power(&mut self, rng: &mut LossRng) {
        let kept = rng.prefix(self.changes.len());
        self.entries = std::mem::take(&mut self.synced);
        let changes = std::mem::take(&mut self.changes);
        for change in changes.into_iter().take(kept) {
            self.apply(change);
        }
        self.sync();
    }
}

/// All nodes of a file system.
#[derive(Clone, Debug)]
pub struct Tree {
    nodes: HashMap<u64, Node>,
    next: u64,
}

impl Default for Tree {
    fn default() -> Self {
        let root = Node {
            kind: Kind::Directory(Directory::default()),
            mode: 0o755,
            uid: 0,
            gid: 0,
            changed: SystemTime::UNIX_EPOCH,
            name: OsString::new(),
            open: 0,
        };
        Self {
            nodes: HashMap::from([(ROOT, root)]),
            next: ROOT + 1,
        }
    }
}

/// The damage that a power loss caused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    /// Number of blocks whose content changed.
    pub blocks: usize,
    /// Number of files, directories and links that disappeared or reappeared.
    pub names: usize,
}

impl Tree {
    /// Returns a node.
    pub fn node(&self, node: u64) -> Result<&Node, Errno> {
        self.nodes.get(&node).ok_or(Errno::NOENT)
    }

    /// Returns a node for modification.
    pub fn node_mut(&mut self, node: u64) -> Result<&mut Node, Errno> {
        self.nodes.get_mut(&node).ok_or(Errno::NOENT)
    }

    /// Returns the content of a file.
    pub fn file(&self, node: u64) -> Result<&Content, Errno> {
        match &self.node(node)?.kind {
            Kind::File(content) => Ok(content),
            Kind::Directory(_) => Err(Errno::ISDIR),
            Kind::Link(_) | Kind::Special(_) => Err(Errno::INVAL),
        }
    }

    /// Returns the content of a file for modification, and updates its change time.
    pub fn file_mut(&mut self, node: u64) -> Result<&mut Content, Errno> {
        let node = self.node_mut(node)?;
        match &mut node.kind {
            Kind::File(content) => {
                node.changed = SystemTime::now();
                Ok(content)
            }
            Kind::Directory(_) => Err(Errno::ISDIR),
            Kind::Link(_) | Kind::Special(_) => Err(Errno::INVAL),
        }
    }

    /// Returns the entries of a directory.
    pub fn directory(&self, node: u64) -> Result<&Directory, Errno> {
        match &self.node(node)?.kind {
            Kind::Directory(directory) => Ok(directory),
            _ => Err(Errno::NOTDIR),
        }
    }

    fn directory_mut(&mut self, node: u64) -> Result<&mut Directory, Errno> {
        let node = self.node_mut(node)?;
        match &mut node.kind {
            Kind::Directory(directory) => {
                node.changed = SystemTime::now();
                Ok(directory)
            }
            _ => Err(Errno::NOTDIR),
        }
    }

    /// Resolves a name to its inode number.
    pub fn look_up(&self, parent: u64, name: &OsStr) -> Result<u64, Errno> {
        let directory = self.directory(parent)?;
        directory.entries.get(name).copied().ok_or(Errno::NOENT)
    }

    /// Creates a node and returns its inode number.
    pub fn create(
        &mut self,
        parent: u64,
        name: &OsStr,
        kind: Kind,
        mode: u32,
        owner: (u32, u32),
    ) -> Result<u64, Errno> {
        if self.look_up(parent, name).is_ok() {
            return Err(Errno::EXIST);
        }
        let number = self.next;
        self.directory_mut(parent)?
            .apply(vec![(name.to_owned(), Some(number))]);
        self.next += 1;
        let node = Node {
            kind,
            mode,
            uid: owner.0,
            gid: owner.1,
            changed: SystemTime::now(),
            name: name.to_owned(),
            open: 0,
        };
        self.nodes.insert(number, node);
        Ok(number)
    }

    /// Removes a name. It must refer to an empty directory if `directory` is set, and must not refer to a
    /// directory otherwise.
    pub fn remove(&mut self, parent: u64, name: &OsStr, directory: bool) -> Result<(), Errno> {
        let node = self.look_up(parent, name)?;
        match (self.directory(node), directory) {
            (Ok(entries), true) if !entries.entries.is_empty() => return Err(Errno::NOTEMPTY),
            (Ok(_), false) => return Err(Errno::ISDIR),
            (Err(_), true) => return Err(Errno::NOTDIR),
            (Ok(_), true) | (Err(_), false) => {}
        }
        self.directory_mut(parent)?.apply(vec![(name.to_owned(), None)]);
        Ok(())
    }

    /// Renames a node within one directory.
    pub fn rename(&mut self, parent: u64, name: &OsStr, new: &OsStr, replace: bool) -> Result<(), Errno> {
        let node = self.look_up(parent, name)?;
        match self.look_up(parent, new) {
            Ok(existing) if existing == node => return Ok(()),
            Ok(_) if !replace => return Err(Errno::EXIST),
            Ok(existing) => {
                if self
                    .directory(existing)
                    .is_ok_and(|entries| !entries.entries.is_empty())
                {
                    return Err(Errno::NOTEMPTY);
                }
            }
            Err(_) => {}
        }
        let change = vec![(name.to_owned(), None), (new.to_owned(), Some(node))];
        self.directory_mut(parent)?.apply(change);
        new.clone_into(&mut self.node_mut(node)?.name);
        Ok(())
    }

    /// Makes the entries of a directory durable.
    pub fn sync_directory(&mut self, node: u64) -> Result<(), Errno> {
        self.directory_mut(node)?.sync();
        self.sweep();
        Ok(())
    }

    /// Makes everything durable.
    pub fn sync_all(&mut self) {
        for node in self.nodes.values_mut() {
            match &mut node.kind {
                Kind::File(content) => content.sync(),
                Kind::Directory(directory) => directory.sync(),
                Kind::Link(_) | Kind::Special(_) => {}
            }
        }
        self.sweep();
    }

    /// Returns the number of allocated blocks in all files.
    pub fn blocks(&self) -> u64 {
        let blocks = |node: &Node| match &node.kind {
            Kind::File(content) => content.blocks(),
            _ => 0,
        };
        self.nodes.values().map(blocks).sum()
    }

    /// Simulates a power loss. The blocks of a file can be torn at sector boundaries if `can_tear` returns
    /// `true` for its name.
    pub fn lose_power(&mut self, rng: &mut LossRng, can_tear: impl Fn(&OsStr) -> bool) -> Lost {
        let mut lost = Lost::default();
        let mut numbers: Vec<u64> = self.nodes.keys().copied().collect();
        // Sort the nodes, so that the same seed gives the same decisions.
        numbers.sort_unstable();
        for number in numbers {
            let Some(node) = self.nodes.get_mut(&number) else {
                continue;
            };
            node.open = 0;
            let tear = can_tear(&node.name);
            match &mut node.kind {
                Kind::File(content) => lost.blocks += content.lose_power(rng, tear),
                Kind::Directory(directory) => {
                    let before = directory.entries.clone();
                    directory.lose_power(rng);
                    let same = |(name, node): &(&OsString, &u64)| directory.entries.get(*name) == Some(*node);
                    let kept = before.iter().filter(same).count();
                    lost.names += before.len().max(directory.entries.len()) - kept;
                }
                Kind::Link(_) | Kind::Special(_) => {}
            }
        }
        self.sweep();
        lost
    }

    /// Deletes the nodes that are not open and are not reachable by name, either now or after a power loss.
    fn sweep(&mut self) {
        let mut reached = HashSet::from([ROOT]);
        let mut pending: Vec<u64> = vec![ROOT];
        pending.extend(
            self.nodes
                .iter()
                .filter(|(_, node)| node.open > 0)
                .map(|(number, _)| *number),
        );
        while let Some(number) = pending.pop() {
            reached.insert(number);
            let Ok(directory) = self.directory(number) else {
                continue;
            };
            let changes = directory.changes.iter().flatten().filter_map(|(_, node)| *node);
            let all = directory
                .entries
                .values()
                .chain(directory.synced.values())
                .copied()
                .chain(changes);
            pending.extend(all.filter(|node| !reached.contains(node)));
        }
        self.nodes.retain(|number, _| reached.contains(number));
    }
}
