//! The security services of a controller: enrollment, CA rotation, and attach tokens with their signing keys.

pub mod attach_tokens;
pub mod ca_rotation;
pub mod enrollment;
pub mod signing_key;
pub mod signing_key_sync;
