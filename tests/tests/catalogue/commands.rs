//! Helpers that run operator commands for these tests.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::ensure;
use stor_tests::cluster::Cluster;
use stor_tests::wait;

pub(crate) fn wait_check(cluster: &Cluster, code: &str, object: &str) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("{code} of {object} is reported"), || {
        Ok(match cluster.status()? {
            None => Err("no controller responds".to_owned()),
            Some(status) => {
                let named = |check: &stor_api::objects::Check| {
                    check.code == code && check.objects.iter().any(|one| one == object)
                };
                if status.checks.iter().any(named) {
                    Ok(())
                } else {
                    Err(format!("{:?}", status.checks))
                }
            }
        })
    })
}

/// Starts a daemon through its start script, with `args` instead of its usual arguments.
pub(super) fn start_with(cluster: &Cluster, name: &str, args: &[String]) -> anyhow::Result<()> {
    let script = cluster.dir().join("run").join(format!("{name}.start"));
    let status = Command::new(script).args(args).stdin(Stdio::null()).status()?;
    ensure!(status.success(), "{name} did not start: {status}");
    wait::until(wait::LONG, &format!("{name} is running"), || {
        Ok(cluster.pid(name).is_some())
    })
}

/// The arguments of a satellite with its state in `dir`. Without `data` it is diskless.
pub(super) fn satellite_args(node: &str, dir: &Path, controller: &str, data: Option<&str>) -> Vec<String> {
    let (dir, devices) = (dir.display(), dir.join("devices"));
    let mut args = vec![
        "run".to_owned(),
        format!("--node={node}"),
        format!("--controller=https://{controller}"),
        "--state-dir".to_owned(),
        dir.to_string(),
        format!("--device-dir={}", devices.display()),
    ];
    args.extend(data.map(|data| format!("--data-listen={data}")));
    args
}

/// Copies a directory as cloning a disk would.
pub(super) fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let status = Command::new("cp").arg("-a").args([from, to]).status()?;
    ensure!(status.success(), "cannot copy {}", from.display());
    Ok(())
}
