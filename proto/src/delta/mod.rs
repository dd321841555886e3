//! Incremental status and desired state, for sessions with [`crate::Features::DELTAS`].
//!
//! Each direction of a session starts with a whole message, and continues with deltas. The receiver ends the
//! session if a delta does not follow the previous message, so the next session repairs any mismatch.

mod counters;
mod desired;
mod status;
#[cfg(test)]
mod tests;

pub use counters::{Change, Counters};
pub use desired::{DesiredState, DesiredTracker, Mismatch};
pub use status::StatusTracker;
