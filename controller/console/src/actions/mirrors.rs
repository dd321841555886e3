//! The actions on mirrors. A change of role takes names or a selection, and a mirror's page fills in its name.

use stor_client::settings::Kind::Volume;

use super::definition::{Action, DEFAULTS, Then};
use super::field::Kind::{Duration, NameFrom, Names, Properties, Switch, Text};
use super::field::{Field, optional, required, setting};

const ON_MIRRORS: Action = Action {
    page: "/ui/mirrors",
    ..DEFAULTS
};
const SWITCH: Action = Action {
    then: Then::ShowWarnings,
    ..ON_MIRRORS
};
const PROMOTE: Action = Action {
    operation: "mirrors_promote",
    fields: &[NAMES, TENANT, GROUP, SELECTOR, ALL],
    ..SWITCH
};
const NAMES: Field = optional("names", "Volumes", Names, "", "db1, db2; or select them below");
const TENANT: Field = optional("tenant", "Tenant", NameFrom("tenants_list"), "--tenant", "any");
const GROUP: Field = optional("group", "Group or schedule", Text, "--group", "any");
const SELECTOR: Field = optional("selector", "Properties", Properties, "--selector", "any");
const ALL: Field = optional("all", "Select all", Switch, "--all", "");
const REMOTE: Field = optional(
    "remote",
    "Remote",
    NameFrom("remotes_list"),
    "--remote",
    "that of the mirror or the schedule",
);
const SHARED_REMOTE: Field = required(
    "remote",
    "Remote",
    NameFrom("remotes_list"),
    "--remote",
    "choose a remote",
);
const CLASS: Field = optional(
    "class",
    "Class",
    NameFrom("classes_list"),
    "--class",
    "from the source",
);
const REPLICAS: Field = Field {
    hint: "from the class or the source",
    ..setting(Volume, "replicas")
};
const MAX_AGE: Field = optional(
    "max_age_seconds",
    "Warn if the data is older than",
    Duration,
    "--max-age",
    "two runs of the source's schedule",
);

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "mirror-create",
        label: "Create mirror",
        title: "Create a mirror",
        description: "Creates a standby volume that follows the backups of another cluster's volume.",
        operation: "mirrors_create",
        command: "mirror create {name}",
        fields: &[
            required("name", "Name", Text, "", "db1"),
            SHARED_REMOTE,
            required(
                "source",
                "Source volume",
                Text,
                "--source",
                "its name in the backups",
            ),
            TENANT,
            CLASS,
            REPLICAS,
            MAX_AGE,
        ],
        then: Then::Open("/ui/mirrors/{name}"),
        ..ON_MIRRORS
    },
    Action {
        id: "mirror-group-create",
        label: "Follow group",
        title: "Follow a group",
        description: "Creates standbys of all present and later volumes of a group schedule in another cluster.",
        operation: "mirror_groups_create",
        command: "mirror create",
        fields: &[
            required("name", "Group", Text, "--group", "the schedule's name"),
            SHARED_REMOTE,
            CLASS,
            REPLICAS,
            MAX_AGE,
        ],
        ..ON_MIRRORS
    },
    Action {
        id: "mirror-drill",
        label: "Drill",
        title: "Clone a group for a drill",
        description: "Clones all standbys of the group from one instant. The mirrors continue.",
        operation: "mirrors_drill",
        command: "mirror drill",
        fields: &[
            required("group", "Group", Text, "--group", "shop"),
            optional("suffix", "End of the new names", Text, "--suffix", "drill"),
        ],
        ..SWITCH
    },
    Action {
        id: "mirror-group-delete",
        label: "Delete",
        title: "Delete the mirror group {group}",
        description: "The mirrors of its members are deleted too. Their volumes, snapshots and backups are kept.",
        operation: "mirror_groups_delete",
        command: "mirror delete --group {group}",
        confirm: Some("{group}"),
        ..ON_MIRRORS
    },
    Action {
        id: "mirror-demote",
        label: "Demote",
        title: "Demote primaries",
        description: "Each volume must be detached. It gets a final backup and becomes a standby. Then \
                      promote it in the other cluster.",
        operation: "mirrors_demote",
        command: "mirror demote",
        fields: &[
            NAMES,
            TENANT,
            GROUP,
            SELECTOR,
            ALL,
            REMOTE,
            optional(
                "successor",
                "Name or ID of the cluster that takes over",
                Text,
                "--successor",
                "any",
            ),
        ],
        ..SWITCH
    },
    Action {
        id: "mirror-promote",
        label: "Promote",
        title: "Promote standbys",
        description: "Demote the primaries first. Their final backups are applied, so nothing is lost.",
        command: "mirror promote",
        ..PROMOTE
    },
    Action {
        id: "mirror-force",
        label: "Force promotion",
        title: "Promote standbys by force",
        description: "Each volume continues from its last complete snapshot, without the primary's later \
                      writes. Make sure that the other site no longer uses it.",
        is_forced: true,
        command: "mirror promote --force",
        confirm: Some("force"),
        ..PROMOTE
    },
    Action {
        id: "mirror-rejoin",
        label: "Rejoin",
        title: "Rejoin as standbys",
        description: "Each volume must be detached, and gets the content of the other cluster's primary. \
                      A snapshot and a backup keep its diverged data.",
        operation: "mirrors_rejoin",
        command: "mirror rejoin",
        fields: &[NAMES, TENANT, GROUP, SELECTOR, ALL, REMOTE],
        confirm: Some("rejoin"),
        ..SWITCH
    },
    Action {
        id: "mirror-delete",
        label: "Delete",
        title: "Delete the mirror {mirror}",
        description: "Its volume, snapshots and backups are kept. A standby is no longer updated.",
        operation: "mirrors_delete",
        command: "mirror delete {mirror}",
        confirm: Some("{mirror}"),
        ..ON_MIRRORS
    },
];
