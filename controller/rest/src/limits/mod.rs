//! TODO

pub(super) mod admission;
pub(super) mod per_client;
pub(super) mod slow_client;
