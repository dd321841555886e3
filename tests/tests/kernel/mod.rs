//! What needs a kernel with drivers that the machine's own may lack: in virtual machines.

#![expect(clippy::print_stdout, reason = "what a test measured is read in its output")]

mod device;
mod filesystems;
mod growth;
mod machine;
mod nbd;
mod pods;
mod power;
mod thin;
mod thin_adopt;
mod thin_discard;
mod thin_full;
mod thin_left;
mod thin_life;
mod thin_mended;
mod thin_steps;
mod ublk;
mod uses;
