//! What all commands of `storctl` share: the connection, sending a change, waiting, output and failures.

#![expect(
    missing_docs,
    reason = "only the crates of storctl use it, and a name such as `Exit::Usage` says enough"
)]

mod batch;
pub mod change;
pub mod connection;
pub mod context;
pub mod duration;
pub mod error;
pub mod existing;
pub mod global_options;
pub mod key_file;
pub mod output;
pub mod parse;
pub mod snapshot_name;
pub mod wait;
pub mod watch;
