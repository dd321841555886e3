//! The operations, what they need, and what shows that they are over.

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
use crate::snapshots::copies::{self, files};

/// What is wrong with a look at the cluster, while it is not what it should be.
pub(super) type Look = Result<(), String>;

/// What is killed at each of its steps.
pub(super) struct Operation {
    pub(super) name: &'static str,
    /// The test that kills it.
    pub(super) group: Group,
    /// What it needs, made and waited for.
    pub(super) prepare: &'static [&'static [&'static str]],
    /// Begins it; nobody waits.
    pub(super) run: &'static [&'static str],
    /// It is done, or was undone.
    pub(super) over: fn(&Cluster) -> Look,
    /// Takes away what it has made.
    pub(super) clear: &'static [&'static [&'static str]],
}

/// Makes `v`, which is then written to.
pub(super) const NEW: &[&str] = &[
    "volume",
    "create",
    "v",
    "8Mi",
    "--replicas",
    "2",
    "--tag",
    "for-v",
];
/// The end of `v`.
pub(super) const GONE: &[&str] = &["volume", "delete", "v", "--snapshots", "--yes"];
const CLONED: &[&str] = &["volume", "delete", "c", "--yes"];

/// `v` may be on s3 as well; or not.
const FREE: &[&str] = &["pool", "set", "sp01", "--node", "s3", "--tag", "for-v"];
const TAKEN: &[&str] = &["pool", "set", "sp01", "--node", "s3", "--no-tags"];

/// Stands for the directory of [`directory`] in commands.
const DIR: &str = "DIR";
/// Its pool goes; the node does its part later.
const NO_POOL: &[&str] = &["pool", "delete", "more", "--node", "s3", "--yes", "--no-wait"];

/// On s3, empty: what becomes a pool.
pub(super) fn directory(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("s3/more")
}

/// No commands of `storctl`: the satellite of s3 dies, and comes back.
const AWAY: &[&str] = &["away"];
const BACK: &[&str] = &["back"];

/// Runs a command of the table.
pub(super) fn run(cluster: &Cluster, command: &[&str]) -> anyhow::Result<()> {
    if command == AWAY {
        cluster.kill(&["s3"])?;
        return cluster.wait_node("s3", NodeState::Offline);
    }
    if command == BACK {
        cluster.start_again(&["s3"])?;
        return cluster.wait_node("s3", NodeState::Online);
    }
    let directory = directory(cluster).display().to_string();
    let words = command.iter();
    let words = words.map(|word| if *word == DIR { directory.as_str() } else { *word });
    copies::run(cluster, &words.collect::<Vec<_>>()).map(drop)
}

/// `base` is always there, on s1 and s2, with a snapshot `base@kept`.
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
        over: |cluster| is_well(cluster, "v", SIZE),
        clear: &[GONE],
    },
    Operation {
        name: "delete",
        group: Group::Volumes,
        prepare: &[NEW],
        run: &["volume", "delete", "v", "--yes", "--no-wait"],
        over: |cluster| is_gone(cluster, "v"),
        clear: &[],
    },
    Operation {
        name: "attach",
        group: Group::Volumes,
        prepare: &[NEW],
        run: &["volume", "attach", "v", "--node", "k1", "--no-wait"],
        over: |cluster| is_attached(cluster, true),
        clear: &[&["volume", "detach", "v", "--node", "k1"], GONE],
    },
    Operation {
        name: "detach",
        group: Group::Volumes,
        prepare: &[NEW, &["volume", "attach", "v", "--node", "k1"]],
        run: &["volume", "detach", "v", "--node", "k1", "--no-wait"],
        over: |cluster| is_attached(cluster, false),
        clear: &[GONE],
    },
    Operation {
        name: "snapshot",
        group: Group::Snapshots,
        prepare: &[],
        run: &["snapshot", "create", "base@s", "--no-wait"],
        over: |cluster| is_decided(cluster, "base", "s"),
        clear: &[&["snapshot", "delete", "base@s", "--yes"]],
    },
    Operation {
        name: "delete a snapshot",
        group: Group::Snapshots,
        prepare: &[&["snapshot", "create", "base@s"]],
        run: &["snapshot", "delete", "base@s", "--yes", "--no-wait"],
        over: |cluster| has_only(cluster, "base", "kept"),
        clear: &[],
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
        over: |cluster| is_well(cluster, "c", SIZE),
        clear: &[CLONED],
    },
    Operation {
        name: "roll back",
        group: Group::Snapshots,
        prepare: &[],
        run: &["snapshot", "rollback", "base@kept", "--yes", "--no-wait"],
        over: |cluster| is_well(cluster, "base", SIZE),
        clear: &[],
    },
    Operation {
        name: "clone",
        group: Group::Snapshots,
        prepare: &[],
        run: &["volume", "create", "c", "--from-volume", "base", "--no-wait"],
        over: is_cloned,
        clear: &[CLONED],
    },
    Operation {
        name: "grow",
        group: Group::Replicas,
        prepare: &[NEW],
        // So far that its dirty map needs a further page.
        run: &["volume", "resize", "v", "33Gi", "--no-wait"],
        over: |cluster| is_well(cluster, "v", 33 << 30),
        clear: &[GONE],
    },
    Operation {
        name: "grow in use",
        group: Group::Replicas,
        prepare: &[NEW, &["volume", "attach", "v", "--node", "k1"]],
        run: &["volume", "resize", "v", "16Mi", "--no-wait"],
        over: |cluster| {
            is_well(cluster, "v", 2 * SIZE)?;
            is_attached(cluster, true)?;
            has_grown(cluster)
        },
        clear: &[&["volume", "detach", "v", "--node", "k1"], GONE],
    },
    Operation {
        name: "move, and copy a snapshot anew",
        group: Group::Replicas,
        prepare: &[NEW, &["snapshot", "create", "v@s"], FREE],
        run: &["replica", "move", "v", "--from", "s1", "--to", "s3", "--no-wait"],
        over: |cluster| {
            is_on(cluster, "v", &["s2", "s3"])?;
            is_decided(cluster, "v", "s")
        },
        clear: &[GONE, TAKEN],
    },
    Operation {
        name: "snapshots of two volumes",
        group: Group::Replicas,
        prepare: &[NEW],
        run: &["snapshot", "create", "base@s", "v@s", "--no-wait"],
        over: |cluster| {
            is_decided(cluster, "base", "s")?;
            is_decided(cluster, "v", "s")?;
            are_all_or_none(cluster, &["base", "v"], "s")
        },
        clear: &[&["snapshot", "delete", "base@s", "--yes"], GONE],
    },
    Operation {
        name: "add a replica",
        group: Group::Replicas,
        prepare: &[NEW, FREE],
        run: &["replica", "add", "v", "--node", "s3", "--no-wait"],
        over: |cluster| is_on(cluster, "v", &["s1", "s2", "s3"]),
        clear: &[GONE, TAKEN],
    },
    Operation {
        name: "remove a replica",
        group: Group::Replicas,
        prepare: &[NEW, FREE, &["replica", "add", "v", "--node", "s3"]],
        run: &["replica", "remove", "v", "--node", "s1", "--yes", "--no-wait"],
        over: |cluster| is_on(cluster, "v", &["s2", "s3"]),
        clear: &[GONE, TAKEN],
    },
    Operation {
        name: "scrub",
        group: Group::Replicas,
        prepare: &[NEW],
        run: &["volume", "scrub", "v"],
        over: is_scrubbed,
        clear: &[GONE],
    },
    Operation {
        name: "drain",
        group: Group::NodesAndPools,
        prepare: &[
            NEW,
            &[
                "pool", "set", "sp01", "--node", "s3", "--tag", "for-v", "--tag", "for-base",
            ],
        ],
        run: &["node", "drain", "s1", "--no-wait"],
        over: |cluster| {
            is_on(cluster, "v", &["s2", "s3"])?;
            is_on(cluster, "base", &["s2", "s3"])?;
            is_decided(cluster, "base", "kept")
        },
        clear: &[
            &["node", "undrain", "s1"],
            &["replica", "move", "base", "--from", "s3", "--to", "s1"],
            GONE,
            TAKEN,
        ],
    },
    Operation {
        name: "replace what was on a lost node",
        group: Group::NodesAndPools,
        prepare: &[
            NEW,
            FREE,
            &["replica", "move", "v", "--from", "s1", "--to", "s3"],
            AWAY,
        ],
        run: &["node", "lost", "s3", "--yes", "--no-wait"],
        over: |cluster| is_on(cluster, "v", &["s1", "s2"]),
        clear: &[BACK, &["node", "undrain", "s3"], GONE, TAKEN],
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
        over: |cluster| has_pool(cluster, true),
        clear: &[NO_POOL],
    },
    Operation {
        name: "delete a pool",
        group: Group::NodesAndPools,
        prepare: &[&["pool", "create", "more", "--node", "s3", "--dir", DIR]],
        run: NO_POOL,
        over: |cluster| has_pool(cluster, false),
        clear: &[],
    },
];

fn is_well(cluster: &Cluster, name: &str, size: u64) -> Look {
    let volume = match cluster.run(cluster.client().volume(name)) {
        Ok(volume) => volume,
        Err(Error::NotFound { .. }) => return Err("it is not there".to_owned()),
        Err(error) => return Err(error.to_string()),
    };
    let replicas = volume.replicas.iter();
    let well = volume.state == VolumeState::Healthy
        && volume.size_bytes == size
        && replicas
            .clone()
            .all(|replica| replica.state == ReplicaState::InSync);
    if well { Ok(()) } else { Err(format!("{volume:?}")) }
}

fn is_gone(cluster: &Cluster, name: &str) -> Look {
    match cluster.run(cluster.client().volume(name)) {
        Err(Error::NotFound { .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

fn is_attached(cluster: &Cluster, wanted: bool) -> Look {
    let volume = match cluster.run(cluster.client().volume("v")) {
        Ok(volume) => volume,
        Err(error) => return Err(error.to_string()),
    };
    let is = match volume.attachments.as_slice() {
        [] => !wanted,
        [one] => wanted && one.state == AttachmentState::Attached,
        _ => false,
    };
    if is { Ok(()) } else { Err(format!("{volume:?}")) }
}

/// The device of `v` is as large as the volume, for whoever has it open.
fn has_grown(cluster: &Cluster) -> Look {
    let told = |error: std::io::Error| error.to_string();
    let volume = cluster.run(cluster.client().volume("v"));
    let volume = volume.map_err(|error| error.to_string())?;
    let device = volume.attachments.first().map(|one| one.device.as_str());
    let mut device = File::open(device.unwrap_or_default()).map_err(told)?;
    match device.seek(SeekFrom::End(0)).map_err(told)? {
        size if size == volume.size_bytes => Ok(()),
        size => Err(format!("the device has {size} bytes")),
    }
}

/// The pool `more` is there for the controllers, its node and its directory, or for none of them.
fn has_pool(cluster: &Cluster, wanted: bool) -> Look {
    let told = |error: std::io::Error| error.to_string();
    let found = match cluster.run(cluster.client().pool("more", "s3")) {
        Ok(pool) if pool.state == PoolState::Ready => true,
        Err(Error::NotFound { .. }) => false,
        other => return Err(format!("{other:?}")),
    };
    let known = fs::read_to_string(cluster.dir().join("s3/known.json")).map_err(told)?;
    let entries = fs::read_dir(directory(cluster)).map_err(told)?;
    let left: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    let expected: &[&str] = if wanted { &["stor-pool.json"] } else { &[] };
    if (found, known.contains("\"more\"")) == (wanted, wanted) && left == expected {
        Ok(())
    } else {
        Err(format!(
            "told: {found}; on record: {known}; in its directory: {left:?}"
        ))
    }
}

/// It is there with all its copies, or it failed and has none.
fn is_decided(cluster: &Cluster, volume: &str, name: &str) -> Look {
    let one = match cluster.run(cluster.client().snapshot(volume, name)) {
        Ok(one) => one,
        Err(error) => return Err(error.to_string()),
    };
    let present = one
        .copies
        .iter()
        .filter(|copy| copy.state == SnapshotCopyState::Present);
    let decided = match one.state {
        SnapshotState::Ready => present.count() as u64 == one.wanted_copies,
        SnapshotState::Failed => one.copies.is_empty(),
        SnapshotState::Creating | SnapshotState::Deleting => false,
    };
    if decided { Ok(()) } else { Err(format!("{one:?}")) }
}

fn has_only(cluster: &Cluster, volume: &str, name: &str) -> Look {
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

/// Made, with nothing left of the snapshot it was made of. It may be undone, and then it is asked for again.
fn is_cloned(cluster: &Cluster) -> Look {
    if let Err(left) = has_only(cluster, "base", "kept") {
        if left.contains("state: Failed") {
            run(
                cluster,
                &["volume", "create", "c", "--from-volume", "base", "--no-wait"],
            )
            .map_err(|error| error.to_string())?;
        }
        return Err(left);
    }
    is_well(cluster, "c", SIZE)
}

/// All replicas are in sync, and on these nodes; nothing of the volume is left on another.
fn is_on(cluster: &Cluster, name: &str, wanted: &[&str]) -> Look {
    is_well(cluster, name, SIZE)?;
    let volume = cluster.run(cluster.client().volume(name));
    let volume = volume.map_err(|error| error.to_string())?;
    let mut nodes: Vec<&str> = volume.replicas.iter().map(|one| one.node.as_str()).collect();
    nodes.sort_unstable();
    if nodes != wanted {
        return Err(format!("{volume:?}"));
    }
    let left: Vec<_> = files(cluster)
        .map_err(|error| error.to_string())?
        .into_iter()
        .filter(|path| path.iter().any(|part| part == volume.id.as_str()))
        .filter(|path| {
            !nodes
                .iter()
                .any(|node| path.starts_with(cluster.dir().join(node)))
        })
        .collect();
    if left.is_empty() {
        Ok(())
    } else {
        Err(format!("{left:?}"))
    }
}

fn is_scrubbed(cluster: &Cluster) -> Look {
    let volume = cluster.run(cluster.client().volume("v"));
    let volume = volume.map_err(|error| error.to_string())?;
    match &volume.scrub {
        Some(scrub) if scrub.state == ScrubState::Complete && scrub.found == 0 => is_well(cluster, "v", SIZE),
        _ => Err(format!("{volume:?}")),
    }
}

/// Of several that are made at one moment none is there without the others.
fn are_all_or_none(cluster: &Cluster, volumes: &[&str], name: &str) -> Look {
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
