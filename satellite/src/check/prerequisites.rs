//! Tests of this machine's kernel modules and LVM programs.
//!
//! The satellite runs them for the leader, and `stor-satellite check` runs them on a machine without a
//! cluster. A missing prerequisite is a failure only if the node [`Needs`] it. All functions block.

use std::path::Path;
use std::time::Duration;

use stor_api::objects::{CheckResult, NodeFinding};
use stor_name::TransportKind;
use stor_proto::satellite::TransportProbe;
use stor_satellite_storage::pool::subprocess::{self, CommandError};

use super::host_policy;
use crate::attach::transports;

/// The default ports of a machine that is a controller and a storage node.
const DEFAULT_PORTS: &str = "3369-3371";
/// Timeout for a program that only prints its version, which takes milliseconds.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(5);

/// A program that thin pools use.
struct Program {
    name: &'static str,
    version_argument: &'static str,
    package: &'static str,
    /// What is lost without the program. `None` if thin pools do not work at all.
    loss: Option<&'static str>,
}

const THIN_TOOLS: &str = "thin-provisioning-tools (on Red Hat systems: device-mapper-persistent-data)";

const PROGRAMS: [Program; 5] = [
    Program {
        name: "lvm",
        version_argument: "version",
        package: "lvm2",
        loss: None,
    },
    Program {
        name: "thin_check",
        version_argument: "-V",
        package: THIN_TOOLS,
        loss: None,
    },
    Program {
        name: "thin_delta",
        version_argument: "-V",
        package: THIN_TOOLS,
        loss: Some("backups and resyncs in thin pools read unallocated space"),
    },
    Program {
        name: "thin_dump",
        version_argument: "-V",
        package: THIN_TOOLS,
        loss: Some("the space that tenants use in thin pools is unknown"),
    },
    Program {
        name: "thin_ls",
        version_argument: "-V",
        package: THIN_TOOLS,
        loss: Some("the exclusive usage of snapshots in thin pools is unknown"),
    },
];

/// What a node is used for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Needs {
    /// The node exists to attach volumes, so it needs a transport that creates block devices.
    pub(super) devices: bool,
    /// The node can have pools.
    pub(super) pools: bool,
    /// The node has a thin pool.
    pub(super) thin_pools: bool,
}

/// Tests a machine that is not a node yet. It may become a node of either kind.
pub fn check_machine() -> Vec<NodeFinding> {
    let needs = Needs {
        devices: true,
        pools: true,
        thin_pools: false,
    };
    let mut findings = check(needs, None, &[]);
    findings.extend(host_policy::firewalld(DEFAULT_PORTS));
    findings
}

/// Tests a node. `allowed` is its `--transports` list, and `at_start` the transports that its satellite has
/// reported. Like the start of a satellite, this loads the transports' kernel modules where possible.
pub(super) fn check(
    needs: Needs,
    allowed: Option<&[String]>,
    at_start: &[TransportProbe],
) -> Vec<NodeFinding> {
    let mut probes = transports::probe(allowed);
    probes.retain(|probe| allowed.is_none_or(|allowed| allowed.contains(&probe.name)));
    let mut findings = transport_findings(needs, &probes, at_start);
    if needs.pools {
        findings.push(thin_module(needs));
        findings.extend(PROGRAMS.iter().map(|program| {
            let result = subprocess::run(
                Path::new(program.name),
                &[program.version_argument],
                PROGRAM_TIMEOUT,
            );
            program_finding(needs, program, result.err())
        }));
        findings.extend(crate::gateway::support::probe().into_iter().map(target_finding));
    }
    findings.extend(host_policy::selinux());
    findings
}

fn transport_findings(
    needs: Needs,
    probes: &[TransportProbe],
    at_start: &[TransportProbe],
) -> Vec<NodeFinding> {
    let was_missing = |name: &str| at_start.iter().any(|old| old.name == name && !old.available);
    let mut devices = probes
        .iter()
        .filter(|probe| TransportKind::from_name(&probe.name).is_some_and(TransportKind::is_block_device));
    let has_no_device = devices.clone().next().is_some()
        && !devices.any(|probe| probe.available && !was_missing(&probe.name));
    let finding = |probe: &TransportProbe| {
        let name = probe.name.as_str();
        let (message, remedy) = if !probe.available {
            ("is not available", probe.remedy.as_str())
        } else if was_missing(name) {
            (
                "became available after the satellite started",
                "restart the satellite: systemctl restart stor-satellite",
            )
        } else if probe.remedy.is_empty() {
            return NodeFinding::passed("transport", name, format!("{name} is available"));
        } else {
            ("has a limitation", probe.remedy.as_str())
        };
        NodeFinding::new(
            "transport",
            name,
            CheckResult::Warning,
            format!("{name} {message}"),
            remedy,
        )
    };
    let mut findings: Vec<_> = probes.iter().map(finding).collect();
    if needs.devices && has_no_device {
        findings.push(NodeFinding::new(
            "transport",
            "",
            CheckResult::Failed,
            "no transport can create a block device",
            "enable one of ublk, nbd and fuse; if the node serves only NBD sockets, start its satellite with \
             --transports socket",
        ));
    }
    findings
}

fn target_finding(
    TransportProbe {
        name,
        available,
        remedy,
    }: TransportProbe,
) -> NodeFinding {
    if available {
        return NodeFinding::passed("target", &name, format!("{name} is available"));
    }
    let message = format!("{name} is not available; only gateways of targets need it");
    NodeFinding::new("target", &name, CheckResult::Warning, message, remedy)
}

/// LVM loads the module when it activates a thin pool, so a module that can be loaded is enough.
fn thin_module(needs: Needs) -> NodeFinding {
    const MODULE: &str = "dm-thin-pool";
    let is_loadable =
        || subprocess::run(Path::new("modprobe"), &["--dry-run", MODULE], PROGRAM_TIMEOUT).is_ok();
    if Path::new("/sys/module/dm_thin_pool").exists() || is_loadable() {
        return NodeFinding::passed("lvm", MODULE, format!("the kernel module {MODULE} is available"));
    }
    thin_pool_finding(
        needs,
        MODULE,
        &format!("the kernel module {MODULE} is missing"),
        "load the kernel module dm-thin-pool (`modprobe dm-thin-pool`; for a container, on the host); if it does \
         not exist, use a kernel built with CONFIG_DM_THIN_PROVISIONING",
    )
}

fn program_finding(needs: Needs, program: &Program, error: Option<CommandError>) -> NodeFinding {
    let Program { name, package, .. } = program;
    let problem = match error {
        None => return NodeFinding::passed("lvm", name, format!("{name} is installed")),
        Some(CommandError::Start { source, .. }) => format!("cannot run {name}: {source}"),
        Some(error) => error.to_string(),
    };
    let remedy = format!("install the package {package}");
    match program.loss {
        Some(loss) => NodeFinding::new(
            "lvm",
            name,
            CheckResult::Warning,
            format!("{problem}; {loss}"),
            remedy,
        ),
        None => thin_pool_finding(needs, name, &problem, &remedy),
    }
}

/// The finding for a missing prerequisite of thin pools.
fn thin_pool_finding(needs: Needs, subject: &str, problem: &str, remedy: &str) -> NodeFinding {
    let (result, effect) = if needs.thin_pools {
        (CheckResult::Failed, "the node's thin pools need it")
    } else {
        (CheckResult::Warning, "only thin pools need it")
    };
    NodeFinding::new("lvm", subject, result, format!("{problem}; {effect}"), remedy)
}

#[cfg(test)]
mod tests {
    use CheckResult::{Failed, Passed, Warning};

    use super::*;

    const DISKLESS: Needs = Needs {
        devices: true,
        pools: false,
        thin_pools: false,
    };
    const STORAGE: Needs = Needs {
        devices: false,
        pools: true,
        thin_pools: false,
    };

    fn probe(name: &str, available: bool) -> TransportProbe {
        TransportProbe {
            name: name.to_owned(),
            available,
            remedy: if available { "" } else { "load it" }.to_owned(),
        }
    }

    fn results(needs: Needs, probes: &[TransportProbe], at_start: &[TransportProbe]) -> Vec<CheckResult> {
        let findings = transport_findings(needs, probes, at_start);
        findings.iter().map(|finding| finding.result).collect()
    }

    #[test]
    fn only_a_diskless_node_without_any_block_device_fails() {
        let none = [probe("nbd", false), probe("socket", true)];
        assert_eq!(results(DISKLESS, &none, &none), [Warning, Passed, Failed]);
        assert_eq!(results(STORAGE, &none, &none), [Warning, Passed]);
        let one = [probe("ublk", false), probe("nbd", true)];
        assert_eq!(results(DISKLESS, &one, &one), [Warning, Passed]);
        assert_eq!(results(DISKLESS, &[probe("socket", true)], &[]), [Passed]);
    }

    #[test]
    fn module_loaded_after_the_start_needs_a_restart() {
        let findings = transport_findings(DISKLESS, &[probe("nbd", true)], &[probe("nbd", false)]);
        assert!(findings[0].remedy.contains("restart"), "{findings:?}");
        assert_eq!(findings[1].result, Failed);
    }

    #[test]
    fn missing_program_fails_only_if_a_thin_pool_needs_it() {
        let results = |thin_pools| {
            PROGRAMS.each_ref().map(|program| {
                let error = subprocess::run(Path::new("/nowhere/program"), &[], PROGRAM_TIMEOUT).err();
                let finding = program_finding(
                    Needs {
                        thin_pools,
                        ..STORAGE
                    },
                    program,
                    error,
                );
                assert!(finding.remedy.starts_with("install the package"), "{finding:?}");
                finding.result
            })
        };
        assert_eq!(results(false), [Warning; 5]);
        assert_eq!(results(true), [Failed, Failed, Warning, Warning, Warning]);
    }
}
