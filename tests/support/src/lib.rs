//! Test helpers that need no cluster. The cluster harness is in `stor-tests`.

pub mod build;
pub mod clients;
mod loop_mount;
pub mod lossy;
pub mod minio;
mod skip;
pub mod wait;

pub use loop_mount::LoopMount;
pub use skip::{record_skip, skipped};
