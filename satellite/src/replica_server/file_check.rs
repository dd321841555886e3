//! Checks of a served replica's files from outside its data thread, which must not wait for a path lookup.

use std::sync::Arc;

use super::rescue::Finding;
use super::shared::Shared;
use super::{ReplicaReport, Server, event_loop::Key};
use crate::pool::opened_files::{FileFault, OpenedFiles};

/// A check of one replica. Its methods block on the disk.
#[derive(Debug)]
pub(crate) struct FileCheck {
    shared: Arc<Shared>,
    key: Key,
    files: Arc<OpenedFiles>,
    size: u64,
}

impl Server {
    /// The check of a replica, if its files are open.
    pub(crate) fn file_check(&self, report: &ReplicaReport) -> Option<FileCheck> {
        Some(FileCheck {
            shared: Arc::clone(&self.shared),
            key: (report.volume, report.replica),
            files: report.files.clone()?,
            size: report.superblock.as_ref()?.size,
        })
    }

    /// Whether the exit of this process may destroy a replica whose files were removed.
    pub(crate) fn is_rescuing(&self) -> bool {
        Arc::strong_count(&self.shared.exit_guard) > 1
    }
}

impl FileCheck {
    /// Whether the files are in place and complete. If they certainly are not, the replica is closed.
    pub(crate) fn is_intact(&self) -> bool {
        self.files
            .check(self.size)
            .map_err(|fault| self.close(fault))
            .is_ok()
    }

    /// Whether both files can be read. One bad sector is no reason to close the replica.
    pub(crate) fn is_readable(&self) -> bool {
        self.files.test(self.size).is_ok()
    }

    /// Closes a replica of a failed pool, unless it still works.
    pub(crate) fn close_if_unusable(&self) {
        if let Err(fault) = self.files.test(self.size) {
            self.close(fault);
        }
    }

    fn close(&self, fault: FileFault) {
        // An open thin volume cannot be removed, whatever happens to its device node.
        if self.files.pool.is_some()
            && fault.is_conclusive()
            && let Some(thread) = self.shared.thread_of(self.key.0)
        {
            let exit_guard =
                matches!(fault, FileFault::Displaced(_)).then(|| Arc::clone(&self.shared.exit_guard));
            let finding = Finding {
                files: Arc::clone(&self.files),
                fault,
                exit_guard,
            };
            thread.post(|inbox| drop(inbox.findings.insert(self.key, finding)));
        }
    }
}
