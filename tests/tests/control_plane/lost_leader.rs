//! The leader is lost after every commit, before it can respond. No response may say that nothing was done, and every
//! command must survive the repetition that follows.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, SyncSender};
use std::{fs, thread};

use anyhow::ensure;
use serde_json::Value;
use stor_tests::cluster::Cluster;
use stor_tests::{http, wait};

use crate::transfers::nbd::{self, with_qemu};

const COMMANDS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/control_plane/lost_leader.commands"
);
/// More than the commands send.
const MAX_REQUESTS: usize = 100_000;

/// The operations that the commands do not reach, each with the reason.
#[rustfmt::skip]
const LEFT_OUT: &[(&str, &[&str])] = &[
    ("they commit nothing", &[
        "nodes_check", "pools_remove_orphans", "controllers_transfer_leader", "webhooks_test",
    ]),
    ("they need a second cluster", &[
        "mirrors_create", "mirrors_delete", "mirrors_demote", "mirrors_drill", "mirrors_promote", "mirrors_rejoin",
        "mirror_groups_create", "mirror_groups_delete", "remotes_hand_over",
    ]),
    ("they need a login provider", &[
        "login_step", "oidc_set", "oidc_map", "oidc_delete", "sessions_open", "sessions_close", "sessions_delete",
        "tokens_renew",
    ]),
    ("they need a kernel with a SCSI target", &["targets_create", "targets_set", "targets_move", "targets_delete"]),
    ("they need a fault, a thin pool or work that lasts", &[
        "volumes_adopt", "pools_replace", "pools_extend", "backups_cancel", "engines_rollback",
        "snapshots_rollback_undo", "controllers_delete", "catalogue_resume_access",
    ]),
    ("only the LINSTOR API calls them", &["annotations_set", "annotations_delete"]),
];

/// Copies from one connection to another, and shows each piece to `see` first.
fn copy(mut from: UnixStream, mut to: UnixStream, mut see: impl FnMut(&str)) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        let text = String::from_utf8_lossy(&buffer[..length.min(512)]);
        see(text.lines().next().unwrap_or_default());
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    _ = to.shutdown(Shutdown::Both);
}

/// Relays to the controller's socket, and reports each request line with its status. `storctl` would hide them.
fn relay(
    listener: &UnixListener,
    controller: &Path,
    exchanges: &SyncSender<(String, String)>,
) -> std::io::Result<()> {
    loop {
        let (client, server) = (listener.accept()?.0, UnixStream::connect(controller)?);
        let (from, to, exchanges) = (client.try_clone()?, server.try_clone()?, exchanges.clone());
        let (asked, requests) = mpsc::sync_channel(1);
        thread::spawn(move || {
            copy(from, to, |line| {
                _ = line
                    .strip_suffix(" HTTP/1.1")
                    .map(|line| asked.send(line.to_owned()));
            });
        });
        thread::spawn(move || {
            copy(server, client, |line| {
                if let Some(status) = line.strip_prefix("HTTP/1.1 ") {
                    _ = exchanges.send((requests.try_recv().unwrap_or_default(), status.to_owned()));
                }
            });
        });
    }
}

/// The ID, the method and the path template of each operation that can change something.
fn changing_operations(cluster: &Cluster) -> anyhow::Result<Vec<[String; 3]>> {
    let document = http::request(&cluster.socket("c1"), "GET", "/api/v1/openapi.json", "")?;
    let document: Value = serde_json::from_str(&document.body)?;
    let mut found = Vec::new();
    for (path, methods) in document["paths"].as_object().into_iter().flatten() {
        for (method, operation) in methods
            .as_object()
            .into_iter()
            .flatten()
            .filter(|one| one.0 != "get")
        {
            let id = operation["operationId"].as_str().unwrap_or_default();
            found.push([id.to_owned(), method.to_uppercase(), path.clone()]);
        }
    }
    Ok(found)
}

fn matches(request: &str, method: &str, template: &str) -> bool {
    let template = format!("{method} {template}");
    let (parts, wanted) = (
        request.split('?').next().unwrap_or_default().split('/'),
        template.split('/'),
    );
    parts.clone().count() == wanted.clone().count()
        && parts
            .zip(wanted)
            .all(|(part, wanted)| part == wanted || wanted.starts_with('{'))
}

#[test]
fn no_committed_change_is_reported_as_not_done() -> anyhow::Result<()> {
    with_qemu(|cluster| {
        let dir = cluster.scratch();
        fs::create_dir(dir.join("two"))?;
        fs::write(dir.join("disk.raw"), vec![1; 1 << 20])?;
        let _export = nbd::Server::start(cluster, 0)?;
        for key in ["key", "new-key"] {
            fs::write(dir.join(key), format!("a passphrase that is long enough: {key}"))?;
        }
        cluster.kill(&["c1"])?;
        cluster.start_one("c1", &[("STOR_TEST_LOSE_LEADER", "1")])?;
        cluster.wait_healthy()?;
        let (listener, controller) = (UnixListener::bind(dir.join("relay"))?, cluster.socket("c1"));
        let (sender, exchanges) = mpsc::sync_channel(MAX_REQUESTS);
        thread::spawn(move || relay(&listener, &controller, &sender));

        let mut problems = Vec::new();
        for line in fs::read_to_string(COMMANDS)?.lines() {
            let mut line = line.replace("{export}", &nbd::address(cluster));
            // A run names its backups after the time.
            if line.contains("{group}") {
                line = line.replace(
                    "{group}",
                    cluster.storctl_line("backup list --volume m -o name")?.trim(),
                );
            }
            let output = Command::new(cluster.program("storctl"))
                .args(line.replace("{dir}", &dir.to_string_lossy()).split(' '))
                .args(["--yes", "--timeout", &format!("{}s", wait::LONG.as_secs())])
                .env("STOR_URL", format!("unix:{}", dir.join("relay").display()))
                .output()?;
            if !output.status.success() {
                problems.push(format!("{line}: {}", String::from_utf8_lossy(&output.stderr)));
            }
        }
        let mut changes: Vec<_> = exchanges.try_iter().collect();
        changes.retain(|(request, _)| !request.starts_with("GET") && !request.contains("dry_run"));
        let mut unknown = None;
        for exchange @ (request, status) in &changes {
            // A client that repeats a conditional request has been told that the first may have succeeded.
            if status.starts_with("503") || status.starts_with("412") && unknown != Some(request) {
                problems.push(format!("{exchange:?}"));
            }
            unknown = status.starts_with("504").then_some(request);
        }

        let left_out: BTreeSet<_> = LEFT_OUT.iter().flat_map(|(_, ids)| *ids).collect();
        for [id, method, path] in changing_operations(cluster)? {
            let is_sent = changes
                .iter()
                .any(|(request, _)| matches(request, &method, &path));
            if is_sent == left_out.contains(&id.as_str()) {
                problems.push(format!("{id} must be either sent or left out"));
            }
        }
        ensure!(problems.is_empty(), "{}", problems.join("\n"));
        ensure!(
            changes.iter().any(|(_, status)| status.starts_with("504")),
            "the leader was never lost"
        );
        Ok(())
    })
}
