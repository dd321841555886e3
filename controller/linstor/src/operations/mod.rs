//! Changes that take several native requests. Each returns when the nodes have carried it out.

pub(crate) mod deletion;
pub(crate) mod devices;
pub(crate) mod placement;
pub(crate) mod release;

use std::time::Duration;

/// Time limit for work on the nodes. It is below the 300 s after which clients give up.
pub(crate) const WORK_TIMEOUT: Duration = Duration::from_mins(4);
/// Time after which a deletion is reported as pending. It continues until its nodes are back.
pub(crate) const DELETION_TIMEOUT: Duration = Duration::from_secs(30);
