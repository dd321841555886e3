//! Sans-I/O implementations of NBD and FUSE, the protocols that expose a volume to a kernel or a VM.
//!
//! [`nbd`] is the server side of the NBD protocol, as used by QEMU, libnbd, `nbd-client` and the kernel.
//! [`fuse`] is a file system with exactly one file, the volume, for the kernel's FUSE and loop drivers.
//! [`rpc`] reads who calls an NFS server.
//!
//! They consist of parsers, encoders and small state machines over byte slices. They own no descriptor,
//! thread, clock or large buffer, never block and never access the volume's data. The caller passes in the
//! bytes from the socket or `/dev/fuse`, performs the requested I/O and sends the resulting bytes.
//!
//! Guarantees: no input from a client or the kernel causes a panic. A protocol violation returns an error,
//! after which the caller must close the connection. A request that is only rejected gets an error reply.

pub mod fuse;
pub mod nbd;
pub mod rpc;
