//! The integration tests of the reactor and the devices.
//!
//! They are one binary, so that they are linked once. A new suite needs a `mod` line here.

mod common;
mod devices;
mod files;
mod pools;
mod sockets;
