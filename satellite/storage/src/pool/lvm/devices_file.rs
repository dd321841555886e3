//! The host's LVM devices file, as on RHEL 9. Stor's commands ignore it, but the host sees only the disks in it.

use std::fs;

use super::report::{self, Pv};
use super::thin_volumes::ThinStore;
use crate::pool::subprocess::CommandError;

impl ThinStore {
    /// Returns the text of the devices file. Without the file, Stor must not run `lvmdevices`: that would create it,
    /// and thereby hide all other disks from the host.
    fn devices_file(&self) -> Result<Option<String>, CommandError> {
        let path = self.lvm.host_config()?.devices_file();
        Ok(path.and_then(|path| fs::read_to_string(path).ok()))
    }

    /// Adds the group's disks that `is_wanted` accepts to the devices file, if the host has one.
    pub(super) fn register_disks(&self, is_wanted: impl Fn(&Pv) -> bool) -> Result<(), CommandError> {
        let Some(listed) = self.devices_file()? else {
            return Ok(());
        };
        let disks = report::disks(&self.lvm)?.into_iter();
        for disk in disks.filter(|disk| disk.group == self.group && is_wanted(disk)) {
            if !listed.contains(&id(&disk)) {
                self.lvm.edit_devices_file("--adddev", &disk.path)?;
            }
        }
        Ok(())
    }

    /// Removes released disks from the devices file. An entry that remains only causes a warning of LVM.
    pub(super) fn unregister_disks(&self, disks: &[Pv]) {
        let listed = self.devices_file().ok().flatten().unwrap_or_default();
        for id in disks
            .iter()
            .map(id)
            .filter(|id| !id.is_empty() && listed.contains(id))
        {
            if let Err(error) = self.lvm.edit_devices_file("--delpvid", &id) {
                tracing::warn!(%error, "cannot remove a released disk from LVM's devices file");
            }
        }
    }
}

/// The form in which the file has a physical volume's UUID.
fn id(disk: &Pv) -> String {
    disk.uuid.replace('-', "")
}
