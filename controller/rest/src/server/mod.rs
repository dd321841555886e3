//! TODO

pub(super) mod watch;
pub(super) mod leader_proxy;
pub(super) mod listener;
