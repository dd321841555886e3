//! The actions on schedules.

use serde_json::json;

use super::definition::{Action, DEFAULTS};
use super::field::Kind::{NameFrom, Number, Properties, Switch, Text, YesNo};
use super::field::{Field, optional, required};

const CHANGE: Action = Action {
    operation: "schedules_set",
    request: "PATCH /schedules/{schedule}",
    page: "/ui/schedules/{schedule}",
    ..DEFAULTS
};
const CRON: Field = required("cron", "Cron expression", Text, "--cron", "0 2 * * *");
const TIME_ZONE: Field = optional(
    "time_zone",
    "Time zone",
    Text,
    "--time-zone",
    "UTC, or a name such as Europe/Vienna",
);
const VOLUME: Field = optional("volume", "Volume", Text, "--volume", "db1");
const CLASS: Field = optional("class", "Class", NameFrom("/classes"), "--class", "none");
const SELECTOR: Field = optional(
    "selector",
    "Volume properties",
    Properties,
    "--selector",
    "tier=db",
);
const FREEZE: Field = optional("freeze", "Freeze mounted file systems", Switch, "--freeze", "");
const GROUP: Field = optional(
    "group",
    "Capture all volumes at one instant",
    Switch,
    "--group",
    "",
);
const KEEP: Field = optional("keep", "Newest to keep", Number, "--keep", "0");
const KEEP_DAILY: Field = optional("keep_daily", "Daily to keep", Number, "--keep-daily", "0");
const KEEP_WEEKLY: Field = optional("keep_weekly", "Weekly to keep", Number, "--keep-weekly", "0");
const KEEP_MONTHLY: Field = optional("keep_monthly", "Monthly to keep", Number, "--keep-monthly", "0");
const VERIFY_EVERY: Field = optional(
    "verify_every",
    "Verify the backups of every Nth run",
    Number,
    "--verify-every",
    "never",
);
const FULL_EVERY: Field = optional(
    "full_every",
    "Read all data in every Nth run",
    Number,
    "--full-every",
    "never",
);

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "schedule-create",
        label: "Create schedule",
        title: "Create a schedule",
        description: "Give one of a volume, a class, properties and the catalogue, and at least one number to keep. \
                      With a remote, the numbers count backups.",
        operation: "schedules_create",
        request: "POST /schedules",
        command: "schedule create {name}",
        fields: &[
            required("name", "Name", Text, "", "nightly"),
            CRON,
            TIME_ZONE,
            VOLUME,
            CLASS,
            SELECTOR,
            optional(
                "catalogue",
                "Back up the catalogue; the remote must have a passphrase",
                Switch,
                "--catalogue",
                "",
            ),
            optional(
                "remote",
                "Remote",
                NameFrom("/remotes"),
                "--remote",
                "none: snapshots only",
            ),
            FREEZE,
            GROUP,
            KEEP,
            KEEP_DAILY,
            KEEP_WEEKLY,
            KEEP_MONTHLY,
            VERIFY_EVERY,
            FULL_EVERY,
        ],
        page: "/ui/schedules",
        ..DEFAULTS
    },
    Action {
        id: "schedule-delete",
        label: "Delete",
        title: "Delete the schedule {schedule}",
        description: "Its snapshots and backups are kept, and are no longer pruned.",
        operation: "schedules_delete",
        request: "DELETE /schedules/{schedule}",
        command: "schedule delete {schedule}",
        confirm: Some("{schedule}"),
        page: "/ui/schedules",
        ..DEFAULTS
    },
    Action {
        id: "schedule-set",
        label: "Change",
        title: "Change the schedule {schedule}",
        description: "The next run deletes the snapshots and backups that the new numbers do not keep.",
        command: "schedule set {schedule}",
        current: "/schedules/{schedule}",
        fields: &[
            Field {
                is_required: false,
                ..CRON
            },
            TIME_ZONE.reset_by("\"UTC\"", "--time-zone UTC"),
            // A new target replaces the old one, which needs no reset.
            VOLUME.at("/target/volume").reset_by("null", ""),
            CLASS.at("/target/class").reset_by("null", ""),
            SELECTOR.at("/target/selector").reset_by("{}", ""),
            Field {
                kind: YesNo,
                ..FREEZE
            },
            Field { kind: YesNo, ..GROUP },
            KEEP.reset_by("0", "--keep 0"),
            KEEP_DAILY.reset_by("0", "--keep-daily 0"),
            KEEP_WEEKLY.reset_by("0", "--keep-weekly 0"),
            KEEP_MONTHLY.reset_by("0", "--keep-monthly 0"),
            VERIFY_EVERY.reset_by("0", "--verify-every 0"),
            FULL_EVERY.reset_by("0", "--full-every 0"),
        ],
        ..CHANGE
    },
    Action {
        id: "schedule-pause",
        label: "Pause",
        title: "Pause the schedule {schedule}",
        description: "It runs only on request until it is resumed.",
        command: "schedule pause {schedule}",
        body: |_| json!({"paused": true}),
        ..CHANGE
    },
    Action {
        id: "schedule-resume",
        label: "Resume",
        title: "Resume the schedule {schedule}",
        description: "It runs at its regular times again.",
        command: "schedule resume {schedule}",
        body: |_| json!({"paused": false}),
        ..CHANGE
    },
    Action {
        id: "schedule-run",
        label: "Run now",
        title: "Run the schedule {schedule}",
        description: "The run counts for retention like any other.",
        operation: "schedules_run",
        request: "POST /schedules/{schedule}/run",
        command: "schedule run {schedule}",
        ..CHANGE
    },
];
