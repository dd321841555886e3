//! Execution of `lvm` commands. Reports are parsed as JSON, never as tables. The next scan of the volume
//! group detects anything that an interrupted command left behind, and every change can be repeated.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use stor_device::device_mapper;
use stor_satellite_control::failpoint;

use super::ThinError;
use super::config::{self, HostConfig};
use super::crash_recovery::Repair;
use super::dm_status::{DmStatus, mapped_name};
use super::exclusive_usage::ExclusiveBytes;
use super::filter;
use super::metadata_snapshot::{self, METADATA_SCAN_TIMEOUT};
use super::report::{self, Lv};
use super::report_cache::{ReportCache, Series};
use crate::pool::subprocess::{CommandError, command_line, run, run_while_working};

/// Timeout for a report. A report takes seconds on a busy machine, unless a disk hangs.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a change that does no work. It may have to wait while another process changes the volume group.
const CHANGE_TIMEOUT: Duration = Duration::from_mins(1);

/// Timeout for activating a thin pool. LVM first checks all of the pool's metadata, which takes up to half an
/// hour for a large pool on hard disks, and longer on busy disks. An interrupted check would restart from the
/// beginning each time.
const ACTIVATION_TIMEOUT: Duration = Duration::from_hours(12);

/// Timeout for a device-mapper status query. A query takes microseconds, unless it has to wait for a thin
/// pool to write its metadata to disk.
const DM_STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// The host's LVM configuration, read once.
static HOST_CONFIG: OnceLock<HostConfig> = OnceLock::new();

/// Runs LVM commands with timeouts and caches their reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lvm {
    node: String,
    program: PathBuf,
    thin_ls: PathBuf,
    report_timeout: Duration,
    change_timeout: Duration,
    activation_timeout: Duration,
    cache: ReportCache,
    /// Filter settings that replace the usual ones.
    filter: Option<String>,
}

impl Default for Lvm {
    fn default() -> Self {
        Self {
            node: String::new(),
            program: "lvm".into(),
            thin_ls: "thin_ls".into(),
            report_timeout: REPORT_TIMEOUT,
            change_timeout: CHANGE_TIMEOUT,
            activation_timeout: ACTIVATION_TIMEOUT,
            cache: ReportCache::default(),
            filter: None,
        }
    }
}

impl Lvm {
    /// Creates an instance for `node`. The node name distinguishes this node's volume groups from those of
    /// other nodes.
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

    /// Creates an instance with a custom program and timeout, for tests.
    pub fn with(program: PathBuf, timeout: Duration) -> Self {
        Self {
            program,
            thin_ls: "false".into(),
            report_timeout: timeout,
            change_timeout: timeout,
            activation_timeout: timeout,
            ..Self::default()
        }
    }

    /// Returns an instance that sees only the devices at `paths`.
    pub(super) fn limited_to(self, paths: &[&str]) -> Self {
        let filter = Some(filter::only(paths));
        Self { filter, ..self }
    }

    pub(super) fn host_config(&self) -> Result<&'static HostConfig, CommandError> {
        if let Some(host_config) = HOST_CONFIG.get() {
            return Ok(host_config);
        }
        let lvmconfig = |arguments: &[&str]| {
            run(
                &self.program,
                &[&["lvmconfig"], arguments].concat(),
                self.report_timeout,
            )
        };
        // Fail if this command fails: without the host's filters, it is unknown which disks must not be touched.
        let mut host_config = HostConfig::read(&String::from_utf8_lossy(&lvmconfig(&[])?));
        host_config.knows_devices_files =
            match lvmconfig(&["--typeconfig", "default", "devices/use_devicesfile"]) {
                Err(CommandError::Failed { status, .. }) if status.code().is_some() => false,
                result => result.map(|_| true)?,
            };
        Ok(HOST_CONFIG.get_or_init(|| host_config))
    }

    /// Returns the options that every command gets, for one with these `arguments`.
    fn options(&self, arguments: &[&str]) -> Result<Vec<String>, CommandError> {
        let host_config = self.host_config()?;
        let filter = self
            .filter
            .clone()
            .unwrap_or_else(|| filter::setting(host_config));
        let mut options = vec![
            "--config".to_owned(),
            config::text(host_config, &filter, arguments.contains(&"--use-policies")),
        ];
        if host_config.knows_devices_files {
            // With a devices file, LVM would ignore the filter and miss the pools that the file lacks. Turning it off
            // in the configuration instead would make LVM 2.03.24 and later rename the host's file.
            options.extend(["--devicesfile", ""].map(str::to_owned));
        }
        Ok(options)
    }

    /// Prepares an administrator's command, so that it sees the same devices as Stor's own.
    pub fn interactive(&self, command: &str, arguments: &[OsString]) -> Result<Command, CommandError> {
        let mut process = Command::new(&self.program);
        let words: Vec<_> = arguments.iter().filter_map(|word| word.to_str()).collect();
        process.arg(command).args(self.options(&words)?).args(arguments);
        process.env("DM_DISABLE_UDEV", "1");
        Ok(process)
    }

    /// Runs `lvmdevices` on the host's devices file, which must exist.
    pub(super) fn edit_devices_file(&self, option: &str, value: &str) -> Result<(), CommandError> {
        let host_config = self.host_config()?;
        let (config, file) = (
            config::text(host_config, " use_devicesfile=1", false),
            host_config.devices_file_name(),
        );
        let arguments = [
            "lvmdevices",
            "--config",
            &config,
            "--devicesfile",
            file,
            "--yes",
            option,
            value,
        ];
        run(&self.program, &arguments, self.change_timeout).map(drop)
    }

    /// Runs a report command with JSON output and sizes in bytes.
    pub fn report(&self, command: &str, arguments: &[&str]) -> Result<serde_json::Value, CommandError> {
        let mut all = vec![command, "--reportformat", "json", "--units", "b", "--nosuffix"];
        let options = self.options(arguments)?;
        all.extend(options.iter().map(String::as_str));
        all.extend(arguments);
        let output = run(&self.program, &all, self.report_timeout)?;
        serde_json::from_slice(&output).map_err(|source| CommandError::Unreadable {
            command: command_line(&self.program, &all),
            source,
        })
    }

    /// Runs a report command for one volume group.
    pub(super) fn report_of(
        &self,
        group: &str,
        command: &str,
        arguments: &[&str],
    ) -> Result<serde_json::Value, CommandError> {
        let report = self.report(command, &[arguments, &[group]].concat());
        report.map_err(|error| self.explain_timeout(group, error))
    }

    /// Runs a command that changes a volume group.
    pub fn change(&self, group: &str, command: &str, arguments: &[&str]) -> Result<(), CommandError> {
        let result = self.change_within(self.change_timeout, group, command, arguments);
        result.map_err(|error| self.explain_timeout(group, error))
    }

    /// Replaces a timeout with a more specific error if a thin pool in the group is being activated, by any
    /// process.
    fn explain_timeout(&self, group: &str, error: CommandError) -> CommandError {
        let timed_out = matches!(error, CommandError::Timeout { .. });
        let mapped = timed_out.then(|| self.mapped(group).ok()).flatten();
        match mapped.and_then(|mapped| mapped.pool_being_checked(group)) {
            Some(pool) => CommandError::Activating {
                pool: format!("{group}/{pool}"),
            },
            None => error,
        }
    }

    /// Activates a thin pool, which may take a long time. See [`Lvm::activating_pool`].
    pub(super) fn activate_pool(&self, group: &str, pool: &str) -> Result<(), CommandError> {
        self.cache.set_activating_pool(group, Some(pool));
        let result = self.change_within(
            self.activation_timeout,
            group,
            "lvchange",
            &["--activate", "y", pool],
        );
        self.cache.set_activating_pool(group, None);
        result
    }

    /// The thin pool of `group` that is currently being activated, as `VG/POOL`.
    pub fn activating_pool(&self, group: &str) -> Option<String> {
        self.cache.activating_pool(group)
    }

    /// How long ago a change of `group` was last seen at work.
    pub fn since_progress(&self, group: &str) -> Option<Duration> {
        self.cache.last_progress(group).map(|at| at.elapsed())
    }

    fn change_within(
        &self,
        timeout: Duration,
        group: &str,
        command: &str,
        arguments: &[&str],
    ) -> Result<(), CommandError> {
        let options = self.options(arguments)?;
        let mut all = vec![command];
        all.extend(options.iter().map(String::as_str));
        // With `--yes`, these commands would overwrite a file system that was created after the disk was
        // checked.
        if !matches!(command, "pvcreate" | "vgcreate" | "vgextend") {
            all.push("--yes");
        }
        all.extend(arguments);
        tracing::debug!(command = command_line(&self.program, &all), "lvm");
        failpoint::point(&format!("before-{command}"));
        self.cache.invalidate(group);
        let result = run_while_working(&self.program, &all, timeout, &|| {
            self.cache.record_progress(group);
        });
        // A failed command may also have changed something.
        self.cache.invalidate(group);
        result?;
        failpoint::point(&format!("after-{command}"));
        failpoint::point("lvm-changed");
        Ok(())
    }

    /// All logical volumes of a volume group, including hidden ones. Uses the cached report if nothing has
    /// changed: see [`super::report_cache`]. `mapped` is the current device-mapper status. `check` rejects a
    /// report that is not reliable.
    pub fn volumes(
        &self,
        group: &str,
        mapped: &DmStatus,
        check: impl Fn(&[Lv]) -> Result<(), ThinError>,
    ) -> Result<Vec<Lv>, ThinError> {
        let query = || report::volumes(self, group);
        self.cache.volumes(group, mapped, check, query)
    }

    /// Starts a [`Series`] of changes, unless the group has one.
    pub(super) fn start_series(&self, group: &str) -> Option<Series> {
        self.cache.start_series(group)
    }

    /// Invalidates the cached report of a volume group.
    pub fn invalidate(&self, group: &str) {
        self.cache.invalidate(group);
    }

    /// Records a repair in a volume group.
    pub(super) fn record_repair(&self, group: &str, repair: Repair) {
        self.cache.record_repair(group, repair);
    }

    /// The last repair in a volume group since this process started.
    pub fn last_repair(&self, group: &str) -> Option<Repair> {
        self.cache.last_repair(group)
    }

    /// The device-mapper status of a volume group. Queries are serialized per group, so a hung pool blocks
    /// only the queries for its own group.
    pub fn mapped(&self, group: &str) -> Result<DmStatus, ThinError> {
        let group_name = group.to_owned();
        let result = self
            .cache
            .kernel(group)
            .run(DM_STATUS_TIMEOUT, move || DmStatus::now(&group_name));
        result.flatten().map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => ThinError::StatusTimeout {
                group: group.to_owned(),
                seconds: DM_STATUS_TIMEOUT.as_secs(),
            },
            _ => ThinError::Mapper(error),
        })
    }

    /// The exclusive bytes of each volume in a thin pool, by thin device id. Reads all of the pool's metadata
    /// from a metadata snapshot, which may take a long time.
    pub fn exclusive(&self, group: &str, pool: &str) -> Result<ExclusiveBytes, ThinError> {
        let output = metadata_snapshot::read(group, pool, |device| {
            let arguments = [
                "--metadata-snap",
                "--no-headers",
                "-o",
                "DEV,EXCLUSIVE_BYTES",
                device,
            ];
            Ok(run(&self.thin_ls, &arguments, METADATA_SCAN_TIMEOUT)?)
        })?;
        Ok(parse_thin_ls(&String::from_utf8_lossy(&output)))
    }
}

/// Sends a device-mapper message to a thin pool.
pub(super) fn send_pool_message(group: &str, pool: &str, message: &str) -> Result<(), ThinError> {
    let layer = format!("{}-tpool", mapped_name(group, pool));
    device_mapper::message(&layer, message).map_err(ThinError::Mapper)
}

/// Parses `thin_ls` output, which has a device id and a byte count on each line.
fn parse_thin_ls(output: &str) -> ExclusiveBytes {
    let pair = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?))
    };
    output.lines().filter_map(pair).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::thread;

    use super::*;

    #[test]
    fn slow_pool_activation_is_allowed_and_reported() {
        let directory = tempfile::tempdir().unwrap();
        let (program, go) = (directory.path().join("lvm"), directory.path().join("go"));
        let script = format!(
            "#!/bin/sh\n[ $1 != lvchange ] || until [ -e {} ]; do sleep 0.05; done\n",
            go.display()
        );
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let lvm = Lvm {
            change_timeout: Duration::from_millis(50),
            ..Lvm::with(program, Duration::from_mins(1))
        };
        let other = lvm.change("vg", "lvchange", &["vg/thin"]);
        assert!(matches!(other, Err(CommandError::Timeout { .. })), "{other:?}");
        thread::scope(|scope| {
            let start = scope.spawn(|| lvm.activate_pool("vg", "vg/thin"));
            while lvm.activating_pool("vg").is_none() {
                assert!(!start.is_finished());
                thread::sleep(Duration::from_millis(5));
            }
            assert_eq!(lvm.activating_pool("vg").as_deref(), Some("vg/thin"));
            fs::write(&go, "").unwrap();
            start.join().unwrap().unwrap();
        });
        assert_eq!(lvm.activating_pool("vg"), None);
    }

    #[test]
    fn parses_thin_ls_output() {
        let exclusive = parse_thin_ls("  1  65536\n 12 0\nDEV EXCLUSIVE_BYTES\n\n");
        assert_eq!(exclusive, ExclusiveBytes::from([(1, 65536), (12, 0)]));
    }
}
