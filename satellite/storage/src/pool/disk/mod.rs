//! The disks of a node: discovery, identity and content fingerprints.

pub(super) mod diskseq;
pub mod fingerprint;
pub mod footprint;
pub mod identity;
mod inspect;
pub mod links;
pub mod lsblk;
pub mod scan_cache;
mod signature;
