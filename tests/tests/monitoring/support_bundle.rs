//! `storctl support-bundle`, with a running cluster and without one.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use stor_tests::cluster::{self, CLIENT, STORAGE, built};
use stor_tests::secrets::Secrets;
use stor_tests::volume::{self, Volume};

use super::texts;

/// A directory in which `storctl` runs, with a script in place of `journalctl`.
struct Machine(tempfile::TempDir);

impl Machine {
    fn with_journalctl(script: &str) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let journalctl = dir.path().join("journalctl");
        fs::write(&journalctl, format!("#!/bin/sh\n{script}\n"))?;
        fs::set_permissions(journalctl, fs::Permissions::from_mode(0o755))?;
        Ok(Self(dir))
    }

    fn run(&self, socket: &Path, dir: &Path, options: &[&str]) -> anyhow::Result<Output> {
        let mut command = Command::new(built("storctl")?);
        command
            .env_clear()
            .env("PATH", self.0.path())
            .current_dir(&self.0);
        command
            .args(["support-bundle", "bundle.tar.gz", "-o", "json"])
            .args(options);
        command
            .arg("--url")
            .arg(format!("unix:{}", socket.display()))
            .arg("--dir")
            .arg(dir);
        Ok(command.output()?)
    }

    /// Creates a bundle and unpacks it. Returns its directory and the missing items.
    fn collect(&self, socket: &Path, dir: &Path) -> anyhow::Result<(PathBuf, Vec<String>)> {
        let output = self.run(socket, dir, &[])?;
        ensure!(output.status.success(), "{output:?}");
        let (archive, unpacked) = (
            self.0.path().join("bundle.tar.gz"),
            self.0.path().join("unpacked"),
        );
        ensure!(fs::metadata(&archive)?.permissions().mode() & 0o777 == 0o600);
        fs::create_dir(&unpacked)?;
        let mut tar = Command::new("tar");
        ensure!(
            tar.args(["--strip-components=1", "-xzf"])
                .arg(archive)
                .current_dir(&unpacked)
                .status()?
                .success()
        );
        let manifest: Value = serde_json::from_slice(&fs::read(unpacked.join("manifest.json"))?)?;
        let report: Value = serde_json::from_slice(&output.stdout)?;
        ensure!(report.get("missing") == manifest.get("missing"));
        Ok((
            unpacked,
            texts(&manifest, "item").into_iter().map(str::to_owned).collect(),
        ))
    }
}

fn check_contains(bundle: &Path, name: &str, expected: &str) -> anyhow::Result<()> {
    let text = fs::read_to_string(bundle.join(name)).with_context(|| format!("reading {name}"))?;
    ensure!(text.contains(expected), "no {expected:?} in {name}: {text}");
    Ok(())
}

#[test]
fn bundle_has_state_and_logs_but_no_secrets() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        volume.attach_socket()?;
        let (dir, mut secrets) = (cluster.dir().canonicalize()?, Secrets::default());
        let token = fs::read_to_string(dir.join("admin.token"))?;
        secrets.add_token("admin", &token)?;
        let join_token = fs::read_to_string(cluster.write_token(stor_api::objects::MemberRole::Node, "s1")?)?;
        secrets.add_token("s1", &join_token)?;
        secrets.add_key(&dir.join("c1/authority.pem"))?;
        for daemon in STORAGE.into_iter().chain(["c1", CLIENT]) {
            secrets.add_key(&dir.join(daemon).join("identity.pem"))?;
        }
        let id = volume.get()?.id;
        secrets.add_attach_tokens(id.parse()?);
        // Secrets in the wrong places: a property, the journal, a log and behind a link.
        cluster.storctl_line(&format!("node set s1 --property note={}", token.trim()))?;
        let machine = Machine::with_journalctl(&format!("echo \"$* {}\"", join_token.trim()))?;
        fs::copy(dir.join("c1/authority.pem"), dir.join("log/pasted.log"))?;
        symlink(dir.join("s1/desired"), dir.join("log/link.log"))?;

        let (bundle, missing) = machine.collect(&cluster.socket("c1"), &dir)?;
        let files = format!("files{}", dir.display());
        ensure!(missing == [format!("{files}/log/link.log")], "{missing:?}");
        secrets.check_not_below(&bundle, &|_| true)?;
        for (name, expected) in [
            ("cluster/status.json", "HEALTH_"),
            ("cluster/volumes.json", "db1"),
            ("cluster/nodes.json", "storapi1-[redacted]"),
            ("cluster/events.json", "db1"),
            ("cluster/audit.json", "db1"),
            ("cluster/metrics-controller-1.txt", "stor_health_status"),
            ("cluster/metrics-volumes.txt", "db1"),
            ("machine/versions.txt", "stor-satellite 0."),
            (
                "machine/journal/stor-satellite.log",
                "--unit stor-satellite stor1-[redacted]",
            ),
            (&format!("{files}/log/c1.log"), "INFO"),
            (&format!("{files}/log/pasted.log"), "PRIVATE KEY-----[redacted]"),
            (&format!("{files}/s1/satellite.json"), "s1"),
            (&format!("{files}/{CLIENT}/engines/{id}/engine.log"), ""),
        ] {
            check_contains(&bundle, name, expected)?;
        }
        Ok(())
    })
}

#[test]
fn bundle_without_a_cluster_has_the_local_files_and_lists_the_rest() -> anyhow::Result<()> {
    let machine = Machine::with_journalctl("exit 1")?;
    let dir = machine.0.path().canonicalize()?;
    fs::write(dir.join("satellite.toml"), "node = \"s1\"\n")?;
    let socket = dir.join("api.sock");
    let (bundle, missing) = machine.collect(&socket, &dir)?;
    ensure!(
        missing == ["machine/journal", "cluster/metrics-controller-1.txt", "cluster/*"],
        "{missing:?}"
    );
    check_contains(&bundle, &format!("files{}/satellite.toml", dir.display()), "s1")?;
    // An existing file is not overwritten.
    ensure!(machine.run(&socket, &dir, &[])?.status.code() == Some(4));
    Ok(())
}

#[test]
fn hung_source_is_abandoned_at_the_timeout() -> anyhow::Result<()> {
    let machine = Machine::with_journalctl("exec /bin/sleep 3600")?;
    let socket = machine.0.path().join("api.sock");
    let _never_responds = std::os::unix::net::UnixListener::bind(&socket)?;
    let output = machine.run(&socket, machine.0.path(), &["--timeout", "1s"])?;
    ensure!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout)?;
    let missing = texts(&report, "item");
    ensure!(
        missing.contains(&"machine/journal") && missing.contains(&"cluster/volumes.json"),
        "{report}"
    );
    Ok(())
}
