//! Detection of the protocols and networks on which this node could serve targets.
//!
//! Modules are loaded only for a target, so that other nodes do not run their code.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::thread::CapabilitySet;
use stor_proto::satellite::{GatewayStatus, TransportProbe};
use stor_satellite_storage::pool::subprocess;
use tokio::sync::watch;

use super::address;
use super::error::{Result, TargetError};
use super::spec::Protocol;

const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between searches for modules that are not loaded.
const MODPROBE_INTERVAL: Duration = Duration::from_mins(1);
const MODPROBE_TIMEOUT: Duration = Duration::from_secs(10);

fn modules(protocol: Protocol) -> [&'static str; 2] {
    match protocol {
        Protocol::Iscsi => ["target_core_iblock", "iscsi_target_mod"],
        Protocol::NvmeTcp => ["nvmet", "nvmet_tcp"],
    }
}

fn is_loaded(protocol: Protocol) -> bool {
    modules(protocol)
        .iter()
        .all(|module| Path::new("/sys/module").join(module).exists())
}

fn modprobe(protocol: Protocol, options: &[&str]) -> Result {
    let arguments = [options, &["--all"], &modules(protocol)].concat();
    if is_loaded(protocol) || subprocess::run(Path::new("modprobe"), &arguments, MODPROBE_TIMEOUT).is_ok() {
        return Ok(());
    }
    let remedy = format!(
        "load the missing kernel modules with `modprobe --all {}` (for a container, on the host); if they do not \
         exist, install the kernel's extra modules",
        modules(protocol).join(" ")
    );
    Err(TargetError::Unsupported { remedy })
}

pub(super) fn load_modules(protocol: Protocol) -> Result {
    modprobe(protocol, &[])
}

pub(super) fn check_privileges() -> Result {
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
    if rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed)) {
        return Ok(());
    }
    let remedy =
        "give the satellite CAP_SYS_ADMIN, CAP_NET_ADMIN and CAP_NET_RAW: use the systemd unit of this \
                  release, or start its container with --privileged --network host"
            .to_owned();
    Err(TargetError::Unsupported { remedy })
}

/// Probes each protocol. Blocks.
pub(crate) fn probe() -> Vec<TransportProbe> {
    let probe = |protocol: Protocol| {
        let missing = check_privileges()
            .and_then(|()| modprobe(protocol, &["--dry-run"]))
            .err();
        TransportProbe {
            name: protocol.name().to_owned(),
            available: missing.is_none(),
            remedy: missing.map_or_default(|error| error.to_string()),
        }
    };
    Protocol::ALL.map(probe).into()
}

/// Keeps the node's status current for as long as the receiver exists.
pub(crate) fn watch() -> watch::Receiver<Option<GatewayStatus>> {
    let (sender, receiver) = watch::channel(None);
    let scan = move || {
        let (mut status, mut probed, mut was_loaded) = (GatewayStatus::default(), Instant::now(), None);
        while !sender.is_closed() {
            let loaded = Protocol::ALL.map(is_loaded);
            if was_loaded.replace(loaded) != Some(loaded) || probed.elapsed() >= MODPROBE_INTERVAL {
                (status.protocols, probed) = (probe(), Instant::now());
            }
            match address::of_node() {
                Ok(addresses) => status.addresses = addresses,
                Err(error) => tracing::debug!(%error, "cannot list the node's addresses"),
            }
            sender.send_if_modified(|known| known.replace(status.clone()).as_ref() != Some(&status));
            std::thread::sleep(SCAN_INTERVAL);
        }
    };
    if let Err(error) = std::thread::Builder::new().name("gateway".to_owned()).spawn(scan) {
        tracing::error!(%error, "cannot start a thread; this node will get no targets until the satellite restarts");
    }
    receiver
}
