//! Limits on what API clients can make a controller hold: requests, bytes, connections and streams.

pub(crate) mod admission;
pub(crate) mod per_client;
pub(crate) mod slow_client;
