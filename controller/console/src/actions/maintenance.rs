//! The actions that start or stop long work: rebuilds, scrubs, rebalancing and engine upgrades.

use super::definition::{Action, DEFAULTS, Then};
use super::field::Kind::{Duration, List, NameFrom, Names, Number, Rate, Switch, Text};
use super::field::{Field, optional};

const ON_MAINTENANCE: Action = Action {
    page: "/ui/maintenance",
    ..DEFAULTS
};
const ON_VOLUME: Action = Action {
    page: "/ui/volumes/{volume}",
    ..DEFAULTS
};
const REBUILD: Action = Action {
    page: "/ui/nodes/{node}",
    then: Then::Open("/ui/maintenance"),
    ..DEFAULTS
};
const VOLUMES: Field = optional("volumes", "Volumes", Names, "", "all");
const NODE: Field = optional("node", "Node", NameFrom("nodes_list"), "--node", "all");

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "node-lost",
        label: "Declare lost",
        title: "Declare {node} lost",
        description: "Its replicas are given up, and rebuilt on other nodes now. Do this only if it will not return.",
        operation: "nodes_lost",
        command: "node lost {node}",
        confirm: Some("{node}"),
        ..REBUILD
    },
    Action {
        id: "pool-replace",
        label: "Replace disk",
        title: "Replace the disk of {pool} on {node}",
        description: "The replicas on the old disk are given up and rebuilt. Give a directory or unused disks.",
        operation: "pools_replace",
        command: "pool replace {pool} --node {node}",
        fields: &[
            optional(
                "dir",
                "Directory in which the new disk is mounted",
                Text,
                "--dir",
                "the pool's directory",
            ),
            optional(
                "devices",
                "Disks for an LVM thin pool",
                List,
                "--device",
                "/dev/nvme2n1",
            ),
        ],
        confirm: Some("{pool}"),
        ..REBUILD
    },
    Action {
        id: "volume-scrub",
        label: "Scrub",
        title: "Scrub {volume}",
        description: "All replicas and snapshots are verified, and damage is repaired. Volumes stay in use.",
        operation: "volumes_scrub",
        command: "volume scrub {volume}",
        fields: &[
            optional(
                "bytes_per_second",
                "Read rate of each replica",
                Rate,
                "--rate",
                "the cluster's setting",
            ),
            optional("check_only", "Only report damage", Switch, "--check", ""),
        ],
        ..ON_VOLUME
    },
    Action {
        id: "scrub-cancel",
        label: "Stop scrub",
        title: "Stop the scrub of {volume}",
        description: "The repairs that it has made are kept.",
        operation: "volumes_scrub_cancel",
        command: "volume scrub {volume} --cancel",
        ..ON_VOLUME
    },
    Action {
        id: "rebalance-start",
        label: "Rebalance",
        title: "Rebalance the pools",
        description: "Replicas move from full pools to emptier ones. Volumes stay in use.",
        operation: "rebalance_start",
        command: "rebalance",
        fields: &[optional(
            "max_moves",
            "Moves at a time",
            Number,
            "--max-moves",
            "4",
        )],
        ..ON_MAINTENANCE
    },
    Action {
        id: "rebalance-cancel",
        label: "Stop rebalance",
        title: "Stop the rebalance",
        description: "Moves that have started are completed.",
        operation: "rebalance_cancel",
        command: "rebalance --cancel",
        ..ON_MAINTENANCE
    },
    Action {
        id: "engine-upgrade",
        label: "Upgrade engines",
        title: "Upgrade outdated engines",
        description: "Volumes stay in use. If a new engine fails, the upgrade is rolled back.",
        operation: "engines_upgrade",
        command: "engine upgrade",
        fields: &[
            VOLUMES,
            NODE,
            optional(
                "canaries",
                "Canaries, which are upgraded first",
                Number,
                "--canary",
                "1",
            ),
            optional(
                "soak_seconds",
                "Time to watch the canaries",
                Duration,
                "--soak",
                "30s",
            ),
            optional("batch", "Engines at a time", Number, "--batch", "8"),
        ],
        ..ON_MAINTENANCE
    },
    Action {
        id: "engine-rollback",
        label: "Roll back",
        title: "Roll back engines",
        description: "Upgraded engines return to their previous builds. A running upgrade is stopped.",
        operation: "engines_rollback",
        command: "engine rollback",
        fields: &[VOLUMES, NODE],
        ..ON_MAINTENANCE
    },
];
