//! The operations that a run draws from, and the commands that it leaves out.
//!
//! An operation is a template of steps, separated by `;`. `a|b` is a choice, `a&b` is two words and `-` is none.
//! [`super::draw`] replaces the words in capitals, and first creates what they need.

/// A feature or a kind of fault. Each run enables a few.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Group {
    /// The volume with which a run starts.
    Start,
    Io,
    Sectors,
    Sharing,
    Volumes,
    Replicas,
    Nodes,
    Pools,
    Snapshots,
    Clones,
    Scrubs,
    Schedules,
    Backups,
    Names,
    Processes,
    Freezes,
    Controllers,
    Interruptions,
    PoolFaults,
    Files,
    ReplicaDamage,
    SnapshotDamage,
    LostSectors,
    PackDamage,
    Overload,
    Network,
    Remote,
    Disks,
    Power,
    Reinstalls,
    Catalogue,
    ThinPools,
}

use Group::*;

/// The features that delete or replace copies of data. Each run has one.
pub(super) const DELETING: &[Group] = &[Replicas, Replicas, Schedules, Schedules, Backups, Nodes];
pub(super) const FEATURES: &[Group] = &[
    Volumes, Replicas, Nodes, Pools, Snapshots, Clones, Scrubs, Schedules, Backups, Names, Sharing,
];
/// The faults that restart no process. A soak has only these, because a restart would hide a leak.
pub(super) const SOAK_FAULTS: &[Group] = &[
    Freezes,
    Interruptions,
    PoolFaults,
    Files,
    ReplicaDamage,
    ReplicaDamage,
    SnapshotDamage,
    SnapshotDamage,
    LostSectors,
    LostSectors,
    PackDamage,
];
/// The other faults.
pub(super) const RESTARTS: &[Group] = &[
    Processes,
    Processes,
    Processes,
    Controllers,
    Overload,
    Overload,
    Network,
    Network,
    Remote,
    Disks,
    Power,
    Reinstalls,
    Catalogue,
];
/// The faults in a guest.
pub(super) const GUEST_FAULTS: &[Group] = &[
    Power,
    Power,
    Power,
    Processes,
    Processes,
    Freezes,
    Controllers,
    Interruptions,
    PoolFaults,
    ReplicaDamage,
    LostSectors,
    Overload,
    Disks,
    Reinstalls,
    Catalogue,
];

/// The group of each operation, its weight in that group, and its template.
#[rustfmt::skip]
pub(super) const OPERATIONS: &[(Group, u64, &str)] = &[
    (Start, 4, "volume import NEW {dir}/image -|--replicas&2|--replicas&2"),
    (Start, 1, "volume import NEW {dir}/image --replicas 2|3 --encrypt --key-file {dir}/key"),
    (Start, 1, "volume import NEW {dir}/image --replicas 2|3 --sector-size 512"),
    (Start, 2, "volume create NEW 3Ti --replicas 2|2|3; \
        volume attach NEW --node k1 --transport {transport}; \
        write NEW 0 200; write NEW 1048512 200; write NEW 536870848 200; write NEW 805306168 200"),
    (Start, 2, "volume import NEW {dir}/image --replicas 2|3; \
        volume attach NEW --node k1 --transport {transport}; snapshot create NEW@young; scatter NEW 0 300; \
        snapshot create NEW@aged; scatter NEW 1 100"),
    (Io, 4, "write ATTACHED OFFSET 1|8|64|700"),
    (Io, 1, "discard ATTACHED OFFSET 1|64"),
    (Io, 1, "flush ATTACHED"),
    (Io, 2, "read ATTACHED"),
    (Io, 1, "volume detach ATTACHED"),
    (Io, 1, "volume attach ATTACHED --node k1|NODE --transport {transport} --force"),
    (Sectors, 1, "write-sectors ATTACHED OFFSET 1|3|7|9|100"),
    (Sharing, 3, "volume attach DETACHED --node k1 --transport {transport} --shared; volume attach VOLUME --node NODE --transport {transport} --shared"),
    (Sharing, 1, "volume attach VOLUME --node k1|NODE --transport {transport} --shared"),
    (Sharing, 1, "volume detach ATTACHED --node k1"),
    (Volumes, 2, "volume create NEW 4Mi|8Mi --replicas 1|2|3 -|--sector-size&512 --if-exists fail"),
    (Volumes, 1, "volume import NEW {dir}/image --replicas 2|3 -|--checksums&off"),
    (Volumes, 2, "volume delete DETACHED -|--snapshots|--keep-snapshots"),
    (Volumes, 2, "volume resize VOLUME +1Mi"),
    (Volumes, 1, "volume set VOLUME --protect|--no-protect"),
    (Volumes, 1, "class create gold; volume set VOLUME --iops 5000 --class gold|absent"),
    (Volumes, 2, "volume set VOLUME --checksums off|on&--wait"),
    (Volumes, 1, "class create gold --replicas 1|2|3; volume set VOLUME --class gold"),
    (Volumes, 1, "class create gold; class set gold --replicas 1|2|3"),
    (Volumes, 1, "class create gold; class delete gold"),
    (Replicas, 3, "volume set VOLUME --replicas 1"),
    (Replicas, 3, "volume set VOLUME --replicas 2|3"),
    (Replicas, 1, "volume set VOLUME --min-in-sync 1|2"),
    (Replicas, 3, "replica add VOLUME --node OTHER"),
    (Replicas, 3, "replica remove VOLUME --node HOLDER|SPARED|SPARED"),
    (Replicas, 2, "replica move VOLUME --from HOLDER --to OTHER"),
    (Replicas, 1, "replica resync VOLUME"),
    (Replicas, 1, "apply VOLUME 1|2|3"),
    (Nodes, 4, "node ok-to-stop HOLDER|SPARED"),
    (Nodes, 2, "node drain HOLDER; node undrain HOLDER"),
    (Nodes, 1, "node drain HOLDER"),
    (Nodes, 1, "node cordon NODE"),
    (Nodes, 1, "node uncordon NODE"),
    (Nodes, 1, "node set NODE --property zone=a|zone=b"),
    (Pools, 2, "pool create extra --node NODE --dir {dir}/d/NODE/extra"),
    (Pools, 2, "pool create extra --node HOLDER --dir {dir}/d/HOLDER/extra; replica move VOLUME --from HOLDER --pool extra"),
    (Pools, 1, "pool create extra --node NODE --dir {dir}/d/NODE/extra; pool delete extra --node NODE"),
    (Pools, 1, "pool set sp01 --node NODE --overprovision 5|20"),
    (Pools, 1, "pool clear-errors sp01 --node HOLDER"),
    (Pools, 2, "pool check --remove"),
    (Pools, 1, "rebalance"),
    (Snapshots, 3, "snapshot create VOLUME@NAME"),
    (Snapshots, 1, "snapshot create VOLUME@NAME PEER@NAME"),
    (Snapshots, 2, "snapshot delete SNAPSHOT"),
    (Snapshots, 3, "volume detach ATTACHED; snapshot rollback SNAPSHOT"),
    (Snapshots, 1, "volume detach ATTACHED; snapshot rollback SNAPSHOT; snapshot rollback {overwritten}"),
    (Snapshots, 1, "volume export SNAPSHOT|VOLUME {dir}/exported --force"),
    (Clones, 1, "volume clone VOLUME NEW"),
    (Clones, 1, "snapshot restore SNAPSHOT NEW"),
    (Clones, 2, "volume create NEW --from-snapshot SNAPSHOT --replicas 1|1|2|3"),
    (Scrubs, 4, "volume scrub VOLUME --wait -|-|--check"),
    (Scrubs, 1, "volume scrub VOLUME --rate 1Mi; volume scrub VOLUME --cancel"),
    (Scrubs, 1, "volume scrub VOLUME --acknowledge"),
    (Scrubs, 1, "volume scrub VOLUME --wait --accept"),
    (Schedules, 12, "schedule run SCHEDULE"),
    (Schedules, 1, "schedule create auto-VOLUME --cron @yearly --volume VOLUME --keep 1|2 -|--remote&r"),
    (Schedules, 1, "schedule set SCHEDULE --keep 1|2|3"),
    (Schedules, 1, "schedule pause SCHEDULE; schedule resume SCHEDULE"),
    (Schedules, 1, "schedule delete SCHEDULE"),
    (Backups, 4, "backup create VOLUME@NAME|SNAPSHOT -|-|--full"),
    (Backups, 1, "backup delete BACKUP"),
    (Backups, 1, "backup delete BACKUP; backup undelete {deleted}"),
    (Backups, 3, "backup delete BACKUP; backup purge {deleted}"),
    (Backups, 1, "backup verify BACKUP"),
    (Backups, 2, "backup restore BACKUP --as NEW"),
    (Backups, 3, "remote set r --bandwidth-limit 256Ki; backup restore BACKUP --as NEW --background; \
        volume attach NEW --node k1 --transport {transport}; write NEW OFFSET 1|8|64"),
    (Backups, 2, "backup restore BACKUP --into DETACHED"),
    (Backups, 1, "remote set r --bandwidth-limit 0|8Mi"),
    (Names, 3, "volume rename DETACHED NEW"),
    (Names, 2, "schedule run SCHEDULE; volume rename DETACHED NEW; volume clone NEW VOLUME"),
    (Names, 2, "volume set DETACHED --property stor/keep-deleted=1d; volume delete VOLUME -|--snapshots|--keep-snapshots"),
    (Names, 3, "class create bin --keep-deleted 1d; volume set DETACHED --class bin; volume delete VOLUME --snapshots; volume undelete VOLUME -|--as&NEW"),
    (Names, 2, "volume undelete a|b|c -|--as&NEW"),
    (Names, 1, "volume delete DETACHED --snapshots; volume purge VOLUME"),
    (Processes, 4, "kill|stop HOLDER|SPARED|SPARED|NODE|k1"),
    (Processes, 2, "kill HOLDER; heal HOLDER"),
    (Processes, 1, "kill s1; kill s2; kill s3; heal HOLDER"),
    (Processes, 2, "kill-engine ATTACHED"),
    (Processes, 1, "kill HOLDER; sleep 5; wait node HOLDER --for state=offline; node lost HOLDER"),
    (Processes, 1, "shift-clock HOLDER|k1 -120|120"),
    (Freezes, 3, "freeze HOLDER|k1"),
    (Freezes, 1, "freeze-engine ATTACHED"),
    (Controllers, 3, "kill|stop|freeze c1|c1|c2|c3"),
    (Controllers, 1, "kill c1; heal c1"),
    (Controllers, 1, "controller transfer-leader c1|c2|c3"),
    (Controllers, 1, "shift-clock c1 -120|120"),
    (Interruptions, 1, "interrupt 100|200|400|800 COMMAND"),
    (PoolFaults, 2, "fail-pool HOLDER"),
    (PoolFaults, 1, "fail-pool HOLDER; sleep 2; wait pool sp01/HOLDER --for state=failed; pool replace sp01 --node HOLDER"),
    (PoolFaults, 2, "fill-pool HOLDER"),
    (Files, 3, "truncate|remove ATTACHED HOLDER"),
    (Files, 1, "truncate|remove VOLUME HOLDER"),
    (Files, 1, "truncate|shorten|remove SNAPSHOT HOLDER"),
    (ReplicaDamage, 5, "damage VOLUME HOLDER OFFSET 1|3|300|300"),
    (ReplicaDamage, 1, "damage-table VOLUME HOLDER"),
    (SnapshotDamage, 3, "damage SNAPSHOT HOLDER OFFSET 1|1|3|300"),
    (SnapshotDamage, 1, "damage-table|remove-table|remove-table SNAPSHOT HOLDER"),
    (LostSectors, 1, "lose HELD OFFSET"),
    (PackDamage, 1, "damage-pack BACKUP"),
    (Overload, 1, "saturate disks"),
    (Network, 1, "saturate links"),
    (Network, 3, "isolate HOLDER|HOLDER|NODE|k1 all|control|data"),
    (Network, 1, "isolate c1|c1|c2|c3 inbound; kill HOLDER"),
    (Network, 1, "cut-route; kill HOLDER"),
    (Network, 1, "cut-dns; kill HOLDER; sleep 2; heal; kill SPARED"),
    (Remote, 1, "cut-remote|hang-remote"),
    (Disks, 1, "break-disk|unplug-disk HOLDER"),
    (Power, 2, "cut-power HOLDER"),
    (Power, 2, "write ATTACHED OFFSET 64; cut-power HOLDER; heal HOLDER"),
    (Power, 1, "write ATTACHED OFFSET 64; flush VOLUME; cut-power s1 s2 s3"),
    (Power, 1, "write ATTACHED OFFSET 64; cut-power s1 s2 s3"),
    (Reinstalls, 1, "reinstall HOLDER"),
    (Reinstalls, 1, "fail-pool HOLDER; reinstall HOLDER"),
    (Catalogue, 1, "save-catalogue; COMMAND; restore-catalogue"),
    (Catalogue, 1, "save-catalogue"),
    (Catalogue, 2, "restore-catalogue"),
    (ThinPools, 1, "grow-disk NODE; sleep 2; pool extend sp01 --node NODE"),
];

/// What often follows an operation for a few steps, whichever features the run has. Both are given by the start of their
/// templates. A fault is followed by something that meets it, and that by something that deletes a copy.
#[rustfmt::skip]
pub(super) const REACTIONS: &[(&str, &[&str])] = &[
    ("truncate|remove ATTACHED", &["kill|stop HOLDER", "kill|stop HOLDER", "replica remove", "volume set VOLUME --replicas 1"]),
    ("kill|stop HOLDER", &["write ATTACHED OFFSET 1|", "snapshot create VOLUME@NAME", "volume detach ATTACHED; snapshot rollback"]),
    ("fail-pool", &["write ATTACHED OFFSET 1|", "replica remove", "volume set VOLUME --replicas 1"]),
    ("isolate", &["write ATTACHED OFFSET 1|", "snapshot create VOLUME@NAME", "volume attach ATTACHED"]),
    ("break-disk", &["write ATTACHED OFFSET 1|", "snapshot create VOLUME@NAME", "replica remove"]),
    ("remote set r --bandwidth-limit 256Ki", &["write ATTACHED OFFSET 1|", "kill|stop HOLDER", "replica move VOLUME --from HOLDER --to", "backup delete BACKUP; backup purge"]),
    ("cut-remote", &["backup create", "backup delete"]),
    ("volume attach DETACHED", &["write ATTACHED OFFSET 1|", "read"]),
    ("fill-pool", &["write ATTACHED OFFSET 1|", "snapshot create VOLUME@NAME"]),
    ("damage VOLUME", &["volume scrub VOLUME --wait -|"]),
    ("damage SNAPSHOT", &["volume scrub VOLUME --wait -|", "volume create NEW --from-snapshot", "backup create", "kill|stop HOLDER"]),
    ("damage-table|remove-table", &["damage SNAPSHOT"]),
    ("damage-pack", &["backup verify"]),
    ("lose", &["schedule run"]),
    ("volume scrub VOLUME --wait -|", &["volume set VOLUME --replicas 1", "replica remove", "replica remove", "node ok-to-stop"]),
    ("backup verify", &["backup delete", "backup create"]),
    ("volume set DETACHED --property stor/keep-deleted=1d; volume delete VOLUME -|", &["volume undelete"]),
];

/// The commands that no operation has, each with the reason. One word stands for all commands that start with it.
#[rustfmt::skip]
const LEFT_OUT: &[(&str, &[&str])] = &[
    ("they change nothing", &[
        "status", "dump", "diff", "top", "disk", "audit", "event", "support-bundle", "version", "man", "completion",
        "node check", "volume unclaimed", "backup jobs", "backup export", "controller fsck", "controller backup",
    ]),
    ("they set up a machine or a client; see the suites `setup` and `usability`", &[
        "quickstart", "init", "join", "login", "logout", "context", "console", "node create", "node token", "node delete",
        "controller add", "controller remove", "controller token", "cluster rename",
    ]),
    ("they concern access and notification, and touch no data", &[
        "tenant", "token", "oidc", "session", "webhook", "remote grant", "remote revoke", "remote hand-over",
        "controller rotate-authority", "controller resume-access",
    ]),
    ("the model has no tenants; see the suite `tenants`", &["snapshot grant", "snapshot revoke", "volume give"]),
    ("the step `restore-catalogue` runs them", &["controller restore", "volume adopt"]),
    ("every run has one remote from its start to its end", &["remote create", "remote delete"]),
    ("it needs a job that outlasts a step; see the suite `backups`", &["backup cancel"]),
    ("the model has no pins; see the suite `backups`", &["backup pin", "backup unpin"]),
    ("the model has no read-only volumes; see the suite `backups`", &["backup open"]),
    ("a run has one key; see the suite `encryption`", &["volume rekey"]),
    ("they need two builds; see the suite `upgrade`", &["engine"]),
    ("they need a kernel with a SCSI or NVMe target; see the suite `kernel`", &["target"]),
    ("the runs with two sites draw them", &["mirror"]),
];

/// The reference of `storctl` is generated from its command tree, and a test keeps it current.
#[test]
fn every_changing_command_is_drawn_or_left_out_with_a_reason() {
    let reference = include_str!("../../../docs/reference/cli.md");
    let headings = reference.lines().filter_map(|line| line.strip_prefix("##"));
    let all: Vec<_> = headings
        .filter_map(|line| Some(line.split_once(" storctl ")?.1))
        .collect();
    let starts_with = |line: &str, words: &str| format!("{line} ").starts_with(&format!("{words} "));
    let left_out: Vec<_> = LEFT_OUT.iter().flat_map(|(_, commands)| *commands).collect();
    for command in &left_out {
        assert!(all.contains(command), "`{command}` does not exist");
    }
    let is_leaf = |command: &&&str| all.iter().filter(|other| starts_with(other, command)).count() == 1;
    for command in all.iter().filter(is_leaf) {
        let mut steps = OPERATIONS
            .iter()
            .flat_map(|(_, _, template)| template.split("; "));
        let is_drawn = steps.any(|step| starts_with(step, command));
        let only_shows = command.ends_with(" list") || command.ends_with(" describe");
        let is_left_out = left_out.iter().any(|words| starts_with(command, words));
        assert!(
            only_shows || is_drawn != is_left_out,
            "`{command}` must be either drawn or left out"
        );
    }
}
