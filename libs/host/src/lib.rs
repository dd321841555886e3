//! Helpers shared by Stor's programs: the host, and the rule for their releases. Nothing here knows about clusters or volumes.

use std::error::Error;
use std::sync::{Mutex, MutexGuard, PoisonError};

pub mod allocator;
pub mod atomic_file;
pub mod disk;
pub mod fs_tools;
pub mod log_limit;
#[cfg(feature = "logging")]
pub mod logging;
pub mod lookup;
pub mod memory;
pub mod mountinfo;
pub mod process;
pub mod release;

/// Locks a mutex and ignores poisoning, because a panic aborts a release build.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The message of the innermost source. That of a transport library's own error rarely names the cause.
pub fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
