//! The actions on mirrors. A change of role takes names or a selection, and a mirror's page fills in its name.

use super::definition::{Action, DEFAULTS, Then};
use super::field::Kind::{Duration, NameFrom, Names, Number, Properties, Switch, Text};
use super::field::{Field, optional, required};

const ON_MIRRORS: Action = Action {
    page: "/ui/mirrors",
    ..DEFAULTS
};
const PROMOTE: Action = Action {
    operation: "mirrors_promote",
    fields: &[NAMES, TENANT, GROUP, SELECTOR, ALL],
    ..ON_MIRRORS
};
const NAMES: Field = optional("names", "Volumes", Names, "", "db1, db2; or select them below");
const TENANT: Field = optional("tenant", "Tenant", NameFrom("/tenants"), "--tenant", "any");
const GROUP: Field = optional("group", "Schedule of the primary", Text, "--group", "any");
const SELECTOR: Field = optional("selector", "Properties", Properties, "--selector", "any");
const ALL: Field = optional("all", "Select all", Switch, "--all", "");
const REMOTE: Field = optional(
    "remote",
    "Remote",
    NameFrom("/remotes"),
    "--remote",
    "that of the mirror or the schedule",
);

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "mirror-create",
        label: "Create mirror",
        title: "Create a mirror",
        description: "Creates a standby volume that follows the backups of another cluster's volume.",
        operation: "mirrors_create",
        request: "POST /mirrors",
        command: "mirror create {name}",
        fields: &[
            required("name", "Name", Text, "", "db1"),
            required(
                "remote",
                "Remote",
                NameFrom("/remotes"),
                "--remote",
                "choose a remote",
            ),
            required(
                "source",
                "Source volume",
                Text,
                "--source",
                "its name in the backups",
            ),
            TENANT,
            optional(
                "class",
                "Class",
                NameFrom("/classes"),
                "--class",
                "from the source",
            ),
            optional(
                "replicas",
                "Replicas",
                Number,
                "--replicas",
                "from the class or the source",
            ),
            optional(
                "max_age_seconds",
                "Warn if the data is older than",
                Duration,
                "--max-age",
                "two runs of the source's schedule",
            ),
        ],
        then: Then::Open("/ui/mirrors/{name}"),
        ..ON_MIRRORS
    },
    Action {
        id: "mirror-demote",
        label: "Demote",
        title: "Demote primaries",
        description: "Each volume must be detached. It gets a final backup and becomes a standby. Then \
                      promote it in the other cluster.",
        operation: "mirrors_demote",
        request: "POST /failover/demote",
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
                "ID of the cluster that takes over",
                Text,
                "--successor",
                "any",
            ),
        ],
        ..ON_MIRRORS
    },
    Action {
        id: "mirror-promote",
        label: "Promote",
        title: "Promote standbys",
        description: "Demote the primaries first. Their final backups are applied, so nothing is lost.",
        request: "POST /failover/promote",
        command: "mirror promote",
        ..PROMOTE
    },
    Action {
        id: "mirror-force",
        label: "Force promotion",
        title: "Promote standbys by force",
        description: "Each volume continues from its last complete snapshot, without the primary's later \
                      writes. Make sure that the other site no longer uses it.",
        request: "POST /failover/promote?force=true",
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
        request: "POST /failover/rejoin",
        command: "mirror rejoin",
        fields: &[NAMES, TENANT, GROUP, SELECTOR, ALL, REMOTE],
        confirm: Some("rejoin"),
        ..ON_MIRRORS
    },
    Action {
        id: "mirror-delete",
        label: "Delete",
        title: "Delete the mirror {mirror}",
        description: "Its volume, snapshots and backups are kept. A standby is no longer updated.",
        operation: "mirrors_delete",
        request: "DELETE /mirrors/{mirror}",
        command: "mirror delete {mirror}",
        confirm: Some("{mirror}"),
        ..ON_MIRRORS
    },
];
