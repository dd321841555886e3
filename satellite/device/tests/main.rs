//! Integration tests of the reactor and the devices.
//!
//! They form one binary, so that they are linked only once. A new suite needs a `mod` line here.

mod addresses;
mod common;
mod devices;
mod files;
mod pools;
mod sockets;
