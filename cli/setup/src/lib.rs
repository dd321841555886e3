//! The commands of `storctl` that start Stor on this machine: `quickstart`, `init` and `join`.

use storctl_base::{connection, context, duration, error, global_options, output, parse, wait};

pub mod quickstart;
pub mod setup;
