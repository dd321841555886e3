//! The C library's allocator in a daemon.
//!
//! glibc maps a large buffer separately and returns it when it is freed. But each such buffer raises the threshold for
//! the next, up to 32 MiB, and the heaps keep what is below it. A daemon that has streamed a few volumes would stay at
//! three times its size. A fixed threshold prevents that. The data path is not affected, because it has its own pools.

use std::path::Path;
use std::{env, fs, io};

use crate::process;

const MMAP_THRESHOLD_VAR: &str = "MALLOC_MMAP_THRESHOLD_";
/// The initial value of glibc.
const MMAP_THRESHOLD: &str = "131072";

/// Restarts the program with a fixed threshold, unless the environment has one. `mallopt` would need `unsafe`.
///
/// Call it before reading any input, because a pipe cannot be read twice.
pub fn return_large_buffers(program: &str) -> io::Result<()> {
    if env::var_os(MMAP_THRESHOLD_VAR).is_none() && Path::new(process::OWN_PROGRAM).exists() {
        return Err(process::restart_with(MMAP_THRESHOLD_VAR, MMAP_THRESHOLD));
    }
    // A restarted process would appear as "exe" in process lists. The program works without its name.
    drop(fs::write("/proc/self/comm", program));
    Ok(())
}
