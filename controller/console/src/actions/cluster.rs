//! The actions on the cluster and its nodes, pools, tenants, tokens, sessions and controllers.

use stor_client::settings::Kind::{Pool, Tenant};

use super::definition::{Action, DEFAULTS, Then};
use super::field::Kind::{List, Number, OneOf, Properties, PropertyLines, Size, Switch, Text};
use super::field::{Field, fixed, optional, required, setting};

const ON_NODE: Action = Action {
    page: "/ui/nodes/{node}",
    ..DEFAULTS
};
const POOL_CREATE: Action = Action {
    operation: "pools_create",
    ..ON_NODE
};
const NODE_CREATE: Action = Action {
    operation: "nodes_create",
    page: "/ui/nodes",
    then: Then::ShowNodeSetup,
    ..DEFAULTS
};
const NODE_FIELDS: &[Field] = &[
    fixed("kind", Text),
    required("name", "Name", Text, "", "s4"),
    required("address", "Host name or IP address", Text, "", "10.0.0.14"),
    optional(
        "properties",
        "Properties",
        Properties,
        "--property",
        "zone=a,rack=r1",
    ),
];
const POOL_NAME: Field = required("name", "Pool name; use the same on all nodes", Text, "", "main");
const TAGS: Field = setting(Pool, "tags");
/// The name, and then the settings.
const TENANT_FIELDS: &[Field] = &[
    setting(Tenant, "name"),
    setting(Tenant, "quota"),
    setting(Tenant, "quota_volumes"),
    setting(Tenant, "quota_snapshots"),
    setting(Tenant, "pools"),
];
const DAYS: Field = optional("days", "Days until it expires", Number, "--days", "never");

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "cluster-rename",
        label: "Rename cluster",
        title: "Rename the cluster",
        description: "The console, the status and the mirrors of other clusters show this name.",
        operation: "cluster_rename",
        command: "cluster rename {name}",
        fields: &[required("name", "New name", Text, "", "berlin")],
        page: "/ui",
        ..DEFAULTS
    },
    Action {
        id: "node-create",
        label: "Add storage node",
        title: "Add a storage node",
        description: "The next page shows the command to run on the node.",
        command: "node create {name} {address}",
        fields: NODE_FIELDS,
        ..NODE_CREATE
    },
    Action {
        id: "node-create-diskless",
        label: "Add diskless node",
        title: "Add a diskless node",
        description: "A diskless node attaches volumes and stores no data. The next page shows the command to run on it.",
        command: "node create {name} {address} --diskless",
        fields: NODE_FIELDS,
        ..NODE_CREATE
    },
    Action {
        id: "node-set",
        label: "Change",
        title: "Change {node}",
        description: "Placement uses properties, such as the zone.",
        operation: "nodes_set",
        command: "node set {node}",
        current: "nodes_get",
        fields: &[
            optional("address", "Host name or IP address", Text, "--address", ""),
            optional(
                "properties",
                "Properties, one on each line",
                PropertyLines,
                "--property",
                "zone=a",
            ),
        ],
        ..ON_NODE
    },
    Action {
        id: "node-cordon",
        label: "Cordon",
        title: "Cordon {node}",
        description: "No new replicas are placed on the node. Those that it has stay.",
        operation: "nodes_cordon",
        command: "node cordon {node}",
        ..ON_NODE
    },
    Action {
        id: "node-uncordon",
        label: "Uncordon",
        title: "Uncordon {node}",
        description: "New replicas can be placed on the node again.",
        operation: "nodes_uncordon",
        command: "node uncordon {node}",
        ..ON_NODE
    },
    Action {
        id: "node-drain",
        label: "Drain",
        title: "Drain {node}",
        description: "All replicas move to other nodes, and no new ones are placed here. Volumes stay in use.",
        operation: "nodes_drain",
        command: "node drain {node}",
        ..ON_NODE
    },
    Action {
        id: "node-undrain",
        label: "Undrain",
        title: "Undrain {node}",
        description: "The node accepts replicas again.",
        operation: "nodes_undrain",
        command: "node undrain {node}",
        ..ON_NODE
    },
    Action {
        id: "node-delete",
        label: "Delete",
        title: "Delete {node}",
        description: "The node must have no pools and no attachments. Its certificate is revoked.",
        operation: "nodes_delete",
        command: "node delete {node}",
        confirm: Some("{node}"),
        then: Then::Open("/ui/nodes"),
        ..ON_NODE
    },
    Action {
        id: "pool-create",
        label: "Create pool in a directory",
        title: "Create a file pool on {node}",
        description: "Replicas are stored as files. XFS gives instant snapshots.",
        command: "pool create {name} --node {node}",
        fields: &[
            fixed("node", Text),
            POOL_NAME,
            required("dir", "Directory", Text, "--dir", "/srv/stor"),
            TAGS,
        ],
        ..POOL_CREATE
    },
    Action {
        id: "pool-create-disk",
        label: "Create pool",
        title: "Create a pool on {devices} of {node}",
        description: "The whole disk becomes an LVM thin pool.",
        command: "pool create {name} --node {node} --device {devices}",
        fields: &[fixed("node", Text), fixed("devices", List), POOL_NAME, TAGS],
        ..POOL_CREATE
    },
    Action {
        id: "pool-wipe-disk",
        label: "Wipe and create pool",
        title: "Wipe {devices} of {node} and create a pool",
        description: "All data on the disk is lost. If the disk has changed since it was listed, it is left untouched.",
        command: "pool create {name} --node {node} --device {devices} --wipe",
        fields: &[
            fixed("node", Text),
            fixed("devices", List),
            fixed("wipe", Switch),
            fixed("shown", List),
            POOL_NAME,
            TAGS,
        ],
        confirm: Some("{devices}"),
        ..POOL_CREATE
    },
    Action {
        id: "pool-extend",
        label: "Extend",
        title: "Extend {pool} on {node}",
        description: "Add unused disks, or give none to use the new space of disks that have grown. A pool cannot \
                      shrink again.",
        operation: "pools_extend",
        command: "pool extend {pool} --node {node}",
        fields: &[
            optional("devices", "Disks to add", List, "--device", "/dev/nvme3n1"),
            optional("by_bytes", "Add only this much", Size, "--by", "all new space"),
        ],
        ..ON_NODE
    },
    Action {
        id: "pool-set",
        label: "Change",
        title: "Change {pool} on {node}",
        description: "The settings apply to the placement of new replicas.",
        operation: "pools_set",
        command: "pool set {pool} --node {node}",
        current: "pools_get",
        fields: &[TAGS, setting(Pool, "overprovision")],
        ..ON_NODE
    },
    Action {
        id: "pool-clear-errors",
        label: "Clear errors",
        title: "Clear the checksum errors of {pool} on {node}",
        description: "The count starts again from zero. Check the disk first.",
        operation: "pools_clear_errors",
        command: "pool clear-errors {pool} --node {node}",
        confirm: Some("{pool}"),
        ..ON_NODE
    },
    Action {
        id: "pool-delete",
        label: "Delete",
        title: "Delete {pool} on {node}",
        description: "The pool must have no replicas.",
        operation: "pools_delete",
        command: "pool delete {pool} --node {node}",
        confirm: Some("{pool}"),
        ..ON_NODE
    },
    Action {
        id: "tenant-create",
        label: "Create tenant",
        title: "Create a tenant",
        description: "A tenant sees only its own volumes and nodes. An empty quota is no limit.",
        operation: "tenants_create",
        command: "tenant create {name}",
        fields: TENANT_FIELDS,
        page: "/ui/tenants",
        ..DEFAULTS
    },
    Action {
        id: "tenant-set",
        label: "Change",
        title: "Change the tenant {tenant}",
        description: "Existing volumes and snapshots are not affected.",
        operation: "tenants_set",
        command: "tenant set {tenant}",
        fields: TENANT_FIELDS.split_at(1).1,
        current: "tenants_get",
        page: "/ui/tenants",
        ..DEFAULTS
    },
    Action {
        id: "tenant-token",
        label: "Create token",
        title: "Create a token for {tenant}",
        description: "The token gives access to this tenant's objects only.",
        operation: "tokens_create",
        command: "tenant token {tenant}",
        fields: &[
            fixed("tenant", Text),
            fixed("role", Text),
            required("name", "Token name", Text, "--called", "kc1-ci"),
            DAYS,
        ],
        page: "/ui/tenants",
        then: Then::ShowToken,
        ..DEFAULTS
    },
    Action {
        id: "tenant-delete",
        label: "Delete",
        title: "Delete the tenant {tenant}",
        description: "It must have no volumes, snapshots or nodes. Its tokens are revoked.",
        operation: "tenants_delete",
        command: "tenant delete {tenant}",
        confirm: Some("{tenant}"),
        page: "/ui/tenants",
        ..DEFAULTS
    },
    Action {
        id: "token-create",
        label: "Create token",
        title: "Create an API token",
        description: "A viewer reads, an operator also manages volumes, and an admin may do everything. The role join only adds machines.",
        operation: "tokens_create",
        command: "token create {name}",
        fields: &[
            required("name", "Name", Text, "", "monitoring"),
            required(
                "role",
                "Role",
                OneOf(&["viewer", "operator", "admin", "join"]),
                "--role",
                "choose a role",
            ),
            DAYS,
        ],
        page: "/ui/tokens",
        then: Then::ShowToken,
        ..DEFAULTS
    },
    Action {
        id: "token-delete",
        label: "Revoke",
        title: "Revoke the token {token}",
        description: "Clients and console sessions that use it lose access immediately.",
        operation: "tokens_delete",
        command: "token delete {token}",
        confirm: Some("{token}"),
        page: "/ui/tokens",
        ..DEFAULTS
    },
    Action {
        id: "session-delete",
        label: "Revoke",
        title: "Revoke a session of {user}",
        description: "Its user loses access immediately, but can log in again.",
        operation: "sessions_delete",
        command: "session delete {session}",
        page: "/ui/sessions",
        ..DEFAULTS
    },
    Action {
        id: "session-delete-user",
        label: "Revoke all of this user",
        title: "Revoke all sessions of {user}",
        description: "The user loses access immediately, but can log in again.",
        operation: "sessions_delete",
        names: &["user:{user}"],
        command: "session delete --user {user}",
        page: "/ui/sessions",
        ..DEFAULTS
    },
    Action {
        id: "controller-lead",
        label: "Make leader",
        title: "Make {controller} the leader",
        description: "Attached volumes are not affected.",
        operation: "controllers_transfer_leader",
        command: "controller transfer-leader {controller}",
        page: "/ui/controllers",
        ..DEFAULTS
    },
];
