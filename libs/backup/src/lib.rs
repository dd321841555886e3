//! Volume backups.

mod record;
mod settings;

pub use record::{BackupName, Description, Entry, Listing, Query, Record, Run};
pub use settings::{Credentials, Secret, Settings};
