//! Guests: nodes that have a volume beside the one that serves it.
//!
//! ```text
//! guest's engine ---> satellite with a replica <--- serving engine ---> replicas
//!  (forwards)          (relays)                      (hosts)
//! ```
//!
//! Nodes that only attach volumes need not reach each other, but they all reach those with replicas. So both engines connect to one
//! of these, and it passes messages on between them: those of the replication protocol, with another meaning of a few
//! fields ([`stor_replication::wire::Kind::Guest`]). What a guest is not answered it asks again, by another way if need
//! be, and nothing is done twice for that: docs/replication.md, H5.

use std::time::Duration;

/// Requests of one guest that are on their way at once. The rest waits where it came from. Both sides count on it: the engine knows
/// by this which answers have arrived.
pub(crate) const MOST_REQUESTS: usize = 128;
/// Bytes written and read by them. One request more than this is let through.
pub(crate) const MOST_BYTES: usize = 8 << 20;
/// Without a word for so long, the other end is asked for one.
pub(crate) const QUIET: Duration = Duration::from_millis(500);
/// Without an answer for so long, the way there is given up.
pub(crate) const SILENCE: Duration = Duration::from_secs(3);
/// What the slowest network that is good enough for volumes moves in a second: a sign of life may have to wait behind all that is on
/// its way. With [`MOST_BYTES`] of that, a node that is gone is noticed after four seconds more.
const SLOWEST: usize = 2 << 20;

/// [`SILENCE`] with so many bytes on their way.
pub(crate) fn patience(bytes: usize) -> Duration {
    SILENCE + Duration::from_millis(u64::try_from(bytes / (SLOWEST / 1000)).unwrap_or(u64::MAX))
}
