//! TODO

pub mod stale_catalogue;
pub(crate) mod adopt;
