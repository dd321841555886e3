//! The actions on classes, and the I/O ceilings of classes and tenants.

use super::definition::{Action, DEFAULTS};
use super::field::Kind::{List, NameFrom, Number, OneOf, Rate, Text};
use super::field::{Field, optional, required};

const ON_CLASSES: Action = Action {
    page: "/ui/classes",
    ..DEFAULTS
};
const SET_CEILING: Action = Action {
    label: "Set ceiling",
    description: "The ceiling applies to each volume, whatever its own limits are.",
    fields: &[
        optional("iops", "IOPS", Number, "--max-iops", "no ceiling")
            .at("/ceiling/iops")
            .reset_by("0", "--max-iops 0"),
        optional(
            "bytes_per_second",
            "Bandwidth per second",
            Rate,
            "--max-bandwidth",
            "no ceiling",
        )
        .at("/ceiling/bytes_per_second")
        .reset_by("0", "--max-bandwidth 0"),
    ],
    replaces_all: true,
    ..DEFAULTS
};
/// The name, and then the settings.
const FIELDS: &[Field] = &[
    required("name", "Name", Text, "", "gold"),
    optional("replicas", "Replicas", Number, "--replicas", "2").reset_by("2", "--replicas 2"),
    optional("pool", "Pool", NameFrom("/pools"), "--pool", "any").reset_by("\"\"", "--pool ''"),
    optional("tags", "Pool tags", List, "--tag", "none").reset_by("[]", "--no-tags"),
    optional(
        "spread",
        "Spread over node property",
        Text,
        "--spread",
        "none; for example zone",
    )
    .reset_by("\"\"", "--spread ''"),
    optional(
        "together",
        "Keep together by node property",
        Text,
        "--together",
        "none",
    )
    .reset_by("\"\"", "--together ''"),
    optional(
        "transport",
        "Transport",
        OneOf(&stor_api::name::TransportKind::NAMES),
        "--transport",
        "best available",
    )
    .reset_by("\"\"", "--transport ''"),
    optional(
        "scrub_days",
        "Days between scrubs",
        Number,
        "--scrub-days",
        "the cluster's setting",
    )
    .reset_by("null", "--scrub-days ''"),
    optional(
        "sector_size",
        "Sector size in bytes",
        Number,
        "--sector-size",
        "512, or 4096 by default",
    )
    .reset_by("4096", "--sector-size 4096"),
    optional(
        "checksums",
        "Checksums",
        OneOf(&["on", "off"]),
        "--checksums",
        "on by default",
    )
    .reset_by("\"on\"", "--checksums on"),
    optional(
        "locality",
        "Move a replica to the node that uses the volume",
        OneOf(&["best-effort", "off"]),
        "--locality",
        "off by default",
    )
    .reset_by("\"off\"", "--locality off"),
];

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "class-create",
        label: "Create class",
        title: "Create a class",
        description: "A class is a template for the placement of volumes.",
        operation: "classes_create",
        request: "POST /classes",
        command: "class create {name}",
        fields: FIELDS,
        ..ON_CLASSES
    },
    Action {
        id: "class-set",
        label: "Change",
        title: "Change the class {class}",
        description: "Existing volumes keep their placement until you select them and set their class again.",
        operation: "classes_set",
        request: "PATCH /classes/{class}",
        command: "class set {class}",
        current: "/classes/{class}",
        fields: FIELDS.split_at(1).1,
        ..ON_CLASSES
    },
    Action {
        id: "class-delete",
        label: "Delete",
        title: "Delete the class {class}",
        description: "Its volumes keep their placement.",
        operation: "classes_delete",
        request: "DELETE /classes/{class}",
        command: "class delete {class}",
        confirm: Some("{class}"),

        ..ON_CLASSES
    },
    Action {
        id: "class-ceiling",
        title: "Set the I/O ceiling of the class {class}",
        operation: "classes_set_ceiling",
        request: "POST /classes/{class}/ceiling",
        command: "class set {class}",
        current: "/classes/{class}",
        page: "/ui/classes",
        ..SET_CEILING
    },
    Action {
        id: "tenant-ceiling",
        title: "Set the I/O ceiling of the tenant {tenant}",
        operation: "tenants_set_ceiling",
        request: "POST /tenants/{tenant}/ceiling",
        command: "tenant set {tenant}",
        current: "/tenants/{tenant}",
        page: "/ui/tenants",
        ..SET_CEILING
    },
];
