//! The power state of a simulated disk, and the handling of requests while the power is off.

use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::io::Errno;
use stor_host::lock;

use super::tree::Tree;

/// Time limit for a request on a frozen disk. It expires only if the test forgot to release the disk.
const FREEZE_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    On,
    /// The instant of the power loss: requests block and are not executed.
    Frozen,
    /// Every request fails. The processes that sent the requests have been killed.
    Off,
}

/// Counters of the sync requests that a disk has received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flushes {
    /// Number of file syncs.
    pub files: u64,
    /// Number of writes with O_DSYNC.
    pub writes: u64,
    /// Number of directory syncs.
    pub directories: u64,
}

#[derive(Debug)]
struct Inner {
    state: State,
    tree: Tree,
    flushes: Flushes,
    /// Name suffixes of the files whose syncs are acknowledged but not performed.
    ignored_suffixes: Vec<String>,
    /// Number of modifying requests so far.
    changes: u64,
    /// The disk freezes at the next modifying request once `changes` has this value.
    freeze_at: Option<u64>,
    /// Whether modifying requests are rejected.
    rejects_changes: bool,
    /// Number of rejected requests.
    rejected: u64,
    has_fallocate: bool,
}

/// The shared state of one disk: its power state and its content.
#[derive(Debug)]
pub(super) struct Power {
    inner: Mutex<Inner>,
    changed: Condvar,
}

/// Exclusive access to a disk whose power is on.
pub(super) struct Powered<'a>(MutexGuard<'a, Inner>);

impl Power {
    pub(super) fn on(tree: Tree, ignored_suffixes: Vec<String>) -> Self {
        let inner = Inner {
            state: State::On,
            tree,
            flushes: Flushes::default(),
            ignored_suffixes,
            changes: 0,
            freeze_at: None,
            rejects_changes: false,
            rejected: 0,
            has_fallocate: true,
        };
        Self {
            inner: Mutex::new(inner),
            changed: Condvar::new(),
        }
    }

    /// Blocks while the disk is frozen. Fails unless the power is on afterwards.
    pub(super) fn wait(&self) -> Result<Powered<'_>, Errno> {
        let (inner, _) = self
            .changed
            .wait_timeout_while(lock(&self.inner), FREEZE_TIMEOUT, |inner| {
                inner.state == State::Frozen
            })
            .unwrap_or_else(PoisonError::into_inner);
        match inner.state {
            State::On => Ok(Powered(inner)),
            State::Frozen | State::Off => Err(Errno::IO),
        }
    }

    /// Like [`Power::wait`], for a modifying request. Freezes the disk first if the configured number of
    /// changes is reached.
    pub(super) fn wait_to_change(&self) -> Result<Powered<'_>, Errno> {
        let mut inner = lock(&self.inner);
        if inner.rejects_changes {
            inner.rejected += 1;
            return Err(Errno::IO);
        }
        if inner.state == State::On {
            if inner.freeze_at == Some(inner.changes) {
                inner.state = State::Frozen;
            } else {
                inner.changes += 1;
            }
        }
        drop(inner);
        self.wait()
    }

    pub(super) fn reject_changes(&self, enabled: bool) {
        lock(&self.inner).rejects_changes = enabled;
    }

    pub(super) fn disable_fallocate(&self) {
        lock(&self.inner).has_fallocate = false;
    }

    pub(super) fn has_fallocate(&self) -> bool {
        lock(&self.inner).has_fallocate
    }

    pub(super) fn rejected(&self) -> u64 {
        lock(&self.inner).rejected
    }

    pub(super) fn changes(&self) -> u64 {
        lock(&self.inner).changes
    }

    /// Freezes the disk after `changes` more modifying requests.
    pub(super) fn freeze_after(&self, changes: u64) {
        let mut inner = lock(&self.inner);
        inner.freeze_at = Some(inner.changes + changes);
    }

    pub(super) fn is_frozen(&self) -> bool {
        lock(&self.inner).state == State::Frozen
    }

    /// Turns the power back on without losing data.
    pub(super) fn resume(&self) {
        let mut inner = lock(&self.inner);
        (inner.state, inner.freeze_at) = (State::On, None);
    }

    /// Blocks all requests from now on.
    pub(super) fn freeze(&self) {
        lock(&self.inner).state = State::Frozen;
    }

    /// Fails all blocked requests. Call this only after killing every process that could react to the error.
    pub(super) fn off(&self) {
        lock(&self.inner).state = State::Off;
        self.changed.notify_all();
    }

    /// Takes the content that the disk had when the power was lost.
    pub(super) fn take(&self) -> Tree {
        std::mem::take(&mut lock(&self.inner).tree)
    }

    pub(super) fn flushes(&self) -> Flushes {
        lock(&self.inner).flushes
    }

    pub(super) fn ignore_syncs_for(&self, ignored_suffixes: Vec<String>) {
        lock(&self.inner).ignored_suffixes = ignored_suffixes;
    }

    pub(super) fn ignored_suffixes(&self) -> Vec<String> {
        lock(&self.inner).ignored_suffixes.clone()
    }
}

impl Powered<'_> {
    pub(super) fn tree(&mut self) -> &mut Tree {
        &mut self.0.tree
    }

    pub(super) fn sync_file(&mut self, node: u64) -> Result<(), Errno> {
        self.0.flushes.files += 1;
        if !self.ignores_sync(node)? {
            self.0.tree.file_mut(node)?.sync();
        }
        Ok(())
    }

    pub(super) fn sync_range(&mut self, node: u64, range: Range<u64>) -> Result<(), Errno> {
        self.0.flushes.writes += 1;
        if !self.ignores_sync(node)? {
            self.0.tree.file_mut(node)?.sync_range(range);
        }
        Ok(())
    }

    pub(super) fn sync_directory(&mut self, node: u64) -> Result<(), Errno> {
        self.0.flushes.directories += 1;
        self.0.tree.sync_directory(node)
    }

    fn ignores_sync(&self, node: u64) -> Result<bool, Errno> {
        let name = self.0.tree.node(node)?.name.as_bytes();
        Ok(self
            .0
            .ignored_suffixes
            .iter()
            .any(|suffix| name.ends_with(suffix.as_bytes())))
    }
}
