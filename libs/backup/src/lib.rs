//! Incremental volume backups in an S3 bucket or a directory.
//!
//! A [`Repository`] stores snapshots as compressed, content-addressed chunks. Every backup has a complete
//! manifest, so backups can be deleted in any order. No operation takes a lock, and volumes share no objects.
//! `docs/reference/backup-format.md` describes the format and the rules for concurrent access.
//!
//! All futures are cancel-safe: a dropped operation leaves the same state as a crash, and the next attempt
//! continues from it. Work on blocking threads outlives its future until [`Progress::cancel`] stops it.

mod backup;
mod collect;
#[cfg(test)]
mod compatibility_tests;
mod condition;
mod data;
mod error;
mod format;
#[doc(hidden)]
pub mod fuzzing;
mod history;
mod index;
mod inventory;
pub mod job;
mod location;
mod pins;
mod probe;
mod progress;
mod record;
mod repository;
mod restore;
mod settings;
pub mod site;
pub mod sizes;
mod store;
#[cfg(test)]
mod tests;
mod volume;

pub use data::{FileSink, FileSource, Sink, Source, Target};
pub use error::{Error, ErrorKind};
pub use format::CHUNK_SIZE;
pub use format::records::MAX_DESCRIPTION_BYTES;
pub use pins::Pins;
pub use progress::{Progress, Throttle};
pub use record::{BackupName, Description, Entry, Listing, Query, Record, Run, lineage};
pub use repository::Repository;
pub use restore::{Chunks, HOLD_REFRESH_INTERVAL, Reader};
pub use settings::{Credentials, Secret, Settings};
pub use store::Patience;
pub use store::http::http_client;
