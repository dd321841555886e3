//! iSCSI targets in the kernel's LIO.
//!
//! ```text
//! target/core/iblock_N/stor-VOLUME    the backstore, which claims the device
//! target/iscsi/IQN/tpgt_1/lun/lun_0   links to the backstore
//!                         acls/NAME   an initiator, with its secret and a link to the LUN
//!                         np/IP:PORT  the listener
//! ```

use stor_replication::ids::VolumeId;

use super::configfs::Item;
use super::error::{Result, TargetError};
use super::job::KernelTarget;
use super::spec::{Endpoint, Initiators};

/// The name of the links to the backstore and to the LUN.
const LINK: &str = "stor";
/// LIO pings a silent initiator after the first time, and closes its session after the second. The sum must stay
/// below [`super::service::SESSION_TIMEOUT`].
const PING_SECONDS: (&str, &str) = ("5", "10");

pub(super) struct Lio {
    serial: String,
    adapter: Item,
    backstore: Item,
    target: Item,
    group: Item,
    lun: Item,
    acls: Item,
    portal: Item,
}

impl Lio {
    pub(super) fn new(volume: VolumeId, endpoint: &Endpoint) -> Self {
        // The number is arbitrary. `targetcli` counts from 0.
        let adapter = Item::at(&format!(
            "target/core/iblock_{}",
            (volume.0.as_u128() % (1 << 30)) + (1 << 20)
        ));
        let target = Item::at("target/iscsi").join(&endpoint.name);
        let group = target.join("tpgt_1");
        Self {
            serial: volume.to_string(),
            backstore: adapter.join(&format!("stor-{volume}")),
            lun: group.join("lun/lun_0"),
            acls: group.join("acls"),
            portal: group.join(&format!("np/{}", endpoint.portal)),
            adapter,
            target,
            group,
        }
    }

    fn create_lun(&self, device: &str) -> Result {
        let backstore = &self.backstore;
        backstore.create()?;
        if backstore.get("enable")? != "1" {
            backstore.write("control", &format!("udev_path={device}"))?;
            backstore.write("udev_path", device)?;
            backstore.write("enable", "1")?;
        }
        // LIO derives the WWN from the serial number.
        backstore.write("wwn/vpd_unit_serial", &self.serial)?;
        backstore.set("attrib/emulate_tpu", "1")?;
        // A failover would lose reservations, and may separate the two volumes of an offloaded copy.
        backstore.set("attrib/emulate_pr", "0")?;
        backstore.set("attrib/emulate_3pc", "0")?;
        self.lun.create()?;
        self.lun.join(LINK).link_to(backstore)
    }

    fn admit(&self, name: &str, secret: &str) -> Result {
        let acl = self.acls.join(name);
        let lun = acl.join("lun_0");
        lun.create()?;
        lun.join(LINK).link_to(&self.lun)?;
        acl.set("attrib/nopin_timeout", PING_SECONDS.0)?;
        acl.set("attrib/nopin_response_timeout", PING_SECONDS.1)?;
        if !secret.is_empty() {
            acl.set("auth/userid", name)?;
            acl.set("auth/password", secret)?;
        }
        Ok(())
    }

    /// Also closes the initiator's sessions.
    fn expel(&self, name: &str) -> Result {
        let acl = self.acls.join(name);
        let lun = acl.join("lun_0");
        lun.join(LINK).unlink()?;
        lun.remove()?;
        acl.remove()
    }
}

impl KernelTarget for Lio {
    fn exists(&self) -> bool {
        self.backstore.exists()
    }

    fn configure(&self, device: &str, initiators: &Initiators) -> Result {
        if !self.lun.join(LINK).exists() {
            self.create_lun(device)?;
        }
        if self.backstore.get("udev_path")? != device {
            return Err(TargetError::OtherDevice);
        }
        self.group.set("attrib/generate_node_acls", "0")?;
        self.group.set("attrib/demo_mode_discovery", "0")?;
        self.group.set(
            "attrib/authentication",
            if initiators.authenticate() { "1" } else { "0" },
        )?;
        for name in self.acls.list()? {
            if !initiators.0.contains_key(&name) {
                self.expel(&name)?;
            }
        }
        for (name, secret) in &initiators.0 {
            self.admit(name, secret)?;
        }
        self.group.set("enable", "1")
    }

    fn is_listening(&self) -> Result<bool> {
        Ok(self.portal.exists())
    }

    fn listen(&self) -> Result {
        self.portal.create()
    }

    fn disconnect(&self) -> Result {
        self.portal.remove()?;
        if self.group.exists() {
            self.group.set("enable", "0")?;
        }
        Ok(())
    }

    fn remove(&self) -> Result {
        for name in self.acls.list()? {
            self.expel(&name)?;
        }
        self.lun.join(LINK).unlink()?;
        for item in [&self.lun, &self.group, &self.target, &self.backstore] {
            item.remove()?;
        }
        self.adapter.remove_if_unused()
    }
}
