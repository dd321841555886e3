//! TODO

pub mod ca_rotation;
pub mod signing_key;
pub mod signing_key_sync;
pub mod attach_tokens;
pub mod enrollment;
pub mod credentials;
