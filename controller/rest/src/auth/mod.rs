//! Authentication and authorization of API requests.

pub(crate) mod authenticate;
pub(crate) mod authorize;
#[cfg(test)]
mod compatibility_tests;
pub(crate) mod denials;
mod ownership;
pub(crate) mod token_cache;
