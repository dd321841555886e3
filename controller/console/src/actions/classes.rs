//! The actions on classes, and the I/O ceilings of classes and tenants.

use stor_client::settings::Kind::Class;

use super::definition::{Action, DEFAULTS};
use super::field::{Field, form, form_len, setting};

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
const FIELDS: &[Field] = &form::<{ form_len(Class) }>(Class);

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "class-create",
        label: "Create class",
        title: "Create a class",
        description: "A class is a template for the placement of volumes.",
        operation: "classes_create",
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
        command: "class set {class}",
        current: "classes_get",
        fields: FIELDS.split_at(1).1,
        ..ON_CLASSES
    },
    Action {
        id: "class-delete",
        label: "Delete",
        title: "Delete the class {class}",
        description: "Its volumes keep their placement.",
        operation: "classes_delete",
        command: "class delete {class}",
        confirm: Some("{class}"),
        ..ON_CLASSES
    },
    Action {
        id: "class-ceiling",
        title: "Set the I/O ceiling of the class {class}",
        operation: "classes_set_ceiling",
        command: "class set {class}",
        current: "classes_get",
        page: "/ui/classes",
        ..SET_CEILING
    },
    Action {
        id: "tenant-ceiling",
        title: "Set the I/O ceiling of the tenant {tenant}",
        operation: "tenants_set_ceiling",
        command: "tenant set {tenant}",
        current: "tenants_get",
        page: "/ui/tenants",
        ..SET_CEILING
    },
];
