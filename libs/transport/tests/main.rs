//! The integration tests of the NBD and FUSE codecs.
//!
//! They are one binary, so that they are linked once. A new suite needs a `mod` line here.

mod fuse;
mod fuse_kernel;
mod memory;
mod nbd_clients;
mod nbd_handshake;
mod nbd_transmission;
