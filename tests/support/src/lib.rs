//! Test helpers that need no cluster. The cluster harness is in `stor-tests`.

pub mod clients;
pub mod lossy;
mod skip;
pub mod wait;

pub use skip::skipped;
