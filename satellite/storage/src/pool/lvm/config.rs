//! The configuration that Stor passes to LVM commands, in addition to the host's configuration.

use std::path::PathBuf;

/// Settings for every command:
///
/// * udev is disabled, so LVM creates the nodes in /dev itself. In a container it would wait for udev in
///   vain.
/// * LVM does not scan inside volumes, and does not monitor pool usage because Stor does that itself.
/// * The host's threshold for automatic extensions is off. Above it, LVM would refuse new volumes in a pool that Stor
///   still has room in. Only `lvextend --use-policies` gets the host's value.
/// * Metadata backups in /etc/lvm are disabled, because they make every command slower.
/// * LVM runs at normal priority instead of -18, because replicas that get no CPU time to respond are treated
///   as failed.
/// * Reports show flags as words, regardless of `lvm.conf`.
/// * Errors go to standard error. From LVM 2.03.26, they would be part of a JSON report.
const BASE_CONFIG: &str =
    "backup{backup=0 archive=0} report{binary_values_as_numeric=0} log{report_command_log=0}";
const ACTIVATION_CONFIG: &str = "udev_sync=0 udev_rules=0 monitoring=0 process_priority=0";

/// Makes a successful check of a thin pool's metadata clear the kernel's `needs_check` flag. Not every LVM
/// version does this by default.
const THIN_CHECK_CONFIG: &str = r#" global{thin_check_options=["-q","--clear-needs-check-flag"]}"#;

/// The host's values for the settings that Stor also sets. Lists are stored without brackets, and are empty
/// if unset.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct HostConfig {
    pub(super) filter: String,
    pub(super) global_filter: String,
    thin_check_options: String,
    devices_file: String,
    /// Whether this version of LVM has devices files.
    pub(super) knows_devices_files: bool,
}

impl HostConfig {
    /// Parses the output of `lvmconfig`.
    pub(super) fn read(output: &str) -> Self {
        let of = |key: &str| {
            let value = output
                .lines()
                .find_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='));
            let value = value.unwrap_or_default().trim();
            value.trim_start_matches('[').trim_end_matches(']').to_owned()
        };
        Self {
            filter: of("filter"),
            global_filter: of("global_filter"),
            thin_check_options: of("thin_check_options"),
            devices_file: of("devicesfile").trim_matches('"').to_owned(),
            knows_devices_files: false,
        }
    }

    /// The name of the host's devices file.
    pub(super) fn devices_file_name(&self) -> &str {
        match self.devices_file.as_str() {
            "" => "system.devices",
            name => name,
        }
    }

    /// Where the host's devices file is, if it has one. `use_devicesfile` does not tell: its default is compiled in,
    /// and the LVM of a container is not the host's.
    pub(super) fn devices_file(&self) -> Option<PathBuf> {
        let directory = std::env::var_os("LVM_SYSTEM_DIR").map_or_else(|| "/etc/lvm".into(), PathBuf::from);
        let path = directory.join("devices").join(self.devices_file_name());
        self.knows_devices_files.then_some(path)
    }

    /// Whether both filters contain an accept pattern.
    pub(super) fn accepts_in_both(&self) -> bool {
        [&self.filter, &self.global_filter]
            .iter()
            .all(|host_config| host_config.contains("\"a"))
    }
}

/// The value of the `--config` option. `devices` holds further settings of that section.
pub(super) fn text(host_config: &HostConfig, devices: &str, uses_policies: bool) -> String {
    // Do not extend options that the administrator has set. If one of them skips part of the check, the
    // `needs_check` flag would be cleared without a full check.
    let check = if host_config.thin_check_options.is_empty() {
        THIN_CHECK_CONFIG
    } else {
        ""
    };
    let threshold = if uses_policies {
        ""
    } else {
        " thin_pool_autoextend_threshold=100"
    };
    format!(
        "activation{{{ACTIVATION_CONFIG}{threshold}}} {BASE_CONFIG}{check} devices{{scan_lvs=0{devices}}}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_thin_check_options_are_preserved() {
        let of = |output: &str| text(&HostConfig::read(output), "", false);
        assert!(of("global {\n\tumask=63\n}\ndevices {\n}\n").contains(THIN_CHECK_CONFIG));
        let host_config = of("global {\n\tthin_check_options=[\"-q\",\"--skip-mappings\"]\n}\n");
        assert!(!host_config.contains("thin_check_options"), "{host_config}");
    }
}
