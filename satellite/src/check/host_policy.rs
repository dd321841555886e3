//! Tests of firewalld and `SELinux`, which Red Hat systems enable by default.
//!
//! A machine without them gets no finding. A problem is only a warning, because a rich rule or a local policy
//! module may allow what these tests cannot see. All functions block.

use std::fs;
use std::path::Path;
use std::time::Duration;

use stor_api::objects::{CheckResult, NodeFinding};
use stor_satellite_storage::pool::subprocess::{self, CommandError};

use crate::attach::transports::selinux_mode;

/// Timeout for one call of `firewall-cmd`.
const FIREWALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of active zones that are queried, each with one call.
const MAX_ZONES: usize = 8;

/// Tests whether the default zone or an active one opens `ports`, which is a TCP port or a range.
pub(super) fn firewalld(ports: &str) -> Option<NodeFinding> {
    let run = |arguments: &[&str]| subprocess::run(Path::new("firewall-cmd"), arguments, FIREWALL_TIMEOUT);
    // This fails unless firewalld runs. The details of each zone are indented below its name.
    let zones = String::from_utf8(run(&["--get-active-zones"]).ok()?).ok()?;
    let zones = zones.lines().filter_map(|line| line.split(' ').next());
    let zones = zones.filter(|zone| !zone.is_empty()).take(MAX_ZONES);
    let query = format!("--query-port={ports}/tcp");
    let in_zones = zones.map(|zone| run(&["--zone", zone, &query]));
    for answer in std::iter::once(run(&[&query])).chain(in_zones) {
        match answer {
            Ok(_) => {
                return Some(NodeFinding::passed(
                    "firewalld",
                    "",
                    format!("a zone opens {ports}/tcp"),
                ));
            }
            Err(CommandError::Failed { status, .. }) if status.code() == Some(1) => {}
            Err(error) => return Some(firewalld_unknown(&error.to_string())),
        }
    }
    Some(NodeFinding::new(
        "firewalld",
        "",
        CheckResult::Warning,
        format!("firewalld runs, and no zone lists the port {ports}/tcp"),
        format!("unless another rule allows it, run `{}`", open_command(ports)),
    ))
}

/// The finding for a firewalld that gave no answer.
pub(super) fn firewalld_unknown(reason: &str) -> NodeFinding {
    let message = format!("cannot query firewalld: {reason}");
    let remedy = "check the open ports with `firewall-cmd --list-all`, as root";
    NodeFinding::new("firewalld", "", CheckResult::Warning, message, remedy)
}

/// The command that opens `ports` in firewalld's default zone.
pub(super) fn open_command(ports: &str) -> String {
    format!("firewall-cmd --permanent --add-port={ports}/tcp && firewall-cmd --reload")
}

/// Tests whether this process runs in a domain that may not manage devices.
pub(super) fn selinux() -> Option<NodeFinding> {
    selinux_finding(
        &selinux_mode(),
        &fs::read_to_string("/proc/self/attr/current").ok()?,
    )
}

fn selinux_finding(mode: &str, context: &str) -> Option<NodeFinding> {
    // Other security modules use the same file, without the form USER:ROLE:TYPE:LEVEL.
    let domain = context.split(':').nth(2).filter(|name| name.ends_with("_t"))?;
    let remedy = match domain {
        _ if mode == "0" => return Some(NodeFinding::passed("selinux", "", "SELinux is permissive")),
        "init_t" => {
            "restore the program's label with `restorecon -v $(command -v stor-satellite)`, and restart it"
        }
        "container_t" => "start the satellite's container with --privileged",
        _ => {
            return Some(NodeFinding::passed(
                "selinux",
                "",
                format!("the satellite runs as {domain}"),
            ));
        }
    };
    Some(NodeFinding::new(
        "selinux",
        "",
        CheckResult::Warning,
        format!("SELinux confines the satellite to {domain}"),
        format!("{remedy}; `ausearch -m avc -ts recent` shows what was denied"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_confined_domain_that_may_be_enforced_has_a_remedy() {
        let remedy = |mode, domain| {
            selinux_finding(mode, &format!("system_u:system_r:{domain}:s0\0"))
                .unwrap()
                .remedy
        };
        assert!(remedy("1", "init_t").contains("restorecon"));
        assert!(remedy("", "container_t").contains("--privileged"));
        for (mode, domain) in [("0", "init_t"), ("1", "unconfined_service_t"), ("1", "spc_t")] {
            assert_eq!(remedy(mode, domain), "");
        }
        for other in ["", "kernel\0", "unconfined\n", ":lxc:docker-default (enforce)\n"] {
            assert!(selinux_finding("", other).is_none());
        }
    }
}
