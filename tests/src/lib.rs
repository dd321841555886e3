//! Harness for the end-to-end and fault tests of Stor, which run real processes.

pub mod block;
pub mod cluster;
pub mod database;
pub mod disk_limit;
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
pub mod raw_client;
pub mod reflink;
pub mod registers;
pub mod relay;
pub mod secrets;
pub mod skip;
pub mod vm;
pub mod volume;
pub mod writer;

pub use stor_test_support::{clients, lossy, wait};
