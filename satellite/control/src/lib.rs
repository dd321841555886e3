//! What the satellite's processes share outside the data path: control messages, state files and failpoints.
//!
//! Code that an engine needs but does not run per request belongs here, because this crate is not optimised for
//! speed.

pub mod engine_control;
pub mod failpoint;
pub mod fuse_session;
pub mod inherited_client;
pub mod maintenance;
pub mod state_file;
