//! What this node can attach volumes with, found once at the start.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::thread::CapabilitySet;
use stor_proto::satellite as proto;

use crate::pool::subprocess;

/// The transports, in the order in which they are preferred.
const ALL: [&str; 4] = ["ublk", "nbd", "fuse", "socket"];

/// Only from then on does the kernel give requests on FUSE again that the last engine had not answered.
const GIVES_AGAIN: (u32, u32) = (6, 9);

/// A module is loaded in milliseconds.
const LOAD: Duration = Duration::from_secs(10);

/// A restriction of the command line (`--transports nbd,socket`); unknown names are refused.
pub fn parse(names: &str) -> Result<Vec<String>, String> {
    let names: Vec<_> = names
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .collect();
    match names.iter().find(|name| !ALL.contains(name)) {
        Some(name) => Err(format!(
            "unknown transport {name:?}; there are: {}",
            ALL.join(", ")
        )),
        None => Ok(names.into_iter().map(str::to_owned).collect()),
    }
}

/// Tries each. `allowed`: the restriction, if there is one. A driver that is not there is loaded, if that can be done from here.
pub fn probe(allowed: Option<&[String]>) -> Vec<proto::TransportProbe> {
    let switched_off = |name: &str| allowed.is_some_and(|allowed| !allowed.iter().any(|one| one == name));
    ALL.iter()
        .map(|name| {
            let remedy = match *name {
                name if switched_off(name) => {
                    Some(format!("add {name} to --transports of this node's satellite"))
                }
                "ublk" => with_driver("ublk_drv", super::ublk::remedy),
                "nbd" => with_driver("nbd", super::nbd::remedy),
                "fuse" => fuse_remedy(),
                _ => None,
            };
            let available = remedy.is_none();
            let weakness = || weakness(name, stor_device::kernel_version::version());
            proto::TransportProbe {
                name: (*name).to_owned(),
                available,
                remedy: remedy.unwrap_or_else(weakness),
            }
        })
        .collect()
}

/// What is missing, in one line; `None`: nothing is.
fn together<const N: usize>(missing: [Option<String>; N]) -> Option<String> {
    let missing: Vec<_> = missing.into_iter().flatten().collect();
    (!missing.is_empty()).then(|| missing.join("; "))
}

/// What is to be known of a transport that works; mostly nothing.
fn weakness(name: &str, kernel: (u32, u32)) -> String {
    if name != "fuse" || kernel >= GIVES_AGAIN {
        return String::new();
    }
    "before Linux 6.9, I/O that is under way hangs when the engine dies: use nbd or ublk where they are to be had".to_owned()
}

/// What is missing of a transport with a driver in the kernel, once the driver's module was loaded, where that can be.
fn with_driver(module: &str, remedy: fn() -> Option<String>) -> Option<String> {
    let privilege = privilege_remedy();
    if privilege.is_none() && remedy().is_some() {
        match subprocess::run(Path::new("modprobe"), &["--quiet", module], LOAD) {
            Ok(_) => tracing::info!(module, "the module was loaded"),
            // What to do about it is in the remedy.
            Err(error) => tracing::debug!(%error, module, "the module could not be loaded"),
        }
    }
    together([privilege, remedy()])
}

fn fuse_remedy() -> Option<String> {
    together([
        privilege_remedy(),
        device_remedy("/dev/fuse", "load the kernel module fuse", "--device /dev/fuse"),
        device_remedy(
            "/dev/loop-control",
            "load the kernel module loop",
            "--privileged -v /dev:/dev",
        ),
    ])
}

fn privilege_remedy() -> Option<String> {
    let may_mount = rustix::thread::capabilities(None)
        .is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_ADMIN));
    (!may_mount).then(|| {
        "making devices is not allowed: run the satellite as root (in a container with --privileged)"
            .to_owned()
    })
}

fn device_remedy(path: &str, on_host: &str, in_container: &str) -> Option<String> {
    let error = OpenOptions::new()
        .read(true)
        .write(true)
        .open(Path::new(path))
        .err()?;
    Some(match error.kind() {
        io::ErrorKind::NotFound => {
            format!("{path} is missing: {on_host}, or start the container with {in_container}")
        }
        io::ErrorKind::PermissionDenied => {
            format!(
                "{path} cannot be opened ({error}): run the satellite as root, or start the container with {in_container}"
            )
        }
        _ => format!("{path} cannot be opened ({error}): {on_host}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fuse_on_old_kernels_is_weak() {
        assert!(weakness("fuse", (6, 8)).contains("nbd"));
        assert_eq!(weakness("fuse", (6, 9)), "");
        assert_eq!(weakness("nbd", (5, 14)), "");
    }
}
