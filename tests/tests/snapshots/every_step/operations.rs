//! The table of operations to crash, each with its setup, completion check and cleanup.

use std::fs::{self, File};
use std::io::{Seek as _, SeekFrom};
use std::path::PathBuf;

use stor_api::client::{Error, Filter};
use stor_api::objects::{
    AttachmentState, NodeState, PoolState, ReplicaState, ScrubState, SnapshotCopyState, SnapshotState,
    VolumeState,
};
use stor_tests::cluster::Cluster;

use super::{Group, SIZE};
use crate::snapshots::consistency::snapshot_files;

/// The result of polling the cluster: `Ok` if it is in the expected state, otherwise a description of its
/// current state.
pub(super) type PollResult = Result<(), String>;

/// An operation that is crashed at each of its steps.
pub(super) struct Operation {
    pub(super) name: &'static str,
    /// The test that runs this operation.
    pub(super) group: Group,
    /// Setup commands. Each one completes before the next one starts.
    pub(super) prepare: &'static [&'static [&'static str]],
    /// The command that starts the operation, without waiting for it.
    pub(super) run: &'static [&'static str],
    /// Checks whether the operation has completed or was rolled back.
    pub(super) finished: fn(&Cluster) -> PollResult,
    /// Commands that remove the objects that the operation and its setup created.
    pub(super) cleanup: &'static [&'static [&'static str]],
}

/// Creates the volume `v`. The test then fills it with data.
pub(super) const CREATE_VOLUME: &[&str] = &[
    "volume",
    "create",
    "v",
    "8Mi",
    "--replicas",
    "2",
    "--tag",
    "for-v",
];
/// Deletes `v` and its snapshots.
pub(super) const DELETE_VOLUME: &[&str] = &["volume", "delete", "v", "--snapshots", "--yes"];
const DELETE_CLONE: &[&str] = &["volume", "delete", "c", "--yes"];

/// Allows replicas of `v` on s3. `DISALLOW_S3` reverts this.
const ALLOW_S3: &[&str] = &["pool", "set", "sp01", "--node", "s3", "--tag", "for-v"];
const DISALLOW_S3: &[&str] = &["pool", "set", "sp01", "--node", "s3", "--no-tags"];

/// Placeholder in commands for the path that [`extra_pool_dir`] returns.
const DIR: &str = "DIR";
/// Deletes the extra pool without waiting for the node to clean up.
const DELETE_POOL: &[&str] = &["pool", "delete", "more", "--node", "s3", "--yes", "--no-wait"];

/// The empty directory on s3 that is used for the extra pool.
pub(super) fn extra_pool_dir(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("s3/more")
}

/// Pseudo-commands that are not passed to `storctl`. They kill and restart the satellite of s3.
const KILL_S3: &[&str] = &["away"];
const RESTART_S3: &[&str] = &["back"];

/// Runs a command from [`OPERATIONS`].
pub(super) fn run(cluster: &Cluster, command: &[&str]) -> anyhow::Result<()> {
    if command == KILL_S3 {
        cluster.kill(&["s3"])?;
        return cluster.wait_node("s3", NodeState::Offline);
    }
    if command == RESTART_S3 {
        cluster.start_again(&["s3"])?;
        return cluster.wait_node("s3", NodeState::Online);
    }
    let directory = extra_pool_dir(cluster).display().to_string();
    let args = command.iter();
    let args = args.map(|word| if *word == DIR { directory.as_str() } else { *word });
    cluster.storctl_ok(&args.collect::<Vec<_>>()).map(drop)
}

/// All operations. The volume `base` always exists, with replicas on s1 and s2 and a snapshot `base@kept`.
pub(super) const OPERATIONS: [Operation; 20] = [
    Operation {
        name: "create",
        group: Group::Volumes,
        prepare: &[],
        run: &[
            "volume",
            "create",
            "v",
            "8Mi",
            "--replicas",
            "2",
            "--tag",
            "for-v",
            "--no-wait",
        ],
        finished: |cluster| is_healthy(cluster, "v", SIZE),
        cleanup: &[DELETE_VOLUME],
    },
    Operation {
        name: "delete",
        group: Group::Volumes,
        prepare: &[CREATE_VOLUME],
        run: &["volume", "delete", "v", "--yes", "--no-wait"],
        finished: |cluster| is_deleted(cluster, "v"),
        cleanup: &[],
    },
    Operation {
        name: "attach",
        group: Group::Volumes,
        prepare: &[CREATE_VOLUME],
        run: &["volume", "attach", "v", "--node", "k1", "--no-wait"],
        finished: |cluster| is_attached(cluster, true),
        cleanup: &[&["volume", "detach", "v", "--node", "k1"], DELETE_VOLUME],
    },
    Operation {
        name: "detach",
        group: Group::Volumes,
        prepare: &[CREATE_VOLUME, &["volume", "attach", "v", "--node", "k1"]],
        run: &["volume", "detach", "v", "--node", "k1", "--no-wait"],
        finished: |cluster| is_attached(cluster, false),
        cleanup: &[DELETE_VOLUME],
    },
    Operation {
        name: "snapshot",
        group: Group::Snapshots,
        prepare: &[],
        run: &["snapshot", "create", "base@s", "--no-wait"],
        finished: |cluster| is_ready_or_failed(cluster, "base", "s"),
        cleanup: &[&["snapshot", "delete", "base@s", "--yes"]],
    },
    Operation {
        name: "delete a snapshot",
        group: Group::Snapshots,
        prepare: &[&["snapshot", "create", "base@s"]],
        run: &["snapshot", "delete", "base@s", "--yes", "--no-wait"],
        finished: |cluster| has_only_snapshot(cluster, "base", "kept"),
        cleanup: &[],
    },
    Operation {
        name: "restore",
        group: Group::Snapshots,
        prepare: &[],
        run: &[
            "volume",
            "create",
            "c",
            "--from-snapshot",
            "base@kept",
            "--no-wait",
        ],
        finished: |cluster| is_healthy(cluster, "c", SIZE),
        cleanup: &[DELETE_CLONE],
    },
    Operation {
        name: "roll back",
        group: Group::Snapshots,
        prepare: &[],
        run: &["snapshot", "rollback", "base@kept", "--yes", "--no-wait"],
        finished: |cluster| is_healthy(cluster, "base", SIZE),
        cleanup: &[],
    },
    Operation {
        name: "clone",
        group: Group::Snapshots,
        prepare: &[],
        run: &["volume", "create", "c", "--from-volume", "base", "--no-wait"],
        finished: is_cloned,
        cleanup: &[DELETE_CLONE],
    },
    Operation {
        name: "grow",
        group: Group::Replicas,
        prepare: &[CREATE_VOLUME],
        // Large enough that the dirty map needs an additional page.
        run: &["volume", "resize", "v", "33Gi", "--no-wait"],
        finished: |cluster| is_healthy(cluster, "v", 33 << 30),
        cleanup: &[DELETE_VOLUME],
    },
    Operation {
        name: "grow in use",
        group: Group::Replicas,
        prepare: &[CREATE_VOLUME, &["volume", "attach", "v", "--node", "k1"]],
        run: &["volume", "resize", "v", "16Mi", "--no-wait"],
        finished: |cluster| {
            is_healthy(cluster, "v", 2 * SIZE)?;
            is_attached(cluster, true)?;
            has_grown(cluster)
        },
        cleanup: &[&["volume", "detach", "v", "--node", "k1"], DELETE_VOLUME],
    },
    Operation {
        name: "move a replica and rebuild its snapshot",
        group: Group::Replicas,
        prepare: &[CREATE_VOLUME, &["snapshot", "create", "v@s"], ALLOW_S3],
        run: &["replica", "move", "v", "--from", "s1", "--to", "s3", "--no-wait"],
        finished: |cluster| {
            is_placed_on(cluster, "v", &["s2", "s3"])?;
            is_ready_or_failed(cluster, "v", "s")
        },
        cleanup: &[DELETE_VOLUME, DISALLOW_S3],
    },
    Operation {
        name: "snapshots of two volumes",
        group: Group::Replicas,
        prepare: &[CREATE_VOLUME],
        run: &["snapshot", "create", "base@s", "v@s", "--no-wait"],
        finished: |cluster| {
            is_ready_or_failed(cluster, "base", "s")?;
            is_ready_or_failed(cluster, "v", "s")?;
            are_all_or_none(cluster, &["base", "v"], "s")
        },
        cleanup: &[&["snapshot", "delete", "base@s", "--yes"], DELETE_VOLUME],
    },
    Operation {
        name: "add a replica",
        group: Group::Replicas,
        prepare: &[CREATE_VOLUME, ALLOW_S3],
        run: &["replica", "add", "v", "--node", "s3", "--no-wait"],
        finished: |cluster| is_placed_on(cluster, "v", &["s1", "s2", "s3"]),
        cleanup: &[DELETE_VOLUME, DISALLOW_S3],
    },
    Operation {
        name: "remove a replica",
        group: Group::Replicas,
        prepare: &[CREATE_VOLUME, ALLOW_S3, &["replica", "add", "v", "--node", "s3"]],
        run: &["replica", "remove", "v", "--node", "s1", "--yes", "--no-wait"],
        finished: |cluster| is_placed_on(cluster, "v", &["s2", "s3"]),
        cleanup: &[DELETE_VOLUME, DISALLOW_S3],
    },
    Operation {
        name: "scrub",
        group: Group::Replicas,
        prepare: &[CREATE_VOLUME],
        run: &["volume", "scrub", "v"],
        finished: is_scrubbed,
        cleanup: &[DELETE_VOLUME],
    },
    Operation {
        name: "drain",
        group: Group::NodesAndPools,
        prepare: &[
            CREATE_VOLUME,
            &[
                "pool", "set", "sp01", "--node", "s3", "--tag", "for-v", "--tag", "for-base",
            ],
        ],
        run: &["node", "drain", "s1", "--no-wait"],
        finished: |cluster| {
            is_placed_on(cluster, "v", &["s2", "s3"])?;
            is_placed_on(cluster, "base", &["s2", "s3"])?;
            is_ready_or_failed(cluster, "base", "kept")
        },
        cleanup: &[
            &["node", "undrain", "s1"],
            &["replica", "move", "base", "--from", "s3", "--to", "s1"],
            DELETE_VOLUME,
            DISALLOW_S3,
        ],
    },
    Operation {
        name: "replace the replicas of a lost node",
        group: Group::NodesAndPools,
        prepare: &[
            CREATE_VOLUME,
            ALLOW_S3,
            &["replica", "move", "v", "--from", "s1", "--to", "s3"],
            KILL_S3,
        ],
        run: &["node", "lost", "s3", "--yes", "--no-wait"],
        finished: |cluster| is_placed_on(cluster, "v", &["s1", "s2"]),
        cleanup: &[RESTART_S3, &["node", "undrain", "s3"], DELETE_VOLUME, DISALLOW_S3],
    },
    Operation {
        name: "create a pool",
        group: Group::NodesAndPools,
        prepare: &[],
        run: &[
            "pool",
            "create",
            "more",
            "--node",
            "s3",
            "--dir",
            DIR,
            "--no-wait",
        ],
        finished: |cluster| has_pool(cluster, true),
        cleanup: &[DELETE_POOL],
    },
    Operation {
        name: "delete a pool",
        group: Group::NodesAndPools,
        prepare: &[&["pool", "create", "more", "--node", "s3", "--dir", DIR]],
        run: DELETE_POOL,
        finished: |cluster| has_pool(cluster, false),
        cleanup: &[],
    },
];

fn is_healthy(cluster: &Cluster, name: &str, size: u64) -> PollResult {
    let volume = match cluster.run(cluster.client().volume(name)) {
        Ok(volume) => volume,
        Err(Error::NotFound { .. }) => return Err("the volume does not exist".to_owned()),
        Err(error) => return Err(error.to_string()),
    };
    let replicas = volume.replicas.iter();
    let healthy = volume.state == VolumeState::Healthy
        && volume.size_bytes == size
        && replicas
            .clone()
            .all(|replica| replica.state == ReplicaState::InSync);
    if healthy {
        Ok(())
    } else {
        Err(format!("{volume:?}"))
    }
}

fn is_deleted(cluster: &Cluster, name: &str) -> PollResult {
    match cluster.run(cluster.client().volume(name)) {
        Err(Error::NotFound { .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

fn is_attached(cluster: &Cluster, expected: bool) -> PollResult {
    let volume = match cluster.run(cluster.client().volume("v")) {
        Ok(volume) => volume,
        Err(error) => return Err(error.to_string()),
    };
    let as_expected = match volume.attachments.as_slice() {
        [] => !expected,
        [one] => expected && one.state == AttachmentState::Attached,
        _ => false,
    };
    if as_expected {
        Ok(())
    } else {
        Err(format!("{volume:?}"))
    }
}

/// Checks that the device of `v` has the same size as the volume.
fn has_grown(cluster: &Cluster) -> PollResult {
    let to_message = |error: std::io::Error| error.to_string();
    let volume = cluster.run(cluster.client().volume("v"));
    let volume = volume.map_err(|error| error.to_string())?;
    let device = volume.attachments.first().map(|one| one.device.as_str());
    let mut device = File::open(device.unwrap_or_default()).map_err(to_message)?;
    match device.seek(SeekFrom::End(0)).map_err(to_message)? {
        size if size == volume.size_bytes => Ok(()),
        size => Err(format!("the device has {size} bytes")),
    }
}

/// Checks that the catalogue, the node's local inventory and the pool directory all agree with `should_exist`
/// about the pool `more`.
fn has_pool(cluster: &Cluster, should_exist: bool) -> PollResult {
    let to_message = |error: std::io::Error| error.to_string();
    let found = match cluster.run(cluster.client().pool("more", "s3")) {
        Ok(pool) if pool.state == PoolState::Ready => true,
        Err(Error::NotFound { .. }) => false,
        other => return Err(format!("{other:?}")),
    };
    let inventory = fs::read_to_string(cluster.dir().join("s3/known.json")).map_err(to_message)?;
    let entries = fs::read_dir(extra_pool_dir(cluster)).map_err(to_message)?;
    let file_names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    let expected: &[&str] = if should_exist { &["stor-pool.json"] } else { &[] };
    if (found, inventory.contains("\"more\"")) == (should_exist, should_exist) && file_names == expected {
        Ok(())
    } else {
        Err(format!(
            "pool in the catalogue: {found}; local inventory: {inventory}; files in the pool directory: {file_names:?}"
        ))
    }
}

/// Checks that the snapshot is ready with all of its replicas, or has failed and has no replicas.
fn is_ready_or_failed(cluster: &Cluster, volume: &str, name: &str) -> PollResult {
    let snapshot = match cluster.run(cluster.client().snapshot(volume, name)) {
        Ok(snapshot) => snapshot,
        Err(error) => return Err(error.to_string()),
    };
    let present = snapshot
        .copies
        .iter()
        .filter(|replica| replica.state == SnapshotCopyState::Present);
    let finished = match snapshot.state {
        SnapshotState::Ready => present.count() as u64 == snapshot.wanted_copies,
        SnapshotState::Failed => snapshot.copies.is_empty(),
        SnapshotState::Creating | SnapshotState::Deleting => false,
    };
    if finished {
        Ok(())
    } else {
        Err(format!("{snapshot:?}"))
    }
}

fn has_only_snapshot(cluster: &Cluster, volume: &str, name: &str) -> PollResult {
    let filter = Filter {
        node: None,
        volume: Some(volume.to_owned()),
        tenant: None,
    };
    let all = match cluster.run(cluster.client().snapshots(&filter)) {
        Ok(all) => all,
        Err(error) => return Err(error.to_string()),
    };
    let only = all.len() == 1 && all.iter().all(|one| one.name == name);
    if only { Ok(()) } else { Err(format!("{all:?}")) }
}

/// Checks that the clone is healthy and that its temporary snapshot is deleted. If the clone was rolled back,
/// requests it again.
fn is_cloned(cluster: &Cluster) -> PollResult {
    if let Err(remaining) = has_only_snapshot(cluster, "base", "kept") {
        if remaining.contains("state: Failed") {
            run(
                cluster,
                &["volume", "create", "c", "--from-volume", "base", "--no-wait"],
            )
            .map_err(|error| error.to_string())?;
        }
        return Err(remaining);
    }
    is_healthy(cluster, "c", SIZE)
}

/// Checks that the volume has replicas on exactly these nodes, that all are in sync, and that no other node
/// has snapshot files of the volume.
fn is_placed_on(cluster: &Cluster, name: &str, expected: &[&str]) -> PollResult {
    is_healthy(cluster, name, SIZE)?;
    let volume = cluster.run(cluster.client().volume(name));
    let volume = volume.map_err(|error| error.to_string())?;
    let mut nodes: Vec<&str> = volume.replicas.iter().map(|one| one.node.as_str()).collect();
    nodes.sort_unstable();
    if nodes != expected {
        return Err(format!("{volume:?}"));
    }
    let leftovers: Vec<_> = snapshot_files(cluster)
        .map_err(|error| error.to_string())?
        .into_iter()
        .filter(|path| path.iter().any(|part| part == volume.id.as_str()))
        .filter(|path| {
            !nodes
                .iter()
                .any(|node| path.starts_with(cluster.dir().join(node)))
        })
        .collect();
    if leftovers.is_empty() {
        Ok(())
    } else {
        Err(format!("{leftovers:?}"))
    }
}

fn is_scrubbed(cluster: &Cluster) -> PollResult {
    let volume = cluster.run(cluster.client().volume("v"));
    let volume = volume.map_err(|error| error.to_string())?;
    match &volume.scrub {
        Some(scrub) if scrub.state == ScrubState::Complete && scrub.found == 0 => {
            is_healthy(cluster, "v", SIZE)
        }
        _ => Err(format!("{volume:?}")),
    }
}

/// Checks that all snapshots of a group are in the same state.
fn are_all_or_none(cluster: &Cluster, volumes: &[&str], name: &str) -> PollResult {
    let states: Vec<SnapshotState> = volumes
        .iter()
        .map(|volume| {
            cluster
                .run(cluster.client().snapshot(volume, name))
                .map(|one| one.state)
        })
        .collect::<Result<_, _>>()
        .map_err(|error| error.to_string())?;
    if states.iter().all(|state| Some(state) == states.first()) {
        Ok(())
    } else {
        Err(format!("{states:?}"))
    }
}
