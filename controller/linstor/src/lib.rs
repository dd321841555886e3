//! LINSTOR's REST API at `/v1` and `/health`, so that its clients work unchanged.
//!
//! The crate is a client of the native API inside the controller's process. It sends every request with the
//! caller's own credentials, so roles, tenants, quotas and the audit log are those of the native API, and both APIs
//! show the same objects. What has no native field is stored in annotations.
//!
//! ```text
//! server ──► api (one handler per route) ──► operations (place, attach, delete) ──► model ──► native API
//! ```
//!
//! Guarantees: a reply is JSON without nulls, and an operation has finished when it is reported as a success.
//! Non-goal: an operation of several steps is not atomic. Each step can be repeated, so the client can retry.

mod api;
mod client;
mod ignored_fields;
mod input;
mod model;
mod operations;
mod properties;
mod reply;
mod server;

pub use server::add_to;
