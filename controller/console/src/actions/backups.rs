//! The actions on remotes, backups and backup jobs.

use serde_json::{Map, Value, json};
use stor_client::settings::Kind::{Remote, Volume};

use super::definition::{Action, DEFAULTS, Then};
use super::field::Kind::{Duration, NameFrom, Pem, Query, Repeat, Secret, Switch, Text, YesNo};
use super::field::{Field, fixed, optional, required, setting, with_placement};

const ON_BACKUPS: Action = Action {
    page: "/ui/backups",
    ..DEFAULTS
};
const ON_REMOTE: Action = Action {
    page: "/ui/backups/{remote}",
    ..DEFAULTS
};
const REMOTE_CHANGE: Action = Action {
    operation: "remotes_set",
    ..ON_REMOTE
};
/// Starts a job on an existing backup, and opens the page that shows the job.
const BACKUP_JOB: Action = Action {
    fields: &[OWNER],
    then: Then::Open("/ui/backups"),
    ..ON_REMOTE
};
const BACKUP_CREATE: Action = Action {
    label: "Back up",
    operation: "backups_create",
    command: "backup create {volume}@{name}",
    body: |backup| json!({"volume": backup.get("volume"), "name": backup.get("name")}),
    page: "/ui/volumes/{volume}",
    then: Then::Open("/ui/backups"),
    ..DEFAULTS
};
const RESTORE: Action = Action {
    id: "backup-restore",
    label: "Restore",
    title: "Restore {volume}@{backup}",
    description: "The new volume can be attached at once. Its data arrives in the background.",
    operation: "backups_restore",
    names: &["{remote}", "{volume}", "{backup}"],
    command: "backup restore {volume}@{backup} --remote {remote}",
    fields: with_placement![
        required("name", "Name of the new volume", Text, "--as", "db1-restored"),
        OWNER,
    ],
    ..BACKUP_JOB
};
const RESTORE_INTO: Action = Action {
    id: "backup-restore-into",
    label: "Restore in place",
    title: "Restore {volume}@{backup} into an existing volume",
    description: "The volume must be detached. Its content is replaced, and kept in a snapshot. Only \
                      the data that differs is downloaded.",
    operation: "backups_restore_into",
    names: &["{remote}", "{volume}", "{backup}"],
    command: "backup restore {volume}@{backup} --remote {remote}",
    fields: &[
        required("into", "Volume to overwrite", Text, "--into", "db1"),
        OWNER,
    ],
    body: |form| json!({"volume": form.get("into")}),
    confirm: Some("overwrite"),
    ..BACKUP_JOB
};
const PIN: Action = Action {
    operation: "backups_pin",
    names: &["{remote}", "{volume}", "{backup}"],
    fields: &[
        optional(
            "group",
            "Include all backups of that instant",
            Switch,
            "--group",
            "",
        ),
        OWNER,
    ],
    ..ON_REMOTE
};
const OWNER: Field = optional("tenant", "", Query, "--tenant", "");
const REMOTE: Field = required(
    "remote",
    "Remote",
    NameFrom("remotes_list"),
    "--remote",
    "choose a remote",
);
const TENANT: Field = required(
    "tenant",
    "Tenant",
    NameFrom("tenants_list"),
    "",
    "choose a tenant",
);
/// Its URL can contain a password.
const PROXY: Field = setting(Remote, "proxy").entered_as(Secret);
const SESSION_TOKEN: Field = optional("session_token", "Session token", Secret, "", "");

/// Moves the parts of the access key into the object `credentials`.
fn nest_credentials(mut body: Value) -> Value {
    if let Some(fields) = body.as_object_mut() {
        let names = ["access_key_id", "secret_access_key", "session_token"];
        let key: Map<_, _> = names
            .into_iter()
            .filter_map(|name| fields.remove_entry(name))
            .collect();
        if !key.is_empty() {
            // The parts are usually pasted, and no part of a key begins or ends with a space.
            let trimmed = key
                .iter()
                .map(|(name, part)| (name, part.as_str().map(str::trim)));
            fields.insert("credentials".to_owned(), trimmed.collect());
        }
    }
    body
}

/// Turns each switch `no_SETTING` into the empty value that resets the setting, unless a new value was entered.
fn reset_settings(mut body: Value) -> Value {
    if let Some(fields) = body.as_object_mut() {
        for name in ["ca_certificates", "proxy"] {
            if fields.remove(&format!("no_{name}")).is_some() {
                fields.entry(name).or_insert_with(|| "".into());
            }
        }
    }
    body
}

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "remote-create",
        label: "Add remote",
        title: "Add a remote",
        description: "The storage nodes test the location, and initialize it if it is empty. Keep the passphrase \
                      outside the cluster: no backup can be restored without it.",
        operation: "remotes_create",
        command: "remote create {name} {url}",
        fields: &[
            setting(Remote, "name"),
            setting(Remote, "url"),
            setting(Remote, "endpoint"),
            setting(Remote, "region"),
            PROXY,
            setting(Remote, "virtual_hosted"),
            optional("access_key_id", "Access key ID", Secret, "--credentials-file", ""),
            optional("secret_access_key", "Secret access key", Secret, "", ""),
            SESSION_TOKEN,
            setting(Remote, "instance_credentials"),
            optional(
                "passphrase",
                "Passphrase",
                Secret,
                "--passphrase-file",
                "no encryption",
            ),
            optional("repeated", "Repeat the passphrase", Repeat("passphrase"), "", ""),
            optional(
                "ca_certificates",
                "CA certificates of the endpoint",
                Pem,
                "--endpoint-ca-file",
                "the system's",
            ),
            setting(Remote, "bandwidth_limit"),
            setting(Remote, "tenants"),
        ],
        body: nest_credentials,
        ..ON_BACKUPS
    },
    Action {
        id: "remote-credentials",
        label: "Replace key",
        title: "Replace the access key of {remote}",
        description: "The storage nodes test the new key first.",
        command: "remote set {remote}",
        fields: &[
            required("access_key_id", "Access key ID", Secret, "--credentials-file", ""),
            required("secret_access_key", "Secret access key", Secret, "", ""),
            SESSION_TOKEN,
        ],
        body: nest_credentials,
        ..REMOTE_CHANGE
    },
    Action {
        id: "remote-connection",
        label: "Change connection",
        title: "Change the connection to {remote}",
        description: "The storage nodes first check that they reach the same repository.",
        command: "remote set {remote}",
        current: "remotes_get",
        fields: &[
            setting(Remote, "endpoint"),
            setting(Remote, "region"),
            optional(
                "ca_certificates",
                "CA certificates of the endpoint",
                Pem,
                "--endpoint-ca-file",
                "unchanged",
            ),
            optional(
                "no_ca_certificates",
                "Use the system's certificates",
                Switch,
                "--no-endpoint-ca",
                "",
            ),
            Field {
                hint: "unchanged",
                ..PROXY
            },
            optional("no_proxy", "Use no proxy", Switch, "--proxy ''", ""),
            setting(Remote, "virtual_hosted").entered_as(YesNo),
        ],
        body: reset_settings,
        ..REMOTE_CHANGE
    },
    Action {
        id: "remote-limit",
        label: "Set limit",
        title: "Limit the bandwidth to {remote}",
        description: "The limit applies to each storage node. 0 removes it.",
        command: "remote set {remote}",
        current: "remotes_get",
        fields: &[Field {
            label: "Bandwidth limit",
            ..setting(Remote, "bandwidth_limit")
        }],
        ..REMOTE_CHANGE
    },
    Action {
        id: "remote-grant",
        label: "Grant",
        title: "Grant {remote} to a tenant",
        description: "The tenant can use the remote, and sees only its own backups.",
        command: "remote grant {remote} {tenant}",
        fields: &[TENANT],
        body: |form| json!({"grant": [form.get("tenant")]}),
        ..REMOTE_CHANGE
    },
    Action {
        id: "remote-hand-over",
        label: "Hand over",
        title: "Hand backups in {remote} to a tenant",
        description: "The tenant gets the backups that a lost or deleted tenant of its name has made, or one of another cluster.",
        operation: "remotes_hand_over",
        command: "remote hand-over {remote} {tenant}",
        fields: &[
            TENANT,
            optional("like", "One of the backups", Text, "--like", "VOLUME@BACKUP"),
        ],
        ..ON_REMOTE
    },
    Action {
        id: "remote-revoke",
        label: "Revoke",
        title: "Revoke {remote} from a tenant",
        description: "The tenant can no longer use the remote. Its backups are kept.",
        command: "remote revoke {remote} {tenant}",
        fields: &[TENANT],
        body: |form| json!({"revoke": [form.get("tenant")]}),
        ..REMOTE_CHANGE
    },
    Action {
        id: "remote-delete",
        label: "Remove",
        title: "Remove the remote {remote}",
        description: "Its backups are kept. The cluster forgets its credentials and its passphrase.",
        operation: "remotes_delete",
        command: "remote delete {remote}",
        confirm: Some("{remote}"),
        ..ON_BACKUPS
    },
    Action {
        id: "backup-create",
        title: "Back up {volume}",
        description: "A snapshot of this name is taken if it does not exist. It is kept after the backup.",
        fields: &[
            fixed("volume", Text),
            required("name", "Name", Text, "", "monday"),
            REMOTE,
        ],
        ..BACKUP_CREATE
    },
    Action {
        id: "snapshot-backup",
        title: "Back up {volume}@{name}",
        description: "Only the data that the remote lacks is uploaded.",
        fields: &[fixed("volume", Text), fixed("name", Text), REMOTE],
        ..BACKUP_CREATE
    },
    RESTORE,
    RESTORE_INTO,
    Action {
        id: "backup-open",
        label: "Open",
        title: "Look into {volume}@{backup}",
        description: "A read-only volume shows the backup, and downloads only what is read.",
        operation: "backups_open",
        names: &["{remote}", "{volume}", "{backup}"],
        command: "backup open {volume}@{backup} --remote {remote}",
        fields: &[
            required("name", "Name of the view", Text, "--as", "db1-view"),
            optional("keep_seconds", "Delete it after", Duration, "--keep", "1d"),
            OWNER,
        ],
        then: Then::Open("/ui/volumes/{name}"),
        ..BACKUP_JOB
    },
    Action {
        id: "backup-restore-group",
        label: "Restore group",
        title: "Restore all backups of the instant of {volume}@{backup}",
        description: "Add a suffix to the name of this volume. The other volumes get the same suffix.",
        operation: "backups_restore_group",
        command: "backup restore {volume}@{backup} --remote {remote} --group",
        ..RESTORE
    },
    Action {
        id: "backup-restore-group-into",
        label: "Restore group in place",
        title: "Restore all backups of the instant of {volume}@{backup} into existing volumes",
        description: "The volumes must be detached. Their contents are replaced, and kept in snapshots.",
        operation: "backups_restore_group_into",
        command: "backup restore {volume}@{backup} --remote {remote} --group",
        ..RESTORE_INTO
    },
    Action {
        id: "backup-pin",
        label: "Pin",
        title: "Pin {volume}@{backup}",
        description: "No schedule prunes the backup, and nobody can delete it.",
        command: "backup pin {volume}@{backup} --remote {remote}",
        body: |form| json!({"pinned": true, "group": form.get("group") == Some(&json!(true))}),
        ..PIN
    },
    Action {
        id: "backup-unpin",
        label: "Unpin",
        title: "Unpin {volume}@{backup}",
        description: "The next run of its schedule may prune the backup.",
        command: "backup unpin {volume}@{backup} --remote {remote}",
        body: |form| json!({"pinned": false, "group": form.get("group") == Some(&json!(true))}),
        ..PIN
    },
    Action {
        id: "backup-verify",
        label: "Verify",
        title: "Verify {volume}@{backup}",
        description: "A storage node downloads the backup and checks every chunk.",
        operation: "backups_verify",
        names: &["{remote}", "{volume}", "{backup}"],
        command: "backup verify {volume}@{backup} --remote {remote}",
        ..BACKUP_JOB
    },
    Action {
        id: "backup-delete",
        label: "Delete",
        title: "Delete the backup {volume}@{backup}",
        description: "The backup leaves the list. Other backups are not affected.",
        operation: "backups_delete",
        names: &["{remote}", "{volume}", "{backup}"],
        command: "backup delete {volume}@{backup} --remote {remote}",
        confirm: Some("{backup}"),
        ..BACKUP_JOB
    },
    Action {
        id: "backup-undelete",
        label: "Undelete",
        title: "Undelete the backup {volume}@{backup}",
        description: "The backup comes back from the trash.",
        operation: "backups_undelete",
        names: &["{remote}", "{volume}", "{backup}"],
        command: "backup undelete {volume}@{backup} --remote {remote}",
        fields: &[OWNER],
        ..ON_REMOTE
    },
    Action {
        id: "backup-purge",
        label: "Purge",
        title: "Purge the backup {volume}@{backup}",
        description: "The backup is lost. This cannot be undone.",
        operation: "backups_purge",
        names: &["{remote}", "{volume}", "{backup}"],
        command: "backup purge {volume}@{backup} --remote {remote}",
        confirm: Some("{backup}"),
        ..BACKUP_JOB
    },
    Action {
        id: "backup-cancel",
        label: "Cancel job",
        title: "Cancel the {kind} job of {backup}",
        description: "The job stops. The new volume of a restore is deleted. If it has been attached, it only gives up damaged \
                      data. After a restore in place, repeat it or roll the volume back.",
        operation: "backups_cancel",
        command: "backup cancel {job}",
        ..ON_BACKUPS
    },
];
