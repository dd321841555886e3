//! Snapshots on a storage node: creation, storage, comparison, and rebuild from another node.

pub(crate) mod changes;
pub(crate) mod copy_on_write;
pub(crate) mod create;
pub(crate) mod diff;
pub mod file_pool;
pub(crate) mod preparation;
pub(crate) mod reader;
pub mod rebuild;
pub(crate) mod thin_pool;
