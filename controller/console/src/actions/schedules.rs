//! The actions on schedules.

use serde_json::json;
use stor_api::objects::SCHEDULE_PROPERTY;
use stor_client::settings::Kind::Schedule;

use super::definition::{Action, DEFAULTS};
use super::field::Kind::{NameFrom, YesNo};
use super::field::{Field, form, form_len, required, setting};

const CHANGE: Action = Action {
    operation: "schedules_set",
    page: "/ui/schedules/{schedule}",
    ..DEFAULTS
};
const CLASS: Field = setting(Schedule, "class");
const VOLUME: Field = setting(Schedule, "volume");

pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "schedule-create",
        label: "Create schedule",
        title: "Create a schedule",
        description: "Give one of a volume, a class, properties and the catalogue, and at least one number to keep. \
                      With a remote, the numbers count backups.",
        operation: "schedules_create",
        command: "schedule create {name}",
        fields: &form::<{ form_len(Schedule) }>(Schedule),
        page: "/ui/schedules",
        ..DEFAULTS
    },
    Action {
        id: "schedule-join",
        label: "Add to schedule",
        title: "Add {volume} to a schedule",
        description: "The volume joins the schedule through a property, and leaves the one that it had joined before.",
        operation: "volumes_change",
        command: "volume set {volume} --property stor/schedule={schedule}",
        fields: &[required(
            "schedule",
            "Schedule",
            NameFrom("schedules_list"),
            "",
            "choose a schedule",
        )],
        body: |form| json!({"properties": {SCHEDULE_PROPERTY: form.get("schedule")}}),
        page: "/ui/volumes/{volume}",
        ..DEFAULTS
    },
    Action {
        id: "schedule-delete",
        label: "Delete",
        title: "Delete the schedule {schedule}",
        description: "Its snapshots and backups are kept, and are no longer pruned.",
        operation: "schedules_delete",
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
        current: "schedules_get",
        fields: &[
            Field {
                is_required: false,
                ..setting(Schedule, "cron")
            },
            setting(Schedule, "time_zone"),
            // A new target replaces the old one, which needs no reset.
            VOLUME.reset_by("null", ""),
            CLASS.reset_by("null", ""),
            setting(Schedule, "selector").reset_by("{}", ""),
            setting(Schedule, "freeze").entered_as(YesNo),
            setting(Schedule, "group").entered_as(YesNo),
            setting(Schedule, "keep"),
            setting(Schedule, "keep_daily"),
            setting(Schedule, "keep_weekly"),
            setting(Schedule, "keep_monthly"),
            setting(Schedule, "verify_every"),
            setting(Schedule, "full_every"),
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
        command: "schedule run {schedule}",
        ..CHANGE
    },
];
