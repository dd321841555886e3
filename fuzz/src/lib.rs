//! Fuzz entry points for all code in Stor that parses external input.
//!
//! Each [`Entry`] processes arbitrary bytes as a daemon would: as a frame of the replication protocol, pages
//! of a metadata file, requests from an NBD client or the kernel, or user input. An entry panics if one of
//! these invariants is violated:
//!
//! * A decoded value survives an encode and decode round trip.
//! * No request accesses data outside its volume.
//! * Each request gets a response.
//! * The work is bounded by the length of the input.
//!
//! The caller checks that nothing else panics and that the entry allocates no more than [`Entry::memory`]
//! allows. There are two callers. `tests/entries.rs` works with any compiler and runs the committed corpus
//! and mutations of it. `libfuzzer/` has the targets for cargo-fuzz.

#![allow(clippy::panic, reason = "a panic reports a violated invariant to the fuzzer")]

mod bytes;
#[cfg(feature = "daemons")]
mod credentials;
#[cfg(feature = "daemons")]
mod daemons;
#[cfg(feature = "daemons")]
mod disk_image;
#[cfg(feature = "daemons")]
mod encryption;
mod engine;
mod kernel;
mod mountinfo;
mod nbd;
#[cfg(feature = "daemons")]
mod netlink;
mod replica;
#[cfg(feature = "daemons")]
mod rest;
mod rpc;
#[cfg(feature = "daemons")]
mod text;
mod wire;
#[cfg(feature = "daemons")]
mod yaml;

/// A fuzz entry point: a consumer of external input, with its memory limit.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The name of the entry and of its corpus directory.
    pub name: &'static str,
    /// Processes one input.
    pub run: fn(&[u8]),
    /// Allocation limit in bytes for each byte of the input.
    per_byte: usize,
    /// Additional allocation limit in bytes that does not depend on the input length.
    fixed: usize,
}

impl Entry {
    /// Returns the total number of bytes that the entry may allocate for an input of this length. Memory that
    /// is freed again still counts.
    pub fn memory(&self, length: usize) -> usize {
        self.fixed + self.per_byte * length
    }
}

/// Runs the named entry on an input.
pub fn run(name: &str, input: &[u8]) {
    let found = ENTRIES.iter().find(|entry| entry.name == name);
    let Some(entry) = found else {
        panic!("fuzz entry {name} not found");
    };
    (entry.run)(input);
}

const fn entry(name: &'static str, run: fn(&[u8]), per_byte: usize, fixed: usize) -> Entry {
    Entry {
        name,
        run,
        per_byte,
        fixed,
    }
}

/// All entries. Each memory limit is the actual need plus a margin for other compilers, and is far below a
/// harmful amount.
pub const ENTRIES: &[Entry] = &[
    entry("frame", wire::frame, 0, 1 << 10),
    entry("payloads", wire::payloads, 16, 4 << 10),
    entry("pages", wire::pages, 8, 64 << 10),
    entry("metadata", replica::metadata, 64, 32 << 20),
    entry("replica", replica::requests, 4 << 10, 4 << 20),
    entry("engine", engine::responses, 4 << 10, 4 << 20),
    entry("nbd-handshake", nbd::handshake, 64, 64 << 10),
    entry("nbd-block-status", nbd::block_status, 64, 4 << 10),
    entry("nbd-requests", nbd::requests, 64, 4 << 10),
    entry("fuse", kernel::requests, 64, 64 << 10),
    entry("rpc", rpc::head, 4, 4 << 10),
    entry("mountinfo", mountinfo::table, 16, 4 << 10),
    #[cfg(feature = "daemons")]
    entry("netlink", netlink::address, 64, 4 << 10),
    #[cfg(feature = "daemons")]
    entry("sizes-and-names", text::sizes_and_names, 256, 4 << 10),
    #[cfg(feature = "daemons")]
    entry("disk-image", disk_image::head, 0, 1 << 10),
    #[cfg(feature = "daemons")]
    entry("credentials", credentials::file, 256, 16 << 10),
    #[cfg(feature = "daemons")]
    entry("rest-bodies", rest::bodies, 256, 64 << 10),
    #[cfg(feature = "daemons")]
    entry("control", daemons::control, 256, 64 << 10),
    #[cfg(feature = "daemons")]
    entry("session", daemons::session, 256, 64 << 10),
    #[cfg(feature = "daemons")]
    entry("desired", daemons::desired, 256, 64 << 10),
    #[cfg(feature = "daemons")]
    entry("disks", daemons::disks, 256, 64 << 10),
    #[cfg(feature = "daemons")]
    entry(
        "thin-dump",
        stor_satellite_storage::pool::usage::thin_dump::fuzz,
        64,
        16 << 10,
    ),
    #[cfg(feature = "daemons")]
    entry("backup-objects", stor_backup::fuzzing::objects, 256, 512 << 10),
    #[cfg(feature = "daemons")]
    entry("backup-settings", stor_backup::fuzzing::settings, 256, 64 << 10),
    #[cfg(feature = "daemons")]
    entry(
        "tls-records",
        stor_satellite_network::channel::fuzzing::records,
        0,
        32 << 20,
    ),
    #[cfg(feature = "daemons")]
    entry("wrapped-key", encryption::wrapped_key, 16, 8 << 10),
    #[cfg(feature = "daemons")]
    entry("yaml", yaml::file, 4 << 10, 64 << 10),
];

#[cfg(test)]
mod tests {
    use super::ENTRIES;

    #[test]
    fn every_entry_has_cargo_fuzz_target() {
        let manifest = include_str!("../libfuzzer/Cargo.toml");
        for entry in ENTRIES {
            let path = format!("fuzz_targets/{}.rs", entry.name);
            assert!(
                manifest.contains(&format!("path = \"{path}\"")),
                "{} is not in libfuzzer/Cargo.toml",
                entry.name
            );
            let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("libfuzzer");
            let target = std::fs::read_to_string(dir.join(&path)).unwrap();
            assert!(
                target.contains(&format!("stor_fuzz::run(\"{}\"", entry.name)),
                "{path} runs a different entry"
            );
        }
    }
}
