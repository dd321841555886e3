//! Where a directory must not become a pool.

use std::path::Path;

use super::look_error;
use crate::pool::{PoolError, marker};

/// The system's own, with all that is in them.
const TREES: [&str; 12] = [
    "/bin", "/boot", "/dev", "/etc", "/lib", "/lib32", "/lib64", "/libx32", "/proc", "/sbin", "/sys", "/usr",
];

/// In them, and not the system's all the same: what people build and install.
const LOCAL: [&str; 2] = ["/usr/local", "/usr/src"];

/// Directories for everybody: one in them may be a pool, they themselves not.
const SHARED: [&str; 11] = [
    "/",
    "/home",
    "/opt",
    "/root",
    "/run",
    "/tmp",
    "/usr/local",
    "/usr/src",
    "/var",
    "/var/lib",
    "/var/tmp",
];

/// Refuses a directory that is to become a pool and is the system's, or inside of another pool.
pub(in crate::pool) fn may_be_pool(path: &Path) -> Result<(), PoolError> {
    // By whatever links it is reached.
    let real = path.canonicalize().map_err(|source| look_error(path, source))?;
    if is_of_the_system(&real) {
        return Err(PoolError::OfTheSystem {
            path: path.to_owned(),
        });
    }
    for outer in real.ancestors().skip(1) {
        // One that can't be read says nothing against it; it may be anybody's.
        if let Ok(Some(marker)) = marker::read(outer) {
            return Err(PoolError::Nested {
                path: path.to_owned(),
                outer: outer.to_owned(),
                pool: marker.pool,
                node: marker.node,
            });
        }
    }
    Ok(())
}

fn is_of_the_system(path: &Path) -> bool {
    let is_in = |trees: &[&str]| trees.iter().any(|tree| path.starts_with(tree));
    (is_in(&TREES) && !is_in(&LOCAL)) || SHARED.iter().any(|shared| path == Path::new(shared))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_the_systems_is_no_pool() {
        for path in [
            "/",
            "/etc",
            "/etc/stor",
            "/usr/lib/stor",
            "/usr/src",
            "/var/lib",
            "/tmp",
        ] {
            assert!(is_of_the_system(Path::new(path)), "{path}");
        }
        for path in [
            "/srv",
            "/srv/stor",
            "/mnt",
            "/var/lib/stor/pool",
            "/home/me/pool",
            "/tmp/x",
            "/etcetera",
            "/usr/src/stor/target/pool",
            "/usr/local/stor",
        ] {
            assert!(!is_of_the_system(Path::new(path)), "{path}");
        }
    }
}
