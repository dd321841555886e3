//! The actions on block targets.

use super::definition::{Action, DEFAULTS, Then};
use super::field::Kind::{List, NameFrom, OneOf, Secret, Switch, Text, VolumeName};
use super::field::{Field, optional, required};

const ON_TARGET: Action = Action {
    page: "/ui/targets/{target}",
    ..DEFAULTS
};
const SECRET: Field = optional("secret", "Secret", Secret, "--secret-file", "generated");

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "target-create",
        label: "Create target",
        title: "Create a target",
        description: "Exports a detached volume at an unused address, which moves with the gateway. The traffic \
                      is not encrypted.",
        operation: "targets_create",
        command: "target create {name}",
        fields: &[
            required("name", "Name", Text, "", "vm1"),
            required("volume", "Volume", VolumeName, "--volume", "db1"),
            required(
                "protocol",
                "Protocol",
                OneOf(&["iscsi", "nvme-tcp"]),
                "--protocol",
                "choose a protocol",
            ),
            required("address", "Address", Text, "--address", "10.0.0.50/24"),
            required("initiators", "Initiators", List, "--allow", "IQNs or NQNs"),
            optional("nodes", "Nodes", List, "--node", "all storage nodes"),
            SECRET,
            optional(
                "no_authentication",
                "Admit initiators by their names alone",
                Switch,
                "--no-auth",
                "",
            ),
        ],
        page: "/ui/targets",
        then: Then::Open("/ui/targets/{name}"),
        ..DEFAULTS
    },
    Action {
        id: "target-set",
        label: "Change",
        title: "Change target {target}",
        description: "An initiator needs its new secret when it next connects, as it does in a failover.",
        operation: "targets_set",
        command: "target set {target}",
        fields: &[
            optional("allow", "Add initiators", List, "--allow", ""),
            optional("disallow", "Remove initiators", List, "--disallow", ""),
            optional(
                "rotate",
                "Initiators that get a new secret",
                List,
                "--rotate-secret",
                "",
            ),
            SECRET,
            optional("nodes", "Nodes", List, "--node", "all storage nodes").reset_by("[]", "--any-node"),
        ],
        current: "targets_get",
        ..ON_TARGET
    },
    Action {
        id: "target-secrets",
        label: "Show secrets",
        title: "Secrets of target {target}",
        description: "Each initiator authenticates with its own name and its secret.",
        operation: "targets_secrets",
        command: "target describe {target} --show-secrets",
        then: Then::ShowTargetSecrets,
        ..ON_TARGET
    },
    Action {
        id: "target-move",
        label: "Move",
        title: "Move target {target}",
        description: "The initiators pause until they have reconnected.",
        operation: "targets_move",
        command: "target move {target}",
        fields: &[required(
            "node",
            "New gateway",
            NameFrom("nodes_list"),
            "--to",
            "choose a node",
        )],
        ..ON_TARGET
    },
    Action {
        id: "target-delete",
        label: "Delete",
        title: "Delete target {target}",
        description: "Connected initiators lose the disk. The volume is kept.",
        operation: "targets_delete",
        command: "target delete {target}",
        confirm: Some("{target}"),
        then: Then::Open("/ui/targets"),
        ..ON_TARGET
    },
];
