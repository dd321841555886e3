//! Choice of the quickstart's directory. Pools cannot be created on a file system in memory.

use std::env;
use std::path::{Path, PathBuf};

use crate::error::Failure;
use crate::output::note;

pub(super) const DEFAULT: &str = "./stor-data";

/// Returns `requested` if it can hold a cluster. The default is replaced by a directory of the user that can.
pub(super) fn choose(requested: &Path) -> Result<PathBuf, Failure> {
    let variable = |name| {
        env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    let fallback = state.filter(|_| requested == Path::new(DEFAULT));
    on_disk(requested, fallback.map(|state| state.join("stor/quickstart")))
}

fn on_disk(requested: &Path, fallback: Option<PathBuf>) -> Result<PathBuf, Failure> {
    // A pool that exists is served on any file system, and may be a mount of its own.
    let Some(kind) = in_memory(requested).filter(|_| !requested.join("s1/pool").exists()) else {
        return Ok(requested.to_owned());
    };
    let problem = format!("{} is on {kind}, which cannot hold volumes", requested.display());
    let Some(other) = fallback.filter(|path| in_memory(path).is_none()) else {
        return Err(
            Failure::failed(problem).help("specify a directory on a disk, such as --dir /var/tmp/stor-data")
        );
    };
    note(&format!("{problem}; using {} instead", other.display()));
    Ok(other)
}

/// `path` need not exist.
fn in_memory(path: &Path) -> Option<&'static str> {
    let path = std::path::absolute(path).ok()?;
    stor_host::disk::in_memory(&path.ancestors().find_map(|dir| rustix::fs::statfs(dir).ok())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_in_memory_is_replaced_or_refused_before_it_is_created() {
        let (memory, disk) = (
            Path::new("/dev/shm/stor-absent/data"),
            Path::new("/var/tmp/stor-absent"),
        );
        assert_eq!(on_disk(disk, None).unwrap(), disk);
        assert_eq!(on_disk(memory, Some(disk.into())).unwrap(), disk);
        for fallback in [None, Some(memory.into())] {
            assert!(on_disk(memory, fallback).unwrap_err().render().contains("--dir"));
        }
        assert!(!memory.exists());
    }
}
