//! End-to-end and fault tests of Stor on real processes, and what they share.

#![expect(clippy::print_stdout, reason = "what a test measured is read in its output")]

pub mod block;
pub mod cluster;
pub mod database;
pub mod files;
pub mod filesystem;
pub mod history;
pub mod http;
pub mod kubernetes;
pub mod leftovers;
pub mod maps;
pub mod medium;
pub mod nbd;
pub mod nemesis;
pub mod network;
pub mod ports;
pub mod process;
pub mod reflink;
pub mod registers;
pub mod secrets;
pub mod skip;
pub mod stranger;
pub mod vm;
pub mod volume;
pub mod writer;

pub use stor_test_support::{clients, lossy, wait};
