//! Recovery from LVM commands that were interrupted by a kill or a power failure. Such a command can leave
//! kernel state that no later LVM command repairs:
//!
//! * A suspended device. All I/O to it blocks until the volume is refreshed.
//! * A snapshot that exists in the kernel while the pool's transaction id was not advanced, which is the
//!   command's last step. Every later change to the pool then tries to create the snapshot again and fails
//!   (`already contain thin device`).
//!
//! Both repairs are reported as pool events.

use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use super::ThinError;
use super::command::send_pool_message;
use super::create::is_pool;
use super::dm_status::DmStatus;
use super::report::Lv;
use super::suspend_lock::SuspendLock;
use super::thin_volumes::{MAX_VOLUMES_PER_COMMAND, STOR_TAG, ThinStore};

/// The most recent repair in a volume group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Repair {
    /// Human-readable description of the problem and the repair.
    pub description: String,
    /// Time of the repair, in seconds since the Unix epoch.
    pub at: u64,
}

impl Repair {
    fn now(description: String) -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let at = since.map_or(0, |since| since.as_secs());
        Self { description, at }
    }
}

impl ThinStore {
    /// Repairs the state left by interrupted commands. `all` is LVM's report for the group, and `before` is
    /// the device-mapper status from before that report.
    pub(super) fn recover(&self, all: &[Lv], before: &DmStatus) -> Result<(), ThinError> {
        let repairs = [self.complete_transaction(all, before)?, self.resume(all, before)?];
        let repairs: Vec<_> = repairs.into_iter().flatten().collect();
        if !repairs.is_empty() {
            self.record_repair(repairs.join("; "));
        }
        Ok(())
    }

    /// Logs a repair, and keeps it for the pool's event.
    pub(super) fn record_repair(&self, description: String) {
        tracing::warn!(pool = %self.path().display(), description, "repaired a thin pool");
        self.lvm.record_repair(&self.group, Repair::now(description));
    }

    /// Completes a transaction that the kernel has already applied. This loses no data, regardless of which
    /// process started the transaction.
    fn complete_transaction(&self, all: &[Lv], before: &DmStatus) -> Result<Option<String>, ThinError> {
        let lvm_transaction = all.iter().find(|lv| is_pool(lv, self));
        let lvm_transaction = lvm_transaction.and_then(|pool| pool.transaction);
        let open = |mapped: &DmStatus| {
            let done = mapped.pool(&self.group, &self.pool)?.transaction;
            let is_next = |lv: &&Lv| lv.pool == self.pool && lv.transaction == Some(done);
            let lv = all.iter().find(is_next)?;
            (done.checked_add(1) == lvm_transaction).then_some((done, lv))
        };
        // LVM reports only while no command is running, and no other command can proceed until this
        // transaction is complete.
        if open(before).is_none() {
            return Ok(None);
        }
        let Some((done, lv)) = open(&self.lvm.mapped(&self.group)?) else {
            return Ok(None);
        };
        let Some(number) = lv.thin_id else { return Ok(None) };
        // Snapshotting a device onto itself always fails, so this only tests whether the device exists.
        match self.send_message(&format!("create_snap {number} {number}")) {
            Err(ThinError::Mapper(error)) if error.kind() == io::ErrorKind::AlreadyExists => {}
            // The device does not exist. The next LVM command creates it.
            _ => return Ok(None),
        }
        self.send_message(&format!("set_transaction_id {done} {}", done.saturating_add(1)))?;
        let name = self.qualified_name(&lv.name);
        Ok(Some(format!(
            "an LVM command was interrupted while creating {name} and blocked all changes to the pool; its \
             transaction was completed"
        )))
    }

    fn send_message(&self, message: &str) -> Result<(), ThinError> {
        send_pool_message(&self.group, &self.pool, message)
    }

    /// Resumes devices that are suspended although no command is working on them.
    fn resume(&self, all: &[Lv], before: &DmStatus) -> Result<Option<String>, ThinError> {
        if !before.has_suspended(&self.group) {
            return Ok(None);
        }
        // LVM reports only while no command is running. A device that is suspended both before and after the
        // report is therefore not being changed, unless this process has suspended it for a snapshot.
        let suspended = all.iter().filter(|lv| before.is_suspended(&self.group, &lv.name));
        let locked: Vec<_> = suspended
            .filter_map(|lv| Some((lv, SuspendLock::try_acquire(self, &lv.name)?)))
            .collect();
        let now = self.lvm.mapped(&self.group)?;
        let (ours, others): (Vec<_>, Vec<_>) = locked
            .iter()
            .map(|(lv, _)| *lv)
            .filter(|lv| now.is_suspended(&self.group, &lv.name))
            .partition(|lv| lv.pool == self.pool && lv.has(STOR_TAG));
        let is_of_pool = |lv: &&Lv| lv.name.strip_prefix(&self.pool).is_some_and(is_component_suffix);
        let pool = others
            .iter()
            .any(is_of_pool)
            .then(|| self.qualified_name(&self.pool));
        let ours: Vec<_> = ours.iter().map(|lv| self.qualified_name(&lv.name)).collect();
        // Resume the pool first, because its volumes depend on it.
        for batch in pool
            .as_slice()
            .chunks(1)
            .chain(ours.chunks(MAX_VOLUMES_PER_COMMAND))
        {
            let names = batch.iter().map(String::as_str);
            self.change(
                "lvchange",
                &["--refresh"].into_iter().chain(names).collect::<Vec<_>>(),
            )?;
        }
        let mut names = pool.iter().chain(&ours);
        let Some(first) = names.next() else {
            return Ok(None);
        };
        let more = match names.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        Ok(Some(format!(
            "an interrupted LVM command left {first}{more} suspended, which blocked I/O; I/O was resumed"
        )))
    }
}

/// Whether `suffix`, appended to a thin pool's name, names one of its components. An empty suffix names the
/// pool itself.
pub(super) fn is_component_suffix(suffix: &str) -> bool {
    ["", "_tdata", "_tmeta"].contains(&suffix)
}
