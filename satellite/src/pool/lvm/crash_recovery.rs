//! What an LVM command leaves in the kernel that was killed midway, or whose machine lost its power, and no later one puts right:
//!
//! * A device that is suspended: all I/O on it waits, until somebody has LVM refresh the volume.
//! * A snapshot that the kernel has made, but not counted as a change of the pool, which is the command's last step. Each further
//!   change in the pool then begins with making it once more, and fails at that (`already contain thin device`).
//!
//! Both are told as an event of the pool.

use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use super::ThinError;
use super::command::tell;
use super::create::is_pool;
use super::dm_status::Mapped;
use super::report::Lv;
use super::thin_volumes::{MOST_AT_ONCE, OURS, ThinRoom};

/// What was mended last in a volume group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mended {
    /// What was wrong, and what was done, for people.
    pub what: String,
    /// Seconds since 1970.
    pub at: u64,
}

impl Mended {
    fn now(what: String) -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let at = since.map_or(0, |since| since.as_secs());
        Self { what, at }
    }
}

impl ThinRoom {
    /// Puts right what is left of such commands. `all` is what LVM says of the group, `before` what the kernel showed before that.
    pub(super) fn mend(&self, all: &[Lv], before: &Mapped) -> Result<(), ThinError> {
        let mended = [self.complete(all, before)?, self.resume(all, before)?];
        let mended: Vec<_> = mended.into_iter().flatten().collect();
        if !mended.is_empty() {
            let what = mended.join("; ");
            tracing::warn!(pool = %self.path().display(), what, "mended");
            self.lvm.note(&self.group, Mended::now(what));
        }
        Ok(())
    }

    /// Does the last step of a change that the kernel has made: whoever began it, nothing of it is lost or taken from him.
    fn complete(&self, all: &[Lv], before: &Mapped) -> Result<Option<String>, ThinError> {
        let begun = all.iter().find(|lv| is_pool(lv, self));
        let begun = begun.and_then(|pool| pool.transaction);
        let open = |mapped: &Mapped| {
            let done = mapped.pool(&self.group, &self.pool)?.transaction;
            let is_next = |lv: &&Lv| lv.pool == self.pool && lv.transaction == Some(done);
            let lv = all.iter().find(is_next)?;
            (done.checked_add(1) == begun).then_some((done, lv))
        };
        // LVM answers when no command is under way, and another command can't do anything before this one is out of the way.
        if open(before).is_none() {
            return Ok(None);
        }
        let Some((done, lv)) = open(&self.lvm.mapped(&self.group)?) else {
            return Ok(None);
        };
        let Some(number) = lv.number else { return Ok(None) };
        // A snapshot of itself is never made: this only asks whether it is there.
        match self.tell(&format!("create_snap {number} {number}")) {
            Err(ThinError::Mapper(error)) if error.kind() == io::ErrorKind::AlreadyExists => {}
            // LVM's next command makes it.
            _ => return Ok(None),
        }
        self.tell(&format!("set_transaction_id {done} {}", done.saturating_add(1)))?;
        let name = self.full(&lv.name);
        Ok(Some(format!(
            "an LVM command that was cut short while it made {name} kept every other one from changing the pool; that is over"
        )))
    }

    fn tell(&self, message: &str) -> Result<(), ThinError> {
        tell(&self.group, &self.pool, message)
    }

    /// Lets I/O go on where it waits for nobody.
    fn resume(&self, all: &[Lv], before: &Mapped) -> Result<Option<String>, ThinError> {
        if !before.has_suspended(&self.group) {
            return Ok(None);
        }
        // LVM answers when no command is under way: who is suspended before and after is not being changed.
        let now = self.lvm.mapped(&self.group)?;
        let waits = |lv: &&Lv| {
            [before, &now]
                .iter()
                .all(|mapped| mapped.is_suspended(&self.group, &lv.name))
        };
        let (ours, others): (Vec<_>, Vec<_>) = all
            .iter()
            .filter(waits)
            .partition(|lv| lv.pool == self.pool && lv.has(OURS));
        let is_of_pool = |lv: &&Lv| lv.name.strip_prefix(&self.pool).is_some_and(is_part);
        let pool = others.iter().any(is_of_pool).then(|| self.full(&self.pool));
        let ours: Vec<_> = ours.iter().map(|lv| self.full(&lv.name)).collect();
        // Volumes go on only when the pool below them does.
        for some in pool.as_slice().chunks(1).chain(ours.chunks(MOST_AT_ONCE)) {
            let names = some.iter().map(String::as_str);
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
            "an LVM command that was cut short had left {first}{more} suspended, and all I/O there waited; it goes on"
        )))
    }
}

/// Whether that is what follows a thin pool's name in those of its parts; nothing: the pool itself.
pub(super) fn is_part(rest: &str) -> bool {
    ["", "_tdata", "_tmeta"].contains(&rest)
}
