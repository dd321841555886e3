//! The edit forms of a volume. The API changes one setting in each request.

use super::definition::{Action, DEFAULTS};
use super::field::Kind::{NameFrom, Number, OneOf, PropertyLines, Rate, Size};
use super::field::{optional, required};

const CHANGE: Action = Action {
    operation: "volumes_change",
    names: &["{volume}"],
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
        names: &["{volume}"],

        fields: &[required(
            "checksums",
            "Checksums",
            OneOf(&["on", "off"]),
            "--checksums",
            "choose a setting",
        )
        .at("checksums/state")],
        ..CHANGE
    },
    Action {
        id: "volume-limits",
        label: "Set limits",
        title: "Set the rate limits of {volume}",
        description: "0 removes a limit. A lower ceiling of the class or the tenant still applies.",
        fields: &[
            optional("iops", "IOPS", Number, "--iops", "no limit")
                .at("limits/iops")
                .reset_to("0"),
            optional(
                "bytes_per_second",
                "Bandwidth per second",
                Rate,
                "--bandwidth",
                "no limit",
            )
            .at("limits/bytes_per_second")
            .reset_to("0"),
        ],
        replaces_all: true,
        body: |limits| serde_json::json!({"limits": limits}),
        ..CHANGE
    },
    Action {
        id: "volume-class",
        label: "Set class",
        title: "Set the class of {volume}",
        description: "Its replica count and placement rules replace the present ones. Replicas are added, moved or removed.",
        fields: &[required(
            "class",
            "Class",
            NameFrom("classes_list"),
            "--class",
            "choose a class",
        )],
        ..CHANGE
    },
    Action {
        id: "volume-replicas",
        label: "Set replica count",
        title: "Set the replica count of {volume}",
        description: "Replicas are added by the placement rules, or the least useful ones are removed.",
        operation: "volumes_replica_count",
        names: &["{volume}"],
        fields: &[required("replicas", "Replicas", Number, "--replicas", "3")],
        ..CHANGE
    },
    Action {
        id: "volume-min-in-sync",
        label: "Set minimum",
        title: "Set the minimum of in-sync replicas of {volume}",
        description: "With fewer replicas in sync, I/O is suspended.",
        fields: &[required(
            "min_in_sync",
            "Minimum in sync",
            Number,
            "--min-in-sync",
            "2",
        )],
        ..CHANGE
    },
];
