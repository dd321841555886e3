//! The actions on classes, and the I/O ceilings of classes and tenants.

use stor_input::settings::Kind::Class;

use super::definition::{Action, DEFAULTS};
use super::field::Kind::{NameFrom, OneOf};
use super::field::{Field, setting};

const ON_CLASSES: Action = Action {
    page: "/ui/classes",
    ..DEFAULTS
};
const SET_CEILING: Action = Action {
    label: "Set ceiling",
    description: "The ceiling applies to each volume, whatever its own limits are.",
    fields: &[setting(Class, "max_iops"), setting(Class, "max_bandwidth")],
    replaces_all: true,
    ..DEFAULTS
};
/// The name, and then the settings.
const FIELDS: &[Field] = &[
    setting(Class, "name"),
    setting(Class, "replicas"),
    setting(Class, "pool").entered_as(NameFrom("/pools")),
    setting(Class, "tags"),
    setting(Class, "spread"),
    setting(Class, "together"),
    setting(Class, "transport"),
    setting(Class, "scrub_days"),
    setting(Class, "sector_size"),
    setting(Class, "checksums"),
    setting(Class, "locality").entered_as(OneOf(&["best-effort", "off"])),
    setting(Class, "keep_deleted"),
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
