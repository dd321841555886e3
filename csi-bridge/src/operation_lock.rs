//! Operation locks that allow one call at a time per volume, snapshot or name.
//!
//! Kubernetes usually serializes such calls, but it may retry while an earlier call is still running. The
//! later call then fails with `ABORTED`, as the CSI specification prescribes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use stor_host::lock;
use tonic::Status;

/// The set of objects that have an operation in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct OperationLocks(Arc<Mutex<BTreeSet<String>>>);

/// Holds the lock on one object until it is dropped.
#[derive(Debug)]
pub(crate) struct OperationGuard {
    locks: OperationLocks,
    key: String,
}

impl OperationLocks {
    /// Locks an object, or returns `ABORTED` if it is already locked.
    pub(crate) fn try_lock(&self, key: impl Into<String>) -> Result<OperationGuard, Status> {
        let key = key.into();
        let mut busy = lock(&self.0);
        if !busy.insert(key.clone()) {
            return Err(Status::aborted(format!(
                "another operation on {key} is still in progress; retry later"
            )));
        }
        drop(busy);
        Ok(OperationGuard {
            locks: self.clone(),
            key,
        })
    }
}

impl Drop for OperationGuard {
    fn drop(&mut self) {
        let mut busy = lock(&self.locks.0);
        busy.remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_operation_is_aborted_until_the_first_finishes() {
        let locks = OperationLocks::default();
        let first = locks.try_lock("volume a").unwrap();
        assert_eq!(
            locks.try_lock("volume a").unwrap_err().code(),
            tonic::Code::Aborted
        );
        locks.try_lock("volume b").unwrap();
        drop(first);
        locks.try_lock("volume a").unwrap();
    }
}
