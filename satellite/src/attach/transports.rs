//! What this node can attach volumes with, found once at the start.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::thread::CapabilitySet;
use stor_device::ublk::{self, Capacity};
use stor_proto::satellite as proto;

use crate::pool::subprocess;

/// The transports, in the order in which they are preferred.
const ALL: [&str; 4] = ["ublk", "nbd", "fuse", "socket"];

/// Only from then on does the kernel give requests on FUSE again that the last engine had not answered.
const GIVES_AGAIN: (u32, u32) = (6, 9);

/// A module is loaded in milliseconds.
const LOAD: Duration = Duration::from_secs(10);

/// Free ublk devices at which attaches that name no transport go to another one. The margin is for attaches that
/// the controller accepts before the node's next report.
const UBLK_RESERVE: usize = 8;

/// Whether the ublk driver is at or near its limit of devices.
pub fn is_ublk_exhausted() -> bool {
    Capacity::now().is_some_and(is_exhausted)
}

fn is_exhausted(capacity: Capacity) -> bool {
    capacity.free() <= UBLK_RESERVE.min(capacity.limit / 4)
}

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
                "ublk" => {
                    let limit = format!("ublks_max={}", ublk::DEVICE_LIMIT);
                    with_driver("ublk_drv", Some(&limit), super::ublk::remedy)
                }
                "nbd" => with_driver("nbd", None, super::nbd::remedy),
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
fn with_driver(module: &str, default_option: Option<&str>, remedy: fn() -> Option<String>) -> Option<String> {
    let privilege = privilege_remedy();
    if privilege.is_none() && remedy().is_some() {
        let modprobe = Path::new("modprobe");
        // An option on the command line would override the machine's own setting.
        let option = default_option.filter(|option| {
            let configured = subprocess::run(modprobe, &["--showconfig"], LOAD);
            !configured.is_ok_and(|config| sets_option(&String::from_utf8_lossy(&config), module, option))
        });
        let arguments: Vec<_> = ["--quiet", module].into_iter().chain(option).collect();
        match subprocess::run(modprobe, &arguments, LOAD) {
            Ok(_) => tracing::info!(module, "the module was loaded"),
            // What to do about it is in the remedy.
            Err(error) => tracing::debug!(%error, module, "the module could not be loaded"),
        }
    }
    together([privilege, remedy()])
}

/// Whether the output of `modprobe --showconfig` gives the parameter of `option` (`NAME=VALUE`) any value.
fn sets_option(config: &str, module: &str, option: &str) -> bool {
    let name = option.split('=').next();
    config.lines().any(|line| {
        let mut words = line.split_ascii_whitespace();
        (words.next(), words.next()) == (Some("options"), Some(module))
            && words.any(|word| word.split('=').next() == name)
    })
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
    fn ublk_is_exhausted_shortly_before_its_limit() {
        let at = |devices, limit| is_exhausted(Capacity { devices, limit });
        assert!(!at(55, 64) && !at(0, 4));
        assert!(at(56, 64) && at(70, 64) && at(3, 4) && at(0, 0));
    }

    #[test]
    fn a_module_option_of_the_machine_is_recognised() {
        let sets = |config| sets_option(config, "ublk_drv", "ublks_max=1024");
        assert!(sets("alias a b\noptions ublk_drv x=1 ublks_max=4096\n"));
        assert!(!sets("options ublk_drv x=1\noptions nbd ublks_max=1\n"));
    }

    #[test]
    fn only_fuse_on_old_kernels_is_weak() {
        assert!(weakness("fuse", (6, 8)).contains("nbd"));
        assert_eq!(weakness("fuse", (6, 9)), "");
        assert_eq!(weakness("nbd", (5, 14)), "");
    }
}
