//! Detection of the transports that this node supports. Runs once at startup.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::thread::CapabilitySet;
use stor_device::ublk::{self, Capacity};
use stor_name::TransportKind;
use stor_proto::satellite as proto;
use stor_satellite_storage::pool::subprocess;

/// First kernel version that can resend the FUSE requests that a crashed engine left unanswered.
const MIN_FUSE_RESEND_KERNEL: (u32, u32) = (6, 9);

/// Timeout for `modprobe`. Loading a module normally takes milliseconds.
const MODPROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// With this many free ublk devices or fewer, attaches that name no transport use another one. The margin
/// covers attaches that the controller accepts before the node's next report.
const UBLK_RESERVE: usize = 8;

/// Whether the ublk driver is at or near its device limit.
pub fn is_ublk_exhausted() -> bool {
    Capacity::now().is_some_and(is_exhausted)
}

fn is_exhausted(capacity: Capacity) -> bool {
    capacity.free() <= UBLK_RESERVE.min(capacity.limit / 4)
}

/// Parses the value of `--transports`, such as `nbd,socket`. Unknown names are rejected.
pub fn parse(names: &str) -> Result<Vec<String>, String> {
    let names: Vec<_> = names
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .collect();
    match names.iter().find(|name| !TransportKind::NAMES.contains(name)) {
        Some(name) => Err(format!(
            "unknown transport {name:?}; valid transports: {}",
            TransportKind::NAMES.join(", ")
        )),
        None => Ok(names.into_iter().map(str::to_owned).collect()),
    }
}

/// Probes each transport. `allowed` is the `--transports` list, if given. Loads missing kernel modules where
/// possible.
pub fn probe(allowed: Option<&[String]>) -> Vec<proto::TransportProbe> {
    let is_disabled = |name: &str| allowed.is_some_and(|allowed| !allowed.iter().any(|one| one == name));
    let mut probes: Vec<_> = TransportKind::ALL
        .into_iter()
        .map(|kind| {
            let name = kind.as_str();
            let remedy = match kind {
                _ if is_disabled(name) => {
                    Some(format!("add {name} to --transports of this node's satellite"))
                }
                TransportKind::Ublk => {
                    let limit = format!("ublks_max={}", ublk::DEVICE_LIMIT);
                    probe_driver("ublk_drv", Some(&limit), super::ublk::remedy)
                }
                TransportKind::Nbd => probe_driver("nbd", None, super::nbd::remedy),
                TransportKind::Fuse => fuse_remedy(),
                TransportKind::Socket | TransportKind::None => None,
            };
            let available = remedy.is_none();
            let caveat = || limitation(kind, stor_device::kernel_version::version(), &selinux_mode());
            proto::TransportProbe {
                name: name.to_owned(),
                available,
                remedy: remedy.unwrap_or_else(caveat),
            }
        })
        .collect();
    let works =
        |probe: &proto::TransportProbe, kind: TransportKind| probe.available && probe.name == kind.as_str();
    let has_nbd = probes.iter().any(|probe| works(probe, TransportKind::Nbd));
    if let Some(probe) = probes.iter_mut().find(|probe| works(probe, TransportKind::Ublk)) {
        let can_grow = ublk::Control::open().is_ok_and(|control| control.can_resize());
        ublk_limitation(stor_device::kernel_version::release(), can_grow, has_nbd)
            .clone_into(&mut probe.remedy);
    }
    probes
}

/// Returns the reason why ublk should not be the default, or an empty string. The leader avoids ublk on a node
/// that reports one.
fn ublk_limitation(kernel: (u32, u32, u32), can_grow: bool, has_nbd: bool) -> &'static str {
    // These have Linux commit 529d4d632788 without 011af85ccd87. Of 6.17, only distributions' builds are known
    // to, but their version numbers do not tell.
    if matches!(kernel, (6, 17, _) | (6, 18, 4 | 5)) {
        "creating a ublk device can crash this kernel, so nbd and fuse are preferred: use ublk with Linux 6.18.6 \
         or later"
    } else if !can_grow && has_nbd {
        // Online growth is not worth the cost of fuse.
        "this kernel cannot grow a ublk device, so nbd is preferred: use ublk with Linux 6.16, or 6.18.6 or later"
    } else {
        ""
    }
}

/// Joins the remedies into one line. Returns `None` if nothing is missing.
fn join_remedies<const N: usize>(missing: [Option<String>; N]) -> Option<String> {
    let missing: Vec<_> = missing.into_iter().flatten().collect();
    (!missing.is_empty()).then(|| missing.join("; "))
}

/// `1` if `SELinux` enforces its policy, and `0` if it is permissive. A confined container cannot read that.
pub(crate) fn selinux_mode() -> String {
    let mode = std::fs::read_to_string("/sys/fs/selinux/enforce");
    mode.map_or_default(|mode| mode.trim().to_owned())
}

/// Returns a known limitation of an available transport, or an empty string.
fn limitation(kind: TransportKind, kernel: (u32, u32), selinux_mode: &str) -> String {
    match kind {
        TransportKind::Fuse if kernel < MIN_FUSE_RESEND_KERNEL => {
            "before Linux 6.9, in-flight I/O hangs if the engine crashes: use nbd or ublk if available"
        }
        // The kernel checks the device's socket against the process that does the I/O.
        TransportKind::Nbd if kernel < (6, 18) && selinux_mode == "1" => {
            "with SELinux, I/O of a confined process such as QEMU can disconnect the device, unless this kernel has \
             Linux commit 81ccca31214e: attach the disks of virtual machines with ublk or socket"
        }
        _ => "",
    }
    .to_owned()
}

/// Returns the remedy for a transport that needs a kernel driver, after trying to load the driver's module.
/// `None` if the transport is available.
fn probe_driver(
    module: &str,
    default_option: Option<&str>,
    remedy: fn() -> Option<String>,
) -> Option<String> {
    let privilege = privilege_remedy();
    if privilege.is_none() && remedy().is_some() {
        let modprobe = Path::new("modprobe");
        // An option on the command line would override the machine's own setting.
        let option = default_option.filter(|option| {
            let configured = subprocess::run(modprobe, &["--showconfig"], MODPROBE_TIMEOUT);
            !configured.is_ok_and(|config| sets_option(&String::from_utf8_lossy(&config), module, option))
        });
        let arguments: Vec<_> = ["--quiet", module].into_iter().chain(option).collect();
        match subprocess::run(modprobe, &arguments, MODPROBE_TIMEOUT) {
            Ok(_) => tracing::info!(module, "loaded the kernel module"),
            // The remedy already explains what to do.
            Err(error) => tracing::debug!(%error, module, "cannot load the kernel module"),
        }
    }
    join_remedies([privilege, remedy()])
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
    join_remedies([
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
        "no permission to create devices: run the satellite as root (in a container, with --privileged)"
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
                "cannot open {path} ({error}): run the satellite as root, or start the container with \
                 {in_container}"
            )
        }
        _ => format!("cannot open {path} ({error}): {on_host}"),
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
    fn module_option_configured_on_the_host_is_detected() {
        let sets = |config| sets_option(config, "ublk_drv", "ublks_max=1024");
        assert!(sets("alias a b\noptions ublk_drv x=1 ublks_max=4096\n"));
        assert!(!sets("options ublk_drv x=1\noptions nbd ublks_max=1\n"));
    }

    #[test]
    fn ublk_is_avoided_where_it_crashes_or_only_nbd_can_grow() {
        for kernel in [(6, 17, 0), (6, 17, 13), (6, 18, 4), (6, 18, 5)] {
            assert!(ublk_limitation(kernel, true, false).contains("crash"));
        }
        for kernel in [(6, 16, 0), (6, 18, 3), (6, 18, 6), (7, 0, 0)] {
            assert_eq!(ublk_limitation(kernel, true, true), "");
        }
        assert!(ublk_limitation((6, 12, 0), false, true).contains("grow"));
        assert_eq!(ublk_limitation((6, 12, 0), false, false), "");
    }

    #[test]
    fn fuse_has_a_limitation_on_old_kernels() {
        assert!(limitation(TransportKind::Fuse, (6, 8), "").contains("nbd"));
        assert_eq!(limitation(TransportKind::Fuse, (6, 9), ""), "");
        assert_eq!(limitation(TransportKind::Nbd, (5, 14), ""), "");
    }

    #[test]
    fn nbd_has_a_limitation_where_selinux_checks_its_socket() {
        assert!(limitation(TransportKind::Nbd, (5, 14), "1").contains("SELinux"));
        assert_eq!(limitation(TransportKind::Nbd, (5, 14), "0"), "");
        assert_eq!(limitation(TransportKind::Nbd, (6, 18), "1"), "");
    }
}
