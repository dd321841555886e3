//! The programs as people use them: input in common spellings, saved contexts, filters and several names.

mod configuration;
mod dry_run;
mod live_io;
mod storctl;
