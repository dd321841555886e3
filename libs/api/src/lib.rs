//! Stor's REST API: request and response types, validation of names and sizes, and a client.
//!
//! The controller serves these types. `storctl` and the CSI driver use them through [`client`]. Sizes are in
//! bytes, and times are RFC 3339 strings in UTC. Unknown fields are ignored on read, so an older client works
//! with a newer controller.

pub mod backup;
pub mod calls;
#[cfg(feature = "client")]
pub mod client;
pub mod kubernetes;
pub mod maintenance;
pub use stor_name as name;
pub mod objects;
pub mod problem;
pub mod reads;
pub mod satellite_command;
pub mod size;
pub mod transfer;

/// File name of the API's unix socket in the controller's directory.
pub const LOCAL_SOCKET: &str = "api.sock";
