//! python-linstor from PyPI, over TLS with a token. The scenario is `tests/linstor/scenario.py`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use stor_tests::cluster::{CONTROLLERS, Cluster};
use stor_tests::{http, wait};

use super::{check_nothing_is_left, column, items, listed, venv, with_devices};

/// Returns what `storctl` shows, in the form in which the script reports what it sees.
fn objects(cluster: &Cluster) -> anyhow::Result<Value> {
    let mut volumes = json!({});
    for volume in items(&listed(cluster, "volume list")?) {
        let name = volume["name"].as_str().context("no name")?;
        volumes[name] = json!({
            "size": volume["size_bytes"],
            "class": volume["class"],
            "replicas": column(&volume["replicas"], "node"),
            "devices": column(&volume["attachments"], "device"),
            "snapshots": column(&listed(cluster, &format!("snapshot list {name}"))?, "name"),
        });
    }
    Ok(json!({"classes": column(&listed(cluster, "class list")?, "name"), "volumes": volumes}))
}

#[test]
fn client_carries_on_after_leader_is_killed() -> anyhow::Result<()> {
    with_devices("python-linstor", |cluster| {
        let leader = cluster.leader()?;
        let ca = cluster.scratch().join("ca.pem");
        std::fs::write(
            &ca,
            http::request(&cluster.socket(&leader), "GET", "/ca.pem", "")?.body,
        )?;
        let mut command = Command::new("timeout");
        command
            .arg(wait::LONG.as_secs().to_string())
            .arg(venv()?.join("bin/python"))
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/linstor/scenario.py"))
            .args([cluster.dir().join("run/dev"), ca])
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .env(
                "TOKEN",
                cluster
                    .storctl_line("token create python --role operator")?
                    .trim(),
            );
        // The client connects to the first controller that responds, so it loses its connection too.
        let mut controllers = CONTROLLERS;
        controllers.sort_by_key(|name| *name != leader);
        for name in controllers {
            command.arg(format!("linstor+ssl://127.0.0.1:{}", cluster.port(name)?));
        }
        let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (mut input, output) = script
            .stdin
            .take()
            .zip(script.stdout.take())
            .context("no pipes")?;
        let mut checkpoints = 0;
        for line in BufReader::new(output).lines() {
            let (seen, shown) = (serde_json::from_str::<Value>(&line?)?, objects(cluster)?);
            ensure!(
                seen == shown,
                "python-linstor sees {seen}, but storctl shows {shown}"
            );
            if checkpoints == 0 {
                cluster.kill(&[&leader])?;
            }
            checkpoints += 1;
            writeln!(input)?;
        }
        ensure!(script.wait()?.success() && checkpoints == 3, "the script failed");
        check_nothing_is_left(cluster)
    })
}
