//! The reasons why a gateway cannot serve a target. None contains a secret.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use thiserror::Error;

#[derive(Debug, Error)]
pub(super) enum TargetError {
    #[error("cannot {action} {}: {source}; see the gateway's kernel log (dmesg)", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("cannot {action} address {ip}: {source}; check the gateway's network interfaces")]
    Network {
        action: &'static str,
        ip: IpAddr,
        source: io::Error,
    },
    #[error("address {0} is already in use; choose a free address")]
    AddressInUse(IpAddr),
    #[error("no Ethernet interface in the network of {0} has a link; check `ip address` on the gateway")]
    NoInterface(IpAddr),
    #[error("another server listens on {0}; make it listen on its own address instead of all addresses")]
    PortInUse(SocketAddr),
    #[error("{} cannot be exported, because it lacks FUA; use the transport ublk or nbd", .0.display())]
    NoFua(PathBuf),
    #[error("the kernel exports another device under this target's name; the satellite will replace it")]
    OtherDevice,
    #[error(
        "the kernel cannot authenticate NVMe hosts; use Linux 6.0 or later with CONFIG_NVME_TARGET_AUTH, or use iSCSI"
    )]
    NoAuthentication,
    #[error("{} was not created by Stor and has another key; remove it, or pass its key with --secret-file", .0.display())]
    ForeignHost(PathBuf),
    #[error("{remedy}")]
    Unsupported { remedy: String },
    #[error(
        "cannot run `stor-satellite configure-target`: {0}; check the gateway's memory and process limits"
    )]
    Process(#[source] io::Error),
    /// The error that a job's process has printed.
    #[error("{0}")]
    Job(String),
}

pub(super) type Result<T = ()> = std::result::Result<T, TargetError>;

pub(super) fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> TargetError + use<> {
    let path = path.to_owned();
    move |source| TargetError::File { action, path, source }
}
