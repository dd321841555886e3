//! TODO

pub(super) mod token_cache;
pub(super) mod authorize;
