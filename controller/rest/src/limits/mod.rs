//! Limits on the resources that API clients can use in a controller: requests, bytes, connections and
//! streams.

pub(crate) mod admission;
pub(crate) mod per_client;
pub(crate) mod slow_client;
