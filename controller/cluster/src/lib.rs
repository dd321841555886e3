//! TODO

pub mod status;
pub mod session;
pub mod reconcile;
pub mod policy;
pub mod placement;
pub mod observed;
pub mod upgrade;
pub mod security;
mod mutations;
pub mod cluster;
pub(crate) mod recovery;
