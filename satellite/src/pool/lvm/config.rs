//! The configuration that LVM's commands get from Stor, beside the machine's own.

use super::filter;

/// Without udev, LVM makes the nodes in /dev itself and waits for nobody: in a container, nobody would answer. What
/// is inside of volumes is not LVM's business, and the fill of pools is watched here. Copies of LVM's metadata in /etc/lvm
/// are not written: a snapshot holds writers up for as long as its command takes. Nor does LVM go before everything else on the
/// machine (its priority is -18 else): replicas that don't get to answer are taken for dead.
/// Reports have words for flags, whatever `lvm.conf` says.
const ALWAYS: &str = "activation{udev_sync=0 udev_rules=0 monitoring=0 process_priority=0} backup{backup=0 archive=0} \
    report{binary_values_as_numeric=0}";

/// A check of a thin pool's metadata that finds nothing wrong ends the kernel's wish for one: not every LVM has that done by itself.
const CHECK: &str = r#" global{thin_check_options=["-q","--clear-needs-check-flag"]}"#;

/// What the machine's own configuration says of what is set here too. Lists are without their brackets, and empty where nothing is set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Configured {
    pub(super) filter: String,
    pub(super) global_filter: String,
    thin_check_options: String,
}

impl Configured {
    /// Reads what `lvmconfig` prints.
    pub(super) fn read(printed: &str) -> Self {
        let of = |key: &str| {
            let value = printed
                .lines()
                .find_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='));
            let value = value.unwrap_or_default().trim();
            value.trim_start_matches('[').trim_end_matches(']').to_owned()
        };
        Self {
            filter: of("filter"),
            global_filter: of("global_filter"),
            thin_check_options: of("thin_check_options"),
        }
    }

    /// Whether each of the filters accepts something by name.
    pub(super) fn accepts_in_both(&self) -> bool {
        [&self.filter, &self.global_filter]
            .iter()
            .all(|own| own.contains("\"a"))
    }
}

/// What is given with `--config`.
pub(super) fn text(own: &Configured) -> String {
    // Options that somebody has set are not added to: with one that checks less, the kernel's wish for a check would end without one.
    let check = if own.thin_check_options.is_empty() {
        CHECK
    } else {
        ""
    };
    format!("{ALWAYS}{check} devices{{scan_lvs=0{}}}", filter::setting(own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_the_machine_has_thin_pools_checked_stays_as_it_is() {
        let of = |printed: &str| text(&Configured::read(printed));
        assert!(of("global {\n\tumask=63\n}\ndevices {\n}\n").contains(CHECK));
        let own = of("global {\n\tthin_check_options=[\"-q\",\"--skip-mappings\"]\n}\n");
        assert!(!own.contains("thin_check_options"), "{own}");
    }
}
