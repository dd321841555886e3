//! The kernel's iSCSI and NVMe/TCP initiators.

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, ensure};
use stor_tests::vm::Vm;

use super::rig::{HOST, Rig};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Protocol {
    pub(super) name: &'static str,
    pub(super) initiator: &'static str,
    /// A shell pattern for the initiator's block device.
    pub(super) device: &'static str,
    /// A valid secret that no target has.
    pub(super) wrong_secret: &'static str,
    disconnect: &'static str,
}

pub(super) const ISCSI: Protocol = Protocol {
    name: "iscsi",
    initiator: "iqn.2026-01.test.stor:host",
    device: "/dev/sd?",
    wrong_secret: "0123456789abcdef",
    disconnect: "iscsiadm -m node --logout; iscsiadm -m node -o delete",
};
pub(super) const NVME: Protocol = Protocol {
    name: "nvme-tcp",
    initiator: "nqn.2026-01.test.stor:host",
    device: "/dev/nvme?n?",
    wrong_secret: "DHHC-1:00:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACtVQoZ:",
    disconnect: "nvme disconnect-all",
};
pub(super) const PROTOCOLS: [Protocol; 2] = [ISCSI, NVME];

fn find_tool(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    env::split_paths(&path)
        .map(|dir| dir.join(name))
        .find(|file| file.exists())
}

pub(super) fn missing_tool() -> Option<String> {
    let mut tools = ["iscsiadm", "iscsid", "iscsi-test-cu", "nvme", "fio"].into_iter();
    let missing = tools.find(|name| find_tool(name).is_none());
    missing.map(|name| format!("{name} (tests/install-tools)"))
}

/// Installs open-iscsi in a VM through a shared directory, and starts it with its default settings.
pub(super) fn set_up(vm: &mut Vm, shared: &Path) -> anyhow::Result<()> {
    for name in ["iscsiadm", "iscsid"] {
        fs::copy(find_tool(name).context(name)?, shared.join(name))?;
    }
    // The empty /etc/iscsi hides the host's settings and targets.
    vm.run(&format!(
        "set -e; cp {}/iscsi{{adm,d}} /usr/local/sbin/
        mkdir -p /etc/iscsi /run/lock; mount -t tmpfs none /etc/iscsi; touch /etc/iscsi/iscsid.conf
        echo InitiatorName={} >/etc/iscsi/initiatorname.iscsi
        mkdir -p /etc/nvme; mount -t tmpfs none /etc/nvme; cp /proc/sys/kernel/random/uuid /etc/nvme/hostid
        iscsid --foreground &>/var/lib/stor/iscsid.log &",
        shared.display(),
        ISCSI.initiator
    ))
    .map(drop)
}

impl Rig<'_> {
    /// The commands that `storctl target describe` prints, as a script that stops at the first failure.
    pub(super) fn connect_script(&self, protocol: Protocol) -> anyhow::Result<String> {
        let text = self
            .cluster
            .storctl_line(&format!("target describe {} --show-secrets", protocol.name))?;
        let is_command = |line: &&str| {
            ["iscsiadm ", "nvme ", "echo "]
                .iter()
                .any(|one| line.trim_start().starts_with(one))
        };
        let commands: Vec<_> = text.lines().filter(is_command).collect();
        ensure!(!commands.is_empty(), "no command is shown:\n{text}");
        Ok(commands.join(" &&\n"))
    }

    /// Connects the initiator to both targets.
    pub(super) fn connect(&mut self) -> anyhow::Result<()> {
        for protocol in PROTOCOLS {
            self.run(HOST, &self.connect_script(protocol)?)?;
            self.wait_for(HOST, &format!("blockdev --getsize64 {}", protocol.device))?;
        }
        Ok(())
    }

    pub(super) fn disconnect(&mut self, protocol: Protocol) -> anyhow::Result<()> {
        self.run(HOST, protocol.disconnect)?;
        self.wait_for(HOST, &format!("[ ! -e {} ]", protocol.device))
            .map(drop)
    }
}
