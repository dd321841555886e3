//! File pools: replicas stored as sparse files in a directory.

pub(super) mod forbidden_paths;
pub mod replica_files;
