//! The HTTP server: listeners, forwarding to the leader, and watch streams.

pub(crate) mod identify;
pub(crate) mod leader_proxy;
pub(crate) mod listener;
pub(crate) mod response_counts;
pub(crate) mod watch;
