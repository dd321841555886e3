//! Running `lvm`. Reports are read as JSON, never as tables. What a command that was ended midway has
//! left behind is seen by the next look at the volume group, and every change here can be made again.

use std::io;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use stor_device::device_mapper;

use super::ThinError;
use super::config::{self, Configured};
use super::crash_recovery::Mended;
use super::dm_status::{Mapped, mapped_name};
use super::exclusive_usage::Own;
use super::report::{self, Lv};
use super::report_cache::Said;
use crate::failpoint;
use crate::pool::subprocess::{CommandError, line, run};

/// A question: seconds on a machine that is busy, unless a disk hangs.
const ASK: Duration = Duration::from_secs(30);
/// A change: it may have to wait for another program's change of the volume group.
const CHANGE: Duration = Duration::from_mins(1);

/// Before a thin pool is started, all of its metadata is checked: up to half an hour for a large one on hard disks, and more on
/// disks that are busy. One that was cut short would begin anew each time.
const START: Duration = Duration::from_hours(12);

/// A question to the kernel about a group's devices: microseconds, unless it has to wait until a thin pool has written its
/// metadata to a disk.
const KERNEL: Duration = Duration::from_secs(10);

/// All of a thin pool's metadata, at most 16 GiB, is read from a disk that is busy.
const WALK: Duration = Duration::from_mins(10);

/// What the machine's own configuration says; asked once.
static CONFIGURED: OnceLock<Configured> = OnceLock::new();

/// The programs, their limits, and what was said.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lvm {
    node: String,
    program: PathBuf,
    thin_ls: PathBuf,
    ask: Duration,
    change: Duration,
    start: Duration,
    said: Said,
}

impl Default for Lvm {
    fn default() -> Self {
        Self {
            node: String::new(),
            program: "lvm".into(),
            thin_ls: "thin_ls".into(),
            ask: ASK,
            change: CHANGE,
            start: START,
            said: Said::default(),
        }
    }
}

impl Lvm {
    /// Of this node, which tells its groups from others'.
    pub fn of(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            ..Self::default()
        }
    }

    /// The node's name.
    pub(super) fn node(&self) -> &str {
        &self.node
    }

    /// With other programs and limits, for tests.
    pub fn with(program: PathBuf, limit: Duration) -> Self {
        Self {
            program,
            thin_ls: "false".into(),
            ask: limit,
            change: limit,
            start: limit,
            ..Self::default()
        }
    }

    fn config(&self) -> Result<String, CommandError> {
        let own = if let Some(own) = CONFIGURED.get() {
            own
        } else {
            // Without an answer, nobody knows which disks are not to be touched.
            let printed = run(&self.program, &["lvmconfig"], self.ask)?;
            CONFIGURED.get_or_init(|| Configured::read(&String::from_utf8_lossy(&printed)))
        };
        Ok(config::text(own))
    }

    /// Asks for a report, in JSON: sizes in bytes, everything under its own name.
    pub fn report(&self, command: &str, arguments: &[&str]) -> Result<serde_json::Value, CommandError> {
        let mut all = vec![command, "--reportformat", "json", "--units", "b", "--nosuffix"];
        let config = self.config()?;
        all.extend(["--config", &config]);
        all.extend(arguments);
        let printed = run(&self.program, &all, self.ask)?;
        serde_json::from_slice(&printed).map_err(|source| CommandError::Unreadable {
            command: line(&self.program, &all),
            source,
        })
    }

    /// Asks for a report about one volume group.
    pub(super) fn report_of(
        &self,
        group: &str,
        command: &str,
        arguments: &[&str],
    ) -> Result<serde_json::Value, CommandError> {
        let report = self.report(command, &[arguments, &[group]].concat());
        report.map_err(|error| self.held(group, error))
    }

    /// Changes something in a volume group.
    pub fn change(&self, group: &str, command: &str, arguments: &[&str]) -> Result<(), CommandError> {
        let done = self.change_within(self.change, group, command, arguments);
        done.map_err(|error| self.held(group, error))
    }

    /// What a command has waited for in vain, if it is the start of a thin pool in its group, whoever starts it.
    fn held(&self, group: &str, error: CommandError) -> CommandError {
        let is_late = matches!(error, CommandError::Deadline { .. });
        let mapped = is_late.then(|| self.mapped(group).ok()).flatten();
        match mapped.and_then(|mapped| mapped.checked(group)) {
            Some(pool) => CommandError::Starts {
                pool: format!("{group}/{pool}"),
            },
            None => error,
        }
    }

    /// Starts a thin pool, which may take long: see [`Lvm::starts`].
    pub(super) fn start(&self, group: &str, pool: &str) -> Result<(), CommandError> {
        self.said.starts(group, Some(pool));
        let done = self.change_within(self.start, group, "lvchange", &["--activate", "y", pool]);
        self.said.starts(group, None);
        done
    }

    /// The thin pool of a group that is being started now, as `VG/POOL`.
    pub fn starts(&self, group: &str) -> Option<String> {
        self.said.started(group)
    }

    fn change_within(
        &self,
        limit: Duration,
        group: &str,
        command: &str,
        arguments: &[&str],
    ) -> Result<(), CommandError> {
        let config = self.config()?;
        let mut all = vec![command, "--config", &config];
        // Not asked about it, LVM takes a disk with all that is on it; there may be a file system since it was looked at.
        if !matches!(command, "pvcreate" | "vgcreate") {
            all.push("--yes");
        }
        all.extend(arguments);
        tracing::debug!(command = line(&self.program, &all), "lvm");
        failpoint::point(&format!("before-{command}"));
        self.said.forget(group);
        let done = run(&self.program, &all, limit);
        // Also one that failed may have changed something.
        self.said.forget(group);
        done?;
        failpoint::point(&format!("after-{command}"));
        failpoint::point("lvm-changed");
        Ok(())
    }

    /// All logical volumes of a volume group, hidden ones too, as LVM said it last, if nothing has changed since: see
    /// [`super::report_cache`]. `mapped`: what the kernel shows now; `check`: refuses an answer that nothing may be concluded from.
    pub fn volumes(
        &self,
        group: &str,
        mapped: &Mapped,
        check: impl Fn(&[Lv]) -> Result<(), ThinError>,
    ) -> Result<Vec<Lv>, ThinError> {
        let ask = || report::volumes(self, group);
        self.said.volumes(group, mapped, check, ask)
    }

    /// What LVM said of a group counts no more.
    pub fn forget(&self, group: &str) {
        self.said.forget(group);
    }

    /// Something was mended in a group.
    pub(super) fn note(&self, group: &str, mended: Mended) {
        self.said.note(group, mended);
    }

    /// What was mended last in a group, since this process began.
    pub fn mended(&self, group: &str) -> Option<Mended> {
        self.said.mended(group)
    }

    /// What the kernel shows of a group. One question about a group at a time: a pool that hangs keeps up those who ask about its own
    /// group, and no others.
    pub fn mapped(&self, group: &str) -> Result<Mapped, ThinError> {
        let of = group.to_owned();
        let told = self.said.kernel(group).run(KERNEL, move || Mapped::now(&of));
        told.flatten().map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => ThinError::Hangs {
                group: group.to_owned(),
                seconds: KERNEL.as_secs(),
            },
            _ => ThinError::Mapper(error),
        })
    }

    /// Bytes that each volume of a thin pool has to itself, by its number there. Takes as long as it takes to read the pool's
    /// metadata, as it is at one moment.
    pub fn exclusive(&self, group: &str, pool: &str) -> Result<Own, ThinError> {
        let hold = || tell(group, pool, "reserve_metadata_snap");
        // One may be left of a process that was killed: there is one at a time.
        hold().or_else(|_| release(group, pool).and_then(|()| hold()))?;
        let device = format!("/dev/mapper/{}", mapped_name(group, &format!("{pool}_tmeta")));
        let fields = [
            "--metadata-snap",
            "--no-headers",
            "-o",
            "DEV,EXCLUSIVE_BYTES",
            &device,
        ];
        let printed = run(&self.thin_ls, &fields, WALK);
        release(group, pool)?;
        Ok(numbers(&String::from_utf8_lossy(&printed?)))
    }
}

/// Lets go of the state of a thin pool's metadata that is held to be read.
pub(super) fn release(group: &str, pool: &str) -> Result<(), ThinError> {
    tell(group, pool, "release_metadata_snap")
}

/// Says something to a thin pool.
pub(super) fn tell(group: &str, pool: &str, message: &str) -> Result<(), ThinError> {
    let layer = format!("{}-tpool", mapped_name(group, pool));
    device_mapper::message(&layer, message).map_err(ThinError::Mapper)
}

/// Two numbers a line.
fn numbers(printed: &str) -> Own {
    let pair = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?))
    };
    printed.lines().filter_map(pair).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::thread;

    use super::*;

    #[test]
    fn a_thin_pool_may_take_long_to_start_and_that_is_known_meanwhile() {
        let directory = tempfile::tempdir().unwrap();
        let (program, go) = (directory.path().join("lvm"), directory.path().join("go"));
        let script = format!(
            "#!/bin/sh\n[ $1 != lvchange ] || until [ -e {} ]; do sleep 0.05; done\n",
            go.display()
        );
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let lvm = Lvm {
            change: Duration::from_millis(50),
            ..Lvm::with(program, Duration::from_mins(1))
        };
        let other = lvm.change("vg", "lvchange", &["vg/thin"]);
        assert!(matches!(other, Err(CommandError::Deadline { .. })), "{other:?}");
        thread::scope(|scope| {
            let start = scope.spawn(|| lvm.start("vg", "vg/thin"));
            while lvm.starts("vg").is_none() {
                assert!(!start.is_finished());
                thread::sleep(Duration::from_millis(5));
            }
            assert_eq!(lvm.starts("vg").as_deref(), Some("vg/thin"));
            fs::write(&go, "").unwrap();
            start.join().unwrap().unwrap();
        });
        assert_eq!(lvm.starts("vg"), None);
    }

    #[test]
    fn what_thin_ls_prints_is_read() {
        let own = numbers("  1  65536\n 12 0\nDEV EXCLUSIVE_BYTES\n\n");
        assert_eq!(own, Own::from([(1, 65536), (12, 0)]));
    }
}
