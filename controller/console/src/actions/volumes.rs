//! The actions on volumes, replicas and snapshots.

use serde_json::json;
use stor_api::name::TransportKind;
use stor_client::settings::Kind::Volume;

use super::definition::{Action, DEFAULTS, Then};
use super::field::Kind::{NameFrom, Number, OneOf, QuerySwitch, Switch, Text};
use super::field::{Field, fixed, form, form_len, optional, required, setting, with_placement};

const ON_VOLUME: Action = Action {
    page: "/ui/volumes/{volume}",
    ..DEFAULTS
};
const NEW_NAME: Field = required("name", "Name of the new volume", Text, "", "db1-copy");
const COPY: &[Field] = with_placement![NEW_NAME];
const RESTORE: Action = Action {
    id: "snapshot-restore",
    label: "Clone",
    title: "Create a volume from {volume}@{snapshot}",
    description: "The snapshot and its volume are not changed.",
    operation: "snapshots_restore",
    names: &["{volume}", "{snapshot}"],
    command: "snapshot restore {volume}@{snapshot} {name}",
    fields: COPY,
    then: Then::Open("/ui/volumes/{name}"),
    ..ON_VOLUME
};
const ROLLBACK: Action = Action {
    id: "snapshot-rollback",
    label: "Roll back",
    title: "Roll {volume} back to {snapshot}",
    description: "The volume loses everything written since the snapshot. The volume must be detached.",
    operation: "snapshots_rollback",
    names: &["{volume}", "{snapshot}"],
    command: "snapshot rollback {volume}@{snapshot}",
    confirm: Some("{volume}@{snapshot}"),
    ..ON_VOLUME
};

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "volume-create",
        label: "Create volume",
        title: "Create a volume",
        description: "A volume is a replicated, thin-provisioned block device. An encrypted volume needs \
                      storctl volume create --encrypt, because a controller must never see a key.",
        operation: "volumes_create",
        command: "volume create {name} {size_bytes}",
        fields: &form::<{ form_len(Volume) }>(Volume),
        page: "/ui/volumes",
        then: Then::Open("/ui/volumes/{name}"),
        ..DEFAULTS
    },
    Action {
        id: "volume-attach",
        label: "Attach",
        title: "Attach {volume}",
        description: "The volume becomes a block device on the node.",
        operation: "attachments_create",
        command: "volume attach {volume}",
        fields: &[
            required("node", "Node", NameFrom("nodes_list"), "--node", "choose a node"),
            optional(
                "transport",
                "Transport",
                OneOf(&TransportKind::NAMES),
                "--transport",
                "best available",
            ),
            optional("read_only", "Read-only", Switch, "--read-only", ""),
            optional(
                "shared",
                "Shared with other nodes; ext4 and XFS must not be mounted twice",
                Switch,
                "--shared",
                "",
            ),
        ],
        ..ON_VOLUME
    },
    Action {
        id: "volume-detach",
        label: "Detach",
        title: "Detach {volume} from {node}",
        description: "The device is removed from the node. Unmount it there first.",
        operation: "attachments_delete",
        command: "volume detach {volume} --node {node}",
        ..ON_VOLUME
    },
    Action {
        id: "volume-detach-from",
        label: "Detach",
        title: "Detach {volume}",
        description: "The devices are removed from the node. Unmount them there first.",
        operation: "attachments_delete",
        command: "volume detach {volume}",
        fields: &[required(
            "node",
            "Node",
            NameFrom("nodes_list"),
            "--node",
            "choose a node",
        )],
        ..ON_VOLUME
    },
    Action {
        id: "volume-accept",
        label: "Accept content",
        title: "Accept the lost sectors of {volume}",
        description: "Reads of sectors that are damaged on every replica will return wrong data. This cannot be undone.",
        operation: "volumes_scrub_accept",
        command: "volume scrub {volume} --accept",
        fields: &[optional(
            "prefer",
            "Keep the content on node",
            Text,
            "--prefer",
            "s1",
        )],
        confirm: Some("{volume}"),
        ..ON_VOLUME
    },
    Action {
        id: "volume-clone",
        label: "Clone",
        title: "Clone {volume}",
        description: "The new volume starts with the current contents, and is independent afterwards.",
        operation: "volumes_clone",
        command: "volume clone {volume} {name}",
        fields: COPY,
        then: Then::Open("/ui/volumes?search={name}&source={volume}"),
        ..ON_VOLUME
    },
    Action {
        id: "volume-rename",
        label: "Rename",
        title: "Rename {volume}",
        description: "The volume must be detached. Its snapshots, schedules and backups follow it.",
        operation: "volumes_rename",
        command: "volume rename {volume} {name}",
        fields: &[required("name", "New name", Text, "", "db2")],
        then: Then::Open("/ui/volumes/{name}"),
        ..ON_VOLUME
    },
    Action {
        id: "volume-protect",
        label: "Protect",
        title: "Protect {volume}",
        description: "The volume cannot be deleted or rolled back until the protection is lifted.",
        operation: "volumes_protect",
        command: "volume set {volume} --protect",
        ..ON_VOLUME
    },
    Action {
        id: "volume-unprotect",
        label: "Lift protection",
        title: "Lift the protection of {volume}",
        description: "The volume can be deleted and rolled back again.",
        operation: "volumes_unprotect",
        command: "volume set {volume} --no-protect",
        ..ON_VOLUME
    },
    Action {
        id: "volume-accept-no-backups",
        label: "Needs no backups",
        title: "Accept that {volume} has no backups",
        description: "This ends the warning that the name had scheduled backups, and has none now.",
        operation: "volumes_accept_no_backups",
        command: "volume set {volume} --accept-no-backups",
        ..ON_VOLUME
    },
    Action {
        id: "volume-delete",
        label: "Delete",
        title: "Delete {volume}",
        description: "The volume can no longer be used. Unless the trash is turned off, that can be undone for a time.",
        operation: "volumes_delete",
        command: "volume delete {volume}",
        fields: &[optional(
            "snapshots",
            "Also delete the snapshots",
            QuerySwitch,
            "--snapshots",
            "",
        )],
        confirm: Some("{volume}"),
        then: Then::Open("/ui/volumes"),
        ..ON_VOLUME
    },
    Action {
        id: "volume-retire",
        label: "Delete volume, keep snapshots",
        title: "Delete {volume} and keep its snapshots",
        description: "The volume can no longer be attached, and is deleted with its last snapshot.",
        operation: "volumes_retire",
        command: "volume delete {volume} --keep-snapshots",
        confirm: Some("{volume}"),
        then: Then::Open("/ui/snapshots"),
        ..ON_VOLUME
    },
    Action {
        id: "replica-add",
        label: "Add replica",
        title: "Add a replica to {volume}",
        description: "The data is copied while the volume is in use.",
        operation: "replicas_create",
        command: "replica add {volume}",
        fields: &[
            optional("node", "Node", NameFrom("nodes_list"), "--node", "automatic"),
            optional(
                "pool",
                "Pool",
                NameFrom("pools_list"),
                "--pool",
                "the volume's pool",
            ),
        ],
        ..ON_VOLUME
    },
    Action {
        id: "replica-move",
        label: "Move",
        title: "Move the replica of {volume} off {from}",
        description: "The old replica is removed once the new one is in sync.",
        operation: "replicas_create",
        command: "replica move {volume} --from {from}",
        fields: &[
            fixed("replaces", Number),
            optional(
                "node",
                "Destination node",
                NameFrom("nodes_list"),
                "--to",
                "automatic",
            ),
            optional(
                "pool",
                "Destination pool",
                NameFrom("pools_list"),
                "--pool",
                "the volume's pool",
            ),
        ],
        ..ON_VOLUME
    },
    Action {
        id: "replica-remove",
        label: "Remove",
        title: "Remove the replica of {volume} on {node}",
        description: "The volume keeps one replica fewer.",
        operation: "replicas_delete",
        command: "replica remove {volume} --id {replica}",
        confirm: Some("{volume}/{node}"),
        ..ON_VOLUME
    },
    Action {
        id: "snapshot-create",
        label: "Take snapshot",
        title: "Take a snapshot of {volume}",
        description: "A snapshot is a crash-consistent, read-only image of the volume.",
        operation: "snapshots_create",
        command: "snapshot create {volume}@{name}",
        fields: &[
            fixed("volume", Text),
            required("name", "Name", Text, "", "before-upgrade"),
            optional("freeze", "Freeze the mounted file system", Switch, "--freeze", ""),
        ],
        body: |mut snapshot| match snapshot
            .as_object_mut()
            .and_then(|fields| fields.remove("freeze"))
        {
            Some(freeze) => json!({"snapshots": [snapshot], "freeze": freeze}),
            None => json!({"snapshots": [snapshot]}),
        },
        ..ON_VOLUME
    },
    RESTORE,
    ROLLBACK,
    Action {
        id: "snapshot-restore-group",
        label: "Clone group",
        title: "Create volumes from all snapshots of the instant of {volume}@{snapshot}",
        description: "Add a suffix to the name of this volume. The other volumes get the same suffix.",
        operation: "snapshots_restore_group",
        command: "snapshot restore {volume}@{snapshot} {name} --group",
        ..RESTORE
    },
    Action {
        id: "snapshot-rollback-group",
        label: "Roll group back",
        title: "Roll all volumes back to the instant of {volume}@{snapshot}",
        description: "The volumes lose everything written since. All must be detached.",
        operation: "snapshots_rollback_group",
        command: "snapshot rollback {volume}@{snapshot} --group",
        ..ROLLBACK
    },
    Action {
        id: "snapshot-delete",
        label: "Delete",
        title: "Delete {volume}@{snapshot}",
        description: "The snapshot is lost. Volumes that were created from it are not affected.",
        operation: "snapshots_delete",
        names: &["{volume}", "{snapshot}"],
        command: "snapshot delete {volume}@{snapshot}",
        confirm: Some("{snapshot}"),
        ..ON_VOLUME
    },
];
