//! The directory with the programs that were built together with the running test.

use std::path::PathBuf;

use anyhow::Context as _;

/// Returns the directory of the build's profile, such as `target/debug`.
pub fn directory() -> anyhow::Result<PathBuf> {
    let test = std::env::current_exe().context("cannot determine the path of the test binary")?;
    // Cargo puts a test binary in PROFILE/build/PACKAGE/HASH/out.
    let profile = test
        .ancestors()
        .nth(5)
        .context("the test binary is not in a build directory")?;
    Ok(profile.to_owned())
}
