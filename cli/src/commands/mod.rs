//! The subcommands of `storctl`, one module for each kind of object.

pub(super) mod about;
pub(super) mod backup;
pub(super) mod class;
pub(super) mod completion;
pub(super) mod controller;
pub(super) mod disk;
pub(super) mod engine;
pub(super) mod event;
pub(super) mod join_token;
pub(super) mod login;
pub(super) mod mirror;
pub(super) mod node;
pub(super) mod pool;
pub(super) mod rebalance;
pub(super) mod remote;
pub(super) mod replica;
pub(super) mod schedule;
pub(super) mod snapshot;
pub(super) mod status;
pub(super) mod support_bundle;
pub(super) mod target;
pub(super) mod tenant;
pub(super) mod token;
pub(super) mod top;
pub(super) mod volume;
