//! Upgrades from a release: the current programs take over its directories, or restore its backup.

use std::fs;
use std::iter;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use rustix::fs::{FlockOperation, flock};
use serde_json::{Value, json};
use stor_tests::nbd::{Failure, Nbd};
use stor_tests::{maps, wait};

use super::fixture::{self, Release, includes};
use super::old_cluster::{self, DISKLESS_NODE, OldCluster};

/// The exit status of `storctl` for a rejected token or an insufficient role.
const NOT_AUTHORIZED: i32 = 5;
const CREATE_VOLUME: [&str; 5] = ["volume", "create", "extra", "1Mi", "--dry-run"];
const BLOCK_SIZE: usize = 64 << 10;
const SECTOR_SIZE: u64 = 4096;
const STANDBYS: [&str; 2] = ["shop-data", "shop-log"];
/// The replicas of every volume, as node and file name without its extension.
const REPLICAS: [(&str, &str); 2] = [("s1", "r0"), ("s2", "r1")];

#[test]
fn an_old_cluster_keeps_its_objects_tokens_and_data() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        old_cluster::with(release, |cluster| {
            cluster.start_controller()?;
            cluster.start_nodes()?;
            check_everything(cluster)
        })
    })
}

#[test]
fn an_old_backup_is_restored_and_finds_the_old_nodes() -> anyhow::Result<()> {
    fixture::for_each_release(|release| {
        old_cluster::with(release, |cluster| {
            cluster.restore_controller()?;
            cluster.start_nodes()?;
            check_everything(cluster)
        })
    })
}

/// The standbys apply a run that the release backed up after they had stopped.
#[test]
fn old_standbys_follow_their_primary_and_are_promoted() -> anyhow::Result<()> {
    fixture::for_releases_since(Release::V0_3, |release| {
        old_cluster::with(release, |cluster| {
            fs::remove_dir_all(cluster.path("offsite"))?;
            fs::rename(cluster.path("offsite-later"), cluster.path("offsite"))?;
            cluster.start_controller()?;
            // Without the nodes, no standby can have advanced.
            let applied = fields(&cluster.retry(&["mirror", "list"])?, "backup");
            cluster.start_nodes()?;
            wait::until(wait::LONG, "the standbys have advanced", || {
                let current = fields(&cluster.retry(&["mirror", "list"])?, "backup");
                Ok(current.iter().all(|backup| !applied.contains(backup)))
            })?;
            cluster.retry(&["mirror", "promote", "--group", "shop", "--force", "--yes"])?;
            let generations = fields(&cluster.retry(&["mirror", "list"])?, "generation");
            ensure!(generations == [2, 2], "{generations:?}");
            for volume in STANDBYS {
                check_volume(cluster, volume, volume)?;
            }

            // The promotion also takes snapshots, in the background, so only the name identifies those of the run.
            let run = cluster.retry(&["schedule", "run", "shop"])?;
            let snapshots = cluster.retry(&["snapshot", "list"])?;
            let groups: Vec<_> = iter::zip(fields(&snapshots, "name"), fields(&snapshots, "group"))
                .filter_map(|(name, group)| (run.get("name") == Some(&name)).then_some(group))
                .collect();
            ensure!(
                matches!(&groups[..], [a, b] if a == b),
                "not one group: {snapshots}"
            );
            Ok(())
        })
    })
}

/// The tables have the checksums of earlier data, so the volume is only readable if the logs are replayed.
#[test]
fn a_pending_checksum_log_is_replayed() -> anyhow::Result<()> {
    fixture::for_releases_since(Release::V0_5, |release| {
        old_cluster::with(release, |cluster| {
            cluster.start_controller()?;
            for file in replica_files(cluster, "logged", "meta")? {
                let versions = maps::superblocks(&file)?.map(|page| page[maps::VERSION_OFFSET]);
                ensure!(versions == [3, 3], "{} has {versions:?}", file.display());
                let records = maps::log_records(&file)?;
                ensure!(
                    records.iter().any(|(_, entry)| entry.is_some()),
                    "the log in {} has no entry: {records:?}",
                    file.display()
                );
            }
            cluster.start_nodes()?;
            check_volume(cluster, "logged", "logged")?;
            let scrub = ["volume", "scrub", "logged", "--check", "--wait"];
            check_status(cluster, "admin", &scrub, 0)
        })
    })
}

/// No node runs, so the identities come from the catalogue.
#[test]
fn the_cluster_keeps_its_name_and_the_pools_their_identities() -> anyhow::Result<()> {
    fixture::for_releases_since(Release::V0_5, |release| {
        old_cluster::with(release, |cluster| {
            cluster.start_controller()?;
            let status: Value = serde_json::from_str(&cluster.get("/api/v1/status")?)?;
            ensure!(
                includes(&status, &json!({ "cluster_name": "vienna" })),
                "{status}"
            );
            for (node, _) in REPLICAS {
                let marker = fs::read(cluster.path(&format!("{node}/pool/stor-pool.json")))?;
                let marker: Value = serde_json::from_slice(&marker)?;
                let id = marker.get("id").context("the marker has no ID")?;
                let pool = cluster.retry(&["pool", "describe", "sp01", "--node", node])?;
                ensure!(pool.get("id") == Some(id), "{marker} does not identify {pool}");
            }
            Ok(())
        })
    })
}

/// Each remote is created again, because the catalogue has its passphrase as the release decoded it.
#[test]
fn a_binary_passphrase_file_still_opens_its_backups() -> anyhow::Result<()> {
    fixture::for_releases_since(Release::V0_5, |release| {
        old_cluster::with(release, |cluster| {
            cluster.start_controller()?;
            cluster.start_nodes()?;
            for (remote, other) in [("latin1", "utf16"), ("utf16", "latin1")] {
                check_passphrase_file(cluster, remote, other)?;
            }
            Ok(())
        })
    })
}

/// The file of `remote` opens it through `remote create` and through `apply`, and that of `other` does not.
fn check_passphrase_file(cluster: &OldCluster, remote: &str, other: &str) -> anyhow::Result<()> {
    let path = |name: &str| cluster.path(name).to_string_lossy().into_owned();
    let [file, wrong] = [remote, other].map(|name| path(&format!("passphrases/{name}")));
    ensure!(String::from_utf8(fs::read(&file)?).is_err(), "{file} is UTF-8");
    let url = format!("file:///proc/self/cwd/binary/{remote}");
    let create = |file| ["remote", "create", remote, &url, "--passphrase-file", file];
    let declaration = path("remote.json");
    let declared = json!({ "name": remote, "url": url, "encrypted": true, "passphrase_file": file });
    fs::write(&declaration, json!({ "remotes": [declared] }).to_string())?;

    for (way, args) in [
        ("create", &create(&file)[..]),
        ("apply", &["apply", "-f", &declaration]),
    ] {
        cluster.retry(&["remote", "delete", remote, "--yes"])?;
        let refused = cluster.storctl("admin", &create(&wrong))?;
        ensure!(
            String::from_utf8_lossy(&refused.stderr).contains("the passphrase is wrong"),
            "{refused:?}"
        );
        check_status(cluster, "admin", args, 0)?;
        let volume = format!("{remote}-{way}");
        cluster.retry(&[
            "backup", "restore", "db@first", "--remote", remote, "--as", &volume,
        ])?;
        check_volume(cluster, &volume, "db@first")?;
    }
    Ok(())
}

/// The file with this extension of each replica of a volume.
fn replica_files(cluster: &OldCluster, volume: &str, extension: &str) -> anyhow::Result<[PathBuf; 2]> {
    let volume = cluster.retry(&["volume", "describe", volume])?;
    let id = volume.get("id").and_then(Value::as_str).context("no ID")?;
    Ok(REPLICAS.map(|(node, name)| cluster.path(&format!("{node}/pool/{id}/{name}.{extension}"))))
}

/// One field of each item in a list.
fn fields(list: &Value, name: &str) -> Vec<Value> {
    let items = list.get("items").and_then(Value::as_array).into_iter().flatten();
    items
        .map(|item| item.get(name).cloned().unwrap_or_default())
        .collect()
}

fn check_everything(cluster: &OldCluster) -> anyhow::Result<()> {
    // A key is a command, or the noun of a list.
    fixture::check_objects(&cluster.release.text("objects.json")?, |key| {
        let verb = (!key.contains(' ')).then_some("list");
        cluster.retry(&key.split(' ').chain(verb).collect::<Vec<_>>())
    })?;
    if cluster.release >= Release::V0_3 {
        check_dump(cluster)?;
        check_session(cluster)?;
        check_webhook(cluster)?;
        check_damage(cluster)?;
        check_standbys(cluster)?;
    }
    if cluster.release >= Release::V0_4 {
        check_mirror_group(cluster)?;
        check_trash(cluster)?;
        check_renamed_volume(cluster)?;
    }
    check_tokens(cluster)?;
    // `clone` was attached when the old cluster stopped. The others were not.
    for volume in ["clone", "acme-data", "db"] {
        check_data(&mut attach(cluster, volume)?, &expected(cluster, volume)?, volume)?;
    }
    check_conversion(cluster, "db")?;
    check_write(cluster, "db")?;
    // After the write, which must not show in a snapshot.
    for (snapshot, volume) in [("db@first", "from-first"), ("db@second", "from-second")] {
        cluster.retry(&["volume", "create", volume, "--from-snapshot", snapshot])?;
        check_data(
            &mut attach(cluster, volume)?,
            &expected(cluster, snapshot)?,
            snapshot,
        )?;
    }
    if cluster.release >= Release::V0_2 {
        check_linstor_objects(cluster)?;
        check_encrypted_volume(cluster)?;
        check_backups(cluster)?;
    }
    if cluster.release >= Release::V0_3 {
        // `fsck` and the recovery after a restore need every node.
        cluster.retry(&["target", "delete", "disk", "--force", "--yes"])?;
        cluster.retry(&["node", "delete", "g1", "--yes"])?;
    }
    cluster.retry(&["controller", "fsck"]).map(drop)
}

/// The file that the release dumped still describes its cluster.
fn check_dump(cluster: &OldCluster) -> anyhow::Result<()> {
    let file = cluster.release.path("cluster.yaml");
    check_status(cluster, "viewer", &["diff", "-f", &file.to_string_lossy()], 0)
}

/// The user's session keeps the role of its group. A restore ends it.
fn check_session(cluster: &OldCluster) -> anyhow::Result<()> {
    let users = fields(&cluster.retry(&["session", "list"])?, "user");
    if cluster.is_restored {
        ensure!(users.is_empty(), "{users:?}");
        return check_status(cluster, "session", &["volume", "list"], NOT_AUTHORIZED);
    }
    ensure!(users == ["ann@example.com"], "{users:?}");
    check_status(cluster, "session", &CREATE_VOLUME, 0)?;
    check_status(cluster, "session", &["token", "list"], NOT_AUTHORIZED)
}

/// The leader connects only after it has read the outbox, parsed the URL and signed with the secret.
fn check_webhook(cluster: &OldCluster) -> anyhow::Result<()> {
    wait::that(wait::LONG, "the absent receiver was tried", || {
        let webhooks = cluster.retry(&["webhook", "list"])?;
        let result = webhooks.pointer("/items/0/last_delivery/result");
        Ok(match result.and_then(Value::as_str) {
            Some(text) if text.contains("refused") => Ok(()),
            _ => Err(webhooks.to_string()),
        })
    })
}

/// The lost sector stays unreadable, and the old checksum tables reveal new damage.
fn check_damage(cluster: &OldCluster) -> anyhow::Result<()> {
    // Each pool had two errors. A restarted node counts the one in the snapshot again.
    let errors = fields(&cluster.retry(&["pool", "list"])?, "checksum_errors");
    ensure!(errors.iter().all(|count| count.as_u64() >= Some(2)), "{errors:?}");

    let (intact, lost, new) = (16 * SECTOR_SIZE, 17 * SECTOR_SIZE, 19 * SECTOR_SIZE);
    for file in replica_files(cluster, "damaged", "data")? {
        let file = fs::File::options().write(true).open(file)?;
        file.write_all_at(b"damage", new)?;
    }
    let mut device = attach(cluster, "damaged")?;
    let mut sector = vec![0; SECTOR_SIZE.try_into()?];
    for offset in [lost, new] {
        let result = device.read(offset, &mut sector);
        ensure!(
            matches!(result, Err(Failure::Rejected(_))),
            "offset {offset}: {result:?}"
        );
    }
    device.read(intact, &mut sector)?;
    let image = expected(cluster, "damaged")?;
    ensure!(image.chunks(sector.len()).nth((intact / SECTOR_SIZE).try_into()?) == Some(sector.as_slice()));
    Ok(())
}

/// Each standby has the data of its applied backup. Only a restore stops it with a conflict.
fn check_standbys(cluster: &OldCluster) -> anyhow::Result<()> {
    for volume in STANDBYS {
        let mirror = cluster.retry(&["mirror", "describe", volume])?;
        let has_conflict = mirror.get("conflict").is_some_and(Value::is_string);
        ensure!(has_conflict == cluster.is_restored, "{mirror}");
        let drill = format!("drill-{volume}");
        cluster.retry(&["volume", "create", &drill, "--from-volume", volume])?;
        check_volume(cluster, &drill, &format!("{volume}@applied"))?;
    }
    Ok(())
}

fn check_mirror_group(cluster: &OldCluster) -> anyhow::Result<()> {
    fixture::check_objects(&cluster.release.text("rest.json")?, |path| {
        Ok(serde_json::from_str(&cluster.get(path)?)?)
    })
}

/// The deleted volume returns with its snapshot. Only a restore keeps it without a time limit.
fn check_trash(cluster: &OldCluster) -> anyhow::Result<()> {
    let trash = cluster.retry(&["volume", "list", "--deleted"])?;
    let expires = trash.pointer("/items/0/deleted/expires");
    ensure!(expires.is_none() == cluster.is_restored, "{trash}");
    cluster.retry(&["volume", "undelete", "trashed"])?;
    check_volume(cluster, "trashed", "trashed")?;
    cluster.retry(&[
        "volume",
        "create",
        "from-trashed",
        "--from-snapshot",
        "trashed@first",
    ])?;
    check_volume(cluster, "from-trashed", "trashed")
}

/// The volume was backed up as `draft`, and the backup has followed it to its new name.
fn check_renamed_volume(cluster: &OldCluster) -> anyhow::Result<()> {
    check_volume(cluster, "renamed", "draft")?;
    cluster.retry(&[
        "backup",
        "restore",
        "renamed@first",
        "--remote",
        "nas",
        "--as",
        "from-draft",
    ])?;
    check_volume(cluster, "from-draft", "draft")
}

/// A volume from before 0.3.0 has no checksums until it is converted. Its old snapshots stay usable.
fn check_conversion(cluster: &OldCluster, volume: &str) -> anyhow::Result<()> {
    let before = if cluster.release >= Release::V0_3 {
        "on"
    } else {
        "off"
    };
    for (args, state) in [
        (&["volume", "describe", volume][..], before),
        (&["volume", "set", volume, "--checksums", "on", "--wait"], "on"),
    ] {
        let shown = cluster.retry(args)?;
        ensure!(
            shown
                .pointer("/checksums/state")
                .is_some_and(|found| found == state),
            "{shown}"
        );
    }
    let scrubbed = cluster.storctl("admin", &["volume", "scrub", volume, "--check", "--wait"])?;
    ensure!(scrubbed.status.success(), "{scrubbed:?}");
    Ok(())
}

fn check_linstor_objects(cluster: &OldCluster) -> anyhow::Result<()> {
    fixture::check_objects(&cluster.release.text("linstor.json")?, |path| {
        Ok(serde_json::from_str(&cluster.get(path)?)?)
    })?;
    check_volume(cluster, "vm.100", "vm.100")
}

fn check_encrypted_volume(cluster: &OldCluster) -> anyhow::Result<()> {
    // All copies of the cluster keep this volume's data key at the same path in `/run`, so the tests take turns.
    let lock = fs::File::open(cluster.release.path("cluster.tar.gz"))?;
    flock(&lock, FlockOperation::LockExclusive)?;
    check_volume(cluster, "secret", "secret")
}

/// Restores the old backups with the stored passphrase, and a new backup that follows them.
fn check_backups(cluster: &OldCluster) -> anyhow::Result<()> {
    cluster.retry(&["backup", "create", "secret@later", "--remote", "nas"])?;
    for (backup, image) in [
        ("db@first", "db@first"),
        ("db@second", "db@second"),
        ("secret@first", "secret@first"),
        ("secret@later", "secret"),
    ] {
        let volume = backup.replace('@', "-");
        cluster.retry(&["backup", "restore", backup, "--remote", "nas", "--as", &volume])?;
        check_volume(cluster, &volume, image)?;
    }
    Ok(())
}

/// Compares a volume with an expected image. Detaching it removes its key, if any, from `/run`.
fn check_volume(cluster: &OldCluster, volume: &str, image: &str) -> anyhow::Result<()> {
    check_data(&mut attach(cluster, volume)?, &expected(cluster, image)?, volume)?;
    cluster.retry(&["volume", "detach", volume]).map(drop)
}

/// Each old token has its old role, and a deleted one stays invalid.
fn check_tokens(cluster: &OldCluster) -> anyhow::Result<()> {
    for (token, args, status) in [
        ("viewer", &["volume", "list"][..], 0),
        ("viewer", &CREATE_VOLUME, NOT_AUTHORIZED),
        ("operator", &CREATE_VOLUME, 0),
        ("operator", &["token", "list"], NOT_AUTHORIZED),
        ("deleted", &["volume", "list"], NOT_AUTHORIZED),
    ] {
        check_status(cluster, token, args, status)?;
    }
    let output = cluster.storctl("acme", &["volume", "list"])?;
    let visible: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    ensure!(
        includes(&visible, &json!({ "items": [{ "name": "acme-data" }] })),
        "tenant acme must see exactly its own volume: {visible}"
    );
    Ok(())
}

fn check_status(cluster: &OldCluster, token: &str, args: &[&str], status: i32) -> anyhow::Result<()> {
    let output = cluster.storctl(token, args)?;
    ensure!(
        output.status.code() == Some(status),
        "{args:?} with token {token}: {output:?}"
    );
    Ok(())
}

/// The data that was written to a volume, or that it held when a snapshot was taken.
fn expected(cluster: &OldCluster, name: &str) -> anyhow::Result<Vec<u8>> {
    Ok(fs::read(cluster.path(&format!("expected/{name}.img")))?)
}

fn attach(cluster: &OldCluster, volume: &str) -> anyhow::Result<Nbd> {
    let attach = [
        "volume",
        "attach",
        volume,
        "--node",
        DISKLESS_NODE,
        "--transport",
        "socket",
    ];
    let attachment = cluster.retry(&attach)?;
    let uri = attachment.get("nbd_uri").and_then(Value::as_str);
    let (_, socket) = uri
        .and_then(|uri| uri.split_once("?socket="))
        .with_context(|| format!("the attachment has no NBD socket: {attachment}"))?;
    Nbd::connect(Path::new(socket), volume).with_context(|| format!("connecting to volume {volume}"))
}

fn check_data(device: &mut Nbd, expected: &[u8], name: &str) -> anyhow::Result<()> {
    let size = device.size();
    ensure!(
        size == expected.len() as u64,
        "{name} has {size} bytes, not {}",
        expected.len()
    );
    let mut block = vec![0; BLOCK_SIZE];
    for (offset, expected) in (0..).step_by(BLOCK_SIZE).zip(expected.chunks(BLOCK_SIZE)) {
        device.read(offset, &mut block)?;
        ensure!(
            block == expected,
            "{name} has different data in the block at offset {offset}"
        );
    }
    Ok(())
}

/// Overwrites the first block of an old volume and reads the whole volume back.
fn check_write(cluster: &OldCluster, volume: &str) -> anyhow::Result<()> {
    let block = vec![0xa5; BLOCK_SIZE];
    let mut device = attach(cluster, volume)?;
    device.write(0, &block)?;
    device.flush()?;
    let mut expected = expected(cluster, volume)?;
    expected.splice(..BLOCK_SIZE, block);
    check_data(&mut device, &expected, volume)
}
