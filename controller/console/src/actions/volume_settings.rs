//! The edit forms of a volume.

use stor_client::settings::Kind::Volume;

use super::definition::{Action, DEFAULTS};
use super::field::Kind::{PropertyLines, Size};
use super::field::{optional, required, setting};

const CHANGE: Action = Action {
    operation: "volumes_change",
    command: "volume set {volume}",
    current: "volumes_get",
    page: "/ui/volumes/{volume}",
    ..DEFAULTS
};

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "volume-resize",
        label: "Resize",
        title: "Resize {volume}",
        description: "A volume can grow while it is in use. It cannot shrink.",
        command: "volume resize {volume} {size_bytes}",
        fields: &[required(
            "size_bytes",
            "New size, or an increase such as +5Gi",
            Size,
            "",
            "20Gi",
        )],
        ..CHANGE
    },
    Action {
        id: "volume-properties",
        label: "Set properties",
        title: "Set properties of {volume}",
        description: "Properties are labels for searching. KEY= without a value removes one.",
        fields: &[optional(
            "properties",
            "Properties, one on each line",
            PropertyLines,
            "--property",
            "app=db",
        )],
        ..CHANGE
    },
    Action {
        id: "volume-checksums",
        label: "Set checksums",
        title: "Set the checksums of {volume}",
        description: "With checksums, every read is checked, and damage is repaired. The volume may be in use.",
        operation: "volumes_checksums",
        fields: &[setting(Volume, "checksums")
            .alone("choose a setting")
            .at("checksums/state")],
        ..CHANGE
    },
    Action {
        id: "volume-limits",
        label: "Set limits",
        title: "Set the rate limits of {volume}",
        description: "0 removes a limit. A lower ceiling of the class or the tenant still applies.",
        fields: &[setting(Volume, "iops"), setting(Volume, "bandwidth")],
        replaces_all: true,
        body: |limits| serde_json::json!({"limits": limits}),
        ..CHANGE
    },
    Action {
        id: "volume-class",
        label: "Set class",
        title: "Set the class of {volume}",
        description: "Its replica count and placement rules replace the present ones. Replicas are added, moved or removed.",
        fields: &[setting(Volume, "class").alone("choose a class")],
        ..CHANGE
    },
    Action {
        id: "volume-replicas",
        label: "Set replica count",
        title: "Set the replica count of {volume}",
        description: "Replicas are added by the placement rules, or the least useful ones are removed.",
        operation: "volumes_replica_count",
        fields: &[setting(Volume, "replicas").alone("3")],
        ..CHANGE
    },
    Action {
        id: "volume-min-in-sync",
        label: "Set minimum",
        title: "Set the minimum of in-sync replicas of {volume}",
        description: "With fewer replicas in sync, I/O is suspended.",
        fields: &[setting(Volume, "min_in_sync").alone("2")],
        ..CHANGE
    },
];
